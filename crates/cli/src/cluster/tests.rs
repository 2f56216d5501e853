//! Tests of the management commands against a mock node.

use kvorum_mock_server::{MockServer, Step};
use serde_json::Value;

use super::parse_voter;
use crate::failure::Exit;
use crate::testing::{Captured, parse};

async fn run(steps: Vec<Step>, line: &[&str]) -> (Exit, Captured, Vec<String>) {
    let node = MockServer::steps(steps).await;
    let mut captured = Captured::default();
    let exit = captured.run(&node, line).await;
    let sent = node
        .requests()
        .into_iter()
        .map(|r| format!("{} {} {}", r.method, r.target, String::from_utf8(r.body).unwrap()))
        .collect();
    (exit, captured, sent)
}

#[tokio::test]
async fn commands_send_one_request_and_print_result() {
    let cases: [(&[&str], &str, &str, &str); 5] = [
        (
            &["member", "update", "4", "h:1"],
            r#"{"id":4,"pending":"no node responds at h:1"}"#,
            r#"PATCH /v1/members/4 {"addr":"h:1"}"#,
            "the address of node 4 changes to h:1 once it runs there with its data directory; currently no node responds at h:1\n",
        ),
        (
            &["member", "promote", "4"],
            r#"{"id":4,"role":"voter"}"#,
            "POST /v1/members/4/promote ",
            "node 4 is a voter\n",
        ),
        (
            &["member", "remove", "4", "--force"],
            r#"{"removed":4}"#,
            "DELETE /v1/members/4?force=true ",
            "node 4 was removed\n",
        ),
        (
            &["leader", "transfer"],
            r#"{"leader_id":2}"#,
            "POST /v1/leader/transfer {}",
            "node 2 is the leader\n",
        ),
        (
            &["leader", "transfer", "2", "-o", "json"],
            r#"{"leader_id":2}"#,
            r#"POST /v1/leader/transfer {"to":2}"#,
            "{\"leader_id\":2}\n",
        ),
    ];
    for (line, response, request, shown) in cases {
        let (exit, captured, sent) = run(vec![Step::reply(200, response)], line).await;
        assert_eq!((exit, captured.out(), sent), (Exit::Done, shown, vec![request.to_owned()]), "{line:?}");
    }
}

#[tokio::test]
async fn init_bootstraps_cluster_and_warns_if_unsecured() {
    let unsecured = r#"{"members":[{"id":1,"addr":"a:1","role":"voter","status":{"node_id":1,"version":"1",
        "addr":"a:1","role":"leader","term":1,"revision":1,
        "security_warnings":[{"code":"w","message":"all may","command":"close it"}]}}]}"#;
    let steps = vec![Step::reply(200, "\"Ok\""), Step::reply(200, unsecured)];
    let (exit, captured, sent) = run(steps, &["init"]).await;
    assert_eq!((exit, captured.out()), (Exit::Done, "bootstrapped a cluster with 1 voter\n"));
    assert_eq!(sent, ["POST /init []", "GET /v1/members "]);
    assert_eq!(captured.err(), "warning: node 1 is unsecured: all may:\n  close it\n");

    let steps = vec![Step::reply(200, "\"Ok\""), Step::error(401, "invalid_cluster_secret")];
    let (exit, captured, sent) = run(steps, &["init", "1=a:1", "2=b:1"]).await;
    assert_eq!(
        (exit, captured.out(), captured.err()),
        (Exit::Done, "bootstrapped a cluster with 2 voters\n", "")
    );
    assert_eq!(sent[0], r#"POST /init [[1,"a:1"],[2,"b:1"]]"#);
}

#[tokio::test]
async fn add_keeps_waiting_while_learner_catches_up() {
    let behind = Step::error(504, "timeout");
    let steps = vec![behind, Step::reply(200, r#"{"id":4,"role":"learner"}"#)];
    let (exit, captured, sent) = run(steps, &["member", "add", "4", "d:1", "-o", "json"]).await;
    assert_eq!(exit, Exit::Done);
    assert_eq!(sent.iter().filter(|request| request.starts_with("POST ")).count(), 2, "{sent:?}");
    assert_eq!(captured.out(), "{\"id\":4,\"role\":\"learner\"}\n");
    assert_eq!(captured.err(), "", "progress is only shown on a terminal");
}

#[tokio::test]
async fn add_reports_existing_voter() {
    let voter = r#"{"id":4,"addr":"d:1","role":"voter","leader":false,"reachable":true}"#;
    let members = Step::reply(200, format!(r#"{{"leader_id":1,"members":[{voter}]}}"#));
    let steps = vec![Step::reply(200, r#"{"id":4,"role":"learner"}"#), members];
    let (exit, captured, _) = run(steps, &["member", "add", "4", "d:1"]).await;
    assert_eq!((exit, captured.out()), (Exit::Done, "node 4 is already a voter\n"));
}

#[tokio::test]
async fn add_times_out() {
    let line = ["member", "add", "4", "d:1", "--timeout", "300ms"];
    let (exit, captured, _) = run(vec![Step::error(504, "timeout")], &line).await;
    assert_eq!(exit, Exit::Unavailable);
    assert!(captured.err().contains("--timeout"), "{}", captured.err());
}

#[tokio::test]
async fn missing_secret_error_has_hint() {
    let (exit, captured, _) =
        run(vec![Step::error(401, "invalid_cluster_secret")], &["member", "promote", "4"]).await;
    assert_eq!(exit, Exit::Failed);
    assert!(captured.err().contains("KVORUM_CLUSTER_SECRET"), "{}", captured.err());
}

#[tokio::test]
async fn snapshot_lists_result_per_endpoint() {
    let body = r#"{"snapshot_id":"s-1","log_id":{"term":1,"node_id":1,"index":42}}"#;
    let (_, captured, sent) = run(vec![Step::reply(200, body)], &["raft-snapshot"]).await;
    let row: Vec<_> = captured.out().lines().nth(1).unwrap().split_whitespace().collect();
    assert_eq!(row[1..], ["42", "s-1"]);
    assert_eq!(sent, ["POST /v1/snapshot "]);
    let (_, captured, _) = run(vec![Step::reply(200, body)], &["raft-snapshot", "-o", "json"]).await;
    let shown: Value = serde_json::from_str(captured.out()).unwrap();
    assert_eq!(shown["snapshots"][0]["log_id"]["index"], 42);
}

#[tokio::test]
async fn snapshot_reports_each_failed_endpoint() {
    let rejecting = MockServer::steps([Step::error(401, "invalid_cluster_secret")]).await;
    let built = MockServer::steps([Step::reply(
        200,
        r#"{"snapshot_id":"s-1","log_id":{"term":1,"node_id":1,"index":1}}"#,
    )])
    .await;
    let timing_out = MockServer::steps([Step::error(504, "outcome_unknown")]).await;
    let endpoints = [&rejecting, &built, &timing_out].map(MockServer::addr).join(",");
    let failed = [(&rejecting, "invalid_cluster_secret"), (&timing_out, "outcome_unknown")];

    let mut captured = Captured::default();
    let command = parse(&["raft-snapshot", "--endpoints", &endpoints]).unwrap();
    assert_eq!(crate::run_with(command, clap::Command::default, &mut captured.io()).await, Exit::Failed);
    assert_eq!(captured.out().lines().count(), 2, "{}", captured.out());
    let output: Vec<_> = captured.err().lines().filter(|line| line.starts_with("error: ")).collect();
    assert_eq!(output, failed.map(|(node, code)| format!("error: {}: {code}", node.addr())));

    let mut captured = Captured::default();
    let command = parse(&["raft-snapshot", "--endpoints", &endpoints, "--json"]).unwrap();
    assert_eq!(crate::run_with(command, clap::Command::default, &mut captured.io()).await, Exit::Failed);
    let output: Vec<Value> = captured.err().lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let output: Vec<_> = output
        .iter()
        .map(|output| (output["error"]["details"]["endpoint"].as_str(), output["error"]["code"].as_str()))
        .collect();
    assert_eq!(output, failed.map(|(node, code)| (Some(node.addr()), Some(code))));
}

#[test]
fn voter_parses_as_id_and_address() {
    assert_eq!(parse_voter("1=a:1"), Ok((1, "a:1".to_owned())));
    for text in ["1", "a:1", "x=a:1", "1=a", "=a:1"] {
        assert!(parse_voter(text).is_err(), "{text}");
    }
}
