//! A node that can't serve says so on every front, and ends the watches that it can't feed.

use std::collections::BTreeMap;
use std::time::Duration;

use kvorum::NodeId;
use kvorum_etcd_proto::etcdserverpb as pb;
use kvorum_etcd_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use kvorum_etcd_proto::etcdserverpb::watch_client::WatchClient;
use kvorum_etcd_proto::etcdserverpb::watch_request::RequestUnion;
use tokio::process::Command;
use tokio::task::JoinHandle;
use tonic::metadata::MetadataValue;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use crate::support::cluster::{Builder, TestCluster};
use crate::support::node::binary;
use crate::support::{PATIENCE, eventually};

/// A node as its clients find it.
struct Fronts<'a> {
    cluster: &'a TestCluster,
    id: NodeId,
    grpc_addr: String,
    channel: Channel,
}

impl<'a> Fronts<'a> {
    async fn of(cluster: &'a TestCluster, id: NodeId) -> Self {
        let grpc_addr = cluster.status(id).await.grpc_addr.unwrap();
        let endpoint = Endpoint::from_shared(format!("http://{grpc_addr}")).unwrap();
        Self { cluster, id, grpc_addr, channel: endpoint.connect().await.unwrap() }
    }

    /// The answer of each front: whether the node serves.
    async fn tell(&self) -> BTreeMap<&'static str, bool> {
        let (http, addr) = (&self.cluster.http, self.cluster.addr(self.id));
        let mut told = BTreeMap::new();
        told.insert("/ready", http.get(addr, "/ready").await.status == 200);
        for path in ["/health", "/readyz?exclude=non_learner"] {
            told.insert(path, http.get(&self.grpc_addr, path).await.status == 200);
        }
        let checked = HealthClient::new(self.channel.clone()).check(HealthCheckRequest::default()).await;
        let serving = checked.unwrap().into_inner().status == i32::from(ServingStatus::Serving);
        told.insert("gRPC health", serving);

        let status = self.cluster.status(self.id).await;
        assert_eq!(status.ready, status.not_ready_reason.is_none());
        told.insert("status, ready", status.ready);
        told.insert("status, leader", status.leader_id.is_some());
        let members = self.cluster.members(self.id).await;
        assert_eq!(members.leader_id.is_some(), members.members.iter().any(|member| member.leader));
        told.insert("members", members.leader_id.is_some());
        let request = pb::StatusRequest {};
        let status = MaintenanceClient::new(self.channel.clone()).status(request).await.unwrap().into_inner();
        let is_told = status.errors.iter().any(|error| error == "etcdserver: no leader");
        assert_eq!(status.leader == 0, is_told, "{status:?}");
        told.insert("etcd's status", status.leader != 0);

        let headers = [("accept", "text/plain")];
        let metrics = http.call("GET", addr, "/metrics", &headers, "").await.ok().text();
        for name in ["kvorum_raft_has_leader", "kvorum_ready"] {
            told.insert(name, metrics.lines().any(|line| line == format!("{name} 1")));
        }
        let raft = http.get(addr, "/metrics").await.ok().json();
        told.insert("Raft's metrics", !raft["current_leader"].is_null());
        let mut command = Command::new(binary());
        let ended = command.args(["status", "--endpoints", addr]).output().await.unwrap();
        assert!(matches!(ended.status.code(), Some(0 | 5)), "{ended:?}");
        told.insert("kvorum status", ended.status.success());
        told
    }

    /// Waits until all fronts agree on whether the node serves.
    async fn agree(&self, serves: bool) {
        eventually(&format!("all say that node {} serves: {serves}", self.id), async || {
            let told = self.tell().await;
            if told.values().all(|told| *told == serves) { Ok(()) } else { Err(format!("{told:?}")) }
        })
        .await;
    }

    /// Watches over HTTP from the first revision on, for which no leader is asked; gives all that
    /// was told once the stream has ended.
    fn watch_events(&self) -> JoinHandle<String> {
        let http = self.cluster.http.with_timeout(2 * PATIENCE);
        let addr = self.cluster.addr(self.id).to_owned();
        tokio::spawn(async move { http.get(&addr, "/v1/watch?key=k&from_revision=1").await.ok().text() })
    }

    /// Watches over gRPC; gives the error with which the stream has ended.
    async fn watch(&self, needs_leader: bool) -> JoinHandle<Status> {
        let wanted = pb::WatchCreateRequest { key: "k".into(), ..Default::default() };
        let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(wanted)) };
        let mut request = Request::new(tokio_stream::iter([create]));
        if needs_leader {
            request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
        }
        let mut responses = WatchClient::new(self.channel.clone()).watch(request).await.unwrap().into_inner();
        assert!(responses.message().await.unwrap().unwrap().created);
        tokio::spawn(async move {
            loop {
                match responses.message().await {
                    Ok(Some(_)) => {}
                    Ok(None) => panic!("a watch ended without a reason"),
                    Err(status) => return status,
                }
            }
        })
    }
}

fn with_grpc() -> Builder {
    Builder::new().options(|options| options.grpc_addr = Some("127.0.0.1:0".to_owned()))
}

async fn assert_ended_with(watch: JoinHandle<Status>, message: &str) {
    let status = watch.await.unwrap();
    assert_eq!((status.code(), status.message()), (Code::Unavailable, message));
}

async fn assert_told_to_go(events: JoinHandle<String>) {
    let told = events.await.unwrap();
    let last = told.trim_end().rsplit("\n\n").next().unwrap();
    assert!(last.starts_with("event: error\n") && last.contains("\"unavailable\""), "{told}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_hears_nothing_says_so_and_ends_its_watches() {
    let mut cluster = with_grpc().with_links().form(2).await;
    let leader = cluster.leader().await;
    // A voter that hears nothing may win an election, and then it needs to hear nothing.
    let deaf = 3;
    cluster.add_node(deaf).await;
    cluster.add_learner(leader, deaf).await.ok();
    let fronts = Fronts::of(&cluster, deaf).await;
    fronts.agree(true).await;
    let events = fronts.watch_events();
    let (with_leader, without) = (fronts.watch(true).await, fronts.watch(false).await);

    for other in cluster.ids().into_iter().filter(|id| *id != deaf) {
        cluster.links.refuse(other, deaf);
    }
    fronts.agree(false).await;
    assert_told_to_go(events).await;
    assert_ended_with(with_leader, "etcdserver: no leader").await;
    // Other nodes have news for it.
    assert_ended_with(without, "etcdserver: server stopped").await;
    let revision = cluster.put(leader, "k", "v").await.ok().json()["revision"].clone();
    let (message, _) = cluster.put(deaf, "k", "lost").await.error(503, "unavailable");
    assert!(message.contains(&format!("its messages don't reach node {deaf}")), "{message}");
    cluster.http.get(cluster.addr(deaf), "/v1/kv/k").await.error(503, "unavailable");
    assert_eq!(cluster.status(leader).await.revision, revision);

    cluster.links.heal();
    fronts.agree(true).await;
    assert_eq!(cluster.get(deaf, "k", "linearizable").await.as_deref(), Some("v"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_node_serves_nothing_until_it_is_added_again() {
    let cluster = with_grpc().form(3).await;
    let leader = cluster.leader().await;
    let removed = cluster.other_than(leader);
    let fronts = Fronts::of(&cluster, removed).await;
    let events = fronts.watch_events();
    let (with_leader, without) = (fronts.watch(true).await, fronts.watch(false).await);

    let path = format!("/v1/members/{removed}");
    cluster.http.call("DELETE", cluster.addr(leader), &path, &[], "").await.ok();
    fronts.agree(false).await;
    assert_told_to_go(events).await;
    assert_ended_with(with_leader, "etcdserver: no leader").await;
    assert_ended_with(without, "etcdserver: server stopped").await;
    assert!(cluster.nodes[&removed].log().contains("was removed from the cluster"));
    let revision = cluster.status(leader).await.revision;
    let (message, _) = cluster.put(removed, "k", "lost").await.error(503, "unavailable");
    assert!(message.contains(&format!("node {removed} was removed from the cluster")), "{message}");
    for consistency in ["linearizable", "local"] {
        let path = format!("/v1/kv/k?consistency={consistency}");
        cluster.http.get(cluster.addr(removed), &path).await.error(503, "unavailable");
    }
    // A supervisor that restarts nodes that are not alive would do so for ever.
    cluster.http.get(&fronts.grpc_addr, "/livez").await.ok();
    assert_eq!(cluster.status(leader).await.revision, revision);

    cluster.add_learner(leader, removed).await.ok();
    eventually("the node reads again", async || {
        let answer = cluster.http.get(cluster.addr(removed), "/v1/kv/k").await;
        if answer.status == 404 { Ok(()) } else { Err(answer.text()) }
    })
    .await;
}

/// Whoever leads then has never spoken to it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_was_removed_while_it_was_away_finds_out_and_does_not_forget() {
    let mut cluster = Builder::new().form(3).await;
    let removed = cluster.leader().await;
    cluster.node(removed).kill();
    let leader = cluster.leader().await;
    let path = format!("/v1/members/{removed}");
    cluster.http.call("DELETE", cluster.addr(leader), &path, &[], "").await.ok();
    cluster.node(removed).start().await;
    let says_so = async || {
        let answer = cluster.http.get(cluster.addr(removed), "/ready").await.text();
        if answer.contains("was removed from the cluster") { Ok(()) } else { Err(answer) }
    };
    eventually("it says that it was removed", says_so).await;
    let addr = cluster.addr(removed).to_owned();
    let http = cluster.http.clone();
    cluster.node(leader).kill();
    for _ in 0..20 {
        let answer = http.get(&addr, "/ready").await.text();
        assert!(answer.contains("was removed from the cluster"), "{answer}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    cluster.node(leader).start().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_a_majority_names_no_leader() {
    let mut cluster = with_grpc().form(3).await;
    // The last one left is a follower first, and then the leader itself.
    for keeps_leader in [false, true] {
        let leader = cluster.leader().await;
        let left = if keeps_leader { leader } else { cluster.other_than(leader) };
        let others: Vec<_> = cluster.ids().into_iter().filter(|id| *id != left).collect();
        let fronts = Fronts::of(&cluster, left).await;
        fronts.agree(true).await;
        let (events, watch) = (fronts.watch_events(), fronts.watch(true).await);
        drop(fronts);
        for other in &others {
            cluster.node(*other).kill();
        }
        let fronts = Fronts::of(&cluster, left).await;
        fronts.agree(false).await;
        assert_told_to_go(events).await;
        assert_ended_with(watch, "etcdserver: no leader").await;
        drop(fronts);
        for other in &others {
            cluster.node(*other).start().await;
        }
        Fronts::of(&cluster, left).await.agree(true).await;
    }
}
