//! `/v1/batch`: many writes in order, and how far a failed one came.

use std::fmt::Write as _;
use std::time::Duration;

use serde_json::{Value, json};

use super::raw_client::request;
use super::{Fixture, eventually, limits};
use crate::config::Limits;

fn puts(count: usize) -> String {
    let mut body = r#"{"operations":["#.to_owned();
    for n in 0..count {
        let comma = if n == 0 { "" } else { "," };
        write!(body, r#"{comma}{{"put":{{"key":"{n:05}","value":"v{n}"}}}}"#).unwrap();
    }
    body + "]}"
}

fn batch(operations: &Value) -> String {
    json!({ "operations": operations }).to_string()
}

#[test]
fn a_batch_is_carried_out_in_as_few_transactions_as_the_limit_permits() {
    let t = Fixture::new();
    let answer = t.call("POST", "/v1/batch", &puts(300));
    assert_eq!(
        (answer.status, answer.json()),
        (200, json!({"revision": 4, "operations": 300, "transactions": 3}))
    );
    for n in 0..300 {
        assert_eq!(t.value(format!("{n:05}").as_bytes()).unwrap(), format!("v{n}"));
    }
}

#[test]
fn the_last_write_of_a_key_wins() {
    let t = Fixture::new();
    let answer = t.call(
        "POST",
        "/v1/batch",
        &batch(&json!([
            {"put": {"key": "a", "value": "1"}},
            {"put": {"key": "b", "value": "1"}},
            {"put": {"key": "a", "value": "2"}},
            {"delete": {"prefix": "b"}},
            {"put": {"key": "c", "value_base64": "/w=="}},
            {"put": {"key": "b", "value": "3"}},
            {"put": {"key": "c", "keep_value": true, "keep_lease": true}},
            {"delete": {"key": "a"}},
        ])),
    );
    assert_eq!(answer.json(), json!({"revision": 4, "operations": 8, "transactions": 3}));
    assert_eq!(t.value(b"a"), None);
    assert_eq!(t.value(b"b").unwrap(), "3");
    assert_eq!(t.value(b"c").unwrap(), &b"\xff"[..]);
}

#[test]
fn an_empty_batch_answers_the_revision() {
    let t = Fixture::new();
    t.put(b"k", b"v");
    let answer = t.call("POST", "/v1/batch", r#"{"operations":[]}"#);
    assert_eq!(answer.json(), json!({"revision": 2, "operations": 0, "transactions": 0}));
}

#[test]
fn a_mistake_anywhere_changes_nothing() {
    let t = Fixture::new();
    let good = || json!({"put": {"key": "k", "value": "v"}});
    for (bad, expected) in [
        (json!({}), "operations[1] must be exactly one of put and delete"),
        (json!({"put": {"key": "k"}}), "operations[1].put needs value"),
        (json!({"put": {"key": "k", "value_base64": "*"}}), "operations[1].put.value_base64 is not base64"),
        (json!({"put": {"key": "", "value": ""}}), "operations[1].put.key is empty"),
        (json!({"delete": {"key": "k", "prefix": "k"}}), "operations[1].delete must name its keys"),
        (
            json!({"put": {"key": "k", "value": "", "previous": true}}),
            "operations[1].put.previous is not answered by a batch",
        ),
        (
            json!({"delete": {"key": "k", "previous": true}}),
            "operations[1].delete.previous is not answered by a batch",
        ),
    ] {
        let answer = t.call("POST", "/v1/batch", &batch(&json!([good(), bad])));
        assert_eq!(answer.error(400, "invalid_request"), json!({"operation": 1}));
        assert!(answer.message().starts_with(expected), "{}", answer.message());
    }
    for (bad, details) in [
        (
            json!({"put": {"key": "k".repeat(65), "value": ""}}),
            json!({"operation": 1, "what": "the key", "size": 65, "limit": 64, "option": "max_key_bytes"}),
        ),
        (
            json!({"delete": {"start": "k", "end": "l".repeat(66)}}),
            json!({"operation": 1, "what": "the key", "size": 66, "limit": 64, "option": "max_key_bytes"}),
        ),
        (
            json!({"put": {"key": "k", "value": "v".repeat(262_145)}}),
            json!({"operation": 1, "what": "the value", "size": 262_145, "limit": 262_144, "option": "max_value_bytes"}),
        ),
    ] {
        let answer = t.call("POST", "/v1/batch", &batch(&json!([good(), bad])));
        assert_eq!(answer.error(413, "too_large"), details);
        assert!(answer.message().starts_with("operations[1]."), "{}", answer.message());
    }
    for (body, expected) in [
        ("{}", "missing field `operations`"),
        (r#"{"operations":[{"get":{"key":"k"}}]}"#, "operations[0].get: unknown field `get`"),
        (r#"{"operations":[{"txn":{}}]}"#, "operations[0].txn: unknown field `txn`"),
        (r#"{"operations":[],"x":1}"#, "x: unknown field `x`"),
        (r#"{"operations":[{"put":{"key":"k","value":"v"}}"#, "EOF while parsing a list"),
    ] {
        let answer = t.call("POST", "/v1/batch", body);
        answer.error(400, "invalid_request");
        assert!(answer.message().contains(expected), "{}", answer.message());
    }
    let token = [("Idempotency-Key", "t")];
    t.call_with("POST", "/v1/batch", &token, &puts(1)).error(400, "invalid_request");
    t.call("POST", "/v1/batch?x=1", &puts(1)).error(400, "invalid_request");
    assert_eq!(t.revision(), 1);
}

#[test]
fn a_failure_midway_says_how_many_operations_were_carried_out() {
    let t = Fixture::new();
    let mut operations: Vec<_> =
        (0..200).map(|n| json!({"put": {"key": format!("{n}"), "value": ""}})).collect();
    operations[150]["put"]["lease"] = json!(9);
    let answer = t.call("POST", "/v1/batch", &batch(&json!(operations)));
    assert_eq!(answer.error(404, "lease_not_found"), json!({"completed": 128, "lease": 9}));
    assert_eq!(answer.message(), "128 of 200 operations were carried out, and then: lease 9 does not exist");
    assert!(t.value(b"127").is_some());
    assert!(t.value(b"128").is_none());
}

#[test]
fn a_node_that_stops_says_how_many_operations_it_carried_out() {
    // Each takes a transaction, so that the batch lasts.
    let t = Fixture::limited(Limits { max_txn_ops: 1, ..limits() });
    let mut client = t.client();
    client.send(&request("POST", "/v1/batch", &[], puts(10_000).as_bytes()));
    eventually(|| t.revision() > 1);
    t.node.run(t.node.replica.consensus.finish_writes(Duration::from_secs(60)));
    let answer = client.answer(false).unwrap();
    let completed = t.revision() - 1;
    assert_eq!(answer.error(503, "unavailable"), json!({"completed": completed}));
    let expected = format!("{completed} of 10000 operations were carried out, and then: node 1 is stopping");
    assert_eq!((answer.message(), answer.header("retry-after")), (expected, Some("1")));
}

#[test]
fn the_objects_that_a_body_is_read_into_count_as_in_flight() {
    let t = Fixture::limited(Limits { max_inflight_bytes: 512 << 10, ..limits() });
    let small = format!(r#"{{"then":[{}{{}}]}}"#, r#"{"txn":{}},"#.repeat(20_000));
    t.call("POST", "/v1/txn", &small).error(429, "overloaded");
    let lists = format!(r#"{{"then":[{}{{}}]}}"#, "[null,null,null,[]],".repeat(20_000));
    t.call("POST", "/v1/txn", &lists).error(429, "overloaded");
    t.call("POST", "/v1/batch", &puts(10_000)).error(429, "overloaded");
    assert_eq!(t.call("POST", "/v1/batch", &puts(500)).status, 200);
    let braces = "{[".repeat(50_000);
    let body = batch(&json!([{"put": {"key": "k", "value": braces}}]));
    assert_eq!(t.call("POST", "/v1/batch", &body).status, 200, "those of a value are no objects");
}
