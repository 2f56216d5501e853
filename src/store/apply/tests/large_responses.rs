//! Tests the handling of large responses.

use kvorum_core::command::{PutOp, Txn};
use kvorum_core::keyspace::{KeyRange, RangeRequest, Sort, SortBy};

use super::*;

#[test]
fn outcome_caching_is_independent_of_waiting_client() {
    let put = PutOp { key: "k".into(), value: Some("new".into()), lease: Some(0), want_previous: true };
    let smallest = RangeRequest {
        sort: Some(Sort::ascending(SortBy::Value)),
        limit: Some(1),
        keys_only: true,
        ..RangeRequest::new(KeyRange::all())
    };
    let txn = Txn { success: vec![Op::Put(put), Op::Range(smallest)], ..Txn::default() };
    let command = idempotent("t", 0, 1000, Command::new(Write::Txn(txn)));
    let run = |replaced: usize, sorted: usize, max_response_bytes: Option<usize>| {
        let machine = Machine::new();
        machine.run(&Command::put("k", vec![7; replaced]));
        machine.run(&Command::put("other", vec![b'z'; sorted]));
        let mut session = machine.mvcc().begin();
        let context = Context {
            proposal: &command.encode(),
            term: TERM,
            index: 1,
            membership: &Membership::default(),
            max_response_bytes,
        };
        let response = apply(&mut session, &mut AuthBatch::default(), &command, context).unwrap();
        session.commit().unwrap();
        let stored = machine.mvcc().idempotency(b"t\0\0\0\0t").unwrap().unwrap();
        (response, IdempotencyRecord::decode(stored).unwrap().outcome)
    };
    for (replaced, sorted, is_cached) in [
        (10, 10, true),
        (60 << 10, 10, true),
        (70 << 10, 10, false),
        (300 << 10, 10, false),
        (10, 200 << 10, true),
        (10, 300 << 10, false),
    ] {
        let (response, cached) = run(replaced, sorted, Some(MAX_RESPONSE_BYTES));
        assert!(matches!(response.result, OutcomeResult::Txn(_)), "{response}");
        let unavailable = outcome(4, OutcomeResult::Rejected(Rejection::ResponseUnavailable { revision: 4 }));
        assert_eq!(cached, if is_cached { response } else { unavailable });
        assert_eq!(run(replaced, sorted, None).1, cached);
        assert_eq!(run(replaced, sorted, Some(1)).1, cached);
    }
}

#[test]
fn txn_with_oversized_response_still_executes() {
    let machine = Machine::new();
    machine.run(&Command::put("k", vec![7; MAX_RESPONSE_BYTES / 2]));
    let read = Op::Range(RangeRequest::new(KeyRange::One("k".into())));
    let put = PutOp { key: "l".into(), value: Some("v".into()), lease: Some(0), want_previous: false };
    let txn = Txn { success: vec![read.clone(), read, Op::Put(put)], ..Txn::default() };
    let command = Command::new(Write::Txn(txn));
    let lost =
        |revision| outcome(revision, OutcomeResult::Rejected(Rejection::ResponseUnavailable { revision }));
    assert_eq!(machine.run(&command), lost(3));
    assert_eq!(machine.value("l"), Some("v".into()));
    let command = idempotent("t", 0, 1000, command);
    assert_eq!(machine.run(&command), lost(4));
    assert_eq!(machine.run(&command), lost(4), "once");
    assert_eq!(machine.mvcc().revision(), 4);
}
