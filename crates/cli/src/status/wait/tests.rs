//! Tests of the rule of `status --wait`.

use kvorum_mock_server::{MockServer, Step, complete_status};
use serde_json::{Value, json};

use super::{Target, assess};
use crate::failure::Exit;
use crate::testing::Captured;

/// Returns three ready voters and a learner that is down. Node 1 leads, and node 3 has applied only `applied`.
fn cluster(term: u64, log_end: u64, applied: u64) -> Value {
    let voter = |id: u64, applied: u64| {
        json!({ "id": id, "addr": format!("n{id}:1"), "role": "voter", "leader": id == 1, "reachable": true,
            "status": { "node_id": id, "role": "follower", "term": term, "leader_id": 1, "ready": true,
                "last_log_index": log_end, "applied_index": applied } })
    };
    let learner = json!({ "id": 4, "addr": "n4:1", "role": "learner" });
    complete_status(
        json!({ "leader_id": 1, "members": [voter(1, log_end), voter(2, log_end), voter(3, applied), learner] }),
    )
}

/// Returns the healthy cluster, with one field of node 3's status replaced.
fn with_status(field: &str, value: Value) -> Value {
    let mut body = cluster(2, 10, 10);
    body["members"][2]["status"][field] = value;
    body
}

fn pending(body: Value, target: &mut Option<Target>) -> Vec<u64> {
    let (_, pending) = assess(serde_json::from_value(body).unwrap(), "n1:1", target);
    pending.iter().map(|voter| voter.id).collect()
}

async fn run(step: Step, line: &[&str]) -> (Exit, Captured) {
    let node = MockServer::start(move |_| step.clone()).await;
    let mut captured = Captured::default();
    (captured.run(&node, line).await, captured)
}

#[test]
fn voter_catches_up_with_a_fixed_target_while_the_log_grows() {
    let mut target = None;
    assert_eq!(pending(cluster(2, 100, 90), &mut target), [3]);
    assert_eq!(pending(cluster(2, 200, 99), &mut target), [3]);
    assert!(pending(cluster(2, 300, 100), &mut target).is_empty());
}

#[test]
fn target_is_taken_again_after_an_outage_or_an_election() {
    let mut target = None;
    assert_eq!(pending(cluster(2, 10, 9), &mut target), [3]);
    assert_eq!(pending(with_status("ready", json!(false)), &mut target), [3]);
    assert_eq!(pending(cluster(2, 500, 10), &mut target), [3]);
    assert!(pending(cluster(3, 400, 400), &mut target).is_empty());
}

#[test]
fn voter_that_claims_to_be_ready_is_pending_if_a_quorum_cannot_rely_on_it() {
    for (field, value) in [
        ("term", json!(1)),
        ("leader_id", json!(3)),
        ("cannot_vote", json!("it is being refilled")),
        ("corruption", json!("a checksum differs")),
        ("stalled_fsync_seconds", json!(4)),
    ] {
        assert_eq!(pending(with_status(field, value), &mut None), [3], "{field}");
    }
    assert_eq!(pending(with_status("blocked_peers", json!([2, 4])), &mut None), [2]);
}

#[tokio::test]
async fn wait_ends_with_an_exit_code_for_each_obstacle() {
    let mut mismatch = cluster(2, 10, 10);
    mismatch["advice"] =
        json!([{ "code": "config_mismatch", "severity": "error", "message": "differs", "steps": [] }]);
    let mut leaderless = cluster(2, 10, 10);
    leaderless["leader_id"] = Value::Null;

    for (body, expected) in [
        (mismatch, Exit::Done),
        (leaderless, Exit::Unavailable),
        (json!({ "members": [] }), Exit::Unavailable),
        (cluster(2, 10, 9), Exit::Unavailable),
        (with_status("alarms", json!([{ "member_id": 3, "alarm": "NOSPACE" }])), Exit::Failed),
        (with_status("split_brain", json!("another cluster serves at n2:1")), Exit::Failed),
    ] {
        let (exit, captured) = run(Step::reply(200, body.to_string()), &["status", "--wait", "1ms"]).await;
        assert_eq!(exit, expected, "{body}: {}", captured.err());
    }
}

#[tokio::test]
async fn wait_does_not_retry_a_wrong_password() {
    let denial = json!({ "error": { "code": "wrong_password", "message": "the password is wrong" } });
    let (exit, captured) = run(Step::reply(401, denial.to_string()), &["status", "--wait", "24h"]).await;
    assert_eq!(exit, Exit::Failed);
    assert!(captured.err().contains("wrong_password"), "{}", captured.err());
}
