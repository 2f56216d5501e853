//! Writes: one session collects the changes of one apply batch.
//!
//! Records enter the database in the order of their keys (`add_in_order`), because RocksDB looks for the
//! place of each from that of the one before.
//!
//! A leap of the revision (`bump_revision`) is for restored stores, whose clients remember later revisions
//! than there are. All before it is compacted, so that watches and reads of what this store never had meet a
//! clear `compacted`. It takes a change of its own, which puts it into the state hash and is told to nobody.

use std::collections::{BTreeMap, VecDeque};
use std::ops::{Bound, ControlFlow};
use std::sync::atomic::Ordering;

use bytes::Bytes;
use kvorum_core::error::StorageError;
use kvorum_core::keyspace::KeyRange;

use crate::alarm::Alarms;
use crate::engine::{Batch, Cursor, Family, Scan};
use crate::large_values::LazyRecord;
use crate::quota::Book;
use crate::range::{Found, Source, Visit};
use crate::schema::{
    self, APART_BYTES, ChangeKind, HEAD_CELL, Head, RecordCodec as _, StoredChange, StoredValue,
};
use crate::store::{Shared, Turn};
use crate::view::{Bounds, View, check_readable, corrupt_record};
use crate::{Event, Lease, LeaseChange, Meter, ReadError, Record, RevisionEvents, history};

/// Most room that a batch is given before anything is in it.
const MAX_EXPECTED_BYTES: usize = 4 << 20;
/// Most bytes of replaced values that a batch keeps for those who follow its changes.
const MAX_FOLLOWED_BYTES: usize = 16 << 20;

/// What setting a key did.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PutDone {
    /// The revision the change took.
    pub revision: i64,
    /// Whether it was absent before.
    pub created: bool,
    /// How many times the key was set since it was created.
    pub version: i64,
}

/// What a batch changed, for those who follow along.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Committed {
    /// Its revisions, in order, if they were [asked for](WriteSession::collect_events).
    pub revisions: Option<Vec<RevisionEvents>>,
    /// Its changes of leases, in order.
    pub leases: Vec<LeaseChange>,
    /// Its operations.
    pub work: Work,
}

/// The operations of a batch, for monitoring. Nothing that is stored depends on them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Work {
    /// Keys that were set.
    pub puts: usize,
    /// Deletions of a key or a range, also those that found nothing.
    pub deletes: usize,
    /// Compares and reads of transactions.
    pub ranges: usize,
    /// Transactions that carried out more than one operation.
    pub txns: usize,
    /// Leases that were granted.
    pub grants: usize,
}

impl Work {
    /// Counts the operations of another batch too.
    pub fn add(&mut self, Self { puts, deletes, ranges, txns, grants }: Self) {
        self.puts += puts;
        self.deletes += deletes;
        self.ranges += ranges;
        self.txns += txns;
        self.grants += grants;
    }
}

/// A batch in the making. Its calls see what earlier ones did; nobody else sees
/// anything before [`Self::commit`], which makes all of it visible at once.
/// Dropping the session instead changes nothing.
pub struct WriteSession<'a> {
    pub(super) shared: &'a Shared,
    pub(super) families: Families<'a>,
    pub(super) batch: Batch,
    head: Head,
    /// The revision before the session's changes.
    began_at: i64,
    /// Bytes of the records that it has written.
    written_bytes: usize,
    /// Bytes of what its changes have replaced, kept for those who follow them.
    followed_bytes: usize,
    /// Keys that were touched, with what they hold now.
    records: BTreeMap<Bytes, Option<LazyRecord>>,
    /// Dedup entries that were set or removed. They join the batch at its end, each once.
    dedup: BTreeMap<Bytes, Option<Bytes>>,
    /// Bytes of these.
    dedup_bytes: usize,
    /// By prefix, the first stored dedup entries that the session has not touched.
    dedup_ahead: BTreeMap<Bytes, Ahead>,
    /// By prefix, a key before which there is no dedup entry of the prefix.
    dedup_fronts: BTreeMap<Bytes, Bytes>,
    /// Keys that were created (1) or deleted (-1).
    created: Vec<(Bytes, i64)>,
    /// Bytes of stored values that are held in `records`.
    read_bytes: usize,
    /// Leases that were touched, as they are now.
    pub(super) leases: BTreeMap<i64, Option<Lease>>,
    /// Attachments of keys to leases that were made or undone.
    pub(super) attachments: BTreeMap<(i64, Bytes), bool>,
    /// Up to which key leases have none any more; `None` once the lease is gone.
    pub(super) swept: BTreeMap<i64, Option<Bytes>>,
    /// Where the lease clock stands, if it was moved.
    pub(super) lease_clock: Option<u64>,
    /// The raised alarms, if a command set any.
    pub(super) alarms: Option<Alarms>,
    /// The feature level, if a command raised it.
    pub(super) feature_level: Option<u8>,
    /// The quotas, which count what is changed.
    pub(super) quotas: Book,
    /// The changes of one command share a revision while this is set.
    joined: Option<Joined>,
    pub(super) committed: Committed,
    scratch: Vec<u8>,
    _turn: Turn<'a>,
}

/// Stored entries that were read before they are asked for, because a cursor costs as much as dozens of them.
struct Ahead {
    entries: VecDeque<(Bytes, Bytes)>,
    /// The place from which more can be read; `None` at the end.
    next: Option<Vec<u8>>,
}

/// Changes that share one revision.
#[derive(Debug, Clone, Copy)]
struct Joined {
    /// How many there are.
    changes: u32,
}

pub(super) struct Families<'a> {
    current: Family<'a>,
    history: Family<'a>,
    changes: Family<'a>,
    values: Family<'a>,
    dedup: Family<'a>,
    pub(super) leases: Family<'a>,
    pub(super) lease_keys: Family<'a>,
    pub(super) meta: Family<'a>,
}

impl<'a> WriteSession<'a> {
    pub(super) fn new(shared: &'a Shared) -> Self {
        let turn = shared.take_turn();
        Self {
            shared,
            families: Families {
                current: shared.family(schema::CURRENT),
                history: shared.family(schema::HISTORY),
                changes: shared.family(schema::CHANGES),
                values: shared.family(schema::VALUES),
                dedup: shared.family(schema::DEDUP),
                leases: shared.family(schema::LEASES),
                lease_keys: shared.family(schema::LEASE_KEYS),
                meta: shared.family(schema::META),
            },
            batch: Batch::with_capacity(shared.batch_bytes.load(Ordering::Relaxed)),
            head: shared.head(),
            began_at: shared.head().revision,
            written_bytes: 0,
            followed_bytes: 0,
            records: BTreeMap::new(),
            dedup: BTreeMap::new(),
            dedup_bytes: 0,
            dedup_ahead: BTreeMap::new(),
            dedup_fronts: shared.dedup_fronts.lock().clone(),
            created: Vec::new(),
            read_bytes: 0,
            leases: BTreeMap::new(),
            attachments: BTreeMap::new(),
            swept: BTreeMap::new(),
            lease_clock: None,
            alarms: None,
            feature_level: None,
            quotas: Book::new(shared),
            joined: None,
            committed: Committed::default(),
            scratch: Vec::new(),
            _turn: turn,
        }
    }

    /// The revision of the last change, in this session or before it.
    pub fn revision(&self) -> i64 {
        self.head.revision
    }

    /// The record of `key` as it is now; `None` if absent. A large value is read each time, and not
    /// held.
    pub fn get(&mut self, key: &[u8]) -> Result<Option<Record>, StorageError> {
        let shared = self.shared;
        self.look(key)?.map(|record| record.load(shared, key)).transpose()
    }

    /// The same, without a value that would have to be read for it.
    pub(super) fn look(&mut self, key: &[u8]) -> Result<Option<&LazyRecord>, StorageError> {
        if !self.records.contains_key(key) {
            let record = self.stored(key)?;
            if let Some(StoredValue::Here(value)) = record.as_ref().map(LazyRecord::value) {
                self.read_bytes += value.len();
            }
            // A condition is mostly followed by the write that it guards.
            self.records.insert(Bytes::copy_from_slice(key), record);
        }
        Ok(self.records.get(key).and_then(Option::as_ref))
    }

    /// The revision that has set `key`; zero if it is absent.
    pub fn mod_revision(&mut self, key: &[u8]) -> Result<i64, StorageError> {
        Ok(self.look(key)?.map_or(0, |record| record.head().mod_revision))
    }

    /// The count of its operations.
    pub fn work(&mut self) -> &mut Work {
        &mut self.committed.work
    }

    /// Whether nothing was changed yet.
    pub fn is_untouched(&self) -> bool {
        self.batch.is_empty() && self.dedup.is_empty()
    }

    /// Roughly the bytes that it holds: its changes with what they replaced, and values
    /// that it read.
    pub fn size_in_bytes(&self) -> usize {
        self.batch.size_in_bytes() + self.written_bytes + self.read_bytes + self.dedup_bytes
    }

    /// Lets all changes that `work` makes share one revision, as one command's do.
    pub fn at_one_revision<T>(
        &mut self,
        work: impl FnOnce(&mut Self) -> Result<T, StorageError>,
    ) -> Result<T, StorageError> {
        let outermost = self.joined.is_none();
        if outermost {
            self.joined = Some(Joined { changes: 0 });
        }
        let result = work(self);
        if outermost {
            self.joined = None;
        }
        result
    }

    /// The revision of the next change, and its place among those that share it.
    fn next_position(&self) -> (i64, u32) {
        match self.joined {
            Some(Joined { changes }) if changes > 0 => (self.head.revision, changes),
            Some(_) | None => (self.head.revision + 1, 0),
        }
    }

    /// Sets `key` to `value` and attaches it to `lease`, or to none if that is
    /// zero.
    pub fn put(&mut self, key: Bytes, value: Bytes, lease: i64) -> Result<PutDone, StorageError> {
        self.work().puts += 1;
        let previous = self.touched(&key)?;
        let (revision, _) = self.next_position();
        let (create_revision, version) = match previous.as_ref().map(LazyRecord::head) {
            Some(record) => (record.create_revision, record.version + 1),
            None => (revision, 1),
        };
        let created = previous.is_none();
        let record = Record { value, create_revision, mod_revision: revision, version, lease };
        self.change(ChangeKind::Put, &key, previous.as_ref(), Some(&record))?;
        self.records.insert(key, Some(record.into()));
        Ok(PutDone { revision, created, version })
    }

    /// Removes `key` and answers the revision; takes none and answers `None` if the key is absent.
    pub fn delete(&mut self, key: Bytes) -> Result<Option<i64>, StorageError> {
        self.work().deletes += 1;
        self.remove(key)
    }

    /// The same for one of the keys of a range, whose deletion counts as one.
    pub(super) fn remove(&mut self, key: Bytes) -> Result<Option<i64>, StorageError> {
        let Some(previous) = self.touched(&key)? else { return Ok(None) };
        self.change(ChangeKind::Delete, &key, Some(&previous), None)?;
        self.records.insert(key, None);
        Ok(Some(self.head.revision))
    }

    /// Makes revisions below `revision` unreadable. What only they need is given
    /// back once the batch is committed.
    ///
    /// # Errors
    /// `Compacted` if they are already, `FutureRevision` if it is not written yet.
    pub fn compact(&mut self, revision: i64) -> Result<(), ReadError> {
        let Head { revision: current, compacted, .. } = self.head;
        if revision > current {
            return Err(ReadError::FutureRevision { requested: revision, current });
        }
        if revision < 0 || (revision <= compacted && compacted > 0) {
            return Err(ReadError::Compacted { requested: revision, oldest: self.head.oldest() });
        }
        self.head.compacted = revision;
        // The head goes with every batch that is not empty.
        self.batch.put(self.families.meta, HEAD_CELL, &self.head.encode());
        Ok(())
    }

    /// Lets revisions go on at `revision`, and makes all before it unreadable; answers whether
    /// they were not there yet. Not for a command that changes anything else.
    ///
    /// The leap is a change of its own, see [`Change::is_bump`]: so the hash chain covers it, and
    /// there is a change at the compacted revision as after any compaction. Nobody is told of
    /// it as an event.
    ///
    /// [`Change::is_bump`]: crate::Change::is_bump
    pub fn bump_revision(&mut self, revision: i64) -> Result<bool, StorageError> {
        if revision <= self.head.revision {
            return Ok(false);
        }
        let mut followed = self.committed.revisions.take();
        self.head.revision = revision - 1;
        self.change(ChangeKind::Delete, &Bytes::new(), None, None)?;
        self.head.compacted = revision;
        if let Some(revisions) = &mut followed {
            revisions.push(RevisionEvents { revision, events: Vec::new() });
        }
        self.committed.revisions = followed;
        Ok(true)
    }

    /// # Errors
    /// `Compacted` or `FutureRevision` if `at` can't be read.
    pub(super) fn check_readable(&self, at: i64) -> Result<(), ReadError> {
        check_readable(&self.head, at)
    }

    /// Keeps what is changed from now on for [`Committed::revisions`], with what was
    /// there before: memory for each change until the batch is committed.
    pub fn collect_events(&mut self) {
        self.committed.revisions.get_or_insert_default();
    }

    /// Adds one change to the batch and to the hash chain.
    fn change(
        &mut self,
        kind: ChangeKind,
        key: &Bytes,
        previous: Option<&LazyRecord>,
        record: Option<&Record>,
    ) -> Result<(), StorageError> {
        let (revision, sub) = self.next_position();
        self.follow(revision, kind, key, previous, record)?;
        // A record that the same command has written was never anybody's to read. The change keeps it whole,
        // for its place among the values is taken again or given up.
        let is_own = previous.is_some_and(|previous| previous.head().mod_revision == revision);
        if is_own {
            self.batch.delete(self.families.values, &schema::value_key(revision, key));
        }
        let scratch = &mut self.scratch;
        let hash = schema::next_hash(scratch, self.head.hash, (revision, sub), key, record);
        match record {
            // Its record follows with the batch's end.
            Some(record) => {
                self.written_bytes += key.len() + record.value.len();
                if record.value.len() >= APART_BYTES {
                    self.batch.put(self.families.values, &schema::value_key(revision, key), &record.value);
                }
            }
            None => self.batch.delete(self.families.current, key),
        }
        scratch.clear();
        let replaced = previous.map(|previous| {
            move |out: &mut Vec<u8>| {
                if is_own { previous.head().encode_whole(out) } else { previous.encode_to(out) }
            }
        });
        StoredChange::encode(scratch, kind, hash, key, replaced);
        self.batch.put(self.families.changes, &schema::change_key(revision, sub), scratch);
        if previous.is_some_and(|previous| history::is_noted(kind, sub, previous.head())) {
            scratch.clear();
            schema::history_key(scratch, key, revision);
            // The first of several changes of the key has what was there before: it is looked for.
            let place = if is_own { 0 } else { sub };
            self.batch.put(self.families.history, scratch, &place.to_le_bytes());
        }
        self.head = Head { revision, hash, ..self.head };
        if let Some(joined) = &mut self.joined {
            joined.changes += 1;
        }
        if previous.is_some() != record.is_some() {
            self.created.push((key.clone(), if record.is_some() { 1 } else { -1 }));
        }
        let lease_before = previous.map_or(0, |previous| previous.head().lease);
        self.move_attachment(key, lease_before, record.map_or(0, |record| record.lease));
        let length_before = previous.map(|previous| previous.value().len());
        self.quotas.count(key, length_before, record.map(|record| record.value.len()));
        Ok(())
    }

    /// Keeps a change for those who follow, with what it has replaced. If that is very much in one
    /// batch, they find all of it in the store.
    fn follow(
        &mut self,
        revision: i64,
        kind: ChangeKind,
        key: &Bytes,
        previous: Option<&LazyRecord>,
        record: Option<&Record>,
    ) -> Result<(), StorageError> {
        let Some(revisions) = &mut self.committed.revisions else { return Ok(()) };
        self.followed_bytes += previous.map_or(0, |previous| previous.value().len());
        if self.followed_bytes > MAX_FOLLOWED_BYTES {
            self.committed.revisions = None;
            return Ok(());
        }
        let previous = previous.map(|previous| previous.load(self.shared, key)).transpose()?;
        let event = Event {
            kind,
            key: Bytes::copy_from_slice(key),
            record: record.map(crate::large_values::alone),
            previous: previous.as_ref().map(crate::large_values::alone),
        };
        RevisionEvents::append(revisions, revision, event);
        Ok(())
    }

    fn touched(&self, key: &[u8]) -> Result<Option<LazyRecord>, StorageError> {
        match self.records.get(key) {
            Some(record) => Ok(record.clone()),
            None => self.stored(key),
        }
    }

    fn stored(&self, key: &[u8]) -> Result<Option<LazyRecord>, StorageError> {
        // Nobody else writes, so what is known is what is stored.
        if let Some(record) = self.shared.newest.get(key) {
            return Ok(Some(record.into()));
        }
        let found = self.shared.db.get(self.families.current, key)?;
        found.map(|bytes| LazyRecord::decode(&bytes)).transpose()
    }

    /// The dedup entry under `key`.
    pub fn dedup_get(&self, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        if let Some(entry) = self.dedup.get(key) {
            return Ok(entry.clone());
        }
        let found = self.shared.db.get(self.families.dedup, key)?;
        Ok(found.map(|bytes| Bytes::copy_from_slice(&bytes)))
    }

    /// Sets a dedup entry. What it means is the caller's; it takes no revision.
    pub fn dedup_put(&mut self, key: Bytes, value: Bytes) {
        for (prefix, front) in &mut self.dedup_fronts {
            if key < *front && key.starts_with(prefix) {
                *front = key.clone();
            }
        }
        self.dedup_bytes += key.len() + value.len();
        self.dedup.insert(key, Some(value));
    }

    /// Removes a dedup entry, if it is there.
    pub fn dedup_delete(&mut self, key: Bytes) {
        self.dedup_bytes += key.len();
        self.dedup.insert(key, None);
    }

    /// The first dedup entry whose key begins with `prefix`.
    ///
    /// Its place is remembered, also for later sessions once this one is committed: whoever
    /// removes entries from the front does not step over them again.
    pub fn dedup_first(&mut self, prefix: &[u8]) -> Result<Option<(Bytes, Bytes)>, StorageError> {
        /// The most entries that are read at once.
        const AT_ONCE: usize = 256;
        let name = Bytes::copy_from_slice(prefix);
        let front = self.dedup_fronts.get(prefix).unwrap_or(&name).clone();
        let unread = || Ahead { entries: VecDeque::new(), next: Some(front.to_vec()) };
        let ahead = self.dedup_ahead.entry(name.clone()).or_insert_with(unread);
        loop {
            while ahead.entries.front().is_some_and(|(key, _)| self.dedup.contains_key(key)) {
                ahead.entries.pop_front();
            }
            let Some(from) = ahead.next.take_if(|_| ahead.entries.is_empty()) else { break };
            // Bounded, so that no removed entry of another prefix is stepped over.
            let end = KeyRange::prefix(name.clone()).end().map(Vec::from);
            let mut cursor = self.shared.db.cursor(self.families.dedup, Scan { end, ..Scan::default() });
            cursor.seek(&from)?;
            while let Some((key, value)) = cursor.entry().filter(|(key, _)| key.starts_with(prefix)) {
                ahead.entries.push_back((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
                // A session that has done little will hardly ask for much.
                if ahead.entries.len() >= self.dedup.len().min(AT_ONCE) {
                    ahead.next = Some([key, &[0]].concat());
                    break;
                }
                cursor.step()?;
            }
        }
        let in_batch = self
            .dedup
            .range::<[u8], _>((Bound::Included(front.as_ref()), Bound::Unbounded))
            .take_while(|(key, _)| key.starts_with(prefix))
            .find_map(|(key, value)| Some((key.clone(), value.clone()?)));
        let first = in_batch.into_iter().chain(ahead.entries.front().cloned()).min();
        if let Some((key, _)) = &first {
            self.dedup_fronts.insert(name, key.clone());
        }
        Ok(first)
    }

    /// The first dedup entry at or after `from` whose key begins with `prefix`, sought anew.
    pub fn dedup_from(&self, prefix: &[u8], from: &[u8]) -> Result<Option<(Bytes, Bytes)>, StorageError> {
        let from = from.max(prefix);
        let in_batch = self
            .dedup
            .range::<[u8], _>((Bound::Included(from), Bound::Unbounded))
            .take_while(|(key, _)| key.starts_with(prefix))
            .find_map(|(key, value)| value.as_ref().map(|value| (key, value)));
        // Bounded, so that no removed entry of another prefix is stepped over.
        let end = KeyRange::prefix(Bytes::copy_from_slice(prefix)).end().map(Vec::from);
        let mut cursor = self.shared.db.cursor(self.families.dedup, Scan { end, ..Scan::default() });
        cursor.seek(from)?;
        while let Some((key, value)) = cursor.entry().filter(|(key, _)| key.starts_with(prefix)) {
            if in_batch.is_some_and(|(first, _)| first.as_ref() <= key) {
                break;
            }
            if !self.dedup.contains_key(key) {
                return Ok(Some((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value))));
            }
            cursor.step()?;
        }
        Ok(in_batch.map(|(key, value)| (key.clone(), value.clone())))
    }

    /// Stores a blob that belongs to this batch, under a name of the caller's.
    #[expect(clippy::needless_pass_by_value, reason = "callers encode the blob for this and drop it")]
    pub fn set_meta(&mut self, name: &'static str, value: Vec<u8>) {
        self.batch.put(self.families.meta, &schema::blob_cell(name), &value);
    }

    /// Adds records and dedup entries to the batch in the order of their keys. `RocksDB` finds the place of
    /// each from that of the one before, which takes half as long as to look for it anew.
    fn add_in_order(&mut self) {
        let scratch = &mut self.scratch;
        for (key, record) in &self.records {
            // Those that were only looked at are there already.
            if let Some(record) = record
                && record.head().mod_revision > self.began_at
            {
                scratch.clear();
                record.encode_to(scratch);
                self.batch.put(self.families.current, key, scratch);
            }
        }
        for (key, value) in &self.dedup {
            match value {
                Some(value) => self.batch.put(self.families.dedup, key, value),
                None => self.batch.delete(self.families.dedup, key),
            }
        }
    }

    /// Makes the batch visible: all of it, and then its revision and hash. It
    /// survives a crash after the next flush, together with all before it.
    ///
    /// # Errors
    /// Whatever failed, nothing of the batch is promised, and nothing more is
    /// written: every later commit answers [`StorageError::Poisoned`].
    pub fn commit(mut self) -> Result<Committed, StorageError> {
        self.quotas.add_to(&mut self.batch, self.families.meta);
        if self.is_untouched() {
            return Ok(Committed { work: self.committed.work, ..Committed::default() });
        }
        self.add_in_order();
        self.batch.put(self.families.meta, HEAD_CELL, &self.head.encode());
        // Room that stays empty costs nothing, and a batch that outgrows its room is copied.
        let expected = (2 * self.batch.size_in_bytes()).min(MAX_EXPECTED_BYTES);
        self.shared.batch_bytes.store(expected, Ordering::Relaxed);
        self.shared.newest.note(self.records);
        self.shared.counts.note(self.head.revision, &self.created);
        self.shared.commit(self.batch, self.head, self.alarms, self.quotas.into_changed())?;
        if let Some(level) = self.feature_level {
            self.shared.feature_level.store(level, Ordering::Release);
        }
        self.shared.note_swept(self.swept);
        *self.shared.dedup_fronts.lock() = self.dedup_fronts;
        Ok(self.committed)
    }
}

impl Source for WriteSession<'_> {
    fn point(&mut self, key: &[u8], wants_value: bool) -> Result<Option<Record>, StorageError> {
        if wants_value { self.get(key) } else { Ok(self.look(key)?.map(|record| record.head().clone())) }
    }

    /// Of the past it sees what was committed before the session, so whoever reads
    /// the past begins with an untouched session.
    fn walk(
        &self,
        keys: &KeyRange,
        at: Option<i64>,
        count_only: bool,
        meter: &Meter<'_>,
        visit: Visit<'_>,
    ) -> Result<(), ReadError> {
        if at.is_some() {
            return Source::walk(&View::new(self.shared)?, keys, at, count_only, meter, visit);
        }
        let bounds = Bounds::of(keys, count_only);
        if bounds.is_empty() { Ok(()) } else { self.walk_now(&bounds, meter, visit) }
    }
}

impl WriteSession<'_> {
    /// The keys of a range, in order, as they are now.
    pub(super) fn keys_in(&mut self, range: &KeyRange) -> Result<Vec<Bytes>, StorageError> {
        if let KeyRange::One(key) = range {
            return Ok(self.look(key)?.map(|_| key.clone()).into_iter().collect());
        }
        let mut keys = Vec::new();
        let collected = self.walk(range, None, false, &Meter::unlimited(), &mut |found| {
            keys.push(Bytes::copy_from_slice(found.key));
            Ok(ControlFlow::Continue(()))
        });
        collected.map_err(ReadError::into_trouble)?;
        Ok(keys)
    }

    /// Merges what is stored with what the session changed.
    ///
    /// Only keys that exist are counted: which absent ones the session knows depends on where
    /// this replica happened to cut the log (I3).
    fn walk_now(&self, bounds: &Bounds, meter: &Meter<'_>, visit: Visit<'_>) -> Result<(), ReadError> {
        let upper = bounds.end.clone().map_or(Bound::Unbounded, Bound::Excluded);
        let mut changed = self.records.range((Bound::Included(bounds.start.clone()), upper)).peekable();
        let mut stored: Cursor<'_> = self.shared.db.cursor(self.families.current, bounds.scan());
        stored.first()?;
        loop {
            // What the session holds of a key comes before what is stored of it.
            let changed_first = match (changed.peek(), stored.key()) {
                (None, None) => return Ok(()),
                (Some(_), None) => true,
                (None, Some(_)) => false,
                (Some((key, _)), Some(stored)) => key.as_ref() <= stored,
            };
            let flow = if changed_first {
                let Some((key, record)) = changed.next() else { return Ok(()) };
                if stored.key() == Some(key.as_ref()) {
                    stored.step()?;
                }
                match record {
                    Some(record) => {
                        let value = record.value();
                        meter.count(key.len() + value.len())?;
                        let header = Record { value: Bytes::new(), ..*record.head() };
                        visit(&Found { key, header, value, entries: self.shared })?
                    }
                    None => ControlFlow::Continue(()),
                }
            } else {
                let Some((key, bytes)) = stored.entry() else { return Ok(()) };
                let (header, value) = Record::decode(bytes).map_err(corrupt_record)?;
                meter.count(key.len() + value.len())?;
                let flow = visit(&Found { key, header, value, entries: self.shared })?;
                stored.step()?;
                flow
            };
            if flow.is_break() {
                return Ok(());
            }
        }
    }
}
