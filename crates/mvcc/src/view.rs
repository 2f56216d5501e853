//! Reads: of the present, of the past, of ranges and of changes.
//!
//! A read of the past at revision R takes a key's newest record if that is not newer than R.
//! Otherwise it goes [back](crate::history) from there, through what changes have replaced, to one that
//! is not. If there is none, the key was absent.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::ops::ControlFlow;

use bytes::Bytes;
use kvorum_core::codec::DecodeError;
use kvorum_core::error::StorageError;
use kvorum_core::keyspace::KeyRange;

use crate::count_cache::{Counting, PART_KEYS, Step};
use crate::engine::{Cursor, DbView, Scan};
use crate::history::{self, Later, Stretch, Written};
use crate::large_values::{LazyRecord, read_record, read_value};
use crate::schema::{
    self, CHANGES, CURRENT, HEAD_CELL, HISTORY, Head, META, RecordCodec as _, StoredChange, StoredValue,
};
use crate::store::Shared;
use crate::{
    Change, Event, KeyValue, Lookup, Meter, Page, RangeQuery, ReadError, Record, RevisionEvents, Store,
};

/// Entries that a cursor steps over before it seeks: a step is many times
/// cheaper, but a key may have any number of versions.
const STEPS_BEFORE_SEEK: usize = 4;

impl Store {
    /// The record of `key` at revision `at`, or now.
    ///
    /// # Errors
    /// `Compacted` or `FutureRevision` if `at` can't be read.
    pub fn get(&self, key: &[u8], at: Option<i64>) -> Result<Lookup, ReadError> {
        match at {
            None => Ok(self.get_now(key)?),
            Some(at) => self.get_at(key, at),
        }
    }

    fn get_now(&self, key: &[u8]) -> Result<Lookup, StorageError> {
        let shared = &*self.shared;
        let revision = shared.head().revision;
        let record = match shared.newest.get(key) {
            Some(record) => Ok(Some(record)),
            None => Self::current(shared, key),
        };
        // A record that is not newer than a revision that was known before the read is the
        // state at that revision. One whose value is gone by now is none.
        let is_exact = match &record {
            Ok(Some(record)) => record.mod_revision <= revision,
            Ok(None) => shared.is_settled_at(revision),
            Err(_) => false,
        };
        if is_exact {
            return Ok(Lookup { revision, record: record? });
        }
        let view = View::new(shared)?;
        Ok(Lookup { revision: view.head.revision, record: view.get(key, true)? })
    }

    fn current(shared: &Shared, key: &[u8]) -> Result<Option<Record>, StorageError> {
        let found = shared.db.get(shared.family(CURRENT), key)?;
        found.map(|bytes| read_record(shared, key, &bytes)).transpose()
    }

    fn get_at(&self, key: &[u8], at: i64) -> Result<Lookup, ReadError> {
        let shared = &*self.shared;
        let head = shared.head();
        check_readable(&head, at)?;
        let record = history::record_at(shared, key, at);
        // A compaction meanwhile may have taken away what leads there, or a value.
        check_readable(&shared.head(), at)?;
        Ok(Lookup { revision: head.revision, record: record? })
    }

    /// The keys of a range with their records, all at one revision.
    ///
    /// # Errors
    /// `Compacted` or `FutureRevision` if the query's revision can't be read, `Stopped` by the
    /// `meter`.
    pub fn range(&self, query: &RangeQuery, meter: &Meter<'_>) -> Result<Page, ReadError> {
        let view = View::new(&self.shared)?;
        let at = query.at.unwrap_or(view.head.revision);
        check_readable(&view.head, at)?;
        let mut page = Page { revision: view.head.revision, at, items: Vec::new(), more: false, count: None };
        if query.count_only {
            page.count = Some(view.count(&Bounds::of_query(query), at, meter)?);
            return Ok(page);
        }
        view.fill(query, meter, &mut page)?;
        Ok(page)
    }

    /// The changes from revision `from` on, in order: at least `limit` of them,
    /// if there are so many, with the last revision whole. None if `from` is not
    /// written yet.
    ///
    /// # Errors
    /// `Compacted` if the changes at `from` are no longer there.
    pub fn changes(&self, from: i64, limit: usize) -> Result<Vec<Change>, ReadError> {
        let mut changes = Vec::new();
        self.visit_changes(from, limit, |change, _| changes.push(change))?;
        Ok(changes)
    }

    fn visit_changes(
        &self,
        from: i64,
        limit: usize,
        mut visit: impl FnMut(Change, &StoredChange<'_>),
    ) -> Result<(), ReadError> {
        let shared = &*self.shared;
        let head = shared.head();
        let (mut visited, mut last) = (0, None);
        let mut cursor = shared.db.cursor(shared.family(CHANGES), Scan::default());
        cursor.seek(&schema::change_key(from, 0))?;
        while let Some((key, value)) = cursor.entry() {
            let stored = StoredChange::decode(value).map_err(corrupt_change)?;
            let change = Change::of(key, &stored).map_err(corrupt_change)?;
            let begins_revision = last != Some(change.main);
            if change.main > head.revision || (begins_revision && visited >= limit) {
                break;
            }
            last = Some(change.main);
            visited += 1;
            visit(change, &stored);
            cursor.step()?;
        }
        let oldest = shared.head().oldest();
        if from < oldest {
            return Err(ReadError::Compacted { requested: from, oldest });
        }
        Ok(())
    }

    /// The changes from revision `from` on, whole revisions in order: until there are `limit`
    /// changes or `max_bytes` bytes of keys and values or more, and at least one revision.
    /// None if `from` is not written yet.
    ///
    /// # Errors
    /// `Compacted` if the changes at `from` are no longer there.
    pub fn events(
        &self,
        from: i64,
        limit: usize,
        max_bytes: usize,
    ) -> Result<Vec<RevisionEvents>, ReadError> {
        let mut revisions: Vec<RevisionEvents> = Vec::new();
        let mut bytes = 0;
        let mut stretch = Stretch::default();
        self.visit_changes(from, limit, |change, stored| stretch.push(change, stored))?;
        for written in stretch.into_written() {
            let change = &written.change;
            if change.is_bump() {
                revisions.push(RevisionEvents { revision: change.main, events: Vec::new() });
                continue;
            }
            let goes_on = revisions.last().is_some_and(|last| last.revision == change.main);
            if !goes_on && !revisions.is_empty() && bytes >= max_bytes {
                break;
            }
            let event = match self.event(&written) {
                // A compaction meanwhile may have taken values away.
                Err(_) if from < self.shared.head().oldest() => break,
                event => event?,
            };
            bytes += event.bytes();
            RevisionEvents::append(&mut revisions, written.change.main, event);
        }
        // A compaction meanwhile may have taken away what they replaced.
        let oldest = self.shared.head().oldest();
        if from < oldest {
            return Err(ReadError::Compacted { requested: from, oldest });
        }
        Ok(revisions)
    }

    /// Puts together what a change has replaced, and what by.
    fn event(&self, written: &Written) -> Result<Event, StorageError> {
        let shared = &*self.shared;
        let record = written.after(shared)?;
        let is_compacted = || written.change.main <= shared.head().compacted;
        let previous = match written.before(shared) {
            // At the compacted revision, nobody may read what was there before it.
            _ if is_compacted() => None,
            previous => previous?,
        };
        let Change { kind, key, .. } = &written.change;
        Ok(Event { kind: *kind, key: key.clone(), record, previous })
    }

    /// The state hash after `revision`.
    ///
    /// # Errors
    /// `Compacted` or `FutureRevision` if the revision can't be read.
    pub fn hash_at(&self, revision: i64) -> Result<u64, ReadError> {
        let shared = &*self.shared;
        let head = shared.head();
        check_readable(&head, revision)?;
        if revision == head.revision {
            return Ok(head.hash);
        }
        if revision == Head::EMPTY.revision {
            return Ok(Head::EMPTY.hash);
        }
        let mut cursor = shared.db.cursor(shared.family(CHANGES), Scan::default());
        cursor.seek_for_prev(&schema::change_key(revision, u32::MAX))?;
        let last = cursor
            .entry()
            .map(|(key, value)| Change::decode(key, value))
            .transpose()
            .map_err(corrupt_change)?
            .filter(|change| change.main == revision);
        check_readable(&shared.head(), revision)?;
        last.map(|change| change.hash).ok_or_else(|| {
            ReadError::Storage(StorageError::Database {
                action: "reading a state hash",
                reason: format!("no change is stored for revision {revision}"),
            })
        })
    }
}

/// The whole store right after one of its batches.
pub(super) struct View<'a> {
    pub(super) shared: &'a Shared,
    pub(super) db: DbView<'a>,
    pub(super) head: Head,
}

/// The part of the keyspace that a walk visits.
#[derive(Debug, Clone)]
pub(super) struct Bounds {
    pub(super) start: Bytes,
    /// The key before which it ends; `None` is the end of the keyspace.
    pub(super) end: Option<Bytes>,
    /// Keeps what is read out of the cache.
    pub(super) bypass_cache: bool,
}

impl Bounds {
    /// The bounds of `keys`. Counting is kept out of the cache.
    pub(super) fn of(keys: &KeyRange, count_only: bool) -> Self {
        Self { start: keys.start().clone(), end: keys.end(), bypass_cache: count_only }
    }

    fn of_query(query: &RangeQuery) -> Self {
        Self { start: query.start.clone(), end: query.end.clone(), bypass_cache: query.count_only }
    }

    /// True if no key can be within.
    pub(super) fn is_empty(&self) -> bool {
        self.end.as_ref().is_some_and(|end| *end <= self.start)
    }

    /// The scan of a family whose keys are plain.
    pub(super) fn scan(&self) -> Scan {
        Scan {
            start: Some(self.start.to_vec()),
            end: self.end.as_ref().map(|end| end.to_vec()),
            bypass_cache: self.bypass_cache,
        }
    }
}

impl<'a> View<'a> {
    pub(super) fn new(shared: &'a Shared) -> Result<Self, StorageError> {
        let db = shared.db.view();
        let head = match db.get(shared.family(META), HEAD_CELL)? {
            Some(bytes) => Head::decode(&bytes),
            None => Err(DecodeError::Truncated { field: "revision", need: 8, have: 0 }),
        }
        .map_err(|source| StorageError::Corrupt { what: "the state's head", source })?;
        // The view may be ahead of what the writer has made known. Nobody may be
        // told a revision that the next read calls the future.
        shared.publish(head);
        Ok(Self { shared, db, head })
    }

    /// The record of `key` in this view; its value may be missing unless it is wanted.
    pub(super) fn get(&self, key: &[u8], wants_value: bool) -> Result<Option<Record>, StorageError> {
        let found = self.db.get(self.shared.family(CURRENT), key)?;
        let Some(record) = found.map(|bytes| LazyRecord::decode(&bytes)).transpose()? else {
            return Ok(None);
        };
        Ok(Some(if wants_value { record.load(self, key)? } else { record.head().clone() }))
    }

    /// Reads the keys of `query` into `page`, which keeps those before an error.
    pub(super) fn fill(
        &self,
        query: &RangeQuery,
        meter: &Meter<'_>,
        page: &mut Page,
    ) -> Result<(), ReadError> {
        let mut room = query.max_bytes;
        self.walk(&Bounds::of_query(query), page.at, meter, |key, stored| {
            let (header, value) = Record::decode(stored).map_err(corrupt_record)?;
            let value = if query.keys_only { StoredValue::Here(&[]) } else { value };
            let size = key.len() + value.len();
            if page.items.len() >= query.limit || (size > room && !page.items.is_empty()) {
                page.more = true;
                return Ok(ControlFlow::Break(()));
            }
            room = room.saturating_sub(size);
            let record = Record { value: read_value(self, key, &header, value)?, ..header };
            page.items.push(KeyValue { key: Bytes::copy_from_slice(key), record });
            Ok(ControlFlow::Continue(()))
        })
    }

    /// Visits the keys within `bounds` at revision `at`, with their stored
    /// records, in order, as long as `meter` permits.
    pub(super) fn walk(
        &self,
        bounds: &Bounds,
        at: i64,
        meter: &Meter<'_>,
        visit: impl FnMut(&[u8], &[u8]) -> Result<ControlFlow<()>, StorageError>,
    ) -> Result<(), ReadError> {
        if bounds.is_empty() {
            return Ok(());
        }
        if at == self.head.revision {
            self.walk_now(bounds, meter, visit)
        } else {
            self.walk_at(bounds, at, meter, visit)
        }
    }

    fn walk_now(
        &self,
        bounds: &Bounds,
        meter: &Meter<'_>,
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<ControlFlow<()>, StorageError>,
    ) -> Result<(), ReadError> {
        let mut current = self.current(bounds)?;
        while let Some((key, stored)) = current.entry() {
            meter.count(entry_bytes((key, stored)))?;
            if visit(key, stored)?.is_break() {
                break;
            }
            current.step()?;
        }
        Ok(())
    }

    /// How many keys are within `bounds` at revision `at`, as far as `meter` permits.
    pub(super) fn count(&self, bounds: &Bounds, at: i64, meter: &Meter<'_>) -> Result<u64, ReadError> {
        let counting = self.shared.counts.begin();
        let mut left = bounds.clone();
        let mut count = 0;
        while !left.is_empty() {
            let next = match counting.next(&left, at) {
                Step::Known(keys, next) => {
                    count += keys;
                    Some(next)
                }
                Step::Unknown(next) => {
                    let part = Bounds { end: next.clone().or_else(|| left.end.clone()), ..left.clone() };
                    count += if at == self.head.revision {
                        self.count_now(&part, next.as_ref(), &counting, meter)?
                    } else {
                        self.count_at(&part, at, meter)?
                    };
                    next
                }
            };
            let Some(next) = next else { break };
            left.start = next;
        }
        Ok(count)
    }

    /// Counts keys that are there now, of which nobody has to look at any, and leaves the number for
    /// others. `next` is where a part begins whose number is known.
    fn count_now(
        &self,
        bounds: &Bounds,
        next: Option<&Bytes>,
        counting: &Counting<'_>,
        meter: &Meter<'_>,
    ) -> Result<u64, ReadError> {
        let mut current = self.current(bounds)?;
        let mut start = bounds.start.clone();
        let mut count = 0;
        loop {
            let keys = current.skip(PART_KEYS)?;
            count += keys;
            let end = current.key().map(Bytes::copy_from_slice);
            if let Some(end) = end.as_ref().or(next) {
                counting.keep(start, end.clone(), keys, self.head.revision);
            }
            let Some(end) = end else { return Ok(count) };
            meter.count_keys(keys)?;
            start = end;
        }
    }

    fn count_at(&self, bounds: &Bounds, at: i64, meter: &Meter<'_>) -> Result<u64, ReadError> {
        let mut count = 0;
        self.walk_at(bounds, at, meter, |_, _| {
            count += 1;
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(count)
    }

    /// Merges keys that are there now with those that were changed.
    fn walk_at(
        &self,
        bounds: &Bounds,
        at: i64,
        meter: &Meter<'_>,
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<ControlFlow<()>, StorageError>,
    ) -> Result<(), ReadError> {
        let mut current = self.current(bounds)?;
        let mut history = self.history(bounds)?;
        let mut changed = Vec::new();
        let mut bound = Vec::new();
        loop {
            let order = match (history.key(), current.key()) {
                (None, None) => return Ok(()),
                (None, Some(_)) => Ordering::Greater,
                (Some(stored), newest) => {
                    schema::split_history_key(stored, &mut changed).map_err(corrupt_history_key)?;
                    newest.map_or(Ordering::Less, |newest| changed.as_slice().cmp(newest))
                }
            };
            let mut later = None;
            if order.is_le() {
                bound.clear();
                schema::history_key(&mut bound, &changed, at + 1);
                advance_to(&mut history, &bound)?;
                bound.clear();
                schema::escape_key_end(&mut bound, &changed);
                if let Some((stored, place)) = history.entry().filter(|(key, _)| *key < bound.as_slice()) {
                    let revision =
                        schema::split_history_key(stored, &mut changed).map_err(corrupt_history_key)?;
                    later = Some(Later::noted(revision, place)?);
                }
            }
            let newest = if order.is_ge() { current.entry() } else { None };
            let key = newest.map_or(changed.as_slice(), |(key, _)| key);
            let record =
                newest.map(|(_, stored)| Record::decode(stored)).transpose().map_err(corrupt_record)?;
            let record = record.map(|(record, _)| record);
            let found = match (newest, &record) {
                (Some((_, stored)), Some(record)) if record.mod_revision <= at => Some(Cow::Borrowed(stored)),
                _ => {
                    let later = later.or(record.as_ref().and_then(|record| Later::made(record, at)));
                    history::go_back(self, key, at, later)?.map(Cow::Owned)
                }
            };
            // Entries of changes before `at` may be there or not.
            let looked_at = found.as_deref().or(newest.map(|(_, stored)| stored)).map(schema::whole_bytes);
            match looked_at.or(later.map(|_| 0)) {
                Some(bytes) => meter.count(key.len() + bytes)?,
                None => meter.count_obsolete()?,
            }
            if let Some(stored) = found
                && visit(key, &stored)?.is_break()
            {
                return Ok(());
            }
            if order.is_le() {
                advance_to(&mut history, &bound)?;
            }
            if order.is_ge() {
                current.step()?;
            }
        }
    }

    fn current(&self, bounds: &Bounds) -> Result<Cursor<'_>, StorageError> {
        let mut cursor = self.db.cursor(self.shared.family(CURRENT), bounds.scan());
        cursor.first()?;
        Ok(cursor)
    }

    fn history(&self, bounds: &Bounds) -> Result<Cursor<'_>, StorageError> {
        let bound = |key: &Bytes| {
            let mut out = Vec::new();
            schema::escape_key(&mut out, key);
            out
        };
        let scan = Scan {
            start: Some(bound(&bounds.start)),
            end: bounds.end.as_ref().map(bound),
            bypass_cache: bounds.bypass_cache,
        };
        let mut cursor = self.db.cursor(self.shared.family(HISTORY), scan);
        cursor.first()?;
        Ok(cursor)
    }
}

pub(super) fn check_readable(head: &Head, at: i64) -> Result<(), ReadError> {
    if at > head.revision {
        return Err(ReadError::FutureRevision { requested: at, current: head.revision });
    }
    let oldest = head.oldest();
    if at < oldest {
        return Err(ReadError::Compacted { requested: at, oldest });
    }
    Ok(())
}

type Entry<'a> = (&'a [u8], &'a [u8]);

/// The bytes that count for an entry, wherever its value lies.
fn entry_bytes((key, stored): Entry<'_>) -> usize {
    key.len() + schema::whole_bytes(stored)
}

/// Goes forward to the first entry at or after `key`.
fn advance_to(cursor: &mut Cursor<'_>, key: &[u8]) -> Result<(), StorageError> {
    for _ in 0..STEPS_BEFORE_SEEK {
        if cursor.key().is_none_or(|here| here >= key) {
            return Ok(());
        }
        cursor.step()?;
    }
    if cursor.key().is_some_and(|here| here < key) { cursor.seek(key) } else { Ok(()) }
}

pub(super) fn corrupt_record(source: DecodeError) -> StorageError {
    StorageError::Corrupt { what: "a key's record", source }
}

pub(super) fn corrupt_change(source: DecodeError) -> StorageError {
    StorageError::Corrupt { what: "a change", source }
}

fn corrupt_history_key(source: DecodeError) -> StorageError {
    StorageError::Corrupt { what: "a superseded record's key", source }
}
