//! Tests bootstrap from a `--join` list: the nodes form exactly one cluster on their own, never two.

use std::fs;

use kvorum_config::JoinAs;
use kvorum_core::NodeId;
use serde_json::json;

use crate::cli::Cli;
use crate::docs::Operator;
use crate::replace::{wait_for_log, wait_for_voters};
use crate::support::cluster::{Builder, TestCluster};
use crate::support::eventually;

/// Prepares nodes 1 to `nodes` with the same `--join` list, without starting them.
pub(crate) async fn nodes_with_join_list(builder: Builder, nodes: NodeId) -> TestCluster {
    let mut cluster = builder.start(0).await;
    (1..=nodes).for_each(|id| cluster.prepare_node(id));
    let list = cluster.addrs();
    for id in 1..=nodes {
        cluster.node(id).options_mut().join = Some(list.clone());
    }
    cluster
}

pub(crate) async fn wait_until_ready(cluster: &TestCluster, id: NodeId) {
    eventually("the node is ready", async || {
        let response = cluster.http.get(cluster.addr(id), "/ready").await;
        if response.status == 200 { Ok(()) } else { Err(response.text()) }
    })
    .await;
}

fn nodes(cluster: &TestCluster) -> Vec<NodeId> {
    let nodes = cluster.nodes.values().filter(|node| node.log().contains("initialized a new cluster"));
    nodes.map(|node| node.id).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn join_list_bootstraps_once_even_if_members_return_wiped() {
    let mut cluster = nodes_with_join_list(Builder::new(), 4).await;
    cluster.node(1).options_mut().join_as = Some(JoinAs::Learner);
    for id in [4, 1, 3, 2] {
        cluster.node(id).start().await;
    }
    wait_until_ready(&cluster, 1).await;
    cluster.put(1, "k", "v").await.ok();
    assert_eq!((nodes(&cluster), cluster.voters(1).await), (vec![2], vec![2, 3, 4]));
    let first = cluster.converge().await.cluster_id;

    // Half of the list is wiped, including the bootstrap node, and the others are down.
    for id in 1..=4 {
        cluster.node(id).kill();
    }
    for id in [1, 2] {
        fs::remove_dir_all(cluster.node(id).data_dir()).unwrap();
        cluster.node(id).start().await;
    }
    wait_for_log(&cluster, 2, &format!("the node at {} is unreachable", cluster.addr(4))).await;
    let (reason, details) = cluster.put_once(2, "k", "lost").await.error(503, "unavailable");
    assert!(reason.contains("once 2 of the 3 nodes are up") && details["uninitialized"] == true, "{reason}");
    cluster.http.post(cluster.addr(2), "/init", &json!([])).await.error(409, "no_quorum");

    for id in [3, 4] {
        cluster.node(id).start().await;
    }
    wait_until_ready(&cluster, 1).await;
    wait_until_ready(&cluster, 2).await;
    assert_eq!(cluster.converge().await.cluster_id, first);
    assert_eq!(cluster.get(2, "k", "local").await.as_deref(), Some("v"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_init_commands_form_one_cluster_that_missing_node_joins() {
    let mut cluster = nodes_with_join_list(Builder::new().secret("correct-horse-battery-staple"), 3).await;
    let mut commands = Vec::new();
    for id in [2, 3] {
        cluster.node(id).start().await;
    }
    for id in [2, 3] {
        wait_for_log(&cluster, id, "only if the cluster is new, run `kvorum init ").await;
        let log = cluster.nodes[&id].log();
        commands.push(log.rsplit_once("run `").unwrap().1.split('`').next().unwrap().to_owned());
    }
    // A node outside the list does not count toward its quorum.
    cluster.add_node(4).await;
    let with_outsider = json!([[3, cluster.addr(3)], [4, cluster.addr(4)]]);
    cluster.http.post(cluster.addr(3), "/init", &with_outsider).await.error(409, "no_quorum");
    cluster.node(4).kill();
    cluster.nodes.remove(&4);

    let operator = Operator::new();
    let (one, other) =
        tokio::join!(operator.run(&commands[0], &cluster), operator.run(&commands[1], &cluster));
    let [(false, loser), (true, winner)] = (if one.0 { [other, one] } else { [one, other] }) else {
        panic!("expected exactly one of {commands:?} to bootstrap a cluster");
    };
    assert!(
        winner.contains("bootstrapped a cluster with")
            && loser.contains("to a cluster") | loser.contains("to cluster"),
        "{winner}{loser}"
    );
    assert_eq!(nodes(&cluster), [2]);

    // Node 1 has the lowest ID, but must not bootstrap another cluster.
    cluster.node(1).start().await;
    wait_for_voters(&cluster, 2, &[], &[1, 2, 3]).await;
    cluster.converge().await;
    assert_eq!(nodes(&cluster), [2]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn uninitialized_nodes_reject_writes_and_suggest_init() {
    let cluster = Builder::new().start(3).await;
    let cli = Cli::new(&cluster);
    // The timeout is far longer than the test waits, so the command must fail fast.
    let rejected = cli.output(&["put", "k", "v", "--timeout", "1h"], b"").await;
    let stderr = String::from_utf8(rejected.stderr).unwrap();
    assert!(stderr.contains("`kvorum init`") && !stderr.contains("majority"), "{stderr}");
    assert_eq!(rejected.status.code(), Some(5));
    assert_eq!(cli.ok(&["init"]).await, "bootstrapped a cluster with 3 voters\n");
    cli.ok(&["put", "k", "v"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn join_list_with_node_of_other_cluster_is_logged() {
    let mut cluster = Builder::new().start(2).await;
    for id in [1, 2] {
        cluster.http.post(cluster.addr(id), "/init", &json!([])).await.ok();
    }
    cluster.node(1).kill();
    cluster.node(1).options_mut().join = Some(cluster.addrs());
    cluster.node(1).start().await;
    wait_for_log(&cluster, 1, "a peer serves another cluster").await;
}
