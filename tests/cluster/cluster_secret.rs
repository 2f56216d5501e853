//! The cluster's secret: who hears it, and how a running cluster gets one and another one.

use std::time::Duration;

use kvorum::NodeId;
use serde_json::json;
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpListener;
use tokio::time::timeout;

use crate::support::cluster::{Builder, TestCluster};
use crate::support::load::Load;
use crate::support::{PATIENCE, eventually};
use crate::tls::all_are_ready;

const OLD: &str = "correct-horse-battery-staple";
const NEW: &str = "another-horse-another-staple";

/// Ends node `away`, listens at its address, and gives the first words of some who call there.
async fn overhear(cluster: &mut TestCluster, away: NodeId) -> Vec<String> {
    cluster.node(away).kill();
    let bind = async || TcpListener::bind(cluster.addr(away)).await.map_err(|error| error.to_string());
    let listener = eventually("its address is free", bind).await;
    let mut heard = Vec::new();
    while heard.len() < 6 {
        let (mut stream, _) = timeout(PATIENCE, listener.accept()).await.expect("members call").unwrap();
        let mut words = Vec::with_capacity(4_096);
        if let Ok(Ok(1..)) = timeout(Duration::from_secs(5), stream.read_buf(&mut words)).await {
            heard.push(String::from_utf8_lossy(&words).into_owned());
        }
    }
    heard
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_listener_at_the_address_of_a_member_hears_neither_the_secret_nor_a_call() {
    let mut cluster = Builder::new().secret(OLD).form(3).await;
    let away = cluster.other_than(cluster.leader().await);
    for words in overhear(&mut cluster, away).await {
        assert!(!words.contains(OLD) && !words.contains("POST"), "{words}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_secret_such_a_listener_hears_nothing_that_counts_at_any_member() {
    let mut cluster = Builder::new().options(|options| options.bcrypt_cost = Some(4)).form(3).await;
    let leader = cluster.leader().await;
    for (path, body) in [
        ("user/add", json!({ "name": "root", "password": "root" })),
        ("user/grant", json!({ "user": "root", "role": "root" })),
        ("enable", json!({})),
    ] {
        cluster.http.post(cluster.addr(leader), &format!("/v3/auth/{path}"), &body).await.ok();
    }
    let (away, from) = (cluster.other_than(leader), leader.to_string());
    let heard = overhear(&mut cluster, away).await;
    let lines = heard.iter().flat_map(|words| words.lines());
    let shown: Vec<_> = lines.filter_map(|line| line.strip_prefix("authorization: ")).collect();
    assert!(!shown.is_empty(), "{heard:?}");
    cluster.node(away).start().await;
    let root = [("authorization", "Basic cm9vdDpyb290")];
    eventually("the node is back, and has the rules", async || {
        let put = cluster.http.call("PUT", cluster.addr(away), "/v1/kv/k", &root, "v").await;
        if put.status / 100 == 2 { Ok(()) } else { Err(put.text()) }
    })
    .await;
    for (shown, id) in shown.into_iter().flat_map(|shown| [(shown, leader), (shown, away)]) {
        let headers = [("authorization", shown), ("x-kvorum-from", &from)];
        let answer = cluster.http.call("POST", cluster.addr(id), "/peer-status", &headers, "{}").await;
        answer.error(401, "invalid_cluster_secret");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_shows_no_key_that_it_has_only_heard() {
    let mut cluster = Builder::new().form(3).await;
    let leader = cluster.leader().await;
    let headers = [("authorization", "Bearer members-of-a-caller")];
    cluster.http.call("POST", cluster.addr(leader), "/peer-status", &headers, "{}").await.ok();
    let away = cluster.other_than(leader);
    for words in overhear(&mut cluster, away).await {
        assert!(words.contains("POST") && !words.contains("authorization"), "{words}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_cluster_is_given_a_secret_and_then_another_one_node_by_node() {
    let mut cluster = Builder::new().form(3).await;
    let load = Load::start(&cluster.addrs(), 3);
    let both = format!("{OLD}\n{NEW}");
    for (secrets, is_optional, counting) in [
        (OLD, true, [true, false]),
        (OLD, false, [true, false]),
        (&both, false, [true, true]),
        (NEW, false, [false, true]),
    ] {
        for id in cluster.ids() {
            cluster.node(id).terminate().await;
            cluster.node(id).secret = Some(secrets.to_owned());
            cluster.node(id).options_mut().cluster_secret_optional = Some(is_optional);
            cluster.node(id).start().await;
            all_are_ready(&cluster).await;
            load.progress(10).await;
        }
        for (secret, counts) in [OLD, NEW].into_iter().zip(counting) {
            let operator = cluster.http.with_secret(Some(secret));
            let answer = operator.call("POST", cluster.addr(1), "/v1/snapshot", &[], "").await;
            assert_eq!(answer.status != 401, counts, "{secret} beside {secrets}");
        }
        let stranger = cluster.http.call("POST", cluster.addr(1), "/peer-status", &[], "{}").await;
        assert_eq!(stranger.status, if is_optional { 200 } else { 401 });
    }
    cluster.assert_has_all(&load.stop().await).await;
}
