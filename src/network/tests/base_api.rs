//! The key-value routes of the base API.

use serde_json::{Value, json};

use super::Fixture;

/// Metric that counts the pages read by the base API, whose reads are local.
const PAGES: &str = "kvorum_reads_local_total";

#[test]
fn write_is_read_back_with_minimal_client() {
    let t = Fixture::new();
    let put = t.request("POST", "/write", r#"{"Put":{"key":"k\u00e9","value":"v\n"}}"#);
    assert_eq!((put.status, put.text()), (200, "\"Ok\""));
    assert_eq!(put.header("content-type"), Some("application/json"));
    assert_eq!(t.request("POST", "/read", "\"ké\"").json(), json!({"Ok": "v\n"}));
    assert_eq!(t.request("POST", "/write", r#"{"Del":{"key":"ké"}}"#).text(), "\"Ok\"");
    assert_eq!(t.request("POST", "/read", "\"ké\"").text(), r#"{"Ok":""}"#);
}

#[test]
fn any_content_type_is_tolerated() {
    let t = Fixture::new();
    for content_type in ["application/x-www-form-urlencoded", "text/plain", "nonsense"] {
        let headers = [("Content-Type", content_type)];
        let body = r#"{"Put":{"key":"k","value":"v"}}"#;
        assert_eq!(t.request_with("POST", "/write", &headers, body).status, 200);
    }
}

#[test]
fn write_retry_with_idempotency_key_applies_once() {
    let t = Fixture::new();
    let idempotency_key = [("Idempotency-Key", "t")];
    let body = r#"{"Put":{"key":"k","value":"v"}}"#;
    for _ in 0..2 {
        assert_eq!(t.request_with("POST", "/write", &idempotency_key, body).status, 200);
    }
    assert_eq!(t.request("GET", "/v1/kv/k", "").header("etag"), Some("\"2\""));
    let other = r#"{"Put":{"key":"k","value":"w"}}"#;
    t.request_with("POST", "/write", &idempotency_key, other).error(409, "idempotency_mismatch");
    let long = "x".repeat(257);
    t.request_with("POST", "/write", &[("Idempotency-Key", &long)], body).error(400, "invalid_request");
    let twice = [("Idempotency-Key", "a"), ("Idempotency-Key", "b")];
    t.request_with("POST", "/write", &twice, body).error(400, "invalid_request");
}

#[test]
fn malformed_bodies_are_rejected() {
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
        let response = t.request("POST", "/write", body);
        response.error(400, "invalid_request");
        assert!(response.message().contains("\"Put\""), "the message must show the expected format");
    }
    t.request("POST", "/read", &deep).error(400, "invalid_request");
    t.request("POST", "/read", "1").error(400, "invalid_request");
    t.request("POST", "/read", "\"\"").error(400, "invalid_request");
    t.request("POST", "/write", r#"{"Put":{"key":"","value":"v"}}"#).error(400, "invalid_request");
    t.request("POST", "/write?key=k", r#"{"Del":{"key":"k"}}"#).error(400, "invalid_request");
    let bad_utf8 = t.client().request("POST", "/read", &[], b"\"\xff\"");
    bad_utf8.error(400, "invalid_request");
    let details = t.request("POST", "/read", &format!("\"{}\"", "k".repeat(65))).error(413, "too_large");
    assert_eq!(details, json!({"what": "key", "size": 65, "limit": 64, "option": "max_key_bytes"}));
    // The key may have been written under a higher limit.
    let long = "k".repeat(65);
    assert_eq!(t.request("POST", "/write", &json!({"Del": {"key": long}}).to_string()).status, 200);
    assert_ne!(t.request("DELETE", &format!("/v1/kv/{long}"), "").status, 413);
    assert_eq!(t.revision(), 1);
    t.assert_serves();
}

#[test]
fn error_message_does_not_echo_huge_input() {
    let t = Fixture::new();
    let response = t.request("POST", "/write", &format!(r#"{{"{}":1}}"#, "x".repeat(100_000)));
    response.error(400, "invalid_request");
    assert!(response.body.len() < 2000);
}

#[test]
fn binary_value_error_names_v1_route() {
    let t = Fixture::new();
    t.put(b"k", b"\xff");
    for response in [t.request("POST", "/read", "\"k\""), t.request("GET", "/read-all", "")] {
        response.error(400, "invalid_request");
        assert!(response.message().contains("GET /v1/kv/{key}"));
    }
}

#[test]
fn read_all_returns_all_keys_for_any_method_and_body() {
    let t = Fixture::new();
    assert_eq!(t.request("GET", "/read-all", "").text(), r#"{"Ok":{}}"#);
    t.put(b"a\"", b"1");
    t.put(b"b", b"");
    for response in [t.request("GET", "/read-all", ""), t.request("POST", "/read-all", "{anything")] {
        assert_eq!(response.text(), r#"{"Ok":{"a\"":"1","b":""}}"#);
        assert!(response.header("content-length").is_some());
    }
    t.request("GET", "/read-all?prefix=a", "").error(400, "invalid_request");
    let pages = t.metric(PAGES);
    let head = t.request("HEAD", "/read-all", "");
    assert_eq!((head.status, head.header("content-type")), (200, Some("application/json")));
    assert_eq!(t.metric(PAGES), pages, "HEAD must not read any page");
}

/// Writes a few megabytes of values and returns them as a JSON object.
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
    let response = t.request("GET", "/read-all", "");
    assert_eq!(response.header("transfer-encoding"), Some("chunked"));
    assert_eq!(response.json(), expected);
    assert!(t.metric(PAGES) > 5);

    let mut old = t.client();
    old.send(b"GET /read-all HTTP/1.0\r\n\r\n");
    assert_eq!(
        old.read_response(false).unwrap().json(),
        expected,
        "an HTTP/1.0 body is delimited by connection close"
    );
}

#[test]
fn read_all_failure_midway_aborts_connection() {
    let t = Fixture::new();
    fill(&t);
    t.put(b"last", b"\xff");
    let mut client = t.client();
    client.send(b"GET /read-all HTTP/1.1\r\nHost: x\r\n\r\n");
    assert!(client.read_response(false).is_none(), "the response must be incomplete");
    t.assert_serves();
}

#[test]
fn set_is_accepted_for_put() {
    let t = Fixture::new();
    assert_eq!(t.request("POST", "/write", r#"{"Set":{"key":"k","value":"v"}}"#).status, 200);
    assert_eq!(t.value(b"k").unwrap(), "v");
}
