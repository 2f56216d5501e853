//! The seed's key-value calls.

use serde_json::{Value, json};

use super::Fixture;

/// The figure of pages that were read, as the seed's calls read them.
const PAGES: &str = "kvorum_reads_local_total";

#[test]
fn a_write_is_read_back_with_a_bare_client() {
    let t = Fixture::new();
    let put = t.call("POST", "/write", r#"{"Put":{"key":"k\u00e9","value":"v\n"}}"#);
    assert_eq!((put.status, put.text()), (200, "\"Ok\""));
    assert_eq!(put.header("content-type"), Some("application/json"));
    assert_eq!(t.call("POST", "/read", "\"ké\"").json(), json!({"Ok": "v\n"}));
    assert_eq!(t.call("POST", "/write", r#"{"Del":{"key":"ké"}}"#).text(), "\"Ok\"");
    assert_eq!(t.call("POST", "/read", "\"ké\"").text(), r#"{"Ok":""}"#);
}

#[test]
fn any_content_type_is_tolerated() {
    let t = Fixture::new();
    for content_type in ["application/x-www-form-urlencoded", "text/plain", "nonsense"] {
        let headers = [("Content-Type", content_type)];
        let body = r#"{"Put":{"key":"k","value":"v"}}"#;
        assert_eq!(t.call_with("POST", "/write", &headers, body).status, 200);
    }
}

#[test]
fn a_retry_with_the_same_idempotency_key_applies_once() {
    let t = Fixture::new();
    let token = [("Idempotency-Key", "t")];
    let body = r#"{"Put":{"key":"k","value":"v"}}"#;
    for _ in 0..2 {
        assert_eq!(t.call_with("POST", "/write", &token, body).status, 200);
    }
    assert_eq!(t.call("GET", "/v1/kv/k", "").header("etag"), Some("\"2\""));
    let other = r#"{"Put":{"key":"k","value":"w"}}"#;
    t.call_with("POST", "/write", &token, other).error(409, "idempotency_mismatch");
    let long = "x".repeat(257);
    t.call_with("POST", "/write", &[("Idempotency-Key", &long)], body).error(400, "invalid_request");
    let twice = [("Idempotency-Key", "a"), ("Idempotency-Key", "b")];
    t.call_with("POST", "/write", &twice, body).error(400, "invalid_request");
}

#[test]
fn malformed_bodies_are_refused() {
    let t = Fixture::new();
    let deep = format!("{}{}", "[".repeat(100_000), "]".repeat(100_000));
    for body in [
        "",
        "{",
        "null",
        "{}",
        r#"{"Put":{"key":"k"}}"#,
        r#"{"Put":{"key":"k","value":1}}"#,
        r#"{"Put":{"key":"k","value":"v","x":1}}"#,
        r#"{"Put":{"key":"k","key":"l","value":"v"}}"#,
        r#"{"Put":{"key":"k","value":"v"}} x"#,
        r#"{"Put":{"key":"k","value":"v"},"Del":{"key":"k"}}"#,
        r#"{"Put":{"key":"\ud800","value":"v"}}"#,
        r#"{"Drop":{"key":"k"}}"#,
        &deep,
    ] {
        let answer = t.call("POST", "/write", body);
        answer.error(400, "invalid_request");
        assert!(answer.message().contains("\"Put\""), "it says what is expected");
    }
    t.call("POST", "/read", &deep).error(400, "invalid_request");
    t.call("POST", "/read", "1").error(400, "invalid_request");
    t.call("POST", "/read", "\"\"").error(400, "invalid_request");
    t.call("POST", "/write", r#"{"Put":{"key":"","value":"v"}}"#).error(400, "invalid_request");
    t.call("POST", "/write?key=k", r#"{"Del":{"key":"k"}}"#).error(400, "invalid_request");
    let bad_utf8 = t.client().call("POST", "/read", &[], b"\"\xff\"");
    bad_utf8.error(400, "invalid_request");
    let details = t.call("POST", "/read", &format!("\"{}\"", "k".repeat(65))).error(413, "too_large");
    assert_eq!(details, json!({"what": "key", "size": 65, "limit": 64, "option": "max_key_bytes"}));
    assert_eq!(t.revision(), 1);
    t.assert_serves();
}

#[test]
fn a_message_does_not_repeat_a_huge_input() {
    let t = Fixture::new();
    let answer = t.call("POST", "/write", &format!(r#"{{"{}":1}}"#, "x".repeat(100_000)));
    answer.error(400, "invalid_request");
    assert!(answer.body.len() < 2000);
}

#[test]
fn binary_values_are_refused_with_the_name_of_the_call_that_reads_them() {
    let t = Fixture::new();
    t.put(b"k", b"\xff");
    for answer in [t.call("POST", "/read", "\"k\""), t.call("GET", "/read-all", "")] {
        answer.error(400, "invalid_request");
        assert!(answer.message().contains("GET /v1/kv/{key}"));
    }
}

#[test]
fn read_all_is_an_object_of_everything_whatever_the_method_and_body() {
    let t = Fixture::new();
    assert_eq!(t.call("GET", "/read-all", "").text(), r#"{"Ok":{}}"#);
    t.put(b"a\"", b"1");
    t.put(b"b", b"");
    for answer in [t.call("GET", "/read-all", ""), t.call("POST", "/read-all", "{anything")] {
        assert_eq!(answer.text(), r#"{"Ok":{"a\"":"1","b":""}}"#);
        assert!(answer.header("content-length").is_some());
    }
    t.call("GET", "/read-all?prefix=a", "").error(400, "invalid_request");
    let pages = t.figure(PAGES);
    let head = t.call("HEAD", "/read-all", "");
    assert_eq!((head.status, head.header("content-type")), (200, Some("application/json")));
    assert_eq!(t.figure(PAGES), pages, "nothing is read to send nothing");
}

/// Sets some megabytes of values, and answers them.
fn fill(t: &Fixture) -> Value {
    let keys = (0..60).map(|n| format!("{n:04}"));
    let value = "v".repeat(40_000);
    t.fill(keys.clone(), value.as_bytes());
    keys.map(|key| (key, Value::from(value.as_str()))).collect::<serde_json::Map<_, _>>().into()
}

#[test]
fn read_all_streams_many_pages_of_one_revision() {
    let t = Fixture::new();
    let expected = json!({"Ok": fill(&t)});
    let answer = t.call("GET", "/read-all", "");
    assert_eq!(answer.header("transfer-encoding"), Some("chunked"));
    assert_eq!(answer.json(), expected);
    assert!(t.figure(PAGES) > 5);

    let mut old = t.client();
    old.send(b"GET /read-all HTTP/1.0\r\n\r\n");
    assert_eq!(old.answer(false).unwrap().json(), expected, "HTTP/1.0 ends with the connection");
}

#[test]
fn read_all_that_fails_midway_aborts_the_connection() {
    let t = Fixture::new();
    fill(&t);
    t.put(b"last", b"\xff");
    let mut client = t.client();
    client.send(b"GET /read-all HTTP/1.1\r\nHost: x\r\n\r\n");
    assert!(client.answer(false).is_none(), "the answer has no end");
    t.assert_serves();
}
