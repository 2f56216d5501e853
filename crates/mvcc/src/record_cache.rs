//! Cache of the latest records of recently written keys. It covers most records that the writer replaces and
//! that current reads ask for, at a fraction of the cost of a RocksDB lookup.
//!
//! A cached record must never be older than the one visible at a published revision. Only the writer
//! therefore fills the cache, before each batch becomes visible. A hit may be newer than a reader is allowed
//! to see, which its revision shows, but never older. Readers do not insert, because their record might be
//! replaced before they insert it.
//!
//! The cache is three-way set-associative, and evicts the least recently written record of a set. When the
//! total size exceeds the limit, sets evict their oldest entry round-robin. A set fills one CPU cache line
//! and a record is one allocation, so a lookup costs two cache misses.
//!
//! By comparison, a RocksDB lookup traverses a skip list, with a cache miss at every step.

use std::sync::OnceLock;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use twox_hash::XxHash3_64;

use crate::Record;
use crate::large_values::LazyRecord;
use crate::schema::{LARGE_VALUE_BYTES, RECORD_HEADER_BYTES, RecordCodec as _, StoredValue};

/// Approximate allocator overhead per entry.
const ENTRY_BYTES: usize = 32;
/// Bytes of capacity per set.
const SET_BYTES: usize = 640;
/// Number of sets that are allocated together on first use, so that a store with few keys needs few.
const PAGE_SETS: usize = 64;
/// Maximum size of a cached key plus value. For larger ones, the lookup is cheap compared with the copy.
const MAX_BYTES: usize = 2 * LARGE_VALUE_BYTES;

/// The record cache. See the module comment.
pub(super) struct RecordCache {
    pages: Box<[OnceLock<Box<[CacheLine]>>]>,
    sets: usize,
    max_bytes: usize,
    /// Used only by the writer.
    eviction: Mutex<EvictionState>,
}

#[derive(Default)]
#[repr(align(64))]
struct CacheLine(RwLock<Set>);

/// Entries from newest to oldest, followed by empty slots.
#[derive(Default)]
struct Set {
    /// Part of each key's hash, to avoid dereferencing other keys' entries.
    tags: [u16; 3],
    entries: [Option<Entry>; 3],
}

#[derive(Default)]
struct EvictionState {
    /// Total size of the cached entries.
    bytes: usize,
    /// The next set to evict from when the cache is over its limit.
    next: usize,
}

/// The key length, the key and the whole record. They are copied so that they do not pin the message that
/// they came in.
struct Entry(Box<[u8]>);

impl Entry {
    fn new(key: &[u8], record: &LazyRecord) -> Self {
        let author = record.author();
        let record = record.header();
        let mut bytes =
            Vec::with_capacity(2 + key.len() + RECORD_HEADER_BYTES + author.len() + record.value.len());
        bytes.extend_from_slice(&(key.len() as u16).to_le_bytes());
        bytes.extend_from_slice(key);
        record.encode_inline(author, &mut bytes);
        Self(bytes.into())
    }

    /// Returns the encoded record if this is the entry for `key`.
    fn record_of(&self, key: &[u8]) -> Option<&[u8]> {
        let (length, rest) = self.0.split_first_chunk()?;
        if usize::from(u16::from_le_bytes(*length)) != key.len() {
            return None;
        }
        rest.strip_prefix(key)
    }
}

/// Returns an entry's memory usage.
fn bytes_of(entry: Option<&Entry>) -> usize {
    entry.map_or(0, |entry| entry.0.len() + ENTRY_BYTES)
}

impl Set {
    /// Returns the slot and encoded record of `key`.
    fn find(&self, tag: u16, key: &[u8]) -> Option<(usize, &[u8])> {
        let mut slots = self.tags.iter().zip(&self.entries).enumerate().filter(|(_, (own, _))| **own == tag);
        slots.find_map(|(slot, (_, entry))| Some((slot, entry.as_ref()?.record_of(key)?)))
    }

    /// Removes the entry in `slot`, and shifts the later ones forward.
    fn remove(&mut self, slot: usize) -> Option<Entry> {
        self.tags.get_mut(slot..)?.rotate_left(1);
        self.entries.get_mut(slot..)?.rotate_left(1);
        self.entries.last_mut()?.take()
    }

    fn remove_oldest(&mut self) -> Option<Entry> {
        self.entries.iter_mut().rev().find_map(Option::take)
    }

    /// Inserts `entry` at the front, and returns the evicted entry.
    fn push(&mut self, tag: u16, entry: Entry) -> Option<Entry> {
        self.tags.rotate_right(1);
        self.entries.rotate_right(1);
        self.tags[0] = tag;
        self.entries[0].replace(entry)
    }
}

impl RecordCache {
    /// Creates a cache that uses at most `bytes`.
    pub(super) fn new(bytes: usize) -> Self {
        let sets = bytes / SET_BYTES;
        let pages = (0..sets.div_ceil(PAGE_SETS)).map(|_| OnceLock::new()).collect();
        Self { pages, sets, max_bytes: bytes - sets * size_of::<CacheLine>(), eviction: Mutex::default() }
    }

    /// Returns the number of the set and the tag for `key`, or `None` if the cache has no capacity.
    fn locate(&self, key: &[u8]) -> Option<(usize, u16)> {
        let hash = XxHash3_64::oneshot(key);
        Some(((hash as usize).checked_rem(self.sets)?, (hash >> 48) as u16))
    }

    /// Returns the set `number`, unless it has never been used and `allocates` is not set.
    fn set(&self, number: usize, allocates: bool) -> Option<&RwLock<Set>> {
        let page = self.pages.get(number / PAGE_SETS)?;
        let new_page = || (0..PAGE_SETS).map(|_| CacheLine::default()).collect();
        let page = if allocates { page.get_or_init(new_page) } else { page.get()? };
        Some(&page.get(number % PAGE_SETS)?.0)
    }

    /// Returns the cached record of `key`. `None` is a cache miss, and does not mean that the key is absent.
    pub(super) fn get(&self, key: &[u8]) -> Option<Record> {
        let (number, tag) = self.locate(key)?;
        match Record::decode(self.set(number, false)?.read().find(tag, key)?.1) {
            Ok((head, StoredValue::Inline(value))) => {
                Some(Record { value: Bytes::copy_from_slice(value), ..head })
            }
            Ok((_, StoredValue::Separate(_))) | Err(_) => None,
        }
    }

    /// Like [`Self::get`], with the record's author.
    pub(super) fn get_with_author(&self, key: &[u8]) -> Option<LazyRecord> {
        let (number, tag) = self.locate(key)?;
        LazyRecord::decode(self.set(number, false)?.read().find(tag, key)?.1).ok()
    }

    /// Applies a batch's records. Call it before the batch becomes visible.
    pub(super) fn update(&self, records: impl IntoIterator<Item = (Bytes, Option<LazyRecord>)>) {
        let mut eviction = self.eviction.lock();
        for (key, record) in records {
            let Some((number, tag)) = self.locate(&key) else { return };
            // A record whose value was not loaded cannot be cached.
            let small = record.filter(|record| {
                matches!(record.value(), StoredValue::Inline(value) if key.len() + value.len() <= MAX_BYTES)
            });
            let entry = small.map(|record| Entry::new(&key, &record));

            // The old entry is outdated, so remove it even if there is no new one.
            let Some(set) = self.set(number, entry.is_some()) else { continue };
            eviction.bytes += bytes_of(entry.as_ref());
            let evicted = {
                let mut set = set.write();
                let replaced = set.find(tag, &key).map(|(slot, _)| slot).and_then(|slot| set.remove(slot));
                [replaced, entry.and_then(|entry| set.push(tag, entry))]
            };
            eviction.bytes -= evicted.iter().map(|evicted| bytes_of(evicted.as_ref())).sum::<usize>();

            // Evict from the sets in turn until the cache fits its limit.
            while eviction.bytes > self.max_bytes {
                let evicted = self.set(eviction.next, false).and_then(|set| set.write().remove_oldest());
                eviction.bytes -= bytes_of(evicted.as_ref());
                eviction.next = (eviction.next + 1) % self.sets;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(value: Bytes, revision: i64) -> Record {
        Record { value, create_revision: 2, mod_revision: revision, version: 1, lease: 0 }
    }

    fn update(cache: &RecordCache, key: impl Into<Bytes>, record: Option<Record>) {
        cache.update([(key.into(), record.map(|record| LazyRecord::loaded(record, Bytes::new())))]);
    }

    #[test]
    fn latest_record_is_cached_unless_deleted_or_too_large() {
        let cache = RecordCache::new(1 << 20);
        let (old, new) = (record("old".into(), 2), record("new".into(), 3));
        let large = record(vec![0; MAX_BYTES].into(), 4);
        assert_eq!(cache.get(b"k"), None);
        update(&cache, "k", Some(old));
        update(&cache, "k", Some(new.clone()));
        assert_eq!(cache.get(b"k"), Some(new.clone()));
        update(&cache, "k", None);
        assert_eq!(cache.get(b"k"), None);
        update(&cache, "k", Some(new));
        update(&cache, "k", Some(large));
        assert_eq!(cache.get(b"k"), None);
    }

    #[test]
    fn set_keeps_last_three_keys_and_distinguishes_prefixes() {
        let cache = RecordCache::new(SET_BYTES);
        let cached = || ["a", "ab", "c", "d"].map(|key| cache.get(key.as_bytes()).map(|it| it.mod_revision));
        for (key, revision) in [("a", 2), ("ab", 3), ("c", 4), ("a", 5), ("d", 6)] {
            update(&cache, key, Some(record("v".into(), revision)));
        }
        assert_eq!(cached(), [Some(5), None, Some(4), Some(6)]);
        update(&cache, "a", None);
        update(&cache, "ab", Some(record("v".into(), 7)));
        assert_eq!(cached(), [None, Some(7), Some(4), Some(6)]);
        assert_eq!(
            Entry::new(b"ab", &LazyRecord::loaded(record("v".into(), 7), Bytes::new())).record_of(b"a"),
            None
        );
    }

    #[test]
    fn sets_are_allocated_on_first_use() {
        let cache = RecordCache::new(32 << 20);
        update(&cache, "deleted", None);
        update(&cache, "k", Some(record("v".into(), 2)));
        assert_eq!(cache.pages.iter().filter_map(OnceLock::get).count(), 1);
    }

    #[test]
    fn record_without_loaded_value_is_not_cached() {
        let mut stored = Vec::new();
        record(Bytes::new(), 2).encode_to(LARGE_VALUE_BYTES, &[], &mut stored);
        let unread = LazyRecord::decode(&stored).unwrap();
        let cache = RecordCache::new(1 << 20);
        cache.update([("k".into(), Some(unread))]);
        assert_eq!(cache.get(b"k"), None);
    }

    #[test]
    fn cache_stays_within_limit_and_never_returns_wrong_record() {
        let cache = RecordCache::new(64 << 10);
        let key = |n: usize| format!("key-{n:04}");
        for round in 0..3 {
            for n in 0..1_000 {
                let value = vec![n as u8; 100 * round as usize];
                update(&cache, key(n), Some(record(value.clone().into(), round + 2)));
                assert!(cache.eviction.lock().bytes <= 64 << 10);
                if let Some(found) = cache.get(key(n).as_bytes()) {
                    assert_eq!((found.mod_revision, found.value), (round + 2, value.into()));
                }
                // Deleting an uncached key evicts nothing.
                update(&cache, key(n + 1_000), None);
            }
            let found: Vec<_> = (0..1_000).filter_map(|n| cache.get(key(n).as_bytes())).collect();
            assert!(found.iter().all(|record| record.mod_revision == round + 2));
            assert!(found.len() > 50, "{}", found.len());
        }
        assert!(RecordCache::new(0).get(b"k").is_none());
    }
}
