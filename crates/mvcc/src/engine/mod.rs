//! Storage engine: an ordered, crash-consistent key-value store on top of RocksDB. The Raft log store also
//! uses the `rocksdb` crate directly.
//!
//! The engine provides column families, batches, cursors and views, and does not interpret keys or values.
//! Batches are atomic. After one write fails, all later writes are rejected, because the state it left behind
//! is unknown. Memory use is bounded by [`EngineOptions`], independent of the amount of data.

mod batch;
mod cache;
mod column_family;
mod cursor;
mod db;
mod disk_wait;
#[cfg(not(feature = "simulation"))]
mod verify_checksums;
// The simulated database has no files.
#[cfg(feature = "simulation")]
#[path = "verify_checksums_simulated.rs"]
mod verify_checksums;

mod options;

pub use batch::Batch;
pub use column_family::ColumnFamily;
pub use cursor::{Cursor, Scan};
#[cfg(not(feature = "simulation"))]
pub use db::is_stalled_by_error;
pub use db::{BlobFile, Db, DbView, MemoryUsage, Pinned, SstFile};
pub use disk_wait::{cache_only, detect_disk_wait};
pub use options::{ColumnFamilySpec, EngineOptions, ReadStats, Wal, Workload};
pub use options::{options_with_checksums, versioned_table_options};
pub use verify_checksums::{
    FileVerifier, ProgressFn, check_file, check_files, check_manifest, correct_single_bit, data_files,
    database_id,
};

use kvorum_core::error::StorageError;

/// Wraps a `RocksDB` error. `action` names the operation that failed.
fn database_error(action: &'static str, error: &rocksdb::Error) -> StorageError {
    if disk_wait::is_cache_only() && error.kind() == rocksdb::ErrorKind::Incomplete {
        return StorageError::NotCached;
    }
    StorageError::Database { action, reason: error.to_string() }
}

#[cfg(test)]
pub(crate) mod tests;
