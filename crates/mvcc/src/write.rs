//! Writes. One session collects the changes of one apply batch.
//!
//! Records are added to the batch in key order (`add_in_order`), because RocksDB starts each insert from the
//! previous position.
//!
//! A revision bump (`bump_revision`) is for restored stores, whose clients remember revisions later than the
//! store's. Everything before it is compacted, so watches and reads of revisions that this store never had
//! fail clearly with `compacted`. The bump is recorded as a change of its own, which enters the state hash
//! but produces no event.

mod change_log;
mod idempotency;
pub(super) mod large_deletes;
pub(super) mod lookahead;
mod overlay;
mod quotas;
mod tokens;

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use kvorum_core::error::StorageError;
use kvorum_core::keyspace::KeyRange;
use kvorum_core::metrics::TtlBuckets;

use self::change_log::ChangeLog;
use self::idempotency::IdempotencyDelta;
use self::lookahead::ExpectedKeys;
use self::overlay::{KEY_OVERHEAD_BYTES, Overlay};
use crate::alarm::Alarms;
use crate::engine::{Batch, ColumnFamily};
use crate::gaps::Gaps;
use crate::large_values::LazyRecord;
use crate::lease::LeaseDelta;
use crate::live_values::LiveValueBytes;
use crate::quota::QuotaDelta;
use crate::range::{Source, Visitor};
use crate::schema::{self, ChangeKind, HEAD_KEY, Head};
use crate::shared::{Shared, WriteGuard};
use crate::view::{Bounds, View};
use crate::{LeaseChange, ReadError, Record, RevisionEvents, ScanBudget};

/// Maximum capacity preallocated for a batch.
const MAX_PREALLOCATED_BYTES: usize = 4 << 20;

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
    /// Lease grants, by TTL.
    pub grants: TtlBuckets,
    /// Leases that were revoked or have expired.
    pub revocations: usize,
}

impl OpCounts {
    /// Adds another batch's counts.
    pub fn add(&mut self, Self { puts, deletes, ranges, txns, grants, revocations }: Self) {
        self.puts += puts;
        self.deletes += deletes;
        self.ranges += ranges;
        self.txns += txns;
        self.grants.merge(&grants);
        self.revocations += revocations;
    }
}

/// An uncommitted write batch. It reads its own writes, and [`Self::commit`] makes them visible to readers
/// atomically. Dropping the session discards them.
pub struct WriteSession<'a> {
    pub(super) shared: &'a Shared,
    pub(super) families: Families<'a>,
    pub(super) batch: Batch,
    /// Declared before the write guard, because dropping its staged changes may write.
    log: ChangeLog<'a>,
    pub(super) overlay: Overlay<'a>,
    idempotency: IdempotencyDelta,
    pub(super) leases: LeaseDelta,
    /// The quotas, updated by every change.
    pub(super) quotas: QuotaDelta,
    pub(super) meta: MetaDelta,
    pub(super) committed: Committed,
    pub(super) hints: WriteGuard<'a>,
}

/// The session's values of the metadata that [`Shared`] caches.
pub(super) struct MetaDelta {
    /// See [`WriteSession::copied_bytes`].
    pub(super) copied_bytes: u64,
    live_values: LiveValueBytes,
    /// The active alarms, if a command raised or disarmed one.
    pub(super) alarms: Option<Alarms>,
    /// The feature level, if a command raised it.
    pub(super) feature_level: Option<u8>,
    /// The entries of the tokens that were set or removed.
    pub(super) tokens: BTreeMap<Bytes, Option<Bytes>>,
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
        let mut hints = shared.write_lock.lock();
        let mut overlay = Overlay::new(shared);
        overlay.gaps.lease_keys = std::mem::take(&mut hints.lease_key_gaps);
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
            batch: Batch::with_capacity(hints.batch_capacity),
            log: ChangeLog::new(shared),
            overlay,
            idempotency: IdempotencyDelta::new(hints.idempotency_fronts.clone()),
            leases: LeaseDelta::default(),
            quotas: QuotaDelta::new(shared),
            meta: MetaDelta {
                copied_bytes: shared.copied_bytes.load(Ordering::Acquire),
                live_values: LiveValueBytes(shared.live_value_bytes.load(Ordering::Relaxed)),
                alarms: None,
                feature_level: None,
                tokens: BTreeMap::new(),
            },
            committed: Committed::default(),
            hints,
        }
    }

    /// Names the keys that the session will look up, so that their disk reads can overlap. It is only a hint, and changes
    /// no result.
    pub fn expect_keys(&mut self, keys: ExpectedKeys<'a>) {
        self.overlay.lookahead.expected = Some(keys);
    }

    /// Returns the current revision, including this session's changes.
    pub fn revision(&self) -> i64 {
        self.log.head.revision
    }

    /// Returns the [copied bytes](crate::Store::copied_bytes), including this session's.
    pub fn copied_bytes(&self) -> u64 {
        self.meta.copied_bytes
    }

    /// Returns the current record of `key`, or `None` if it is absent. A large value is read on every call,
    /// not cached.
    pub fn get(&mut self, key: &[u8]) -> Result<Option<Record>, StorageError> {
        self.overlay.get_lazy(key)?.map(|record| self.overlay.lookahead.load(key, &record)).transpose()
    }

    /// Returns the mod revision of `key`, or 0 if it is absent.
    pub fn mod_revision(&mut self, key: &[u8]) -> Result<i64, StorageError> {
        Ok(self.overlay.get_lazy(key)?.map_or(0, |record| record.header().mod_revision))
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
        self.batch.size_in_bytes() + self.log.written_bytes + self.overlay.read_bytes + self.idempotency.bytes
    }

    /// Sets `key` to `value` and attaches it to `lease`. Zero means no lease.
    pub fn put(&mut self, key: Bytes, value: Bytes, lease: i64) -> Result<PutResult, StorageError> {
        self.op_counts().puts += 1;
        let previous = self.overlay.peek(&key)?;
        let record = self.next_record(previous.as_ref(), value, lease);
        let result =
            PutResult { revision: record.mod_revision, created: previous.is_none(), version: record.version };

        self.change(ChangeKind::Put, &key, previous.as_ref(), Some(&record))?;

        // Later commands of the batch read the record from the overlay, and the commit writes it from there.
        self.overlay.set_record(key, Some(LazyRecord::loaded(record, self.log.author.clone())));
        Ok(result)
    }

    /// Returns the record that the next change writes if it replaces `previous` with `value`.
    fn next_record(&self, previous: Option<&LazyRecord>, value: Bytes, lease: i64) -> Record {
        let (revision, _) = self.log.next_position();
        let (create_revision, version) = match previous.map(LazyRecord::header) {
            Some(record) => (record.create_revision, record.version + 1),
            None => (revision, 1),
        };
        Record { value, create_revision, mod_revision: revision, version, lease }
    }

    /// Deletes `key` and returns the revision. If the key is absent, takes no revision and returns `None`.
    pub fn delete(&mut self, key: Bytes) -> Result<Option<i64>, StorageError> {
        self.op_counts().deletes += 1;
        self.remove(key)
    }

    /// Deletes `key` without counting an operation, because a range deletion counts only once.
    pub(super) fn remove(&mut self, key: Bytes) -> Result<Option<i64>, StorageError> {
        let Some(previous) = self.overlay.peek(&key)? else { return Ok(None) };
        self.remove_record(key, &previous)?;
        Ok(Some(self.log.head.revision))
    }

    /// Deletes `key`, whose current record is `previous`.
    pub(super) fn remove_record(&mut self, key: Bytes, previous: &LazyRecord) -> Result<(), StorageError> {
        self.change(ChangeKind::Delete, &key, Some(previous), None)?;
        self.overlay.set_record(key, None);
        Ok(())
    }

    /// Compacts the revisions below `revision`. Their data is reclaimed after the batch is committed.
    ///
    /// # Errors
    /// [`ReadError::Compacted`] if `revision` is already compacted, and [`ReadError::FutureRevision`] if it
    /// has not been written yet.
    pub fn compact(&mut self, revision: i64) -> Result<(), ReadError> {
        let Head { revision: current, compacted, .. } = self.log.head;
        if revision > current {
            return Err(ReadError::FutureRevision { requested: revision, current });
        }
        // The compacted revision must have a change, so a compaction in a gap extends to its end.
        let gap_end = self.shared.gap_end(revision).filter(|end| *end >= compacted);
        if gap_end.is_none() && (revision < 0 || (revision <= compacted && compacted > 0)) {
            return Err(ReadError::Compacted { requested: revision, oldest: self.log.head.oldest() });
        }
        self.log.head.compacted = gap_end.unwrap_or(revision);
        // This also makes the batch non-empty, so that `commit` writes it.
        self.batch.put(self.families.meta, HEAD_KEY, &self.log.head.encode());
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
        let is_bumped = self.skip_to(revision)?;
        if is_bumped {
            self.log.head.compacted = revision;
        }
        Ok(is_bumped)
    }

    /// Like [`Self::bump_revision`], without the compaction.
    pub(super) fn skip_to(&mut self, revision: i64) -> Result<bool, StorageError> {
        if revision <= self.log.head.revision {
            return Ok(false);
        }
        let mut events = self.committed.revisions.take();
        self.log.head.revision = revision - 1;
        self.change(ChangeKind::Delete, &Bytes::new(), None, None)?;
        if let Some(revisions) = &mut events {
            revisions.push(RevisionEvents::new(revision, Vec::new()));
        }
        self.committed.revisions = events;
        Ok(true)
    }

    /// # Errors
    /// [`ReadError::Compacted`] or [`ReadError::FutureRevision`] if `at` is not readable.
    pub(super) fn check_readable(&self, at: i64) -> Result<(), ReadError> {
        self.shared.check_readable(&self.log.head, at)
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
        self.log.written_bytes += KEY_OVERHEAD_BYTES + key.len();
        self.update_current_keys(key, previous.is_some(), record.is_some());

        let lease_before = previous.map_or(0, |previous| previous.header().lease);
        let lease_after = record.map_or(0, |record| record.lease);
        self.move_attachment(key, lease_before, lease_after);
        Ok(())
    }

    /// Removes a deleted key from the current keys, and records a creation or deletion for the cached key counts.
    fn update_current_keys(&mut self, key: &Bytes, existed: bool, exists: bool) {
        // A new record is written at commit.
        if !exists {
            self.batch.delete(self.families.current, key);
        }
        if existed != exists {
            self.overlay.created.push((key.clone(), if exists { 1 } else { -1 }));
        }
    }

    /// Stores a blob under the caller's `name`, atomically with this batch.
    #[expect(clippy::needless_pass_by_value, reason = "callers encode the blob for this and drop it")]
    pub fn set_meta(&mut self, name: &'static str, value: Vec<u8>) {
        self.batch.put(self.families.meta, &schema::blob_key(name), &value);
    }

    /// Adds the new records to the batch in key order. RocksDB starts each insert from the previous
    /// position, which takes half as long as a full search.
    fn add_in_order(&mut self) {
        let scratch = &mut self.log.scratch;
        for (key, record) in &self.overlay.records {
            // Skip records that were only read.
            if record.header().mod_revision > self.log.start_revision {
                scratch.clear();
                record.encode_to(scratch);
                self.batch.put(self.families.current, key, scratch);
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
        // The quotas come first, so that a session that changed nothing else does not count as untouched.
        self.quotas.add_to(&mut self.batch, self.families.meta);
        let lease_key_gaps = std::mem::take(&mut self.overlay.gaps.lease_keys).without(&self.leases.attached);
        if self.is_untouched() {
            self.hints.lease_key_gaps = lease_key_gaps;
            return Ok(Committed { op_counts: self.committed.op_counts, ..Committed::default() });
        }

        self.complete_batch()?;
        self.write_and_publish(lease_key_gaps)
    }

    /// Adds what is written once per batch: the new records, the idempotency entries and the metadata.
    fn complete_batch(&mut self) -> Result<(), StorageError> {
        // Staged changes must be stored before the head that makes them part of the state.
        self.log.staging.finish(&mut self.batch)?;

        self.add_in_order();
        self.idempotency.add_to(&mut self.batch, self.families.idempotency);

        self.batch.put(self.families.meta, HEAD_KEY, &self.log.head.encode());
        if self.meta.copied_bytes != self.shared.copied_bytes.load(Ordering::Acquire) {
            self.batch.put(
                self.families.meta,
                schema::COPIED_BYTES_KEY,
                &self.meta.copied_bytes.to_le_bytes(),
            );
        }
        if self.meta.live_values.0 != self.shared.live_value_bytes.load(Ordering::Relaxed) {
            self.meta.live_values.add_to(&mut self.batch, self.families.meta);
        }
        Ok(())
    }

    /// Writes the complete batch, and updates what readers and the next session keep in memory.
    fn write_and_publish(mut self, lease_key_gaps: Gaps) -> Result<Committed, StorageError> {
        // Overestimate: unused capacity costs nothing, but a batch that outgrows its capacity is copied.
        self.hints.batch_capacity = (2 * self.batch.size_in_bytes()).min(MAX_PREALLOCATED_BYTES);

        // Update the caches first, so that no reader sees the new revision with an outdated cache entry.
        self.overlay.update_caches(self.log.head.revision);
        self.shared.commit(self.batch, self.log.head, self.meta.alarms, self.quotas.into_changed())?;
        if let Some(level) = self.meta.feature_level {
            self.shared.feature_level.store(level, Ordering::Release);
        }
        self.shared.copied_bytes.store(self.meta.copied_bytes, Ordering::Release);
        self.shared.live_value_bytes.store(self.meta.live_values.0, Ordering::Relaxed);

        // These hints describe the committed state, so the next session gets them only if the write succeeded.
        self.hints.lease_key_gaps = lease_key_gaps;
        if let Some(counts) = &mut self.hints.lease_counts {
            counts.merge(&self.leases.counts);
        }
        self.leases.merge_swept_into(&mut self.hints.swept);
        self.hints.idempotency_fronts = self.idempotency.fronts;
        Ok(self.committed)
    }
}

impl Source for WriteSession<'_> {
    fn point(&mut self, key: &[u8], wants_value: bool) -> Result<Option<Record>, StorageError> {
        if wants_value {
            self.get(key)
        } else {
            Ok(self.overlay.get_lazy(key)?.map(|record| record.header().clone()))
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
        let visit: Visitor<'_> = &mut |item| {
            self.shared.scanned_by_writes.fetch_add(1, Ordering::Relaxed);
            visit(item)
        };

        if at.is_some() {
            let view = View { gaps: Some(&self.overlay.gaps), ..View::new(self.shared)? };
            return Source::walk(&view, keys, at, count_only, scan_budget, visit);
        }
        let bounds = Bounds::from_range(keys, count_only);
        if bounds.is_empty() { Ok(()) } else { self.overlay.walk_latest(&bounds, scan_budget, visit) }
    }
}
