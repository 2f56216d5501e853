//! Dead members that are replaced, learners that ask for their vote, and nodes that join by
//! themselves.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kvorum::NodeId;
use kvorum::config::ByteSize;
use kvorum::service::ClusterStatus;
use serde_json::json;

use crate::cli::Cli;
use crate::support::cluster::{Builder, TestCluster};
use crate::support::eventually;
use crate::tls::Certificates;

/// Waits until these vote and no others, as node `from` tells those who send `headers`.
pub(crate) async fn until_voters(
    cluster: &TestCluster,
    from: NodeId,
    headers: &[(&str, &str)],
    wanted: &[NodeId],
) {
    eventually("the voters are those that are to be", async || {
        let answer = cluster.http.call("GET", cluster.addr(from), "/v1/members", headers, "").await.ok();
        let members: ClusterStatus = serde_json::from_value(answer.json()).unwrap();
        let voters = members.members.into_iter().filter(|member| member.role == "voter");
        let voters: Vec<_> = voters.map(|member| member.id).collect();
        if voters == wanted { Ok(()) } else { Err(format!("{voters:?}")) }
    })
    .await;
}

/// Waits until a node's log says something.
pub(crate) async fn until_logged(cluster: &TestCluster, id: NodeId, words: &str) {
    eventually("the node says so", async || {
        let log = cluster.nodes[&id].log();
        if log.contains(words) { Ok(()) } else { Err(format!("nothing of {words:?}")) }
    })
    .await;
}

/// Three voters whose snapshot takes a new node some seconds, and which have no log without it.
async fn slow_to_copy() -> TestCluster {
    let slow = |options: &mut kvorum::config::Options| {
        options.snapshot_rate_bytes_per_second = Some(ByteSize(64 << 10));
    };
    let cluster = Builder::new().options(slow).form(3).await;
    let mut value = vec![0; 400_000];
    getrandom::fill(&mut value).unwrap();
    cluster.http.put(cluster.addr(1), "large", value).await.ok();
    let last = cluster.settle().await.last_log_index;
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

/// Runs a command about node 4 and kills it as soon as that is a learner.
async fn break_off(cluster: &TestCluster, from: NodeId, cli: &Cli, words: &[&str]) {
    let mut command = cli.command(words).spawn().unwrap();
    eventually("the new node is a learner", async || {
        let members = cluster.members(from).await.members;
        if members.iter().any(|member| member.id == 4) { Ok(()) } else { Err(format!("{members:?}")) }
    })
    .await;
    command.kill().await.unwrap();
    assert_eq!(cluster.voters(from).await, [1, 2, 3], "it has caught up already");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replacement_that_was_killed_half_way_is_run_again() {
    let mut cluster = slow_to_copy().await;
    let leader = cluster.leader().await;
    let dead = cluster.other_than(leader);
    cluster.node(dead).kill();
    let cli = Cli::of(&cluster);
    cluster.add_node(4).await;
    let (gone, addr) = (dead.to_string(), cluster.addr(4).to_owned());
    let line = ["member", "replace", &gone, &addr];
    break_off(&cluster, leader, &cli, &line).await;
    assert!(cli.ok(&line).await.ends_with("is a voter\n"));
    let staying: Vec<_> = cluster.ids().into_iter().filter(|id| *id != dead).collect();
    until_voters(&cluster, leader, &[], &staying).await;
    cluster.settle().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_gets_its_vote_though_nobody_waits_for_it_and_another_node_leads() {
    let mut cluster = slow_to_copy().await;
    let leader = cluster.leader().await;
    let others: Vec<_> = cluster.ids().into_iter().filter(|id| *id != leader).collect();
    let cli = Cli::of(&cluster);
    cluster.add_node(4).await;
    let addr = cluster.addr(4).to_owned();
    // A follower's knowledge of the members is not lost with the leader.
    break_off(&cluster, others[0], &cli, &["member", "add", "4", &addr, "--promote"]).await;
    cluster.node(leader).kill();
    let next = cluster.leader_among(&others).await;
    cluster.node(leader).start().await;
    until_voters(&cluster, next, &[], &[1, 2, 3, 4]).await;
    cluster.settle().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_is_founded_on_one_node_and_the_others_join_by_themselves() {
    let mut cluster = Builder::new().start(1).await;
    let first = cluster.addr(1).to_owned();
    cluster.options_mut().join = Some(vec![first.clone()]);
    for id in [2, 3] {
        cluster.add_node(id).await;
    }
    until_logged(&cluster, 2, "kvorum init").await;
    cluster.http.post(&first, "/init", &json!([])).await.ok();
    until_voters(&cluster, 1, &[], &[1, 2, 3]).await;
    cluster.put(3, "k", "v").await.ok();
    cluster.settle().await;

    // The option stays where it is, and brings back nobody who was removed.
    cluster.http.call("DELETE", &first, "/v1/members/3", &[], "").await.ok();
    cluster.node(3).kill();
    cluster.node(3).start().await;
    until_logged(&cluster, 3, "--join is ignored").await;
    until_voters(&cluster, 1, &[], &[1, 2]).await;
    assert_eq!(cluster.members(1).await.members.len(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_is_not_taken_in_says_why_and_what_to_do() {
    let cluster = Builder::new().secret("correct-horse-battery-staple").form(1).await;
    let join = vec![cluster.addr(1).to_owned()];
    for (secret, id, advice) in [
        ("wrong-horse-battery-staple", 2, "start all nodes with the same --cluster-secret-file"),
        ("correct-horse-battery-staple", 1, "[1] are taken, 2 is free"),
    ] {
        let outside = Builder::new().secret(secret).beside_another();
        let mut outside = outside.options(|options| options.join = Some(join.clone())).start(0).await;
        outside.add_node(id).await;
        until_logged(&outside, id, advice).await;
        assert_eq!(outside.status(id).await.role, "uninitialized");
    }
    assert_eq!(cluster.members(1).await.members.len(), 1);
}

/// Has the cluster require a login, and gives the `Authorization` of its administrator.
async fn guard(cluster: &TestCluster) -> String {
    for (path, body) in [
        ("user/add", json!({ "name": "root", "password": "p" })),
        ("user/grant", json!({ "user": "root", "role": "root" })),
        ("enable", json!({})),
    ] {
        cluster.http.post(cluster.addr(1), &format!("/v3/auth/{path}"), &body).await.ok();
    }
    format!("Basic {}", STANDARD.encode("root:p"))
}

/// The leader looks for a node that asks, and operators' changes have their turn meanwhile.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_asks_in_vain_keeps_no_change_waiting() {
    let mut cluster = Builder::new().form(1).await;
    // Connections to it are made, and nobody answers on them.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let join = vec![cluster.addr(1).to_owned()];
    cluster.add_node(2).await;
    cluster.node(2).kill();
    let options = cluster.node(2).options_mut();
    options.join = Some(join);
    options.advertise_addr = Some(silent.local_addr().unwrap().to_string());
    cluster.node(2).start().await;
    until_logged(&cluster, 2, "did not answer").await;
    // Over more than one of its attempts.
    for _ in 0..30 {
        let nobody = cluster.http.call("DELETE", cluster.addr(1), "/v1/members/7", &[], "").await;
        nobody.error(404, "not_found");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert_eq!(cluster.members(1).await.members.len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_secret_a_new_node_is_added_by_root_whatever_its_certificate() {
    let certificates = Certificates::new("a cluster");
    let plain = Builder::new().options(|options| options.bcrypt_cost = Some(4));
    let secured = plain.clone().http(certificates.http()).options(|options| certificates.configure(options));
    for builder in [secured, plain] {
        let mut cluster = builder.form(1).await;
        let root = guard(&cluster).await;
        let as_root = [("authorization", root.as_str())];
        cluster.options_mut().join = Some(vec![cluster.addr(1).to_owned()]);
        cluster.add_node(2).await;
        until_logged(&cluster, 2, "kvorum member add 2").await;
        let body = json!({ "addr": cluster.addr(2), "promote": true }).to_string();
        cluster.http.call("POST", cluster.addr(1), "/v1/members", &as_root, body).await.ok();
        until_voters(&cluster, 1, &as_root, &[1, 2]).await;
        until_logged(&cluster, 2, "this node is a member now").await;
    }
}
