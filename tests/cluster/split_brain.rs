//! Tests two clusters at the addresses of one, as after a restore into only one of its data directories.

use std::fs;
use std::time::Duration;

use kvorum_core::NodeId;

use crate::cli::Cli;
use crate::replace::wait_for_log;
use crate::support::cluster::{Builder, TestCluster};
use crate::support::eventually;

/// Starts three nodes that list each other. Returns them and a backup file.
pub(crate) async fn cluster_with_backup() -> (TestCluster, String) {
    let mut cluster = Builder::new().bootstrap(3).await;
    let (file, addrs) = (cluster.nodes[&1].data_dir().with_extension("backup"), cluster.addrs());
    cluster.put(1, "k", "v").await.ok();
    Cli::new(&cluster).ok(&["backup", "create", file.to_str().unwrap()]).await;
    for node in cluster.nodes.values_mut() {
        node.kill();
        node.options_mut().join = Some(addrs.clone());
    }
    (cluster, file.to_str().unwrap().to_owned())
}

/// Replaces the data of the stopped node `id` with the backup `file`, and starts it.
pub(crate) async fn restore(cluster: &mut TestCluster, id: NodeId, file: &str) {
    restore_without_starting(cluster, id, file).await;
    cluster.node(id).start().await;
}

pub(crate) async fn restore_without_starting(cluster: &TestCluster, id: NodeId, file: &str) {
    let data = cluster.nodes[&id].data_dir();
    fs::remove_dir_all(&data).unwrap();
    let restore = ["restore", "--from", file, "--id", &id.to_string(), "--data-dir", data.to_str().unwrap()];
    Cli::new(cluster).ok(&restore).await;
}

/// Waits until `/ready` and the metric of node `id` have these values.
pub(crate) async fn wait_for(cluster: &TestCluster, id: NodeId, is_ready: bool, has_split_brain: bool) {
    eventually("readiness and the metric are as expected", async || {
        let (addr, accept) = (cluster.addr(id), [("accept", "application/openmetrics-text")]);
        let metrics = cluster.http.call("GET", addr, "/metrics", &accept, "").await.ok().text();
        let ready = cluster.http.get(addr, "/ready").await;
        let found = (ready.status == 200, metrics.contains("\nkvorum_split_brain 1\n"));
        if found == (is_ready, has_split_brain) {
            Ok(())
        } else {
            Err(format!("{found:?}: {}", ready.text()))
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restored_node_is_unready_while_the_replaced_cluster_serves() {
    let (mut cluster, file) = cluster_with_backup().await;
    restore(&mut cluster, 1, &file).await;
    // Neither silent peers count, nor one without a quorum.
    wait_for(&cluster, 1, true, false).await;
    cluster.node(2).start().await;
    wait_for(&cluster, 2, false, true).await;
    // Node 2's pre-votes make node 1 probe it.
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert!(!cluster.nodes[&1].log().contains("split_brain"));

    cluster.node(3).start().await;
    wait_for(&cluster, 1, false, true).await;
    wait_for_log(&cluster, 1, "split_brain").await;
    for id in cluster.ids() {
        wait_for(&cluster, id, id != 1, true).await;
        let status = Cli::new(&cluster).output(&["status", "--endpoints", cluster.addr(id)], b"").await;
        assert_eq!(status.status.code(), Some(1));
        assert!(String::from_utf8_lossy(&status.stderr).contains("error: split brain: "), "{status:?}");
    }
    // A restore never stops the other cluster.
    cluster.put(2, "k", "old").await.ok();

    for (is_allowed, is_ready) in [(true, true), (false, false)] {
        cluster.node(1).kill();
        // The replaced cluster is no longer the immediate source after this.
        let data = cluster.nodes[&1].data_dir();
        Cli::new(&cluster).ok(&["recover", "--yes", "--data-dir", data.to_str().unwrap()]).await;
        cluster.node(1).options_mut().allow_split_brain = Some(is_allowed);
        cluster.node(1).start().await;
        wait_for(&cluster, 1, is_ready, true).await;
    }
    for id in [2, 3] {
        cluster.node(id).kill();
    }
    wait_for(&cluster, 1, true, false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn second_restore_of_a_backup_is_unready_while_the_first_serves() {
    let (mut cluster, file) = cluster_with_backup().await;
    restore(&mut cluster, 1, &file).await;
    restore(&mut cluster, 2, &file).await;
    wait_for(&cluster, 2, false, true).await;
    wait_for(&cluster, 1, true, true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unrelated_cluster_at_a_listed_address_leaves_a_restored_node_ready() {
    let (mut cluster, file) = cluster_with_backup().await;
    restore(&mut cluster, 1, &file).await;
    fs::remove_dir_all(cluster.nodes[&2].data_dir()).unwrap();
    cluster.node(2).options_mut().join = None;
    cluster.node(2).start().await;
    cluster.http.post(cluster.addr(2), "/init", &serde_json::json!([])).await.ok();
    wait_for(&cluster, 1, true, true).await;
}
