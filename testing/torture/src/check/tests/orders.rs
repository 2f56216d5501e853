//! Register histories that are and are not linearizable, and shrinking of violations.

use super::super::linearizability::{Linearization, MAX_STATES, search};
use super::super::register::items_for_key;
use super::super::{Verdict, register};
use super::model::{
    HistoryBuilder, base_read, base_write, delete, failed, get, mod_revision, put, put_leased, steps, txn,
    unknown,
};
use crate::history::{History, Outcome, Record, StepResult};

fn run_checker(history: &History) -> Verdict {
    let mut verdict = Verdict::default();
    register::check(history, &mut verdict);
    verdict
}

fn found(value: &str) -> Outcome {
    Outcome::BaseFound { value: value.to_owned() }
}

fn got(value: &str, revision: i64) -> Outcome {
    let record =
        Record { value: value.to_owned(), create_revision: 2, mod_revision: revision, version: 1, lease: 0 };
    Outcome::Done { revision, succeeded: true, results: vec![StepResult::Got(Some(record))] }
}

fn done(revision: i64, succeeded: bool, results: Vec<StepResult>) -> Outcome {
    Outcome::Done { revision, succeeded, results }
}

const K: &str = "base/k";
const R: &str = "reg/k";

#[test]
fn unknown_write_may_take_effect_long_after_timeout() {
    let mut builder = HistoryBuilder::new();
    builder.record((0, 1), base_write(K, Some("a")), Outcome::BaseWritten);
    builder.record((2, 3), base_write(K, Some("b")), unknown());
    builder.record((4, 5), base_read(K), found("a"));
    builder.record((6, 7), base_read(K), found("b"));
    assert!(run_checker(&builder.history).passed());
    // It takes effect only once, and nothing restores the old value.
    builder.record((8, 9), base_read(K), found("a"));
    let verdict = run_checker(&builder.history);
    assert_eq!(verdict.counted("wgl.problems"), 1, "{verdict}");
    let operations = &verdict.problems[0].operations;
    assert!(operations.len() == 3 && operations.ends_with(&[3, 4]), "{verdict}");
}

#[test]
fn failed_write_has_no_effect() {
    let mut builder = HistoryBuilder::new();
    builder.record((0, 1), base_write(K, Some("a")), failed());
    builder.record((2, 3), base_read(K), found(""));
    assert!(run_checker(&builder.history).passed());
    builder.record((4, 5), base_read(K), found("a"));
    assert!(!run_checker(&builder.history).passed());
}

#[test]
fn unknown_writes_can_form_a_chain() {
    let mut builder = HistoryBuilder::new();
    builder.record((0, 1), steps(&[put(R, "a")]), done(2, true, vec![StepResult::Put]));
    builder.record((2, 3), txn(&[mod_revision(R, 2)], &[put(R, "b")], &[]), unknown());
    // A client learns only much later that "b" has revision 3.
    builder.record((4, 5), txn(&[mod_revision(R, 3)], &[put(R, "c")], &[]), unknown());
    builder.record((6, 7), steps(&[get(R)]), got("c", 4));
    assert!(run_checker(&builder.history).passed(), "{}", run_checker(&builder.history));
    builder.record((8, 9), steps(&[get(R)]), got("b", 3));
    assert!(!run_checker(&builder.history).passed());
}

#[test]
fn unknown_write_may_explain_failed_compare() {
    let mut builder = HistoryBuilder::new();
    builder.record((0, 1), steps(&[put(R, "a")]), done(2, true, vec![StepResult::Put]));
    let failed_cas =
        builder.record((4, 5), txn(&[mod_revision(R, 2)], &[put(R, "c")], &[]), done(3, false, Vec::new()));
    assert!(!run_checker(&builder.history).passed());
    let other = builder.record((2, 3), steps(&[put(R, "b")]), unknown());
    assert!(run_checker(&builder.history).passed());
    // In that case the old value cannot be read again.
    let read = builder.record((6, 7), steps(&[get(R)]), got("a", 2));
    let verdict = run_checker(&builder.history);
    assert!(!verdict.passed());
    assert_eq!(verdict.problems[0].operations, [0, failed_cas, read], "{verdict}");
    builder.history.operations[other].request = steps(&[delete(R)]);
    assert!(!run_checker(&builder.history).passed());
}

#[test]
fn delete_count_reveals_whether_key_existed() {
    for (first, second, is_valid) in [(1, 0, true), (1, 1, false), (0, 1, false)] {
        let mut builder = HistoryBuilder::new();
        builder.record((0, 1), steps(&[put(R, "a")]), done(2, true, vec![StepResult::Put]));
        builder.record((2, 3), steps(&[delete(R)]), done(3, true, vec![StepResult::Deleted(first)]));
        builder.record((4, 5), steps(&[delete(R)]), done(3, true, vec![StepResult::Deleted(second)]));
        assert_eq!(run_checker(&builder.history).passed(), is_valid, "{first} {second}");
        builder.record((0, 1), steps(&[delete(R)]), unknown());
        assert!(run_checker(&builder.history).passed() || second == 1, "{first} {second}");
    }
}

#[test]
fn txn_reads_its_own_put() {
    for (value, is_valid) in [("b", true), ("a", false)] {
        let mut builder = HistoryBuilder::new();
        builder.record((0, 1), steps(&[put(R, "a")]), done(2, true, vec![StepResult::Put]));
        let Outcome::Done { results, .. } = got(value, 3) else { panic!("expected a response") };
        let results = vec![StepResult::Put, results[0].clone()];
        builder.record((2, 3), steps(&[put(R, "b"), get(R)]), done(3, true, results));
        assert_eq!(run_checker(&builder.history).passed(), is_valid, "{value}");
    }
}

#[test]
fn register_check_skips_local_reads_and_leased_keys() {
    let mut builder = HistoryBuilder::new();
    builder.call((0, 1), steps(&[put(R, "a")]));
    builder.call((2, 3), steps(&[put(R, "b")]));
    builder.local((4, 5), &[R], 2);
    builder.call((6, 7), steps(&[put_leased("reg/l", "c", 7)]));
    builder.model.expire_lease(7, 8);
    builder.call((9, 10), steps(&[get("reg/l")]));
    let verdict = run_checker(&builder.history);
    assert!(verdict.passed(), "{verdict}");
    assert_eq!((verdict.counted("wgl.keys"), verdict.counted("wgl.skipped_leased_keys")), (1, 1));
}

#[test]
fn search_stops_at_state_budget() {
    let mut builder = HistoryBuilder::new();
    for value in 0..12 {
        builder.record((0, 100), base_write(K, Some(&format!("v{value}"))), Outcome::BaseWritten);
    }
    builder.record((200, 201), base_read(K), found("w"));
    let items = items_for_key(&builder.history, K);
    assert_eq!(search(&items, 100), Linearization::BudgetExceeded);
    assert!(matches!(search(&items, MAX_STATES), Linearization::NotLinearizable { .. }));
}

#[test]
fn violation_in_long_history_is_shrunk() {
    let mut builder = HistoryBuilder::new();
    for step in 0..2000 {
        let value = format!("v{step}");
        let (start, end) = (step * 10, step * 10 + 5);
        builder.record((start, end), base_write(K, Some(&value)), Outcome::BaseWritten);
        builder.record((start + 6, start + 7), base_read(K), found(&value));
    }
    assert!(run_checker(&builder.history).passed());
    let Outcome::BaseFound { value } = &mut builder.history.operations[2001].outcome else {
        panic!("expected a read")
    };
    "v990".clone_into(value);
    let verdict = run_checker(&builder.history);
    assert_eq!(verdict.counted("wgl.problems"), 1, "{verdict}");
    let operations = &verdict.problems[0].operations;
    assert!(operations.len() <= 4 && operations.contains(&2001), "{verdict}");
}
