//! Ordered, crash-consistent byte storage: the only user of the `rocksdb` crate.
//!
//! It knows column families, batches, cursors and views, and nothing of what the
//! bytes mean. A batch is written whole or not at all, and after the first write
//! that fails every later one is refused, because what a failed write left
//! behind is unknown. Memory is bounded by [`EngineOptions`], not by how much is
//! stored.

mod batch;
mod cursor;
mod db;
mod family;
#[cfg(not(feature = "simulation"))]
mod files;
// The simulated database has no files.
#[cfg(feature = "simulation")]
#[path = "no_files.rs"]
mod files;
mod options;

pub use batch::Batch;
pub use cursor::{Cursor, Scan};
pub use db::{Db, DbView, MemoryUsage, Pinned};
pub use family::Family;
#[cfg(not(feature = "simulation"))]
pub use files::flip_back;
pub use files::{Reading, Tell, check_files, check_list};
pub(crate) use options::options_with_checksums;
pub use options::{EngineOptions, FamilySpec, Journal, Workload};

use crate::error::StorageError;

/// Wraps `RocksDB`'s message; `action` says what was being done.
fn database_error(action: &'static str, error: &rocksdb::Error) -> StorageError {
    StorageError::Database { action, reason: error.to_string() }
}

#[cfg(test)]
pub(crate) mod tests;
