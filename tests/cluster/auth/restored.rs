//! Tests that a cluster restored from a snapshot enforces the same RBAC policy as the original.

use ::base64::Engine as _;
use ::base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use tokio::process::Command;

use super::ranges::check_ranges;
use super::{
    AuthOutcome, Callers, SECRET, base64, check_allowed, check_denied, classify_response, enable_auth,
    fast_auth_cluster, grant_lease_with_key, routes,
};
use crate::support::cluster::TestCluster;
use crate::support::http::Http;
use crate::support::node::{Mode, binary};

/// Returns a snapshot of node 1 in etcd's format.
pub(super) async fn etcd_snapshot(cluster: &TestCluster) -> Vec<u8> {
    let chunks = cluster.http.post(cluster.addr(1), "/v3/maintenance/snapshot", &json!({})).await.ok().text();
    let mut snapshot = Vec::new();
    for chunk in chunks.lines() {
        let chunk: Value = serde_json::from_str(chunk).unwrap();
        snapshot.extend(STANDARD.decode(chunk["result"]["blob"].as_str().unwrap()).unwrap());
    }
    snapshot
}

/// Starts a second cluster and imports a snapshot of `cluster` into it.
async fn restore_into_new_cluster(cluster: &TestCluster) -> TestCluster {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("etcd.db");
    std::fs::write(&file, etcd_snapshot(cluster).await).unwrap();
    let other = fast_auth_cluster().second_cluster().bootstrap(1).await;
    let mut import = Command::new(binary());
    import.args(["import", "--endpoints", other.addr(1), "--etcd-snapshot"]).arg(&file);
    let output = import.env("KVORUM_CLUSTER_SECRET", SECRET).output().await.unwrap();
    assert!(output.status.success(), "{output:?}");
    other
}

#[tokio::test(flavor = "multi_thread")]
async fn authorization_is_unchanged_after_restore() {
    let cluster = fast_auth_cluster().bootstrap(1).await;
    let old = enable_auth(&cluster).await.with_long_timeout();
    let other = restore_into_new_cluster(&cluster).await;
    let read = json!({"key": base64("b/1")});
    let response = old.etcd(&other, Some(&old.root), "/v3/kv/range", &read).await;
    assert_eq!(classify_response(response), AuthOutcome::BadToken, "snapshots do not contain tokens");

    // Nor do they contain leases.
    grant_lease_with_key(&other).await;
    let (callers, state) = (Callers::log_in_all(&other).await, "after a restore");
    check_denied(&other, &callers, state).await;
    routes::check_denied(&other, &callers, state).await;
    check_ranges(&other, &callers, state).await;
    check_allowed(&other, &callers, state).await;
    routes::check_allowed(&other, &callers, state).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn initial_root_password_secures_restored_cluster_whose_auth_was_disabled() {
    let source = fast_auth_cluster().bootstrap(1).await;
    enable_auth(&source).await;
    source.http.post(source.addr(1), "/v3/auth/disable", &json!({})).await.ok();
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("kv.backup");
    std::fs::write(&file, source.http.get(source.addr(1), "/v1/backup").await.ok().body).unwrap();

    let hash = bcrypt::hash("new", 4).unwrap();
    let builder =
        fast_auth_cluster().options(|options| options.initial_root_password_hash = Some(hash.into()));
    let mut cluster = builder.mode(Mode::InProcess).second_cluster().start(0).await;
    cluster.prepare_node(1);
    let mut restore = Command::new(binary());
    restore.args(["restore", "--from"]).arg(&file).arg("--data-dir").arg(cluster.nodes[&1].data_dir());
    let output = restore.output().await.unwrap();
    assert!(output.status.success(), "{output:?}");
    cluster.node(1).start().await;
    cluster.leader().await;
    let (http, root) = (Http::new(), format!("Basic {}", base64("root:new")));
    http.get(cluster.addr(1), "/read-all").await.error(401, "unauthenticated");
    http.call("GET", cluster.addr(1), "/read-all", &[("authorization", &root)], "").await.ok();
}
