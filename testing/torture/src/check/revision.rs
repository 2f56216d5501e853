//! Revision-based linearizability checker: strict serializability of all completed operations.
//!
//! The event order fixes the order of writes, and every response carries the revision that it reflects, so no
//! search is needed. Each response must match the state at its revision, each change must be attributable to
//! an operation, and revisions must respect real time. Only base API requests, which return no revision, have
//! a range: from the highest revision observed before they started to the highest that can have existed when
//! they completed.

use super::Verdict;
use super::attribute_writes::Owners;
use super::realtime_bounds::{Ceilings, Floor, floors};
use super::reference_order::{EventOrder, KeyChange};
use super::txn_response::{CHECK, TxnResponse};
use crate::history::{ClientRequest, History, Operation, Outcome, Record, Step};

/// Checks all transactions and base API requests. Returns the floor of every operation.
pub(super) fn check(history: &History, order: &EventOrder<'_>, verdict: &mut Verdict) -> Vec<Floor> {
    let last = order.last_revision();
    let mut owners = Owners::claimed(history, order, verdict);
    let txn_floors = floors(history, last, |index, _| history.operations.get(index)?.outcome.revision());
    owners.attribute_puts(&txn_floors);
    let ceilings = owners.ceilings();
    let all_floors = floors(history, last, |index, floor| {
        let operation = history.operations.get(index)?;
        match &operation.outcome {
            Outcome::Done { .. } | Outcome::Replied(_) => operation.outcome.revision(),
            Outcome::BaseWritten => {
                owners.inferred_revision(index).or_else(|| deleted_at(order, operation, floor, &ceilings))
            }
            Outcome::BaseFound { value } => found_at(order, operation, value, floor, &ceilings),
            Outcome::Failed { .. } | Outcome::Unknown { .. } => None,
        }
    });
    owners.attribute_deletes(&all_floors, &ceilings);
    owners.check_all_attributed(&all_floors, verdict);
    let checker = OperationChecker { order, owners: &owners, ceilings: &ceilings };
    for (index, (operation, floor)) in history.operations.iter().zip(&all_floors).enumerate() {
        checker.check_operation(index, operation, *floor, verdict);
    }
    all_floors
}

/// Returns the first revision at which a base API read can have found `value`.
fn found_at(
    order: &EventOrder<'_>,
    operation: &Operation,
    value: &str,
    floor: Floor,
    ceilings: &Ceilings,
) -> Option<i64> {
    let ClientRequest::BaseRead { key } = &operation.request else { return None };
    first_state(order, key, floor.revision, ceilings.at(operation.end), |record| {
        record.map_or("", |record| record.value.as_str()) == value
    })
}

/// Returns the first revision, within a base API delete's real-time bounds, at which its key was absent.
fn deleted_at(
    order: &EventOrder<'_>,
    operation: &Operation,
    floor: Floor,
    ceilings: &Ceilings,
) -> Option<i64> {
    let ClientRequest::BaseWrite { key, value: None } = &operation.request else { return None };
    first_state(order, key, floor.revision, ceilings.at(operation.end), |record| record.is_none())
}

/// Returns the first revision in `from..=to` at which the key's state satisfies `predicate`.
fn first_state(
    order: &EventOrder<'_>,
    key: &str,
    from: i64,
    to: i64,
    predicate: impl Fn(Option<&Record>) -> bool,
) -> Option<i64> {
    if predicate(order.record(key, from)) {
        return Some(from);
    }
    let record = |key_change: &KeyChange<'_>| {
        (key_change.event.mod_revision, predicate(key_change.event.record.as_ref()))
    };
    let later = order.after(key, from).map(record).take_while(|(revision, _)| *revision <= to);
    later.filter(|(_, is_match)| *is_match).map(|(revision, _)| revision).next()
}

struct OperationChecker<'a, 'h> {
    order: &'a EventOrder<'h>,
    owners: &'a Owners<'a, 'h>,
    ceilings: &'a Ceilings,
}

impl OperationChecker<'_, '_> {
    fn check_operation(&self, index: usize, operation: &Operation, floor: Floor, verdict: &mut Verdict) {
        if operation.end < operation.start {
            verdict.problem((CHECK, "malformed"), None, &[index], || {
                format!(
                    "an operation completed at {}, before it started at {}",
                    operation.end, operation.start
                )
            });
        }
        match (&operation.request, &operation.outcome) {
            (ClientRequest::Txn { .. }, Outcome::Done { .. }) => {
                let Some(response) = TxnResponse::from_operation(operation) else { return };
                self.check_response(index, &response, floor, verdict);
            }
            (ClientRequest::BaseWrite { key, value: Some(_) }, Outcome::BaseWritten) => {
                verdict.count("revision.base_writes", 1);
                self.check_base_put(index, key, floor, verdict);
            }
            (ClientRequest::BaseWrite { key, value: None }, Outcome::BaseWritten) => {
                verdict.count("revision.base_writes", 1);
                self.check_base_delete(index, operation, key, floor, verdict);
            }
            (ClientRequest::BaseRead { key }, Outcome::BaseFound { value }) => {
                verdict.count("revision.base_reads", 1);
                if found_at(self.order, operation, value, floor, self.ceilings).is_none() {
                    let to = self.ceilings.at(operation.end);
                    verdict.problem((CHECK, "stale-read"), Some(key), &floor.conflict_with(index), || {
                        format!(
                            "a base API read of {key} returned {value:?}, a value it had at no revision from {} (reported by \
                             {} before the read started) to {to} (the last possible when it completed)",
                            floor.revision,
                            floor.describe_source()
                        )
                    });
                }
            }
            (ClientRequest::Rpc(_), Outcome::Replied(_)) => {}
            (_, Outcome::Failed { .. }) => verdict.count("revision.failed", 1),
            (_, Outcome::Unknown { .. }) => {
                let took_effect = self.owners.inferred_revision(index).is_some();
                verdict.count("revision.unknown", 1);
                verdict.count("revision.unknown_that_happened", u64::from(took_effect));
            }
            (
                _,
                Outcome::Done { .. } | Outcome::BaseWritten | Outcome::BaseFound { .. } | Outcome::Replied(_),
            ) => {
                verdict.problem((CHECK, "malformed"), None, &[index], || {
                    "the outcome does not match the request type".to_owned()
                });
            }
        }
    }

    fn check_response(&self, index: usize, response: &TxnResponse<'_>, floor: Floor, verdict: &mut Verdict) {
        let (writes, revision) = (response.writes(), response.revision);
        let counter = match (writes, response.local) {
            (true, _) => "revision.writes",
            (false, true) => "revision.local_reads",
            (false, false) => "revision.reads",
        };
        verdict.count(counter, 1);
        verdict.count("revision.compares_that_failed", u64::from(!response.succeeded));
        let key = response.steps.first().map(Step::key);
        if !response.is_well_formed() {
            verdict.problem((CHECK, "malformed"), key, &[index], || {
                format!("the steps {:?} cannot produce {:?}", response.steps, response.results)
            });
            return;
        }
        let last = self.order.last_revision();
        if revision > last {
            // A write has already been reported as lost.
            if !writes {
                verdict.problem((CHECK, "future-revision"), key, &[index], || {
                    format!("a response has revision {revision}, but the last change has revision {last}")
                });
            }
            return;
        }
        if writes && revision <= floor.revision {
            verdict.problem((CHECK, "real-time"), key, &floor.conflict_with(index), || {
                format!(
                    "a write was acknowledged at revision {revision}, but before it started {} had reported revision {}",
                    floor.describe_source(),
                    floor.revision
                )
            });
        }
        if !writes && !response.local && revision < floor.revision {
            verdict.problem((CHECK, "stale-read"), key, &floor.conflict_with(index), || {
                format!(
                    "a linearizable read reflects revision {revision}, but before it started {} had reported revision {}",
                    floor.describe_source(),
                    floor.revision
                )
            });
        }
        response.check(index, self.order, verdict);
    }

    fn check_base_put(&self, index: usize, key: &str, floor: Floor, verdict: &mut Verdict) {
        match self.owners.inferred_revision(index) {
            None => verdict.problem((CHECK, "lost-write"), Some(key), &[index], || {
                format!(
                    "a base API write of {key} was acknowledged, but no change after revision {} matches it",
                    floor.revision
                )
            }),
            Some(revision) if revision <= floor.revision => {
                verdict.problem((CHECK, "real-time"), Some(key), &floor.conflict_with(index), || {
                    format!(
                        "a base API write of {key} took effect at revision {revision}, but before it started {} had \
                         reported revision {}",
                        floor.describe_source(),
                        floor.revision
                    )
                });
            }
            Some(_) => {}
        }
    }

    fn check_base_delete(
        &self,
        index: usize,
        operation: &Operation,
        key: &str,
        floor: Floor,
        verdict: &mut Verdict,
    ) {
        if deleted_at(self.order, operation, floor, self.ceilings).is_none() {
            let to = self.ceilings.at(operation.end);
            verdict.problem((CHECK, "lost-write"), Some(key), &floor.conflict_with(index), || {
                format!(
                    "a base API delete of {key} was acknowledged, but the key existed at every revision from {} \
                     (reported by {} before the delete started) to {to} (the last possible when it completed)",
                    floor.revision,
                    floor.describe_source()
                )
            });
        }
    }
}
