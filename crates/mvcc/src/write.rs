//! Writes. One session collects the changes of one apply batch.
//!
//! Records are added to the batch in key order (`add_in_order`), because RocksDB starts each insert from the
//! previous position.
//!
//! A revision bump (`bump_revision`) is for restored stores, whose clients remember revisions later than the
//! store's. Everything before it is compacted, so watches and reads of revisions that this store never had
//! fail clearly with `compacted`. The bump is recorded as a change of its own, which enters the state hash
//! but produces no event.

pub(super) mod large_deletes;
mod quotas;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use kvorum_core::error::StorageError;
use kvorum_core::keyspace::{KeyRange, KeySet};

use crate::alarm::Alarms;
use crate::engine::{Batch, ColumnFamily, Scan};
use crate::gaps::{GapCursor, SessionGaps};
use crate::large_values::LazyRecord;
use crate::quota::QuotaDelta;
use crate::range::{ScanItem, Source, Visitor};
use crate::schema::{
    self, ChangeKind, HEAD_KEY, Head, LARGE_VALUE_BYTES, RecordCodec as _, StoredChange, check_readable,
    corrupt_record,
};
use crate::shared::{Shared, WriteGuard};
use crate::staging::Staging;
use crate::view::{Bounds, View};
use crate::{
    Author, Event, Lease, LeaseChange, MAX_EVENT_BYTES, ReadError, Record, RevisionEvents, ScanBudget,
    history,
};

/// Maximum capacity preallocated for a batch.
const MAX_PREALLOCATED_BYTES: usize = 4 << 20;
/// Maximum bytes of the records that a session caches for having read them.
const MAX_CACHED_BYTES: usize = 4 << 20;
/// Approximate memory of a key's entries in the collections of a session, beyond its own length.
const KEY_OVERHEAD_BYTES: usize = 200;

/// The result of a put.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PutResult {
    /// The revision of the put.
    pub revision: i64,
    /// Whether the key was absent before.
    pub created: bool,
    /// The key's new version.
    pub version: i64,
}

/// What a committed batch changed, for watchers, the lessor and metrics.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Committed {
    /// Its events by revision, in order, if they were [collected](WriteSession::collect_events).
    pub revisions: Option<Vec<RevisionEvents>>,
    /// Its lease changes, in order.
    pub leases: Vec<LeaseChange>,
    /// Its operation counts.
    pub op_counts: OpCounts,
}

/// Operation counts of a batch, for metrics. No stored state depends on them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct OpCounts {
    /// Puts.
    pub puts: usize,
    /// Deletions of a key or range, including those that matched nothing.
    pub deletes: usize,
    /// Compares and range reads in transactions.
    pub ranges: usize,
    /// Transactions that executed more than one operation.
    pub txns: usize,
    /// Lease grants.
    pub grants: usize,
}

impl OpCounts {
    /// Adds another batch's counts.
    pub fn add(&mut self, Self { puts, deletes, ranges, txns, grants }: Self) {
        self.puts += puts;
        self.deletes += deletes;
        self.ranges += ranges;
        self.txns += txns;
        self.grants += grants;
    }
}

/// An uncommitted write batch. It reads its own writes, and [`Self::commit`] makes them visible to readers
/// atomically. Dropping the session discards them.
pub struct WriteSession<'a> {
    pub(super) shared: &'a Shared,
    pub(super) families: Families<'a>,
    pub(super) batch: Batch,
    head: Head,
    /// The revision before the session's changes.
    start_revision: i64,
    /// Memory of the records written and the keys deleted.
    written_bytes: usize,
    /// Memory of the collected events.
    event_bytes: usize,
    /// The existing keys that were read or written, with their current records.
    pub(super) records: BTreeMap<Bytes, LazyRecord>,
    /// The keys that were deleted or found absent. They are kept apart so that scans do not step over them.
    pub(super) absent: BTreeSet<Bytes>,
    /// The ranges whose stored records are all deleted. Those that were put again since are in `records`.
    pub(super) deleted: KeySet,
    /// Declared before the write guard, because dropping it may write.
    staging: Staging<'a>,
    pub(super) gaps: SessionGaps,
    /// Idempotency entries that were set or removed. Each is added to the batch once, at commit.
    idempotency: BTreeMap<Bytes, Option<Bytes>>,
    /// Size of `idempotency` in bytes.
    idempotency_bytes: usize,
    /// For each prefix, the prefetched idempotency entries that the session has not touched.
    idempotency_prefetch: BTreeMap<Bytes, Prefetch>,
    /// For each prefix, a key before which no idempotency entry remains.
    idempotency_fronts: BTreeMap<Bytes, Bytes>,
    /// Keys that were created (1) or deleted (-1).
    created: Vec<(Bytes, i64)>,
    /// Memory of the stored records that are cached in `records` and `absent`.
    read_bytes: usize,
    /// The modified leases; `None` if removed.
    pub(super) leases: BTreeMap<i64, Option<Lease>>,
    /// The index keys of the lease attachments that were added.
    pub(super) attached: BTreeSet<Bytes>,
    /// The index keys of those that were removed, even if they were added again.
    pub(super) detached: BTreeSet<Bytes>,
    /// For each lease that accepts no new keys, the key up to which none remain; `None` once the lease is removed.
    pub(super) swept: BTreeMap<i64, Option<Bytes>>,
    /// The new lease clock, if it was advanced.
    pub(super) lease_clock: Option<u64>,
    /// See [`Self::copied_bytes`].
    pub(super) copied_bytes: u64,
    /// The active alarms, if a command raised or disarmed one.
    pub(super) alarms: Option<Alarms>,
    /// The feature level, if a command raised it.
    pub(super) feature_level: Option<u8>,
    /// The quotas, updated by every change.
    pub(super) quotas: QuotaDelta,
    /// Set while the changes of one command share a revision.
    shared_revision: Option<SharedRevision>,
    /// The encoded author of the next revisions.
    author: Bytes,
    pub(super) committed: Committed,
    scratch: Vec<u8>,
    _guard: WriteGuard<'a>,
}

/// Prefetched idempotency entries. Opening a cursor costs as much as reading dozens of them.
struct Prefetch {
    entries: VecDeque<(Bytes, Bytes)>,
    /// The key to resume from; `None` at the end.
    next: Option<Vec<u8>>,
}

/// A group of changes that share one revision.
#[derive(Debug, Clone, Copy)]
struct SharedRevision {
    /// The number of changes so far.
    changes: u32,
}

pub(super) struct Families<'a> {
    pub(super) current: ColumnFamily<'a>,
    history: ColumnFamily<'a>,
    changes: ColumnFamily<'a>,
    values: ColumnFamily<'a>,
    idempotency: ColumnFamily<'a>,
    pub(super) leases: ColumnFamily<'a>,
    pub(super) lease_keys: ColumnFamily<'a>,
    pub(super) meta: ColumnFamily<'a>,
}

impl<'a> WriteSession<'a> {
    pub(super) fn new(shared: &'a Shared) -> Self {
        let guard = shared.lock_for_write();
        Self {
            shared,
            families: Families {
                current: shared.family(schema::CURRENT),
                history: shared.family(schema::HISTORY),
                changes: shared.family(schema::CHANGES),
                values: shared.family(schema::VALUES),
                idempotency: shared.family(schema::IDEMPOTENCY),
                leases: shared.family(schema::LEASES),
                lease_keys: shared.family(schema::LEASE_KEYS),
                meta: shared.family(schema::META),
            },
            batch: Batch::with_capacity(shared.batch_capacity.load(Ordering::Relaxed)),
            head: shared.head(),
            start_revision: shared.head().revision,
            written_bytes: 0,
            event_bytes: 0,
            records: BTreeMap::new(),
            absent: BTreeSet::new(),
            deleted: KeySet::default(),
            staging: Staging::new(shared),
            gaps: SessionGaps::default(),
            idempotency: BTreeMap::new(),
            idempotency_bytes: 0,
            idempotency_prefetch: BTreeMap::new(),
            idempotency_fronts: shared.idempotency_fronts.lock().clone(),
            created: Vec::new(),
            read_bytes: 0,
            leases: BTreeMap::new(),
            attached: BTreeSet::new(),
            detached: BTreeSet::new(),
            swept: BTreeMap::new(),
            lease_clock: None,
            copied_bytes: shared.copied_bytes.load(Ordering::Acquire),
            alarms: None,
            feature_level: None,
            quotas: QuotaDelta::new(shared),
            shared_revision: None,
            author: Bytes::new(),
            committed: Committed::default(),
            scratch: Vec::new(),
            _guard: guard,
        }
    }

    /// Returns the current revision, including this session's changes.
    pub fn revision(&self) -> i64 {
        self.head.revision
    }

    /// Returns the [copied bytes](crate::Store::copied_bytes), including this session's.
    pub fn copied_bytes(&self) -> u64 {
        self.copied_bytes
    }

    /// Returns the current record of `key`, or `None` if it is absent. A large value is read on every call,
    /// not cached.
    pub fn get(&mut self, key: &[u8]) -> Result<Option<Record>, StorageError> {
        let shared = self.shared;
        self.get_lazy(key)?.map(|record| record.load(shared, key)).transpose()
    }

    /// Returns the current record of `key` without loading a large value.
    pub(super) fn get_lazy(&mut self, key: &[u8]) -> Result<Option<LazyRecord>, StorageError> {
        if self.records.contains_key(key) || self.absent.contains(key) || self.read_bytes >= MAX_CACHED_BYTES
        {
            return self.peek(key);
        }
        let record = self.stored(key)?;
        self.read_bytes +=
            KEY_OVERHEAD_BYTES + key.len() + record.as_ref().map_or(0, |record| record.header().value.len());
        // Cache the record, because a compare is usually followed by a write to the same key.
        self.set_record(Bytes::copy_from_slice(key), record.clone());
        Ok(record)
    }

    fn set_record(&mut self, key: Bytes, record: Option<LazyRecord>) {
        if let Some(record) = record {
            self.absent.remove(&key);
            self.records.insert(key, record);
        } else {
            self.records.remove(&key);
            self.absent.insert(key);
        }
    }

    /// Returns the mod revision of `key`, or 0 if it is absent.
    pub fn mod_revision(&mut self, key: &[u8]) -> Result<i64, StorageError> {
        Ok(self.get_lazy(key)?.map_or(0, |record| record.header().mod_revision))
    }

    /// Returns the session's operation counts.
    pub fn op_counts(&mut self) -> &mut OpCounts {
        &mut self.committed.op_counts
    }

    /// Returns whether the session has no changes yet.
    pub fn is_untouched(&self) -> bool {
        self.batch.is_empty() && self.idempotency.is_empty()
    }

    /// Returns the session's approximate memory usage: its changes, the records that they replaced, and the
    /// values that it read.
    pub fn size_in_bytes(&self) -> usize {
        self.batch.size_in_bytes() + self.written_bytes + self.read_bytes + self.idempotency_bytes
    }

    /// Sets the author of the following revisions; `None` if it is unknown.
    pub fn set_author(&mut self, author: Option<Author<&str>>) {
        self.scratch.clear();
        schema::encode_author(&mut self.scratch, author);
        // Successive commands usually have the same one.
        if self.author != self.scratch {
            self.author = Bytes::copy_from_slice(&self.scratch);
        }
    }

    /// Runs `f` so that all its changes share one revision, as one command's do.
    pub fn at_one_revision<T>(
        &mut self,
        f: impl FnOnce(&mut Self) -> Result<T, StorageError>,
    ) -> Result<T, StorageError> {
        let outermost = self.shared_revision.is_none();
        if outermost {
            self.shared_revision = Some(SharedRevision { changes: 0 });
        }
        let result = f(self);
        if outermost {
            self.shared_revision = None;
        }
        result
    }

    /// Returns the main and sub revision of the next change.
    fn next_position(&self) -> (i64, u32) {
        match self.shared_revision {
            Some(SharedRevision { changes }) if changes > 0 => (self.head.revision, changes),
            Some(_) | None => (self.head.revision + 1, 0),
        }
    }

    /// Sets `key` to `value` and attaches it to `lease`. Zero means no lease.
    pub fn put(&mut self, key: Bytes, value: Bytes, lease: i64) -> Result<PutResult, StorageError> {
        self.op_counts().puts += 1;
        let previous = self.peek(&key)?;
        let (revision, _) = self.next_position();
        let (create_revision, version) = match previous.as_ref().map(LazyRecord::header) {
            Some(record) => (record.create_revision, record.version + 1),
            None => (revision, 1),
        };
        let created = previous.is_none();
        let record = Record { value, create_revision, mod_revision: revision, version, lease };
        self.change(ChangeKind::Put, &key, previous.as_ref(), Some(&record))?;
        self.set_record(key, Some(LazyRecord::loaded(record, self.author.clone())));
        Ok(PutResult { revision, created, version })
    }

    /// Deletes `key` and returns the revision. If the key is absent, takes no revision and returns `None`.
    pub fn delete(&mut self, key: Bytes) -> Result<Option<i64>, StorageError> {
        self.op_counts().deletes += 1;
        self.remove(key)
    }

    /// Deletes `key` without counting an operation, because a range deletion counts only once.
    pub(super) fn remove(&mut self, key: Bytes) -> Result<Option<i64>, StorageError> {
        let Some(previous) = self.peek(&key)? else { return Ok(None) };
        self.remove_record(key, &previous)?;
        Ok(Some(self.head.revision))
    }

    /// Deletes `key`, whose current record is `previous`.
    pub(super) fn remove_record(&mut self, key: Bytes, previous: &LazyRecord) -> Result<(), StorageError> {
        self.change(ChangeKind::Delete, &key, Some(previous), None)?;
        self.set_record(key, None);
        Ok(())
    }

    /// Compacts the revisions below `revision`. Their data is reclaimed after the batch is committed.
    ///
    /// # Errors
    /// [`ReadError::Compacted`] if `revision` is already compacted, and [`ReadError::FutureRevision`] if it
    /// has not been written yet.
    pub fn compact(&mut self, revision: i64) -> Result<(), ReadError> {
        let Head { revision: current, compacted, .. } = self.head;
        if revision > current {
            return Err(ReadError::FutureRevision { requested: revision, current });
        }
        if revision < 0 || (revision <= compacted && compacted > 0) {
            return Err(ReadError::Compacted { requested: revision, oldest: self.head.oldest() });
        }
        self.head.compacted = revision;
        // This also makes the batch non-empty, so that `commit` writes it.
        self.batch.put(self.families.meta, HEAD_KEY, &self.head.encode());
        Ok(())
    }

    /// Bumps the revision to `revision` and compacts everything before it. Returns `false` if the store has
    /// already reached it. The command must make no other change.
    ///
    /// The bump is a change of its own (see [`Change::is_bump`]), so the hash chain covers it and the
    /// compacted revision has a change, as after any compaction. It produces no event.
    ///
    /// [`Change::is_bump`]: crate::Change::is_bump
    pub fn bump_revision(&mut self, revision: i64) -> Result<bool, StorageError> {
        if revision <= self.head.revision {
            return Ok(false);
        }
        let mut events = self.committed.revisions.take();
        self.head.revision = revision - 1;
        self.change(ChangeKind::Delete, &Bytes::new(), None, None)?;
        self.head.compacted = revision;
        if let Some(revisions) = &mut events {
            revisions.push(RevisionEvents::new(revision, Vec::new()));
        }
        self.committed.revisions = events;
        Ok(true)
    }

    /// # Errors
    /// [`ReadError::Compacted`] or [`ReadError::FutureRevision`] if `at` is not readable.
    pub(super) fn check_readable(&self, at: i64) -> Result<(), ReadError> {
        check_readable(&self.head, at)
    }

    /// Starts collecting events, with previous records, for [`Committed::revisions`]. They stay in memory
    /// until the batch is committed.
    pub fn collect_events(&mut self) {
        self.committed.revisions.get_or_insert_default();
    }

    /// Adds one change to the batch and to the hash chain, and updates the indexes of the current keys.
    fn change(
        &mut self,
        kind: ChangeKind,
        key: &Bytes,
        previous: Option<&LazyRecord>,
        record: Option<&Record>,
    ) -> Result<(), StorageError> {
        self.log_change(kind, key, previous, record)?;
        self.written_bytes += KEY_OVERHEAD_BYTES + key.len();
        // A new record is written at commit.
        if record.is_none() {
            self.batch.delete(self.families.current, key);
        }
        if previous.is_some() != record.is_some() {
            self.created.push((key.clone(), if record.is_some() { 1 } else { -1 }));
        }
        let lease_before = previous.map_or(0, |previous| previous.header().lease);
        self.move_attachment(key, lease_before, record.map_or(0, |record| record.lease));
        Ok(())
    }

    /// Adds one change to the change log, the history, the hash chain and the quotas.
    pub(super) fn log_change(
        &mut self,
        kind: ChangeKind,
        key: &Bytes,
        previous: Option<&LazyRecord>,
        record: Option<&Record>,
    ) -> Result<(), StorageError> {
        let (revision, sub) = self.next_position();
        self.record_event(revision, kind, key, previous, record)?;
        // A record written by the same command was never visible. The change stores it inline, because its
        // value key is about to be reused or deleted.
        let is_same_command = previous.is_some_and(|previous| previous.header().mod_revision == revision);
        if is_same_command {
            self.batch.delete(self.families.values, &schema::value_key(revision, key));
        }
        let scratch = &mut self.scratch;
        let hash = schema::next_hash(scratch, self.head.hash, (revision, sub), key, record);
        if let Some(record) = record {
            self.written_bytes += record.value.len() + self.author.len();
            if record.value.len() >= LARGE_VALUE_BYTES {
                self.batch.put(self.families.values, &schema::value_key(revision, key), &record.value);
            }
        }
        scratch.clear();
        let replaced = previous.map(|previous| {
            move |out: &mut Vec<u8>| {
                if is_same_command {
                    previous.header().encode_inline(&[], out);
                } else {
                    previous.encode_to(out);
                }
            }
        });
        let author = if sub == 0 { &*self.author } else { &[] };
        StoredChange::encode(scratch, kind, hash, author, key, replaced);
        let is_committed =
            previous.is_some_and(|previous| previous.header().mod_revision <= self.start_revision);
        let batch = if record.is_none() && is_committed {
            self.staging.batch(&mut self.batch)?
        } else {
            &mut self.batch
        };
        batch.put(self.families.changes, &schema::change_key(revision, sub), scratch);
        if previous.is_some_and(|previous| history::is_indexed(kind, sub, previous.header())) {
            scratch.clear();
            schema::history_key(scratch, key, revision);
            // If the command changed the key more than once, its first change holds the old record, so the
            // search must start at 0.
            let search_from = if is_same_command { 0 } else { sub };
            batch.put(self.families.history, scratch, &search_from.to_le_bytes());
        }
        self.head = Head { revision, hash, ..self.head };
        if let Some(shared_revision) = &mut self.shared_revision {
            shared_revision.changes += 1;
        }
        let length_before = previous.map(|previous| previous.value().len());
        self.quotas.count(key, length_before, record.map(|record| record.value.len()));
        Ok(())
    }

    /// Records the event for a change, with its previous record. If a batch changes too much data, its
    /// events are dropped and watchers read them from the store.
    fn record_event(
        &mut self,
        revision: i64,
        kind: ChangeKind,
        key: &Bytes,
        previous: Option<&LazyRecord>,
        record: Option<&Record>,
    ) -> Result<(), StorageError> {
        let Some(revisions) = &mut self.committed.revisions else { return Ok(()) };
        let value_bytes = previous.map_or(0, |it| it.value().len()) + record.map_or(0, |it| it.value.len());
        self.event_bytes += size_of::<Event>() + key.len() + value_bytes;
        if self.event_bytes > MAX_EVENT_BYTES {
            self.committed.revisions = None;
            return Ok(());
        }
        let previous = previous.map(|previous| previous.load(self.shared, key)).transpose()?;
        let event = Event {
            kind,
            key: Bytes::copy_from_slice(key),
            record: record.map(crate::large_values::deep_copy),
            previous: previous.as_ref().map(crate::large_values::deep_copy),
        };
        RevisionEvents::append(revisions, revision, event);
        Ok(())
    }

    /// Returns whether the session has deleted the stored record of `key`, if it has one.
    fn is_deleted(&self, key: &[u8]) -> bool {
        self.absent.contains(key) || self.deleted.contains(key)
    }

    fn peek(&self, key: &[u8]) -> Result<Option<LazyRecord>, StorageError> {
        match self.records.get(key) {
            Some(record) => Ok(Some(record.clone())),
            None if self.absent.contains(key) => Ok(None),
            None => self.stored(key),
        }
    }

    fn stored(&self, key: &[u8]) -> Result<Option<LazyRecord>, StorageError> {
        if self.deleted.contains(key) {
            return Ok(None);
        }
        // This is the only writer, so the cache matches the database.
        if let Some(record) = self.shared.record_cache.get_with_author(key) {
            return Ok(Some(record));
        }
        let found = self.shared.db.get(self.families.current, key)?;
        found.map(|bytes| LazyRecord::decode(&bytes)).transpose()
    }

    /// Returns the idempotency entry for `key`.
    pub fn idempotency_get(&self, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        if let Some(entry) = self.idempotency.get(key) {
            return Ok(entry.clone());
        }
        let found = self.shared.db.get(self.families.idempotency, key)?;
        Ok(found.map(|bytes| Bytes::copy_from_slice(&bytes)))
    }

    /// Sets an idempotency entry without taking a revision. The entry is opaque to the store.
    pub fn idempotency_put(&mut self, key: Bytes, value: Bytes) {
        for (prefix, front) in &mut self.idempotency_fronts {
            if key < *front && key.starts_with(prefix) {
                *front = key.clone();
            }
        }
        self.idempotency_bytes += key.len() + value.len();
        self.idempotency.insert(key, Some(value));
    }

    /// Removes an idempotency entry if it exists.
    pub fn idempotency_delete(&mut self, key: Bytes) {
        self.idempotency_bytes += key.len();
        self.idempotency.insert(key, None);
    }

    /// Returns the first idempotency entry whose key starts with `prefix`.
    ///
    /// The position is cached, also for later sessions once this one commits, so that expiring entries from
    /// the front does not rescan their tombstones.
    pub fn idempotency_first(&mut self, prefix: &[u8]) -> Result<Option<(Bytes, Bytes)>, StorageError> {
        /// Maximum number of entries prefetched at a time.
        const MAX_PREFETCH: usize = 256;
        let name = Bytes::copy_from_slice(prefix);
        let front = self.idempotency_fronts.get(prefix).unwrap_or(&name).clone();
        let unread = || Prefetch { entries: VecDeque::new(), next: Some(front.to_vec()) };
        let prefetch = self.idempotency_prefetch.entry(name.clone()).or_insert_with(unread);
        loop {
            while prefetch.entries.front().is_some_and(|(key, _)| self.idempotency.contains_key(key)) {
                prefetch.entries.pop_front();
            }
            let Some(from) = prefetch.next.take_if(|_| prefetch.entries.is_empty()) else { break };
            // Bound the scan, so that it does not step over another prefix's tombstones.
            let end = KeyRange::prefix(name.clone()).end().map(Vec::from);
            let mut cursor =
                self.shared.db.cursor(self.families.idempotency, Scan { end, ..Scan::default() });
            cursor.seek(&from)?;
            while let Some((key, value)) = cursor.entry().filter(|(key, _)| key.starts_with(prefix)) {
                prefetch.entries.push_back((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
                // Scale the prefetch with the number of entries that the session has touched.
                if prefetch.entries.len() >= self.idempotency.len().min(MAX_PREFETCH) {
                    prefetch.next = Some([key, &[0]].concat());
                    break;
                }
                cursor.step()?;
            }
        }
        let in_batch = self
            .idempotency
            .range::<[u8], _>((Bound::Included(front.as_ref()), Bound::Unbounded))
            .take_while(|(key, _)| key.starts_with(prefix))
            .find_map(|(key, value)| Some((key.clone(), value.clone()?)));
        let first = in_batch.into_iter().chain(prefetch.entries.front().cloned()).min();
        if let Some((key, _)) = &first {
            self.idempotency_fronts.insert(name, key.clone());
        }
        Ok(first)
    }

    /// Returns the first idempotency entry at or after `from` whose key starts with `prefix`, bypassing the cached
    /// position.
    pub fn idempotency_from(
        &self,
        prefix: &[u8],
        from: &[u8],
    ) -> Result<Option<(Bytes, Bytes)>, StorageError> {
        let from = from.max(prefix);
        let in_batch = self
            .idempotency
            .range::<[u8], _>((Bound::Included(from), Bound::Unbounded))
            .take_while(|(key, _)| key.starts_with(prefix))
            .find_map(|(key, value)| value.as_ref().map(|value| (key, value)));
        // Bound the scan, so that it does not step over another prefix's tombstones.
        let end = KeyRange::prefix(Bytes::copy_from_slice(prefix)).end().map(Vec::from);
        let mut cursor = self.shared.db.cursor(self.families.idempotency, Scan { end, ..Scan::default() });
        cursor.seek(from)?;
        while let Some((key, value)) = cursor.entry().filter(|(key, _)| key.starts_with(prefix)) {
            if in_batch.is_some_and(|(first, _)| first.as_ref() <= key) {
                break;
            }
            if !self.idempotency.contains_key(key) {
                return Ok(Some((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value))));
            }
            cursor.step()?;
        }
        Ok(in_batch.map(|(key, value)| (key.clone(), value.clone())))
    }

    /// Stores a blob under the caller's `name`, atomically with this batch.
    #[expect(clippy::needless_pass_by_value, reason = "callers encode the blob for this and drop it")]
    pub fn set_meta(&mut self, name: &'static str, value: Vec<u8>) {
        self.batch.put(self.families.meta, &schema::blob_key(name), &value);
    }

    /// Adds records and idempotency entries to the batch in key order. RocksDB starts each insert from the previous
    /// position, which takes half as long as a full search.
    fn add_in_order(&mut self) {
        let scratch = &mut self.scratch;
        for (key, record) in &self.records {
            // Skip records that were only read.
            if record.header().mod_revision > self.start_revision {
                scratch.clear();
                record.encode_to(scratch);
                self.batch.put(self.families.current, key, scratch);
            }
        }
        for (key, value) in &self.idempotency {
            match value {
                Some(value) => self.batch.put(self.families.idempotency, key, value),
                None => self.batch.delete(self.families.idempotency, key),
            }
        }
    }

    /// Makes the batch visible atomically, then publishes its revision and hash. It becomes durable with the
    /// next flush, along with all earlier batches.
    ///
    /// # Errors
    /// [`StorageError`] if the write fails. The batch may then be lost, and every later commit returns
    /// [`StorageError::Poisoned`].
    pub fn commit(mut self) -> Result<Committed, StorageError> {
        self.quotas.add_to(&mut self.batch, self.families.meta);
        if self.is_untouched() {
            return Ok(Committed { op_counts: self.committed.op_counts, ..Committed::default() });
        }
        self.staging.finish(&mut self.batch)?;
        self.add_in_order();
        self.batch.put(self.families.meta, HEAD_KEY, &self.head.encode());
        if self.copied_bytes != self.shared.copied_bytes.load(Ordering::Acquire) {
            self.batch.put(self.families.meta, schema::COPIED_BYTES_KEY, &self.copied_bytes.to_le_bytes());
        }
        // Overestimate: unused capacity costs nothing, but a batch that outgrows its capacity is copied.
        let expected = (2 * self.batch.size_in_bytes()).min(MAX_PREALLOCATED_BYTES);
        self.shared.batch_capacity.store(expected, Ordering::Relaxed);
        let records = self.records.into_iter().map(|(key, record)| (key, Some(record)));
        self.shared.record_cache.update(records.chain(self.absent.into_iter().map(|key| (key, None))));
        self.shared.counts.record_changes(self.head.revision, &self.created);
        self.shared.counts.forget(&self.deleted, self.head.revision);
        self.shared.commit(self.batch, self.head, self.alarms, self.quotas.into_changed())?;
        if let Some(level) = self.feature_level {
            self.shared.feature_level.store(level, Ordering::Release);
        }
        self.shared.copied_bytes.store(self.copied_bytes, Ordering::Release);
        self.shared.record_swept(self.swept);
        *self.shared.idempotency_fronts.lock() = self.idempotency_fronts;
        Ok(self.committed)
    }
}

impl Source for WriteSession<'_> {
    fn point(&mut self, key: &[u8], wants_value: bool) -> Result<Option<Record>, StorageError> {
        if wants_value {
            self.get(key)
        } else {
            Ok(self.get_lazy(key)?.map(|record| record.header().clone()))
        }
    }

    /// Historical reads see only what was committed before the session, so they require an untouched session.
    fn walk(
        &self,
        keys: &KeyRange,
        at: Option<i64>,
        count_only: bool,
        scan_budget: &ScanBudget<'_>,
        visit: Visitor<'_>,
    ) -> Result<(), ReadError> {
        if at.is_some() {
            let view = View { gaps: Some(&self.gaps), ..View::new(self.shared)? };
            return Source::walk(&view, keys, at, count_only, scan_budget, visit);
        }
        let bounds = Bounds::from_range(keys, count_only);
        if bounds.is_empty() { Ok(()) } else { self.walk_latest(&bounds, scan_budget, visit) }
    }
}

impl WriteSession<'_> {
    /// Scans the stored records merged with the session's changes.
    ///
    /// Only existing keys are charged to the budget. The number of tombstones, and of keys that the session
    /// has deleted, differs between replicas (I3).
    fn walk_latest(
        &self,
        bounds: &Bounds,
        scan_budget: &ScanBudget<'_>,
        visit: Visitor<'_>,
    ) -> Result<(), ReadError> {
        let upper = bounds.end.clone().map_or(Bound::Unbounded, Bound::Excluded);
        let mut changed = self.records.range((Bound::Included(bounds.start.clone()), upper)).peekable();
        // If a deleted key is put again, its stored record is still irrelevant, so the gap remains valid.
        let (gaps, is_deleted) = (Some(&self.gaps.current), |key: &[u8]| self.is_deleted(key));
        let mut stored = GapCursor::open(self.shared, schema::CURRENT, bounds.scan(), gaps, is_deleted)?;
        loop {
            // The session's record takes precedence over the stored one.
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
                let value = record.value();
                scan_budget.count(key.len() + value.len())?;
                let header = Record { value: Bytes::new(), ..*record.header() };
                visit(&ScanItem { key, header, value, author: record.author(), entries: self.shared })?
            } else {
                let Some((key, bytes)) = stored.entry() else { return Ok(()) };
                let (header, value) = Record::decode(bytes).map_err(corrupt_record)?;
                scan_budget.count(key.len() + value.len())?;
                let author = schema::record_author(bytes);
                let flow = visit(&ScanItem { key, header, value, author, entries: self.shared })?;
                stored.step()?;
                flow
            };
            if flow.is_break() {
                return Ok(());
            }
        }
    }
}
