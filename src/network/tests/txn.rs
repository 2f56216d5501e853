//! `/v1/txn`: JSON requests and responses.

use kvorum_config::Limits;
use proptest::prelude::*;
use serde_json::{Value, json};

use super::{Fixture, limits};

impl Fixture {
    fn txn(&self, body: &Value) -> Value {
        let response = self.request("POST", "/v1/txn", &body.to_string());
        assert_eq!(response.status, 200, "{}", response.text());
        response.json()
    }

    /// Asserts that the transaction is rejected, and returns the error message.
    #[track_caller]
    fn txn_error(&self, body: &str) -> String {
        let response = self.request("POST", "/v1/txn", body);
        response.error(400, "invalid_request");
        assert_eq!(self.revision(), 1, "{body}");
        response.message()
    }
}

#[test]
fn txn_executes_at_one_revision() {
    let t = Fixture::new();
    t.put(b"a", b"1");
    t.put(b"b/1", b"x");
    t.put(b"b/2", b"\xff");
    let response = t.txn(&json!({
        "compare": [{"key": "a", "target": "value", "relation": "=", "value": "1"}],
        "then": [
            {"put": {"key": "a", "value": "2", "previous": true}},
            {"put": {"key": "new", "value_base64": "/w==", "previous": true}},
            {"put": {"key_base64": "/g==", "value": ""}},
            {"get": {"key": "a"}},
            {"delete": {"prefix": "b/", "previous": true}},
            {"delete": {"start": "c", "end": "d"}},
            {"get": {"start_base64": "bg=="}},
        ],
    }));
    let item = |key, value, created, modified, version| {
        json!({"key": key, "value": value,
        "create_revision": created, "mod_revision": modified, "version": version})
    };
    let new =
        json!({"key": "new", "value_base64": "/w==", "create_revision": 5, "mod_revision": 5, "version": 1});
    let bytes =
        json!({"key_base64": "/g==", "value": "", "create_revision": 5, "mod_revision": 5, "version": 1});
    let b2 =
        json!({"key": "b/2", "value_base64": "/w==", "create_revision": 4, "mod_revision": 4, "version": 1});
    let expected = json!({"revision": 5, "succeeded": true, "results": [
        {"put": {"revision": 5, "previous": item("a", "1", 2, 2, 1)}},
        {"put": {"revision": 5, "previous": null}},
        {"put": {"revision": 5}},
        {"get": {"revision": 5, "items": [item("a", "2", 2, 5, 2)], "count": 1, "more": false}},
        {"delete": {"revision": 5, "deleted": 2, "previous": [item("b/1", "x", 3, 3, 1), b2]}},
        {"delete": {"revision": 5, "deleted": 0}},
        {"get": {"revision": 5, "items": [new, bytes], "count": 2, "more": false}},
    ]});
    assert_eq!(response, expected);
    assert_eq!(t.value(b"a").unwrap(), "2");
    assert_eq!(t.value(b"b/1"), None);
}

#[test]
fn failed_compare_runs_else_branch() {
    let t = Fixture::new();
    let try_lock = |owner: &str| {
        t.txn(&json!({
            "compare": [{"key": "lock", "target": "create_revision", "relation": "=", "number": 0}],
            "then": [{"put": {"key": "lock", "value": owner}}],
            "else": [{"get": {"key": "lock"}}],
        }))
    };
    assert_eq!(try_lock("me")["succeeded"], true);
    let late = try_lock("you");
    assert_eq!(late["succeeded"], false);
    assert_eq!(late["results"][0]["get"]["items"][0]["value"], "me");
}

#[test]
fn compare_supports_all_targets_and_ranges() {
    let t = Fixture::new();
    t.put(b"before", b"");
    t.put(b"k", b"v");
    t.put(b"k", b"w");
    t.grant(5);
    t.request("PUT", "/v1/kv/leased?lease=5", "");
    for (compare, holds) in [
        (json!({"key": "k", "target": "value", "relation": "=", "value": "w"}), true),
        (json!({"key": "k", "target": "value", "relation": "!=", "value_base64": "/w=="}), true),
        (json!({"key_base64": "aw==", "target": "value", "relation": ">", "value": "w"}), false),
        (json!({"key": "k", "target": "version", "relation": "=", "number": 2}), true),
        (json!({"key": "k", "target": "version", "relation": "<", "number": 2}), false),
        (json!({"key": "k", "target": "create_revision", "relation": "=", "number": 3}), true),
        (json!({"key": "k", "target": "mod_revision", "relation": ">", "number": 3}), true),
        (json!({"key": "leased", "target": "lease", "relation": "=", "number": 5}), true),
        (json!({"key": "none", "target": "version", "relation": "=", "number": 0}), true),
        (json!({"key": "none", "target": "value", "relation": "!=", "value": ""}), false),
        (json!({"prefix": "", "target": "version", "relation": ">", "number": 0}), true),
        (json!({"start": "k", "end": "l", "target": "version", "relation": ">", "number": 1}), true),
        (json!({"start": "a", "target": "version", "relation": ">", "number": 1}), false),
    ] {
        assert_eq!(t.txn(&json!({"compare": [compare]}))["succeeded"], holds, "{compare}");
    }
}

#[test]
fn txn_get_supports_sort_limit_and_revision() {
    let t = Fixture::new();
    for (key, value) in [("a", "3"), ("b", "1"), ("c", "2"), ("b", "1")] {
        t.put(key.as_bytes(), value.as_bytes());
    }
    let get = |get: Value| t.txn(&json!({"then": [{"get": get}]}))["results"][0]["get"].clone();
    let keys = |found: &Value| -> Vec<String> {
        let items = found["items"].as_array().unwrap().iter();
        items.map(|item| item["key"].as_str().unwrap().to_owned()).collect()
    };
    for (order, expected) in [
        (json!({}), ["a", "b", "c"]),
        (json!({"sort_by": "key"}), ["a", "b", "c"]),
        (json!({"descending": true}), ["c", "b", "a"]),
        (json!({"sort_by": "value"}), ["b", "c", "a"]),
        (json!({"sort_by": "version", "descending": true}), ["b", "a", "c"]),
        (json!({"sort_by": "mod_revision"}), ["a", "c", "b"]),
        (json!({"sort_by": "create_revision", "descending": true}), ["c", "b", "a"]),
    ] {
        let mut request = order.clone();
        request["prefix"] = json!("");
        assert_eq!(keys(&get(request)), expected, "{order}");
    }
    let limited = get(json!({"prefix": "", "limit": 2, "keys_only": true}));
    assert_eq!(
        limited,
        json!({"revision": 5, "count": 3, "more": true, "items": [
            {"key": "a", "create_revision": 2, "mod_revision": 2, "version": 1},
            {"key": "b", "create_revision": 3, "mod_revision": 5, "version": 2},
        ]})
    );
    let counted = get(json!({"start": "b", "count_only": true}));
    assert_eq!(counted, json!({"revision": 5, "items": [], "count": 2, "more": false}));
    assert_eq!(keys(&get(json!({"prefix": "", "revision": 3}))), ["a", "b"]);
    t.request("POST", "/v1/txn", r#"{"then":[{"get":{"key":"a","revision":9}}]}"#)
        .error(400, "future_revision");
}

#[test]
fn txn_put_can_keep_value_or_lease() {
    let t = Fixture::new();
    let lease = t.request("POST", "/v1/leases", r#"{"ttl":30,"id":7}"#).json()["id"].clone();
    t.txn(&json!({"then": [{"put": {"key": "k", "value": "v", "lease": lease}}]}));
    t.txn(&json!({"then": [{"put": {"key": "k", "value": "w", "keep_lease": true}}]}));
    let kept = json!({"put": {"key": "k", "keep_value": true, "previous": true}});
    let response = t.txn(&json!({"then": [kept, {"get": {"key": "k"}}]}));
    let previous = &response["results"][0]["put"]["previous"];
    assert_eq!((&previous["value"], &previous["lease"]), (&json!("w"), &json!(7)));
    let now = &response["results"][1]["get"]["items"][0];
    assert_eq!((&now["value"], &now["lease"], &now["version"]), (&json!("w"), &Value::Null, &json!(3)));
    for (put, code, details) in [
        (json!({"key": "none", "keep_value": true}), "key_not_found", json!({})),
        (json!({"key": "k", "value": "", "lease": 8}), "lease_not_found", json!({"lease": 8})),
    ] {
        let body = json!({"then": [{"put": put}]}).to_string();
        assert_eq!(t.request("POST", "/v1/txn", &body).error(404, code), details);
    }
}

#[test]
fn transactions_are_nested() {
    let t = Fixture::new();
    let response = t.txn(&json!({"then": [
        {"put": {"key": "a", "value": "1"}},
        {"txn": {
            "compare": [{"key": "a", "target": "version", "relation": ">", "number": 0}],
            "then": [{"put": {"key": "b", "value": ""}}],
            "else": [{"txn": {}}, {"get": {"key": "a", "keys_only": true}}],
        }},
    ]}));
    let expected = json!({"revision": 2, "succeeded": true, "results": [
        {"put": {"revision": 2}},
        {"txn": {"succeeded": false, "results": [
            {"txn": {"succeeded": true, "results": []}},
            {"get": {"revision": 2, "count": 1, "more": false, "items": [
                {"key": "a", "create_revision": 2, "mod_revision": 2, "version": 1},
            ]}},
        ]}},
    ]});
    assert_eq!(response, expected);
}

#[test]
fn empty_txn_returns_revision() {
    let t = Fixture::new();
    t.put(b"k", b"v");
    assert_eq!(t.txn(&json!({})), json!({"revision": 2, "succeeded": true, "results": []}));
    t.request("POST", "/v1/txn?consistency=some", "{}").error(400, "invalid_request");
    t.request("POST", "/v1/txn?revision=1", "{}").error(400, "invalid_request");
}

#[test]
fn txn_retry_with_idempotency_key_replays_response() {
    let t = Fixture::new();
    let idempotency_key = [("Idempotency-Key", "t")];
    let body = r#"{"then":[{"put":{"key":"k","value":"v","previous":true}}]}"#;
    let first = t.request_with("POST", "/v1/txn", &idempotency_key, body).json();
    assert_eq!(t.request_with("POST", "/v1/txn", &idempotency_key, body).json(), first);
    let other = r#"{"then":[{"put":{"key":"k","value":"w"}}]}"#;
    t.request_with("POST", "/v1/txn", &idempotency_key, other).error(409, "idempotency_mismatch");
    t.request_with("POST", "/v1/txn", &[("Idempotency-Key", "")], body).error(400, "invalid_request");
}

#[test]
fn txn_invalid_op_error_names_json_path() {
    let t = Fixture::new();
    for (body, expected) in [
        (r#"{"then":[{},{}]}"#, "then[0] must be exactly one of put, delete, get and txn"),
        (
            r#"{"else":[{"get":{"key":"a"},"put":{"key":"a","value":""}}]}"#,
            "else[0] must be exactly one of put, delete, get and txn",
        ),
        (
            r#"{"then":[{"txn":{}},{"txn":{"else":[{"put":{"key":"a","value_base64":"!"}}]}}]}"#,
            "then[1].txn.else[0].put.value_base64 is not base64",
        ),
        (r#"{"then":[{"put":{"key_base64":"/w","value":""}}]}"#, "then[0].put.key_base64 is not base64"),
        (
            r#"{"then":[{"put":{"key":"a","key_base64":"YQ==","value":""}}]}"#,
            "then[0].put has both key and key_base64; specify only one",
        ),
        (
            r#"{"then":[{"put":{"key":"a","value":"","value_base64":""}}]}"#,
            "then[0].put has both value and value_base64",
        ),
        (r#"{"then":[{"put":{"value":""}}]}"#, "then[0].put needs a key"),
        (r#"{"then":[{"put":{"key":"a"}}]}"#, "then[0].put needs value, value_base64 or keep_value"),
        (
            r#"{"then":[{"put":{"key":"a","value":"","keep_value":true}}]}"#,
            "then[0].put has a value and keep_value",
        ),
        (
            r#"{"then":[{"put":{"key":"a","value":"","lease":0,"keep_lease":true}}]}"#,
            "then[0].put has lease and keep_lease",
        ),
        (r#"{"then":[{"put":{"key":"","value":""}}]}"#, "then[0].put.key is empty"),
        (r#"{"then":[{"delete":{"key_base64":""}}]}"#, "then[0].delete.key_base64 is empty"),
        (r#"{"then":[{"delete":{}}]}"#, "then[0].delete must specify exactly one of"),
        (
            r#"{"then":[{"get":{"key":"a","prefix":"a"}}]}"#,
            "then[0].get must specify exactly one of key, prefix and start",
        ),
        (
            r#"{"then":[{"get":{"prefix":"a","end":"b"}}]}"#,
            "then[0].get.end is only valid together with start",
        ),
        (r#"{"then":[{"get":{"end_base64":"YQ=="}}]}"#, "then[0].get must specify exactly one of"),
        (
            r#"{"then":[{"get":{"start":"b","end_base64":"YQ=="}}]}"#,
            "then[0].get.end_base64 must come after start",
        ),
        (r#"{"then":[{"get":{"start":"","end":""}}]}"#, "then[0].get.end must come after start"),
        (r#"{"then":[{"get":{"key":"a","limit":0}}]}"#, "then[0].get.limit must be at least 1"),
        (r#"{"then":[{"get":{"key":"a","revision":0}}]}"#, "then[0].get.revision must be at least 1"),
        (
            r#"{"compare":[{"key":"a","target":"value","relation":"=","number":1}]}"#,
            "compare[0] compares a value, so it needs value or value_base64, and no number",
        ),
        (
            r#"{"compare":[{"key":"a","target":"lease","relation":"=","value":"1"}]}"#,
            "compare[0] compares a number, so it needs number, and no value",
        ),
        (
            r#"{"compare":[{"target":"lease","relation":"=","number":1}]}"#,
            "compare[0] must specify exactly one of",
        ),
    ] {
        let message = t.txn_error(body);
        assert!(message.starts_with(expected), "{message}");
    }
}

#[test]
fn txn_schema_error_names_json_path() {
    let t = Fixture::new();
    for (body, expected) in [
        (r#"{"then":[{"put":{"key":"a","value":""}},{"put":{"key":1}}]}"#, ": then[1].put.key: invalid type"),
        (r#"{"then":[{"put":{"key":"a","valu":""}}]}"#, ": then[0].put.valu: unknown field `valu`"),
        (r#"{"then":[{"set":{"key":"a"}}]}"#, ": then[0].set: unknown field `set`, expected one of `put`"),
        (r#"{"when":[]}"#, ": when: unknown field `when`, expected one of `compare`, `then`, `else`"),
        (r#"{"then":{"put":{}}}"#, ": then: invalid type: map, expected a sequence"),
        (r#"{"compare":[{"key":"a","relation":"="}]}"#, ": compare[0]: missing field `target`"),
        (
            r#"{"compare":[{"key":"a","target":"size","relation":"=","number":1}]}"#,
            ": compare[0].target: unknown variant `size`, expected one of `value`",
        ),
        (
            r#"{"compare":[{"key":"a","target":"version","relation":"==","number":1}]}"#,
            ": compare[0].relation: unknown variant `==`, expected one of `=`, `!=`, `>`, `<`",
        ),
        (
            r#"{"compare":[{"key":"a","target":"version","relation":"=","number":9223372036854775808}]}"#,
            ": compare[0].number: invalid value",
        ),
        (r#"{"then":[{"get":{"key":"a","limit":-1}}]}"#, ": then[0].get.limit: invalid value"),
        (r#"{"then":[{"get":{"key":"a","key":"b"}}]}"#, ": then[0].get.key: duplicate field `key`"),
        (r#"{"then":[{"put":{"key":"\ud800"}}]}"#, "unexpected end of hex escape"),
        (r#"{"then":[{"get":{"key":"a"}},]}"#, "trailing comma at line 1 column 30"),
        ("", "EOF while parsing"),
        ("7", "invalid type: integer `7`"),
    ] {
        let message = t.txn_error(body);
        assert!(message.contains(expected), "{message}");
        assert!(message.starts_with(r#"the body must be JSON such as {"then":"#), "{message}");
    }
}

#[test]
fn txn_nesting_is_limited_without_stack_overflow() {
    let t = Fixture::new();
    let nested = |depth: usize| {
        let (open, close) = (r#"{"then":[{"txn":"#, "}]}");
        format!("{}{{}}{}", open.repeat(depth - 1), close.repeat(depth - 1))
    };
    assert_eq!(t.request("POST", "/v1/txn", &nested(32)).status, 200);
    for depth in [33, 34, 44, 1_000, 25_000] {
        let response = t.request("POST", "/v1/txn", &nested(depth));
        response.error(400, "invalid_request");
        assert_eq!(response.message(), "transactions are nested more than 32 levels deep");
    }
    t.assert_serves();
}

#[test]
fn txn_with_too_many_ops_or_duplicate_key_is_rejected() {
    let t = Fixture::new();
    let puts = |count: usize| {
        let put = |n: usize| json!({"put": {"key": n.to_string(), "value": ""}});
        json!({"then": (0..count).map(put).collect::<Vec<_>>()}).to_string()
    };
    let details = t.request("POST", "/v1/txn", &puts(129)).error(400, "too_many_operations");
    assert_eq!(details, json!({"count": 129, "limit": 128}));
    let twice = r#"{"then":[{"put":{"key":"k","value":""}},{"put":{"key":"k","value":""}}]}"#;
    t.request("POST", "/v1/txn", twice).error(400, "duplicate_key");
}

#[test]
fn oversized_txn_response_does_not_hide_write() {
    let t = Fixture::with_limits(Limits { max_inflight_bytes: 512 << 10, ..limits() });
    for key in ["a", "b", "c"] {
        t.put(key.as_bytes(), &vec![b'v'; 200_000]);
    }
    let reading = r#"{"then":[{"get":{"prefix":""}}]}"#;
    t.request("POST", "/v1/txn", reading).error(413, "response_too_large");
    let removing = r#"{"then":[{"delete":{"prefix":"","previous":true}}]}"#;
    let details = t.request("POST", "/v1/txn", removing).error(409, "response_unavailable");
    assert_eq!(details, json!({"revision": 5}));
    assert_eq!(t.value(b"a"), None);
    assert_eq!(t.request("POST", "/v1/txn", reading).status, 200, "all reservations must be released");
}

#[test]
fn mutated_txn_is_executed_or_rejected() {
    let t = Fixture::new();
    let mutations = proptest::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..4);
    let config = ProptestConfig { cases: 64, ..ProptestConfig::default() };
    proptest!(config, |(mutations in mutations, end in any::<prop::sample::Index>())| {
        let mut body = br#"{"compare":[{"key":"a","target":"version","relation":">","number":0}],
            "then":[{"put":{"key":"a","value_base64":"/w==","lease":0}},{"txn":{"else":[]}}],
            "else":[{"get":{"start":"a","end":"b","limit":3}}]}"#.to_vec();
        for (at, byte) in mutations {
            let at = at.index(body.len());
            body[at] = byte;
        }
        body.truncate(body.len() - end.index(body.len()) / 2);
        let response = t.client().request("POST", "/v1/txn", &[], &body);
        // A mutated digit may name a lease that does not exist.
        match response.status {
            200 => {}
            404 => drop(response.error(404, "lease_not_found")),
            _ => drop(response.error(400, "invalid_request")),
        }
        t.assert_serves();
    });
}
