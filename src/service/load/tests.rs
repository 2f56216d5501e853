//! Tests of what the load tracker counts, and for how long.

use std::time::Duration;

use kvorum_core::command::{Command, DeleteOp, Op, PutOp, Txn, Write};
use kvorum_core::keyspace::{KeyRange, RangeRequest};

use super::*;

fn anonymous() -> LoadSource<'static> {
    LoadSource { user: b"", address: None }
}

fn counts(reads: u64, writes: u64, bytes: u64, watches: u64) -> LoadCounts {
    LoadCounts { reads, writes, bytes, watches }
}

fn prefix(text: &'static str) -> LoadName {
    LoadName::Prefix(text.into())
}

#[test]
fn load_counts_each_operation_at_its_start_key() {
    let tracker = LoadTracker::new(Instant::now());
    let put = |key: &'static str| {
        Op::Put(PutOp { key: key.into(), value: Some("v".into()), lease: None, want_previous: false })
    };
    let delete = Op::Delete(DeleteOp { keys: KeyRange::prefix("b/"), want_previous: false });
    let read = Op::Range(RangeRequest::new(KeyRange::all()));
    let nested = Txn { failure: vec![put("a/1"), delete], ..Txn::default() };
    let txn = Txn { success: vec![read, Op::Txn(nested)], failure: vec![put("c/1")], compares: vec![] };
    tracker.begin(anonymous(), Request::Write(&Command::new(Write::Txn(txn)))).finish(100);
    for command in
        [Command::put("a/1", "v"), Command::delete("a/2"), Command::new(Write::Compact { revision: 1 })]
    {
        tracker.begin(anonymous(), Request::Write(&command)).finish(0);
    }
    tracker.begin(anonymous(), Request::ReadKey(b"a/3")).finish(10);
    // Its client gives up.
    drop(tracker.begin(anonymous(), Request::Read(&KeyRange::prefix("b/"))));

    let by_prefix = [
        (prefix("a/"), counts(1, 3, 18, 0)),
        (prefix("b/"), counts(1, 1, 0, 0)),
        (prefix(""), counts(1, 0, 100, 0)),
    ];
    assert_eq!(tracker.last_minute(TopBy::Prefix).rows, by_prefix);
    assert_eq!(tracker.last_minute(TopBy::User).rows, [(LoadName::Unknown, counts(3, 5, 118, 0))]);
    let hour = tracker.last_hour().prefixes;
    let writes: Vec<_> = hour.iter().map(|load| load.writes.iter().sum::<u64>()).collect();
    assert_eq!(writes, [0, 3, 1]);
}

#[test]
fn load_of_all_threads_is_exact_and_grouped_without_ports() {
    let tracker = LoadTracker::new(Instant::now());
    let read = |principal: Principal, addr: &str, count: u64| {
        let source = LoadSource::new(&principal, addr.parse().ok());
        for _ in 0..count {
            tracker.begin(source, Request::ReadKey(b"k")).finish(0);
        }
    };
    std::thread::scope(|scope| {
        scope.spawn(|| read(Principal::user("bob", 1), "10.0.0.9:1", 10_000));
        scope.spawn(|| read(Principal::user("bob", 2), "[::ffff:10.0.0.9]:2", 10_000));
        scope.spawn(|| read(Principal::Operator, "[::1]:3", 2));
        scope.spawn(|| read(Principal::Anonymous, "a Unix socket", 1));
    });

    let rows = |by| -> Vec<_> {
        tracker.last_minute(by).rows.into_iter().map(|(name, counts)| (name, counts.reads)).collect()
    };
    let bob = LoadName::User("bob".to_owned());
    assert_eq!(rows(TopBy::User), [(bob, 20_000), (LoadName::Operator, 2), (LoadName::Unknown, 1)]);
    let ip = |text: &str| LoadName::Address(text.parse().unwrap());
    assert_eq!(rows(TopBy::Address), [(ip("10.0.0.9"), 20_000), (ip("::1"), 2), (LoadName::Unknown, 1)]);
}

#[test]
fn load_expires_after_a_minute_and_a_watch_when_it_is_closed() {
    let mut tracker = LoadTracker::new(Instant::now());
    let open = || tracker.count_watch(anonymous().stream(Request::ReadKey(b"watched/1")));
    let (first, second) = (open(), open());
    tracker.begin(anonymous(), Request::ReadKey(b"old/1")).finish(0);
    tracker.since -= Duration::from_secs(40);
    tracker.begin(anonymous(), Request::ReadKey(b"new/1")).finish(0);
    tracker.count_streamed(&first.source, 7);
    tracker.since -= Duration::from_secs(22);

    let expected = [(prefix("watched/"), counts(0, 0, 7, 2)), (prefix("new/"), counts(1, 0, 0, 0))];
    assert_eq!(tracker.last_minute(TopBy::Prefix).rows, expected);

    drop(first);
    tracker.since -= Duration::from_secs(600);
    assert_eq!(tracker.last_minute(TopBy::Prefix).rows, [(prefix("watched/"), counts(0, 0, 0, 1))]);
    drop(second);
    assert_eq!(tracker.last_minute(TopBy::Prefix).rows, []);
    assert_eq!(tracker.last_hour().prefixes.len(), 2, "the hour still has both reads");
}
