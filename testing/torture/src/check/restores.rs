//! Point-in-time recovery checker: each state restored from the archive equals the state at its revision.
//!
//! The event order gives the state at every revision, regardless of later compactions. A restored state must
//! have the same keys, values, revisions, versions and leases. The only exception is a lease that expired
//! later: if the restore had to roll back later changes, that lease was already gone.

use super::Verdict;
use super::reference_order::EventOrder;
use super::txn_response::TxnResponse;
use crate::history::{History, Nanos, Record, RestoreTarget, RestoredState};

const CHECK: &str = "restores";

/// Tolerated clock difference between nodes and clients, which run on one machine.
const CLOCK_TOLERANCE: Nanos = 100_000_000;

/// Checks all restored states.
pub(super) fn check(history: &History, order: &EventOrder<'_>, verdict: &mut Verdict) {
    for state in &history.restored {
        verdict.count("restores.states", 1);
        verdict.count("restores.records", state.records.len() as u64);
        check_target(history, state, order.last_revision(), verdict);
        check_records(state, order, verdict);
    }
}

/// Checks that the restored revision matches the requested revision or time.
fn check_target(history: &History, state: &RestoredState, last: i64, verdict: &mut Verdict) {
    let revision = state.revision;
    if revision > last {
        verdict.problem((CHECK, "future-revision"), None, &[], || {
            format!("restored revision {revision} is beyond the last revision {last}")
        });
    }
    match state.wanted {
        RestoreTarget::Revision(requested) => {
            if revision != requested {
                verdict.problem((CHECK, "wrong-revision"), None, &[], || {
                    format!("requested revision {requested}, but restored {revision}")
                });
            }
        }
        RestoreTarget::Time(time) => {
            let later = history.operations.iter().enumerate().find(|(_, operation)| {
                let response = TxnResponse::from_operation(operation).filter(TxnResponse::writes);
                operation.start > time + CLOCK_TOLERANCE
                    && response.is_some_and(|response| response.revision <= revision)
            });
            if let Some((index, write)) = later {
                verdict.problem((CHECK, "too-late"), None, &[index], || {
                    format!(
                        "requested the state at {time} ns, but restored revision {revision}, which includes a \
                         write that started at {} ns",
                        write.start
                    )
                });
            }
        }
    }
}

fn check_records(state: &RestoredState, order: &EventOrder<'_>, verdict: &mut Verdict) {
    let revision = state.revision;
    let mut expected = order.state(revision);
    for (key, record) in &state.records {
        let original = expected.remove(key.as_str());
        if original == Some(record) {
            continue;
        }
        let is_released = original.is_some_and(|original| is_without_lease(record, original));
        if is_released && order.after(key, revision).next().is_some() {
            verdict.count("restores.leases_that_ended_later", 1);
            continue;
        }
        verdict.problem((CHECK, "record"), Some(key), &[], || {
            format!(
                "in the state restored at revision {revision}, {key} is {record:?}, expected {original:?}"
            )
        });
    }
    for (key, original) in expected {
        verdict.problem((CHECK, "lost-key"), Some(key), &[], || {
            format!("in the state restored at revision {revision}, {key} is missing, expected {original:?}")
        });
    }
}

/// Returns whether `record` equals `original` except that it has lost its lease.
fn is_without_lease(record: &Record, original: &Record) -> bool {
    record.lease == 0
        && original.lease != 0
        && Record { lease: original.lease, ..record.clone() } == *original
}
