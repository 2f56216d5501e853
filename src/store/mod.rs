//! Persistent storage: the node's identity, the Raft log, the replicated state and its snapshots.
//!
//! The Raft log is fsynced on the write path. It treats entries as opaque bytes at an index. The state machine
//! applies them to the MVCC store and relies on the log for durability. It flushes during apply only when users or
//! roles change while authentication is enabled, and later writes wait for that.

pub(crate) mod applied_state;
pub mod apply;
pub mod auth_tokens;
pub mod data_dir;
pub mod disk_space;
pub(crate) mod entry_batch;
pub mod event_cache;
pub mod file_system;
pub mod generation;
pub mod health;
pub mod lease_table;
pub mod lineage;
pub mod log;
pub mod partial_snapshot;
pub(crate) mod recent_bytes;
pub mod repair;
pub mod replay;
pub mod snapshot;
pub mod state_machine;

mod slow_warning;

#[cfg(test)]
mod tests;

pub use apply::{KEYS_PER_REVOKE_STEP, MAX_LEASES_EXPIRED, MAX_RESPONSE_BYTES};
pub use disk_space::{BackendQuota, DiskSpace, Level, SpaceReport};
pub use event_cache::{RecentEvents, Since};
pub use kvorum_mvcc::engine::FileVerifier;
pub use lease_table::LeaseTable;
pub use log::metrics::LogMetrics;
pub use log::{FatalHook, LogOptions, LogReader, RocksLogStore, exit_on_failure};
pub use state_machine::{HashPoint, MAX_PINNED_TIME, StateMachineStore};
