//! Transaction responses: what a transaction requested, returned and changed.
//!
//! Provides accessors for a completed operation, and checks it against the state that the event order gives
//! at its revision. Real time plays no part here.

use super::Verdict;
use super::reference_order::{EventOrder, KeyChange};
use crate::history::{ClientRequest, Compare, History, Operation, Outcome, Record, Step, StepResult};

/// Name of the checker under which these problems are reported.
pub(super) const CHECK: &str = "revision";

/// A transaction together with its response.
#[derive(Debug, Clone, Copy)]
pub(super) struct TxnResponse<'h> {
    /// The revision in the response.
    pub(super) revision: i64,
    /// Whether the response says that the compares held.
    pub(super) succeeded: bool,
    /// The compares.
    pub(super) compares: &'h [Compare],
    /// The steps of the branch that the response says was taken.
    pub(super) steps: &'h [Step],
    /// The results of those steps.
    pub(super) results: &'h [StepResult],
    /// Whether it was a local (serializable) read.
    pub(super) local: bool,
}

/// The effect of a step on a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Effect<'h> {
    /// The key was set to a value, with a lease id or 0.
    Put(&'h str, i64),
    /// The key was deleted.
    Delete,
}

impl<'h> Effect<'h> {
    /// Returns the resulting value, if any.
    pub(super) fn value(self) -> Option<&'h str> {
        match self {
            Self::Put(value, _) => Some(value),
            Self::Delete => None,
        }
    }
}

impl<'h> TxnResponse<'h> {
    /// Returns the response, if the operation is a completed transaction.
    pub(super) fn from_operation(operation: &'h Operation) -> Option<Self> {
        let ClientRequest::Txn { compares, then, otherwise, local } = &operation.request else { return None };
        let Outcome::Done { revision, succeeded, results } = &operation.outcome else { return None };
        let steps = if *succeeded { then } else { otherwise };
        Some(Self { revision: *revision, succeeded: *succeeded, compares, steps, results, local: *local })
    }

    /// Returns all completed transactions, each with its operation index.
    pub(super) fn all(history: &'h History) -> impl Iterator<Item = (usize, Self)> {
        history
            .operations
            .iter()
            .enumerate()
            .filter_map(|(index, operation)| Some((index, Self::from_operation(operation)?)))
    }

    /// Returns each step with its result.
    pub(super) fn pairs(&self) -> impl Iterator<Item = (&'h Step, &'h StepResult)> + use<'h> {
        self.steps.iter().zip(self.results)
    }

    /// Returns the changes that the response claims.
    pub(super) fn effects(&self) -> impl Iterator<Item = (&'h str, Effect<'h>)> + use<'h> {
        self.pairs().filter_map(|(step, result)| match (step, result) {
            (Step::Delete { .. }, StepResult::Deleted(0)) => None,
            _ => effect(step),
        })
    }

    /// Returns whether the transaction changed anything.
    pub(super) fn writes(&self) -> bool {
        self.effects().next().is_some()
    }

    /// Returns the keys read and the records found.
    pub(super) fn gets(&self) -> impl Iterator<Item = (&'h str, Option<&'h Record>)> + use<'h> {
        self.pairs().filter_map(|(step, result)| match (step, result) {
            (Step::Get { key }, StepResult::Got(record)) => Some((key.as_str(), record.as_ref())),
            _ => None,
        })
    }

    /// Returns the values read or written, each as key, value and reported `mod_revision`.
    pub(super) fn values(&self) -> impl Iterator<Item = (&'h str, &'h str, i64)> {
        self.pairs().filter_map(|(step, result)| match (step, result) {
            (Step::Get { key }, StepResult::Got(Some(got))) => Some((&**key, &*got.value, got.mod_revision)),
            (Step::Put { key, value, .. }, StepResult::Put) => Some((key, value, self.revision)),
            _ => None,
        })
    }

    /// Returns whether each step has a result of the matching kind.
    pub(super) fn is_well_formed(&self) -> bool {
        self.steps.len() == self.results.len()
            && self.pairs().all(|(step, result)| {
                matches!(
                    (step, result),
                    (Step::Get { .. }, StepResult::Got(_))
                        | (Step::Put { .. }, StepResult::Put)
                        | (Step::Delete { .. }, StepResult::Deleted(0 | 1))
                )
            })
            && !(self.local && self.writes())
    }

    /// Checks compares and results against the state at the response's revision.
    pub(super) fn check(&self, index: usize, order: &EventOrder<'_>, verdict: &mut Verdict) {
        let before = if self.writes() { self.revision - 1 } else { self.revision };
        let held = self.compares.iter().all(|compare| holds(compare, order, before));
        if held != self.succeeded {
            verdict.problem((CHECK, "compare"), self.compares.first().map(Compare::key), &[index], || {
                let state: Vec<_> = self.compares.iter().map(Compare::key).map(|key| order.record(key, before)).collect();
                format!(
                    "a transaction at revision {} returned succeeded = {}, but its compares {:?} evaluate to {held} on \
                     the state {state:?}",
                    self.revision, self.succeeded, self.compares
                )
            });
        }
        // Changes made by earlier steps of this transaction.
        let mut changed: Vec<(&str, Option<&Record>)> = Vec::new();
        for (step, result) in self.pairs() {
            let key = step.key();
            let earlier = changed.iter().rev().find(|(other, _)| *other == key);
            let state = earlier.map_or_else(|| order.record(key, before), |(_, record)| *record);
            match (step, result) {
                (Step::Get { .. }, StepResult::Got(got)) => {
                    if got.as_ref() != state {
                        let kind = if self.local { "local-read" } else { "wrong-read" };
                        verdict.problem((CHECK, kind), Some(key), &[index], || {
                            format!(
                                "a read at revision {} returned {key} = {got:?}, expected {state:?}",
                                self.revision
                            )
                        });
                    }
                }
                (Step::Put { .. }, _) => changed.push((key, order.record(key, self.revision))),
                (Step::Delete { .. }, StepResult::Deleted(count)) => {
                    if *count != i64::from(state.is_some()) {
                        verdict.problem((CHECK, "wrong-delete"), Some(key), &[index], || {
                            format!(
                                "a delete of {key} at revision {} returned count {count}, but the previous state is \
                                 {state:?}",
                                self.revision
                            )
                        });
                    }
                    changed.push((key, None));
                }
                (Step::Get { .. } | Step::Delete { .. }, _) => {}
            }
        }
    }
}

/// Returns the effect of a step, or `None` for a read.
pub(super) fn effect(step: &Step) -> Option<(&str, Effect<'_>)> {
    match step {
        Step::Get { .. } => None,
        Step::Put { key, value, lease } => Some((key, Effect::Put(value, lease.unwrap_or_default()))),
        Step::Delete { key } => Some((key, Effect::Delete)),
    }
}

/// Returns every change that a request could make, regardless of its compares.
pub(super) fn possible_effects(request: &ClientRequest) -> Vec<(&str, Effect<'_>)> {
    match request {
        ClientRequest::BaseWrite { key, value: Some(value) } => vec![(key, Effect::Put(value, 0))],
        ClientRequest::BaseWrite { key, value: None } => vec![(key, Effect::Delete)],
        ClientRequest::Txn { .. } | ClientRequest::BaseRead { .. } | ClientRequest::Rpc(_) => {
            request.steps().filter_map(effect).collect()
        }
    }
}

/// Returns whether a compare holds for the state at `revision`.
pub(super) fn holds(compare: &Compare, order: &EventOrder<'_>, revision: i64) -> bool {
    let record = order.record(compare.key(), revision);
    match compare {
        Compare::ModRevision { revision, .. } => record.map_or(0, |record| record.mod_revision) == *revision,
        Compare::CreateRevision { revision, .. } => {
            record.map_or(0, |record| record.create_revision) == *revision
        }
        Compare::Version { version, .. } => record.map_or(0, |record| record.version) == *version,
        Compare::Value { value, .. } => record.is_some_and(|record| record.value == *value),
    }
}

/// Returns whether `key_change` is the result of applying `effect` to `key`.
pub(super) fn matches(key_change: &KeyChange<'_>, key: &str, effect: Effect<'_>) -> bool {
    key_change.event.key == key
        && match (&key_change.event.record, effect) {
            (Some(record), Effect::Put(value, lease)) => record.value == value && record.lease == lease,
            (None, Effect::Delete) => true,
            (Some(_), Effect::Delete) | (None, Effect::Put(..)) => false,
        }
}

/// Returns whether the operation, executed at `revision`, would have produced exactly that revision's
/// changes.
pub(super) fn explains(operation: &Operation, order: &EventOrder<'_>, revision: i64) -> bool {
    let Some(key_changes) = order.at(revision) else { return false };
    let effects: Vec<(&str, Effect<'_>)> = match &operation.request {
        ClientRequest::Txn { compares, then, otherwise, .. } => {
            let held = compares.iter().all(|compare| holds(compare, order, revision - 1));
            (if held { then } else { otherwise }).iter().filter_map(effect).collect()
        }
        ClientRequest::BaseWrite { .. } => possible_effects(&operation.request),
        ClientRequest::BaseRead { .. } | ClientRequest::Rpc(_) => return false,
    };
    let mut unexplained = key_changes.len();
    for (key, effect) in effects {
        if key_changes.iter().any(|key_change| matches(key_change, key, effect)) {
            unexplained = unexplained.saturating_sub(1);
        } else if effect != Effect::Delete || order.record(key, revision - 1).is_some() {
            return false;
        }
    }
    unexplained == 0
}
