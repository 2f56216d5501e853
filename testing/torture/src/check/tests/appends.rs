//! List-append histories with each of Adya's and Elle's anomalies, and with none.

use super::super::{Verdict, append};
use super::kinds;
use super::model::{HistoryBuilder, failed, get, mod_revision, put, txn, unknown};
use crate::history::{ClientRequest, History, Nanos, Outcome, Record, StepResult};

/// Builds a history of transactions that read or append to lists. The checker uses a revision only to
/// identify a version of a list, so these tests use the list's length as its revision.
struct Lists(HistoryBuilder);

fn record(value: &str, revision: i64) -> Record {
    Record { value: value.to_owned(), create_revision: 1, mod_revision: revision, version: 1, lease: 0 }
}

impl Lists {
    fn new() -> Self {
        Self(HistoryBuilder::new())
    }

    /// Adds a transaction that reads the given lists. A list's revision is its length.
    fn read(&mut self, span: (Nanos, Nanos), lists: &[(&str, &str)]) -> usize {
        let then: Vec<_> = lists.iter().map(|(list, _)| get(list)).collect();
        let results = lists
            .iter()
            .map(|(_, value)| StepResult::Got((!value.is_empty()).then(|| record(value, length(value)))))
            .collect();
        let outcome = Outcome::Done { revision: 1, succeeded: true, results };
        self.0.record(span, txn(&[], &then, &[]), outcome)
    }

    /// Builds a request that compares the lengths of some lists and sets others.
    fn call(compared: &[(&str, &str)], set: &[(&str, &str)]) -> ClientRequest {
        let conditions: Vec<_> = compared.iter().map(|(list, old)| mod_revision(list, length(old))).collect();
        let then: Vec<_> = set.iter().map(|(list, value)| put(list, value)).collect();
        txn(&conditions, &then, &[])
    }

    fn append(&mut self, span: (Nanos, Nanos), compared: &[(&str, &str)], set: &[(&str, &str)]) -> usize {
        let results = set.iter().map(|_| StepResult::Put).collect();
        let revision = set.iter().map(|(_, value)| length(value)).max().unwrap_or_default();
        let outcome = Outcome::Done { revision, succeeded: true, results };
        self.0.record(span, Self::call(compared, set), outcome)
    }

    fn check(&self) -> Verdict {
        run_checker(&self.0.history)
    }
}

fn length(value: &str) -> i64 {
    value.split(',').filter(|element| !element.is_empty()).count() as i64
}

fn run_checker(history: &History) -> Verdict {
    let mut verdict = Verdict::default();
    append::check(history, &mut verdict);
    verdict
}

#[track_caller]
fn assert_found(verdict: &Verdict, kind: &str, operations: &[usize]) {
    assert_eq!(kinds(verdict), [format!("append/{kind}")], "{verdict}");
    let mut named = verdict.problems[0].operations.clone();
    named.sort_unstable();
    assert_eq!(named, operations, "{verdict}");
}

const X: &str = "list/x";
const Y: &str = "list/y";

#[test]
fn append_serial_history_passes() {
    let mut lists = Lists::new();
    lists.append((0, 1), &[(X, "")], &[(X, "1")]);
    lists.append((2, 3), &[(X, "1"), (Y, "")], &[(X, "1,2"), (Y, "3")]);
    lists.read((4, 5), &[(X, "1,2"), (Y, "3")]);
    lists.0.record((6, 7), Lists::call(&[(X, "1,2")], &[(X, "1,2,4")]), unknown());
    lists.0.record((6, 7), Lists::call(&[(Y, "3")], &[(Y, "3,5")]), unknown());
    lists.read((8, 9), &[(X, "1,2,4"), (Y, "3")]);
    let verdict = lists.check();
    assert!(verdict.passed(), "{verdict}");
    assert_eq!(verdict.counted("append.elements"), 4);
}

#[test]
fn append_write_cycle_is_g0() {
    let mut lists = Lists::new();
    lists.append((0, 100), &[], &[(X, "1"), (Y, "2,1")]);
    lists.append((0, 100), &[], &[(Y, "2"), (X, "1,2")]);
    lists.read((200, 201), &[(X, "1,2"), (Y, "2,1")]);
    assert_found(&lists.check(), "G0", &[0, 1]);
}

#[test]
fn append_circular_information_flow_is_g1c() {
    let mut lists = Lists::new();
    for (own, other) in [(X, Y), (Y, X)] {
        let results = vec![StepResult::Put, StepResult::Got(Some(record("1", 1)))];
        let outcome = Outcome::Done { revision: 1, succeeded: true, results };
        lists.0.record((0, 100), txn(&[], &[put(own, "1"), get(other)], &[]), outcome);
    }
    assert_found(&lists.check(), "G1c", &[0, 1]);
}

#[test]
fn append_aborted_read_is_g1a() {
    let mut lists = Lists::new();
    lists.0.record((0, 1), Lists::call(&[(X, "")], &[(X, "1")]), failed());
    lists.read((2, 3), &[(X, "1")]);
    assert_found(&lists.check(), "G1a", &[0, 1]);
    // A transaction whose compares failed has not appended either.
    let Outcome::Done { succeeded, .. } = &mut lists.0.history.operations[1].outcome else {
        panic!("expected a response")
    };
    assert!(*succeeded);
    lists.0.history.operations[0].outcome =
        Outcome::Done { revision: 5, succeeded: false, results: Vec::new() };
    assert_found(&lists.check(), "G1a", &[0, 1]);
}

#[test]
fn append_intermediate_read_is_g1b() {
    let mut lists = Lists::new();
    lists.append((0, 100), &[(X, "")], &[(X, "1,2")]);
    lists.read((0, 100), &[(X, "1")]);
    let verdict = lists.check();
    assert!(kinds(&verdict).contains(&"append/G1b".to_owned()), "{verdict}");
}

#[test]
fn append_read_skew_is_g_single() {
    let mut lists = Lists::new();
    lists.append((0, 100), &[(X, ""), (Y, "")], &[(X, "1"), (Y, "2")]);
    lists.read((0, 100), &[(X, "1"), (Y, "")]);
    assert_found(&lists.check(), "G-single", &[0, 1]);
}

#[test]
fn append_write_skew_is_g2() {
    let mut lists = Lists::new();
    lists.append((0, 100), &[(X, ""), (Y, "")], &[(X, "1")]);
    lists.append((0, 100), &[(X, ""), (Y, "")], &[(Y, "2")]);
    lists.read((200, 201), &[(X, "1"), (Y, "2")]);
    assert_found(&lists.check(), "G2", &[0, 1]);
}

#[test]
fn append_long_fork_is_g2() {
    let mut lists = Lists::new();
    lists.append((0, 100), &[(X, "")], &[(X, "1")]);
    lists.append((0, 100), &[(Y, "")], &[(Y, "2")]);
    lists.read((0, 100), &[(X, "1"), (Y, "")]);
    lists.read((0, 100), &[(X, ""), (Y, "2")]);
    assert_found(&lists.check(), "G2", &[0, 1, 2, 3]);
}

#[test]
fn append_realtime_cycles_are_classified() {
    let mut lists = Lists::new();
    lists.append((0, 1), &[(X, "")], &[(X, "1")]);
    lists.read((2, 3), &[(X, "")]);
    assert_found(&lists.check(), "G-single-realtime", &[0, 1]);

    let mut lists = Lists::new();
    lists.append((10, 11), &[(X, "")], &[(X, "1")]);
    lists.read((0, 5), &[(X, "1")]);
    assert_found(&lists.check(), "G1c-realtime", &[0, 1]);

    let mut lists = Lists::new();
    lists.append((10, 11), &[], &[(X, "1")]);
    lists.append((0, 5), &[], &[(X, "1,2")]);
    assert_found(&lists.check(), "G0-realtime", &[0, 1]);

    let mut lists = Lists::new();
    lists.append((0, 10), &[(X, "")], &[(X, "1")]);
    lists.append((0, 10), &[(Y, "")], &[(Y, "2")]);
    lists.append((20, 30), &[(X, "1")], &[(X, "1,3")]);
    lists.read((11, 40), &[(X, "1,3"), (Y, "")]);
    assert_found(&lists.check(), "G-single-realtime", &[1, 3]);

    let mut lists = Lists::new();
    lists.read((0, 100), &[(X, ""), (Y, "2")]);
    lists.append((0, 10), &[(X, "")], &[(X, "1")]);
    lists.append((20, 30), &[(Y, "")], &[(Y, "2")]);
    assert_found(&lists.check(), "G-single-realtime", &[0, 1, 2]);

    // No transaction reads another's write, but each misses a write that completed before it started.
    let mut lists = Lists::new();
    lists.append((0, 10), &[(X, "")], &[(X, "1")]);
    lists.append((20, 30), &[(X, ""), (Y, "")], &[(Y, "2")]);
    lists.read((40, 50), &[(X, "1"), (Y, "")]);
    let verdict = lists.check();
    assert!(!verdict.passed(), "{verdict}");
}

#[test]
fn append_local_read_may_be_stale_but_not_from_future() {
    let local = |lists: &mut Lists, index: usize| {
        let ClientRequest::Txn { local, .. } = &mut lists.0.history.operations[index].request else {
            panic!("txn")
        };
        *local = true;
    };
    let mut lists = Lists::new();
    lists.append((0, 1), &[(X, "")], &[(X, "1")]);
    let read = lists.read((2, 3), &[(X, "")]);
    local(&mut lists, read);
    assert!(lists.check().passed(), "{}", lists.check());

    let mut lists = Lists::new();
    lists.append((10, 11), &[(X, "")], &[(X, "1")]);
    let read = lists.read((0, 5), &[(X, "1")]);
    local(&mut lists, read);
    assert_found(&lists.check(), "G1c-realtime", &[0, 1]);
}

#[test]
fn append_lost_updates_are_detected() {
    let mut lists = Lists::new();
    lists.append((0, 100), &[(X, "")], &[(X, "1")]);
    lists.append((0, 100), &[(X, "")], &[(X, "2")]);
    let verdict = lists.check();
    assert!(kinds(&verdict).contains(&"append/incompatible-order".to_owned()), "{verdict}");
    assert!(kinds(&verdict).contains(&"append/lost-append".to_owned()), "{verdict}");

    let mut lists = Lists::new();
    lists.append((0, 1), &[(X, "")], &[(X, "1")]);
    lists.append((2, 3), &[(X, "1")], &[(X, "1,2")]);
    let mut state = lists.0.model.node_state(1);
    state.records.insert(X.to_owned(), record("1", 2));
    lists.0.history.final_states = vec![state];
    assert_found(&lists.check(), "lost-append", &[1]);
    lists.0.history.final_states[0].records.clear();
    assert!(kinds(&lists.check()).contains(&"append/lost-append".to_owned()), "{}", lists.check());
    let records = &mut lists.0.history.final_states[0].records;
    records.insert(X.to_owned(), record("2,1", 2));
    assert_found(&lists.check(), "incompatible-order", &[1]);
}

#[test]
fn append_duplicate_and_garbage_elements_are_detected() {
    let mut lists = Lists::new();
    lists.append((0, 1), &[(X, "")], &[(X, "1")]);
    lists.read((2, 3), &[(X, "1,1")]);
    assert!(kinds(&lists.check()).contains(&"append/duplicate".to_owned()), "{}", lists.check());

    let mut lists = Lists::new();
    lists.append((0, 1), &[(X, "")], &[(X, "1")]);
    lists.read((2, 3), &[(X, "1,7")]);
    assert_found(&lists.check(), "garbage", &[1]);

    let mut lists = Lists::new();
    lists.append((0, 1), &[(X, "")], &[(X, "1")]);
    lists.0.record((0, 1), Lists::call(&[(X, "")], &[(X, "1")]), unknown());
    let verdict = lists.check();
    assert!(kinds(&verdict).contains(&"append/not-unique".to_owned()), "{verdict}");
}
