//! Tests that a delayed duplicate, arriving long after the client completed its write on another node,
//! changes nothing.
//!
//! A proxy simulates a frozen node: it holds the first attempt back, and the test delivers it later.

use std::sync::Arc;

use kvorum_client::{Client, Operation, PermissionType, Range, Txn};
use kvorum_config::TimeSpan;
use kvorum_core::NodeId;
use parking_lot::Mutex;
use serde_json::json;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::cli::Cli;
use crate::support::cluster::{Builder, TestCluster};
use crate::support::http::{Http, TestResponse};
use crate::support::{WAIT_TIMEOUT, eventually};

/// An HTTP request as the client sent it.
#[derive(Debug)]
struct HeldRequest {
    method: String,
    target: String,
    headers: Vec<(String, String)>,
    body: Vec<u8>,
}

impl HeldRequest {
    async fn read(stream: &mut BufReader<TcpStream>) -> Option<Self> {
        let mut lines = (&mut *stream).lines();
        let first = lines.next_line().await.ok()??;
        let mut parts = first.split(' ').map(str::to_owned);
        let (method, target) = (parts.next()?, parts.next()?);
        let (mut headers, mut body) = (Vec::new(), Vec::new());
        while let Some((name, value)) = lines.next_line().await.ok()??.split_once(": ") {
            match name {
                "content-length" => body.resize(value.parse().ok()?, 0),
                "host" => {}
                _ => headers.push((name.to_owned(), value.to_owned())),
            }
        }
        stream.read_exact(&mut body).await.ok()?;
        Some(Self { method, target, headers, body })
    }

    async fn deliver(&self, http: &Http, addr: &str) -> TestResponse {
        let headers: Vec<_> =
            self.headers.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
        http.call(&self.method, addr, &self.target, &headers, self.body.clone()).await
    }
}

/// Forwards reads to node 1, and holds writes without responding.
struct Proxy {
    /// The proxy, then node 1.
    endpoints: [String; 2],
    held: Arc<Mutex<Vec<HeldRequest>>>,
    _task: JoinSet<()>,
}

impl Proxy {
    async fn start(cluster: &TestCluster) -> Self {
        wait_for_stamps(cluster).await;
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (http, node) = (cluster.http.clone(), cluster.addr(1).to_owned());
        let endpoints = [listener.local_addr().unwrap().to_string(), node.clone()];
        let (held, mut task) = (Arc::<Mutex<Vec<HeldRequest>>>::default(), JoinSet::new());
        let kept = Arc::clone(&held);
        task.spawn(async move {
            loop {
                let mut stream = BufReader::new(listener.accept().await.unwrap().0);
                let Some(request) = HeldRequest::read(&mut stream).await else { continue };
                if request.method != "GET" {
                    kept.lock().push(request);
                    continue;
                }
                let TestResponse { status, body, .. } = request.deliver(&http, &node).await;
                let response = format!(
                    "HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: {}\r\n\r\n",
                    body.len()
                );
                // The client may have stopped waiting for the response.
                let _ = stream.write_all(&[response.as_bytes(), &body].concat()).await;
            }
        });
        Self { endpoints, held, _task: task }
    }

    /// Returns a client whose first write goes to the proxy first.
    fn client(&self) -> Client {
        Client::builder().endpoints(&self.endpoints).timeout(WAIT_TIMEOUT).build().unwrap()
    }

    fn take(&self) -> Vec<HeldRequest> {
        std::mem::take(&mut self.held.lock())
    }
}

async fn wait_for_stamps(cluster: &TestCluster) -> String {
    eventually("the cluster issues stamps", async || {
        let issued = cluster.http.get(cluster.addr(1), "/v1/stamp").await;
        issued.json()["stamp"].as_str().map(str::to_owned).ok_or_else(|| issued.text())
    })
    .await
}

/// Returns a builder for clusters whose idempotency keys expire immediately.
fn short_idempotency_ttl() -> Builder {
    Builder::new().options(|options| options.idempotency_ttl = Some(TimeSpan::from_millis(1)))
}

fn new_client(cluster: &TestCluster) -> Client {
    Client::builder().endpoints(cluster.addrs()).timeout(WAIT_TIMEOUT).build().unwrap()
}

/// Delivers `request` until it is rejected for its stale stamp. Until then it gets the cached outcome.
async fn assert_rejected(cluster: &TestCluster, via: NodeId, request: &HeldRequest) {
    eventually("the duplicate is rejected", async || {
        let response = request.deliver(&cluster.http, cluster.addr(via)).await;
        let is_stale = response.status == 409
            && response.headers.get("x-kvorum-error").is_some_and(|code| code == "stale_stamp");
        if is_stale { Ok(()) } else { Err(format!("{request:?}: {}", response.text())) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_duplicates_overwrite_no_key_quota_user_role_or_lease() {
    let mut cluster = short_idempotency_ttl().bootstrap(3).await;
    let (proxy, client) = (Proxy::start(&cluster).await, new_client(&cluster));
    let (keys, ttl) = (Range::prefix("app/"), WAIT_TIMEOUT * 100);
    client.user_add("bob", None).await.unwrap();
    client.role_add("app").await.unwrap();
    client.lease_grant_with_id(ttl, 7).await.unwrap();

    Cli::new(&cluster).ok(&["put", "put", "first", "--endpoints", &proxy.endpoints.join(",")]).await;
    proxy.client().delete("deleted").await.unwrap();
    proxy.client().txn(&Txn::new().then(Operation::put("txn", "first"))).await.unwrap();
    proxy.client().set_quota("team/", 1 << 20).await.unwrap();
    proxy.client().remove_quota("other/").await.unwrap();
    proxy.client().user_grant("bob", "app").await.unwrap();
    proxy.client().role_grant("app", PermissionType::ReadWrite, &keys).await.unwrap();
    proxy.client().role_add("gone").await.unwrap();
    proxy.client().lease_revoke(7).await.unwrap();
    proxy.client().raise("NOSPACE", 9).await.unwrap();
    let held = proxy.take();
    assert_eq!(held.len(), 10, "{held:?}");

    client.disarm(None, None).await.unwrap();
    for key in ["put", "deleted", "txn"] {
        client.put(key, "second").await.unwrap();
    }
    for prefix in ["team/", "other/"] {
        client.set_quota(prefix, 1 << 30).await.unwrap();
    }
    client.user_revoke("bob", "app").await.unwrap();
    client.role_revoke("app", &keys).await.unwrap();
    client.role_delete("gone").await.unwrap();
    client.lease_grant_with_id(ttl, 7).await.unwrap();

    // The duplicates are still rejected after a failover and a restart.
    let old = cluster.leader().await;
    cluster.node(old).kill();
    cluster.leader().await;
    cluster.node(old).start().await;
    cluster.converge().await;
    for (request, via) in held.iter().zip(cluster.ids().into_iter().cycle()) {
        assert_rejected(&cluster, via, request).await;
    }

    for key in ["put", "deleted", "txn"] {
        assert_eq!(cluster.get(1, key, "linearizable").await.as_deref(), Some("second"), "{key}");
    }
    let limits: Vec<_> = client.quotas().await.unwrap().iter().map(|quota| quota.limit_bytes).collect();
    assert_eq!(limits, [1 << 30, 1 << 30]);
    assert_eq!(client.user_roles("bob").await.unwrap(), [""; 0]);
    assert_eq!(client.role_permissions("app").await.unwrap(), []);
    assert_eq!(client.role_permissions("gone").await.unwrap_err().code(), "role_not_found");
    assert_eq!(client.leases().await.unwrap().leases, [7]);
    assert_eq!(client.alarms().await.unwrap().alarms, []);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_that_joined_by_snapshot_rejects_late_duplicate() {
    let mut cluster = short_idempotency_ttl().bootstrap(1).await;
    let (proxy, client) = (Proxy::start(&cluster).await, new_client(&cluster));
    proxy.client().put("k", "first").await.unwrap();
    client.put("k", "second").await.unwrap();
    let held = proxy.take();
    assert_rejected(&cluster, 1, &held[0]).await;
    cluster.http.call("POST", cluster.addr(1), "/v1/snapshot", &[], "").await.ok();
    cluster.add_node(2).await;
    cluster.add_learner(1, 2).await.ok();
    assert!(cluster.counter(2, "snapshots_installed").await > 0);
    cluster.change_membership(1, &[2]).await.ok();
    cluster.node(1).terminate().await;
    cluster.leader().await;
    assert_rejected(&cluster, 2, &held[0]).await;
    assert_eq!(cluster.get(2, "k", "linearizable").await.as_deref(), Some("second"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_with_stale_cached_stamp_sees_no_error() {
    let cluster = short_idempotency_ttl().bootstrap(1).await;
    let (proxy, idle) = (Proxy::start(&cluster).await, new_client(&cluster));
    idle.put("k", "first").await.unwrap();
    idle.role_add("first").await.unwrap();
    for round in 0..2 {
        // Another client's idempotency key expires, which makes the cached stamp stale.
        proxy.client().put("other", "v").await.unwrap();
        assert_rejected(&cluster, 1, &proxy.take()[0]).await;
        if round == 0 {
            assert_eq!(idle.put("k", "second").await.unwrap().version, 2);
        } else {
            idle.role_add("second").await.unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn duplicate_revoke_of_large_lease_spares_new_lease_with_same_id() {
    let cluster = Builder::new().bootstrap(1).await;
    let (proxy, client) = (Proxy::start(&cluster).await, new_client(&cluster));
    client.lease_grant_with_id(WAIT_TIMEOUT * 100, 7).await.unwrap();
    // More keys than one command removes.
    let put = |number| json!({ "put": { "key": format!("leased/{number}"), "value": "v", "lease": 7 } });
    let operations: Vec<_> = (0..1_001).map(put).collect();
    cluster.http.post(cluster.addr(1), "/v1/batch", &json!({ "operations": operations })).await.ok();
    proxy.client().lease_revoke(7).await.unwrap();
    assert!(cluster.scan(1, "leased/", "linearizable").await.is_empty());

    client.lease_grant_with_id(WAIT_TIMEOUT * 100, 7).await.unwrap();
    proxy.take()[0].deliver(&cluster.http, cluster.addr(1)).await.ok();
    assert_eq!(client.leases().await.unwrap().leases, [7]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_duplicate_of_migration_restores_no_deleted_key() {
    let with_grpc =
        || short_idempotency_ttl().options(|options| options.grpc_addr = Some("127.0.0.1:0".to_owned()));
    let (old, new) = (with_grpc().bootstrap(1).await, with_grpc().second_cluster().bootstrap(1).await);
    old.put(1, "k", "v").await.ok();
    wait_for_stamps(&new).await;
    let (from, to) = (old.status(1).await.grpc_addr.unwrap(), new.status(1).await.grpc_addr.unwrap());

    // Records the HTTP/2 connection to the new cluster.
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let via = listener.local_addr().unwrap().to_string();
    let record = async {
        let (mut from_client, mut to_client) = listener.accept().await.unwrap().0.into_split();
        let (mut from_node, mut to_node) = TcpStream::connect(&to).await.unwrap().into_split();
        tokio::spawn(async move { tokio::io::copy(&mut from_node, &mut to_client).await });
        let mut sent = Vec::new();
        while let Ok(count @ 1..) = from_client.read_buf(&mut sent).await {
            to_node.write_all(&sent[sent.len() - count..]).await.unwrap();
        }
        sent
    };
    let (cli, migrate) = (Cli::new(&old), ["migrate", "--from", &from, "--to", &via, "--cutover"]);
    let (sent, _) = tokio::join!(record, cli.ok(&migrate));
    assert_eq!(new_client(&new).delete("k").await.unwrap().deleted, 1);

    let mut late = TcpStream::connect(&to).await.unwrap();
    late.write_all(strip_goaway(&sent)).await.unwrap();
    eventually("the duplicate is rejected", async || {
        let metrics = new.http.get(new.addr(1), "/metrics/prometheus").await.text();
        if metrics.contains("stale_stamp") { Ok(()) } else { Err("no write has failed yet".to_owned()) }
    })
    .await;
    assert_eq!(new.get(1, "k", "linearizable").await, None);
}

/// Truncates the client's side of an HTTP/2 connection before its `GOAWAY` frame, which would cancel its
/// requests.
fn strip_goaway(sent: &[u8]) -> &[u8] {
    const GOAWAY: u8 = 7;
    let mut end = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".len();
    while let Some(&[high, middle, low, kind]) = sent.get(end..end + 4)
        && kind != GOAWAY
    {
        end += 9 + u32::from_be_bytes([0, high, middle, low]) as usize;
    }
    &sent[..end]
}
