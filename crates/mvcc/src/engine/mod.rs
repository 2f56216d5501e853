//! Ordered, crash-consistent byte storage: the only user of the `rocksdb` crate.
//!
//! It knows column families, batches, cursors and views, and nothing of what the
//! bytes mean. A batch is written whole or not at all, and after the first write
//! that fails every later one is refused, because what a failed write left
//! behind is unknown. Memory is bounded by [`EngineOptions`], not by how much is
//! stored.

mod batch;
mod column_family;
mod cursor;
mod db;
#[cfg(not(feature = "simulation"))]
mod verify_checksums;
// The simulated database has no files.
#[cfg(feature = "simulation")]
#[path = "verify_checksums_simulated.rs"]
mod verify_checksums;

mod options;

pub use batch::Batch;
pub use column_family::Family;
pub use cursor::{Cursor, Scan};
pub use db::{Db, DbView, MemoryUsage, Pinned};
pub use options::options_with_checksums;
pub use options::{EngineOptions, FamilySpec, Journal, Workload};
#[cfg(not(feature = "simulation"))]
pub use verify_checksums::flip_back;
pub use verify_checksums::{Reading, Tell, check_files, check_list};

use kvorum_core::error::StorageError;

/// Wraps `RocksDB`'s message; `action` says what was being done.
fn database_error(action: &'static str, error: &rocksdb::Error) -> StorageError {
    StorageError::Database { action, reason: error.to_string() }
}

#[cfg(test)]
pub(crate) mod tests;
