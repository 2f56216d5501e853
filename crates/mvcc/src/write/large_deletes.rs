//! Deletes a million keys at one revision, in little memory and without loading large values.
//!
//! A long run of adjacent keys takes one range tombstone, and so do the entries of one lease in the lease index. Each
//! key still has its own change, which is [staged](crate::staging). The logical state is the same as if the keys had
//! been deleted one by one, so none of this is part of the log's semantics.
//!
//! Scattered keys need a point tombstone each, and those stay in memory until the batch is committed. A
//! [`DeleteTally`] therefore bounds them in advance.

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};

use bytes::Bytes;
use kvorum_core::error::StorageError;
use kvorum_core::keyspace::KeyRange;

use crate::delete_limit::{DeleteLimit, DeleteTally, GROUP_KEYS};
use crate::gaps::GapCursor;
use crate::large_values::LazyRecord;
use crate::lease::{KeyBudget, index_key};
use crate::range::Source as _;
use crate::schema::{CURRENT, ChangeKind};
use crate::view::{Bounds, advance_to};
use crate::{ReadError, ScanBudget, WriteSession};

/// Bytes of the keys of a range or a lease that are read at a time. It is tiny in tests, like the next three, so that their small
/// stores have several chunks and range tombstones too.
const CHUNK_BYTES: usize = if cfg!(any(test, feature = "simulation")) { 300 } else { 256 << 10 };
/// Number of keys of a lease that are read at a time. Kubernetes attaches 1,000 events to a lease, and a few more in a race.
const CHUNK_KEYS: usize = if cfg!(any(test, feature = "simulation")) { 3 } else { 2_048 };
/// Length from which a run takes a range tombstone. Each of those slows later scans a little.
const LONG_RUN_KEYS: usize = if cfg!(any(test, feature = "simulation")) { 1 } else { 1_024 };
/// Number of keys that a batch deletes one by one before it uses range tombstones. RocksDB compacts a file early if it
/// has a long run of point tombstones, but not for range tombstones, whose space would otherwise not come back.
const POINT_KEYS: usize = 3 * LONG_RUN_KEYS;
/// Size of a session from which it uses range tombstones wherever it can, regardless of the previous two.
const POINT_BYTES: usize = 10 << 20;

/// The first keys of a lease that fit in a limit, from [`WriteSession::plan_lease_deletion`].
pub struct LeaseDeletion {
    /// How much of the limit they take.
    pub size: DeleteLimit,
    /// Whether they are all of its keys.
    pub is_complete: bool,
    id: i64,
    /// Most leases have no other chunk, so it is read only once.
    first: Chunk,
}

/// Existing keys in order.
#[derive(Default)]
struct Chunk {
    items: Vec<Item>,
    /// The key from which the next chunk starts; `None` if there is none.
    next: Option<Bytes>,
}

impl Chunk {
    /// Returns whether the keys that follow should be read through the block cache.
    ///
    /// A scattered key takes a block of every level, and shares most of those with other keys and other leases. Adjacent
    /// keys use each block once, and a million of them would only empty the cache.
    fn is_scattered(&self) -> bool {
        let gaps = self.items.iter().filter(|item| !item.is_adjacent).count();
        gaps > self.items.len() / 16
    }
}

struct Item {
    key: Bytes,
    record: LazyRecord,
    /// Whether it is known that no other key exists between the previous item and this one.
    is_adjacent: bool,
}

/// Adjacent keys that are being deleted.
#[derive(Default)]
struct Run {
    keys: usize,
    /// The first and the last of those that are left to a range tombstone.
    span: Option<(Bytes, Bytes)>,
    /// The number of keys of each lease, up to `GROUP_KEYS`.
    lease_keys: BTreeMap<i64, u8>,
    /// For each lease with more, the first and the last that are left to a range tombstone in the lease index.
    lease_spans: BTreeMap<i64, (Bytes, Bytes)>,
}

fn successor(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

impl WriteSession<'_> {
    /// Deletes the keys of `range`, and returns their number. Call it [at one revision](Self::at_one_revision).
    pub(crate) fn delete_range(&mut self, range: &KeyRange) -> Result<u64, StorageError> {
        if let KeyRange::One(key) = range {
            return Ok(self.remove(key.clone())?.map_or(0, |_| 1));
        }
        let mut next = Some(range.start().clone());
        let mut run = Run::default();
        while let Some(start) = next {
            let chunk = self.range_chunk(&KeyRange::from_bounds(start, range.end()))?;
            next = chunk.next;
            for item in chunk.items {
                self.extend_run(&mut run, item, 0)?;
            }
        }
        let count = run.keys as u64;
        self.end_run(run);
        Ok(count)
    }

    /// Finds how many keys of the lease `id`, in key order, can be deleted within `limit`.
    ///
    /// # Errors
    /// [`StorageError`] if the storage fails.
    pub fn plan_lease_deletion(&self, id: i64, limit: DeleteLimit) -> Result<LeaseDeletion, StorageError> {
        // One key more than the limit shows that the deletion is not complete.
        let wanted_keys = usize::try_from(limit.keys).unwrap_or(usize::MAX).saturating_add(1);
        let mut tally = DeleteTally::new(self.shared, limit);
        let mut add = |chunk: &Chunk| {
            let mut items = chunk.items.iter();
            items.all(|item| tally.add_key(&item.key, item.record.value(), item.is_adjacent))
        };

        let first = self.lease_chunk(id, &Bytes::new(), wanted_keys, true)?;
        let mut is_complete = add(&first);
        let mut next = first.next.clone();
        let mut is_scattered = first.is_scattered();
        while is_complete && let Some(start) = next {
            let chunk = self.lease_chunk(id, &start, wanted_keys, is_scattered)?;
            is_complete = add(&chunk);
            is_scattered = chunk.is_scattered();
            next = chunk.next;
        }
        Ok(LeaseDeletion { size: tally.used(), is_complete, id, first })
    }

    /// Deletes the keys of `plan` at one revision. No key may have changed since it was made. Unless it is complete,
    /// the lease must accept no more keys.
    ///
    /// # Errors
    /// [`StorageError`] if the storage fails. The session must then be dropped.
    pub fn delete_lease_keys(&mut self, plan: LeaseDeletion) -> Result<(), StorageError> {
        let LeaseDeletion { size, is_complete, id, first: mut chunk } = plan;
        let mut remaining = size.keys as usize;
        let mut run = Run::default();
        self.op_counts().deletes += remaining;
        self.meta.copied_bytes = self.meta.copied_bytes.saturating_add(size.disk_bytes);

        self.at_one_revision(|session| {
            loop {
                let is_scattered = chunk.is_scattered();
                chunk.items.truncate(remaining);
                remaining -= chunk.items.len();

                // The deletion of the remaining keys resumes after these, and so skips their tombstones.
                if !is_complete && let Some(last) = chunk.items.last() {
                    session.leases.swept.insert(id, Some(last.key.clone()));
                }

                for item in chunk.items {
                    if !item.is_adjacent {
                        session.end_run(std::mem::take(&mut run));
                    }
                    session.extend_run(&mut run, item, GROUP_KEYS.into())?;
                }

                if remaining == 0 {
                    break;
                }
                let Some(start) = chunk.next else { break };
                chunk = session.lease_chunk(id, &start, remaining, is_scattered)?;
            }
            session.end_run(run);
            Ok(())
        })
    }

    fn range_chunk(&self, keys: &KeyRange) -> Result<Chunk, StorageError> {
        let mut chunk = Chunk::default();
        let mut bytes = 0;
        let walked = self.walk(keys, None, true, &ScanBudget::unlimited(), &mut |found| {
            let key = Bytes::copy_from_slice(found.key);
            if bytes >= CHUNK_BYTES {
                chunk.next = Some(key);
                return Ok(ControlFlow::Break(()));
            }
            bytes += size_of::<Item>() + key.len();
            let record = LazyRecord::new(found.header.clone(), found.value, found.author);
            chunk.items.push(Item { key, record, is_adjacent: true });
            Ok(ControlFlow::Continue(()))
        });
        walked.map_err(ReadError::into_storage_error)?;
        Ok(chunk)
    }

    /// Reads up to `max_keys` keys of the lease `id` from `start` on, which is empty or the successor of its previous key.
    /// Limits count the adjacent ones, so adjacency must not depend on what has been committed (I3).
    fn lease_chunk(
        &self,
        id: i64,
        start: &Bytes,
        max_keys: usize,
        fills_cache: bool,
    ) -> Result<Chunk, StorageError> {
        let mut budget = KeyBudget { keys: max_keys.min(CHUNK_KEYS), bytes: CHUNK_BYTES };
        let keys = self.lease_keys_from(id, start, &mut budget)?;
        let (Some(first), Some(last)) = (keys.first(), keys.last()) else { return Ok(Chunk::default()) };
        let end = successor(last);
        let next = budget.is_spent().then(|| end.clone());
        let is_first_chunk = start.is_empty();

        // A single key is not worth a cursor.
        if is_first_chunk && keys.len() == 1 {
            let item = self.overlay.peek(first)?.map(|record| Item {
                key: first.clone(),
                record,
                is_adjacent: false,
            });
            return Ok(Chunk { items: item.into_iter().collect(), next });
        }
        // A later chunk starts right after the previous one, so that it sees any key between the two.
        let start = if is_first_chunk { first } else { start };
        let bounds = Bounds { start: start.clone(), end: Some(end), bypass_cache: !fills_cache };
        Ok(Chunk { items: self.read_items(keys, &bounds)?, next })
    }

    /// Reads the records of `keys`, which are in order and within `bounds`. Stepping through the stored keys is several
    /// times as fast as a lookup of each, and finds those in between.
    fn read_items(&self, keys: Vec<Bytes>, bounds: &Bounds) -> Result<Vec<Item>, StorageError> {
        let gaps = Some(&self.overlay.gaps.current);
        let is_deleted = |key: &[u8]| self.overlay.is_deleted(key);
        let mut stored = GapCursor::open(self.shared, CURRENT, bounds.scan(), gaps, is_deleted)?;
        let mut after_previous = Bound::Included(bounds.start.clone());
        let mut items = Vec::new();
        for key in keys {
            // A key in between is stored on one replica and still in the session on another, so both are checked.
            let has_stored_between = stored.key().is_some_and(|other| other < &*key);
            let between = (after_previous, Bound::Excluded(key.clone()));
            let is_adjacent = !has_stored_between && self.overlay.records.range(between).next().is_none();
            after_previous = Bound::Excluded(key.clone());

            advance_to(&mut stored, &key)?;
            let mut stored_record = None;
            if let Some((_, encoded)) = stored.entry().filter(|(found, _)| *found == key) {
                stored_record = Some(LazyRecord::decode(encoded)?);
                stored.step()?;
            }
            // The session may have replaced the stored record.
            if let Some(record) = self.overlay.records.get(&key).cloned().or(stored_record) {
                items.push(Item { key, record, is_adjacent });
            }
        }
        Ok(items)
    }

    /// Deletes the next key of `run`, whose first `min_points` keys get point tombstones.
    fn extend_run(&mut self, run: &mut Run, item: Item, min_points: usize) -> Result<(), StorageError> {
        let Item { key, record, .. } = item;
        let position = run.keys;
        let lease = record.header().lease;
        run.keys += 1;
        let is_group_full = lease != 0 && {
            let count = run.lease_keys.entry(lease).or_default();
            std::mem::replace(count, GROUP_KEYS.min(*count + 1)) == GROUP_KEYS
        };

        let prefers_point = run.span.is_none()
            && (self.overlay.absent.len() < POINT_KEYS || position < LONG_RUN_KEYS)
            && self.size_in_bytes() < POINT_BYTES;
        if position < min_points || prefers_point || self.overlay.records.contains_key(&key) {
            return self.remove_record(key, &record);
        }

        // Leave the key to the run's range tombstone. Its attachment is left to one only after the first `GROUP_KEYS`
        // of its lease.
        self.log_change(ChangeKind::Delete, &key, Some(&record), None)?;
        let span = || (key.clone(), Bytes::new());
        run.span.get_or_insert_with(span).1 = key.clone();
        if is_group_full {
            run.lease_spans.entry(lease).or_insert_with(span).1 = key.clone();
        } else if lease != 0 {
            self.batch.delete(self.families.lease_keys, &index_key(lease, &key));
        }

        // Evicting is safe before the commit: readers then find the record in the database.
        self.shared.record_cache.update([(key, None)]);
        Ok(())
    }

    /// Writes the range tombstones of `run`.
    fn end_run(&mut self, run: Run) {
        let Some((start, last)) = run.span else { return };
        let end = successor(&last);
        self.batch.delete_range(self.families.current, &start, &end);
        for (lease, (start, last)) in run.lease_spans {
            let [start, end] = [start, successor(&last)].map(|key| index_key(lease, &key));
            self.batch.delete_range(self.families.lease_keys, &start, &end);
        }
        let span = KeyRange::Between { start, end };
        self.overlay.deleted.add(&span);
        self.overlay.gaps.current.add(&span);
    }
}
