//! Divides the block cache, and resizes a large write buffer, while the database is open.

use kvorum_core::error::StorageError;

use super::Db;
use crate::engine::database_error;
use crate::engine::options::{SMALL_CACHE_BYTES, SMALL_WRITE_BUFFER_BYTES, memtable_bytes};

/// Headroom, in write buffers, below which the write buffer shrinks. Three may be unflushed, and the rest is for the
/// writes until the next call.
const SHRINK_HEADROOM: u64 = 6;
/// Headroom above which it grows again. The gap exceeds what a flush changes.
const GROW_HEADROOM: u64 = 8;

impl Db {
    /// Divides the block cache between blocks and large values, of which `live_value_bytes` are live. Call it regularly.
    pub fn divide_cache(&self, live_value_bytes: u64) {
        self.tuning.cache.divide(live_value_bytes);
    }

    /// Shrinks a large block cache for good.
    pub fn shrink_cache(&self) {
        self.tuning.cache.limit(SMALL_CACHE_BYTES);
    }

    /// Shrinks a large write buffer if the files may grow by only `headroom_bytes`, and restores it once there is room
    /// again. Call it regularly. Blocks.
    ///
    /// Unflushed data takes disk space only later, and counts against a quota uncompressed.
    ///
    /// # Errors
    /// [`StorageError::Database`] if RocksDB cannot save its options file. The new size applies nevertheless.
    pub fn fit_write_buffer(&self, headroom_bytes: u64) -> Result<(), StorageError> {
        let configured = self.tuning.write_buffer_bytes;
        let mut current = self.write_buffer_bytes.lock();
        let wanted = match headroom_bytes / configured as u64 {
            ..SHRINK_HEADROOM => configured.min(SMALL_WRITE_BUFFER_BYTES),
            SHRINK_HEADROOM..GROW_HEADROOM => *current,
            GROW_HEADROOM.. => configured,
        };
        if wanted == *current {
            return Ok(());
        }
        *current = wanted;
        self.tuning.write_buffer.set_buffer_size(wanted);

        let memtable = memtable_bytes(wanted).to_string();
        let options = [("write_buffer_size", memtable.as_str())];
        let mut result = Ok(());
        for family in &self.families {
            // A full disk fails each of these, and needs all of them most.
            if let Err(error) = self.inner.set_options_cf(&self.family(family).0, &options) {
                result = Err(database_error("resizing the write buffer", &error));
            }
        }
        result
    }
}
