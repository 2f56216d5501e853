//! Transactions: compare, choose a branch, run it at one revision.
//!
//! All compares are looked at first, nested ones too, then what the branches taken can't do, and only then is
//! anything changed. A transaction that would remove more than 100,000 keys or 64 MiB is refused, for every
//! replica holds them in memory. Compares and reads of ranges run while all other writes wait, so they have a
//! fixed bound too: in keys and bytes, never in time, because all replicas must refuse the same (I3). All
//! parts of an answer share one room. A transaction that reads a past revision is applied after the batch
//! before it has been written, for a batch in the making has no past.

use std::ops::ControlFlow;

use kvorum_core::command::{DeleteOp, Op, OpOutcome, PutOp, Rejection, Txn, TxnOutcome};
use kvorum_core::error::StorageError;
use kvorum_core::keyspace::{KeyRange, RangeRequest};

use crate::quota::Growth;
use crate::range::{Room, Source, holds, read_range};
use crate::{Extent, KeyValue, Meter, ReadError, Work, WriteSession};

/// How much one command may do. One that exceeds it is refused before anything is changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TxnLimits {
    /// The extent that all its deletions together may remove.
    pub removed: Extent,
    /// The extent that all its compares and reads of ranges together may look at.
    pub scanned: Extent,
}

/// The steps of a transaction, once all compares are looked at: they ask about the state
/// before it.
struct Plan<'t> {
    succeeded: bool,
    steps: Vec<Step<'t>>,
}

enum Step<'t> {
    Op(&'t Op),
    Nested(Plan<'t>),
}

impl WriteSession<'_> {
    /// Runs `txn`, all of it at one revision, or refuses it and changes nothing.
    ///
    /// Answers to operations are collected only if somebody `wants_answers`. Items that
    /// ranges find and changes replace must find `room`; if they do not, the transaction
    /// is carried out all the same and [`Rejection::ResponseUnavailable`] says so. One that
    /// would exceed `limits` is refused. A range at a revision of the past needs an
    /// untouched session, for what a session changed has no past yet.
    ///
    /// # Errors
    /// Trouble with the storage. The session must be dropped then.
    pub fn run(
        &mut self,
        txn: &Txn,
        wants_answers: bool,
        room: &mut Room,
        limits: TxnLimits,
    ) -> Result<Result<TxnOutcome, Rejection>, StorageError> {
        let meter = Meter::of(limits.scanned);
        let plan = match self.plan(txn, &meter) {
            Ok(plan) => plan,
            Err(error) => return rejection(error, limits.scanned).map(Err),
        };
        if let Some(rejection) = self.why_impossible(&plan, &meter, limits)? {
            return Ok(Err(rejection));
        }
        let mut left = limits.removed;
        if !self.removes_within(&plan, &mut left)? {
            let Extent { keys, bytes } = limits.removed;
            return Ok(Err(Rejection::DeletionTooLarge { max_keys: keys, max_bytes: bytes }));
        }
        if let Some(rejection) = self.why_too_much(&plan)? {
            return Ok(Err(rejection));
        }
        let operations = |work: &Work| work.puts + work.deletes + work.ranges;
        let before = operations(self.work());
        let done = self.at_one_revision(|session| session.carry_out(&plan, wants_answers, room))?;
        self.work().txns += usize::from(operations(self.work()) > before + 1);
        if room.is_short() {
            return Ok(Err(Rejection::ResponseUnavailable { revision: self.revision() }));
        }
        Ok(Ok(done))
    }

    fn plan<'t>(&mut self, txn: &'t Txn, meter: &Meter<'_>) -> Result<Plan<'t>, ReadError> {
        let mut succeeded = true;
        for compare in &txn.compares {
            self.work().ranges += usize::from(succeeded);
            succeeded = succeeded && holds(self, compare, meter)?;
        }
        let ops = if succeeded { &txn.success } else { &txn.failure };
        let mut steps = Vec::with_capacity(ops.len());
        for op in ops {
            steps.push(match op {
                Op::Txn(nested) => Step::Nested(self.plan(nested, meter)?),
                Op::Put(_) | Op::Delete(_) | Op::Range(_) => Step::Op(op),
            });
        }
        Ok(Plan { succeeded, steps })
    }

    /// Looks for what can't be done before anything is, in the order of the operations: of
    /// several reasons, the first is told.
    fn why_impossible(
        &mut self,
        plan: &Plan<'_>,
        meter: &Meter<'_>,
        limits: TxnLimits,
    ) -> Result<Option<Rejection>, StorageError> {
        for step in &plan.steps {
            let rejection = match step {
                Step::Nested(nested) => self.why_impossible(nested, meter, limits)?,
                Step::Op(Op::Put(put)) => self.why_not_put(put)?,
                Step::Op(Op::Range(request)) => match self.look_through(request, meter) {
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

    /// Counts what a range has to look at, whether anybody will be told of it or not: all
    /// replicas must refuse the same.
    fn look_through(&self, request: &RangeRequest, meter: &Meter<'_>) -> Result<(), ReadError> {
        if let Some(at) = request.at {
            self.check_readable(at)?;
        }
        if let KeyRange::One(_) = request.keys {
            return Ok(());
        }
        self.walk(&request.keys, request.at, true, meter, &mut |_| Ok(ControlFlow::Continue(())))
    }

    fn why_not_put(&mut self, put: &PutOp) -> Result<Option<Rejection>, StorageError> {
        if (put.value.is_none() || put.lease.is_none()) && self.look(&put.key)?.is_none() {
            return Ok(Some(Rejection::KeyNotFound));
        }
        self.why_not_attach(put.lease.unwrap_or_default())
    }

    /// Why no key can be attached to the lease `id`, if so; zero is none.
    pub fn why_not_attach(&self, id: i64) -> Result<Option<Rejection>, StorageError> {
        if id == 0 || self.lease(id)?.is_some_and(|lease| !lease.ending) {
            return Ok(None);
        }
        Ok(Some(Rejection::LeaseNotFound { id }))
    }

    /// Takes what the plan's deletions remove off what is `left` to remove; answers
    /// whether it was enough. A key that two of them name counts twice, and nothing is
    /// looked at beyond what may be removed.
    fn removes_within(&mut self, plan: &Plan<'_>, left: &mut Extent) -> Result<bool, StorageError> {
        for step in &plan.steps {
            let is_enough = match step {
                Step::Nested(nested) => self.removes_within(nested, left)?,
                Step::Op(Op::Delete(delete)) => self.range_is_within(&delete.keys, left)?,
                Step::Op(Op::Put(_) | Op::Range(_) | Op::Txn(_)) => true,
            };
            if !is_enough {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn range_is_within(&mut self, keys: &KeyRange, left: &mut Extent) -> Result<bool, StorageError> {
        if let KeyRange::One(key) = keys {
            return Ok(self.look(key)?.is_none_or(|record| left.take(key.len() + record.value().len())));
        }
        let mut is_enough = true;
        let looked = self.walk(keys, None, false, &Meter::unlimited(), &mut |found| {
            is_enough = left.take(found.key.len() + found.value.len());
            Ok(if is_enough { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
        });
        looked.map_err(ReadError::into_trouble)?;
        Ok(is_enough)
    }

    /// Why the plan adds more than a quota permits, all its changes together, if so. No key is changed twice.
    fn why_too_much(&mut self, plan: &Plan<'_>) -> Result<Option<Rejection>, StorageError> {
        let Some(mut growth) = self.growth() else { return Ok(None) };
        add_puts(plan, &mut growth);
        // Only now it matters what was there before.
        if growth.refusal().is_some() {
            self.take_away_before(plan, &mut growth)?;
        }
        Ok(growth.refusal())
    }

    /// Notes the keys that the plan removes, and what those held that it sets.
    fn take_away_before(&mut self, plan: &Plan<'_>, growth: &mut Growth) -> Result<(), StorageError> {
        for step in &plan.steps {
            match step {
                Step::Nested(nested) => self.take_away_before(nested, growth)?,
                Step::Op(Op::Put(PutOp { key, value: Some(_), .. })) => {
                    if let Some(before) = self.length_of(key)? {
                        growth.take_away(key, before);
                    }
                }
                Step::Op(Op::Delete(delete)) => self.take_away_range(&delete.keys, growth)?,
                // A put without a value keeps the one that is there.
                Step::Op(Op::Put(_) | Op::Range(_) | Op::Txn(_)) => {}
            }
        }
        Ok(())
    }

    fn take_away_range(&mut self, keys: &KeyRange, growth: &mut Growth) -> Result<(), StorageError> {
        if let KeyRange::One(key) = keys {
            if let Some(before) = self.length_of(key)? {
                growth.take_away(key, before);
            }
            return Ok(());
        }
        let walked = self.walk(keys, None, false, &Meter::unlimited(), &mut |found| {
            growth.take_away(found.key, found.value.len());
            Ok(ControlFlow::Continue(()))
        });
        walked.map_err(ReadError::into_trouble)
    }

    fn carry_out(
        &mut self,
        plan: &Plan<'_>,
        wants_answers: bool,
        room: &mut Room,
    ) -> Result<TxnOutcome, StorageError> {
        let mut responses = Vec::new();
        for step in &plan.steps {
            let response = match step {
                Step::Nested(nested) => Some(OpOutcome::Txn(self.carry_out(nested, wants_answers, room)?)),
                Step::Op(Op::Put(put)) => Some(self.carry_out_put(put, wants_answers, room)?),
                Step::Op(Op::Delete(delete)) => Some(self.carry_out_delete(delete, wants_answers, room)?),
                // Nobody would hear of it.
                Step::Op(Op::Range(_)) if !wants_answers => None,
                Step::Op(Op::Range(request)) => {
                    self.work().ranges += 1;
                    // It was looked through before.
                    let found = read_range(self, request, room, &Meter::unlimited());
                    let found = found.map_err(ReadError::into_trouble)?;
                    Some(OpOutcome::Range { revision: self.revision(), found })
                }
                Step::Op(Op::Txn(_)) => unreachable!("a nested transaction has its own plan"),
            };
            if wants_answers {
                responses.extend(response);
            }
        }
        Ok(TxnOutcome { succeeded: plan.succeeded, responses, ..TxnOutcome::default() })
    }

    fn carry_out_put(
        &mut self,
        put: &PutOp,
        wants_answers: bool,
        room: &mut Room,
    ) -> Result<OpOutcome, StorageError> {
        let tells = put.want_previous && wants_answers;
        let previous = if tells || put.value.is_none() {
            self.get(&put.key)?
        } else if put.lease.is_none() {
            self.look(&put.key)?.map(|record| record.head().clone())
        } else {
            None
        };
        let kept = previous.as_ref();
        let value = put.value.clone().or_else(|| kept.map(|kept| kept.value.clone())).unwrap_or_default();
        let lease = put.lease.or(kept.map(|kept| kept.lease)).unwrap_or_default();
        let done = self.put(put.key.clone(), value, lease)?;
        let previous = previous.filter(|_| tells).map(|record| KeyValue { key: put.key.clone(), record });
        let previous = previous.filter(|previous| room.take(previous));
        Ok(OpOutcome::Put { revision: done.revision, previous })
    }

    fn carry_out_delete(
        &mut self,
        delete: &DeleteOp,
        wants_answers: bool,
        room: &mut Room,
    ) -> Result<OpOutcome, StorageError> {
        self.work().deletes += 1;
        let keys = self.keys_in(&delete.keys)?;
        let count = keys.len() as u64;
        let mut previous = Vec::new();
        for key in keys {
            if delete.want_previous
                && wants_answers
                && let Some(record) = self.get(&key)?
            {
                let removed = KeyValue { key: key.clone(), record };
                if room.take(&removed) {
                    previous.push(removed);
                }
            }
            self.remove(key)?;
        }
        Ok(OpOutcome::Deleted { revision: self.revision(), count, previous })
    }
}

/// Notes the keys that the plan sets, with their new values.
fn add_puts(plan: &Plan<'_>, growth: &mut Growth) {
    for step in &plan.steps {
        match step {
            Step::Nested(nested) => add_puts(nested, growth),
            Step::Op(Op::Put(PutOp { key, value: Some(value), .. })) => growth.add(key, value.len()),
            Step::Op(Op::Put(_) | Op::Delete(_) | Op::Range(_) | Op::Txn(_)) => {}
        }
    }
}

/// The refusal of a command that may look at `scanned` and no more.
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
