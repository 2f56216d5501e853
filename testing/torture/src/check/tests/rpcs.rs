//! Tests of the range, compaction and lease checkers.

use super::model::{HistoryBuilder, delete, failed, put, put_leased, steps, txn, unknown};
use super::{check, kinds};
use crate::history::Outcome::Replied;
use crate::history::Reply::{Applied, Compacted, FutureRevision, LeaseNotFound};
use crate::history::{ClientRequest, Compare, Nanos, Outcome, Page, Range, Record, Reply, Rpc};

const SECOND: Nanos = 1_000_000_000;

fn rpc(builder: &mut HistoryBuilder, at: Nanos, rpc: Rpc, outcome: Outcome) {
    builder.record((at, at + 1), ClientRequest::Rpc(rpc), outcome);
}

/// Returns the kinds of violations after `script`. It starts at revision 3, which has deleted `c` and kept `a` and `b`.
/// Those are attached to lease 7, which was granted for five seconds.
fn violations(script: impl FnOnce(&mut HistoryBuilder)) -> String {
    let mut builder = HistoryBuilder::new();
    rpc(&mut builder, 0, Rpc::Grant(5), Replied(Reply::from_lease(7, 5)));
    builder.call((2, 3), steps(&["a", "b", "c"].map(|key| put_leased(key, "v", 7))));
    builder.call((4, 5), steps(&[delete("c")]));
    script(&mut builder);
    kinds(&check(&builder.finish())).join(" ")
}

fn all(revision: Option<i64>) -> Range {
    Range { start: "a".into(), end: Some("z".into()), revision, ..Range::default() }
}

fn page(revision: i64, keys: &str, count: usize, more: bool) -> Reply {
    let record = Record { value: "v".into(), create_revision: 2, mod_revision: 2, version: 1, lease: 7 };
    Reply::Page(Page {
        revision,
        items: keys.chars().map(|key| (key.into(), record.clone())).collect(),
        count,
        more,
    })
}

#[test]
fn page_equals_the_state_at_its_revision() {
    let first = || Range { limit: Some(1), ..all(None) };
    for (range, reply, expected) in [
        (all(None), page(3, "ab", 2, false), ""),
        (all(None), page(3, "ba", 2, false), "range/items"),
        (all(None), page(3, "abc", 2, false), "range/items"),
        (all(None), page(2, "abc", 3, false), "range/revision"),
        (all(None), page(4, "ab", 2, false), "range/revision"),
        (Range { local: true, ..all(None) }, page(2, "abc", 3, false), ""),
        (Range { local: true, ..all(None) }, page(2, "ab", 2, false), "range/items"),
        (all(Some(2)), page(3, "abc", 3, false), ""),
        (all(Some(2)), page(3, "ab", 2, false), "range/items"),
        (all(Some(4)), FutureRevision, ""),
        (all(Some(4)), page(3, "ab", 2, false), "range/revision"),
        (all(Some(3)), FutureRevision, "range/revision"),
        (first(), page(3, "a", 2, true), ""),
        (first(), page(3, "a", 1, true), "range/count"),
        (first(), page(3, "a", 2, false), "range/count"),
        (Range { descending: true, ..first() }, page(3, "b", 2, true), ""),
        (Range { keys_only: true, ..first() }, page(3, "a", 2, true), "range/items"),
        (Range { count_only: true, ..first() }, page(3, "", 2, false), ""),
        (Range { end: None, ..first() }, page(3, "a", 1, false), ""),
    ] {
        let case = format!("{range:?} {reply:?}");
        assert_eq!(violations(|it| rpc(it, 10, Rpc::Range(range), Replied(reply))), expected, "{case}");
    }
}

#[test]
fn history_is_missing_exactly_below_a_compaction() {
    let (read, done) = (|revision| Rpc::Range(all(Some(revision))), || Replied(Applied(3)));
    for (compaction, at, request, reply, expected) in [
        (done(), 30, read(2), Compacted, ""),
        (done(), 10, read(2), Compacted, "compaction/premature"),
        (done(), 30, read(3), Compacted, "compaction/premature"),
        (done(), 30, read(2), page(3, "abc", 3, false), "compaction/lost"),
        (done(), 30, Rpc::Range(all(None)), Compacted, "compaction/premature"),
        (done(), 21, read(2), page(3, "abc", 3, false), ""),
        (done(), 30, Rpc::Compact(3), Compacted, ""),
        (done(), 30, Rpc::Compact(3), Applied(3), "compaction/lost"),
        (unknown(), 30, read(2), Compacted, ""),
        (unknown(), 30, read(2), page(3, "abc", 3, false), ""),
        (failed(), 30, Rpc::Compact(3), Compacted, "compaction/premature"),
    ] {
        let case = format!("{compaction:?} {at} {request:?} {reply:?}");
        let found = violations(|it| {
            rpc(it, 20, Rpc::Compact(3), compaction);
            rpc(it, at, request, Replied(reply));
        });
        assert_eq!(found, expected, "{case}");
    }
}

#[test]
fn lease_ends_by_revocation_or_after_its_ttl() {
    let renewed = || Replied(Reply::from_lease(7, 5));
    // Watchers see the deletion a second later.
    for (deleted_at, second, request, outcome, expected) in [
        (Some(2), 2, Rpc::Revoke(7), Replied(Applied(4)), ""),
        (Some(2), 2, Rpc::Revoke(7), unknown(), ""),
        (Some(2), 4, Rpc::Revoke(7), unknown(), "lease/ended-early"),
        (Some(2), 2, Rpc::Revoke(7), failed(), "lease/ended-early"),
        (None, 2, Rpc::Revoke(7), Replied(Applied(3)), "lease/kept-key"),
        (Some(5), 2, Rpc::Revoke(7), Replied(Applied(3)), "lease/ended-twice"),
        (None, 6, Rpc::Renew(7), Replied(LeaseNotFound), "lease/kept-key"),
        (Some(5), 7, Rpc::Revoke(7), Replied(Applied(4)), "lease/ended-twice"),
        (Some(5), 2, Rpc::Renew(7), unknown(), ""),
        (Some(5), 2, Rpc::Renew(7), renewed(), "lease/ended-early"),
        (Some(5), 7, Rpc::Renew(7), renewed(), "lease/revived"),
        (Some(5), 2, Rpc::Renew(7), Replied(LeaseNotFound), "lease/ended-early"),
        (Some(5), 5, Rpc::Renew(7), Replied(LeaseNotFound), ""),
    ] {
        let case = format!("{deleted_at:?} {second} {request:?} {outcome:?}");
        let found = violations(|it| {
            rpc(it, second * SECOND, request, outcome);
            if let Some::<Nanos>(at) = deleted_at {
                it.model.expire_lease(7, at * SECOND);
            }
        });
        assert_eq!(found, expected, "{case}");
    }
}

#[test]
fn only_a_request_deletes_some_keys_of_a_lease() {
    let request = steps(&[delete("a")]);
    assert_eq!(violations(|it| drop(it.model.run(&request, 5 * SECOND))), "lease/kept-key");
    assert_eq!(violations(|it| _ = it.call_without_response((10, 11), request)), "");
}

#[test]
fn version_compare_is_checked() {
    for (version, expected) in [(1, "revision/compare"), (2, "")] {
        let request = txn(&[Compare::Version { key: "a".into(), version }], &[put("a", "w")], &[]);
        let outcome = Outcome::Done { revision: 3, succeeded: false, results: Vec::new() };
        assert_eq!(violations(|it| _ = it.record((10, 11), request, outcome)), expected);
    }
}
