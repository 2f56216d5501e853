//! Tests replacing dead members, automatic promotion of learners, and joining with `--join`.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kvorum::service::ClusterStatus;
use kvorum_client::{MemberRole, NodeRole};
use kvorum_config::ByteSize;
use kvorum_core::NodeId;
use serde_json::json;

use crate::cli::Cli;
use crate::support::cluster::{Builder, TestCluster};
use crate::support::eventually;
use crate::tls::Certificates;

/// Waits until node `from`, queried with `headers`, lists exactly the `expected` voters.
pub(crate) async fn wait_for_voters(
    cluster: &TestCluster,
    from: NodeId,
    headers: &[(&str, &str)],
    expected: &[NodeId],
) {
    eventually("the voters are as expected", async || {
        let response = cluster.http.call("GET", cluster.addr(from), "/v1/members", headers, "").await.ok();
        let members: ClusterStatus = serde_json::from_value(response.json()).unwrap();
        let voters = members.members.into_iter().filter(|member| member.role == MemberRole::Voter);
        let voters: Vec<_> = voters.map(|member| member.id).collect();
        if voters == expected { Ok(()) } else { Err(format!("{voters:?}")) }
    })
    .await;
}

/// Waits until a node's log contains `text`.
pub(crate) async fn wait_for_log(cluster: &TestCluster, id: NodeId, text: &str) {
    eventually("the expected text is logged", async || {
        let log = cluster.nodes[&id].log();
        if log.contains(text) { Ok(()) } else { Err(format!("{text:?} not found")) }
    })
    .await;
}

/// Starts three voters with purged logs, whose snapshot takes several seconds to transfer.
async fn cluster_with_slow_snapshot() -> TestCluster {
    let slow = |options: &mut kvorum_config::Options| {
        options.snapshot_rate_bytes_per_second = Some(ByteSize(64 << 10));
    };
    let cluster = Builder::new().options(slow).bootstrap(3).await;
    let mut value = vec![0; 400_000];
    getrandom::fill(&mut value).unwrap();
    cluster.http.put(cluster.addr(1), "large", value).await.ok();
    let last = cluster.converge().await.last_log_index;
    for id in cluster.ids() {
        cluster.http.call("POST", cluster.addr(id), "/v1/snapshot", &[], "").await.ok();
        eventually("the log is purged", async || {
            let purged = cluster.status(id).await.purged_index;
            if purged >= last { Ok(()) } else { Err(format!("purged up to {purged:?}")) }
        })
        .await;
    }
    cluster
}

/// Runs a command that adds node 4, and kills it as soon as that node is a learner.
async fn run_and_interrupt(cluster: &TestCluster, from: NodeId, cli: &Cli, args: &[&str]) {
    let mut command = cli.command(args).spawn().unwrap();
    eventually("the new node is a learner", async || {
        let members = cluster.members(from).await.members;
        if members.iter().any(|member| member.id == 4) { Ok(()) } else { Err(format!("{members:?}")) }
    })
    .await;
    command.kill().await.unwrap();
    assert_eq!(cluster.voters(from).await, [1, 2, 3], "the learner caught up too early");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interrupted_member_replace_can_be_rerun() {
    let mut cluster = cluster_with_slow_snapshot().await;
    let leader = cluster.leader().await;
    let dead = cluster.other_than(leader);
    cluster.node(dead).kill();
    let cli = Cli::new(&cluster);
    cluster.add_node(4).await;
    let (dead_id, addr) = (dead.to_string(), cluster.addr(4).to_owned());
    let args = ["member", "replace", &dead_id, &addr];
    run_and_interrupt(&cluster, leader, &cli, &args).await;
    assert!(cli.ok(&args).await.ends_with("is a voter\n"));
    let remaining: Vec<_> = cluster.ids().into_iter().filter(|id| *id != dead).collect();
    wait_for_voters(&cluster, leader, &[], &remaining).await;
    cluster.converge().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn learner_is_promoted_after_cli_exit_and_failover() {
    let mut cluster = cluster_with_slow_snapshot().await;
    let leader = cluster.leader().await;
    let others: Vec<_> = cluster.ids().into_iter().filter(|id| *id != leader).collect();
    let cli = Cli::new(&cluster);
    cluster.add_node(4).await;
    let addr = cluster.addr(4).to_owned();
    // Query a follower, whose view of the membership survives the leader's crash.
    run_and_interrupt(&cluster, others[0], &cli, &["member", "add", "4", &addr, "--promote"]).await;
    cluster.node(leader).kill();
    let next = cluster.leader_among(&others).await;
    cluster.node(leader).start().await;
    wait_for_voters(&cluster, next, &[], &[1, 2, 3, 4]).await;
    cluster.converge().await;
}

/// Returns a cluster of three voters, its leader, and a voter that is down. Node 4 awaits its promotion, which would
/// raise the quorum to three.
async fn cluster_with_blocked_promotion() -> (TestCluster, NodeId, NodeId) {
    let mut cluster = Builder::new().bootstrap(3).await;
    let leader = cluster.leader().await;
    let down = cluster.other_than(leader);
    cluster.node(down).kill();
    cluster.add_node(4).await;
    let body = json!({ "addr": cluster.addr(4), "promote": true });
    cluster.http.post(cluster.addr(leader), "/v1/members", &body).await.error(409, "no_quorum");
    (cluster, leader, down)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn promotion_waits_for_a_voter_if_it_would_raise_the_quorum() {
    let (mut cluster, leader, down) = cluster_with_blocked_promotion().await;
    let advice = cluster.members(leader).await.advice;
    assert!(advice.iter().any(|it| it.code == "awaiting_promotion" && it.node_id == Some(4)), "{advice:?}");

    cluster.node(down).start().await;
    wait_for_voters(&cluster, leader, &[], &[1, 2, 3, 4]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn promotion_does_not_wait_for_a_voter_if_the_quorum_stays() {
    let mut cluster = Builder::new().bootstrap(4).await;
    let leader = cluster.leader().await;
    let down = cluster.other_than(leader);
    cluster.node(down).kill();

    cluster.options_mut().join = Some(vec![cluster.addr(leader).to_owned()]);
    cluster.add_node(5).await;
    wait_for_voters(&cluster, leader, &[], &[1, 2, 3, 4, 5]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn promotion_is_still_awaited_after_the_learner_lost_its_data_directory() {
    let (mut cluster, leader, down) = cluster_with_blocked_promotion().await;
    cluster.node(4).kill();
    std::fs::remove_dir_all(cluster.node(4).data_dir()).unwrap();

    // The learner withholds its readiness for ten seconds after it has started, which a stalled machine can miss.
    for starts in 1.. {
        cluster.node(4).start().await;
        let is_waiting = eventually("the learner has caught up", async || {
            let response = cluster.http.get(cluster.addr(4), "/ready").await;
            let is_waiting = response.text().contains("waiting for its promotion");
            if is_waiting || response.status == 200 { Ok(is_waiting) } else { Err(response.text()) }
        })
        .await;
        if is_waiting {
            break;
        }
        assert!(starts < 5, "the learner is ready without waiting for its promotion");
        cluster.node(4).kill();
    }

    cluster.node(down).start().await;
    wait_for_voters(&cluster, leader, &[], &[1, 2, 3, 4]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_join_automatically_after_init_on_one_node() {
    let mut cluster = Builder::new().start(1).await;
    let first = cluster.addr(1).to_owned();
    cluster.options_mut().join = Some(vec![first.clone()]);
    for id in [2, 3] {
        cluster.add_node(id).await;
    }
    wait_for_log(&cluster, 2, "kvorum init").await;
    cluster.http.post(&first, "/init", &json!([])).await.ok();
    wait_for_voters(&cluster, 1, &[], &[1, 2, 3]).await;
    cluster.put(3, "k", "v").await.ok();
    cluster.converge().await;

    // The option can stay in the configuration: it does not re-add a removed node.
    cluster.http.call("DELETE", &first, "/v1/members/3", &[], "").await.ok();
    cluster.node(3).kill();
    cluster.node(3).start().await;
    wait_for_log(&cluster, 3, "ignoring --join").await;
    wait_for_voters(&cluster, 1, &[], &[1, 2]).await;
    assert_eq!(cluster.members(1).await.members.len(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejected_join_logs_cause_and_remedy() {
    let cluster = Builder::new().secret("correct-horse-battery-staple").bootstrap(1).await;
    let join = vec![cluster.addr(1).to_owned()];
    for (secret, id, advice) in [
        ("wrong-horse-battery-staple", 2, "start all nodes with the same --cluster-secret-file"),
        ("correct-horse-battery-staple", 1, "[1] are taken, 2 is free"),
    ] {
        let outside = Builder::new().secret(secret).second_cluster();
        let mut outside = outside.options(|options| options.join = Some(join.clone())).start(0).await;
        outside.add_node(id).await;
        wait_for_log(&outside, id, advice).await;
        assert_eq!(outside.status(id).await.role, NodeRole::Uninitialized);
    }
    assert_eq!(cluster.members(1).await.members.len(), 1);
}

/// Enables authentication and returns the `Authorization` header for `root`.
async fn enable_auth(cluster: &TestCluster) -> String {
    for (path, body) in [
        ("user/add", json!({ "name": "root", "password": "p" })),
        ("user/grant", json!({ "user": "root", "role": "root" })),
        ("enable", json!({})),
    ] {
        cluster.http.post(cluster.addr(1), &format!("/v3/auth/{path}"), &body).await.ok();
    }
    format!("Basic {}", STANDARD.encode("root:p"))
}

/// While the leader probes a joining node, operators' membership changes must still proceed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreachable_joiner_does_not_block_membership_changes() {
    let mut cluster = Builder::new().bootstrap(1).await;
    // This address accepts connections but never responds.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let join = vec![cluster.addr(1).to_owned()];
    cluster.add_node(2).await;
    cluster.node(2).kill();
    let options = cluster.node(2).options_mut();
    options.join = Some(join);
    options.advertise_addr = Some(silent.local_addr().unwrap().to_string());
    cluster.node(2).start().await;
    wait_for_log(&cluster, 2, "did not respond").await;
    // Span more than one join attempt.
    for _ in 0..30 {
        let removal = cluster.http.call("DELETE", cluster.addr(1), "/v1/members/7", &[], "").await;
        removal.error(404, "not_found");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert_eq!(cluster.members(1).await.members.len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_secret_only_root_adds_node_regardless_of_certificate() {
    let certificates = Certificates::new("a cluster");
    let plain = Builder::new();
    let secured = plain.clone().http(certificates.http()).options(|options| certificates.configure(options));
    for builder in [secured, plain] {
        let mut cluster = builder.bootstrap(1).await;
        let root = enable_auth(&cluster).await;
        let as_root = [("authorization", root.as_str())];
        cluster.options_mut().join = Some(vec![cluster.addr(1).to_owned()]);
        cluster.add_node(2).await;
        wait_for_log(&cluster, 2, "kvorum member add 2").await;
        let body = json!({ "addr": cluster.addr(2), "promote": true }).to_string();
        cluster.http.call("POST", cluster.addr(1), "/v1/members", &as_root, body).await.ok();
        wait_for_voters(&cluster, 1, &as_root, &[1, 2]).await;
        wait_for_log(&cluster, 2, "this node is now a cluster member").await;
    }
}
