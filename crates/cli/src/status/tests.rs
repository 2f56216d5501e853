//! Tests of `status` on healthy, degraded and unbootstrapped clusters.

use kvorum_client::Members;
use kvorum_mock_server::{MockServer, Step, complete_status};
use serde_json::{Value, json};

use crate::failure::Exit;
use crate::testing::Captured;

fn status(id: u64, role: &str) -> Value {
    json!({
        "node_id": id, "cluster_id": "00000000000000ab", "version": "0.1.0", "addr": "h:1", "http_addr": "h:1",
        "role": role, "term": 3, "leader_id": null, "last_log_index": 9, "committed_index": 9,
        "applied_index": 9, "snapshot_index": null, "purged_index": null, "revision": 7,
        "compacted_revision": 0, "state_hash": "00000000000000cd", "data_bytes": 1_572_864,
        "resident_bytes": 1, "uptime_seconds": 5, "ready": true
    })
}

fn members(leader: Option<u64>) -> Value {
    json!({ "cluster_id": "00000000000000ab", "leader_id": leader, "members": [
        { "id": 1, "addr": "a:1", "role": "voter", "leader": leader == Some(1), "reachable": true,
          "matched_index": 9, "lag": 0, "status": status(1, "leader"), "error": null },
        { "id": 2, "addr": "b:1", "role": "voter", "leader": false, "reachable": false,
          "matched_index": 4, "lag": 5, "status": null, "error": "connection refused" },
    ]})
}

async fn run(members: Step, own: Step, line: &[&str]) -> (Exit, Captured) {
    let node = MockServer::start(
        move |request| {
            if request.target == "/v1/members" { members.clone() } else { own.clone() }
        },
    )
    .await;
    let mut captured = Captured::default();
    let exit = captured.run(&node, line).await;
    (exit, captured)
}

/// Responds with `body`, and with the advice that a node adds to the membership.
fn reply(body: &Value) -> Step {
    let mut body = complete_status(body.clone());
    if let Ok(cluster) = serde_json::from_value::<Members>(body.clone()) {
        body["advice"] = json!(kvorum_api::advise(&cluster.members, cluster.leader_id));
    }
    Step::reply(200, body.to_string())
}

#[tokio::test]
async fn table_marks_leader_and_explains_unreachable_node() {
    let (exit, captured) = run(reply(&members(Some(1))), Step::Close, &["status"]).await;
    assert_eq!(exit, Exit::Done);
    let lines: Vec<_> =
        captured.out().lines().map(|line| line.split_whitespace().collect::<Vec<_>>()).collect();
    assert_eq!(lines[1][..8], ["1", "a:1", "leader", "*", "3", "9", "0", "1.5"]);
    assert_eq!(lines[2][..6], ["2", "b:1", "voter,", "down", "-", "-"]);
    assert_eq!(lines[3].join(" "), "node 2 at b:1 is unreachable: connection refused");
}

#[tokio::test]
async fn lost_nodes_keep_their_roles_and_get_different_replacement_ids() {
    let mut body = three(3);
    for id in [4, 5] {
        let lost = json!({ "id": id, "addr": format!("s{id}:1"), "role": "learner", "leader": false, "reachable": false });
        body["members"].as_array_mut().unwrap().push(lost);
    }
    let out = rendered(&body).await;
    assert_eq!(out.matches("standby, down").count(), 2, "{out}");
    assert!(out.contains("--id 6") && out.contains("--id 7"), "{out}");
}

#[tokio::test]
async fn silent_endpoints_do_not_hold_up_the_advice_on_the_quorum() {
    let silent = [(); 3].map(|()| std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    let survivor = MockServer::start(|_| reply(&members(None))).await;
    let silent_addrs = silent.each_ref().map(|it| it.local_addr().unwrap().to_string()).join(",");
    let endpoints = format!("{silent_addrs},{}", survivor.addr());
    let mut captured = Captured::default();
    // With this timeout, the test would not end if the command waited for them.
    let command = crate::testing::parse(&["status", "--endpoints", &endpoints, "--timeout", "1h"]).unwrap();
    assert_eq!(crate::run_with(command, clap::Command::default, &mut captured.io()).await, Exit::Unavailable);
    let backup = format!("--consistency local --endpoints {}", survivor.addr());
    assert!(captured.out().contains(&backup), "{}", captured.out());
}

#[tokio::test]
async fn voter_that_cannot_vote_is_reported_and_not_counted() {
    let mut body = members(None);
    let mut refilled = status(2, "follower");
    refilled["cannot_vote"] = json!("it is being refilled");
    body["members"][1] = json!({ "id": 2, "addr": "b:1", "role": "voter", "leader": false, "reachable": true,
        "matched_index": null, "lag": null, "status": refilled, "error": null });
    let (_, captured) = run(reply(&body), Step::Close, &["status"]).await;
    let out = captured.out();
    assert!(out.contains("node 2 at b:1 cannot vote yet: it is being refilled"), "{out}");
    assert!(out.contains("2 of 2 voters running, but only 1 can vote and quorum requires 2"), "{out}");
    assert!(!out.contains("network"), "{out}");
}

#[tokio::test]
async fn json_output_has_stable_schema() {
    let (exit, captured) = run(reply(&members(Some(1))), Step::Close, &["status", "-o", "json"]).await;
    assert_eq!(exit, Exit::Done);
    let rendered: Value = serde_json::from_str(captured.out()).unwrap();
    assert_eq!((&rendered["leader_id"], &rendered["cluster_id"]), (&json!(1), &json!("00000000000000ab")));
    let expected = json!({
        "id": 1, "addr": "a:1", "client_addr": "a:1", "role": "leader", "leader": true, "reachable": true, "term": 3,
        "leader_priority": null, "applied_index": 9, "lag": 0, "lag_seconds": 0, "data_bytes": 1_572_864, "revision": 7,
        "state_hash": "00000000000000cd", "version": "0.1.0", "ready": true,
        "feature_level": 0, "max_feature_level": 0, "auto_finalize": false,
        "not_ready_reason": null, "error": null
    });
    assert_eq!(rendered["nodes"][0], expected);
    assert_eq!(rendered["nodes"][1]["error"], "connection refused");
}

#[tokio::test]
async fn leaderless_cluster_is_shown_and_exits_unavailable() {
    let (exit, captured) = run(reply(&members(None)), Step::Close, &["status"]).await;
    assert_eq!(exit, Exit::Unavailable);
    assert!(captured.out().contains("a:1"));
    assert!(captured.err().contains("no leader is confirmed"), "{}", captured.err());
}

#[tokio::test]
async fn uninitialized_node_is_shown_without_membership() {
    let none = json!({ "cluster_id": null, "leader_id": null, "members": [] });
    for members in [reply(&none), Step::error(409, "not_initialized")] {
        let (exit, captured) = run(members, reply(&status(1, "uninitialized")), &["status"]).await;
        assert_eq!(exit, Exit::Unavailable);
        assert!(captured.out().contains("uninitialized"), "{}", captured.out());
        assert!(captured.err().contains("kvorum init"), "{}", captured.err());
    }
}

#[tokio::test]
async fn active_alarm_is_reported_and_fails() {
    let mut body = members(Some(1));
    body["members"][0]["status"]["alarms"] = json!([{ "member_id": 1, "alarm": "NOSPACE" }]);
    let (exit, captured) = run(reply(&body), Step::Close, &["status"]).await;
    assert_eq!(exit, Exit::Failed);
    assert!(captured.out().contains("NOSPACE is active on member 1\n  kvorum du"), "{}", captured.out());
    assert!(captured.err().contains("kvorum alarm disarm"), "{}", captured.err());
    let (exit, captured) = run(reply(&body), Step::Close, &["status", "-o", "json"]).await;
    let rendered: Value = serde_json::from_str(captured.out()).unwrap();
    assert_eq!((exit, &rendered["alarms"][0]["alarm"]), (Exit::Failed, &json!("NOSPACE")));
}

#[tokio::test]
async fn partitioned_node_does_not_speak_for_cluster() {
    let mut lost = members(None);
    lost["members"][0]["status"]["not_ready_reason"] = "no quorum".into();
    let partitioned = MockServer::steps([reply(&lost)]).await;
    let healthy = MockServer::steps([reply(&members(Some(1)))]).await;
    let endpoints = format!("{},{}", partitioned.addr(), healthy.addr());
    let mut captured = Captured::default();
    let command = crate::testing::parse(&["status", "--endpoints", &endpoints]).unwrap();
    let exit = crate::run_with(command, clap::Command::default, &mut captured.io()).await;
    assert_eq!(exit, Exit::Done, "{}", captured.err());
    assert!(!captured.out().contains("not ready"), "{}", captured.out());
    let (_, captured) = run(reply(&lost), Step::Close, &["status"]).await;
    assert!(captured.out().contains("node 1 at a:1 is not ready: no quorum"), "{}", captured.out());
}

#[tokio::test]
async fn certificate_column_appears_only_with_certificates() {
    let mut body = members(Some(1));
    let (_, captured) = run(reply(&body), Step::Close, &["status"]).await;
    assert!(!captured.out().contains("CERTIFICATE"), "{}", captured.out());
    for (days, rendered) in [(89, "89d"), (0, "0d"), (-1, "expired")] {
        body["members"][0]["status"]["cert_expires_in_days"] = json!(days);
        let (_, captured) = run(reply(&body), Step::Close, &["status"]).await;
        let lines: Vec<_> = captured.out().lines().map(str::trim_end).collect();
        assert!(lines[0].ends_with("CERTIFICATE") && lines[1].ends_with(rendered) && lines[2].ends_with('-'));
        let (_, captured) = run(reply(&body), Step::Close, &["status", "-o", "json"]).await;
        let json: Value = serde_json::from_str(captured.out()).unwrap();
        assert_eq!(json["nodes"][0]["cert_expires_in_days"], json!(days));
    }
}

#[tokio::test]
async fn security_warning_is_printed_once_and_does_not_fail() {
    let mut body = members(Some(1));
    let open = json!([{ "code": "w", "message": "all may", "command": "close it" }]);
    body["members"][0]["status"]["security_warnings"] = open.clone();
    body["members"][1]["status"] = body["members"][0]["status"].clone();
    let (exit, captured) = run(reply(&body), Step::Close, &["status"]).await;
    assert_eq!(exit, Exit::Done);
    let out = captured.out();
    assert_eq!(out.matches("all may").count(), 1, "{out}");
    assert!(out.contains("\nwarning: nodes 1, 2 are unsecured: all may\n  close it\n"), "{out}");
    let (_, captured) = run(reply(&body), Step::Close, &["status", "-o", "json"]).await;
    assert_eq!(serde_json::from_str::<Value>(captured.out()).unwrap()["nodes"][0]["security_warnings"], open);
}

#[tokio::test]
async fn corruption_is_reported_once_and_fails() {
    let mut body = members(Some(1));
    let differ = "the members' data differs at revision 7";
    body["members"][0]["status"]["corruption"] = json!(differ);
    let (exit, captured) = run(reply(&body), Step::Close, &["status"]).await;
    assert_eq!(exit, Exit::Failed);
    assert!(captured.out().contains(&format!("node 1 at a:1 reports data corruption: {differ}\n")));
    assert!(captured.err().contains("Data corruption"), "{}", captured.err());

    body["members"][0]["status"]["not_ready_reason"] = json!(differ);
    let (_, captured) = run(reply(&body), Step::Close, &["status"]).await;
    assert_eq!(captured.out().matches(differ).count(), 1, "{}", captured.out());
}

#[tokio::test]
async fn split_brain_is_reported_and_fails() {
    let mut body = members(Some(1));
    body["members"][0]["status"]["split_brain"] = json!("a peer serves cluster 5");
    let (exit, captured) = run(reply(&body), Step::Close, &["status"]).await;
    assert_eq!(exit, Exit::Failed);
    assert!(captured.err().starts_with("error: a peer serves cluster 5\n"), "{}", captured.err());
    assert!(!captured.out().contains("member replace"), "{}", captured.out());
}

#[tokio::test]
async fn endpoint_of_another_cluster_fails_even_if_it_rejects_the_credentials() {
    let mut own = status(1, "leader");
    own["cluster_id"] = json!("00000000000000ab");
    let node = MockServer::start(move |request| match request.target.as_str() {
        "/v1/members" => reply(&three(3)),
        _ => reply(&own),
    });
    let other = MockServer::start(|request| match request.header("x-kvorum-cluster") {
        Some(_) => Step::error(409, "wrong_cluster"),
        None => Step::error(401, "invalid_token"),
    });
    let (mut captured, node, other) = (Captured::default(), node.await, other.await);
    assert_eq!(captured.run(&other, &["status", "--endpoints", node.addr()]).await, Exit::Failed);
    assert!(captured.err().contains(&format!("another cluster at {}", other.addr())), "{}", captured.err());
}

/// Returns three voters, of which node 1 is the leader and the first `running` are reachable.
fn three(running: u64) -> Value {
    let member = |id: u64| {
        let mut status = status(id, if id == 1 { "leader" } else { "follower" });
        status["leader_id"] = json!(1);
        json!({ "id": id, "addr": format!("n{id}:7"), "role": "voter", "leader": id == 1 && running > 1,
                "reachable": id <= running, "lag": 0, "status": (id <= running).then_some(status) })
    };
    json!({ "leader_id": (running > 1).then_some(1), "members": [member(1), member(2), member(3)] })
}

#[tokio::test]
async fn stalled_disk_is_named_and_fails() {
    let mut body = three(3);
    body["members"][2]["status"]["stalled_fsync_seconds"] = json!(12);
    let (exit, captured) = run(reply(&body), Step::Close, &["status"]).await;
    assert_eq!(exit, Exit::Failed);
    let out = captured.out();
    assert!(out.contains("node 3 at n3:7 has a stalled disk: an fsync has been running for 12 s"), "{out}");
    assert!(captured.err().starts_with("error: the disk of node 3 has stalled\n"), "{}", captured.err());
}

#[tokio::test]
async fn blocked_peer_port_is_named_and_fails() {
    // The node that responds is either the blocked one, which reaches all others, or one of those.
    for running in [3, 2] {
        let mut body = three(running);
        body["members"][0]["status"]["blocked_peers"] = json!([3]);
        body["members"][1]["status"]["blocked_peers"] = json!([3]);
        let (exit, captured) = run(reply(&body), Step::Close, &["status"]).await;
        assert_eq!(exit, Exit::Failed);
        let out = captured.out();
        assert!(
            out.contains("node 3 at n3:7 is running, but its peer port is unreachable from nodes 1, 2"),
            "{out}"
        );
        assert!(!out.contains("systemctl start"), "{out}");
    }
}

async fn rendered(members: &Value) -> String {
    run(reply(members), Step::Close, &["status"]).await.1.out().to_owned()
}

#[tokio::test]
async fn local_cluster_is_not_advised_to_run_setup() {
    let mut body = three(2);
    for member in body["members"].as_array_mut().unwrap() {
        member["addr"] = json!(format!("127.0.0.1:2100{}", member["id"]));
    }
    body["members"][0]["status"]["cert_expires_in_days"] = json!(1);
    let out = rendered(&body).await;
    assert!(out.contains("the command that `kvorum local` printed"), "{out}");
    assert!(out.contains("restart `kvorum local`") && !out.contains("kvorum setup"), "{out}");
}

#[tokio::test]
async fn local_cluster_without_a_quorum_gets_no_systemd_steps() {
    let mut body = three(1);
    assert!(rendered(&body).await.contains("sudo systemctl stop kvorum"));
    for member in body["members"].as_array_mut().unwrap() {
        member["addr"] = json!(format!("127.0.0.1:2100{}", member["id"]));
    }
    let out = rendered(&body).await;
    assert!(out.contains("kvorum recover") && !out.contains("systemctl") && !out.contains("sudo"), "{out}");
}

#[tokio::test]
async fn advice_reports_fault_tolerance_and_recovery_steps() {
    let healthy = rendered(&three(3)).await;
    assert!(healthy.ends_with("0.1.0\n3 of 3 voters ready: 1 can fail without an outage\n"), "{healthy}");
    let one_down = rendered(&three(2)).await;
    for part in [
        "\n  sudo systemctl start",
        "--id 4",
        "replace 3 NEW-HOST:7 --endpoints 127.",
        "one more failure loses quorum",
    ] {
        assert!(one_down.contains(part), "{one_down}");
    }
    let two_down = rendered(&three(1)).await;
    for part in ["1 of 3 voters running, 2 needed", "--consistency local --endpoints 127.", "kvorum recover"]
    {
        assert!(two_down.contains(part), "{two_down}");
    }
    assert!(!two_down.contains("leader") && !two_down.contains("replace"), "{two_down}");
}

fn low_disk(free: u64, own: u64) -> serde_json::Value {
    json!([{"is_log_disk": false, "free_bytes": free, "reserve_bytes": 200, "used_bytes": 900, "own_bytes": own}])
}

#[tokio::test]
async fn advice_on_a_disk_that_another_program_fills_depends_on_the_other_voters() {
    for (running, free, effect) in [
        (3, 300, "below 200 B, the cluster will lose a spare voter"),
        (3, 100, "the cluster has lost a spare voter"),
        (2, 100, "below 200 B, writes that add data are rejected"),
    ] {
        let mut body = three(running);
        body["members"][1]["status"]["low_disks"] = low_disk(free, 10);
        let out = rendered(&body).await;
        assert!(out.contains(&format!("Kvorum holds 10 B of the 900 B in use; {effect}")), "{out}");
    }
}

#[tokio::test]
async fn advice_warns_of_lag_cert_expiry_and_low_disk() {
    let mut body = three(3);
    body["members"][1]["lag"] = json!(200_000);
    body["members"][1]["status"]["cert_expires_in_days"] = json!(1);
    body["members"][2]["status"]["low_disks"] = low_disk(300, 800);
    let out = rendered(&body).await;
    for part in ["behind\n  kvorum member list", "in 1 day\n  kvorum setup --renew", "rejected\n  kvorum du"]
    {
        assert!(out.contains(part), "{out}");
    }
    assert!(out.contains("this deletion cannot be undone"), "{out}");
    let mut commands = out.lines().filter(|line| line.starts_with("  kvorum ") && !line.contains(" cert "));
    assert!(commands.all(|line| line.contains(" --endpoints 127.")), "{out}");
}

#[tokio::test]
async fn advice_keeps_shell_syntax_out_of_commands() {
    let mut body = three(2);
    for (name, expected) in
        [("kv3", "--remove kv3 "), ("a b", "--remove OLD-NAME "), ("{node}", "--remove OLD-NAME ")]
    {
        body["members"][2]["name"] = json!(name);
        assert!(rendered(&body).await.contains(expected), "{name}");
    }
}

#[tokio::test]
async fn advice_on_upgrade_appears_only_if_it_waits_for_the_operator() {
    for (running, supported, is_automatic, waits) in
        [(3, 2, false, true), (3, 2, true, false), (3, 1, false, false), (2, 2, false, false)]
    {
        let mut body = three(running);
        for (at, member) in
            body["members"].as_array_mut().unwrap().iter_mut().take(running as usize).enumerate()
        {
            member["status"]["feature_level"] = json!(1);
            member["status"]["max_feature_level"] = json!(if at == 0 { supported } else { 3 });
            member["status"]["auto_finalize"] = json!(at == 0 || is_automatic);
        }
        assert_eq!(rendered(&body).await.contains("kvorum upgrade finalize"), waits, "{body}");
    }
}

#[tokio::test]
async fn advice_is_given_without_the_membership() {
    let mut own = status(1, "leader");
    (own["cert_expires_in_days"], own["max_feature_level"]) = (json!(-1), json!(9));
    let (_, captured) = run(Step::error(409, "not_initialized"), reply(&own), &["status"]).await;
    assert!(
        captured.out().contains("has an expired certificate\n  kvorum setup --renew"),
        "{}",
        captured.out()
    );
    assert!(!captured.out().contains("finalize"), "{}", captured.out());
}

#[tokio::test]
async fn only_leader_with_highest_term_is_marked() {
    let mut body = three(3);
    body["members"][2]["status"]["role"] = json!("leader");
    assert_eq!(rendered(&body).await.matches("leader").count(), 1);

    let mut nodes = Vec::new();
    for id in [1, 2] {
        let mut own = status(id, "leader");
        (own["leader_id"], own["term"]) = (json!(id), json!(id));
        let respond = move |request: &kvorum_mock_server::Request| match request.target.as_str() {
            "/v1/members" => Step::error(409, "not_initialized"),
            _ => reply(&own),
        };
        nodes.push(MockServer::start(respond).await);
    }
    let mut captured = Captured::default();
    captured.run(&nodes[1], &["status", "--endpoints", nodes[0].addr()]).await;
    let leaders: Vec<_> = captured.out().lines().filter(|line| line.contains("leader")).collect();
    assert!(matches!(leaders[..], [line] if line.starts_with('2')), "{}", captured.out());
}

#[tokio::test]
async fn status_polls_again_while_node_has_stale_leader() {
    let mut early = three(3);
    let late = &mut early["members"][2]["status"];
    (late["ready"], late["leader_id"]) = (json!(false), Value::Null);
    late["not_ready_reason"] = json!("no quorum follows node 1");
    let node = MockServer::steps([reply(&early), reply(&three(3))]).await;
    let mut captured = Captured::default();
    assert_eq!(captured.run(&node, &["status", "--timeout", "10m"]).await, Exit::Done);
    assert!(!captured.out().contains("no quorum"), "{}", captured.out());
    assert!(rendered(&early).await.contains("lost contact with the leader, and reports: no quorum"));
}

#[tokio::test]
async fn status_polls_again_after_leader_loses_quorum() {
    let node = MockServer::steps([reply(&members(Some(1))), reply(&members(None))]).await;
    let mut captured = Captured::default();
    assert_eq!(captured.run(&node, &["status", "--timeout", "10m"]).await, Exit::Unavailable);
    assert!(!captured.out().contains("one more failure"), "{}", captured.out());
}

#[tokio::test]
async fn endpoints_of_different_clusters_are_reported() {
    let node = |cluster: &'static str| {
        MockServer::start(move |request| {
            let mut own = status(1, "leader");
            own["cluster_id"] = json!(cluster);
            reply(&if request.target == "/v1/members" { three(3) } else { own })
        })
    };
    let (one, other) = (node("00000000000000ab").await, node("00000000000000ef").await);
    let mut captured = Captured::default();
    captured.run(&one, &["status", "--endpoints", other.addr()]).await;
    assert!(captured.err().contains(&format!("00000000000000ef at {}", other.addr())), "{}", captured.err());
}

#[tokio::test]
async fn terminal_shows_leader_green_and_dead_node_red() {
    let node = MockServer::steps([reply(&three(2))]).await;
    let mut captured = Captured { out_is_terminal: true, ..Captured::default() };
    captured.environment.has_colours = true;
    captured.run(&node, &["status"]).await;
    let lines: Vec<_> = captured.out().lines().collect();
    assert!(
        lines[1].starts_with("\x1b[32m1") && lines[2].starts_with('2') && lines[3].starts_with("\x1b[31m3")
    );
}

#[tokio::test]
async fn advice_on_backups_and_settings_is_printed_and_decides_the_exit_code() {
    for (code, severity, expected) in [
        ("backup_stopped", "error", Exit::Failed),
        ("backup_added_later", "error", Exit::Failed),
        ("config_mismatch", "warning", Exit::Failed),
        ("backup_empty", "warning", Exit::Done),
    ] {
        let mut body = complete_status(members(Some(1)));
        body["backup_health"] = json!(if severity == "error" { "failing" } else { "pending" });
        let steps = ["# it matters\nkvorum fix {cluster}"];
        body["advice"] = json!([{ "code": code, "severity": severity, "node_id": null, "message": "odd", "steps": steps }]);
        let (exit, captured) = run(Step::reply(200, body.to_string()), Step::Close, &["status"]).await;
        assert_eq!(exit, expected, "{code}");
        assert!(
            captured.out().contains("odd\n  # it matters\n  kvorum fix --endpoints"),
            "{}",
            captured.out()
        );
        assert_eq!(captured.err().contains(code), expected == Exit::Failed, "{}", captured.err());
    }
}

#[tokio::test]
async fn json_has_the_findings_on_backups_and_settings() {
    let mut body = members(Some(1));
    body["backup_health"] = json!("failing");
    body["backup_stopped"] = json!("node 1 is the leader and has no archive_url");
    body["backup_errors"] = json!([{ "node_id": 2, "message": "access denied" }]);
    body["mismatches"] = json!([{
        "setting": "archive_url", "values": [{ "value": "/b", "nodes": [2] }, { "value": "unset", "nodes": [1] }],
        "message": "archive_url differs", "advice": "it matters; make it equal"
    }]);
    let (_, captured) = run(reply(&body), Step::Close, &["status", "-o", "json"]).await;
    let rendered: Value = serde_json::from_str(captured.out()).unwrap();
    for field in ["backup_health", "mismatches", "backup_stopped", "backup_errors"] {
        assert_eq!(rendered[field], body[field]);
    }
}

#[tokio::test]
async fn node_without_a_verdict_is_shown_as_unknown() {
    let mut body = complete_status(members(Some(1)));
    body["backup_health"] = json!("added_later");
    let (exit, captured) = run(Step::reply(200, body.to_string()), Step::Close, &["status"]).await;
    assert_eq!(exit, Exit::Done, "a rolling upgrade waits for this command");
    assert!(captured.out().contains("backups, settings and security is unknown"), "{}", captured.out());

    body["backup_stopped"] = json!("the bucket is gone");
    let (exit, captured) = run(Step::reply(200, body.to_string()), Step::Close, &["status"]).await;
    assert!(exit == Exit::Failed && captured.err().contains("backup_unknown"), "{}", captured.err());
}
