//! Transactions: evaluate the compares, choose a branch, and execute it at one revision.
//!
//! All compares, including nested ones, are evaluated first. The chosen branches are then validated, and only
//! then is anything changed. A transaction that would delete more than 100,000 keys or 64 MiB is rejected,
//! because every replica holds those in memory. Compares and range reads block all other writes, so they have
//! a fixed limit too. It is in keys and bytes, never time, because all replicas must reject the same
//! transactions (I3). All parts of the response share one budget. A transaction that reads a historical
//! revision is applied after the preceding batch has been written, because an uncommitted batch has no
//! history.

use std::ops::ControlFlow;

use kvorum_core::command::{DeleteOp, Op, OpOutcome, PutOp, Rejection, Txn, TxnOutcome};
use kvorum_core::error::StorageError;
use kvorum_core::keyspace::{KeyRange, RangeRequest};

use crate::quota::Growth;
use crate::range::{ResponseBudget, Source, eval_compare, read_range};
use crate::{Extent, KeyValue, OpCounts, ReadError, ScanBudget, WriteSession};

/// Limits on the work of one command. A command that exceeds them is rejected before anything changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TxnLimits {
    /// The total that its deletions may remove.
    pub removed: Extent,
    /// The total that its compares and range reads may scan.
    pub scanned: Extent,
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
        if let Some(rejection) = self.validate(&plan, &scan_budget, limits)? {
            return Ok(Err(rejection));
        }
        let mut remaining = limits.removed;
        if !self.removes_within(&plan, &mut remaining)? {
            let Extent { keys, bytes } = limits.removed;
            return Ok(Err(Rejection::DeletionTooLarge { max_keys: keys, max_bytes: bytes }));
        }
        if let Some(rejection) = self.plan_quota_rejection(&plan)? {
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
    fn validate(
        &mut self,
        plan: &Plan<'_>,
        scan_budget: &ScanBudget<'_>,
        limits: TxnLimits,
    ) -> Result<Option<Rejection>, StorageError> {
        for step in &plan.steps {
            let rejection = match step {
                Step::Nested(nested) => self.validate(nested, scan_budget, limits)?,
                Step::Op(Op::Put(put)) => self.validate_put(put)?,
                Step::Op(Op::Range(request)) => match self.charge_range(request, scan_budget) {
                    Ok(()) => None,
                    Err(error) => Some(rejection(error, limits.scanned)?),
                },
                Step::Op(Op::Delete(_) | Op::Txn(_)) => None,
            };
            if rejection.is_some() {
                return Ok(rejection);
            }
        }
        Ok(None)
    }

    /// Charges a range to the scan budget even if no response is wanted, because all replicas must reject the
    /// same transactions.
    fn charge_range(&self, request: &RangeRequest, scan_budget: &ScanBudget<'_>) -> Result<(), ReadError> {
        if let Some(at) = request.at {
            self.check_readable(at)?;
        }
        if let KeyRange::One(_) = request.keys {
            return Ok(());
        }
        self.walk(&request.keys, request.at, true, scan_budget, &mut |_| Ok(ControlFlow::Continue(())))
    }

    fn validate_put(&mut self, put: &PutOp) -> Result<Option<Rejection>, StorageError> {
        if (put.value.is_none() || put.lease.is_none()) && self.get_lazy(&put.key)?.is_none() {
            return Ok(Some(Rejection::KeyNotFound));
        }
        self.attach_rejection(put.lease.unwrap_or_default())
    }

    /// Returns the rejection for attaching a key to the lease `id`, if any. Zero means no lease.
    pub fn attach_rejection(&self, id: i64) -> Result<Option<Rejection>, StorageError> {
        if id == 0 || self.lease(id)?.is_some_and(|lease| !lease.ending) {
            return Ok(None);
        }
        Ok(Some(Rejection::LeaseNotFound { id }))
    }

    /// Deducts the plan's deletions from `remaining`, and returns whether they fit. A key covered by two
    /// deletions counts twice. The scan stops at the limit.
    fn removes_within(&mut self, plan: &Plan<'_>, remaining: &mut Extent) -> Result<bool, StorageError> {
        for step in &plan.steps {
            let fits = match step {
                Step::Nested(nested) => self.removes_within(nested, remaining)?,
                Step::Op(Op::Delete(delete)) => self.range_is_within(&delete.keys, remaining)?,
                Step::Op(Op::Put(_) | Op::Range(_) | Op::Txn(_)) => true,
            };
            if !fits {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn range_is_within(&mut self, keys: &KeyRange, remaining: &mut Extent) -> Result<bool, StorageError> {
        if let KeyRange::One(key) = keys {
            return Ok(self
                .get_lazy(key)?
                .is_none_or(|record| remaining.take(key.len() + record.value().len())));
        }
        let mut fits = true;
        let walked = self.walk(keys, None, false, &ScanBudget::unlimited(), &mut |found| {
            fits = remaining.take(found.key.len() + found.value.len());
            Ok(if fits { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
        });
        walked.map_err(ReadError::into_storage_error)?;
        Ok(fits)
    }

    /// Returns the rejection if the plan's changes together would exceed a quota. Assumes that no key is
    /// changed twice.
    fn plan_quota_rejection(&mut self, plan: &Plan<'_>) -> Result<Option<Rejection>, StorageError> {
        let Some(mut growth) = self.growth() else { return Ok(None) };
        add_puts(plan, &mut growth);
        // Read the replaced values only if the additions alone exceed a quota.
        if growth.rejection().is_some() {
            self.record_removals(plan, &mut growth)?;
        }
        Ok(growth.rejection())
    }

    /// Records the keys that the plan deletes and the values that it overwrites.
    fn record_removals(&mut self, plan: &Plan<'_>, growth: &mut Growth) -> Result<(), StorageError> {
        for step in &plan.steps {
            match step {
                Step::Nested(nested) => self.record_removals(nested, growth)?,
                Step::Op(Op::Put(PutOp { key, value: Some(_), .. })) => {
                    if let Some(before) = self.value_len(key)? {
                        growth.remove(key, before);
                    }
                }
                Step::Op(Op::Delete(delete)) => self.record_range_removal(&delete.keys, growth)?,
                // A put without a value keeps the existing one.
                Step::Op(Op::Put(_) | Op::Range(_) | Op::Txn(_)) => {}
            }
        }
        Ok(())
    }

    fn record_range_removal(&mut self, keys: &KeyRange, growth: &mut Growth) -> Result<(), StorageError> {
        if let KeyRange::One(key) = keys {
            if let Some(before) = self.value_len(key)? {
                growth.remove(key, before);
            }
            return Ok(());
        }
        let walked = self.walk(keys, None, false, &ScanBudget::unlimited(), &mut |found| {
            growth.remove(found.key, found.value.len());
            Ok(ControlFlow::Continue(()))
        });
        walked.map_err(ReadError::into_storage_error)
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
        let keys = self.keys_in(&delete.keys)?;
        let count = keys.len() as u64;
        let mut previous = Vec::new();
        for key in keys {
            if delete.want_previous
                && wants_responses
                && let Some(record) = self.get(&key)?
            {
                let removed = KeyValue { key: key.clone(), record };
                if response_budget.take(&removed) {
                    previous.push(removed);
                }
            }
            self.remove(key)?;
        }
        Ok(OpOutcome::Deleted { revision: self.revision(), count, previous })
    }
}

/// Records the keys that the plan puts, with their new values.
fn add_puts(plan: &Plan<'_>, growth: &mut Growth) {
    for step in &plan.steps {
        match step {
            Step::Nested(nested) => add_puts(nested, growth),
            Step::Op(Op::Put(PutOp { key, value: Some(value), .. })) => growth.add(key, value.len()),
            Step::Op(Op::Put(_) | Op::Delete(_) | Op::Range(_) | Op::Txn(_)) => {}
        }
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
