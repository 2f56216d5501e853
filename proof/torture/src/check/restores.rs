//! States that were restored out of the archive: each is exactly what was there at its revision.
//!
//! The order of changes gives the state at every revision, whatever was compacted since. A restored state has
//! the same keys with the same values, revisions, versions and leases. Only a lease may be missing that ended
//! later: where later changes had to be taken back, it was gone already.

use super::Verdict;
use super::event_order::Truth;
use super::txn_response::Answered;
use crate::history::{History, Moment, Nanos, Record, RestoredState};

const CHECK: &str = "restores";

/// How far the clocks of nodes and clients, which are those of one machine, may be apart.
const SLACK: Nanos = 100_000_000;

/// Judges all restored states.
pub(super) fn check(history: &History, truth: &Truth<'_>, verdict: &mut Verdict) {
    for state in &history.restored {
        verdict.count("restores.states", 1);
        verdict.count("restores.records", state.records.len() as u64);
        moment(history, state, truth.last_revision(), verdict);
        records(state, truth, verdict);
    }
}

/// Judges whether it is the moment that was asked for.
fn moment(history: &History, state: &RestoredState, last: i64, verdict: &mut Verdict) {
    let revision = state.revision;
    if revision > last {
        verdict.problem((CHECK, "future-revision"), None, &[], || {
            format!("revision {revision} was restored, and the last one is {last}")
        });
    }
    match state.wanted {
        Moment::Revision(wanted) => {
            if revision != wanted {
                verdict.problem((CHECK, "wrong-revision"), None, &[], || {
                    format!("revision {wanted} was asked for, and {revision} restored")
                });
            }
        }
        Moment::Time(time) => {
            let later = history.operations.iter().enumerate().find(|(_, operation)| {
                let answer = Answered::of(operation).filter(Answered::writes);
                operation.begun > time + SLACK && answer.is_some_and(|answer| answer.revision <= revision)
            });
            if let Some((index, write)) = later {
                verdict.problem((CHECK, "too-late"), None, &[index], || {
                    format!(
                        "the state at {time} ns was asked for, and revision {revision} restored, which has a \
                         write that began at {} ns",
                        write.begun
                    )
                });
            }
        }
    }
}

fn records(state: &RestoredState, truth: &Truth<'_>, verdict: &mut Verdict) {
    let revision = state.revision;
    let mut expected = truth.state(revision);
    for (key, record) in &state.records {
        let was = expected.remove(key.as_str());
        if was == Some(record) {
            continue;
        }
        let is_released = was.is_some_and(|was| is_without_lease(record, was));
        if is_released && truth.after(key, revision).next().is_some() {
            verdict.count("restores.leases_that_ended_later", 1);
            continue;
        }
        verdict.problem((CHECK, "record"), Some(key), &[], || {
            format!("restored as of revision {revision}, {key} is {record:?}, and it was {was:?}")
        });
    }
    for (key, was) in expected {
        verdict.problem((CHECK, "lost-key"), Some(key), &[], || {
            format!("restored as of revision {revision}, {key} is missing, and it was {was:?}")
        });
    }
}

/// True if a record is what it was but for its lease, which it has lost.
fn is_without_lease(record: &Record, was: &Record) -> bool {
    record.lease == 0 && was.lease != 0 && Record { lease: was.lease, ..record.clone() } == *was
}
