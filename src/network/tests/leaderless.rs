//! Reads and writes at a node that has no leader: only local reads are answered.

use super::Fixture;

#[test]
fn reads_are_linearizable_and_the_seeds_reads_local_unless_asked_otherwise() {
    let (hasty, patient) = (Fixture::leaderless(), Fixture::leaderless_and_patient());
    for (method, path, body, status) in [
        ("GET", "/v1/kv/k", "", 503),
        ("GET", "/v1/kv/k?consistency=linearizable", "", 503),
        ("GET", "/v1/kv/k?consistency=lease", "", 503),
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
        ("GET", "/v1/alarms", "", 503),
        ("POST", "/read", "\"k\"", 200),
        ("POST", "/read?consistency=linearizable", "\"k\"", 503),
        ("GET", "/read-all", "", 200),
        ("GET", "/v1/backup", "", 503),
        ("GET", "/v1/backup?consistency=local", "", 200),
        ("POST", "/read-all?consistency=lease", "", 503),
    ] {
        // Only a read of what the node has itself may take its time.
        let t = if status == 503 { &hasty } else { &patient };
        let answer = t.call(method, path, body);
        assert_eq!(answer.status, status, "{method} {path}: {}", answer.text());
        if status == 503 {
            answer.error(503, "unavailable");
            assert_eq!(answer.header("retry-after"), Some("1"), "{path}");
        }
    }
    patient.call("POST", "/read?consistency=eventual", "\"k\"").error(400, "invalid_request");
}

#[test]
fn writes_are_refused_and_certainly_not_carried_out() {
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
        let answer = t.call(method, path, body);
        answer.error(503, "unavailable");
        assert!(answer.message().contains("POST /init"), "{path}: {}", answer.message());
    }
}
