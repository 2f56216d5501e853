//! Iteration over a column family in key order.

use kvorum_core::error::StorageError;
use rocksdb::{DBRawIterator, ErrorKind, ReadOptions, ReadTier};

use super::database_error;
use super::disk_wait::is_cache_only;

/// The bounds and read options of a cursor.
#[derive(Debug, Clone, Default)]
pub struct Scan {
    /// Inclusive lower bound, or `None` for the start of the column family.
    pub start: Option<Vec<u8>>,
    /// Exclusive upper bound, or `None` for the end of the column family.
    pub end: Option<Vec<u8>>,
    /// Keeps blocks out of the block cache, for long scans that would evict what point reads need.
    pub bypass_cache: bool,
    /// Maximum number of tombstones and old versions that one move skips before it is
    /// [interrupted](Cursor::is_interrupted), or `None` for no limit.
    pub max_skipped: Option<u64>,
}

impl Scan {
    fn read_options(self) -> ReadOptions {
        let mut options = ReadOptions::default();
        if let Some(start) = self.start {
            options.set_iterate_lower_bound(start);
        }
        if let Some(end) = self.end {
            options.set_iterate_upper_bound(end);
        }
        if let Some(max) = self.max_skipped {
            options.set_max_skippable_internal_keys(max);
        }
        if is_cache_only() {
            options.set_read_tier(ReadTier::BlockCache);
        }
        options.fill_cache(!self.bypass_cache);
        options
    }
}

/// An iterator over a column family, pinned to the state at its creation.
///
/// A new cursor is unpositioned, so seek first. Every move returns read errors, so that an error cannot be
/// mistaken for the end of the data.
pub struct Cursor<'a> {
    inner: DBRawIterator<'a>,
    is_interruptible: bool,
}

impl<'a> Cursor<'a> {
    pub(super) fn new(scan: Scan, open: impl FnOnce(ReadOptions) -> DBRawIterator<'a>) -> Self {
        // RocksDB reports a cache miss and an interruption with the same status.
        let is_interruptible = scan.max_skipped.is_some() && !is_cache_only();
        Self { is_interruptible, inner: open(scan.read_options()) }
    }

    /// Seeks to the first entry.
    #[inline]
    pub fn first(&mut self) -> Result<(), StorageError> {
        self.inner.seek_to_first();
        self.check()
    }

    /// Seeks to the last entry.
    #[inline]
    pub fn last(&mut self) -> Result<(), StorageError> {
        self.inner.seek_to_last();
        self.check()
    }

    /// Seeks to the first entry at or after `key`.
    #[inline]
    pub fn seek(&mut self, key: &[u8]) -> Result<(), StorageError> {
        self.inner.seek(key);
        self.check()
    }

    /// Seeks to the last entry at or before `key`.
    #[inline]
    pub fn seek_for_prev(&mut self, key: &[u8]) -> Result<(), StorageError> {
        self.inner.seek_for_prev(key);
        self.check()
    }

    /// Moves to the next entry. Does nothing past the end.
    #[inline]
    pub fn step(&mut self) -> Result<(), StorageError> {
        if self.inner.valid() {
            self.inner.next();
        }
        self.check()
    }

    /// Moves to the previous entry. Does nothing before the start.
    #[inline]
    pub fn step_back(&mut self) -> Result<(), StorageError> {
        if self.inner.valid() {
            self.inner.prev();
        }
        self.check()
    }

    /// Advances by up to `max` entries, and returns how many were skipped.
    #[inline]
    pub fn skip(&mut self, max: u64) -> Result<u64, StorageError> {
        let mut skipped = 0;
        while skipped < max && self.inner.valid() {
            self.inner.next();
            skipped += 1;
        }
        self.check()?;
        Ok(skipped)
    }

    /// Returns the current key, or `None` past either end.
    #[inline]
    pub fn key(&self) -> Option<&[u8]> {
        self.inner.key()
    }

    /// Returns the current key and value, or `None` past either end.
    #[inline]
    pub fn entry(&self) -> Option<(&[u8], &[u8])> {
        self.inner.item()
    }

    /// Returns whether the last move stopped at [`Scan::max_skipped`]. The cursor is then unpositioned.
    #[inline]
    pub fn is_interrupted(&self) -> bool {
        !self.inner.valid() && self.inner.status().is_err()
    }

    fn check(&self) -> Result<(), StorageError> {
        if self.inner.valid() {
            return Ok(());
        }
        match self.inner.status() {
            Err(error) if self.is_interruptible && error.kind() == ErrorKind::Incomplete => Ok(()),
            status => status.map_err(|error| database_error("reading a range", &error)),
        }
    }
}
