//! The node's disk: its identity, the Raft log, the replicated state and snapshots of it.
//!
//! The log is the only thing that is synced on the write path; it knows entries
//! by index and bytes and nothing of what they mean. The state machine applies
//! them to the MVCC store and leans on the log for durability.

pub mod apply;
pub mod auth_tokens;
pub mod data_dir;
pub mod disk_space;
pub mod event_cache;
pub mod lease_table;
pub mod log;
pub mod recovery;
pub mod replay;
pub mod snapshot;
pub mod state_machine;

mod applied_state;
mod entry_batch;
mod generation;
mod slow_warning;

#[cfg(test)]
mod tests;

pub use crate::engine::Reading;
pub use apply::{KEYS_IN_PART, MAX_ANSWER_BYTES, MAX_LEASES_ENDED};
pub use disk_space::{Allowance, Level, Space};
pub use event_cache::{RecentEvents, Since};
pub use lease_table::LeaseTable;
pub use log::metrics::LogMetrics;
pub use log::{
    FatalHook, LogOptions, LogReader, RocksLogStore, exit_at_once, exit_by, exit_on_failure, stop_catching,
};
pub use state_machine::{Milestone, StateMachineStore};
