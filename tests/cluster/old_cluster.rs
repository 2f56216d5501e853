//! Tests that a restored or recovered node waits while the cluster that it would replace has a quorum.
//! `etcd_flags/force.rs` tests `--force-new-cluster`.

use kvorum_core::NodeId;

use crate::cli::Cli;
use crate::fencing::assert_fenced;
use crate::replace::wait_for_log;
use crate::split_brain::{cluster_with_backup, restore_without_starting, wait_for};
use crate::support::cluster::{Builder, TestCluster};
use crate::support::eventually;
use crate::support::node::free_addr;

/// Starts node `id`, and asserts that it waits, serves nothing, and names the override.
async fn assert_waits(cluster: &mut TestCluster, id: NodeId) {
    cluster.node(id).start_without_waiting().await;
    wait_for_log(cluster, id, "KVORUM_ALLOW_SPLIT_BRAIN=true").await;
    // The message may be that of an earlier start.
    let health = async || {
        cluster
            .http
            .send("GET", cluster.addr(id), "/health", &[], "")
            .await
            .map_err(|error| error.to_string())
    };
    assert_eq!(eventually("the node responds", health).await.status, 200);
    for path in ["/ready", "/v1/kv/k?consistency=local"] {
        assert_eq!(cluster.http.get(cluster.addr(id), path).await.status, 503, "{path}");
    }
}

async fn wait_until_ready(cluster: &TestCluster, id: NodeId) {
    wait_for_log(cluster, id, "the node is running").await;
    eventually("the node is ready", async || {
        let ready = cluster.http.get(cluster.addr(id), "/ready").await;
        if ready.status == 200 { Ok(()) } else { Err(ready.text()) }
    })
    .await;
}

/// Returns a cluster whose node 3 was recovered while the others were down. They have returned, and taken a write.
async fn recovered_beside_quorum(builder: Builder) -> TestCluster {
    let mut cluster = builder.bootstrap(3).await;
    for id in 1..=3 {
        cluster.node(id).kill();
    }
    let data = cluster.nodes[&3].data_dir();
    Cli::new(&cluster).ok(&["recover", "--yes", "--data-dir", data.to_str().unwrap()]).await;
    for id in [1, 2] {
        cluster.node(id).start().await;
    }
    cluster.put(1, "k", "later").await.ok();
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restored_node_waits_for_a_listed_quorum_until_it_has_served_once() {
    let (mut cluster, file) = cluster_with_backup().await;
    for id in [2, 3] {
        cluster.node(id).start().await;
    }
    cluster.put(2, "k", "later").await.ok();
    restore_without_starting(&cluster, 1, &file).await;

    // A start that was cut short does not count.
    assert_waits(&mut cluster, 1).await;
    cluster.node(1).kill();
    assert_waits(&mut cluster, 1).await;

    // What is left of the old cluster still responds, but has no quorum.
    cluster.node(3).kill();
    wait_for_log(&cluster, 1, "the old cluster has no leader").await;
    eventually("the node serves", async || {
        let has_served = !cluster.nodes[&1].data_dir().join("old-cluster.json").exists();
        if has_served { Ok(()) } else { Err("it still waits".to_owned()) }
    })
    .await;
    wait_until_ready(&cluster, 1).await;

    cluster.node(1).kill();
    cluster.node(3).start().await;
    cluster.put(2, "k", "again").await.ok();
    cluster.node(1).start().await;
    wait_for(&cluster, 1, false, true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovered_node_waits_for_its_former_members_and_fences_them_only_with_the_override() {
    let mut cluster = recovered_beside_quorum(Builder::new().secret("correct-horse-battery-staple")).await;
    assert_waits(&mut cluster, 3).await;
    for id in [1, 2] {
        assert_eq!(cluster.get(id, "k", "linearizable").await.as_deref(), Some("later"));
    }

    cluster.node(3).kill();
    cluster.node(3).options_mut().allow_split_brain = Some(true);
    cluster.node(3).start().await;
    for id in [1, 2] {
        assert_fenced(&mut cluster, id).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeating_the_recovery_with_force_ends_the_wait() {
    let mut cluster = recovered_beside_quorum(Builder::new()).await;
    let data = cluster.nodes[&3].data_dir();
    Cli::new(&cluster).ok(&["recover", "--yes", "--force", "--data-dir", data.to_str().unwrap()]).await;
    cluster.node(3).start().await;
    assert_fenced(&mut cluster, 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovered_copy_at_another_address_starts_beside_the_quorum() {
    let mut cluster = recovered_beside_quorum(Builder::new()).await;
    cluster.node(3).set_addr(&free_addr());
    cluster.node(3).start().await;
    wait_until_ready(&cluster, 3).await;
    cluster.put(1, "k", "still").await.ok();
}
