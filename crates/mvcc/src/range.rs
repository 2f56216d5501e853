//! Range reads and compares with etcd's semantics, over either a view of the store or an uncommitted write
//! session.

use std::cmp::Ordering;
use std::ops::ControlFlow;

use bytes::Bytes;
use kvorum_core::command::{Compare, Op, OpOutcome, Relation, Target, Txn, TxnOutcome};
use kvorum_core::error::StorageError;
use kvorum_core::keyspace::{KeyRange, RangeRequest, RangeResult, Sort, SortBy};
use kvorum_core::memory_budget::{Reservation, ResponseReservation, UNCOUNTED_RESPONSE_BYTES};
use kvorum_core::mutants::Mutant;

use crate::large_values::{Entries, read_value};
use crate::last_keys::{self, LastKeys};
use crate::schema::{RecordCodec as _, StoredValue, corrupt_record};
use crate::view::{Bounds, ScanValues, View};
use crate::{KeyValue, ReadError, Record, ScanBudget, Store};

/// An item visited by a scan: a key, its record header and its stored value.
pub(super) struct ScanItem<'a> {
    pub(super) key: &'a [u8],
    /// The record without its value.
    pub(super) header: Record,
    pub(super) value: StoredValue<'a>,
    /// The encoded author. Only a write session's scan of the latest state provides it.
    pub(super) author: &'a [u8],
    /// The source for values that are stored separately.
    pub(super) entries: &'a dyn Entries,
}

impl ScanItem<'_> {
    /// Reads the value. For a separately stored value, this is the most expensive part of the visit.
    fn read_value(&self) -> Result<Bytes, StorageError> {
        read_value(self.entries, self.key, &self.header, self.value)
    }

    pub(super) fn to_item(&self, keys_only: bool) -> Result<KeyValue, StorageError> {
        let value = if keys_only { Bytes::new() } else { self.read_value()? };
        let record = Record { value, ..self.header.clone() };
        Ok(KeyValue { key: Bytes::copy_from_slice(self.key), record })
    }
}

pub(super) type Visitor<'v> = &'v mut dyn FnMut(&ScanItem<'_>) -> Result<ControlFlow<()>, StorageError>;

/// A source of records.
pub(super) trait Source {
    /// Returns the current record of `key`. The value may be omitted unless `wants_value` is set.
    fn point(&mut self, key: &[u8], wants_value: bool) -> Result<Option<Record>, StorageError>;

    /// Visits the records of `keys` in key order, at revision `at` or the current one, within `scan_budget`.
    fn walk(
        &self,
        keys: &KeyRange,
        at: Option<i64>,
        count_only: bool,
        scan_budget: &ScanBudget<'_>,
        visit: Visitor<'_>,
    ) -> Result<(), ReadError>;

    /// Returns the number of keys that `walk` would visit.
    fn count(
        &self,
        keys: &KeyRange,
        at: Option<i64>,
        scan_budget: &ScanBudget<'_>,
    ) -> Result<u64, ReadError> {
        let mut count = 0;
        self.walk(keys, at, true, scan_budget, &mut |_| {
            count += 1;
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(count)
    }

    /// Returns the end of the range of `request`, if the rest need not be read. A write session reads all of it, because what
    /// a command visits and buffers decides whether it is rejected (I3).
    fn last_keys(&self, _: &RangeRequest, _: &ScanBudget<'_>) -> Result<Option<LastKeys>, ReadError> {
        Ok(None)
    }
}

impl Source for View<'_> {
    fn point(&mut self, key: &[u8], wants_value: bool) -> Result<Option<Record>, StorageError> {
        self.get(key, wants_value)
    }

    fn walk(
        &self,
        keys: &KeyRange,
        at: Option<i64>,
        count_only: bool,
        scan_budget: &ScanBudget<'_>,
        visit: Visitor<'_>,
    ) -> Result<(), ReadError> {
        let at = match at {
            Some(at) if !Mutant::IgnoreRevision.is_active() => at,
            Some(_) | None => self.head.revision,
        };
        let bounds = Bounds::from_range(keys, count_only);
        let values = ScanValues::new(self, &bounds, at);
        View::walk(self, &bounds, at, scan_budget, |key, stored| {
            let (header, value) = Record::decode(stored).map_err(corrupt_record)?;
            visit(&ScanItem { key, header, value, author: &[], entries: &values })
        })
    }

    fn count(
        &self,
        keys: &KeyRange,
        at: Option<i64>,
        scan_budget: &ScanBudget<'_>,
    ) -> Result<u64, ReadError> {
        if Mutant::ShortCount.is_active() {
            return Ok(0);
        }
        View::count(self, &Bounds::from_range(keys, true), at.unwrap_or(self.head.revision), scan_budget)
    }

    fn last_keys(
        &self,
        request: &RangeRequest,
        scan_budget: &ScanBudget<'_>,
    ) -> Result<Option<LastKeys>, ReadError> {
        let count_range = || Source::count(self, &request.keys, request.at, scan_budget);
        last_keys::narrow(self, request, scan_budget, count_range)
    }
}

/// Increment in which a growing response reserves memory.
const RESERVATION_STEP: usize = 256 << 10;

/// The size budget shared by all parts of one response.
#[derive(Debug)]
pub struct ResponseBudget {
    max: usize,
    used: usize,
    /// Peak usage, including items that were later discarded.
    peak: usize,
    /// The reservation in the node's memory budget, if this response is tracked there.
    reservation: Option<Reservation>,
    /// Bytes that are reserved beyond `used`.
    extra: usize,
    /// The size to which the reservation could not grow, if any.
    denied: Option<usize>,
}

impl ResponseBudget {
    /// Creates a budget of `max` bytes.
    pub fn new(max: usize) -> Self {
        Self { max, used: 0, peak: 0, reservation: None, extra: 0, denied: None }
    }

    /// Creates a budget of `max` bytes that also grows `reservation` to its usage. Do not use it when
    /// applying commands: in-flight memory differs between replicas.
    pub fn tracked(max: usize, reservation: Reservation) -> Self {
        Self { reservation: Some(reservation), ..Self::new(max) }
    }

    /// Forgets all charges, for a read that starts over. The reservation is kept.
    pub fn restart(&mut self) {
        *self = Self { reservation: self.reservation.take(), ..Self::new(self.max) };
    }

    /// Also reserves `percent` of the usage so far, for an encoded copy of the response. That does not count against
    /// the limit.
    pub fn reserve_copy(&mut self, percent: usize) {
        self.extra = self.used.saturating_mul(percent) / 100;
        self.set_used(self.used);
    }

    /// Converts the budget into the finished response's reservation.
    pub fn into_reservation(self) -> ResponseReservation {
        let Some(mut reservation) = self.reservation else { return ResponseReservation::default() };
        let bytes = self.used + self.extra;
        reservation.shrink_to(if bytes > UNCOUNTED_RESPONSE_BYTES { bytes } else { 0 });
        reservation.into()
    }

    /// Returns the peak usage in bytes.
    pub fn peak(&self) -> usize {
        self.peak
    }

    /// Returns the size of the reservation that the node's memory budget denied, if it did.
    pub fn denied_bytes(&self) -> Option<usize> {
        self.denied
    }

    /// Returns whether the budget ran out, so that the response is incomplete.
    pub fn is_exhausted(&self) -> bool {
        self.denied.is_some() || self.used_more_than(self.max)
    }

    /// Returns whether usage ever exceeded `bytes`. The result is independent of the limit, provided that the
    /// limit is at least `bytes`.
    pub fn used_more_than(&self, bytes: usize) -> bool {
        self.peak > bytes
    }

    /// Charges the budget for `item`, and returns whether it fit. After one failure, all later charges fail
    /// too.
    pub(super) fn take(&mut self, item: &KeyValue) -> bool {
        self.take_bytes(size(item))
    }

    /// Charges the budget for `bytes`, and returns whether they fit.
    pub fn take_bytes(&mut self, bytes: usize) -> bool {
        if !self.is_exhausted() {
            self.set_used(self.used + bytes);
        }
        !self.is_exhausted()
    }

    fn set_used(&mut self, bytes: usize) {
        self.used = bytes;
        self.peak = self.peak.max(bytes);
        let bytes = bytes + self.extra;
        if let Some(reservation) = &mut self.reservation
            && bytes > UNCOUNTED_RESPONSE_BYTES.max(reservation.bytes())
        {
            let more = bytes - reservation.bytes();
            if !reservation.grow_in_order(more.max(RESERVATION_STEP)) && !reservation.grow_in_order(more) {
                self.denied = self.denied.max(Some(bytes));
            }
        }
    }
}

/// Reads a range. If the response budget runs out, the result is marked as truncated.
pub(super) fn read_range(
    source: &mut impl Source,
    request: &RangeRequest,
    response_budget: &mut ResponseBudget,
    scan_budget: &ScanBudget<'_>,
) -> Result<RangeResult, ReadError> {
    if response_budget.is_exhausted() {
        return Ok(RangeResult { truncated: true, ..RangeResult::default() });
    }

    // One key at the current revision needs no cursor.
    if let (KeyRange::One(key), None) = (&request.keys, request.at) {
        let wants_value = !request.count_only && !request.keys_only;
        let record = source.point(key, wants_value)?;
        scan_budget.count(key.len() + record.as_ref().map_or(0, |record| record.value.len()))?;
        return Ok(read_one(record, key, request, response_budget));
    }

    let mut result = RangeResult::default();
    if request.count_only {
        result.count = source.count(&request.keys, request.at, scan_budget)?;
        return Ok(result);
    }

    let last = source.last_keys(request, scan_budget)?;
    let keys = last.as_ref().map_or(&request.keys, |last| &last.keys);
    let mut collector = RangeCollector::new(request, response_budget);
    // The rest of the range, whose keys only need to be counted.
    let mut rest = None;
    source.walk(keys, request.at, false, scan_budget, &mut |found| {
        result.count += 1;
        if request.revisions.matches(found.header.create_revision, found.header.mod_revision) {
            collector.take(found)?;
        }
        if collector.is_complete() {
            rest = Some(request.keys.after(found.key));
        }
        let is_done = rest.is_some() || collector.response_budget.is_exhausted();
        Ok(if is_done { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    })?;
    (result.items, result.more, result.truncated) = collector.finish();

    // The count includes the keys beyond the limit.
    if let Some(last) = last {
        result.count = last.whole_count;
    } else if let Some(rest) = rest
        && !result.truncated
    {
        result.count += source.count(&rest, request.at, scan_budget)?;
    }
    Ok(result)
}

fn read_one(
    record: Option<Record>,
    key: &Bytes,
    request: &RangeRequest,
    response_budget: &mut ResponseBudget,
) -> RangeResult {
    let Some(record) = record else { return RangeResult::default() };
    let mut result = RangeResult { count: 1, ..RangeResult::default() };
    if request.count_only || !request.revisions.matches(record.create_revision, record.mod_revision) {
        return result;
    }
    if request.limit == Some(0) {
        result.more = true;
        return result;
    }
    let value = if request.keys_only { Bytes::new() } else { record.value.clone() };
    let item = KeyValue { key: key.clone(), record: Record { value, ..record } };
    result.items.extend(response_budget.take(&item).then_some(item));
    result.truncated = response_budget.is_exhausted();
    result
}

/// Collects a range's items. With a limit, it buffers about twice the limit at most, however long the range
/// is.
struct RangeCollector<'r> {
    request: &'r RangeRequest,
    items: Vec<KeyValue>,
    matched: usize,
    bytes: usize,
    response_budget: &'r mut ResponseBudget,
    /// Budget already used by other parts of the response.
    used_before: usize,
}

impl<'r> RangeCollector<'r> {
    fn new(request: &'r RangeRequest, response_budget: &'r mut ResponseBudget) -> Self {
        let used_before = response_budget.used;
        Self { request, items: Vec::new(), matched: 0, bytes: 0, response_budget, used_before }
    }

    fn limit(&self) -> usize {
        self.request.limit.map_or(usize::MAX, |limit| usize::try_from(limit).unwrap_or(usize::MAX))
    }

    /// Returns the number of items after which no further item can affect the result.
    fn needed_items(&self) -> usize {
        match self.request.sort {
            None => self.limit(),
            Some(sort) if sort.first_only => self.limit().saturating_add(1),
            Some(_) => usize::MAX,
        }
    }

    /// Returns whether all items are collected and more are known to exist.
    fn is_complete(&self) -> bool {
        self.matched > self.limit() && self.items.len() >= self.needed_items()
    }

    fn take(&mut self, found: &ScanItem<'_>) -> Result<(), StorageError> {
        self.matched += 1;
        let limit = self.limit();
        if self.items.len() >= self.needed_items() {
            return Ok(());
        }
        // Sorting by value needs the values even in a keys-only read.
        let by_value = self.request.sort.is_some_and(|sort| sort.by == SortBy::Value);
        let item = found.to_item(self.request.keys_only && !by_value)?;
        self.bytes += size(&item);
        self.items.push(item);
        if self.items.len() / 2 > limit {
            self.sort_and_truncate(limit);
        }
        self.response_budget.set_used(self.used_before + self.bytes);
        Ok(())
    }

    fn sort_and_truncate(&mut self, limit: usize) {
        if let Some(sort) = self.request.sort {
            // A stable sort keeps ties in key order.
            self.items.sort_by(|a, b| order(sort, a, b));
        }
        self.items.truncate(limit);
        self.recompute_size();
    }

    fn recompute_size(&mut self) {
        self.bytes = self.items.iter().map(size).sum();
    }

    fn finish(mut self) -> (Vec<KeyValue>, bool, bool) {
        let limit = self.limit();
        self.sort_and_truncate(limit);
        if self.request.keys_only {
            for item in &mut self.items {
                item.record.value = Bytes::new();
            }
            self.recompute_size();
        }
        self.response_budget.set_used(self.used_before + self.bytes);
        (self.items, self.matched > limit, self.response_budget.is_exhausted())
    }
}

/// Fixed overhead charged per response item. It is not `size_of`, because all replicas must reject the same
/// transactions.
pub(super) const ITEM_BYTES: usize = 96;

pub(super) fn size(item: &KeyValue) -> usize {
    item.key.len() + item.record.value.len() + ITEM_BYTES
}

fn order(sort: Sort, a: &KeyValue, b: &KeyValue) -> Ordering {
    let ascending = match sort.by {
        SortBy::Key => a.key.cmp(&b.key),
        SortBy::Version => a.record.version.cmp(&b.record.version),
        SortBy::CreateRevision => a.record.create_revision.cmp(&b.record.create_revision),
        SortBy::ModRevision => a.record.mod_revision.cmp(&b.record.mod_revision),
        SortBy::Value => a.record.value.cmp(&b.record.value),
    };
    if sort.descending { ascending.reverse() } else { ascending }
}

/// Returns whether every key in the compare's range satisfies it. An empty range is compared as one absent
/// key, which fails any value comparison.
pub(super) fn eval_compare(
    source: &mut impl Source,
    compare: &Compare,
    scan_budget: &ScanBudget<'_>,
) -> Result<bool, ReadError> {
    if let KeyRange::One(key) = &compare.keys {
        let wants_value = matches!(compare.target, Target::Value(_));
        let record = source.point(key, wants_value)?;
        // A value that was not requested may be present or not, depending on the replica's caches.
        let value = if wants_value && let Some(record) = &record { record.value.len() } else { 0 };
        scan_budget.count(key.len() + value)?;
        return Ok(match record {
            Some(record) => record_matches(compare, &record, &record.value),
            None => absent_key_matches(compare),
        });
    }

    let mut is_empty = true;
    let mut all_match = true;
    source.walk(&compare.keys, None, false, scan_budget, &mut |found| {
        is_empty = false;
        let value = match compare.target {
            Target::Value(_) => found.read_value()?,
            Target::Version(_) | Target::CreateRevision(_) | Target::ModRevision(_) | Target::Lease(_) => {
                Bytes::new()
            }
        };
        all_match = record_matches(compare, &found.header, &value);
        Ok(if all_match { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
    })?;
    Ok(if is_empty { absent_key_matches(compare) } else { all_match })
}

fn absent_key_matches(compare: &Compare) -> bool {
    let absent = Record { value: Bytes::new(), create_revision: 0, mod_revision: 0, version: 0, lease: 0 };
    !matches!(compare.target, Target::Value(_)) && record_matches(compare, &absent, &[])
}

fn record_matches(compare: &Compare, record: &Record, value: &[u8]) -> bool {
    let order = match &compare.target {
        Target::Version(given) => record.version.cmp(given),
        Target::CreateRevision(given) => record.create_revision.cmp(given),
        Target::ModRevision(given) => record.mod_revision.cmp(given),
        Target::Lease(given) => record.lease.cmp(given),
        Target::Value(given) => value.cmp(given),
    };
    match compare.relation {
        Relation::Equal => order.is_eq(),
        Relation::NotEqual => order.is_ne(),
        Relation::Greater => order.is_gt(),
        Relation::Less => order.is_lt(),
    }
}

impl Store {
    /// Reads a range, and returns the store's revision with the result. If `response_budget` runs out, the
    /// result is marked as truncated.
    ///
    /// # Errors
    /// [`ReadError::Compacted`] or [`ReadError::FutureRevision`] if the revision is not readable, and
    /// [`ReadError::Stopped`] if `scan_budget` stops the read.
    pub fn read(
        &self,
        request: &RangeRequest,
        response_budget: &mut ResponseBudget,
        scan_budget: &ScanBudget<'_>,
    ) -> Result<(i64, RangeResult), ReadError> {
        if let KeyRange::One(key) = &request.keys {
            let lookup = self.get(key, request.at)?;
            return Ok((lookup.revision, read_one(lookup.record, key, request, response_budget)));
        }
        let mut view = View::new(&self.shared)?;
        if let Some(at) = request.at {
            view.shared.check_readable(&view.head, at)?;
        }
        let result = read_range(&mut view, request, response_budget, scan_budget)?;
        Ok((view.head.revision, result))
    }

    /// Runs a read-only transaction at a single revision. If `response_budget` runs out, the affected ranges
    /// are marked as truncated.
    ///
    /// # Errors
    /// [`ReadError::Compacted`] or [`ReadError::FutureRevision`] if a range's revision is not readable, and
    /// [`ReadError::Stopped`] if `scan_budget` stops the read.
    ///
    /// # Panics
    /// If the transaction is not read-only.
    pub fn read_txn(
        &self,
        txn: &Txn,
        response_budget: &mut ResponseBudget,
        scan_budget: &ScanBudget<'_>,
    ) -> Result<(i64, TxnOutcome), ReadError> {
        assert!(txn.is_read_only(), "only read-only transactions are run without consensus");
        let mut view = View::new(&self.shared)?;
        let outcome = read_txn(&mut view, txn, scan_budget, &mut |view, request| {
            read_range(view, request, response_budget, scan_budget)
        })?;
        Ok((view.head.revision, outcome))
    }
}

/// Runs a read-only transaction, whose ranges `read` executes.
pub(super) fn read_txn(
    view: &mut View<'_>,
    txn: &Txn,
    scan_budget: &ScanBudget<'_>,
    read: &mut impl FnMut(&mut View<'_>, &RangeRequest) -> Result<RangeResult, ReadError>,
) -> Result<TxnOutcome, ReadError> {
    let mut succeeded = true;
    for compare in &txn.compares {
        scan_budget.begin_range(&compare.keys)?;
        succeeded = succeeded && eval_compare(view, compare, scan_budget)?;
    }

    let ops = if succeeded { &txn.success } else { &txn.failure };
    let mut responses = Vec::with_capacity(ops.len());
    for op in ops {
        responses.push(match op {
            Op::Range(request) => {
                if let Some(at) = request.at {
                    view.shared.check_readable(&view.head, at)?;
                }
                scan_budget.begin_range(&request.keys)?;
                let found = read(view, request)?;
                OpOutcome::Range { revision: view.head.revision, found }
            }
            Op::Txn(txn) => OpOutcome::Txn(read_txn(view, txn, scan_budget, read)?),
            Op::Put(_) | Op::Delete(_) => unreachable!("a read-only transaction has no such operation"),
        });
    }
    Ok(TxnOutcome { succeeded, responses, ..TxnOutcome::default() })
}
