//! Transactions: evaluate the compares, choose a branch, and execute it at one revision.
//!
//! All compares, including nested ones, are evaluated first. The chosen branches are then validated, and only
//! then is anything changed. A transaction blocks all other writes, and every replica holds its puts in
//! memory, so [`TxnLimits`] bounds what it scans, deletes and rewrites. The limits are in keys and bytes, never
//! time, because all replicas must reject the same transactions (I3). Tombstones cannot be counted, and are
//! skipped once instead (`gaps.rs`).
//!
//! All parts of the response share one budget. A transaction that reads a historical revision is applied after
//! the preceding batch has been written, because an uncommitted batch has no history.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, ControlFlow};

use bytes::Bytes;
use kvorum_core::command::{DeleteOp, Op, OpOutcome, PutOp, Rejection, Txn, TxnOutcome};
use kvorum_core::error::StorageError;
use kvorum_core::keyspace::{KeyRange, KeySet, RangeRequest};

use crate::delete_limit::DeleteTally;
use crate::range::{ResponseBudget, Source, eval_compare, read_range};
use crate::schema::{LARGE_VALUE_BYTES, StoredValue};
use crate::{DeleteLimit, Extent, KeyValue, OpCounts, ReadError, ScanBudget, WriteSession};

/// Limits on the work of one command. A command that exceeds them is rejected before anything changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TxnLimits {
    /// The total that its deletions may remove.
    pub removed: DeleteLimit,
    /// The total that those of them may remove that return the previous records. It is checked in advance, so that
    /// a client does not lose records that do not fit in the response.
    pub returned: Extent,
    /// The total that its compares and range reads may scan.
    pub scanned: Extent,
    /// The total bytes that its puts write although the command does not contain them: the values that they keep, the
    /// small values that they replace, and the other copies of each key. They count against the disk space of its
    /// deletions, and twice against their memory.
    pub rewritten_bytes: u64,
    /// The total bytes of the values that its puts overwrite, which a watcher may receive in one message.
    pub overwritten_bytes: u64,
}

/// What the operations of a plan do, up to the one being validated.
#[derive(Default)]
struct Effects<'t> {
    /// The keys that are put, with the lengths of their values.
    puts: BTreeMap<&'t [u8], usize>,
    /// See [`TxnLimits::rewritten_bytes`].
    rewritten_bytes: u64,
    /// Bytes of the values that are overwritten or kept.
    overwritten_bytes: u64,
    deleted: Deletions<'t>,
    /// The deletions that return the previous records.
    returned: Deletions<'t>,
}

/// The keys that several deletions cover.
#[derive(Default)]
struct Deletions<'t> {
    keys: BTreeSet<&'t Bytes>,
    ranges: KeySet,
    /// The part of each range that no earlier one covers.
    parts: Vec<KeyRange>,
}

impl<'t> Deletions<'t> {
    fn add(&mut self, keys: &'t KeyRange) {
        if let KeyRange::One(key) = keys {
            self.keys.insert(key);
            return;
        }
        let mut from = Some(keys.start().clone());
        while let Some(start) =
            from.and_then(|from| self.ranges.first_outside(&from)).filter(|it| keys.contains(it))
        {
            from = self.ranges.next_start(&start).into_iter().chain(keys.end()).min();
            self.parts.push(KeyRange::from_bounds(start, from.clone()));
        }
        self.ranges.add(keys);
    }
}

/// A key that a transaction deletes.
struct Deleted<'a> {
    key: &'a [u8],
    value: StoredValue<'a>,
    lease: i64,
    /// Its position in its range; `None` if it is deleted on its own.
    position: Option<u64>,
}

/// A transaction's steps after all compares are evaluated. Compares always see the state before the
/// transaction.
struct Plan<'t> {
    succeeded: bool,
    steps: Vec<Step<'t>>,
}

enum Step<'t> {
    Op(&'t Op),
    Nested(Plan<'t>),
}

impl WriteSession<'_> {
    /// Executes `txn` at one revision, or rejects it and changes nothing.
    ///
    /// Operation responses are collected only if `wants_responses` is set. Range results and previous values
    /// must fit `response_budget`. If they do not, the transaction is still executed, and the result is
    /// [`Rejection::ResponseUnavailable`]. A transaction that would exceed `limits` is rejected. A range at a
    /// historical revision requires an untouched session, because uncommitted changes have no history yet.
    ///
    /// # Errors
    /// [`StorageError`] if the storage fails. The session must then be dropped.
    pub fn run(
        &mut self,
        txn: &Txn,
        wants_responses: bool,
        response_budget: &mut ResponseBudget,
        limits: TxnLimits,
    ) -> Result<Result<TxnOutcome, Rejection>, StorageError> {
        // Choose the branches and check everything first, because an executed operation cannot be undone.
        let scan_budget = ScanBudget::fixed(limits.scanned);
        let plan = match self.plan(txn, &scan_budget) {
            Ok(plan) => plan,
            Err(error) => return rejection(error, limits.scanned).map(Err),
        };
        let mut effects = Effects::default();
        if let Some(rejection) = self.validate(&plan, &mut effects, &scan_budget, limits)? {
            return Ok(Err(rejection));
        }
        let copied_bytes = match self.check_limits(&effects, limits)? {
            Ok(bytes) => bytes,
            Err(rejection) => return Ok(Err(rejection)),
        };
        if let Some(rejection) = self.txn_quota_rejection(&effects)? {
            return Ok(Err(rejection));
        }

        self.meta.copied_bytes = self.meta.copied_bytes.saturating_add(copied_bytes);
        let operations = |counts: &OpCounts| counts.puts + counts.deletes + counts.ranges;
        let before = operations(self.op_counts());
        let done =
            self.at_one_revision(|session| session.execute(&plan, wants_responses, response_budget))?;
        self.op_counts().txns += usize::from(operations(self.op_counts()) > before + 1);

        // The changes stand even if their responses did not fit.
        if response_budget.is_exhausted() {
            return Ok(Err(Rejection::ResponseUnavailable { revision: self.revision() }));
        }
        Ok(Ok(done))
    }

    /// Checks what a transaction rewrites, deletes and returns against `limits`. Returns the bytes that it would copy.
    fn check_limits(
        &mut self,
        effects: &Effects<'_>,
        limits: TxnLimits,
    ) -> Result<Result<u64, Rejection>, StorageError> {
        for (bytes, max_bytes) in [
            (effects.rewritten_bytes, limits.rewritten_bytes),
            (effects.overwritten_bytes, limits.overwritten_bytes),
        ] {
            if bytes > max_bytes {
                return Ok(Err(Rejection::RewriteTooLarge { max_bytes }));
            }
        }
        let rewritten = effects.rewritten_bytes;
        if rewritten > limits.removed.disk_bytes {
            return Ok(Err(Rejection::InsufficientSpace {
                available_bytes: limits.removed.disk_bytes,
                member: 0,
            }));
        }

        // The deletions may use only the memory and disk space that the puts leave.
        let by_puts =
            DeleteLimit { memory_bytes: 2 * rewritten, disk_bytes: rewritten, ..DeleteLimit::default() };
        let mut tally = DeleteTally::new(self.shared, limits.removed.saturating_sub(by_puts));
        let fits = self.all_deleted(&effects.deleted, |Deleted { key, value, lease, position }| {
            let Some(position) = position else { return tally.add_key(key, value, false) };
            if position == 0 {
                tally.begin_range();
            }
            tally.add_in_range(key, value, lease)
        })?;
        if !fits {
            return Ok(Err(tally.rejection()));
        }

        // A client must not lose deleted records that it asked for, so check in advance that they fit.
        let mut remaining = limits.returned;
        if !self.all_deleted(&effects.returned, |it| remaining.take(it.key.len() + it.value.len()))? {
            let Extent { keys, bytes } = limits.returned;
            return Ok(Err(Rejection::DeletionTooLarge { max_keys: keys, max_bytes: bytes }));
        }
        Ok(Ok(rewritten + tally.used().disk_bytes))
    }

    fn plan<'t>(&mut self, txn: &'t Txn, scan_budget: &ScanBudget<'_>) -> Result<Plan<'t>, ReadError> {
        let mut succeeded = true;
        for compare in &txn.compares {
            self.op_counts().ranges += usize::from(succeeded);
            succeeded = succeeded && eval_compare(self, compare, scan_budget)?;
        }
        let ops = if succeeded { &txn.success } else { &txn.failure };
        let mut steps = Vec::with_capacity(ops.len());
        for op in ops {
            steps.push(match op {
                Op::Txn(nested) => Step::Nested(self.plan(nested, scan_budget)?),
                Op::Put(_) | Op::Delete(_) | Op::Range(_) => Step::Op(op),
            });
        }
        Ok(Plan { succeeded, steps })
    }

    /// Validates all operations before any is executed, and returns the first rejection in operation order.
    fn validate<'t>(
        &mut self,
        plan: &Plan<'t>,
        effects: &mut Effects<'t>,
        scan_budget: &ScanBudget<'_>,
        limits: TxnLimits,
    ) -> Result<Option<Rejection>, StorageError> {
        for step in &plan.steps {
            let rejection = match step {
                Step::Nested(nested) => self.validate(nested, effects, scan_budget, limits)?,
                Step::Op(Op::Put(put)) => self.validate_put(put, effects)?,
                Step::Op(Op::Range(request)) => match self.charge_range(request, effects, scan_budget) {
                    Ok(()) => None,
                    Err(error) => Some(rejection(error, limits.scanned)?),
                },
                Step::Op(Op::Delete(delete)) => {
                    effects.deleted.add(&delete.keys);
                    if delete.want_previous {
                        effects.returned.add(&delete.keys);
                    }
                    None
                }
                Step::Op(Op::Txn(_)) => None,
            };
            if rejection.is_some() {
                return Ok(rejection);
            }
        }
        Ok(None)
    }

    /// Charges a range to the scan budget even if no response is wanted, because all replicas must reject the
    /// same transactions.
    fn charge_range(
        &mut self,
        request: &RangeRequest,
        effects: &Effects<'_>,
        scan_budget: &ScanBudget<'_>,
    ) -> Result<(), ReadError> {
        match (&request.keys, request.at) {
            (KeyRange::One(key), None) => {
                let record = self.overlay.get_lazy(key)?;
                let wants_value = !request.count_only && !request.keys_only;
                let value_bytes =
                    if wants_value && let Some(record) = &record { record.value().len() } else { 0 };
                return scan_budget.count(key.len() + value_bytes);
            }
            (_, Some(at)) => self.check_readable(at)?,
            (keys, None) => {
                // The read also visits what the transaction has put by then.
                let puts =
                    effects.puts.range::<[u8], _>((Bound::Included(&**keys.start()), Bound::Unbounded));
                for (key, value) in puts.take_while(|(key, _)| keys.contains(key)) {
                    scan_budget.count(key.len() + value)?;
                }
            }
        }
        self.walk(&request.keys, request.at, true, scan_budget, &mut |_| Ok(ControlFlow::Continue(())))
    }

    fn validate_put<'t>(
        &mut self,
        put: &'t PutOp,
        effects: &mut Effects<'t>,
    ) -> Result<Option<Rejection>, StorageError> {
        let previous = self.overlay.get_lazy(&put.key)?;
        if previous.is_none() && (put.value.is_none() || put.lease.is_none()) {
            return Ok(Some(Rejection::KeyNotFound));
        }
        let (before, lease) = previous.as_ref().map_or((0, 0), |it| (it.value().len(), it.header().lease));
        effects.overwritten_bytes += before as u64;
        // A replaced small value is copied into the change, which also takes more memory to write than a kept one.
        let copied = if before < LARGE_VALUE_BYTES { 2 * before } else { 0 };
        let values =
            put.value.as_ref().map_or(before + copied, |value| copied.saturating_sub(2 * value.len()));
        // The key is also in its change and in the history index, and twice for each lease that it leaves or joins.
        let leases = put
            .lease
            .filter(|new| *new != lease)
            .map_or(0, |new| usize::from(new != 0) + usize::from(lease != 0));
        effects.rewritten_bytes += ((3 + 2 * leases) * put.key.len() + values) as u64;
        effects.puts.insert(&put.key, put.value.as_ref().map_or(before, Bytes::len));
        self.attach_rejection(put.lease.unwrap_or_default())
    }

    /// Returns the rejection for attaching a key to the lease `id`, if any. Zero means no lease.
    pub fn attach_rejection(&self, id: i64) -> Result<Option<Rejection>, StorageError> {
        if id == 0 || self.lease(id)?.is_some_and(|lease| !lease.ending) {
            return Ok(None);
        }
        Ok(Some(Rejection::LeaseNotFound { id }))
    }

    /// Returns whether `accept` holds for every key that `deleted` covers.
    /// Each key is visited once, however many deletions cover it, and the scan stops at the first failure.
    fn all_deleted(
        &mut self,
        deleted: &Deletions<'_>,
        mut accept: impl FnMut(Deleted<'_>) -> bool,
    ) -> Result<bool, StorageError> {
        // A single key that a range also covers is visited with that range.
        for key in deleted.keys.iter().filter(|key| !deleted.ranges.contains(key)) {
            if let Some(record) = self.overlay.get_lazy(key)?
                && !accept(Deleted {
                    key,
                    value: record.value(),
                    lease: record.header().lease,
                    position: None,
                })
            {
                return Ok(false);
            }
        }

        for keys in &deleted.parts {
            let mut is_accepted = true;
            let mut positions = 0..;
            let walked = self.walk(keys, None, true, &ScanBudget::unlimited(), &mut |found| {
                let key = found.key;
                let value = found.value;
                let lease = found.header.lease;
                is_accepted = accept(Deleted { key, value, lease, position: positions.next() });
                Ok(if is_accepted { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
            });
            walked.map_err(ReadError::into_storage_error)?;
            if !is_accepted {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns the rejection if the changes together would exceed a quota. Assumes that no key is changed
    /// twice.
    fn txn_quota_rejection(&mut self, effects: &Effects<'_>) -> Result<Option<Rejection>, StorageError> {
        let Some(mut growth) = self.growth() else { return Ok(None) };
        for (key, value) in &effects.puts {
            growth.add(key, *value);
        }

        // Read the replaced values only if the additions alone exceed a quota.
        if growth.rejection().is_none() {
            return Ok(None);
        }
        for key in effects.puts.keys() {
            if let Some(before) = self.value_len(key)? {
                growth.remove(key, before);
            }
        }
        self.all_deleted(&effects.deleted, |deleted| {
            growth.remove(deleted.key, deleted.value.len());
            true
        })?;
        Ok(growth.rejection())
    }

    fn execute(
        &mut self,
        plan: &Plan<'_>,
        wants_responses: bool,
        response_budget: &mut ResponseBudget,
    ) -> Result<TxnOutcome, StorageError> {
        let mut responses = Vec::new();
        for step in &plan.steps {
            let response = match step {
                Step::Nested(nested) => {
                    Some(OpOutcome::Txn(self.execute(nested, wants_responses, response_budget)?))
                }
                Step::Op(Op::Put(put)) => Some(self.execute_put(put, wants_responses, response_budget)?),
                Step::Op(Op::Delete(delete)) => {
                    Some(self.execute_delete(delete, wants_responses, response_budget)?)
                }
                // A read without a response has no effect.
                Step::Op(Op::Range(_)) if !wants_responses => None,
                Step::Op(Op::Range(request)) => {
                    self.op_counts().ranges += 1;
                    // Validation has already charged this range to the scan budget.
                    let found = read_range(self, request, response_budget, &ScanBudget::unlimited());
                    let found = found.map_err(ReadError::into_storage_error)?;
                    Some(OpOutcome::Range { revision: self.revision(), found })
                }
                Step::Op(Op::Txn(_)) => unreachable!("a nested transaction has its own plan"),
            };
            if wants_responses {
                responses.extend(response);
            }
        }
        Ok(TxnOutcome { succeeded: plan.succeeded, responses, ..TxnOutcome::default() })
    }

    fn execute_put(
        &mut self,
        put: &PutOp,
        wants_responses: bool,
        response_budget: &mut ResponseBudget,
    ) -> Result<OpOutcome, StorageError> {
        // Load the previous value only if it is returned or kept. Keeping the lease needs only the header.
        let returns_previous = put.want_previous && wants_responses;
        let previous = if returns_previous || put.value.is_none() {
            self.get(&put.key)?
        } else if put.lease.is_none() {
            self.overlay.get_lazy(&put.key)?.map(|record| record.header().clone())
        } else {
            None
        };

        let kept = previous.as_ref();
        let value = put.value.clone().or_else(|| kept.map(|kept| kept.value.clone())).unwrap_or_default();
        let lease = put.lease.or(kept.map(|kept| kept.lease)).unwrap_or_default();
        let done = self.put(put.key.clone(), value, lease)?;

        if !returns_previous {
            return Ok(OpOutcome::Put { revision: done.revision, previous: None });
        }
        let previous = previous.map(|record| KeyValue { key: put.key.clone(), record });
        let previous = previous.filter(|previous| response_budget.take(previous));
        Ok(OpOutcome::Put { revision: done.revision, previous })
    }

    fn execute_delete(
        &mut self,
        delete: &DeleteOp,
        wants_responses: bool,
        response_budget: &mut ResponseBudget,
    ) -> Result<OpOutcome, StorageError> {
        self.op_counts().deletes += 1;
        let mut previous = Vec::new();
        if delete.want_previous && wants_responses {
            // Validation has limited this range, so the scan needs no budget.
            let request = RangeRequest::new(delete.keys.clone());
            let found = read_range(self, &request, response_budget, &ScanBudget::unlimited());
            previous = found.map_err(ReadError::into_storage_error)?.items;
        }
        let count = self.delete_range(&delete.keys)?;
        Ok(OpOutcome::Deleted { revision: self.revision(), count, previous })
    }
}

/// Converts a read error to the rejection of a command whose scan limit is `scanned`.
fn rejection(error: ReadError, scanned: Extent) -> Result<Rejection, StorageError> {
    match error {
        ReadError::Compacted { requested, oldest } => Ok(Rejection::Compacted { requested, oldest }),
        ReadError::FutureRevision { requested, current } => {
            Ok(Rejection::FutureRevision { requested, current })
        }
        ReadError::Stopped => {
            let Extent { keys, bytes } = scanned;
            Ok(Rejection::ScanTooLarge { max_keys: keys, max_bytes: bytes })
        }
        ReadError::Storage(error) => Err(error),
    }
}
