//! The newest records of keys that were written lately: what the writer is about to replace,
//! and what readers of the present ask for, mostly are among them. Found here, a record costs a
//! fraction of a search in the database.
//!
//! A record found here must never be older than one that a published revision has made
//! readable. So only the writer fills it, and takes note of a batch before the batch becomes
//! visible: what is found here may be newer than what a reader may see, which shows in its
//! revision, but never older. Readers add nothing, for what they read may be replaced before
//! they have added it.
//!
//! Every key has one place, which it shares with others and takes from them when it is written. So
//! taking note costs little more than a copy: no order of use is kept. When all entries together take
//! too much memory, places are emptied in turn.
//!
//! A search in the database goes through a skip list, which misses the processor's caches at every step.

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes, BytesMut};
use parking_lot::{Mutex, RwLock};
use twox_hash::XxHash3_64;

use super::Record;
use super::schema::{APART_BYTES, StoredValue};
use super::value::LazyRecord;

/// The memory of an entry besides key and value, roughly.
const ENTRY_BYTES: usize = 200;
/// The bytes that there is a place for.
const PLACE_BYTES: usize = 320;
/// Places are made at the start, whether or not they are ever used. These take 128 MiB.
const MAX_PLACES: usize = 8 << 20;
/// Keys and values that are longer together are not held: a search costs little beside a copy.
const MAX_BYTES: usize = 2 * APART_BYTES;

/// See the file's comment.
pub(super) struct Newest {
    places: Box<[Place]>,
    most_bytes: usize,
    /// Changed by the writer alone.
    turn: Mutex<Turn>,
}

type Place = RwLock<Option<Box<Known>>>;

#[derive(Default)]
struct Turn {
    /// The bytes that are held.
    bytes: usize,
    /// The place that is emptied next when they are too many.
    next: usize,
}

/// A key with its record.
struct Known {
    key: Bytes,
    record: Record,
}

impl Known {
    fn bytes(&self) -> usize {
        self.key.len() + self.record.value.len() + ENTRY_BYTES
    }
}

impl Newest {
    /// Holds `bytes` at most.
    pub(super) fn new(bytes: usize) -> Self {
        let places = (0..MAX_PLACES.min(bytes / PLACE_BYTES)).map(|_| Place::default()).collect();
        Self { places, most_bytes: bytes, turn: Mutex::default() }
    }

    /// The place of `key`; none if nothing is held at all.
    fn place(&self, key: &[u8]) -> Option<&Place> {
        let hash = usize::try_from(XxHash3_64::oneshot(key)).unwrap_or(usize::MAX);
        self.places.get(hash.checked_rem(self.places.len())?)
    }

    /// The record of `key`, if it is known here. None says nothing.
    pub(super) fn get(&self, key: &[u8]) -> Option<Record> {
        let place = self.place(key)?.read();
        place.as_ref().filter(|known| known.key == key).map(|known| known.record.clone())
    }

    /// Takes note of what keys hold, before anybody can see it.
    pub(super) fn note(&self, records: BTreeMap<Bytes, Option<LazyRecord>>) {
        let mut turn = self.turn.lock();
        for (key, record) in records {
            let Some(place) = self.place(&key) else { return };
            // One whose value was not read says too little.
            let small = record.filter(|record| {
                matches!(record.value(), StoredValue::Here(value) if key.len() + value.len() <= MAX_BYTES)
            });
            let before = if let Some(record) = small {
                let known = Box::new(compact(&key, record.head()));
                turn.bytes += known.bytes();
                place.write().replace(known)
            } else {
                place.write().take_if(|known| known.key == key)
            };
            turn.bytes -= before.map_or(0, |before| before.bytes());
            while turn.bytes > self.most_bytes {
                let gone = self.places.get(turn.next).and_then(|place| place.write().take());
                turn.bytes -= gone.map_or(0, |gone| gone.bytes());
                turn.next = (turn.next + 1) % self.places.len();
            }
        }
    }
}

/// The same in one piece of memory of their own: as they come, they are parts of a message,
/// and would keep all of it.
fn compact(key: &Bytes, record: &Record) -> Known {
    let mut copy = BytesMut::with_capacity(key.len() + record.value.len());
    copy.put_slice(key);
    copy.put_slice(&record.value);
    let mut key_copy = copy.freeze();
    let value = key_copy.split_off(key.len());
    Known { key: key_copy, record: Record { value, ..*record } }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(value: Bytes, revision: i64) -> Record {
        Record { value, create_revision: 2, mod_revision: revision, version: 1, lease: 0 }
    }

    fn note(newest: &Newest, key: impl Into<Bytes>, record: Option<Record>) {
        newest.note(BTreeMap::from([(key.into(), record.map(Into::into))]));
    }

    #[test]
    fn what_was_noted_last_is_found_and_what_is_gone_or_too_large_is_not() {
        let newest = Newest::new(1 << 20);
        let (old, new) = (record("old".into(), 2), record("new".into(), 3));
        let large = record(vec![0; MAX_BYTES].into(), 4);
        assert_eq!(newest.get(b"k"), None);
        note(&newest, "k", Some(old));
        note(&newest, "k", Some(new.clone()));
        assert_eq!(newest.get(b"k"), Some(new.clone()));
        note(&newest, "k", None);
        assert_eq!(newest.get(b"k"), None);
        note(&newest, "k", Some(new));
        note(&newest, "k", Some(large));
        assert_eq!(newest.get(b"k"), None);
    }

    #[test]
    fn a_terabyte_of_cache_takes_little_memory_at_the_start() {
        assert_eq!(size_of_val(&*Newest::new(1 << 40).places), 128 << 20);
    }

    #[test]
    fn a_record_whose_value_was_not_read_is_not_held() {
        let mut stored = Vec::new();
        record(Bytes::new(), 2).encode_to(APART_BYTES, &mut stored);
        let unread = LazyRecord::decode(&stored).unwrap();
        let newest = Newest::new(1 << 20);
        newest.note(BTreeMap::from([("k".into(), Some(unread))]));
        assert_eq!(newest.get(b"k"), None);
    }

    #[test]
    fn it_keeps_its_bound_and_no_key_finds_an_older_record_or_anothers() {
        let newest = Newest::new(64 << 10);
        let key = |n: usize| format!("key-{n:04}");
        for round in 0..3 {
            for n in 0..1_000 {
                let value = vec![n as u8; 100 * round as usize];
                note(&newest, key(n), Some(record(value.clone().into(), round + 2)));
                assert!(newest.turn.lock().bytes <= 64 << 10);
                if let Some(found) = newest.get(key(n).as_bytes()) {
                    assert_eq!((found.mod_revision, found.value), (round + 2, value.into()));
                }
                // One that is gone takes nothing from others.
                note(&newest, key(n + 1_000), None);
            }
            let found: Vec<_> = (0..1_000).filter_map(|n| newest.get(key(n).as_bytes())).collect();
            assert!(found.iter().all(|record| record.mod_revision == round + 2));
            assert!(found.len() > 50, "{}", found.len());
        }
        assert!(Newest::new(0).get(b"k").is_none());
    }
}
