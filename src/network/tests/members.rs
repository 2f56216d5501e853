//! Membership changes with more than one node.

use serde_json::{Value, json};

use super::{Fixture, Setup, eventually};

/// Starts a single-node cluster and an uninitialized second node.
fn nodes() -> [Fixture; 2] {
    [Fixture::new(), Setup { id: 2, has_cluster: false, ..Setup::default() }.start()]
}

/// Returns the IDs and roles of all members, as reported by `node`.
fn roles(node: &Fixture) -> Value {
    let members = node.request("GET", "/v1/members", "").json();
    let roles =
        members["members"].as_array().unwrap().iter().map(|member| json!([member["id"], member["role"]]));
    roles.collect()
}

#[test]
fn member_is_added_promoted_and_removed() {
    let [first, second] = nodes();
    let addr = second.addr().to_string();
    for (method, path, body, expected_body, expected) in [
        (
            "POST",
            "/v1/members",
            json!({"id": 2, "addr": addr}),
            json!({"id": 2, "role": "learner"}),
            "learner",
        ),
        ("POST", "/v1/members/2/promote", Value::Null, json!({"id": 2, "role": "voter"}), "voter"),
    ] {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let response = first.request(method, path, &body);
        assert_eq!((response.status, response.json()), (200, expected_body), "{path}");
        assert_eq!(roles(&first), json!([[1, "voter"], [2, expected]]));
    }
    for (body, leader) in [(r#"{"to":2}"#, 2), ("{}", 1)] {
        // A newly elected leader may briefly be busy with a membership change.
        eventually(|| {
            let response = first.request("POST", "/v1/leader/transfer", body);
            response.status == 200 && response.json() == json!({"leader_id": leader})
        });
    }
    let removed = first.request("DELETE", "/v1/members/2?force=true", "");
    assert_eq!((removed.status, removed.json()), (200, json!({"removed": 2})));
    assert_eq!(roles(&first), json!([[1, "voter"]]));
}

#[test]
fn voter_is_added_and_replaced_in_one_change() {
    let [first, second] = nodes();
    let third = Setup { id: 3, has_cluster: false, ..Setup::default() }.start();
    let add = |node: &Fixture, promote: bool| {
        let body = json!({"addr": node.addr().to_string(), "promote": promote});
        first.request("POST", "/v1/members", &body.to_string())
    };
    let response = add(&second, true);
    assert_eq!((response.status, response.json()), (200, json!({"id": 2, "role": "voter"})));
    for non_learner in [2, 3] {
        let early = first.request("DELETE", &format!("/v1/members/2?successor={non_learner}"), "");
        early.error(400, "invalid_request");
    }
    assert_eq!(roles(&first), json!([[1, "voter"], [2, "voter"]]));
    let response = add(&third, false);
    assert_eq!((response.status, response.json()), (200, json!({"id": 3, "role": "learner"})));
    let response = first.request("DELETE", "/v1/members/2?successor=3", "");
    assert_eq!((response.status, response.json()), (200, json!({"removed": 2})));
    assert_eq!(roles(&first), json!([[1, "voter"], [3, "voter"]]));
}

#[test]
fn unreachable_node_is_rejected_as_member_after_timeout() {
    let first = Fixture::new();
    let short_timeout = [("x-kvorum-timeout-ms", "300")];
    let rejected = first.request_with("POST", "/v1/members", &short_timeout, r#"{"addr":"127.0.0.1:9"}"#);
    rejected.error(400, "invalid_request");
    assert!(rejected.message().contains("start the node first"), "{}", rejected.message());
}

#[test]
fn base_api_changes_membership() {
    let [first, second] = nodes();
    let learner = json!([2, second.addr().to_string()]).to_string();
    for (path, body, expected) in [
        ("/add-learner", learner.as_str(), json!([[1, "voter"], [2, "learner"]])),
        ("/change-membership", "[2,1,1]", json!([[1, "voter"], [2, "voter"]])),
        ("/change-membership?force=true", "[1]", json!([[1, "voter"]])),
    ] {
        let response = first.request("POST", path, body);
        assert_eq!((response.status, response.text()), (200, "\"Ok\""), "{path}");
        assert_eq!(roles(&first), expected, "{path}");
    }
}

#[test]
fn adding_a_voter_again_reports_it_as_a_voter() {
    let t = Fixture::new();
    let addr = t.request("GET", "/v1/members", "").json()["members"][0]["addr"].clone();
    let added = t.request("POST", "/v1/members", &json!({ "id": 1, "addr": addr }).to_string());
    assert_eq!(added.json(), json!({ "id": 1, "role": "voter" }));
}
