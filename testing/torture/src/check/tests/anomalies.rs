//! One violation of each kind, injected into an otherwise valid history.

use super::model::{HistoryBuilder, base_read, base_write, failed, put, steps};
use super::{check, done, kinds, read_record, response_revision, valid_history};
use crate::history::{ClientRequest, Event, History, LockHold, Outcome, Record, StepResult, WatchLogEntry};

type Mutation = (&'static str, fn(&mut History));

#[track_caller]
fn assert_detected(mutations: &[Mutation]) {
    for (expected, mutate) in mutations {
        let mut history = valid_history();
        mutate(&mut history);
        assert_ne!(history, valid_history(), "the mutation for {expected} changed nothing");
        let verdict = check(&history);
        assert!(
            kinds(&verdict).iter().any(|kind| kind == expected),
            "{expected} was not detected:\n{verdict}"
        );
    }
}

fn events(history: &mut History, watcher: usize) -> impl Iterator<Item = &mut Vec<Event>> {
    history.watches[watcher].entries.iter_mut().filter_map(|entry| match entry {
        WatchLogEntry::Events { events, .. } => Some(events),
        WatchLogEntry::Opened { .. }
        | WatchLogEntry::Created { .. }
        | WatchLogEntry::Progress { .. }
        | WatchLogEntry::Compacted { .. }
        | WatchLogEntry::Lost { .. } => None,
    })
}

/// Changes the event for `key` at `revision` in every watcher's log.
fn rewrite(history: &mut History, revision: i64, key: &str, change: impl Fn(&mut Event)) {
    for watcher in 0..history.watches.len() {
        for event in events(history, watcher).flatten() {
            if event.mod_revision == revision && event.key == key {
                change(event);
            }
        }
    }
}

/// Removes a revision from every watcher's log.
fn drop_revision(history: &mut History, revision: i64) {
    for watcher in 0..history.watches.len() {
        for events in events(history, watcher) {
            events.retain(|event| event.mod_revision != revision);
        }
    }
}

fn put_record(event: &mut Event) -> &mut Record {
    event.record.as_mut().expect("the event is a put")
}

#[test]
fn event_order_violations_are_detected() {
    assert_detected(&[
        ("truth/disagreement", |history| {
            let event =
                events(history, 1).flatten().find(|event| event.key == "reg/c").expect("the key was put");
            put_record(event).value = "v9".to_owned();
        }),
        ("truth/disagreement", |history| {
            for events in events(history, 1) {
                events.retain(|event| event.key != "bank/b");
            }
        }),
        ("truth/hole", |history| drop_revision(history, 9)),
        ("truth/hole", |history| history.final_states.iter_mut().for_each(|state| state.revision = 16)),
        ("truth/record", |history| rewrite(history, 4, "reg/a", |event| put_record(event).version = 3)),
        ("truth/record", |history| {
            rewrite(history, 4, "reg/a", |event| put_record(event).create_revision = 4);
        }),
        ("truth/record", |history| rewrite(history, 4, "reg/a", |event| put_record(event).mod_revision = 3)),
        ("truth/record", |history| rewrite(history, 3, "reg/a", |event| event.record = None)),
        ("truth/final-state", |history| {
            let records = &mut history.final_states[2].records;
            records.get_mut("reg/c").expect("the key exists").lease = 4;
        }),
        ("truth/final-state", |history| drop(history.final_states[1].records.remove("reg/c"))),
        ("truth/final-state", |history| {
            let records = &mut history.final_states[1].records;
            let record = records["reg/c"].clone();
            records.insert("reg/d".to_owned(), record);
        }),
    ]);
}

#[test]
fn write_violations_are_detected() {
    assert_detected(&[
        ("revision/lost-write", |history| drop_revision(history, 15)),
        ("revision/lost-write", |history| {
            rewrite(history, 3, "reg/a", |event| put_record(event).value = "v9".into());
        }),
        ("revision/lost-write", |history| {
            rewrite(history, 10, "lock/l", |event| put_record(event).lease = 9);
        }),
        ("revision/lost-write", |history| {
            rewrite(history, 6, "base/s", |event| put_record(event).value = "v9".into());
        }),
        ("revision/duplicate-revision", |history| *response_revision(history, 3) = 3),
        ("revision/lost-write", |history| *response_revision(history, 23) = 16),
        ("revision/failed-write", |history| history.operations[1].outcome = failed()),
        ("revision/failed-write", |history| history.operations[5].outcome = failed()),
        ("revision/failed-write", |history| history.operations[8].outcome = failed()),
        ("revision/failed-write", |history| history.operations[10].outcome = failed()),
        ("revision/unexplained-change", |history| {
            history.operations[5].request = steps(&[put("reg/b", "v44")]);
        }),
        ("revision/unexplained-change", |history| {
            // The operation starts after its change has been observed.
            history.operations[5].start = 9_000_000_000;
            history.operations[5].end = 9_000_000_001;
        }),
        ("revision/unexplained-change", |history| {
            // The deleted key had no lease.
            rewrite(history, 10, "lock/l", |event| put_record(event).lease = 0);
        }),
        ("revision/real-time", |history| history.operations[23].start = 9_000_000_000),
        ("revision/real-time", |history| {
            let operation = &mut history.operations[3];
            (operation.start, operation.end) = (95, 96);
        }),
        ("revision/unexplained-change", |history| {
            let operation = &mut history.operations[8];
            (operation.start, operation.end) = (600, 610);
        }),
        ("revision/malformed", |history| history.operations[2].outcome = done(3)),
        ("revision/malformed", |history| history.operations[2].outcome = Outcome::BaseWritten),
        ("revision/malformed", |history| history.operations[2].end = 39),
        ("revision/malformed", |history| {
            let ClientRequest::Txn { local, .. } = &mut history.operations[1].request else {
                panic!("expected a transaction")
            };
            *local = true;
        }),
    ]);
}

#[test]
fn base_writes_out_of_real_time_order_are_detected() {
    let mut builder = HistoryBuilder::new();
    builder.call((20, 30), base_write("base/s", Some("v1")));
    builder.call((0, 10), base_write("base/t", Some("v2")));
    let verdict = check(&builder.finish());
    assert_eq!(kinds(&verdict), ["revision/real-time"], "{verdict}");
    assert_eq!(verdict.problems[0].operations, [1, 0], "{verdict}");
}

#[test]
fn base_delete_without_effect_is_detected() {
    let mut builder = HistoryBuilder::new();
    builder.call((0, 1), base_write("base/s", Some("v1")));
    builder.record((2, 3), base_write("base/s", None), Outcome::BaseWritten);
    let verdict = check(&builder.finish());
    assert_eq!(kinds(&verdict), ["finals/lost-write", "revision/lost-write"], "{verdict}");
}

#[test]
fn read_violations_are_detected() {
    assert_detected(&[
        ("revision/wrong-read", |history| *read_record(history, 2) = None),
        ("revision/wrong-read", |history| read_record(history, 2).as_mut().expect("found").version = 2),
        ("revision/wrong-read", |history| {
            *read_record(history, 23) = Some(valid_history().final_states[0].records["reg/c"].clone());
        }),
        ("revision/local-read", |history| *read_record(history, 15) = None),
        ("revision/stale-read", |history| {
            history.operations[2].start = 75;
            history.operations[2].end = 76;
        }),
        ("revision/stale-read", |history| {
            // A watcher had seen the newer revision earlier.
            let WatchLogEntry::Events { at, .. } = &mut history.watches[0].entries[3] else {
                panic!("events")
            };
            *at = 35;
        }),
        ("revision/stale-read", |history| {
            let state = history.operations[9].outcome.clone();
            history.operations[11].outcome = state;
        }),
        ("revision/stale-read", |history| {
            history.operations[9].outcome = Outcome::BaseFound { value: "v99".to_owned() };
        }),
        ("revision/stale-read", |history| {
            // One base API read returns the newer state, and a later one the older.
            history.operations[8].end = 600;
            history.operations[9].start = 165;
            history.operations[9].end = 168;
            let mut later = history.operations[9].clone();
            (later.start, later.end) = (169, 171);
            later.request = base_read("base/s");
            later.outcome = Outcome::BaseFound { value: String::new() };
            history.operations.push(later);
        }),
        ("revision/future-revision", |history| *response_revision(history, 20) = 16),
        ("revision/compare", |history| {
            let Outcome::Done { succeeded, results, .. } = &mut history.operations[4].outcome else {
                panic!("done")
            };
            *succeeded = false;
            results.clear();
            let ClientRequest::Txn { compares, otherwise, .. } = &mut history.operations[4].request else {
                panic!("txn")
            };
            otherwise.clear();
            compares[0] = super::mod_revision("reg/a", 4);
        }),
        ("revision/compare", |history| {
            let ClientRequest::Txn { compares, .. } = &mut history.operations[3].request else {
                panic!("txn")
            };
            compares[0] = super::mod_revision("reg/a", 2);
        }),
        ("revision/wrong-delete", |history| {
            let Outcome::Done { results, .. } = &mut history.operations[23].outcome else { panic!("done") };
            results.insert(0, StepResult::Deleted(0));
            let ClientRequest::Txn { then, .. } = &mut history.operations[23].request else { panic!("txn") };
            then.insert(0, super::delete("reg/a"));
        }),
    ]);
}

#[test]
fn bank_violations_are_detected() {
    assert_detected(&[
        ("bank/wrong-total", |history| history.bank_total = Some(101)),
        ("bank/wrong-total", |history| {
            read_record(history, 18).as_mut().expect("found").value = "61".to_owned();
        }),
        ("bank/wrong-total", |history| *read_record(history, 18) = None),
        ("bank/wrong-total", |history| {
            rewrite(history, 13, "bank/a", |event| put_record(event).value = "51".into());
        }),
        ("bank/wrong-total", |history| {
            history.final_states[1].records.get_mut("bank/a").expect("the key exists").value =
                "49".to_owned();
        }),
        ("bank/wrong-total", |history| {
            history.final_states[1].records.retain(|key, _| !key.starts_with("bank/"));
        }),
        ("bank/negative", |history| {
            read_record(history, 18).as_mut().expect("found").value = "-60".to_owned();
        }),
        ("bank/no-balance", |history| {
            read_record(history, 18).as_mut().expect("found").value = "much".to_owned();
        }),
    ]);
}

#[test]
fn lock_violations_are_detected() {
    assert_detected(&[
        ("lock/overlap", |history| history.lock_holds[0].until = 422),
        ("lock/overlap", |history| {
            // The longest hold counts, not the latest.
            history.lock_holds[0].until = 1000;
            let LockHold { from, until, .. } = &mut history.lock_holds[1];
            (*from, *until) = (500, 501);
            let third = LockHold { from: 600, until: 601, fencing: 13, ..history.lock_holds[1].clone() };
            history.lock_holds.push(third);
        }),
        ("lock/fencing", |history| history.lock_holds[1].fencing = 9),
        ("lock/fencing", |history| history.lock_holds[1].fencing = 10),
        ("lock/no-key", |history| history.lock_holds[1].fencing = 13),
        ("lock/no-key", |history| history.lock_holds[1].lease = 7),
        ("lock/malformed", |history| history.lock_holds[1].until = 400),
        ("lock/ended-early", |history| {
            for entry in &mut history.watches[1].entries {
                if let WatchLogEntry::Events { at, events, .. } = entry
                    && events.iter().any(|event| event.mod_revision == 11)
                {
                    *at = 380;
                }
            }
        }),
    ]);
}

#[test]
fn final_state_violations_are_detected() {
    assert_detected(&[
        ("finals/revision", |history| history.final_states[1].revision = 14),
        ("finals/applied-index", |history| history.final_states[1].applied_index += 1),
        ("finals/state-hash", |history| history.final_states[1].state_hash.push('x')),
        ("finals/records", |history| drop(history.final_states[1].records.remove("reg/a"))),
        ("finals/no-nodes", |history| history.final_states.clear()),
        ("finals/lost-write", |history| {
            for state in &mut history.final_states {
                state.records.remove("reg/a");
            }
        }),
        ("finals/lost-write", |history| {
            for state in &mut history.final_states {
                let record = valid_history().final_states[0].records["reg/c"].clone();
                state.records.insert("base/s".to_owned(), Record { value: "v7".to_owned(), ..record });
            }
        }),
        ("finals/lost-write", |history| {
            for state in &mut history.final_states {
                state.records.get_mut("reg/c").expect("the key exists").value = "v9".to_owned();
            }
        }),
    ]);
}
