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
//! Every key belongs to one set of three places, where it pushes out the record that was written longest ago.
//! When all records together take too much memory, sets lose their oldest in turn. A set fills one line of the
//! processor's cache and a record lies in one piece, so a lookup waits for memory twice.
//!
//! A search in the database goes through a skip list, which misses the processor's caches at every step.

use std::collections::BTreeMap;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use twox_hash::XxHash3_64;

use crate::Record;
use crate::large_values::LazyRecord;
use crate::schema::{APART_BYTES, RECORD_HEADER_BYTES, RecordCodec as _, StoredValue};

/// The memory that the allocator adds to an entry, roughly.
const ENTRY_BYTES: usize = 32;
/// The bytes that there is a set for.
const SET_BYTES: usize = 640;
/// Sets are made at the start, whether or not they are ever used. These take 128 MiB.
const MAX_SETS: usize = 2 << 20;
/// Keys and values that are longer together are not held: a search costs little beside a copy.
const MAX_BYTES: usize = 2 * APART_BYTES;

/// See the file's comment.
pub(super) struct Newest {
    sets: Box<[Line]>,
    most_bytes: usize,
    /// Changed by the writer alone.
    turn: Mutex<Turn>,
}

#[derive(Default)]
#[repr(align(64))]
struct Line(RwLock<Set>);

/// Entries from the newest to the oldest, and the empty places behind them.
#[derive(Default)]
struct Set {
    /// A part of each key's hash, which spares a look at the entries of other keys.
    tags: [u16; 3],
    entries: [Option<Entry>; 3],
}

#[derive(Default)]
struct Turn {
    /// The bytes that are held.
    bytes: usize,
    /// The set that loses an entry next when they are too many.
    next: usize,
}

/// The length of a key, the key and its whole record, in memory of their own: as they come, they are parts of a
/// message, and would keep all of it.
struct Entry(Box<[u8]>);

impl Entry {
    fn new(key: &[u8], record: &Record) -> Self {
        let mut bytes = Vec::with_capacity(2 + key.len() + RECORD_HEADER_BYTES + record.value.len());
        bytes.extend_from_slice(&(key.len() as u16).to_le_bytes());
        bytes.extend_from_slice(key);
        record.encode_whole(&mut bytes);
        Self(bytes.into())
    }

    /// The encoded record, if it is that of `key`.
    fn record_of(&self, key: &[u8]) -> Option<&[u8]> {
        let (length, rest) = self.0.split_first_chunk()?;
        rest.strip_prefix(key).filter(|_| usize::from(u16::from_le_bytes(*length)) == key.len())
    }
}

/// The memory that an entry takes.
fn bytes_of(entry: Option<&Entry>) -> usize {
    entry.map_or(0, |entry| entry.0.len() + ENTRY_BYTES)
}

impl Set {
    /// The place and the encoded record of `key`.
    fn find(&self, tag: u16, key: &[u8]) -> Option<(usize, &[u8])> {
        let mut places = self.tags.iter().zip(&self.entries).enumerate().filter(|(_, (own, _))| **own == tag);
        places.find_map(|(place, (_, entry))| Some((place, entry.as_ref()?.record_of(key)?)))
    }

    /// Takes the entry at `place` out, and moves those behind it up.
    fn remove(&mut self, place: usize) -> Option<Entry> {
        self.tags.get_mut(place..)?.rotate_left(1);
        self.entries.get_mut(place..)?.rotate_left(1);
        self.entries.last_mut()?.take()
    }

    fn remove_oldest(&mut self) -> Option<Entry> {
        self.entries.iter_mut().rev().find_map(Option::take)
    }

    /// Puts `entry` first, and answers the one that it pushes out.
    fn push(&mut self, tag: u16, entry: Entry) -> Option<Entry> {
        self.tags.rotate_right(1);
        self.entries.rotate_right(1);
        self.tags[0] = tag;
        self.entries[0].replace(entry)
    }
}

impl Newest {
    /// Takes `bytes` at most.
    pub(super) fn new(bytes: usize) -> Self {
        let sets: Box<[_]> = (0..MAX_SETS.min(bytes / SET_BYTES)).map(|_| Line::default()).collect();
        Self { most_bytes: bytes - size_of_val(&*sets), sets, turn: Mutex::default() }
    }

    /// The set of `key` and its tag; none if nothing is held at all.
    fn set(&self, key: &[u8]) -> Option<(&RwLock<Set>, u16)> {
        let hash = XxHash3_64::oneshot(key);
        let line = self.sets.get((hash as usize).checked_rem(self.sets.len())?)?;
        Some((&line.0, (hash >> 48) as u16))
    }

    /// The record of `key`, if it is known here. None says nothing.
    pub(super) fn get(&self, key: &[u8]) -> Option<Record> {
        let (set, tag) = self.set(key)?;
        match Record::decode(set.read().find(tag, key)?.1) {
            Ok((head, StoredValue::Here(value))) => {
                Some(Record { value: Bytes::copy_from_slice(value), ..head })
            }
            Ok((_, StoredValue::Apart(_))) | Err(_) => None,
        }
    }

    /// Takes note of what keys hold, before anybody can see it.
    pub(super) fn note(&self, records: BTreeMap<Bytes, Option<LazyRecord>>) {
        let mut turn = self.turn.lock();
        for (key, record) in records {
            let Some((set, tag)) = self.set(&key) else { return };
            // One whose value was not read says too little.
            let small = record.filter(|record| {
                matches!(record.value(), StoredValue::Here(value) if key.len() + value.len() <= MAX_BYTES)
            });
            let entry = small.map(|record| Entry::new(&key, record.head()));
            turn.bytes += bytes_of(entry.as_ref());
            let gone = {
                let mut set = set.write();
                let replaced =
                    set.find(tag, &key).map(|(place, _)| place).and_then(|place| set.remove(place));
                [replaced, entry.and_then(|entry| set.push(tag, entry))]
            };
            turn.bytes -= gone.iter().map(|gone| bytes_of(gone.as_ref())).sum::<usize>();
            while turn.bytes > self.most_bytes {
                let gone = self.sets.get(turn.next).and_then(|line| line.0.write().remove_oldest());
                turn.bytes -= bytes_of(gone.as_ref());
                turn.next = (turn.next + 1) % self.sets.len();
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
    fn a_set_keeps_the_three_keys_that_were_written_last_and_tells_a_key_from_its_beginning() {
        let newest = Newest::new(SET_BYTES);
        let known = || ["a", "ab", "c", "d"].map(|key| newest.get(key.as_bytes()).map(|it| it.mod_revision));
        for (key, revision) in [("a", 2), ("ab", 3), ("c", 4), ("a", 5), ("d", 6)] {
            note(&newest, key, Some(record("v".into(), revision)));
        }
        assert_eq!(known(), [Some(5), None, Some(4), Some(6)]);
        note(&newest, "a", None);
        note(&newest, "ab", Some(record("v".into(), 7)));
        assert_eq!(known(), [None, Some(7), Some(4), Some(6)]);
        assert_eq!(Entry::new(b"ab", &record("v".into(), 7)).record_of(b"a"), None);
    }

    #[test]
    fn a_terabyte_of_cache_takes_little_memory_at_the_start() {
        assert_eq!(size_of_val(&*Newest::new(1 << 40).sets), 128 << 20);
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
