//! Tests who can fence the members of a cluster, and who cannot. `disaster_recovery.rs` tests a fence's whole life,
//! `etcd_flags.rs` `--force-new-cluster`, and `split_brain.rs` that a restore fences nobody.

use std::fs;

use kvorum_core::NodeId;
use serde_json::json;

use crate::cli::Cli;
use crate::rollback::{roll_back, take_copy};
use crate::split_brain::{restore, wait_for};
use crate::support::cluster::{Builder, TestCluster};
use crate::support::node::{copy_dir, free_addr};
use crate::tls::Certificates;

const SECRET: &str = "correct-horse-battery-staple";

/// Starts node `id` unless it is running, and asserts that it exits because it is fenced.
pub(crate) async fn assert_fenced(cluster: &mut TestCluster, id: NodeId) {
    let node = cluster.node(id);
    if !node.is_running() {
        node.start_without_waiting().await;
    }
    assert_eq!(node.wait_for_exit().await, Some(1));
    let log = node.log();
    assert!(log.lines().rev().take(10).any(|line| line.contains("this node is fenced: ")), "{log}");
}

/// Stops node `id`, and recovers it although its cluster may be running.
async fn recover(cluster: &mut TestCluster, id: NodeId, more: &[&str]) {
    cluster.node(id).kill();
    let data = cluster.nodes[&id].data_dir();
    let args = ["recover", "--yes", "--force", "--data-dir", data.to_str().unwrap()];
    Cli::new(cluster).ok(&[&args, more].concat()).await;
}

/// Asserts that nodes 1 and 2 have examined another cluster at a member's address, and still serve.
async fn assert_not_fenced(cluster: &TestCluster) {
    for id in [1, 2] {
        wait_for(cluster, id, true, true).await;
        assert!(!cluster.nodes[&id].data_dir().join("FENCED").exists());
        cluster.put(id, "k", "v").await.ok();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovered_learner_fences_only_with_the_flag() {
    let mut cluster = Builder::new().bootstrap(2).await;
    for id in [3, 4] {
        cluster.add_node(id).await;
        cluster.add_learner(1, id).await.ok();
    }
    cluster.converge().await;
    recover(&mut cluster, 3, &[]).await;
    cluster.node(3).start().await;
    assert_not_fenced(&cluster).await;

    recover(&mut cluster, 4, &["--fence"]).await;
    cluster.node(4).start().await;
    for id in [1, 2] {
        assert_fenced(&mut cluster, id).await;
    }
    // A fenced node's data can still be recovered.
    let data = cluster.nodes[&1].data_dir();
    Cli::new(&cluster).ok(&["recover", "--yes", "--data-dir", data.to_str().unwrap()]).await;
    cluster.node(1).start().await;
    assert_eq!(cluster.get(1, "k", "linearizable").await.as_deref(), Some("v"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovered_copy_at_another_address_fences_nobody() {
    let mut cluster = Builder::new().bootstrap(3).await;
    let (addrs, elsewhere) = (cluster.addrs(), free_addr());
    recover(&mut cluster, 3, &[]).await;
    cluster.node(3).set_addr(&elsewhere);
    cluster.node(3).options_mut().join = Some(addrs);
    cluster.node(3).start().await;
    // Both sides even list each other.
    for id in [1, 2] {
        cluster.node(id).kill();
        cluster.node(id).options_mut().join = Some(vec![elsewhere.clone()]);
        cluster.node(id).start().await;
    }
    wait_for(&cluster, 3, true, true).await;
    assert_not_fenced(&cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unrelated_recovered_cluster_at_a_members_address_fences_nobody() {
    let mut cluster = Builder::new().bootstrap(3).await;
    cluster.node(3).kill();
    let mut other = Builder::new().second_cluster().start(0).await;
    other.add_node(3).await;
    other.http.post(other.addr(3), "/init", &json!([])).await.ok();
    other.converge().await;
    recover(&mut other, 3, &["--fence"]).await;
    let data = cluster.nodes[&3].data_dir();
    fs::remove_dir_all(&data).unwrap();
    copy_dir(&other.nodes[&3].data_dir(), &data);
    cluster.node(3).start().await;
    assert_not_fenced(&cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovered_voter_fences_only_with_the_secret() {
    // With these settings, the members even talk, over TLS, to a node that has no secret.
    let builder = Builder::new().secret(SECRET).options(|options| {
        (options.cluster_secret_optional, options.peer_auto_tls) = (Some(true), Some(true));
    });
    let mut cluster = builder.bootstrap(3).await;
    recover(&mut cluster, 3, &[]).await;
    (cluster.node(3).secret, cluster.node(3).options_mut().cluster_secret_optional) = (None, None);
    cluster.node(3).start().await;
    assert_not_fenced(&cluster).await;

    cluster.node(3).kill();
    cluster.node(3).secret = Some(SECRET.to_owned());
    cluster.node(3).start().await;
    for id in [1, 2] {
        assert_fenced(&mut cluster, id).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovered_voter_fences_only_with_a_peer_certificate() {
    let certificates = Certificates::new("a cluster");
    let builder = Builder::new().options(|options| {
        options.peer_cert_file = Some(certificates.path("member.pem"));
        options.peer_key_file = Some(certificates.path("member-key.pem"));
        options.peer_trusted_ca_file = Some(certificates.path("ca.pem"));
        options.peer_allow_plaintext = Some(true);
    });
    let mut cluster = builder.bootstrap(3).await;
    recover(&mut cluster, 3, &[]).await;
    let options = cluster.node(3).options_mut();
    let with_certificate = options.clone();
    (options.peer_cert_file, options.peer_key_file) = (None, None);
    (options.peer_trusted_ca_file, options.peer_allow_plaintext) = (None, None);
    cluster.node(3).start().await;
    assert_not_fenced(&cluster).await;

    cluster.node(3).kill();
    *cluster.node(3).options_mut() = with_certificate;
    cluster.node(3).start().await;
    for id in [1, 2] {
        assert_fenced(&mut cluster, id).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_copy_of_a_sole_voter_does_not_fence_later_members() {
    let mut cluster = Builder::new().start(3).await;
    cluster.http.post(cluster.addr(3), "/init", &json!([])).await.ok();
    let copy = take_copy(&mut cluster, 3).await;
    cluster.leader().await;
    for id in [1, 2] {
        cluster.add_learner(3, id).await.ok();
    }
    cluster.change_membership(3, &[1, 2, 3]).await.ok();
    cluster.converge().await;
    roll_back(&mut cluster, 3, copy);

    // Only the list of peers leads to the running quorum.
    let (cli, data) = (Cli::new(&cluster), cluster.nodes[&3].data_dir());
    let args = ["recover", "--yes", "--data-dir", data.to_str().unwrap()];
    let refused = cli.command(&args).env("KVORUM_JOIN", cluster.addr(1)).output().await.unwrap();
    assert!(String::from_utf8_lossy(&refused.stderr).contains("still has a quorum"), "{refused:?}");
    cli.ok(&args).await;
    cluster.node(3).start().await;
    assert_not_fenced(&cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejoined_member_fences_while_the_recovered_node_is_down() {
    let mut cluster = Builder::new().bootstrap(3).await;
    // The first user creates the peer key.
    Cli::new(&cluster).ok(&["user", "add", "bob", "--no-password"]).await;
    cluster.put(3, "k", "v").await.ok();
    cluster.converge().await;
    for id in [1, 2] {
        cluster.node(id).terminate().await;
    }
    recover(&mut cluster, 3, &[]).await;
    fs::remove_dir_all(cluster.node(2).data_dir()).unwrap();
    for id in [2, 3] {
        cluster.node(id).start().await;
    }
    cluster.leader_among(&[3]).await;
    cluster.add_learner(3, 2).await.ok();
    cluster.converge().await;
    cluster.node(3).kill();
    assert_fenced(&mut cluster, 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovered_voter_without_the_peer_key_fences_nobody() {
    let mut cluster = Builder::new().bootstrap(3).await;
    cluster.converge().await;
    cluster.node(3).terminate().await;
    let leader = cluster.leader().await;
    Cli::new(&cluster).ok(&["user", "add", "bob", "--no-password"]).await;
    cluster.put(leader, "k", "v").await.ok();
    cluster.converge().await;
    recover(&mut cluster, 3, &[]).await;
    cluster.node(3).start().await;
    assert_not_fenced(&cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_of_a_recovered_cluster_fences_nobody() {
    let mut cluster = Builder::new().bootstrap(3).await;
    cluster.converge().await;
    for id in [1, 2] {
        cluster.node(id).kill();
    }
    recover(&mut cluster, 3, &[]).await;
    cluster.node(3).start().await;
    let file = cluster.node(3).data_dir().with_extension("backup");
    cluster.leader().await;
    Cli::new(&cluster).ok(&["backup", "create", file.to_str().unwrap()]).await;
    cluster.node(3).kill();
    restore(&mut cluster, 3, file.to_str().unwrap()).await;
    for id in [1, 2] {
        cluster.node(id).start().await;
    }
    assert_not_fenced(&cluster).await;
}
