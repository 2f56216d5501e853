//! `/v1/batch`: ordered bulk writes, and progress reporting on failure.

use std::fmt::Write as _;
use std::time::Duration;

use kvorum_config::Limits;
use serde_json::{Value, json};

use super::raw_client::request;
use super::{Fixture, eventually, limits};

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
fn batch_uses_fewest_transactions_within_limit() {
    let t = Fixture::new();
    let response = t.request("POST", "/v1/batch", &puts(300));
    assert_eq!(
        (response.status, response.json()),
        (200, json!({"revision": 4, "operations": 300, "transactions": 3}))
    );
    for n in 0..300 {
        assert_eq!(t.value(format!("{n:05}").as_bytes()).unwrap(), format!("v{n}"));
    }
}

#[test]
fn batch_last_write_of_key_wins() {
    let t = Fixture::new();
    let response = t.request(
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
    assert_eq!(response.json(), json!({"revision": 4, "operations": 8, "transactions": 3}));
    assert_eq!(t.value(b"a"), None);
    assert_eq!(t.value(b"b").unwrap(), "3");
    assert_eq!(t.value(b"c").unwrap(), &b"\xff"[..]);
}

#[test]
fn empty_batch_returns_revision() {
    let t = Fixture::new();
    t.put(b"k", b"v");
    let response = t.request("POST", "/v1/batch", r#"{"operations":[]}"#);
    assert_eq!(response.json(), json!({"revision": 2, "operations": 0, "transactions": 0}));
}

#[test]
fn invalid_batch_changes_nothing() {
    let t = Fixture::new();
    let good = || json!({"put": {"key": "k", "value": "v"}});
    for (bad, expected) in [
        (json!({}), "operations[1] must be exactly one of put and delete"),
        (json!({"put": {"key": "k"}}), "operations[1].put needs value"),
        (json!({"put": {"key": "k", "value_base64": "*"}}), "operations[1].put.value_base64 is not base64"),
        (json!({"put": {"key": "", "value": ""}}), "operations[1].put.key is empty"),
        (json!({"delete": {"key": "k", "prefix": "k"}}), "operations[1].delete must specify exactly one of"),
        (
            json!({"put": {"key": "k", "value": "", "previous": true}}),
            "operations[1].put.previous is not supported in a batch",
        ),
        (
            json!({"delete": {"key": "k", "previous": true}}),
            "operations[1].delete.previous is not supported in a batch",
        ),
    ] {
        let response = t.request("POST", "/v1/batch", &batch(&json!([good(), bad])));
        assert_eq!(response.error(400, "invalid_request"), json!({"operation": 1}));
        assert!(response.message().starts_with(expected), "{}", response.message());
    }
    for (bad, details) in [
        (
            json!({"put": {"key": "k".repeat(65), "value": ""}}),
            json!({"operation": 1, "what": "the key", "size": 65, "limit": 64, "option": "max_key_bytes"}),
        ),
        (
            json!({"delete": {"start": "k", "end": "l".repeat(65_538)}}),
            json!({"operation": 1, "what": "the key", "size": 65_538, "limit": 65_536, "option": "max_key_bytes"}),
        ),
        (
            json!({"put": {"key": "k", "value": "v".repeat(262_145)}}),
            json!({"operation": 1, "what": "the value", "size": 262_145, "limit": 262_144, "option": "max_value_bytes"}),
        ),
    ] {
        let response = t.request("POST", "/v1/batch", &batch(&json!([good(), bad])));
        assert_eq!(response.error(413, "too_large"), details);
        assert!(response.message().starts_with("operations[1]."), "{}", response.message());
    }
    for (body, expected) in [
        ("{}", "missing field `operations`"),
        (r#"{"operations":[{"get":{"key":"k"}}]}"#, "operations[0].get: unknown field `get`"),
        (r#"{"operations":[{"txn":{}}]}"#, "operations[0].txn: unknown field `txn`"),
        (r#"{"operations":[],"x":1}"#, "x: unknown field `x`"),
        (r#"{"operations":[{"put":{"key":"k","value":"v"}}"#, "EOF while parsing a list"),
    ] {
        let response = t.request("POST", "/v1/batch", body);
        response.error(400, "invalid_request");
        assert!(response.message().contains(expected), "{}", response.message());
    }
    let idempotency_key = [("Idempotency-Key", "t")];
    t.request_with("POST", "/v1/batch", &idempotency_key, &puts(1)).error(400, "invalid_request");
    t.request("POST", "/v1/batch?x=1", &puts(1)).error(400, "invalid_request");
    assert_eq!(t.revision(), 1);
}

#[test]
fn batch_failure_reports_completed_operations() {
    let t = Fixture::new();
    let mut operations: Vec<_> =
        (0..200).map(|n| json!({"put": {"key": format!("{n}"), "value": ""}})).collect();
    operations[150]["put"]["lease"] = json!(9);
    let response = t.request("POST", "/v1/batch", &batch(&json!(operations)));
    assert_eq!(response.error(404, "lease_not_found"), json!({"completed": 128, "lease": 9}));
    assert_eq!(
        response.message(),
        "128 of 200 operations were executed before this error: lease 9 does not exist"
    );
    assert!(t.value(b"127").is_some());
    assert!(t.value(b"128").is_none());
}

#[test]
fn batch_interrupted_by_shutdown_reports_completed_operations() {
    // One transaction per operation keeps the batch running long enough.
    let t = Fixture::with_limits(Limits { max_txn_ops: 1, ..limits() });
    let mut client = t.client();
    client.send(&request("POST", "/v1/batch", &[], puts(10_000).as_bytes()));
    eventually(|| t.revision() > 1);
    t.node.run(t.node.replica.consensus.drain_writes(Duration::from_secs(60)));
    let response = client.read_response(false).unwrap();
    let completed = t.revision() - 1;
    assert_eq!(response.error(503, "unavailable"), json!({"completed": completed}));
    let expected =
        format!("{completed} of 10000 operations were executed before this error: node 1 is stopping");
    assert_eq!((response.message(), response.header("retry-after")), (expected, Some("1")));
}

#[test]
fn parsed_objects_count_against_memory_budget() {
    let t = Fixture::with_limits(Limits { max_inflight_bytes: 512 << 10, ..limits() });
    let small = format!(r#"{{"then":[{}{{}}]}}"#, r#"{"txn":{}},"#.repeat(20_000));
    t.request("POST", "/v1/txn", &small).error(413, "too_large");
    let lists = format!(r#"{{"then":[{}{{}}]}}"#, "[null,null,null,[]],".repeat(20_000));
    t.request("POST", "/v1/txn", &lists).error(400, "too_many_operations");
    t.request("POST", "/v1/batch", &puts(10_000)).error(413, "too_large");
    assert_eq!(t.request("POST", "/v1/batch", &puts(500)).status, 200);
    let braces = "{[".repeat(50_000);
    let body = batch(&json!([{"put": {"key": "k", "value": braces}}]));
    assert_eq!(t.request("POST", "/v1/batch", &body).status, 200, "braces inside a value are not objects");
}
