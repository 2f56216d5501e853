//! Tests that a node that cannot serve reports this on every API, and closes the watches that it cannot keep
//! current.

use std::collections::BTreeMap;
use std::time::Duration;

use kvorum_core::NodeId;
use kvorum_etcd_proto::etcdserverpb as pb;
use kvorum_etcd_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use kvorum_etcd_proto::etcdserverpb::watch_client::WatchClient;
use kvorum_etcd_proto::etcdserverpb::watch_request::RequestUnion;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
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
use crate::support::{WAIT_TIMEOUT, eventually};

/// Client connections to all APIs of one node.
struct NodeApis<'a> {
    cluster: &'a TestCluster,
    id: NodeId,
    grpc_addr: String,
    channel: Channel,
}

impl<'a> NodeApis<'a> {
    async fn connect(cluster: &'a TestCluster, id: NodeId) -> Self {
        let grpc_addr = cluster.status(id).await.grpc_addr.unwrap();
        let endpoint = Endpoint::from_shared(format!("http://{grpc_addr}")).unwrap();
        Self { cluster, id, grpc_addr, channel: endpoint.connect().await.unwrap() }
    }

    /// Returns whether the node is ready according to each API.
    async fn readiness(&self) -> BTreeMap<&'static str, bool> {
        let (http, addr) = (&self.cluster.http, self.cluster.addr(self.id));
        let mut reports = BTreeMap::new();
        reports.insert("/ready", http.get(addr, "/ready").await.status == 200);
        for path in ["/health", "/readyz?exclude=non_learner"] {
            reports.insert(path, http.get(&self.grpc_addr, path).await.status == 200);
        }
        let request = HealthCheckRequest { service: "etcdserverpb.KV".to_owned() };
        let checked = HealthClient::new(self.channel.clone()).check(request).await;
        let serving = checked.unwrap().into_inner().status == i32::from(ServingStatus::Serving);
        reports.insert("gRPC health", serving);

        let status = self.cluster.status(self.id).await;
        assert_eq!(status.ready, status.not_ready_reason.is_none());
        reports.insert("status, ready", status.ready);
        reports.insert("status, leader", status.leader_id.is_some());
        let members = self.cluster.members(self.id).await;
        assert_eq!(members.leader_id.is_some(), members.members.iter().any(|member| member.leader));
        reports.insert("members", members.leader_id.is_some());
        let request = pb::StatusRequest {};
        let status = MaintenanceClient::new(self.channel.clone()).status(request).await.unwrap().into_inner();
        let reports_no_leader = status.errors.iter().any(|error| error == "etcdserver: no leader");
        assert_eq!(status.leader == 0, reports_no_leader, "{status:?}");
        reports.insert("etcd's status", status.leader != 0);

        let headers = [("accept", "text/plain")];
        let metrics = http.call("GET", addr, "/metrics", &headers, "").await.ok().text();
        for name in ["kvorum_raft_has_leader", "kvorum_ready"] {
            reports.insert(name, metrics.lines().any(|line| line == format!("{name} 1")));
        }
        let raft = http.get(addr, "/metrics").await.ok().json();
        reports.insert("Raft's metrics", !raft["current_leader"].is_null());
        let mut command = Command::new(binary());
        let output = command.args(["status", "--endpoints", addr]).output().await.unwrap();
        assert!(matches!(output.status.code(), Some(0 | 5)), "{output:?}");
        reports.insert("kvorum status", output.status.success());
        reports
    }

    /// Waits until every API reports readiness as `ready`.
    async fn wait_for_readiness(&self, ready: bool) {
        eventually(&format!("all APIs of node {} report ready={ready}", self.id), async || {
            let reports = self.readiness().await;
            if reports.values().all(|reports| *reports == ready) {
                Ok(())
            } else {
                Err(format!("{reports:?}"))
            }
        })
        .await;
    }

    /// Watches over HTTP from revision 1, which needs no leader. The task returns the body once the node has
    /// aborted the response.
    fn watch_events(&self) -> JoinHandle<String> {
        let addr = self.cluster.addr(self.id).to_owned();
        tokio::spawn(async move {
            let (mut stream, mut text) = (TcpStream::connect(&addr).await.unwrap(), String::new());
            let request = format!("GET /v1/watch?key=k&from_revision=1 HTTP/1.1\r\nHost: {addr}\r\n\r\n");
            stream.write_all(request.as_bytes()).await.unwrap();
            tokio::time::timeout(2 * WAIT_TIMEOUT, stream.read_to_string(&mut text)).await.unwrap().unwrap();
            assert!(text.starts_with("HTTP/1.1 200") && !text.ends_with("\r\n0\r\n\r\n"), "{text}");
            // Each chunk follows a line with its size.
            text.split_once("\r\n\r\n").unwrap().1.split("\r\n").skip(1).step_by(2).collect()
        })
    }

    /// Watches over gRPC. The task returns the error that closed the stream.
    async fn watch(&self, needs_leader: bool) -> JoinHandle<Status> {
        let create_request = pb::WatchCreateRequest { key: "k".into(), ..Default::default() };
        let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create_request)) };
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
                    Ok(None) => panic!("the watch closed without an error"),
                    Err(status) => return status,
                }
            }
        })
    }
}

fn with_grpc() -> Builder {
    Builder::new().options(|options| options.grpc_addr = Some("127.0.0.1:0".to_owned()))
}

async fn assert_closed_with(watch: JoinHandle<Status>, message: &str) {
    let status = watch.await.unwrap();
    assert_eq!((status.code(), status.message()), (Code::Unavailable, message));
}

async fn assert_closed_as_unavailable(events: JoinHandle<String>) {
    let body = events.await.unwrap();
    let last = body.trim_end().rsplit("\n\n").next().unwrap();
    assert!(last.starts_with("event: error\n") && last.contains("\"unavailable\""), "{body}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_without_inbound_traffic_is_unready_and_closes_watches() {
    let mut cluster = with_grpc().with_links().bootstrap(2).await;
    let leader = cluster.leader().await;
    // Use a learner: a voter could win an election, and a leader needs no inbound requests.
    let firewalled = 3;
    cluster.add_node(firewalled).await;
    cluster.add_learner(leader, firewalled).await.ok();
    let apis = NodeApis::connect(&cluster, firewalled).await;
    apis.wait_for_readiness(true).await;
    let events = apis.watch_events();
    let (with_leader, without_leader) = (apis.watch(true).await, apis.watch(false).await);

    for other in cluster.ids().into_iter().filter(|id| *id != firewalled) {
        cluster.links.block_requests(other, firewalled);
    }
    apis.wait_for_readiness(false).await;
    assert_closed_as_unavailable(events).await;
    assert_closed_with(with_leader, "etcdserver: no leader").await;
    // Other nodes have events that this watcher would miss.
    assert_closed_with(without_leader, "etcdserver: server stopped").await;
    let revision = cluster.put_once(leader, "k", "v").await.ok().json()["revision"].clone();
    let (message, _) = cluster.put_once(firewalled, "k", "lost").await.error(503, "unavailable");
    assert!(message.contains(&format!("its messages don't reach node {firewalled}")), "{message}");
    cluster.http.get(cluster.addr(firewalled), "/v1/kv/k").await.error(503, "unavailable");
    assert_eq!(cluster.status(leader).await.revision, revision);

    cluster.links.heal();
    apis.wait_for_readiness(true).await;
    assert_eq!(cluster.get(firewalled, "k", "linearizable").await.as_deref(), Some("v"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_node_serves_nothing_until_added_again() {
    let cluster = with_grpc().bootstrap(3).await;
    let leader = cluster.leader().await;
    let removed = cluster.other_than(leader);
    let apis = NodeApis::connect(&cluster, removed).await;
    let events = apis.watch_events();
    let (with_leader, without_leader) = (apis.watch(true).await, apis.watch(false).await);

    let path = format!("/v1/members/{removed}");
    cluster.http.call("DELETE", cluster.addr(leader), &path, &[], "").await.ok();
    apis.wait_for_readiness(false).await;
    assert_closed_as_unavailable(events).await;
    assert_closed_with(with_leader, "etcdserver: no leader").await;
    assert_closed_with(without_leader, "etcdserver: server stopped").await;
    assert!(cluster.nodes[&removed].log().contains("was removed from the cluster"));
    let revision = cluster.status(leader).await.revision;
    let (message, _) = cluster.put_once(removed, "k", "lost").await.error(503, "unavailable");
    assert!(message.contains(&format!("node {removed} was removed from the cluster")), "{message}");
    for consistency in ["linearizable", "local"] {
        let path = format!("/v1/kv/k?consistency={consistency}");
        cluster.http.get(cluster.addr(removed), &path).await.error(503, "unavailable");
    }
    // A supervisor that restarts on failed liveness probes would otherwise loop forever.
    cluster.http.get(&apis.grpc_addr, "/livez").await.ok();
    assert_eq!(cluster.status(leader).await.revision, revision);

    cluster.add_learner(leader, removed).await.ok();
    eventually("the node serves reads again", async || {
        let response = cluster.http.get(cluster.addr(removed), "/v1/kv/k").await;
        if response.status == 404 { Ok(()) } else { Err(response.text()) }
    })
    .await;
}

/// The new leader has never contacted the removed node.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_removed_while_down_discovers_and_remembers_removal() {
    let mut cluster = Builder::new().bootstrap(3).await;
    let removed = cluster.leader().await;
    cluster.node(removed).kill();
    let leader = cluster.leader().await;
    let path = format!("/v1/members/{removed}");
    cluster.http.call("DELETE", cluster.addr(leader), &path, &[], "").await.ok();
    cluster.node(removed).start().await;
    let reports_removal = async || {
        let response = cluster.http.get(cluster.addr(removed), "/ready").await.text();
        if response.contains("was removed from the cluster") { Ok(()) } else { Err(response) }
    };
    eventually("the node reports its removal", reports_removal).await;
    let addr = cluster.addr(removed).to_owned();
    let http = cluster.http.clone();
    cluster.node(leader).kill();
    for _ in 0..20 {
        let response = http.get(&addr, "/ready").await.text();
        assert!(response.contains("was removed from the cluster"), "{response}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    cluster.node(leader).start().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_without_quorum_reports_no_leader() {
    let mut cluster = with_grpc().bootstrap(3).await;
    // The surviving node is a follower in the first round, and the leader in the second.
    for keeps_leader in [false, true] {
        let leader = cluster.leader().await;
        let survivor = if keeps_leader { leader } else { cluster.other_than(leader) };
        let others: Vec<_> = cluster.ids().into_iter().filter(|id| *id != survivor).collect();
        let apis = NodeApis::connect(&cluster, survivor).await;
        apis.wait_for_readiness(true).await;
        let (events, watch) = (apis.watch_events(), apis.watch(true).await);
        drop(apis);
        for other in &others {
            cluster.node(*other).kill();
        }
        let apis = NodeApis::connect(&cluster, survivor).await;
        apis.wait_for_readiness(false).await;
        assert_closed_as_unavailable(events).await;
        assert_closed_with(watch, "etcdserver: no leader").await;
        drop(apis);
        for other in &others {
            cluster.node(*other).start().await;
        }
        NodeApis::connect(&cluster, survivor).await.wait_for_readiness(true).await;
    }
}
