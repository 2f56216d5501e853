//! Deletes a million keys at one revision, in little memory and without loading large values.
//!
//! Keys are deleted in chunks, and a full chunk of adjacent keys takes one range tombstone. Each key still has its
//! own change, which is [staged](crate::staging). The logical state is the same as if the keys had been deleted one
//! by one, so none of this is part of the log's semantics.

use std::ops::ControlFlow;

use bytes::Bytes;
use kvorum_core::error::StorageError;
use kvorum_core::keyspace::KeyRange;

use crate::gaps::GapCursor;
use crate::large_values::LazyRecord;
use crate::lease::index_key;
use crate::range::Source as _;
use crate::schema::{CURRENT, ChangeKind};
use crate::view::{Bounds, advance_to};
use crate::{ReadError, ScanBudget, WriteSession};

/// Number of keys in a full chunk. It is tiny in tests, so that their small stores have range tombstones too.
const CHUNK_KEYS: usize = if cfg!(any(test, feature = "simulation")) { 3 } else { 1_024 };

/// Number of keys that a batch deletes one by one before it uses range tombstones. RocksDB compacts a file early if it
/// has a long run of point tombstones, but not for range tombstones, whose space would otherwise not come back.
const POINT_KEYS: usize = if CHUNK_KEYS < 1_024 { CHUNK_KEYS } else { 3 * CHUNK_KEYS };

/// The most that one command may delete.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeleteLimit {
    /// Number of keys.
    pub keys: u64,
    /// Total bytes of the keys, each of which is written twice more.
    pub key_bytes: u64,
    /// Total bytes of the values, which a watcher may receive in one message.
    pub value_bytes: u64,
}

/// What a command deletes, counted against its limit.
pub(crate) struct DeleteTally {
    limit: DeleteLimit,
    used: DeleteLimit,
}

impl DeleteTally {
    pub(crate) fn new(limit: DeleteLimit) -> Self {
        Self { limit, used: DeleteLimit { keys: 0, key_bytes: 0, value_bytes: 0 } }
    }

    /// Counts `key`, whose value has `value_len` bytes. Returns whether the total is still within the limit.
    pub(crate) fn add(&mut self, key: &[u8], value_len: usize) -> bool {
        let Self { limit, used } = self;
        used.keys += 1;
        used.key_bytes += key.len() as u64;
        used.value_bytes += value_len as u64;
        used.keys <= limit.keys && used.key_bytes <= limit.key_bytes && used.value_bytes <= limit.value_bytes
    }

    /// Returns the limit on key bytes if that was exceeded, and otherwise the one on value bytes.
    pub(crate) fn max_bytes(&self) -> u64 {
        if self.used.key_bytes > self.limit.key_bytes { self.limit.key_bytes } else { self.limit.value_bytes }
    }
}

/// Existing keys in order, with their current records.
#[derive(Default)]
struct Chunk {
    records: Vec<(Bytes, LazyRecord)>,
    /// A range that contains these and no other stored keys, if there is one.
    span: Option<KeyRange>,
    /// The key from which the next chunk starts; `None` if there is none.
    next: Option<Bytes>,
}

impl WriteSession<'_> {
    /// Deletes the keys of `range`, and returns their number. Call it [at one revision](Self::at_one_revision).
    pub(crate) fn delete_range(&mut self, range: &KeyRange) -> Result<u64, StorageError> {
        if let KeyRange::One(key) = range {
            return Ok(self.remove(key.clone())?.map_or(0, |_| 1));
        }
        let (mut next, mut count) = (Some(range.start().clone()), 0);
        while let Some(start) = next {
            let mut chunk = self.range_chunk(&KeyRange::from_bounds(start, range.end()))?;
            next = chunk.next.take();
            count += chunk.records.len() as u64;
            self.delete_chunk(chunk)?;
        }
        Ok(count)
    }

    /// Deletes all keys of the lease `id` at one revision. Returns `false`, changing nothing, if they exceed `limit`.
    ///
    /// # Errors
    /// [`StorageError`] if the storage fails. The session must then be dropped.
    pub fn delete_lease_keys(&mut self, id: i64, limit: DeleteLimit) -> Result<bool, StorageError> {
        let (mut next, mut tally) = (Some(Bytes::new()), DeleteTally::new(limit));
        while let Some(start) = next {
            let chunk = self.lease_chunk(id, &start)?;
            if !chunk.records.iter().all(|(key, record)| tally.add(key, record.value().len())) {
                return Ok(false);
            }
            next = chunk.next;
        }
        self.at_one_revision(|session| {
            let mut next = Some(Bytes::new());
            while let Some(start) = next {
                let mut chunk = session.lease_chunk(id, &start)?;
                next = chunk.next.take();
                session.op_counts().deletes += chunk.records.len();
                session.delete_chunk(chunk)?;
            }
            Ok(true)
        })
    }

    fn range_chunk(&self, keys: &KeyRange) -> Result<Chunk, StorageError> {
        let mut chunk = Chunk::default();
        let walked = self.walk(keys, None, true, &ScanBudget::unlimited(), &mut |found| {
            let key = Bytes::copy_from_slice(found.key);
            if chunk.records.len() == CHUNK_KEYS {
                chunk.next = Some(key);
                return Ok(ControlFlow::Break(()));
            }
            chunk.records.push((key, LazyRecord::new(found.header.clone(), found.value, found.author)));
            Ok(ControlFlow::Continue(()))
        });
        walked.map_err(ReadError::into_storage_error)?;
        // The spans of successive chunks touch, so the session remembers them as one.
        chunk.span = chunk.next.clone().map(|end| KeyRange::Between { start: keys.start().clone(), end });
        Ok(chunk)
    }

    fn lease_chunk(&self, id: i64, start: &Bytes) -> Result<Chunk, StorageError> {
        let mut keys = self.lease_keys_from(id, start, CHUNK_KEYS + 1)?;
        let mut chunk =
            Chunk { next: (keys.len() > CHUNK_KEYS).then(|| keys.pop()).flatten(), ..Chunk::default() };
        let Some((first, last)) = keys.first().zip(keys.last()) else { return Ok(chunk) };
        let span = KeyRange::Between { start: first.clone(), end: [last.as_ref(), &[0]].concat().into() };
        // Stepping is several times as fast as a lookup of each key.
        let mut stored =
            GapCursor::open(self.shared, CURRENT, Bounds::from_range(&span, true).scan(), None, |_| false)?;
        chunk.span = Some(span).filter(|_| keys.len() == CHUNK_KEYS);
        for key in keys {
            if stored.key().is_some_and(|other| other < &*key) {
                chunk.span = None;
            }
            advance_to(&mut stored, &key)?;
            let mut record = None;
            if let Some((_, bytes)) = stored.entry().filter(|(found, _)| *found == key) {
                record = Some(LazyRecord::decode(bytes)?);
                stored.step()?;
            }
            chunk.records.extend(self.records.get(&key).cloned().or(record).map(|record| (key, record)));
        }
        Ok(chunk)
    }

    fn delete_chunk(&mut self, Chunk { records, span, .. }: Chunk) -> Result<(), StorageError> {
        let Some(span) = span.filter(|_| self.absent.len() >= POINT_KEYS) else {
            return records.into_iter().try_for_each(|(key, record)| self.remove_record(key, &record));
        };
        let (start, end) = (span.start(), span.end().unwrap_or_default());
        let lease = records.first().map_or(0, |(_, record)| record.header().lease);
        let is_one_lease = records.iter().all(|(_, record)| record.header().lease == lease);
        for (key, record) in &records {
            if self.records.contains_key(key) {
                self.remove_record(key.clone(), record)?;
                continue;
            }
            self.log_change(ChangeKind::Delete, key, Some(record), None)?;
            if !is_one_lease && record.header().lease != 0 {
                self.batch.delete(self.families.lease_keys, &index_key(record.header().lease, key));
            }
        }
        self.batch.delete_range(self.families.current, start, &end);
        if is_one_lease && lease != 0 {
            self.batch.delete_range(
                self.families.lease_keys,
                &index_key(lease, start),
                &index_key(lease, &end),
            );
        }
        self.deleted.add(&span);
        self.gaps.current.add(&span);
        // Evicting is safe before the commit: readers then find the records in the database.
        self.shared.record_cache.update(records.into_iter().map(|(key, _)| (key, None)));
        Ok(())
    }
}
