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

use crate::range::{ResponseBudget, Source, eval_compare, read_range};
use crate::write::large_deletes::DeleteTally;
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
    /// The total bytes of the values that its puts keep, each of which is written again.
    pub rewritten_bytes: u64,
    /// The total bytes of the values that its puts overwrite, all of which are loaded for watchers.
    pub overwritten_bytes: u64,
}

/// What the operations of a plan do, up to the one being validated.
#[derive(Default)]
struct Effects<'t> {
    /// The keys that are put, with the lengths of their values.
    puts: BTreeMap<&'t [u8], usize>,
    /// Bytes of the values that are kept.
    rewritten_bytes: u64,
    /// Bytes of the values that are overwritten, including those.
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
}

impl<'t> Deletions<'t> {
    fn add(&mut self, keys: &'t KeyRange) {
        match keys {
            KeyRange::One(key) => drop(self.keys.insert(key)),
            KeyRange::From(_) | KeyRange::Between { .. } => self.ranges.add(keys),
        }
    }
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
        let scan_budget = ScanBudget::fixed(limits.scanned);
        let plan = match self.plan(txn, &scan_budget) {
            Ok(plan) => plan,
            Err(error) => return rejection(error, limits.scanned).map(Err),
        };
        let mut effects = Effects::default();
        if let Some(rejection) = self.validate(&plan, &mut effects, &scan_budget, limits)? {
            return Ok(Err(rejection));
        }
        for (bytes, max_bytes) in [
            (effects.rewritten_bytes, limits.rewritten_bytes),
            (effects.overwritten_bytes, limits.overwritten_bytes),
        ] {
            if bytes > max_bytes {
                return Ok(Err(Rejection::RewriteTooLarge { max_bytes }));
            }
        }
        let mut tally = DeleteTally::new(limits.removed);
        if !self.all_deleted(&effects.deleted, |key, value| tally.add(key, value))? {
            return Ok(Err(Rejection::DeletionTooLarge {
                max_keys: limits.removed.keys,
                max_bytes: tally.max_bytes(),
            }));
        }
        let mut remaining = limits.returned;
        if !self.all_deleted(&effects.returned, |key, value| remaining.take(key.len() + value))? {
            let Extent { keys, bytes } = limits.returned;
            return Ok(Err(Rejection::DeletionTooLarge { max_keys: keys, max_bytes: bytes }));
        }
        if let Some(rejection) = self.txn_quota_rejection(&effects)? {
            return Ok(Err(rejection));
        }
        let operations = |counts: &OpCounts| counts.puts + counts.deletes + counts.ranges;
        let before = operations(self.op_counts());
        let done =
            self.at_one_revision(|session| session.execute(&plan, wants_responses, response_budget))?;
        self.op_counts().txns += usize::from(operations(self.op_counts()) > before + 1);
        if response_budget.is_exhausted() {
            return Ok(Err(Rejection::ResponseUnavailable { revision: self.revision() }));
        }
        Ok(Ok(done))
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
                let record = self.get_lazy(key)?.filter(|_| !request.count_only && !request.keys_only);
                return scan_budget.count(key.len() + record.map_or(0, |record| record.value().len()));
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
        let before = self.value_len(&put.key)?;
        if before.is_none() && (put.value.is_none() || put.lease.is_none()) {
            return Ok(Some(Rejection::KeyNotFound));
        }
        let before = before.unwrap_or_default();
        effects.overwritten_bytes += before as u64;
        effects.rewritten_bytes += if put.value.is_none() { before as u64 } else { 0 };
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

    /// Returns whether `accept` holds for every key that `deleted` covers and the length of its value.
    /// Each key is visited once, however many deletions cover it, and the scan stops at the first failure.
    fn all_deleted(
        &mut self,
        deleted: &Deletions<'_>,
        mut accept: impl FnMut(&[u8], usize) -> bool,
    ) -> Result<bool, StorageError> {
        for key in deleted.keys.iter().filter(|key| !deleted.ranges.contains(key)) {
            if self.value_len(key)?.is_some_and(|value| !accept(key, value)) {
                return Ok(false);
            }
        }
        for keys in deleted.ranges.ranges() {
            let mut is_accepted = true;
            let walked = self.walk(&keys, None, true, &ScanBudget::unlimited(), &mut |found| {
                is_accepted = accept(found.key, found.value.len());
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
        effects.puts.iter().for_each(|(key, value)| growth.add(key, *value));
        // Read the replaced values only if the additions alone exceed a quota.
        if growth.rejection().is_none() {
            return Ok(None);
        }
        for key in effects.puts.keys() {
            if let Some(before) = self.value_len(key)? {
                growth.remove(key, before);
            }
        }
        self.all_deleted(&effects.deleted, |key, value| {
            growth.remove(key, value);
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
        let returns_previous = put.want_previous && wants_responses;
        let previous = if returns_previous || put.value.is_none() {
            self.get(&put.key)?
        } else if put.lease.is_none() {
            self.get_lazy(&put.key)?.map(|record| record.header().clone())
        } else {
            None
        };
        let kept = previous.as_ref();
        let value = put.value.clone().or_else(|| kept.map(|kept| kept.value.clone())).unwrap_or_default();
        let lease = put.lease.or(kept.map(|kept| kept.lease)).unwrap_or_default();
        let done = self.put(put.key.clone(), value, lease)?;
        let previous =
            previous.filter(|_| returns_previous).map(|record| KeyValue { key: put.key.clone(), record });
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
