//! Checker tests: valid histories, and the same histories with each kind of violation.

mod anomalies;
mod appends;
mod labelled;
mod model;
mod mutations;
mod mutators;
mod orders;
mod restores;
mod rpcs;
mod simulated;
mod watches;

use super::{Verdict, check};
use crate::history::{ClientApi, Compare, History, Outcome, StepResult, WatchLog, WatchLogEntry};
use model::{
    HistoryBuilder, base_read, base_write, delete, failed, get, mod_revision, put, put_leased, steps, txn,
    unknown, watch_entries,
};

/// Returns the distinct problems found, as `checker/kind`.
fn kinds(verdict: &Verdict) -> Vec<String> {
    let mut kinds: Vec<String> =
        verdict.problems.iter().map(|problem| format!("{}/{}", problem.check, problem.kind)).collect();
    kinds.sort();
    kinds.dedup();
    kinds
}

#[track_caller]
fn assert_valid(history: &History) -> Verdict {
    let verdict = check(history);
    assert!(verdict.passed(), "{verdict}");
    verdict
}

/// Builds a valid history that exercises every checker. The comments give operation indexes and revisions.
fn valid_history() -> History {
    let mut builder = HistoryBuilder::new();
    builder.call((0, 10), steps(&[put("bank/a", "60"), put("bank/b", "40")])); // 0, revision 2
    builder.call((20, 30), steps(&[put("reg/a", "v1")])); // 1, 3
    builder.call((40, 50), steps(&[get("reg/a")])); // 2
    builder.call((60, 70), txn(&[mod_revision("reg/a", 3)], &[put("reg/a", "v2")], &[get("reg/a")])); // 3, 4
    builder.call((80, 90), txn(&[mod_revision("reg/a", 3)], &[put("reg/a", "v3")], &[get("reg/a")])); // 4
    builder.call_without_response((100, 110), steps(&[put("reg/b", "v4")])); // 5, 5
    builder.record((120, 130), steps(&[put("reg/b", "v5")]), unknown()); // 6
    builder.record((140, 150), steps(&[put("reg/b", "v6")]), failed()); // 7
    builder.call((160, 170), base_write("base/s", Some("v7"))); // 8, 6
    builder.call((180, 190), base_read("base/s")); // 9
    builder.call((200, 210), base_write("base/s", None)); // 10, 7
    builder.call((220, 230), base_read("base/s")); // 11
    builder.call((240, 250), txn(&[mod_revision("list/x", 0)], &[put("list/x", "1")], &[])); // 12, 8
    builder.call((260, 270), txn(&[mod_revision("list/x", 8)], &[put("list/x", "1,2")], &[])); // 13, 9
    builder.call((280, 290), steps(&[get("list/x"), get("list/y")])); // 14
    builder.local((300, 310), &["reg/a", "reg/b"], 3); // 15
    let create = |lease| {
        let free = Compare::CreateRevision { key: "lock/l".to_owned(), revision: 0 };
        txn(&[free], &[put_leased("lock/l", "me", lease)], &[])
    };
    builder.call((320, 330), create(5)); // 16, 10
    builder.hold(1, (331, 390), 5, 10);
    builder.model.expire_lease(5, 400); // 11
    builder.call((410, 420), create(6)); // 17, 12
    builder.hold(2, (421, 480), 6, 12);
    builder.call((430, 440), steps(&[get("bank/a"), get("bank/b")])); // 18
    let same = [mod_revision("bank/a", 2), mod_revision("bank/b", 2)];
    builder.call((450, 460), txn(&same, &[put("bank/a", "50"), put("bank/b", "50")], &[])); // 19, 13
    builder.call((470, 480), steps(&[get("bank/a"), get("bank/b")])); // 20
    builder.call((490, 500), steps(&[delete("reg/b")])); // 21, 14
    builder.call((510, 520), steps(&[delete("reg/b")])); // 22
    builder.call((530, 540), steps(&[get("reg/c"), put("reg/c", "v8"), get("reg/c")])); // 23, 15
    builder.history.bank_total = Some(100);
    let mut registers = watch_entries(&builder.model, "reg/", 2, 1);
    registers.truncate(3);
    registers.push(WatchLogEntry::Progress { at: 2_000_000_000, revision: 4 });
    registers.push(WatchLogEntry::Lost { at: 2_000_000_001, reason: "reset".to_owned() });
    registers.extend(watch_entries(&builder.model, "reg/", 5, 2));
    registers.push(WatchLogEntry::Progress { at: 3_000_000_000, revision: 15 });
    let watch = WatchLog::new(2, ClientApi::Grpc, "reg/".to_owned(), registers);
    builder.history.watches.push(watch);
    builder.finish()
}

#[test]
fn lock_service_changes_need_no_request_and_holds_are_checked() {
    let with_lock_service = |second_from| {
        let mut builder = HistoryBuilder::new();
        builder.model.run(&steps(&[put_leased("mutex/a/5", "", 5)]), 10); // revision 2
        builder.model.run(&steps(&[put_leased("mutex/a/6", "", 6)]), 20); // 3
        builder.hold(1, (30, 90), 5, 2);
        builder.model.run(&steps(&[delete("mutex/a/5")]), 100); // 4
        builder.hold(2, (second_from, 190), 6, 3);
        builder.model.expire_lease(6, 200); // 5
        builder.finish()
    };
    let verdict = assert_valid(&with_lock_service(110));
    assert_eq!(verdict.counted("revision.changes_by_the_lock_service"), 2);
    assert_eq!(verdict.counted("lock.holds"), 2);
    assert_eq!(kinds(&check(&with_lock_service(80))), ["lock/overlap"]);
}

#[test]
fn valid_history_passes_with_full_coverage() {
    let verdict = assert_valid(&valid_history());
    for (counter, expected) in [
        ("truth.revisions", 14),
        ("truth.changes", 16),
        ("revision.writes", 10),
        ("revision.reads", 6),
        ("revision.local_reads", 1),
        ("revision.base_reads", 2),
        ("revision.base_writes", 2),
        ("revision.failed", 1),
        ("revision.unknown", 2),
        ("revision.unknown_that_happened", 1),
        ("revision.lease_ends", 1),
        ("revision.compares_that_failed", 1),
        ("wgl.keys", 4),
        ("append.transactions", 3),
        ("append.elements", 2),
        ("bank.whole_reads", 2),
        ("bank.transfers", 2),
        ("lock.holds", 2),
        ("watch.watchers", 3),
        ("watch.progress", 2),
        ("watch.opened", 4),
        ("watch.reached_the_end", 3),
        ("finals.nodes", 3),
        ("finals.registers", 3),
        ("finals.base_keys", 1),
    ] {
        assert_eq!(verdict.counted(counter), expected, "{counter}\n{verdict}");
    }
}

#[test]
fn bank_that_was_never_opened_passes() {
    let mut builder = HistoryBuilder::new();
    builder.call((0, 1), steps(&[get("bank/a"), get("bank/b")]));
    builder.history.bank_total = Some(100);
    assert_valid(&builder.finish());
}

#[test]
fn empty_history_fails() {
    assert_eq!(kinds(&check(&History::default())), ["finals/no-nodes"]);
}

#[test]
fn verdict_round_trips_json_and_displays() {
    let mut history = valid_history();
    read_record(&mut history, 2).as_mut().expect("the read found the key").value = "v0".to_owned();
    let verdict = check(&history);
    let text = serde_json::to_string(&verdict).expect("a verdict serializes");
    assert_eq!(serde_json::from_str::<Verdict>(&text).expect("a verdict deserializes"), verdict);
    assert!(
        verdict.to_string().contains("revision/wrong-read: a read at revision 3 returned reg/a"),
        "{verdict}"
    );
}

#[test]
fn verdict_counts_problems_beyond_limit() {
    let mut history = valid_history();
    for _ in 0..200 {
        let operation = history.operations[6].clone();
        history.operations.push(crate::history::Operation { outcome: done(99), ..operation });
    }
    let verdict = check(&history);
    assert_eq!(verdict.counted("revision.problems"), 200);
    assert_eq!(verdict.problems.iter().filter(|problem| problem.check == "revision").count(), 50);
}

/// Returns the outcome of a successful put.
fn done(revision: i64) -> Outcome {
    Outcome::Done { revision, succeeded: true, results: vec![StepResult::Put] }
}

/// Returns the record that an operation's first get found.
fn read_record(history: &mut History, index: usize) -> &mut Option<crate::history::Record> {
    let Outcome::Done { results, .. } = &mut history.operations[index].outcome else {
        panic!("the operation has no response")
    };
    let found = results.iter_mut().find_map(|result| match result {
        StepResult::Got(record) => Some(record),
        StepResult::Put | StepResult::Deleted(_) => None,
    });
    found.expect("the operation has a get")
}

/// Returns the revision in an operation's response.
fn response_revision(history: &mut History, index: usize) -> &mut i64 {
    let Outcome::Done { revision, .. } = &mut history.operations[index].outcome else {
        panic!("the operation has no response")
    };
    revision
}
