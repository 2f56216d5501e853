//! Management and status calls of one node.

use serde_json::{Value, json};

use super::{Fixture, Setup};
use crate::command::{Alarm, AlarmKind};

#[test]
fn a_node_is_made_a_cluster_once() {
    let t = Setup { has_cluster: false, ..Setup::default() }.start();
    let answer = t.call("GET", "/ready", "");
    answer.error(503, "unavailable");
    assert_eq!(answer.header("retry-after"), Some("1"));
    let answer = t.call("POST", "/init", &json!([[1, t.addr().to_string()]]).to_string());
    assert_eq!((answer.status, answer.text()), (200, "\"Ok\""));
    assert_eq!(t.call("GET", "/ready", "").json(), json!({"status": "ready"}));
    t.call("POST", "/init", "[]").error(409, "already_initialized");
}

#[test]
fn a_node_gives_an_account_of_itself() {
    let t = Fixture::new();
    for (path, expected) in [
        ("/health", json!({"status": "alive"})),
        ("/ready", json!({"status": "ready"})),
        ("/version", json!({"name": "kvorum", "version": env!("CARGO_PKG_VERSION"), "format": 1})),
    ] {
        let answer = t.call("GET", path, "");
        assert_eq!((answer.status, answer.json()), (200, expected), "{path}");
    }
    let status = t.call("GET", "/v1/status", "").json();
    assert_eq!(
        (&status["node_id"], &status["role"], &status["revision"]),
        (&json!(1), &json!("leader"), &json!(1))
    );
    let metrics = t.call("GET", "/metrics", "").json();
    assert_eq!((&metrics["id"], &metrics["state"]), (&json!(1), &json!("Leader")));
}

#[test]
fn a_snapshot_covers_what_was_written() {
    let t = Fixture::new();
    t.put(b"k", b"v");
    let built = t.call("POST", "/v1/snapshot", "").json();
    let status = t.call("GET", "/v1/status", "").json();
    assert!(built["snapshot_id"].as_str().is_some_and(|id| !id.is_empty()), "{built}");
    assert_eq!(built["log_id"]["index"], status["snapshot_index"]);
}

#[test]
fn alarms_are_listed_and_those_that_are_meant_disarmed() {
    let t = Fixture::new();
    let alarms = [(AlarmKind::NoSpace, 1), (AlarmKind::NoSpace, 2), (AlarmKind::Corrupt, 2)];
    let caller = t.node.anyone();
    let raise = || {
        for (kind, member) in alarms {
            t.node.run(caller.set_alarm(Alarm { kind, member }, true)).unwrap();
        }
    };
    let of = |member: u64, alarm: &str| json!({"member_id": member, "alarm": alarm});
    let raised = json!([of(1, "NOSPACE"), of(2, "NOSPACE"), of(2, "CORRUPT")]);
    let listed = || t.call("GET", "/v1/alarms", "").json();
    for (query, expected) in [
        ("", raised.clone()),
        ("?alarm=NOSPACE", json!([of(1, "NOSPACE"), of(2, "NOSPACE")])),
        ("?member_id=2", json!([of(2, "NOSPACE"), of(2, "CORRUPT")])),
        ("?member_id=1&alarm=NOSPACE", json!([of(1, "NOSPACE")])),
        ("?member_id=7", json!([])),
    ] {
        raise();
        assert_eq!(listed(), json!({"revision": 1, "alarms": raised}));
        let answer = t.call("DELETE", &format!("/v1/alarms{query}"), "").json();
        assert_eq!(answer, json!({"revision": 1, "disarmed": expected}), "{query}");
        let left = listed()["alarms"].as_array().unwrap().len();
        assert_eq!(left, alarms.len() - expected.as_array().unwrap().len(), "{query}");
    }
    for query in ["alarm=nospace", "member_id=-1", "member=1"] {
        t.call("DELETE", &format!("/v1/alarms?{query}"), "").error(400, "invalid_request");
    }
}

#[test]
fn a_client_may_say_how_long_it_waits() {
    let t = Fixture::new();
    let call =
        |method, timeout: &str| t.call_with(method, "/v1/kv/k", &[("x-kvorum-timeout-ms", timeout)], "");
    let held = t.hold_writes();
    let answer = call("PUT", "15");
    answer.error(504, "outcome_unknown");
    assert!(answer.message().contains("(no answer within 15ms); the write may still commit"));
    drop(held);
    call("GET", "60000");
    for bad in ["", "0", "-1", "1.5", "soon"] {
        call("GET", bad).error(400, "invalid_request");
    }
}

#[test]
fn senseless_management_is_refused_and_changes_nothing() {
    let t = Fixture::new();
    let members = || -> Value { t.call("GET", "/metrics", "").json()["membership"].clone() };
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
        t.call(method, path, body).error(400, "invalid_request");
    }
    assert_eq!(members(), before);
}

#[test]
fn management_needs_the_secret_and_data_does_not() {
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
            let answer = t.call_with(method, path, headers, "");
            answer.error(401, "invalid_cluster_secret");
            assert_eq!(answer.header("www-authenticate"), Some("Bearer"));
        }
    }
    // The last is how clients of etcd send a token.
    for secret in ["Bearer s3cret", "bearer s3cret", "s3cret"] {
        let answer = t.call_with("POST", "/v1/snapshot", &[("Authorization", secret)], "");
        assert_eq!(answer.status, 200, "{secret}");
    }
    assert_eq!(t.call("PUT", "/v1/kv/k", "v").status, 201);
    for path in ["/v1/members", "/v1/status", "/v1/alarms", "/metrics", "/ready"] {
        assert_eq!(t.call("GET", path, "").status, 200, "{path}");
    }
}

#[test]
fn prometheus_gets_text_in_the_form_that_it_asks_for() {
    let t = Fixture::new();
    let open = "application/openmetrics-text;version=1.0.0;q=0.5,text/plain;version=0.0.4;q=0.2,*/*;q=0.1";
    for (accept, is_open, content_type) in [
        (open, true, "application/openmetrics-text; version=1.0.0; charset=utf-8"),
        ("text/plain", false, "text/plain; version=0.0.4; charset=utf-8"),
    ] {
        let answer = t.call_with("GET", "/metrics", &[("Accept", accept)], "");
        assert_eq!(answer.header("content-type"), Some(content_type));
        assert!(answer.text().contains("\nkvorum_node_id 1\n"), "{}", answer.text());
        assert_eq!(answer.text().ends_with("\n# EOF\n"), is_open, "{accept}");
    }
    assert_eq!(t.call_with("GET", "/metrics", &[("Accept", "*/*")], "").json()["id"], 1);
    assert!(t.call("GET", "/metrics/prometheus", "").text().contains("\nkvorum_node_id 1\n"));
}
