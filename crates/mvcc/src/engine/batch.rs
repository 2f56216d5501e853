//! Atomic write batches.

use super::ColumnFamily;

/// Collects changes for [`super::Db::write`]. Later changes override earlier ones.
#[derive(Default)]
pub struct Batch {
    inner: rocksdb::WriteBatch,
}

impl Batch {
    /// Creates an empty batch.
    #[inline]
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates an empty batch with capacity for `bytes`.
    #[inline]
    pub fn with_capacity(bytes: usize) -> Self {
        Self { inner: rocksdb::WriteBatch::with_capacity_bytes(bytes) }
    }

    /// Sets `key` to `value`.
    #[inline]
    pub fn put(&mut self, family: ColumnFamily<'_>, key: &[u8], value: &[u8]) {
        self.inner.put_cf(&family.0, key, value);
    }

    /// Deletes `key` if it exists.
    #[inline]
    pub fn delete(&mut self, family: ColumnFamily<'_>, key: &[u8]) {
        self.inner.delete_cf(&family.0, key);
    }

    /// Deletes every key from `start` (inclusive) to `end` (exclusive).
    #[inline]
    pub fn delete_range(&mut self, family: ColumnFamily<'_>, start: &[u8], end: &[u8]) {
        self.inner.delete_range_cf(&family.0, start, end);
    }

    /// Returns whether the batch is empty.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.inner.is_empty()
    }

    /// Returns the approximate size of the batch.
    #[inline]
    pub fn size_in_bytes(&self) -> usize {
        self.inner.size_in_bytes()
    }

    pub(super) fn into_inner(self) -> rocksdb::WriteBatch {
        self.inner
    }
}
