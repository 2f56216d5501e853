//! A write session's lookups of stored records and values, which [prefetch](crate::prefetch) those of its next keys.

use std::cell::Cell;
use std::ops::Deref;

use bytes::Bytes;
use kvorum_core::error::StorageError;

use crate::Record;
use crate::engine::{ColumnFamily, Pinned, cache_only};
use crate::large_values::{LazyRecord, upcoming_value};
use crate::prefetch::Upcoming;
use crate::schema::{CURRENT, VALUES};
use crate::shared::Shared;

/// Maximum number of keys that one prefetch considers.
const WINDOW_KEYS: usize = 256;
/// What the lookup of a record adds to the block cache: a data block, and often a partition of an index or a filter.
const RECORD_BYTES: usize = 16 << 10;

/// The keys that a session will look up, in order. They are dereferenced only after a wait for the disk, and so can be
/// computed lazily.
pub type ExpectedKeys<'a> = &'a (dyn Deref<Target = Vec<Bytes>> + Sync);

pub(super) struct Lookahead<'a> {
    shared: &'a Shared,
    current: ColumnFamily<'a>,
    pub(super) expected: Option<ExpectedKeys<'a>>,
    /// The number of expected keys that prefetches of records have passed. No key is prefetched twice, even if the
    /// cache drops it.
    records_passed: Cell<usize>,
    /// The same for values.
    values_passed: Cell<usize>,
}

impl<'a> Lookahead<'a> {
    pub(super) fn new(shared: &'a Shared) -> Self {
        Self {
            shared,
            current: shared.family(CURRENT),
            expected: None,
            records_passed: Cell::new(0),
            values_passed: Cell::new(0),
        }
    }

    /// Returns the stored record of `key`, in encoded form.
    pub(super) fn record(&self, key: &[u8]) -> Result<Option<Pinned<'a>>, StorageError> {
        let Shared { db, record_cache, write_prefetcher, .. } = self.shared;
        let prefetch = || {
            let keys =
                self.keys_from(key, &self.records_passed).filter(|key| record_cache.get(key).is_none());
            let upcoming = keys.map(|key| Upcoming { key: key.clone(), bytes: RECORD_BYTES + key.len() });
            write_prefetcher.prefetch(db, CURRENT, upcoming);
        };
        write_prefetcher.look_up(|| db.get(self.current, key), prefetch)
    }

    /// Returns the `record` of `key` with its value.
    pub(super) fn load(&self, key: &[u8], record: &LazyRecord) -> Result<Record, StorageError> {
        let Shared { db, write_prefetcher, .. } = self.shared;
        let prefetch = || {
            // A value is found through its record, so stop at the first record that is not cached yet.
            let records = self.keys_from(key, &self.values_passed).map_while(|key| {
                let stored = cache_only(|| db.get(self.current, key)).ok()?;
                Some((key, stored))
            });
            let upcoming = records.filter_map(|(key, stored)| upcoming_value(key, &stored?));
            write_prefetcher.prefetch(db, VALUES, upcoming);
        };
        write_prefetcher.look_up(|| record.load(self.shared, key), prefetch)
    }

    /// Returns the expected keys from `key` on, or none if it is not among those beyond `passed`.
    ///
    /// `passed` follows the iterator, but stays before the last key taken. That one may not fit in the window, and
    /// then starts the next prefetch.
    fn keys_from(&self, key: &[u8], passed: &Cell<usize>) -> impl Iterator<Item = &'a Bytes> {
        let expected = self.expected.map_or(&[][..], |expected| expected.as_slice());
        let remaining = expected.iter().enumerate().skip(passed.get());
        let following = remaining.skip_while(move |(_, other)| *other != key);
        following.take(WINDOW_KEYS).map(|(index, key)| {
            passed.set(index);
            key
        })
    }
}
