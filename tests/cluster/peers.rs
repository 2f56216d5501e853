//! Tests which peer messages a node accepts, from real members and from impostors.

use std::time::{Duration, Instant};

use kvorum::service::Status;
use kvorum::{TypeConfig, Vote};
use kvorum_client::NodeRole;
use kvorum_config::PeerEncoding;
use kvorum_core::NodeId;
use openraft::raft::{AppendEntriesRequest, VoteRequest};
use serde_json::json;

use crate::support::cluster::{Builder, TestCluster};
use crate::support::eventually;
use crate::support::http::TestResponse;
use crate::support::load::Load;

/// Returns a vote request with a very high term and a long log, which would depose the first leader of a cluster.
fn disruptive_vote(from: NodeId) -> String {
    let vote = Vote::new(1_000_000, from);
    let request: VoteRequest<TypeConfig> = VoteRequest {
        vote,
        last_log_id: Some(kvorum::LogId::new(vote.leader_id, 1_000_000)),
        leadership_transfer_from: Some(Vote::new_committed(1, 1)),
    };
    serde_json::to_string(&request).unwrap()
}

async fn send(
    cluster: &TestCluster,
    to: NodeId,
    path: &str,
    headers: &[(&str, &str)],
    body: &str,
) -> TestResponse {
    cluster.http.with_secret(None).call("POST", cluster.addr(to), path, headers, body.to_owned()).await
}

/// Returns the status fields that a rejected message must not change.
fn raft_state(status: &Status) -> (u64, Option<NodeId>, Option<u64>, i64, Option<String>) {
    (status.term, status.leader_id, status.last_log_index, status.revision, status.state_hash.clone())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_for_other_cluster_or_node_are_rejected_without_effect() {
    let cluster = Builder::new().bootstrap(3).await;
    let before = cluster.converge().await;
    let cluster_id = before.cluster_id.clone().unwrap();
    let append: AppendEntriesRequest<TypeConfig> = AppendEntriesRequest {
        vote: Vote::new_committed(1_000_000, 2),
        prev_log_id: None,
        entries: Vec::new(),
        leader_commit: None,
    };
    let append = serde_json::to_string(&append).unwrap();
    for (path, body) in
        [("/vote", disruptive_vote(2)), ("/pre-vote", disruptive_vote(2)), ("/append", append)]
    {
        let other_cluster = [("x-kvorum-cluster", "00000000deadbeef"), ("x-kvorum-to", "1")];
        send(&cluster, 1, path, &other_cluster, &body).await.error(409, "wrong_cluster");
        let malformed_id = [("x-kvorum-cluster", "ours"), ("x-kvorum-to", "1")];
        send(&cluster, 1, path, &malformed_id, &body).await.error(409, "wrong_cluster");
        let wrong_node = [("x-kvorum-cluster", cluster_id.as_str()), ("x-kvorum-to", "2")];
        send(&cluster, 1, path, &wrong_node, &body).await.error(409, "wrong_node");
        let valid_headers = [("x-kvorum-cluster", cluster_id.as_str()), ("x-kvorum-to", "1")];
        send(&cluster, 1, path, &valid_headers, "{\"vote\":7}").await.error(400, "invalid_request");
    }
    for path in ["/forward", "/manage", "/snapshot", "/snapshot-offer", "/transfer-leader", "/peer-status"] {
        let other_cluster = [("x-kvorum-cluster", "00000000deadbeef"), ("x-kvorum-to", "1")];
        send(&cluster, 1, path, &other_cluster, "{}").await.error(409, "wrong_cluster");
    }
    assert_eq!(raft_state(&cluster.converge().await), raft_state(&before));
}

/// While the machine stalls, heartbeats overlap and each takes a connection. Otherwise, none needs a new one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn heartbeats_reuse_connections() {
    /// Spans two of the least frequent peer requests, the status polls, which are 5 s apart.
    const QUIET_PERIOD: Duration = Duration::from_secs(11);
    let cluster = Builder::new().with_links().bootstrap(3).await;
    let term = cluster.converge().await.term;
    let mut connections = cluster.links.connections();
    let mut quiet_since = Instant::now();
    crate::support::eventually("an idle cluster opens no connections", async || {
        let latest = cluster.links.connections();
        if latest > connections {
            connections = latest;
            quiet_since = Instant::now();
        }
        if quiet_since.elapsed() >= QUIET_PERIOD { Ok(()) } else { Err(format!("it has opened {latest}")) }
    })
    .await;
    assert_eq!(cluster.converge().await.term, term, "the cluster was not stable");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_secret_is_required_for_peers_and_admin_but_not_clients() {
    let mut cluster = Builder::new().secret("correct-horse-battery-staple").bootstrap(3).await;
    let before = cluster.converge().await;
    let cluster_id = before.cluster_id.clone().unwrap();
    let valid_headers = [("x-kvorum-cluster", cluster_id.as_str()), ("x-kvorum-to", "1")];
    // Peers authenticate in a handshake. Sending the secret as a bearer token is not enough.
    let with_bearer =
        [valid_headers[0], valid_headers[1], ("authorization", "Bearer correct-horse-battery-staple")];
    for path in [
        "/vote",
        "/pre-vote",
        "/append",
        "/snapshot",
        "/forward",
        "/manage",
        "/handshake",
        "/join",
        "/peer-status",
    ] {
        send(&cluster, 1, path, &valid_headers, &disruptive_vote(2))
            .await
            .error(401, "invalid_cluster_secret");
        send(&cluster, 1, path, &with_bearer, &disruptive_vote(2)).await.error(401, "invalid_cluster_secret");
    }
    for (method, path, body) in [
        ("POST", "/init", "[]"),
        ("POST", "/add-learner", "[9,\"127.0.0.1:1\"]"),
        ("POST", "/change-membership", "[1]"),
        ("POST", "/v1/members", "{\"id\":9,\"addr\":\"127.0.0.1:1\"}"),
        ("POST", "/v1/members/2/promote", ""),
        ("DELETE", "/v1/members/2", ""),
        ("POST", "/v1/leader/transfer", "{}"),
        ("POST", "/v1/snapshot", ""),
        ("GET", "/v1/backup", ""),
    ] {
        let no_secret = cluster.http.with_secret(None);
        no_secret.call(method, cluster.addr(1), path, &[], body).await.error(401, "invalid_cluster_secret");
        let wrong_secret = cluster.http.with_secret(Some("wrong-horse-battery-staple"));
        wrong_secret
            .call(method, cluster.addr(1), path, &[], body)
            .await
            .error(401, "invalid_cluster_secret");
    }
    assert_eq!(raft_state(&cluster.converge().await), raft_state(&before));

    let client = cluster.http.with_secret(None);
    client.put(cluster.addr(2), "k", "v").await.ok();
    assert_eq!(client.get(cluster.addr(3), "/v1/kv/k").await.ok().text(), "v");

    // A node with a different secret, or none, cannot join.
    let mut outsiders = Builder::new().secret("wrong-horse-battery-staple").second_cluster().start(1).await;
    outsiders.add_node(9).await;
    let body = json!([9, outsiders.addr(9)]);
    for secret in [Some("wrong-horse-battery-staple"), None] {
        outsiders.node(9).kill();
        outsiders.node(9).secret = secret.map(str::to_owned);
        outsiders.node(9).start().await;
        let rejected = cluster.http.post(cluster.addr(1), "/add-learner", &body).await;
        let (message, _) = rejected.error(409, "wrong_node");
        assert!(message.contains("start") && message.contains("--cluster-secret"), "{message}");
    }
    cluster.add_node(4).await;
    cluster.add_learner(1, 4).await.ok();
    assert_eq!(cluster.status(4).await.role, NodeRole::Learner);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_of_other_cluster_cannot_be_added() {
    let cluster = Builder::new().bootstrap(1).await;
    let mut other = Builder::new().second_cluster().start(2).await;
    other.http.post(other.addr(2), "/init", &json!([])).await.ok();
    let body = json!([2, other.addr(2)]);
    let rejected = cluster.http.post(cluster.addr(1), "/add-learner", &body).await;
    let (message, _) = rejected.error(409, "wrong_node");
    assert!(message.contains("another cluster"), "{message}");

    // Nor can it be an initial member.
    other.node(1).kill();
    let fresh = Builder::new().second_cluster().start(1).await;
    let body = json!([[1, fresh.addr(1)], [2, other.addr(2)]]);
    fresh.http.post(fresh.addr(1), "/init", &body).await.error(409, "already_initialized");
    assert_eq!(fresh.status(1).await.role, NodeRole::Uninitialized);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn init_with_member_list_forms_one_cluster() {
    let cluster = Builder::new().start(3).await;
    let initial_members: Vec<_> =
        cluster.nodes.values().map(|node| json!([node.id, node.advertised])).collect();
    cluster.http.post(cluster.addr(2), "/init", &json!(initial_members)).await.ok();
    cluster.converge().await;
    assert_eq!(cluster.voters(3).await, [1, 2, 3]);
    cluster
        .http
        .post(cluster.addr(1), "/init", &json!(initial_members))
        .await
        .error(409, "already_initialized");
    cluster.put(1, "k", "v").await.ok();
}

/// Exercises replication, forwarding, failover and snapshot transfer with the given encodings on nodes 1, 2
/// and 3.
async fn check_encodings(encodings: [PeerEncoding; 3]) {
    let mut cluster = Builder::new().short_log().start(3).await;
    for (id, encoding) in (1..).zip(encodings) {
        cluster.node(id).kill();
        cluster.node(id).options_mut().peer_encoding = Some(encoding);
        cluster.node(id).start().await;
    }
    cluster.http.post(cluster.addr(1), "/init", &json!([])).await.ok();
    for id in [2, 3] {
        cluster.add_learner(1, id).await.ok();
    }
    cluster.change_membership(2, &[1, 2, 3]).await.ok();
    let load = Load::start(&cluster.addrs(), 3);
    for leader in [1, 2] {
        let body = json!({ "to": leader });
        cluster.http.post(cluster.addr(3), "/v1/leader/transfer", &body).await.ok();
        let stopped = cluster.other_than(leader);
        let last = cluster.status(stopped).await.last_log_index;
        cluster.node(stopped).kill();
        eventually("the log is purged", async || {
            load.progress(20).await;
            let purged = cluster.status(leader).await.purged_index;
            if purged > last { Ok(()) } else { Err(format!("purged up to {purged:?}")) }
        })
        .await;
        cluster.node(stopped).start().await;
        eventually("a snapshot is installed", async || {
            match cluster.counter(stopped, "snapshots_installed").await {
                0 => Err("none yet".to_owned()),
                _ => Ok(()),
            }
        })
        .await;
    }
    let acknowledged = load.stop().await;
    cluster.assert_has_all(&acknowledged).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peer_encoding_json_works() {
    check_encodings([PeerEncoding::Json; 3]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peer_encoding_mixed_json_and_binary_works() {
    check_encodings([PeerEncoding::Json, PeerEncoding::Binary, PeerEncoding::Binary]).await;
}
