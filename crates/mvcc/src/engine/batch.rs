//! Changes that become visible together or not at all.

use super::Family;

/// Collects changes for [`super::Db::write`]; later ones win over earlier ones.
#[derive(Default)]
pub struct Batch {
    inner: rocksdb::WriteBatch,
}

impl Batch {
    /// An empty batch.
    #[inline]
    pub fn new() -> Self {
        Self::default()
    }

    /// An empty batch with room for `bytes`.
    #[inline]
    pub fn with_capacity(bytes: usize) -> Self {
        Self { inner: rocksdb::WriteBatch::with_capacity_bytes(bytes) }
    }

    /// Sets `key` to `value`.
    #[inline]
    pub fn put(&mut self, family: Family<'_>, key: &[u8], value: &[u8]) {
        self.inner.put_cf(&family.0, key, value);
    }

    /// Removes `key`, if it is there.
    #[inline]
    pub fn delete(&mut self, family: Family<'_>, key: &[u8]) {
        self.inner.delete_cf(&family.0, key);
    }

    /// Removes every key from `start` up to, but not including, `end`.
    #[inline]
    pub fn delete_range(&mut self, family: Family<'_>, start: &[u8], end: &[u8]) {
        self.inner.delete_range_cf(&family.0, start, end);
    }

    /// True if there is nothing to write.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.inner.is_empty()
    }

    /// Roughly the bytes the batch holds.
    #[inline]
    pub fn size_in_bytes(&self) -> usize {
        self.inner.size_in_bytes()
    }

    pub(super) fn into_inner(self) -> rocksdb::WriteBatch {
        self.inner
    }
}
