//! The table of nodes: a healthy cluster, one with a node down, and none at all.

use kvorum_mock_server::{Scripted, Step};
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
    let node = Scripted::start(
        move |request| {
            if request.target == "/v1/members" { members.clone() } else { own.clone() }
        },
    )
    .await;
    let mut captured = Captured::default();
    let exit = captured.run(&node, line).await;
    (exit, captured)
}

fn reply(body: &Value) -> Step {
    Step::reply(200, body.to_string())
}

#[tokio::test]
async fn nodes_are_rows_with_the_leader_marked_and_the_unreachable_explained() {
    let (exit, captured) = run(reply(&members(Some(1))), Step::Close, &["status"]).await;
    assert_eq!(exit, Exit::Done);
    let lines: Vec<_> =
        captured.out().lines().map(|line| line.split_whitespace().collect::<Vec<_>>()).collect();
    assert_eq!(lines[1][..8], ["1", "a:1", "leader", "*", "3", "9", "0", "1.5"]);
    assert_eq!(lines[2][..6], ["2", "b:1", "voter", "-", "-", "-"]);
    assert_eq!(lines[3].join(" "), "node 2 at b:1 is unreachable: connection refused");
}

#[tokio::test]
async fn voter_that_may_not_vote_is_named_and_not_counted() {
    let mut told = members(None);
    let mut refilled = status(2, "follower");
    refilled["cannot_vote"] = json!("it is being refilled");
    told["members"][1] = json!({ "id": 2, "addr": "b:1", "role": "voter", "leader": false, "reachable": true,
        "matched_index": null, "lag": null, "status": refilled, "error": null });
    let (_, captured) = run(reply(&told), Step::Close, &["status"]).await;
    let out = captured.out();
    assert!(out.contains("node 2 at b:1 may not vote yet: it is being refilled"), "{out}");
    assert!(out.contains("2 of 2 voters running, but only 1 may vote and 2 are needed"), "{out}");
    assert!(!out.contains("network"), "{out}");
}

#[tokio::test]
async fn json_has_a_stable_shape() {
    let (exit, captured) = run(reply(&members(Some(1))), Step::Close, &["status", "-o", "json"]).await;
    assert_eq!(exit, Exit::Done);
    let shown: Value = serde_json::from_str(captured.out()).unwrap();
    assert_eq!((&shown["leader_id"], &shown["cluster_id"]), (&json!(1), &json!("00000000000000ab")));
    let expected = json!({
        "id": 1, "addr": "a:1", "role": "leader", "leader": true, "reachable": true, "term": 3,
        "applied_index": 9, "lag": 0, "data_bytes": 1_572_864, "revision": 7,
        "state_hash": "00000000000000cd", "version": "0.1.0", "ready": true,
        "not_ready_reason": null, "error": null
    });
    assert_eq!(shown["nodes"][0], expected);
    assert_eq!(shown["nodes"][1]["error"], "connection refused");
}

#[tokio::test]
async fn a_cluster_without_a_leader_is_shown_and_unavailable() {
    let (exit, captured) = run(reply(&members(None)), Step::Close, &["status"]).await;
    assert_eq!(exit, Exit::Unavailable);
    assert!(captured.out().contains("a:1"));
    assert!(captured.err().contains("no leader is confirmed"), "{}", captured.err());
}

#[tokio::test]
async fn a_fresh_node_is_shown_by_itself() {
    let none = json!({ "cluster_id": null, "leader_id": null, "members": [] });
    for members in [reply(&none), Step::error(409, "not_initialized")] {
        let (exit, captured) = run(members, reply(&status(1, "uninitialized")), &["status"]).await;
        assert_eq!(exit, Exit::Unavailable);
        assert!(captured.out().contains("uninitialized"), "{}", captured.out());
        assert!(captured.err().contains("kvorum init"), "{}", captured.err());
    }
}

#[tokio::test]
async fn a_raised_alarm_is_told_and_fails() {
    let mut told = members(Some(1));
    told["members"][0]["status"]["alarms"] = json!([{ "member_id": 1, "alarm": "NOSPACE" }]);
    let (exit, captured) = run(reply(&told), Step::Close, &["status"]).await;
    assert_eq!(exit, Exit::Failed);
    assert!(
        captured.out().contains("NOSPACE of member 1 is raised\n  kvorum del --prefix"),
        "{}",
        captured.out()
    );
    assert!(captured.err().contains("kvorum alarm disarm"), "{}", captured.err());
    let (exit, captured) = run(reply(&told), Step::Close, &["status", "-o", "json"]).await;
    let shown: Value = serde_json::from_str(captured.out()).unwrap();
    assert_eq!((exit, &shown["alarms"][0]["alarm"]), (Exit::Failed, &json!("NOSPACE")));
}

#[tokio::test]
async fn a_node_that_is_cut_off_does_not_speak_for_the_cluster() {
    let mut lost = members(None);
    lost["members"][0]["status"]["not_ready_reason"] = "no majority".into();
    let cut_off = Scripted::steps([reply(&lost)]).await;
    let healthy = Scripted::steps([reply(&members(Some(1)))]).await;
    let endpoints = format!("{},{}", cut_off.addr(), healthy.addr());
    let mut captured = Captured::default();
    let command = crate::testing::parse(&["status", "--endpoints", &endpoints]).unwrap();
    let exit = crate::run_with(command, clap::Command::default, &mut captured.io()).await;
    assert_eq!(exit, Exit::Done, "{}", captured.err());
    assert!(!captured.out().contains("not ready"), "{}", captured.out());
    let (_, captured) = run(reply(&lost), Step::Close, &["status"]).await;
    assert!(captured.out().contains("node 1 at a:1 is not ready: no majority"), "{}", captured.out());
}

#[tokio::test]
async fn certificates_have_a_column_where_there_are_any() {
    let mut told = members(Some(1));
    let (_, captured) = run(reply(&told), Step::Close, &["status"]).await;
    assert!(!captured.out().contains("CERTIFICATE"), "{}", captured.out());
    for (days, shown) in [(89, "89d"), (0, "0d"), (-1, "expired")] {
        told["members"][0]["status"]["cert_expires_in_days"] = json!(days);
        let (_, captured) = run(reply(&told), Step::Close, &["status"]).await;
        let lines: Vec<_> = captured.out().lines().map(str::trim_end).collect();
        assert!(lines[0].ends_with("CERTIFICATE") && lines[1].ends_with(shown) && lines[2].ends_with('-'));
        let (_, captured) = run(reply(&told), Step::Close, &["status", "-o", "json"]).await;
        let json: Value = serde_json::from_str(captured.out()).unwrap();
        assert_eq!(json["nodes"][0]["cert_expires_in_days"], json!(days));
    }
}

#[tokio::test]
async fn a_way_in_which_nodes_are_open_is_told_once_with_its_command_and_does_not_fail() {
    let mut told = members(Some(1));
    let open = json!([{ "code": "w", "message": "all may", "command": "close it" }]);
    told["members"][0]["status"]["security_warnings"] = open.clone();
    told["members"][1]["status"] = told["members"][0]["status"].clone();
    let (exit, captured) = run(reply(&told), Step::Close, &["status"]).await;
    assert_eq!(exit, Exit::Done);
    let out = captured.out();
    assert!(out.ends_with("\nwarning: nodes 1, 2 are open: all may:\n  close it\n"), "{out}");
    let (_, captured) = run(reply(&told), Step::Close, &["status", "-o", "json"]).await;
    assert_eq!(serde_json::from_str::<Value>(captured.out()).unwrap()["nodes"][0]["security_warnings"], open);
}

#[tokio::test]
async fn damaged_data_is_told_once_and_fails() {
    let mut told = members(Some(1));
    let differ = "the members' data differs at revision 7";
    told["members"][0]["status"]["corruption"] = json!(differ);
    let (exit, captured) = run(reply(&told), Step::Close, &["status"]).await;
    assert_eq!(exit, Exit::Failed);
    assert!(captured.out().contains(&format!("node 1 at a:1 has compared its data: {differ}\n")));
    assert!(captured.err().contains("Damaged data"), "{}", captured.err());

    told["members"][0]["status"]["not_ready_reason"] = json!(differ);
    let (_, captured) = run(reply(&told), Step::Close, &["status"]).await;
    assert_eq!(captured.out().matches(differ).count(), 1, "{}", captured.out());
}

#[tokio::test]
async fn a_cluster_that_another_one_was_made_of_says_so_and_fails() {
    let mut told = members(Some(1));
    told["members"][0]["status"]["superseded"] = json!("cluster 5 was given up");
    let (exit, captured) = run(reply(&told), Step::Close, &["status"]).await;
    assert_eq!(exit, Exit::Failed);
    assert!(captured.err().starts_with("error: cluster 5 was given up\n"), "{}", captured.err());
}

/// Three voters, of which node 1 leads and the first `running` answer.
fn three(running: u64) -> Value {
    let member = |id: u64| {
        let mut status = status(id, if id == 1 { "leader" } else { "follower" });
        status["leader_id"] = json!(1);
        json!({ "id": id, "addr": format!("n{id}:7"), "role": "voter", "leader": id == 1 && running > 1,
                "reachable": id <= running, "lag": 0, "status": (id <= running).then_some(status) })
    };
    json!({ "leader_id": (running > 1).then_some(1), "members": [member(1), member(2), member(3)] })
}

async fn shown(members: &Value) -> String {
    run(reply(members), Step::Close, &["status"]).await.1.out().to_owned()
}

#[tokio::test]
async fn it_says_how_many_more_can_fail_and_what_to_do_about_those_that_have() {
    let whole = shown(&three(3)).await;
    assert!(whole.ends_with("0.1.0\n3 of 3 voters ready: 1 can fail without an outage\n"), "{whole}");
    let one_down = shown(&three(2)).await;
    for part in [
        "\n  systemctl start",
        "--id 4",
        "replace 3 NEW-HOST:7 --endpoints 127.",
        "the next failure stops the cluster",
    ] {
        assert!(one_down.contains(part), "{one_down}");
    }
    let two_down = shown(&three(1)).await;
    for part in ["1 of 3 voters running, 2 needed", "--consistency local --endpoints 127.", "kvorum recover"]
    {
        assert!(two_down.contains(part), "{two_down}");
    }
    assert!(!two_down.contains("leader") && !two_down.contains("replace"), "{two_down}");
}

#[tokio::test]
async fn trouble_that_is_coming_is_named_with_its_command() {
    let mut told = three(3);
    told["members"][1]["lag"] = json!(200_000);
    told["members"][1]["status"]["cert_expires_in_days"] = json!(1);
    told["members"][2]["status"]["disk_free_bytes"] = json!(300);
    told["members"][2]["status"]["disk_reserve_bytes"] = json!(200);
    let out = shown(&told).await;
    for part in
        ["behind\n  kvorum member list", "in 1 day\n  kvorum cert --node NAME=n2", "added\n  kvorum del"]
    {
        assert!(out.contains(part), "{out}");
    }
    assert!(out.contains("nothing before that revision can be undone"), "{out}");
    let mut commands = out.lines().filter(|line| line.starts_with("  kvorum ") && !line.contains(" cert "));
    assert!(commands.all(|line| line.contains(" --endpoints 127.")), "{out}");
}

#[tokio::test]
async fn of_two_nodes_that_believe_they_lead_only_the_later_is_the_leader() {
    let mut told = three(3);
    told["members"][2]["status"]["role"] = json!("leader");
    assert_eq!(shown(&told).await.matches("leader").count(), 1);

    let mut nodes = Vec::new();
    for id in [1, 2] {
        let mut own = status(id, "leader");
        (own["leader_id"], own["term"]) = (json!(id), json!(id));
        let answer = move |request: &kvorum_mock_server::Request| match request.target.as_str() {
            "/v1/members" => Step::error(409, "not_initialized"),
            _ => reply(&own),
        };
        nodes.push(Scripted::start(answer).await);
    }
    let mut captured = Captured::default();
    captured.run(&nodes[1], &["status", "--endpoints", nodes[0].addr()]).await;
    let leaders: Vec<_> = captured.out().lines().filter(|line| line.contains("leader")).collect();
    assert!(matches!(leaders[..], [line] if line.starts_with('2')), "{}", captured.out());
}

#[tokio::test]
async fn a_node_that_has_not_heard_of_the_new_leader_yet_is_asked_again() {
    let mut early = three(3);
    let late = &mut early["members"][2]["status"];
    (late["ready"], late["leader_id"]) = (json!(false), Value::Null);
    late["not_ready_reason"] = json!("no majority follows node 1");
    let node = Scripted::steps([reply(&early), reply(&three(3))]).await;
    let mut captured = Captured::default();
    assert_eq!(captured.run(&node, &["status", "--timeout", "10m"]).await, Exit::Done);
    assert!(!captured.out().contains("no majority"), "{}", captured.out());
    assert!(shown(&early).await.contains("out of touch with the leader, and believes: no majority"));
}

#[tokio::test]
async fn a_leader_that_has_just_lost_its_majority_is_asked_again() {
    let node = Scripted::steps([reply(&members(Some(1))), reply(&members(None))]).await;
    let mut captured = Captured::default();
    assert_eq!(captured.run(&node, &["status", "--timeout", "10m"]).await, Exit::Unavailable);
    assert!(!captured.out().contains("the next failure"), "{}", captured.out());
}

#[tokio::test]
async fn endpoints_of_two_clusters_are_named() {
    let node = |cluster: &'static str| {
        Scripted::start(move |request| {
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
async fn on_a_terminal_the_leader_is_green_and_a_dead_node_red() {
    let node = Scripted::steps([reply(&three(2))]).await;
    let mut captured = Captured { out_is_terminal: true, ..Captured::default() };
    captured.environment.has_colours = true;
    captured.run(&node, &["status"]).await;
    let lines: Vec<_> = captured.out().lines().collect();
    assert!(
        lines[1].starts_with("\x1b[32m1") && lines[2].starts_with('2') && lines[3].starts_with("\x1b[31m3")
    );
}

#[tokio::test]
async fn mismatch_and_stopped_backup_are_reported_without_failing() {
    let mut told = members(Some(1));
    told["backup_stopped"] = json!("node 1 is the leader and has no archive_url");
    told["backup_errors"] = json!([{ "node_id": 2, "message": "access denied" }]);
    told["mismatches"] = json!([{
        "setting": "archive_url", "values": [{ "value": "/b", "nodes": [2] }, { "value": "unset", "nodes": [1] }],
        "message": "archive_url differs", "advice": "it matters; make it equal"
    }]);
    let (exit, captured) = run(reply(&told), Step::Close, &["status"]).await;
    assert_eq!(exit, Exit::Done, "a rolling restart may wait for this command");
    for line in [
        "warning: archive_url differs\n  # it matters\n  # make it equal\n",
        "warning: backup fault on node 2: access denied\n",
        "continuous backup has stopped: node 1 is the leader and has no archive_url\n  kvorum backup status",
    ] {
        assert!(captured.out().contains(line), "{}", captured.out());
    }
    let (_, captured) = run(reply(&told), Step::Close, &["status", "-o", "json"]).await;
    let shown: Value = serde_json::from_str(captured.out()).unwrap();
    for field in ["mismatches", "backup_stopped", "backup_errors"] {
        assert_eq!(shown[field], told[field]);
    }
}
