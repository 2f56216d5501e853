//! The total size of the large values of the current keys, by which their cache is sized.
//!
//! The files cannot tell: they are compressed, and hold the history too. The total is stored with the batch that changes
//! it, so it is the same on all replicas. Only memory use depends on it.

use kvorum_core::error::StorageError;

use crate::engine::{Batch, ColumnFamily, Db};
use crate::schema::{self, LARGE_VALUE_BYTES, LIVE_VALUE_BYTES_KEY, META};

/// The total, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct LiveValueBytes(pub(super) u64);

impl LiveValueBytes {
    /// Loads the total from `db`.
    pub(super) fn load(db: &Db) -> Result<Self, StorageError> {
        let stored = db.get(db.family(META), LIVE_VALUE_BYTES_KEY)?;
        let bytes = stored.map_or(Ok(0), |stored| schema::decode_u64(&stored));
        bytes
            .map(Self)
            .map_err(|source| StorageError::Corrupt { what: "the size of the large values", source })
    }

    /// Counts the change of a key whose value has these lengths before and after it; `None` if the key is absent.
    pub(super) fn count(&mut self, before: Option<usize>, after: Option<usize>) {
        let if_large = |length: Option<usize>| match length {
            Some(length @ LARGE_VALUE_BYTES..) => length as u64,
            Some(_) | None => 0,
        };
        self.0 = (self.0 + if_large(after)).saturating_sub(if_large(before));
    }

    /// Adds the total to `batch`. Zero is stored as an absent key, however the changes were batched.
    pub(super) fn add_to(self, batch: &mut Batch, meta: ColumnFamily<'_>) {
        if self.0 == 0 {
            batch.delete(meta, LIVE_VALUE_BYTES_KEY);
        } else {
            batch.put(meta, LIVE_VALUE_BYTES_KEY, &self.0.to_le_bytes());
        }
    }
}
