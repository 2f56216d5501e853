//! Tests of `member replace` against a mock node.

use kvorum_mock_server::{MockServer, Step};
use serde_json::{Value, json};

use crate::failure::Exit;
use crate::testing::Captured;

const LIST: &str = "GET /v1/members ";
const ADD: &str = r#"POST /v1/members {"addr":"10.0.0.4:1"}"#;
const SWAP: &str = "DELETE /v1/members/3?successor=4 ";

/// Returns a member list with voters 1 (the leader) and 2, and `others`.
fn members(others: &[(u64, &str, bool)]) -> Step {
    let all = [(1, "voter", true), (2, "voter", true)];
    let all = all.iter().chain(others).map(|(id, role, reachable)| {
        let addr = format!("10.0.0.{id}:1");
        json!({ "id": id, "addr": addr, "role": role, "leader": *id == 1, "reachable": reachable })
    });
    let all: Vec<Value> = all.collect();
    Step::reply(200, json!({ "leader_id": 1, "members": all }).to_string())
}

fn added() -> Step {
    Step::reply(200, r#"{"id":4,"role":"learner"}"#)
}

fn swapped() -> Step {
    Step::reply(200, r#"{"removed":3}"#)
}

async fn run(steps: Vec<Step>, line: &[&str]) -> (Exit, Captured, Vec<String>) {
    let node = MockServer::steps(steps).await;
    let mut captured = Captured::default();
    let exit = captured.run(&node, &[&["member", "replace"], line].concat()).await;
    let sent = node.requests().into_iter();
    let sent = sent.map(|it| format!("{} {} {}", it.method, it.target, String::from_utf8(it.body).unwrap()));
    (exit, captured, sent.collect())
}

#[tokio::test]
async fn new_node_catches_up_before_it_replaces_dead_voter() {
    let steps = vec![members(&[(3, "voter", false)]), added(), swapped()];
    let (exit, captured, sent) = run(steps, &["3", "10.0.0.4:1"]).await;
    assert_eq!((exit, sent), (Exit::Done, [LIST, ADD, SWAP].map(str::to_owned).to_vec()));
    let output = "node 4 at 10.0.0.4:1 is a learner and has caught up\n\
                node 3 was removed, and node 4 at 10.0.0.4:1 is a voter\n";
    assert_eq!(captured.out(), output);
    assert_eq!(captured.err().lines().count(), 2, "{}", captured.err());
}

#[tokio::test]
async fn interrupted_replacement_resumes() {
    let dead = (3, "voter", false);
    for (found, then, expected) in [
        (members(&[dead, (4, "learner", true)]), vec![added(), swapped()], vec![LIST, ADD, SWAP]),
        (members(&[dead, (4, "voter", true)]), vec![swapped()], vec![LIST, SWAP]),
        (members(&[(4, "voter", true)]), vec![], vec![LIST]),
    ] {
        let (exit, captured, sent) = run([vec![found], then].concat(), &["3", "10.0.0.4:1", "--json"]).await;
        assert_eq!((exit, sent), (Exit::Done, expected.into_iter().map(str::to_owned).collect()));
        assert_eq!(captured.out(), "{\"id\":4,\"removed\":3,\"role\":\"voter\"}\n");
        assert_eq!(captured.err(), "", "in JSON mode, stderr is only for errors");
    }
}

#[tokio::test]
async fn unknown_outcome_is_resolved_from_membership() {
    let new = (4, "voter", true);
    let (before, after) = (members(&[(3, "voter", false), new]), members(&[new]));
    // The queried node may apply the change later than the leader.
    let steps = vec![
        before.clone(),
        Step::error(504, "outcome_unknown"),
        before,
        Step::error(404, "not_found"),
        after,
    ];
    let (exit, _, sent) = run(steps, &["3", "10.0.0.4:1"]).await;
    assert_eq!((exit, sent), (Exit::Done, [LIST, SWAP, LIST, SWAP, LIST].map(str::to_owned).to_vec()));
}

#[tokio::test]
async fn invalid_replacement_is_rejected_with_hint() {
    for (third, line, exit, advice) in [
        ((3, "voter", true), &["3", "10.0.0.4:1"][..], Exit::Failed, "kvorum member remove 3"),
        ((3, "voter", false), &["7", "10.0.0.4:1"], Exit::NotFound, "kvorum member list"),
        ((3, "voter", false), &["3", "10.0.0.3:1"], Exit::Failed, "--id 3 and an empty data directory"),
        ((3, "voter", false), &["3", "10.0.0.2:1", "--id", "4"], Exit::Failed, "belongs to member 2"),
        ((3, "voter", false), &["3", "10.0.0.2:1"], Exit::Failed, "kvorum member remove 3"),
    ] {
        let (actual, captured, sent) = run(vec![members(&[third])], line).await;
        assert_eq!((actual, sent), (exit, vec![LIST.to_owned()]), "{line:?}");
        assert!(captured.err().contains(advice), "{line:?}: {}", captured.err());
    }
    let steps = vec![members(&[(3, "voter", true)]), added(), swapped()];
    let (exit, _, _) = run(steps, &["3", "10.0.0.4:1", "--force"]).await;
    assert_eq!(exit, Exit::Done, "--force replaces a running member");
}
