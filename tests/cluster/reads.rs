//! Tests that any node serves any request, and that linearizable reads are never stale.

use std::io::ErrorKind;

use serde_json::{Value, json};
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;

use crate::support::cluster::{Builder, TestCluster};
use crate::support::eventually;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_follower_forwards_writes_and_serves_linearizable_reads() {
    let cluster = Builder::new().bootstrap(3).await;
    let leader = cluster.leader().await;
    for id in cluster.ids().into_iter().filter(|id| *id != leader) {
        let addr = cluster.addr(id);
        let key = format!("through-{id}");
        let written = cluster.http.post(addr, "/write", &json!({"Put": {"key": key, "value": "v"}})).await;
        assert_eq!(written.ok().json(), json!("Ok"));
        for reader in cluster.ids() {
            assert_eq!(cluster.get_once(reader, &key, "linearizable").await.as_deref(), Some("v"));
            let path = "/read?consistency=linearizable";
            assert_eq!(
                cluster.http.post(cluster.addr(reader), path, &json!(key)).await.ok().json()["Ok"],
                "v"
            );
        }
        let deleted = cluster.http.call("DELETE", addr, &format!("/v1/kv/{key}"), &[], "").await;
        assert_eq!(deleted.ok().json()["deleted"], 1);
        assert_eq!(cluster.get_once(leader, &key, "linearizable").await, None);
        assert!(cluster.counter(id, "writes_forwarded").await >= 2);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn linearizable_follower_read_sees_latest_acknowledged_write() {
    let cluster = Builder::new().bootstrap(3).await;
    let leader = cluster.leader().await;
    for number in 0..300_u32 {
        let value = number.to_string();
        cluster.put_once(leader, "k", &value).await.ok();
        for id in cluster.ids() {
            assert_eq!(
                cluster.get_once(id, "k", "linearizable").await.as_deref(),
                Some(value.as_str()),
                "node {id}"
            );
        }
    }
}

/// The leader needs one follower's confirmation but asks both.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn linearizable_reads_reuse_peer_connections() {
    const READS: u64 = 200;
    let cluster = Builder::new().with_links().bootstrap(3).await;
    let leader = cluster.leader().await;
    cluster.put_once(leader, "k", "v").await.ok();
    let before = cluster.links.connections();
    for _ in 0..READS {
        assert_eq!(cluster.get_once(leader, "k", "linearizable").await.as_deref(), Some("v"));
    }
    let opened = cluster.links.connections() - before;
    assert!(opened < READS / 4, "{READS} reads opened {opened} connections");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn conditional_write_works_through_any_node() {
    let cluster = Builder::new().bootstrap(3).await;
    let mut revision = cluster.put_once(1, "k", "0").await.ok().json()["revision"].as_i64().unwrap();
    for number in 0..12_u64 {
        let addr = cluster.addr(1 + number % 3);
        let tag = format!("\"{revision}\"");
        let headers = [("if-match", tag.as_str())];
        let written = cluster.http.call("PUT", addr, "/v1/kv/k", &headers, number.to_string()).await.ok();
        let again = cluster.http.call("PUT", addr, "/v1/kv/k", &headers, "late").await;
        revision = written.json()["revision"].as_i64().unwrap();
        let (_, details) = again.error(412, "condition_failed");
        assert_eq!(details["mod_revision"].as_i64(), Some(revision));
    }
}

/// Local reads guarantee nothing about other clients' writes, but a client can read its own write on the node
/// that acknowledged it.
#[tokio::test(flavor = "multi_thread")]
async fn follower_applies_write_before_acknowledging_it() {
    let cluster = Builder::new().bootstrap(3).await;
    let leader = cluster.leader().await;
    let writers =
        cluster.ids().into_iter().filter(|id| *id != leader).flat_map(|id| [(id, 0), (id, 1), (id, 2)]);
    let writing = writers.map(|(follower, writer)| {
        let cluster = &cluster;
        async move {
            for round in 0..100 {
                let (key, value) = (format!("of-{follower}-{writer}"), round.to_string());
                cluster.put_once(follower, &key, &value).await.ok();
                assert_eq!(cluster.get_once(follower, &key, "local").await, Some(value));
            }
        }
    });
    futures_util::future::join_all(writing).await;
}

/// Scanning tens of millions of keys takes far longer than the client's deadline.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_reads_time_out_without_blocking_short_reads() {
    const KEYS: usize = 160_000;
    let cluster = Builder::new().bootstrap(1).await;
    let addr = cluster.addr(1);
    for first in (0..KEYS).step_by(20_000) {
        let put = |key: usize| json!({"put": {"key": format!("key {key:07}"), "value": ""}});
        let operations: Vec<Value> = (first..first + 20_000).map(put).collect();
        cluster.http.post(addr, "/v1/batch", &json!({ "operations": operations })).await.ok();
    }
    let all = json!({"get": {"prefix": "", "count_only": true}});
    let exist = json!({"prefix": "", "target": "version", "relation": ">", "number": 0});
    let counts = json!({"compare": vec![exist; 128], "then": vec![all; 128]});
    let body = counts.to_string();
    let request =
        format!("POST /v1/txn HTTP/1.1\r\nHost: {addr}\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    let start_long_read = async || {
        let mut connection = TcpStream::connect(addr).await.unwrap();
        connection.write_all(request.as_bytes()).await.unwrap();
        connection
    };

    // Clients that disconnect before the response must leave no work behind.
    for _ in 0..32 {
        drop(start_long_read().await);
    }

    // These have no deadline. They are running by the time that a later one has timed out.
    let mut long_reads = Vec::new();
    for _ in 0..8 {
        long_reads.push(start_long_read().await);
    }
    let deadline = [("x-kvorum-timeout-ms", "300")];
    cluster.http.call("POST", addr, "/v1/txn", &deadline, body).await.error(504, "timeout");

    // The short reads finish before any long one.
    for _ in 0..20 {
        let listed = cluster.http.call("GET", addr, "/v1/kv?prefix=key%20000000", &[], "").await;
        assert_eq!(listed.ok().json()["items"].as_array().unwrap().len(), 10);
    }
    for connection in long_reads {
        let response = connection.into_std().unwrap().peek(&mut [0]);
        assert_eq!(
            response.map_err(|error| error.kind()),
            Err(ErrorKind::WouldBlock),
            "a long read ended first"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "judged by the wall clock; `./test.sh random` runs it"]
async fn local_read_after_a_crash_waits_for_the_tail_of_the_log() {
    let mut cluster = Builder::new().default_election_timeouts().bootstrap(2).await;
    for value in ["old", "new"] {
        cluster.put(1, "k", value).await.ok();
    }
    for id in [1, 2] {
        cluster.node(id).kill();
    }
    // As after a power loss, the commit of the last entry is not recorded.
    std::fs::remove_file(cluster.node(1).data_dir().join("log/synced")).unwrap();
    let started = std::time::Instant::now();
    cluster.node(1).start().await;
    let value = cluster.get(1, "k", "local").await.unwrap();
    assert!(value == "new" || started.elapsed().as_secs() >= 4, "it has not waited for a quorum");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn local_read_after_an_idle_crash_has_the_last_write_without_a_quorum() {
    let mut cluster = Builder::new().bootstrap(2).await;
    cluster.put(1, "k", "v").await.ok();
    let (index, file) =
        (cluster.status(1).await.applied_index, cluster.node(1).data_dir().join("log/synced"));
    eventually("the commit index is recorded", async || {
        let recorded = std::fs::read(&file).unwrap()[12..].first_chunk().copied().map(u64::from_le_bytes);
        if recorded >= index { Ok(()) } else { Err(format!("{recorded:?}")) }
    })
    .await;
    for id in [1, 2] {
        cluster.node(id).kill();
    }
    cluster.node(1).start().await;
    assert_eq!(cluster.get(1, "k", "local").await.as_deref(), Some("v"));
}

/// Returns how many batches nodes 1 and 2 have each fsynced to their logs.
async fn log_fsyncs(cluster: &TestCluster) -> Vec<u64> {
    let mut counts = Vec::new();
    for id in [1, 2] {
        let headers = [("accept", "application/openmetrics-text")];
        let text = cluster.http.call("GET", cluster.addr(id), "/metrics", &headers, "").await.ok().text();
        let count =
            text.lines().find_map(|line| line.strip_prefix("kvorum_raft_log_fsync_duration_seconds_count "));
        counts.push(count.unwrap().trim().parse().unwrap());
    }
    counts
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn last_write_of_an_idle_cluster_is_applied_without_a_quorum_after_a_power_loss() {
    let mut cluster = Builder::new().bootstrap(2).await;
    let mut revision = 0;
    let written = eventually("a write is the only batch", async || {
        let before = log_fsyncs(&cluster).await;
        cluster.put(1, "k", "v").await.ok();
        revision = cluster.converge().await.revision;
        let after = log_fsyncs(&cluster).await;
        if after == [before[0] + 1, before[1] + 1] { Ok(after) } else { Err(format!("{after:?}")) }
    })
    .await;
    eventually("the commit index is fsynced", async || {
        let now = log_fsyncs(&cluster).await;
        if now[0] > written[0] && now[1] > written[1] { Ok(()) } else { Err(format!("{now:?}")) }
    })
    .await;

    // A power loss may drop the one file of the log that is not fsynced.
    for id in [1, 2] {
        cluster.node(id).kill();
        std::fs::remove_file(cluster.node(id).data_dir().join("log/synced")).unwrap();
    }
    for id in [1, 2] {
        cluster.node(id).start().await;
        assert_eq!(cluster.status(id).await.revision, revision, "node {id}");
        cluster.node(id).kill();
    }
}
