//! Tests that the cluster secret never leaks, and that it can be introduced and rotated on a running cluster.

use std::time::Duration;

use kvorum_core::NodeId;
use serde_json::json;
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpListener;
use tokio::time::timeout;

use crate::support::cluster::{Builder, TestCluster};
use crate::support::load::Load;
use crate::support::{WAIT_TIMEOUT, eventually};
use crate::tls::wait_until_all_ready;

const OLD_SECRET: &str = "correct-horse-battery-staple";
const NEW_SECRET: &str = "another-horse-another-staple";

/// Kills node `victim`, listens on its address, and returns the first bytes of several incoming connections.
async fn impersonate(cluster: &mut TestCluster, victim: NodeId) -> Vec<String> {
    cluster.node(victim).kill();
    let bind = async || TcpListener::bind(cluster.addr(victim)).await.map_err(|error| error.to_string());
    let listener = eventually("the node's address is free", bind).await;
    let mut captured = Vec::new();
    while captured.len() < 6 {
        let (mut stream, _) =
            timeout(WAIT_TIMEOUT, listener.accept()).await.expect("a peer connects").unwrap();
        let mut data = Vec::with_capacity(4_096);
        if let Ok(Ok(1..)) = timeout(Duration::from_secs(5), stream.read_buf(&mut data)).await {
            captured.push(String::from_utf8_lossy(&data).into_owned());
        }
    }
    captured
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn impostor_at_member_address_receives_neither_secret_nor_request() {
    let mut cluster = Builder::new().secret(OLD_SECRET).bootstrap(3).await;
    let victim = cluster.other_than(cluster.leader().await);
    for data in impersonate(&mut cluster, victim).await {
        assert!(!data.contains(OLD_SECRET) && !data.contains("POST"), "{data}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_secret_impostor_cannot_replay_peer_credentials() {
    let mut cluster = Builder::new().bootstrap(3).await;
    let leader = cluster.leader().await;
    for (path, body) in [
        ("user/add", json!({ "name": "root", "password": "root" })),
        ("user/grant", json!({ "user": "root", "role": "root" })),
        ("enable", json!({})),
    ] {
        cluster.http.post(cluster.addr(leader), &format!("/v3/auth/{path}"), &body).await.ok();
    }
    let (victim, from) = (cluster.other_than(leader), leader.to_string());
    let captured = impersonate(&mut cluster, victim).await;
    let lines = captured.iter().flat_map(|data| data.lines());
    let credentials: Vec<_> = lines.filter_map(|line| line.strip_prefix("authorization: ")).collect();
    assert!(!credentials.is_empty(), "{captured:?}");
    cluster.node(victim).start().await;
    let root = [("authorization", "Basic cm9vdDpyb290")];
    eventually("the node is back and has the auth store", async || {
        let put = cluster.http.call("PUT", cluster.addr(victim), "/v1/kv/k", &root, "v").await;
        if put.status / 100 == 2 { Ok(()) } else { Err(put.text()) }
    })
    .await;
    for (credentials, id) in
        credentials.into_iter().flat_map(|credentials| [(credentials, leader), (credentials, victim)])
    {
        let headers = [("authorization", credentials), ("x-kvorum-from", &from)];
        let response = cluster.http.call("POST", cluster.addr(id), "/peer-status", &headers, "{}").await;
        response.error(401, "invalid_cluster_secret");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_never_sends_peer_key_received_in_request() {
    let mut cluster = Builder::new().bootstrap(3).await;
    let leader = cluster.leader().await;
    let headers = [("authorization", "Bearer members-of-a-caller")];
    cluster.http.call("POST", cluster.addr(leader), "/peer-status", &headers, "{}").await.ok();
    let victim = cluster.other_than(leader);
    for data in impersonate(&mut cluster, victim).await {
        assert!(data.contains("POST") && !data.contains("authorization"), "{data}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn secret_is_introduced_and_rotated_by_rolling_restart() {
    let mut cluster = Builder::new().bootstrap(3).await;
    let load = Load::start(&cluster.addrs(), 3);
    let both = format!("{OLD_SECRET}\n{NEW_SECRET}");
    for (secrets, is_optional, accepted) in [
        (OLD_SECRET, true, [true, false]),
        (OLD_SECRET, false, [true, false]),
        (&both, false, [true, true]),
        (NEW_SECRET, false, [false, true]),
    ] {
        for id in cluster.ids() {
            cluster.node(id).terminate().await;
            cluster.node(id).secret = Some(secrets.to_owned());
            cluster.node(id).options_mut().cluster_secret_optional = Some(is_optional);
            cluster.node(id).start().await;
            wait_until_all_ready(&cluster).await;
            load.progress(10).await;
        }
        for (secret, is_accepted) in [OLD_SECRET, NEW_SECRET].into_iter().zip(accepted) {
            let operator = cluster.http.with_secret(Some(secret));
            let response = operator.call("POST", cluster.addr(1), "/v1/snapshot", &[], "").await;
            assert_eq!(response.status != 401, is_accepted, "{secret} with configured secrets {secrets}");
        }
        let anonymous = cluster.http.call("POST", cluster.addr(1), "/peer-status", &[], "{}").await;
        assert_eq!(anonymous.status, if is_optional { 200 } else { 401 });
    }
    cluster.assert_has_all(&load.stop().await).await;
}
