//! The node's disk: its identity, the Raft log, the replicated state and snapshots of it.
//!
//! The log is the only thing that is synced on the write path; it knows entries
//! by index and bytes and nothing of what they mean. The state machine applies
//! them to the MVCC store and leans on the log for durability.

pub mod apply;
pub mod damage;
pub mod data_dir;
pub mod lease_table;
pub mod log_codec;
pub mod log_metrics;
pub mod log_store;
pub mod rebuilding;
pub mod recent;
pub mod refounding;
pub mod replay;
pub mod roster;
#[cfg(not(feature = "simulation"))]
pub mod salvage;
pub mod snapshot;
pub mod space;
pub mod state_machine;
pub mod state_recovery;
pub mod survivor;
pub mod token_table;

mod applied;
mod entry_batch;
mod generation;
#[cfg(not(feature = "simulation"))]
mod log_audit;
mod log_cache;
mod log_db;
#[cfg(not(feature = "simulation"))]
mod log_remains;
mod log_sizes;
#[cfg(not(feature = "simulation"))]
mod log_synced;
mod log_writer;
mod slow;

#[cfg(test)]
mod tests;

pub use crate::engine::Reading;
pub use apply::{KEYS_IN_PART, MAX_ANSWER_BYTES, MAX_LEASES_ENDED};
pub use lease_table::LeaseTable;
pub use log_metrics::LogMetrics;
pub use log_store::{
    FatalHook, LogOptions, LogReader, RocksLogStore, exit_at_once, exit_by, exit_on_failure, stop_catching,
};
pub use recent::{RecentEvents, Since};
pub use space::{Allowance, Level, Space};
pub use state_machine::{Milestone, StateMachineStore};
