//! Reads: current and historical lookups, ranges, and the change log.
//!
//! A read at revision R uses a key's latest record if that is not newer than R. Otherwise it follows the
//! [history] of replaced records back to one that is not. If there is none, the key was absent.

use std::borrow::Cow;
use std::cell::Cell;
use std::cmp::Ordering;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use kvorum_core::codec::DecodeError;
use kvorum_core::error::StorageError;
use kvorum_core::keyspace::{KeyRange, KeySet};

use crate::count_cache::{CountGuard, SPAN_KEYS, Step};
use crate::engine::{Cursor, DbView, Pinned, Scan};
use crate::gaps::{GapCursor, SessionGaps};
use crate::history::{self, ChangeRecords, ChangeRun, LaterChange};
use crate::large_values::{Entries, LazyRecord, read_record, read_value, upcoming_value};
use crate::schema::{
    self, CHANGES, CURRENT, ChangeKind, HEAD_KEY, HISTORY, Head, META, RecordCodec as _, StoredChange,
    StoredValue, VALUES, corrupt_change, corrupt_record,
};
use crate::shared::Shared;
use crate::{
    Change, Event, Extent, KeyValue, Lookup, Page, RangeQuery, ReadError, Record, RevisionEvents, ScanBudget,
    Store,
};

/// Number of entries that a cursor steps over before it seeks. A step is much cheaper, but a key can have any
/// number of versions.
const STEPS_BEFORE_SEEK: usize = 4;
/// A scan prefetches for this many keys per value that it has read since its last prefetch. That bounds the waste if it
/// stops early or skips most values.
const PREFETCH_GROWTH: u64 = 4;
/// Maximum number of keys that a scan looks ahead.
const MAX_PREFETCH_KEYS: u64 = 64;

impl Store {
    /// Returns the record of `key` at revision `at`, or at the current revision.
    ///
    /// # Errors
    /// [`ReadError::Compacted`] or [`ReadError::FutureRevision`] if `at` is not readable.
    pub fn get(&self, key: &[u8], at: Option<i64>) -> Result<Lookup, ReadError> {
        match at {
            None => Ok(self.get_latest(key)?),
            Some(at) => self.get_at(key, at),
        }
    }

    fn get_latest(&self, key: &[u8]) -> Result<Lookup, StorageError> {
        let shared = &*self.shared;
        let revision = shared.head().revision;
        let record = match shared.record_cache.get(key) {
            Some(record) => Ok(Some(record)),
            None => Self::current(shared, key),
        };
        // A record no newer than the revision published before the read is the state at that revision. An
        // error may only mean that the value was compacted concurrently, so retry with a view.
        let is_exact = match &record {
            Ok(Some(record)) => record.mod_revision <= revision,
            Ok(None) => shared.is_settled_at(revision),
            Err(StorageError::NotCached) => return Err(StorageError::NotCached),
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
        shared.check_readable(&head, at)?;
        let record = history::record_at(shared, key, at);
        // A concurrent compaction may have removed part of the chain, or the value.
        shared.check_readable(&shared.head(), at)?;
        Ok(Lookup { revision: head.revision, record: record? })
    }

    /// Reads one page of a range at a single revision.
    ///
    /// # Errors
    /// [`ReadError::Compacted`] or [`ReadError::FutureRevision`] if the revision is not readable, and
    /// [`ReadError::Stopped`] if `scan_budget` stops the read.
    pub fn range(&self, query: &RangeQuery, scan_budget: &ScanBudget<'_>) -> Result<Page, ReadError> {
        let view = View::new(&self.shared)?;
        let at = query.at.unwrap_or(view.head.revision);
        view.shared.check_readable(&view.head, at)?;
        let mut page = Page { revision: view.head.revision, at, items: Vec::new(), more: false, count: None };
        if query.count_only {
            page.count = Some(view.count(&Bounds::from_query(query), at, scan_budget)?);
            return Ok(page);
        }
        view.fill(query, scan_budget, &mut page)?;
        Ok(page)
    }

    /// Returns the changes from revision `from` on, in order, stopping at the first revision boundary after
    /// `limit` changes. Returns none if `from` has not been written yet.
    ///
    /// # Errors
    /// [`ReadError::Compacted`] if the changes at `from` have been compacted.
    pub fn changes(&self, from: i64, limit: usize) -> Result<Vec<Change>, ReadError> {
        let mut changes = Vec::new();
        View::new(&self.shared)?.visit_changes(from, limit, |change, _| {
            changes.push(change);
            ControlFlow::Continue(())
        })?;
        Ok(changes)
    }

    /// Returns the events from revision `from` on, as whole revisions in order. Stops once it has `limit`
    /// changes or `max_bytes` of keys and values, and before a revision that exceeds both that and
    /// 16 MiB, which is read as a [`LargeRevision`](crate::LargeRevision). Returns none only if the first is such a
    /// one, or `from` has not been written yet.
    ///
    /// With `keys`, changes to other keys are skipped without reading their values, and count against no limit but
    /// [`MAX_SKIPPED_CHANGES`](crate::MAX_SKIPPED_CHANGES). A revision without events is left out, unless it is the
    /// last that was read.
    ///
    /// # Errors
    /// [`ReadError::Compacted`] if the changes at `from` have been compacted.
    pub fn events(
        &self,
        from: i64,
        limit: usize,
        max_bytes: usize,
        keys: Option<&KeySet>,
    ) -> Result<Vec<RevisionEvents>, ReadError> {
        View::new(&self.shared)?.events(from, limit, max_bytes, keys)
    }

    /// Returns the state hash at `revision`.
    ///
    /// # Errors
    /// [`ReadError::Compacted`] or [`ReadError::FutureRevision`] if the revision is not readable.
    pub fn hash_at(&self, revision: i64) -> Result<u64, ReadError> {
        let shared = &*self.shared;
        let head = shared.head();
        shared.check_readable(&head, revision)?;
        if revision == head.revision {
            return Ok(head.hash);
        }
        if revision == Head::EMPTY.revision {
            return Ok(Head::EMPTY.hash);
        }

        // The hash of a revision is that of its last change.
        let mut cursor = shared.db.cursor(shared.family(CHANGES), Scan::default());
        cursor.seek_for_prev(&schema::change_key(revision, u32::MAX))?;
        let last = cursor
            .entry()
            .map(|(key, value)| Change::decode(key, value))
            .transpose()
            .map_err(corrupt_change)?
            .filter(|change| change.main == revision);

        // Check again, because a compaction may have removed the change in the meantime.
        shared.check_readable(&shared.head(), revision)?;
        last.map(|change| change.hash).ok_or_else(|| {
            ReadError::Storage(StorageError::Database {
                action: "reading a state hash",
                reason: format!("no change is stored for revision {revision}"),
            })
        })
    }
}

/// A consistent view of the whole store at a batch boundary.
pub(super) struct View<'a> {
    pub(super) shared: &'a Shared,
    pub(super) db: Arc<DbView<'a>>,
    pub(super) head: Head,
    /// The gaps known to the write session that reads through this view, if any.
    pub(super) gaps: Option<&'a SessionGaps>,
}

/// The key bounds of a scan.
#[derive(Debug, Clone)]
pub(super) struct Bounds {
    pub(super) start: Bytes,
    /// The exclusive end, or `None` if unbounded.
    pub(super) end: Option<Bytes>,
    /// Whether to bypass the block cache.
    pub(super) bypass_cache: bool,
}

impl Bounds {
    /// Returns the bounds of `keys`. Counts bypass the block cache.
    pub(super) fn from_range(keys: &KeyRange, count_only: bool) -> Self {
        Self { start: keys.start().clone(), end: keys.end(), bypass_cache: count_only }
    }

    fn from_query(query: &RangeQuery) -> Self {
        Self { start: query.start.clone(), end: query.end.clone(), bypass_cache: query.count_only }
    }

    /// Returns whether the bounds contain no key.
    pub(super) fn is_empty(&self) -> bool {
        self.end.as_ref().is_some_and(|end| *end <= self.start)
    }

    fn contains(&self, key: &[u8]) -> bool {
        self.start <= key && self.end.as_ref().is_none_or(|end| key < end)
    }

    /// Returns the scan for a column family with unescaped keys.
    pub(super) fn scan(&self) -> Scan {
        Scan {
            start: Some(self.start.to_vec()),
            end: self.end.as_ref().map(|end| end.to_vec()),
            bypass_cache: self.bypass_cache,
            max_skipped: None,
        }
    }
}

impl<'a> View<'a> {
    pub(super) fn new(shared: &'a Shared) -> Result<Self, StorageError> {
        let db = Arc::new(shared.db.view());
        let head = match db.get(shared.family(META), HEAD_KEY)? {
            Some(bytes) => Head::decode(&bytes),
            None => Err(DecodeError::Truncated { field: "revision", need: 8, have: 0 }),
        }
        .map_err(|source| StorageError::Corrupt { what: "the state's head", source })?;
        // The view may be ahead of the published head. Publish it, so that a client never learns a revision
        // that its next read rejects as a future one.
        shared.publish(head);
        Ok(Self { shared, db, head, gaps: None })
    }

    fn visit_changes(
        &self,
        from: i64,
        limit: usize,
        mut visit: impl FnMut(Change, &StoredChange<'_>) -> ControlFlow<()>,
    ) -> Result<(), ReadError> {
        let oldest = self.head.oldest();
        if from < oldest {
            return Err(ReadError::Compacted { requested: from, oldest });
        }

        let mut visited = 0;
        let mut last = None;
        let mut cursor = self.db.cursor(self.shared.family(CHANGES), Scan::default());
        cursor.seek(&schema::change_key(from, 0))?;
        while let Some((key, value)) = cursor.entry() {
            let stored = StoredChange::decode(value).map_err(corrupt_change)?;
            let change = Change::from_stored(key, &stored).map_err(corrupt_change)?;

            // Changes beyond the head are not committed yet. The limit applies only between revisions.
            let begins_revision = last != Some(change.main);
            if change.main > self.head.revision || (begins_revision && visited >= limit) {
                break;
            }
            last = Some(change.main);
            visited += 1;
            if visit(change, &stored).is_break() {
                break;
            }
            cursor.step()?;
        }
        Ok(())
    }

    /// See [`Store::events`].
    pub(super) fn events(
        &self,
        from: i64,
        limit: usize,
        max_bytes: usize,
        keys: Option<&KeySet>,
    ) -> Result<Vec<RevisionEvents>, ReadError> {
        let (run, last_scanned) = self.scan_revisions(from, limit, max_bytes, keys)?;

        // The scan cannot count the new values, so `max_bytes` is applied here, as they are loaded.
        let mut revisions: Vec<RevisionEvents> = Vec::new();
        let mut bytes = 0;
        for records in run.into_records(self)? {
            let revision = records.change.main;
            if records.change.is_bump() {
                revisions.push(RevisionEvents::new(revision, Vec::new()));
                continue;
            }
            // A watcher receives whole revisions (I9), and at least one.
            let follows_whole_revision = revisions.last().is_some_and(|last| last.revision != revision);
            if follows_whole_revision && bytes >= max_bytes {
                return Ok(revisions);
            }
            let event = self.event(&records)?;
            bytes += event.bytes();
            RevisionEvents::append(&mut revisions, revision, event);
        }

        // An empty revision lets the caller resume after the changes of other keys, instead of scanning them again.
        let last_returned = revisions.last().map(|events| events.revision);
        if let Some(revision) = last_scanned
            && last_returned < last_scanned
        {
            revisions.push(RevisionEvents::new(revision, Vec::new()));
        }
        Ok(revisions)
    }

    /// Collects the changes to `keys` for [`Self::events`], as whole revisions. Also returns the last revision that it
    /// has scanned completely, which may have none of those changes.
    fn scan_revisions(
        &self,
        from: i64,
        limit: usize,
        max_bytes: usize,
        keys: Option<&KeySet>,
    ) -> Result<(ChangeRun, Option<i64>), ReadError> {
        let max_revision_bytes = max_bytes.max(crate::MAX_EVENT_BYTES);
        let mut run = ChangeRun::default();
        let mut skipped = 0;
        let mut previous_revision = None;
        let mut revision = None;
        let mut revision_bytes = 0;
        let mut is_too_large = false;

        self.visit_changes(from, usize::MAX, |change, stored| {
            // Stop only between revisions.
            let begins_revision = revision != Some(change.main);
            if begins_revision {
                if run.len() >= limit || skipped >= crate::MAX_SKIPPED_CHANGES {
                    return ControlFlow::Break(());
                }
                previous_revision = revision;
                revision = Some(change.main);
                revision_bytes = 0;
            }

            if keys.is_some_and(|keys| !keys.contains(&change.key)) {
                skipped += 1;
                return ControlFlow::Continue(());
            }

            // A revision that does not fit in memory is left out whole, for the caller to read page by page.
            revision_bytes += stored.event_bytes();
            is_too_large = revision_bytes > max_revision_bytes;
            if is_too_large {
                run.remove_last(change.main);
                return ControlFlow::Break(());
            }

            run.push(change, stored);
            ControlFlow::Continue(())
        })?;

        let last_complete = if is_too_large { previous_revision } else { revision };
        Ok((run, last_complete))
    }

    /// Builds the event for a change from its previous and new records.
    fn event(&self, change_records: &ChangeRecords) -> Result<Event, StorageError> {
        let record = change_records.after(self)?;
        // The state before the compacted revision must not be exposed.
        let is_compacted = change_records.change.main <= self.head.compacted;
        let previous = if is_compacted { None } else { change_records.before(self)? };
        let Change { kind, key, .. } = &change_records.change;
        Ok(Event { kind: *kind, key: key.clone(), record, previous })
    }

    /// Returns the record of `key` in this view. The value may be omitted unless `wants_value` is set.
    pub(super) fn get(&self, key: &[u8], wants_value: bool) -> Result<Option<Record>, StorageError> {
        let found = self.db.get(self.shared.family(CURRENT), key)?;
        let Some(record) = found.map(|bytes| LazyRecord::decode(&bytes)).transpose()? else {
            return Ok(None);
        };
        Ok(Some(if wants_value { record.load(self, key)? } else { record.header().clone() }))
    }

    /// Reads the keys of `query` into `page`. On error, `page` keeps the keys read so far.
    pub(super) fn fill(
        &self,
        query: &RangeQuery,
        scan_budget: &ScanBudget<'_>,
        page: &mut Page,
    ) -> Result<(), ReadError> {
        let mut remaining_bytes = query.max_bytes;
        let mut bounds = Bounds::from_query(query);
        let values = ScanValues::new(self, &bounds, page.at);
        loop {
            let mut resume_at = None;
            self.walk(&bounds, page.at, scan_budget, |key, stored| {
                let (header, value) = Record::decode(stored).map_err(corrupt_record)?;
                let prefix = query.separator.as_ref().and_then(|separator| separator.common_prefix(key));
                let value =
                    if query.keys_only || prefix.is_some() { StoredValue::Inline(&[]) } else { value };

                // A page takes its first item whatever its size.
                let size = key.len() + value.len();
                if page.items.len() >= query.limit || (size > remaining_bytes && !page.items.is_empty()) {
                    page.more = true;
                    return Ok(ControlFlow::Break(()));
                }
                remaining_bytes = remaining_bytes.saturating_sub(size);

                let record = Record { value: read_value(&values, key, &header, value)?, ..header };
                let key = Bytes::copy_from_slice(prefix.unwrap_or(key));
                resume_at = prefix.and_then(|_| KeyRange::prefix(key.clone()).end());
                page.items.push(KeyValue { key, record });
                Ok(if prefix.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
            })?;

            // A common prefix stands for all its keys, so the scan resumes after them.
            let Some(start) = resume_at else { return Ok(()) };
            bounds.start = start;
        }
    }

    /// Visits the keys in `bounds` at revision `at` with their encoded records, in order, within
    /// `scan_budget`.
    pub(super) fn walk(
        &self,
        bounds: &Bounds,
        at: i64,
        scan_budget: &ScanBudget<'_>,
        visit: impl FnMut(&[u8], &[u8]) -> Result<ControlFlow<()>, StorageError>,
    ) -> Result<(), ReadError> {
        if bounds.is_empty() {
            return Ok(());
        }
        if at == self.head.revision {
            self.walk_latest(bounds, scan_budget, visit)
        } else {
            self.walk_at(bounds, at, scan_budget, visit)
        }
    }

    fn walk_latest(
        &self,
        bounds: &Bounds,
        scan_budget: &ScanBudget<'_>,
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<ControlFlow<()>, StorageError>,
    ) -> Result<(), ReadError> {
        let mut current = self.current(bounds)?;
        while let Some((key, stored)) = current.entry() {
            scan_budget.count(entry_bytes((key, stored)))?;
            if visit(key, stored)?.is_break() {
                break;
            }
            current.step()?;
        }
        Ok(())
    }

    /// Counts the keys in `bounds` at revision `at`, within `scan_budget`.
    pub(super) fn count(
        &self,
        bounds: &Bounds,
        at: i64,
        scan_budget: &ScanBudget<'_>,
    ) -> Result<u64, ReadError> {
        if at == self.head.revision || bounds.is_empty() {
            return self.count_spans(bounds, at, scan_budget);
        }
        let count = match self.shared.counts.enclosing(bounds, at) {
            Some((start, keys)) => {
                let before = Bounds { start, end: Some(bounds.start.clone()), ..bounds.clone() };
                keys.saturating_sub(self.count_spans(&before, at, scan_budget)?)
            }
            None => self.count_from_head(bounds, at, scan_budget)?,
        };
        self.shared.counts.insert_past(bounds, at, count);
        Ok(count)
    }

    /// Counts the keys at the past revision `at` by counting them at the head, which is cached for the next count, and
    /// undoing the changes since. If that takes more work than recounting the changed spans, it does that instead.
    fn count_from_head(
        &self,
        bounds: &Bounds,
        at: i64,
        scan_budget: &ScanBudget<'_>,
    ) -> Result<u64, ReadError> {
        let at_head = self.count_spans(bounds, self.head.revision, scan_budget)?;
        let to_recount = at_head.saturating_sub(self.shared.counts.cached_keys(bounds, at));
        match self.growth_since(bounds, at, to_recount, scan_budget)? {
            Some(growth) => Ok(at_head.saturating_add_signed(-growth)),
            None => self.count_spans(bounds, at, scan_budget),
        }
    }

    /// Returns the number of keys in `bounds` that were created after `at`, less those that were deleted. Returns
    /// `None` if the store has had more than `max_changes` changes since.
    fn growth_since(
        &self,
        bounds: &Bounds,
        at: i64,
        max_changes: u64,
        scan_budget: &ScanBudget<'_>,
    ) -> Result<Option<i64>, ReadError> {
        if self.head.revision.abs_diff(at) > max_changes {
            return Ok(None);
        }
        // Changes above the head belong to a large deletion that is not committed yet.
        let end = schema::change_key(self.head.revision + 1, 0).to_vec();
        let scan = Scan { end: Some(end), bypass_cache: true, ..Scan::default() };
        let mut changes = self.db.cursor(self.shared.family(CHANGES), scan);
        changes.seek(&schema::change_key(at + 1, 0))?;
        let mut growth = 0;
        for _ in 0..=max_changes {
            let Some((_, encoded)) = changes.entry() else { return Ok(Some(growth)) };
            scan_budget.count(encoded.len())?;
            let change = StoredChange::decode(encoded).map_err(corrupt_change)?;
            if bounds.contains(change.key) {
                let existed = change.replaced.is_some();
                let exists = change.kind == ChangeKind::Put;
                growth += i64::from(exists) - i64::from(existed);
            }
            changes.step()?;
        }
        Ok(None)
    }

    /// Adds up the cached spans that are valid at `at`, and counts the keys between them.
    fn count_spans(&self, bounds: &Bounds, at: i64, scan_budget: &ScanBudget<'_>) -> Result<u64, ReadError> {
        let counting = self.shared.counts.begin();
        let mut remaining = bounds.clone();
        let mut count = 0;
        while !remaining.is_empty() {
            let next = match counting.next(&remaining, at) {
                Step::Cached(keys, next) => {
                    count += keys;
                    Some(next)
                }
                Step::Uncached(next) => {
                    let span =
                        Bounds { end: next.clone().or_else(|| remaining.end.clone()), ..remaining.clone() };
                    count += if at == self.head.revision {
                        self.count_latest(&span, next.as_ref(), &counting, scan_budget)?
                    } else {
                        self.count_at(&span, at, scan_budget)?
                    };
                    next
                }
            };
            let Some(next) = next else { break };
            remaining.start = next;
        }
        Ok(count)
    }

    /// Counts current keys without decoding them, and caches the result. `next` is the start of the next
    /// cached span.
    fn count_latest(
        &self,
        bounds: &Bounds,
        next: Option<&Bytes>,
        counting: &CountGuard<'_>,
        scan_budget: &ScanBudget<'_>,
    ) -> Result<u64, ReadError> {
        let mut current = self.db.cursor(self.shared.family(CURRENT), bounds.scan());
        current.first()?;
        let mut start = bounds.start.clone();
        let mut count = 0;
        loop {
            let keys = current.skip(SPAN_KEYS)?;
            count += keys;
            let end = current.key().map(Bytes::copy_from_slice);
            if let Some(end) = end.as_ref().or(next) {
                counting.insert(start, end.clone(), keys, self.head.revision);
            }
            let Some(end) = end else { return Ok(count) };
            scan_budget.count_keys(keys)?;
            start = end;
        }
    }

    fn count_at(&self, bounds: &Bounds, at: i64, scan_budget: &ScanBudget<'_>) -> Result<u64, ReadError> {
        let mut count = 0;
        self.walk_at(bounds, at, scan_budget, |_, _| {
            count += 1;
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(count)
    }

    /// Scans a historical revision by merging the current keys with the history index.
    fn walk_at(
        &self,
        bounds: &Bounds,
        at: i64,
        scan_budget: &ScanBudget<'_>,
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<ControlFlow<()>, StorageError>,
    ) -> Result<(), ReadError> {
        let mut current = self.current(bounds)?;
        let mut history = self.history(bounds)?;
        // The key at which `history` stands, and a position in the history index. Both buffers are reused.
        let mut indexed_key = Vec::new();
        let mut seek_key = Vec::new();
        loop {
            // A key may be in either or both. A deleted key is only in the index, and a key without an indexed change
            // is only among the current ones.
            let order = match (history.key(), current.key()) {
                (None, None) => return Ok(()),
                (None, Some(_)) => Ordering::Greater,
                (Some(entry_key), current_key) => {
                    schema::split_history_key(entry_key, &mut indexed_key).map_err(corrupt_history_key)?;
                    current_key.map_or(Ordering::Less, |current_key| indexed_key.as_slice().cmp(current_key))
                }
            };
            let is_indexed = order.is_le();
            let is_current = order.is_ge();

            let indexed_change = if is_indexed {
                first_change_after(&mut history, &indexed_key, at, &mut seek_key)?
            } else {
                None
            };
            let (key, latest) = match current.entry() {
                Some((key, latest)) if is_current => (key, Some(latest)),
                Some(_) | None => (indexed_key.as_slice(), None),
            };
            let found = self.version_at(key, latest, indexed_change, at, scan_budget)?;

            // A key that was absent at `at` has cost a read too.
            let read = found.as_deref().or(latest);
            scan_budget.count(key.len() + read.map_or(0, schema::size_with_value))?;
            if let Some(stored) = found
                && visit(key, &stored)?.is_break()
            {
                return Ok(());
            }

            if is_indexed {
                seek_key.clear();
                schema::escape_key_end(&mut seek_key, &indexed_key);
                advance_to(&mut history, &seek_key)?;
            }
            if is_current {
                current.step()?;
            }
        }
    }

    /// Returns the encoded record of `key` at revision `at`, given its `latest` one and its first indexed change after `at`.
    fn version_at<'r>(
        &self,
        key: &[u8],
        latest: Option<&'r [u8]>,
        indexed_change: Option<LaterChange>,
        at: i64,
        scan_budget: &ScanBudget<'_>,
    ) -> Result<Option<Cow<'r, [u8]>>, ReadError> {
        let mut latest_change = None;
        if let Some(stored) = latest {
            let (record, _) = Record::decode(stored).map_err(corrupt_record)?;
            if record.mod_revision <= at {
                return Ok(Some(Cow::Borrowed(stored)));
            }
            latest_change = LaterChange::from_record(&record, at);
        }
        // The indexed change is not later than the latest, so its chain is shorter, and crosses no deletion.
        let (found, lookups) = history::follow_chain(self, key, at, indexed_change.or(latest_change))?;
        scan_budget.count_keys(lookups)?;
        Ok(found.map(Cow::Owned))
    }

    fn current(&self, bounds: &Bounds) -> Result<GapCursor<'_, impl Fn(&[u8]) -> bool>, StorageError> {
        GapCursor::open(self, CURRENT, bounds.scan(), self.gaps.map(|gaps| &gaps.committed), |_| false)
    }

    fn history(&self, bounds: &Bounds) -> Result<GapCursor<'_, impl Fn(&[u8]) -> bool>, StorageError> {
        let bound = |key: &Bytes| {
            let mut out = Vec::new();
            schema::escape_key(&mut out, key);
            out
        };
        let scan =
            Scan { start: Some(bound(&bounds.start)), end: bounds.end.as_ref().map(bound), ..bounds.scan() };
        // Compacted entries are reclaimed at different times on each replica, so a write session must not
        // count them (I3). The revision is the big-endian end of the key.
        let oldest = self.head.oldest().to_be_bytes();
        let is_compacted = move |key: &[u8]| key.last_chunk().is_some_and(|revision| *revision <= oldest);
        GapCursor::open(self, HISTORY, scan, self.gaps.map(|gaps| &gaps.history), is_compacted)
    }
}

impl Entries for View<'_> {
    fn entry(&self, family: &'static str, key: &[u8]) -> Result<Option<Pinned<'_>>, StorageError> {
        self.db.get(self.shared.family(family), key)
    }

    fn sorted_entries(
        &self,
        family: &'static str,
        keys: &[&[u8]],
    ) -> Result<Vec<Option<Pinned<'_>>>, StorageError> {
        self.db.get_sorted(self.shared.family(family), keys)
    }

    fn cursor(&self, family: &'static str, scan: Scan) -> Cursor<'_> {
        self.db.cursor(self.shared.family(family), scan)
    }
}

/// The source of a scan's large values, which [prefetches](crate::prefetch) those of the next keys.
pub(super) struct ScanValues<'v, 'a> {
    view: &'v View<'a>,
    end: Option<Bytes>,
    at: i64,
    reads_since_prefetch: Cell<u64>,
}

impl<'v, 'a> ScanValues<'v, 'a> {
    /// Creates the source for a scan of `bounds` at revision `at`.
    pub(super) fn new(view: &'v View<'a>, bounds: &Bounds, at: i64) -> Self {
        Self { view, end: bounds.end.clone(), at, reads_since_prefetch: Cell::new(0) }
    }

    fn prefetch_after(&self, key: &[u8]) {
        let keys = (PREFETCH_GROWTH * self.reads_since_prefetch.take()).min(MAX_PREFETCH_KEYS);
        // A scan of a write session records what it passes, which must not depend on the cache (I3).
        if self.view.gaps.is_some() {
            return;
        }
        let Shared { db, scan_prefetcher, .. } = self.view.shared;
        let rest = Bounds { start: [key, &[0]].concat().into(), end: self.end.clone(), bypass_cache: false };
        let window = ScanBudget::fixed(Extent { keys, bytes: scan_prefetcher.window_bytes as u64 });
        let mut upcoming = Vec::new();
        // The budget ends this walk. The scan itself meets any other error, if it gets that far.
        let _ = self.view.walk(&rest, self.at, &window, |key, stored| {
            upcoming.extend(upcoming_value(key, stored));
            Ok(ControlFlow::Continue(()))
        });
        scan_prefetcher.prefetch(db, VALUES, upcoming);
    }
}

impl Entries for ScanValues<'_, '_> {
    fn entry(&self, family: &'static str, key: &[u8]) -> Result<Option<Pinned<'_>>, StorageError> {
        debug_assert_eq!(family, VALUES);
        let prefetch = || self.prefetch_after(schema::key_of_value(key));
        self.reads_since_prefetch.update(|reads| reads + 1);
        self.view.shared.scan_prefetcher.look_up(|| self.view.entry(family, key), prefetch)
    }

    fn cursor(&self, family: &'static str, scan: Scan) -> Cursor<'_> {
        self.view.cursor(family, scan)
    }
}

type Entry<'a> = (&'a [u8], &'a [u8]);

/// The accounted size of an entry, whether its value is inline or stored separately.
fn entry_bytes((key, stored): Entry<'_>) -> usize {
    key.len() + schema::size_with_value(stored)
}

/// Advances `history` to the first indexed change of `key` after revision `at`, and returns it if there is one.
/// `scratch` is overwritten.
fn first_change_after(
    history: &mut GapCursor<'_, impl Fn(&[u8]) -> bool>,
    key: &[u8],
    at: i64,
    scratch: &mut Vec<u8>,
) -> Result<Option<LaterChange>, StorageError> {
    scratch.clear();
    schema::history_key(scratch, key, at + 1);
    advance_to(history, scratch)?;

    let Some((entry_key, encoded_sub)) = history.entry() else { return Ok(None) };
    scratch.clear();
    schema::escape_key_end(scratch, key);
    let is_of_later_key = entry_key >= scratch.as_slice();
    if is_of_later_key {
        return Ok(None);
    }
    let revision = schema::split_history_key(entry_key, scratch).map_err(corrupt_history_key)?;
    LaterChange::from_index(revision, encoded_sub).map(Some)
}

/// Advances to the first entry at or after `key`.
pub(super) fn advance_to(
    cursor: &mut GapCursor<'_, impl Fn(&[u8]) -> bool>,
    key: &[u8],
) -> Result<(), StorageError> {
    for _ in 0..STEPS_BEFORE_SEEK {
        if cursor.key().is_none_or(|here| here >= key) {
            return Ok(());
        }
        cursor.step()?;
    }
    if cursor.key().is_some_and(|here| here < key) { cursor.seek(key) } else { Ok(()) }
}

fn corrupt_history_key(source: DecodeError) -> StorageError {
    StorageError::Corrupt { what: "a superseded record's key", source }
}
