//! A cluster that was restored from a snapshot of another one: its rules hold as they did there.

use ::base64::Engine as _;
use ::base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use tokio::process::Command;

use super::ranges::check_ranges;
use super::{
    Callers, SECRET, Told, attach_a_key, base64, check_admissions, check_refusals, fast, guard, routes, told,
};
use crate::support::cluster::TestCluster;
use crate::support::node::binary;

/// Another cluster, with all that a snapshot of this one has.
async fn restored(cluster: &TestCluster) -> TestCluster {
    let parts = cluster.http.post(cluster.addr(1), "/v3/maintenance/snapshot", &json!({})).await.ok().text();
    let mut snapshot = Vec::new();
    for part in parts.lines() {
        let part: Value = serde_json::from_str(part).unwrap();
        snapshot.extend(STANDARD.decode(part["result"]["blob"].as_str().unwrap()).unwrap());
    }
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("etcd.db");
    std::fs::write(&file, snapshot).unwrap();
    let other = fast().beside_another().form(1).await;
    let mut import = Command::new(binary());
    import.args(["import", "--endpoints", other.addr(1), "--etcd-snapshot"]).arg(&file);
    let done = import.env("KVORUM_CLUSTER_SECRET", SECRET).output().await.unwrap();
    assert!(done.status.success(), "{done:?}");
    other
}

#[tokio::test(flavor = "multi_thread")]
async fn every_call_and_every_range_is_judged_alike_after_a_restore() {
    let cluster = fast().form(1).await;
    let old = guard(&cluster).await.patient();
    let other = restored(&cluster).await;
    let read = json!({"key": base64("b/1")});
    let answer = old.etcd(&other, Some(&old.root), "/v3/kv/range", &read).await;
    assert_eq!(told(answer), Told::BadToken, "a login is no part of a snapshot");

    // Leases are none either.
    attach_a_key(&other).await;
    let (callers, state) = (Callers::of(&other).await, "after a restore");
    check_refusals(&other, &callers, state).await;
    routes::check_refusals(&other, &callers, state).await;
    check_ranges(&other, &callers, state).await;
    check_admissions(&other, &callers, state).await;
    routes::check_admissions(&other, &callers, state).await;
}
