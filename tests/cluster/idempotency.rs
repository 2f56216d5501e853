//! A write that is sent twice under one token happens once.

use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use futures_util::future::join_all;
use kvorum_client::{Client, Operation, Range, Txn};
use serde_json::json;

use crate::support::cluster::{Builder, TestCluster};
use crate::support::http::Answer;
use crate::support::{PATIENCE, eventually};

async fn put_once(cluster: &TestCluster, through: u64, token: &str, value: &str) -> Answer {
    let headers = [("idempotency-key", token)];
    cluster.http.call("PUT", cluster.addr(through), "/v1/kv/k", &headers, value.to_owned()).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_same_write_under_the_same_key_applies_once_across_failover_and_restart() {
    let mut cluster = Builder::new().form(3).await;
    let old = cluster.leader().await;
    let first = put_once(&cluster, old, "token-1", "v").await.ok();
    for through in cluster.ids() {
        let again = put_once(&cluster, through, "token-1", "v").await;
        assert_eq!((again.status, again.json()), (first.status, first.json()));
    }
    cluster.put(old, "k", "later").await.ok();

    cluster.node(old).kill();
    let new = cluster.leader().await;
    let again = put_once(&cluster, new, "token-1", "v").await;
    assert_eq!((again.status, again.json()), (first.status, first.json()));

    for id in cluster.ids() {
        cluster.node(id).kill();
    }
    for id in cluster.ids() {
        cluster.node(id).start().await;
    }
    cluster.leader().await;
    let again = put_once(&cluster, old, "token-1", "v").await;
    assert_eq!((again.status, again.json()), (first.status, first.json()));
    assert_eq!(cluster.get(old, "k", "linearizable").await.as_deref(), Some("later"));
    let settled = cluster.settle().await;
    assert_eq!(settled.revision, first.json()["revision"].as_i64().unwrap() + 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_memory_of_keys_travels_with_a_snapshot() {
    let mut cluster = Builder::new().form(1).await;
    let first = put_once(&cluster, 1, "token-1", "v").await.ok();
    cluster.http.call("POST", cluster.addr(1), "/v1/snapshot", &[], "").await.ok();
    for id in [2, 3] {
        cluster.add_node(id).await;
        cluster.add_learner(1, id).await.ok();
        assert!(cluster.counter(id, "snapshots_installed").await > 0);
    }
    cluster.change_membership(1, &[2, 3]).await.ok();
    cluster.node(1).terminate().await;
    cluster.leader().await;
    let again = put_once(&cluster, 3, "token-1", "v").await;
    assert_eq!((again.status, again.json()), (first.status, first.json()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_write_under_a_used_key_is_refused() {
    let cluster = Builder::new().form(3).await;
    put_once(&cluster, 1, "token-1", "v").await.ok();
    for through in cluster.ids() {
        put_once(&cluster, through, "token-1", "w").await.error(409, "idempotency_mismatch");
    }
    let headers = [("idempotency-key", "token-1"), ("content-type", "application/json")];
    let body = json!({"Del": {"key": "k"}}).to_string();
    let deleted = cluster.http.call("POST", cluster.addr(2), "/write", &headers, body).await;
    deleted.error(409, "idempotency_mismatch");
    assert_eq!(cluster.get(3, "k", "linearizable").await.as_deref(), Some("v"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writers_of_the_rust_client_hear_nothing_of_a_killed_leader_and_write_nothing_twice() {
    let mut cluster = Builder::new().form(3).await;
    let leader = cluster.leader().await;
    let before = cluster.settle().await.revision;
    // The leader first, so that their own connections break. The time limit is for a busy machine.
    let mut endpoints = cluster.addrs();
    endpoints.sort_by_key(|addr| addr != cluster.addr(leader));
    let (written, is_over) = (AtomicI64::new(0), AtomicBool::new(false));
    let write = async |writer: usize| {
        let client = Client::builder().endpoints(&endpoints).timeout(PATIENCE).build().unwrap();
        let key = format!("writer/{writer}");
        let txn = Txn::new().then(Operation::put(&key, "2")).then(Operation::get(Range::key(&key)));
        while !is_over.load(Ordering::Relaxed) {
            assert!(client.put(&key, "1").await.unwrap().created);
            client.txn(&txn).await.unwrap();
            assert_eq!(client.delete(&key).await.unwrap().deleted, 1);
            written.fetch_add(3, Ordering::Relaxed);
        }
    };
    let go_on = async || {
        let wanted = written.load(Ordering::Relaxed) + 100;
        eventually("the writers go on", async || {
            let now = written.load(Ordering::Relaxed);
            if now >= wanted { Ok(()) } else { Err(format!("{now} of {wanted}")) }
        })
        .await;
    };
    tokio::join!(join_all((0..8).map(write)), async {
        go_on().await;
        cluster.node(leader).kill();
        go_on().await;
        is_over.store(true, Ordering::Relaxed);
    });
    // Each write that happens takes one revision.
    cluster.node(leader).start().await;
    assert_eq!(cluster.settle().await.revision, before + written.into_inner());
}
