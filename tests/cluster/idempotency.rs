//! Tests that a write sent twice with the same idempotency key is applied once.

use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use futures_util::future::join_all;
use kvorum_client::{Client, Operation, Range, Txn};
use serde_json::json;

use crate::support::cluster::{Builder, TestCluster};
use crate::support::http::TestResponse;
use crate::support::{WAIT_TIMEOUT, eventually};

async fn put_once(cluster: &TestCluster, via: u64, idempotency_key: &str, value: &str) -> TestResponse {
    let headers = [("idempotency-key", idempotency_key)];
    cluster.http.call("PUT", cluster.addr(via), "/v1/kv/k", &headers, value.to_owned()).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idempotent_write_applies_once_across_failover_and_restart() {
    let mut cluster = Builder::new().bootstrap(3).await;
    let old = cluster.leader().await;
    let first = put_once(&cluster, old, "token-1", "v").await.ok();
    for via in cluster.ids() {
        let again = put_once(&cluster, via, "token-1", "v").await;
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
    let converged = cluster.converge().await;
    assert_eq!(converged.revision, first.json()["revision"].as_i64().unwrap() + 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idempotency_keys_are_included_in_snapshots() {
    let mut cluster = Builder::new().bootstrap(1).await;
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
async fn idempotency_key_reuse_with_different_write_is_rejected() {
    let cluster = Builder::new().bootstrap(3).await;
    put_once(&cluster, 1, "token-1", "v").await.ok();
    for via in cluster.ids() {
        put_once(&cluster, via, "token-1", "w").await.error(409, "idempotency_mismatch");
    }
    let headers = [("idempotency-key", "token-1"), ("content-type", "application/json")];
    let body = json!({"Del": {"key": "k"}}).to_string();
    let deleted = cluster.http.call("POST", cluster.addr(2), "/write", &headers, body).await;
    deleted.error(409, "idempotency_mismatch");
    assert_eq!(cluster.get(3, "k", "linearizable").await.as_deref(), Some("v"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rust_client_hides_failover_without_duplicate_writes() {
    let mut cluster = Builder::new().bootstrap(3).await;
    let leader = cluster.leader().await;
    let before = cluster.converge().await.revision;
    // List the leader first, so that the writers' own connections break. The long timeout allows for a busy
    // machine.
    let mut endpoints = cluster.addrs();
    endpoints.sort_by_key(|addr| addr != cluster.addr(leader));
    let (written, stop) = (AtomicI64::new(0), AtomicBool::new(false));
    let write = async |writer: usize| {
        let client = Client::builder().endpoints(&endpoints).timeout(WAIT_TIMEOUT).build().unwrap();
        let key = format!("writer/{writer}");
        let txn = Txn::new().then(Operation::put(&key, "2")).then(Operation::get(Range::key(&key)));
        while !stop.load(Ordering::Relaxed) {
            assert!(client.put(&key, "1").await.unwrap().created);
            client.txn(&txn).await.unwrap();
            assert_eq!(client.delete(&key).await.unwrap().deleted, 1);
            written.fetch_add(3, Ordering::Relaxed);
        }
    };
    let wait_for_progress = async || {
        let target = written.load(Ordering::Relaxed) + 100;
        eventually("the writers make progress", async || {
            let now = written.load(Ordering::Relaxed);
            if now >= target { Ok(()) } else { Err(format!("{now} of {target}")) }
        })
        .await;
    };
    tokio::join!(join_all((0..8).map(write)), async {
        wait_for_progress().await;
        cluster.node(leader).kill();
        wait_for_progress().await;
        stop.store(true, Ordering::Relaxed);
    });
    // Each applied write uses exactly one revision.
    cluster.node(leader).start().await;
    assert_eq!(cluster.converge().await.revision, before + written.into_inner());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nospace_from_stored_responses_clears_when_they_expire() {
    let builder = Builder::new().options(|options| {
        options.quota_bytes = Some(kvorum_config::ByteSize(16 << 20));
        options.idempotency_ttl = Some(kvorum_config::TimeSpan::from_secs(15));
    });
    let cluster = builder.bootstrap(1).await;
    let value: Vec<_> = (0..).flat_map(crate::support::load::noise).take(60_000).collect();
    cluster.http.put(cluster.addr(1), "k", value).await.ok();
    let txn = r#"{"then":[{"get":{"key":"k"}},{"delete":{"key":"none"}}]}"#;
    for round in 0.. {
        let requests = (0..50).map(async |n| {
            let key = format!("{round}-{n}");
            cluster.http.call("POST", cluster.addr(1), "/v1/txn", &[("idempotency-key", &key)], txn).await
        });
        futures_util::future::join_all(requests).await;
        if cluster.put(1, "other", "v").await.status == 507 {
            break;
        }
        assert!(round < 1_000, "the quota is never reached");
    }
    crate::support::eventually("puts succeed again", async || {
        let response = cluster.put(1, "other", "v").await;
        if response.status == 200 { Ok(()) } else { Err(response.text()) }
    })
    .await;
}
