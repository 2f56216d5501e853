//! Tests that a node with an empty data directory serves no local reads or watches until it has caught up.

use kvorum_config::ByteSize;
use kvorum_core::NodeId;
use kvorum_etcd_proto::etcdserverpb as pb;
use kvorum_etcd_proto::etcdserverpb::kv_client::KvClient;
use kvorum_etcd_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use kvorum_etcd_proto::etcdserverpb::watch_client::WatchClient;
use kvorum_etcd_proto::etcdserverpb::watch_request::RequestUnion;
use tonic::Code;
use tonic::transport::Endpoint;

use crate::support::cluster::{Builder, TestCluster};
use crate::support::eventually;

/// Requests that a node serves from its own state: method, path and body.
const LOCAL_READS: [(&str, &str, &str); 13] = [
    ("POST", "/read", r#""k""#),
    ("GET", "/read-all", ""),
    ("GET", "/v1/kv/k?consistency=local", ""),
    ("GET", "/v1/kv?consistency=local&keys_only=true", ""),
    ("POST", "/v1/txn?consistency=local", r#"{"then":[{"get":{"key":"k"}}]}"#),
    ("GET", "/v1/history/k?consistency=local", ""),
    ("GET", "/v1/changes?consistency=local", ""),
    ("GET", "/v1/undo-plan?since=1&consistency=local", ""),
    ("GET", "/v1/leases?consistency=local", ""),
    ("GET", "/v1/leases/7?consistency=local", ""),
    ("GET", "/v1/backup?consistency=local", ""),
    ("POST", "/v3/kv/range", r#"{"key":"aw==","serializable":true}"#),
    ("POST", "/v3/kv/txn", r#"{"success":[{"request_range":{"key":"aw==","serializable":true}}]}"#),
];

/// Checks that node `id` rejects local reads and watches on every API, and passes its liveness probe.
async fn assert_rejects(cluster: &TestCluster, id: NodeId) {
    let watch = ("GET", "/v1/watch?from_revision=1", "");
    for (method, path, body) in LOCAL_READS.into_iter().chain([watch]) {
        let response = cluster.http.call(method, cluster.addr(id), path, &[], body).await;
        assert_eq!(response.status, 503, "{method} {path}: {}", response.text());
    }
    let body = r#"{"create_request":{"key":"aw=="}}"#;
    let response = cluster.http.call("POST", cluster.addr(id), "/v3/watch", &[], body).await.text();
    assert!(response.contains(r#""grpc_code":14"#) && !response.contains("created"), "{response}");

    let addr = cluster.status(id).await.grpc_addr.unwrap();
    let channel = Endpoint::from_shared(format!("http://{addr}")).unwrap().connect().await.unwrap();
    let range = pb::RangeRequest { key: "k".into(), serializable: true, ..Default::default() };
    assert_eq!(KvClient::new(channel.clone()).range(range).await.unwrap_err().code(), Code::Unavailable);
    MaintenanceClient::new(channel.clone()).snapshot(pb::SnapshotRequest {}).await.unwrap_err();
    let create =
        RequestUnion::CreateRequest(pb::WatchCreateRequest { key: "k".into(), ..Default::default() });
    let requests = futures_util::stream::iter([pb::WatchRequest { request_union: Some(create) }]);
    let mut responses = WatchClient::new(channel).watch(requests).await.unwrap().into_inner();
    let status = responses.message().await.unwrap_err();
    // etcd's Go client would not retry "no leader" on another node.
    assert!(status.code() == Code::Unavailable && !status.message().contains("no leader"), "{status}");
    cluster.http.get(&addr, "/livez").await.ok();
}

/// Waits until the leader has admitted node `id` and started replicating to it.
async fn wait_until_admitted(cluster: &TestCluster, id: NodeId) {
    eventually("the node is catching up", async || {
        let response = cluster.http.get(cluster.addr(id), "/read-all").await.text();
        if response.contains("still receiving its data") { Ok(()) } else { Err(response) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wiped_member_rejects_local_reads_and_watches_until_it_has_caught_up() {
    let builder = Builder::new().options(|options| {
        options.grpc_addr = Some("127.0.0.1:0".to_owned());
        options.raft_log_entries_to_keep = Some(0);
        options.raft_log_bytes_to_keep = Some(ByteSize(0));
        // Sending the snapshot below takes minutes at this rate.
        options.snapshot_rate_bytes_per_second = Some(ByteSize(64 << 10));
    });
    let mut cluster = builder.bootstrap(3).await;
    cluster.put(1, "k", "v").await.ok();
    for nth in 0..12 {
        let mut value = vec![0; 1_000_000];
        getrandom::fill(&mut value).unwrap();
        cluster.http.put(cluster.addr(1), &format!("large-{nth}"), value).await.ok();
    }
    let last = cluster.converge().await.last_log_index;
    for id in [1, 2] {
        eventually("the log is purged", async || {
            cluster.http.call("POST", cluster.addr(id), "/v1/snapshot", &[], "").await.ok();
            let purged = cluster.status(id).await.purged_index;
            if purged >= last { Ok(()) } else { Err(format!("purged up to {purged:?}")) }
        })
        .await;
    }

    // With the others paused, the node cannot learn that it is a member.
    cluster.node(3).kill();
    std::fs::remove_dir_all(cluster.nodes[&3].data_dir()).unwrap();
    for id in [1, 2] {
        cluster.node(id).pause();
    }
    cluster.node(3).start().await;
    assert_rejects(&cluster, 3).await;

    for id in [1, 2] {
        cluster.node(id).resume();
    }
    wait_until_admitted(&cluster, 3).await;
    assert_rejects(&cluster, 3).await;

    cluster.node(3).kill();
    cluster.node(3).start().await;
    assert_rejects(&cluster, 3).await;

    for id in [1, 2] {
        cluster.node(id).kill();
        cluster.node(id).options_mut().snapshot_rate_bytes_per_second = None;
        cluster.node(id).start().await;
    }
    let first = eventually("the node serves local reads", async || {
        let response = cluster.http.get(cluster.addr(3), "/v1/kv/k?consistency=local").await;
        if response.status == 503 { Err(response.text()) } else { Ok(response) }
    });
    assert_eq!(first.await.ok().text(), "v");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_learner_rejects_local_reads_until_it_is_added() {
    let builder = Builder::new().options(|options| options.grpc_addr = Some("127.0.0.1:0".to_owned()));
    let mut cluster = builder.bootstrap(1).await;
    cluster.put(1, "k", "v").await.ok();
    cluster.add_node(2).await;
    assert_rejects(&cluster, 2).await;
    cluster.add_learner(1, 2).await.ok();
    assert_eq!(cluster.get(2, "k", "local").await.as_deref(), Some("v"));
}
