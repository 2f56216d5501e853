//! Nodes that are started with a list of members: they form one cluster by themselves, and never two.

use std::fs;

use kvorum::NodeId;
use kvorum::config::JoinAs;
use serde_json::json;

use crate::cli::Cli;
use crate::docs::Operator;
use crate::replace::{until_logged, until_voters};
use crate::support::cluster::{Builder, TestCluster};
use crate::support::eventually;

/// Nodes 1 to `nodes`, which all have the same list and do not run yet.
async fn listed(builder: Builder, nodes: NodeId) -> TestCluster {
    let mut cluster = builder.start(0).await;
    (1..=nodes).for_each(|id| cluster.place_node(id));
    let list = cluster.addrs();
    for id in 1..=nodes {
        cluster.node(id).options_mut().join = Some(list.clone());
    }
    cluster
}

async fn until_ready(cluster: &TestCluster, id: NodeId) {
    eventually("the node is ready", async || {
        let answer = cluster.http.get(cluster.addr(id), "/ready").await;
        if answer.status == 200 { Ok(()) } else { Err(answer.text()) }
    })
    .await;
}

fn founders(cluster: &TestCluster) -> Vec<NodeId> {
    let founders = cluster.nodes.values().filter(|node| node.log().contains("initialized a new cluster"));
    founders.map(|node| node.id).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_of_one_list_form_a_cluster_and_members_that_return_empty_form_no_other() {
    let mut cluster = listed(Builder::new(), 4).await;
    cluster.node(1).options_mut().join_as = Some(JoinAs::Learner);
    for id in [4, 1, 3, 2] {
        cluster.node(id).start().await;
    }
    until_ready(&cluster, 1).await;
    cluster.put(1, "k", "v").await.ok();
    assert_eq!((founders(&cluster), cluster.voters(1).await), (vec![2], vec![2, 3, 4]));
    let first = cluster.settle().await.cluster_id;

    // Most of the list has forgotten everything, the founder too, and the others are away.
    for id in 1..=4 {
        cluster.node(id).kill();
    }
    for id in [1, 2] {
        fs::remove_dir_all(cluster.node(id).data_dir()).unwrap();
        cluster.node(id).start().await;
    }
    until_logged(&cluster, 2, &format!("the node at {} is not there", cluster.addr(4))).await;
    let (reason, details) = cluster.put(2, "k", "lost").await.error(503, "unavailable");
    assert!(reason.contains("once 2 of the 3 nodes are up") && details["no_cluster"] == true, "{reason}");
    cluster.http.post(cluster.addr(2), "/init", &json!([])).await.error(409, "no_quorum");

    for id in [3, 4] {
        cluster.node(id).start().await;
    }
    until_ready(&cluster, 1).await;
    until_ready(&cluster, 2).await;
    assert_eq!(cluster.settle().await.cluster_id, first);
    assert_eq!(cluster.get(2, "k", "local").await.as_deref(), Some("v"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_people_who_obey_two_logs_at_once_make_one_cluster_which_the_missing_node_joins() {
    let mut cluster = listed(Builder::new().secret("correct-horse-battery-staple"), 3).await;
    let mut commands = Vec::new();
    for id in [2, 3] {
        cluster.node(id).start().await;
    }
    for id in [2, 3] {
        until_logged(&cluster, id, "only if the cluster is new, run `kvorum init ").await;
        let log = cluster.nodes[&id].log();
        commands.push(log.rsplit_once("run `").unwrap().1.split('`').next().unwrap().to_owned());
    }
    // A node from elsewhere makes up for none of the list.
    cluster.add_node(4).await;
    let with_another = json!([[3, cluster.addr(3)], [4, cluster.addr(4)]]);
    cluster.http.post(cluster.addr(3), "/init", &with_another).await.error(409, "no_quorum");
    cluster.node(4).kill();
    cluster.nodes.remove(&4);

    let operator = Operator::new();
    let (one, other) =
        tokio::join!(operator.run(&commands[0], &cluster), operator.run(&commands[1], &cluster));
    let [(false, late), (true, early)] = (if one.0 { [other, one] } else { [one, other] }) else {
        panic!("not exactly one of {commands:?} has made a cluster");
    };
    assert!(
        early.contains("is formed") && late.contains("to a cluster") | late.contains("to cluster"),
        "{early}{late}"
    );
    assert_eq!(founders(&cluster), [2]);

    // It has the lowest id, and founds nothing all the same.
    cluster.node(1).start().await;
    until_voters(&cluster, 2, &[], &[1, 2, 3]).await;
    cluster.settle().await;
    assert_eq!(founders(&cluster), [2]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_without_a_list_refuse_writes_with_the_command_that_makes_one_cluster_of_them() {
    let cluster = Builder::new().start(3).await;
    let cli = Cli::of(&cluster);
    // The test would not wait for as long as that.
    let refused = cli.output(&["put", "k", "v", "--timeout", "1h"], b"").await;
    let told = String::from_utf8(refused.stderr).unwrap();
    assert!(told.contains("`kvorum init`") && !told.contains("majority"), "{told}");
    assert_eq!(refused.status.code(), Some(5));
    assert_eq!(cli.ok(&["init"]).await, "a cluster of 3 voters is formed\n");
    cli.ok(&["put", "k", "v"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_says_so_when_its_list_has_a_node_of_another_cluster() {
    let mut cluster = Builder::new().start(2).await;
    for id in [1, 2] {
        cluster.http.post(cluster.addr(id), "/init", &json!([])).await.ok();
    }
    cluster.node(1).kill();
    cluster.node(1).options_mut().join = Some(cluster.addrs());
    cluster.node(1).start().await;
    until_logged(&cluster, 1, "which --join names, belongs to another cluster").await;
}
