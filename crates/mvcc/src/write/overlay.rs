//! The current keys as a write session sees them: its own changes on top of the stored records.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bytes::Bytes;
use kvorum_core::error::StorageError;
use kvorum_core::keyspace::KeySet;

use super::lookahead::Lookahead;
use crate::gaps::{GapCursor, SessionGaps};
use crate::large_values::LazyRecord;
use crate::range::{ScanItem, Visitor};
use crate::schema::{self, RecordCodec as _, corrupt_record};
use crate::shared::Shared;
use crate::view::Bounds;
use crate::{ReadError, Record, ScanBudget};

/// Maximum bytes of the records that a session caches for having read them.
const MAX_CACHED_BYTES: usize = 4 << 20;
/// Approximate memory of a key's entries in the collections of a session, beyond its own length.
pub(super) const KEY_OVERHEAD_BYTES: usize = 200;

/// The records that a session has read, written or deleted.
pub(crate) struct Overlay<'a> {
    shared: &'a Shared,
    pub(super) lookahead: Lookahead<'a>,
    /// The existing keys that were read or written, with their current records.
    pub(super) records: BTreeMap<Bytes, LazyRecord>,
    /// The keys that were deleted or found absent. They are kept apart so that scans do not step over them.
    pub(super) absent: BTreeSet<Bytes>,
    /// The ranges whose stored records are all deleted. Those that were put again since are in `records`.
    pub(crate) deleted: KeySet,
    pub(crate) gaps: SessionGaps,
    /// Keys that were created (1) or deleted (-1).
    pub(super) created: Vec<(Bytes, i64)>,
    /// Memory of the stored records that are cached in `records` and `absent`.
    pub(super) read_bytes: usize,
}

impl<'a> Overlay<'a> {
    pub(super) fn new(shared: &'a Shared) -> Self {
        Self {
            shared,
            lookahead: Lookahead::new(shared),
            records: BTreeMap::new(),
            absent: BTreeSet::new(),
            deleted: KeySet::default(),
            gaps: SessionGaps::default(),
            created: Vec::new(),
            read_bytes: 0,
        }
    }

    /// Updates the store's caches for the commit of `revision`.
    pub(super) fn update_caches(self, revision: i64) {
        let records = self.records.into_iter().map(|(key, record)| (key, Some(record)));
        self.shared.record_cache.update(records.chain(self.absent.into_iter().map(|key| (key, None))));
        self.shared.counts.record_changes(revision, &self.created);
        self.shared.counts.forget(&self.deleted, revision);
    }

    /// Returns the current record of `key` without loading a large value.
    pub(crate) fn get_lazy(&mut self, key: &[u8]) -> Result<Option<LazyRecord>, StorageError> {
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

    pub(super) fn set_record(&mut self, key: Bytes, record: Option<LazyRecord>) {
        if let Some(record) = record {
            self.absent.remove(&key);
            self.records.insert(key, record);
        } else {
            self.records.remove(&key);
            self.absent.insert(key);
        }
    }

    /// Returns whether the session has deleted the stored record of `key`, if it has one.
    pub(super) fn is_deleted(&self, key: &[u8]) -> bool {
        self.absent.contains(key) || self.deleted.contains(key)
    }

    pub(super) fn peek(&self, key: &[u8]) -> Result<Option<LazyRecord>, StorageError> {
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
        let found = self.lookahead.record(key)?;
        found.map(|bytes| LazyRecord::decode(&bytes)).transpose()
    }

    /// Scans the stored records merged with the session's changes.
    ///
    /// Only existing keys are charged to the budget. The number of tombstones, and of keys that the session
    /// has deleted, differs between replicas (I3).
    pub(super) fn walk_latest(
        &self,
        bounds: &Bounds,
        scan_budget: &ScanBudget<'_>,
        visit: Visitor<'_>,
    ) -> Result<(), ReadError> {
        let upper = bounds.end.clone().map_or(Bound::Unbounded, Bound::Excluded);
        let mut changed = self.records.range((Bound::Included(bounds.start.clone()), upper)).peekable();

        // If a deleted key is put again, its stored record is still irrelevant, so the gap remains valid.
        let gaps = Some(&self.gaps.current);
        let is_deleted = |key: &[u8]| self.is_deleted(key);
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

                // Skip the stored record that the session has replaced.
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
