//! Reads and writes on a node without a leader: only local reads succeed.

use super::Fixture;

#[test]
fn reads_default_to_linearizable_except_in_base_api() {
    let (short_timeout, long_timeout) = (Fixture::leaderless(), Fixture::without_quorum());
    for (method, path, body, status) in [
        ("GET", "/v1/kv/k", "", 503),
        ("GET", "/v1/kv/k?consistency=linearizable", "", 503),
        ("GET", "/v1/kv/k?consistency=local", "", 404),
        ("GET", "/v1/kv", "", 503),
        ("GET", "/v1/kv?consistency=local", "", 200),
        ("POST", "/v1/txn", "{}", 503),
        ("POST", "/v1/txn?consistency=local", "{}", 200),
        ("GET", "/v1/watch", "", 503),
        ("GET", "/v1/leases", "", 503),
        ("GET", "/v1/leases?consistency=local", "", 200),
        ("GET", "/v1/leases/7", "", 503),
        ("GET", "/v1/leases/7?consistency=local", "", 404),
        ("GET", "/v1/changes", "", 503),
        ("GET", "/v1/changes?consistency=local", "", 200),
        ("GET", "/v1/auth/policy", "", 503),
        ("GET", "/v1/auth/policy?consistency=local", "", 200),
        ("GET", "/v1/metrics/history", "", 200),
        ("GET", "/v1/top", "", 200),
        ("GET", "/v1/alarms", "", 503),
        ("POST", "/read", "\"k\"", 200),
        ("POST", "/read?consistency=linearizable", "\"k\"", 503),
        ("GET", "/read-all", "", 200),
        ("GET", "/v1/backup", "", 503),
        ("GET", "/v1/backup?consistency=local", "", 200),
        ("POST", "/read-all?consistency=linearizable", "", 503),
    ] {
        // Only local reads get the long timeout; the others would wait it out.
        let t = if status == 503 { &short_timeout } else { &long_timeout };
        let response = t.request(method, path, body);
        assert_eq!(response.status, status, "{method} {path}: {}", response.text());
        if status == 503 {
            response.error(503, "unavailable");
            assert_eq!(response.header("retry-after"), Some("1"), "{path}");
        }
    }
    long_timeout.request("POST", "/read?consistency=eventual", "\"k\"").error(400, "invalid_request");
}

#[test]
fn leaderless_writes_are_rejected_without_executing() {
    let t = Fixture::leaderless();
    for (method, path, body) in [
        ("PUT", "/v1/kv/k", "v"),
        ("DELETE", "/v1/kv/k", ""),
        ("POST", "/v1/txn", r#"{"then":[{"put":{"key":"k","value":"v"}}]}"#),
        ("POST", "/v1/batch", r#"{"operations":[{"put":{"key":"k","value":"v"}}]}"#),
        ("POST", "/v1/leases", r#"{"ttl":30}"#),
        ("POST", "/v1/compact", r#"{"revision":1}"#),
        ("POST", "/write", r#"{"Put":{"key":"k","value":"v"}}"#),
    ] {
        let response = t.request(method, path, body);
        response.error(503, "unavailable");
        assert!(response.message().contains("POST /init"), "{path}: {}", response.message());
    }
}
