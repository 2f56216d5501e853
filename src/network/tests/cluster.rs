//! Management and status endpoints of a single node.

use kvorum_core::command::{Alarm, AlarmKind};
use serde_json::{Value, json};

use super::{Fixture, Setup};

#[test]
fn init_succeeds_only_once() {
    let t = Setup { has_cluster: false, ..Setup::default() }.start();
    let response = t.request("GET", "/ready", "");
    response.error(503, "unavailable");
    assert_eq!(response.header("retry-after"), Some("1"));
    let response = t.request("POST", "/init", &json!([[1, t.addr().to_string()]]).to_string());
    assert_eq!((response.status, response.text()), (200, "\"Ok\""));
    assert_eq!(t.request("GET", "/ready", "").json(), json!({"status": "ready"}));
    t.request("POST", "/init", "[]").error(409, "already_initialized");
}

#[test]
fn status_endpoints_describe_the_node() {
    let t = Fixture::new();
    for (path, expected) in [
        ("/health", json!({"status": "alive"})),
        ("/ready", json!({"status": "ready"})),
        ("/version", json!({"name": "kvorum", "version": env!("CARGO_PKG_VERSION"), "format": 1})),
    ] {
        let response = t.request("GET", path, "");
        assert_eq!((response.status, response.json()), (200, expected), "{path}");
    }
    let status = t.request("GET", "/v1/status", "").json();
    assert_eq!(
        (&status["node_id"], &status["role"], &status["revision"]),
        (&json!(1), &json!("leader"), &json!(1))
    );
    let metrics = t.request("GET", "/metrics", "").json();
    assert_eq!((&metrics["id"], &metrics["state"]), (&json!(1), &json!("Leader")));
}

#[test]
fn snapshot_covers_applied_writes() {
    let t = Fixture::new();
    t.put(b"k", b"v");
    let built = t.request("POST", "/v1/snapshot", "").json();
    let status = t.request("GET", "/v1/status", "").json();
    assert!(built["snapshot_id"].as_str().is_some_and(|id| !id.is_empty()), "{built}");
    assert_eq!(built["log_id"]["index"], status["snapshot_index"]);
}

#[test]
fn alarms_are_listed_and_disarmed_by_filter() {
    let t = Fixture::new();
    let alarms = [(AlarmKind::NoSpace, 1), (AlarmKind::NoSpace, 2), (AlarmKind::Corrupt, 2)];
    let caller = t.node.anonymous();
    let raise = || {
        for (kind, member) in alarms {
            t.node.run(caller.set_alarm(Alarm { kind, member }, true)).unwrap();
        }
    };
    let entry = |member: u64, alarm: &str| json!({"member_id": member, "alarm": alarm});
    let raised = json!([entry(1, "NOSPACE"), entry(2, "NOSPACE"), entry(2, "CORRUPT")]);
    let listed = || t.request("GET", "/v1/alarms", "").json();
    for (query, expected) in [
        ("", raised.clone()),
        ("?alarm=NOSPACE", json!([entry(1, "NOSPACE"), entry(2, "NOSPACE")])),
        ("?member_id=2", json!([entry(2, "NOSPACE"), entry(2, "CORRUPT")])),
        ("?member_id=1&alarm=NOSPACE", json!([entry(1, "NOSPACE")])),
        ("?member_id=7", json!([])),
    ] {
        raise();
        assert_eq!(listed(), json!({"revision": 1, "alarms": raised}));
        let response = t.request("DELETE", &format!("/v1/alarms{query}"), "").json();
        assert_eq!(response, json!({"revision": 1, "disarmed": expected}), "{query}");
        let remaining = listed()["alarms"].as_array().unwrap().len();
        assert_eq!(remaining, alarms.len() - expected.as_array().unwrap().len(), "{query}");
    }
    for query in ["alarm=nospace", "member_id=-1", "member=1"] {
        t.request("DELETE", &format!("/v1/alarms?{query}"), "").error(400, "invalid_request");
    }
}

#[test]
fn timeout_header_sets_request_deadline() {
    let t = Fixture::new();
    let send =
        |method, timeout: &str| t.request_with(method, "/v1/kv/k", &[("x-kvorum-timeout-ms", timeout)], "");
    let held = t.pause_writes();
    let response = send("PUT", "15");
    response.error(504, "outcome_unknown");
    assert!(response.message().contains("(no response within 15ms); the write may still commit"));
    drop(held);
    send("GET", "60000");
    for bad in ["", "0", "-1", "1.5", "soon"] {
        send("GET", bad).error(400, "invalid_request");
    }
}

#[test]
fn invalid_management_requests_change_nothing() {
    let t = Fixture::new();
    let members = || -> Value { t.request("GET", "/metrics", "").json()["membership"].clone() };
    let before = members();
    for (method, path, body) in [
        ("POST", "/init", ""),
        ("POST", "/init", "{}"),
        ("POST", "/init", r#"[[1,"h"]]"#),
        ("POST", "/init", r#"[[1,"h:1"],[1,"h:2"]]"#),
        ("POST", "/init", r#"[[-1,"h:1"]]"#),
        ("POST", "/add-learner", "[2]"),
        ("POST", "/add-learner", r#"[2,"h:1",3]"#),
        ("POST", "/change-membership", "[]"),
        ("POST", "/change-membership", "[1.5]"),
        ("POST", "/change-membership?forse=true", "[1]"),
        ("POST", "/v1/members", r#"{"id":4}"#),
        ("POST", "/v1/members", r#"{"id":4,"addr":"h:4","x":1}"#),
        ("POST", "/v1/members/x/promote", ""),
        ("DELETE", "/v1/members/-1", ""),
        ("DELETE", "/v1/members/1?force=yes", ""),
        ("POST", "/v1/leader/transfer", r#"{"two":2}"#),
    ] {
        t.request(method, path, body).error(400, "invalid_request");
    }
    assert_eq!(members(), before);
}

#[test]
fn cluster_secret_guards_management_but_not_data() {
    let t = Setup { secret: Some("s3cret"), ..Setup::default() }.start();
    for (method, path) in [
        ("POST", "/init"),
        ("POST", "/add-learner"),
        ("POST", "/change-membership"),
        ("POST", "/v1/members"),
        ("POST", "/v1/members/4/promote"),
        ("DELETE", "/v1/members/4"),
        ("POST", "/v1/leader/transfer"),
        ("POST", "/v1/snapshot"),
        ("GET", "/v1/backup"),
        ("DELETE", "/v1/alarms"),
    ] {
        for headers in [&[][..], &[("Authorization", "Bearer wrong")], &[("Authorization", "Basic s3cret")]] {
            let response = t.request_with(method, path, headers, "");
            response.error(401, "invalid_cluster_secret");
            assert_eq!(response.header("www-authenticate"), Some("Bearer"));
        }
    }
    // etcd clients send their token without a scheme.
    for secret in ["Bearer s3cret", "bearer s3cret", "s3cret"] {
        let response = t.request_with("POST", "/v1/snapshot", &[("Authorization", secret)], "");
        assert_eq!(response.status, 200, "{secret}");
    }
    assert_eq!(t.request("PUT", "/v1/kv/k", "v").status, 201);
    for path in ["/v1/members", "/v1/status", "/v1/alarms", "/metrics", "/ready"] {
        assert_eq!(t.request("GET", path, "").status, 200, "{path}");
    }
}

#[test]
fn metrics_format_follows_accept_header() {
    let t = Fixture::new();
    let openmetrics =
        "application/openmetrics-text;version=1.0.0;q=0.5,text/plain;version=0.0.4;q=0.2,*/*;q=0.1";
    for (accept, is_openmetrics, content_type) in [
        (openmetrics, true, "application/openmetrics-text; version=1.0.0; charset=utf-8"),
        ("text/plain", false, "text/plain; version=0.0.4; charset=utf-8"),
    ] {
        let response = t.request_with("GET", "/metrics", &[("Accept", accept)], "");
        assert_eq!(response.header("content-type"), Some(content_type));
        assert!(response.text().contains("\nkvorum_node_id 1\n"), "{}", response.text());
        assert_eq!(response.text().ends_with("\n# EOF\n"), is_openmetrics, "{accept}");
    }
    assert_eq!(t.request_with("GET", "/metrics", &[("Accept", "*/*")], "").json()["id"], 1);
    assert!(t.request("GET", "/metrics/prometheus", "").text().contains("\nkvorum_node_id 1\n"));
}
