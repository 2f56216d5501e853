//! Tests that a node serves no other host without a credential, unless it was started with `--insecure`.
//!
//! Nodes judge by the source address, so each test runs in its own network namespace.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use futures_util::{StreamExt as _, stream};
use kvorum::service::peers::PATHS;
use kvorum_core::NodeId;
use kvorum_etcd_proto::METHODS;
use kvorum_etcd_proto::etcdserverpb as pb;
use kvorum_etcd_proto::etcdserverpb::kv_client::KvClient;
use kvorum_etcd_proto::etcdserverpb::watch_client::WatchClient;
use kvorum_etcd_proto::etcdserverpb::watch_request::RequestUnion;
use kvorum_tls::AnyServer;
use serde_json::{Value, json};
use tonic::Code;
use tonic::transport::Endpoint;

use super::restored::etcd_snapshot;
use super::routes::{PUBLIC_ROUTES, Route, routes};
use super::{SECRET, base64, enable_auth, grant_lease_with_key, request, request_with_token};
use crate::cli::Cli;
use crate::split_brain::restore;
use crate::support::cluster::{Builder, TestCluster, until_executed};
use crate::support::http::{Http, TestResponse};
use crate::support::namespace::{OTHER_HOST, enter_namespace};
use crate::support::repository;
use crate::tls::Certificates;

const DENIED: &str = "remote_access_denied";

const PUBLIC_RPCS: [&str; 2] = ["/etcdserverpb.Auth/AuthStatus", "/etcdserverpb.Auth/Authenticate"];

/// The file that data directories of earlier releases lack.
const MARKER: &str = "closed-by-default";

fn with_host(host: &str, addr: &str) -> String {
    format!("{host}:{}", addr.rsplit_once(':').unwrap().1)
}

/// Returns the address at which another host reaches the listener at `addr`.
fn remote(addr: &str) -> String {
    with_host(OTHER_HOST, addr)
}

/// Prepares node 1 to listen on all addresses. The cluster's own client reaches it over loopback.
async fn prepare_exposed(builder: Builder) -> TestCluster {
    let mut cluster = builder.start(0).await;
    cluster.prepare_node(1);
    let addr = with_host("0.0.0.0", cluster.addr(1));
    let options = cluster.node(1).options_mut();
    options.http_addr = Some(addr);
    options.grpc_addr = Some("0.0.0.0:0".to_owned());
    cluster
}

/// Bootstraps a cluster of one node that listens on all addresses.
async fn exposed(builder: Builder) -> TestCluster {
    let mut cluster = prepare_exposed(builder).await;
    start(&mut cluster).await;
    cluster
}

/// Starts all nodes and bootstraps a cluster of them.
async fn start(cluster: &mut TestCluster) {
    for id in cluster.ids() {
        cluster.node(id).start().await;
    }
    let members: Vec<_> = cluster.nodes.values().map(|node| json!([node.id, node.advertised])).collect();
    cluster.http.post(cluster.addr(1), "/init", &json!(members)).await.ok();
    cluster.converge().await;
}

/// Prepares node `id` with an address beyond loopback, for clients and peers.
fn prepare_remote(cluster: &mut TestCluster, id: NodeId) {
    cluster.prepare_node(id);
    let addr = remote(cluster.addr(id));
    cluster.node(id).set_addr(&addr);
}

/// Writes a key through node 1 from another host.
async fn put_remotely(cluster: &TestCluster, http: &Http) -> TestResponse {
    let addr = remote(cluster.addr(1));
    until_executed(async || http.put(&addr, "b%2F1", "v").await).await
}

#[track_caller]
fn assert_names_remedies(text: &str) {
    assert!(text.contains("kvorum setup") && text.contains("--insecure"), "{text}");
}

/// Waits until node 1 is ready, and asserts whether it serves another host that has no credentials.
async fn assert_open(cluster: &TestCluster, is_open: bool) {
    cluster.converge().await;
    let response = put_remotely(cluster, &Http::new()).await;
    if is_open {
        response.ok();
    } else {
        assert_names_remedies(&response.error(401, DENIED).0);
    }
}

async fn assert_routes_denied(cluster: &TestCluster, headers: &[(&str, &str)]) {
    let (http, addr) = (Http::new(), remote(cluster.addr(1)));
    for Route { name, method, target, body } in routes(cluster).await {
        let response = http.call(&method, &addr, &target, headers, body).await;
        let context = format!("{name} with {headers:?}: {}", response.text());
        if PUBLIC_ROUTES.contains(&name.as_str()) {
            assert!(![401, 403].contains(&response.status), "{context}");
            continue;
        }

        assert_eq!(response.status, 401, "{context}");
        if method != "HEAD" {
            assert_eq!(response.code(), DENIED, "{context}");
            assert_names_remedies(&context);
        }
    }
}

/// Checks the RPCs that etcd's JSON gateway at `addr` serves, except `Watch`, whose stream outlasts a denial.
async fn assert_gateway_denied(addr: &str, headers: &[(&str, &str)]) {
    let http = Http::new();
    for method in METHODS.iter().filter(|method| method.path != "/etcdserverpb.Watch/Watch") {
        let Some(path) = method.http_paths.first() else { continue };
        let response = http.call("POST", addr, path, headers, request(method.path).to_string()).await;
        // As in etcd, this stream ends without saying why.
        if method.path == "/v3electionpb.Election/Observe" && response.body.is_empty() {
            continue;
        }

        // A stream wraps its error. As in etcd, those of locks and elections have the code `Unknown`.
        let json = response.json();
        let code = if method.path.starts_with("/etcdserverpb.") { 7 } else { 2 };
        let is_denied = json["code"] == code || json["error"]["code"] == code;
        assert_eq!(is_denied, !PUBLIC_RPCS.contains(&method.path), "{path} with {headers:?}: {json}");
        if is_denied {
            assert_names_remedies(&response.text());
        }
    }
}

/// Checks the RPCs that [`assert_gateway_denied`] omits.
async fn assert_streams_denied(addr: &str, token: Option<&str>) {
    let channel = Endpoint::from_shared(format!("http://{addr}")).unwrap().connect().await.unwrap();
    let range = pb::RangeRequest { key: "secret".into(), ..Default::default() };
    let response = KvClient::new(channel.clone()).range_stream(request_with_token(token, range)).await;
    let Err(status) = response else { panic!("RangeStream was served with {token:?}") };
    assert_eq!(status.code(), Code::PermissionDenied, "{status:?}");
    assert_names_remedies(status.message());

    let create = pb::WatchCreateRequest { key: "secret".into(), ..Default::default() };
    let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = request_with_token(token, stream::iter([create]).chain(stream::pending()));
    let first = match WatchClient::new(channel).watch(requests).await {
        Ok(responses) => responses.into_inner().message().await,
        Err(status) => Err(status),
    };
    // The node may reject the stream, or only its watcher.
    let reason = match first {
        Ok(response) => response.unwrap().cancel_reason,
        Err(status) => format!("{:?}: {}", status.code(), status.message()),
    };
    assert!(reason.contains("PermissionDenied"), "{reason}");
    assert_names_remedies(&reason);
}

/// Returns what the requests of the tables would change.
async fn state(cluster: &TestCluster) -> Vec<Value> {
    let status = cluster.converge().await;
    let members = cluster.members(1).await.members.len();
    let mut state = vec![json!([status.revision, status.compacted_revision, status.snapshot_index, members])];
    state.push(cluster.http.get(cluster.addr(1), "/v1/quotas").await.ok().json());
    for path in ["/v3/lease/leases", "/v3/auth/status", "/v3/auth/user/list", "/v3/auth/role/list"] {
        state.push(cluster.http.post(cluster.addr(1), path, &json!({})).await.ok().json());
    }
    state
}

/// Checks every route and RPC from another host, without credentials and with made-up ones.
async fn assert_all_denied(cluster: &TestCluster) {
    grant_lease_with_key(cluster).await;
    let before = state(cluster).await;
    let grpc = remote(&cluster.status(1).await.grpc_addr.unwrap());
    let basic = format!("Basic {}", base64("root:root"));
    for authorization in [None, Some("Bearer junk"), Some("junk.1"), Some(basic.as_str())] {
        let headers: Vec<_> = authorization.map(|value| ("authorization", value)).into_iter().collect();
        assert_routes_denied(cluster, &headers).await;
        assert_gateway_denied(&remote(cluster.addr(1)), &headers).await;
        assert_gateway_denied(&grpc, &headers).await;
        assert_streams_denied(&grpc, authorization).await;
    }
    assert_eq!(state(cluster).await, before, "denied requests changed nothing");
}

/// Returns the contents of the files under `dir`, except RocksDB's informational logs.
fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(files(&path));
        } else if !path.file_name().unwrap().to_string_lossy().starts_with("LOG") {
            let contents = fs::read(&path).unwrap();
            found.insert(path, contents);
        }
    }
    found
}

/// Asserts that the stopped node `id` exits at startup, names the remedies, and leaves its data unchanged.
async fn assert_refuses_to_start(cluster: &mut TestCluster, id: NodeId) {
    let node = cluster.node(id);
    let dirs = ["log", "state"].map(|name| node.data_dir().join(name));
    let data = || dirs.iter().filter(|dir| dir.exists()).flat_map(|dir| files(dir)).collect::<Vec<_>>();
    let (before, logged) = (data(), node.log().len());

    node.start_without_waiting().await;
    assert_eq!(node.wait_for_exit().await, Some(2));
    assert_names_remedies(&node.log()[logged..]);
    let is_unchanged = data() == before;
    assert!(is_unchanged, "node {id} has changed its log or state");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_host_is_denied_on_every_route_and_rpc() {
    if !enter_namespace().await {
        return;
    }
    let cluster = exposed(Builder::new()).await;
    assert_all_denied(&cluster).await;

    let addr = remote(cluster.addr(1));
    for path in PATHS {
        assert_names_remedies(&cluster.http.post(&addr, path, &json!({})).await.error(401, DENIED).0);
    }
    cluster.http.post(cluster.addr(1), "/peer-status", &json!({})).await.ok();
    cluster.put(1, "k", "v").await.ok();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_secret_admits_only_other_hosts_that_send_it() {
    if !enter_namespace().await {
        return;
    }
    let cluster = exposed(Builder::new().secret(SECRET)).await;
    assert_all_denied(&cluster).await;
    put_remotely(&cluster, &cluster.http).await.ok();
    Http::new().put(cluster.addr(1), "k", "v").await.ok();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_host_gets_probes_and_metrics_without_key_prefixes() {
    if !enter_namespace().await {
        return;
    }
    let cluster = exposed(Builder::new()).await;
    let quota = json!({"limit_bytes": 100}).to_string();
    cluster.http.call("PUT", cluster.addr(1), "/v1/quotas/b/", &[], quota).await.ok();
    for (addr, has_prefixes) in [(cluster.addr(1).to_owned(), true), (remote(cluster.addr(1)), false)] {
        let text =
            cluster.http.call("GET", &addr, "/metrics", &[("accept", "text/plain")], "").await.ok().text();
        assert!(text.contains("\nkvorum_revision ") && text.contains("\nkvorum_keys_estimate "), "{text}");
        assert_eq!(text.contains("\"b/\""), has_prefixes, "{addr}");
        let raft = cluster.http.get(&addr, "/metrics").await.ok().text();
        assert_eq!(raft.contains(cluster.nodes[&1].advertised.as_str()), has_prefixes, "{raft}");
    }

    let grpc = remote(&cluster.status(1).await.grpc_addr.unwrap());
    for path in ["/version", "/health", "/livez", "/readyz"] {
        cluster.http.get(&grpc, path).await.ok();
    }
    let text = cluster.http.get(&grpc, "/metrics").await.ok().text();
    assert!(text.contains("\netcd_debugging_mvcc_keys_total ") && !text.contains("\"b/\""), "{text}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_certificate_admits_other_host_only_if_verified() {
    if !enter_namespace().await {
        return;
    }
    let certificates = Certificates::new("a cluster");
    let mut config = certificates.client_with(&certificates.issue("client"));
    // The node's certificate names only loopback.
    config.dangerous().set_certificate_verifier(Arc::new(AnyServer::new(&kvorum_tls::provider())));
    let builder = Builder::new().http(Http::with_tls(config));

    let verifying = exposed(builder.clone().options(|options| certificates.configure(options))).await;
    put_remotely(&verifying, &verifying.http).await.ok();

    let encrypting = exposed(builder.second_cluster().options(|options| options.auto_tls = Some(true))).await;
    put_remotely(&encrypting, &encrypting.http).await.error(401, DENIED);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn insecure_flag_admits_other_hosts_only_while_it_is_given() {
    if !enter_namespace().await {
        return;
    }
    let mut cluster = exposed(Builder::new()).await;
    let (data, addr) = (cluster.nodes[&1].data_dir(), cluster.addr(1).to_owned());
    let listen = with_host("0.0.0.0", &addr);
    let serve = format!(
        "kvorum serve --id 1 --data-dir '{}' --http-addr {listen} --advertise-addr {addr}",
        data.display()
    );
    for (flag, is_open) in [("", false), ("--insecure", true), ("--insecure=false", false)] {
        cluster.node(1).kill();
        cluster.node(1).start_with_command(&format!("{serve} {flag}")).await;
        assert_open(&cluster, is_open).await;
        for (method, path) in
            [("GET", "/v1/backup"), ("POST", "/v3/auth/user/list"), ("POST", "/peer-status")]
        {
            let body = if method == "POST" { "{}" } else { "" };
            let response = cluster.http.call(method, &remote(&addr), path, &[], body).await;
            assert_eq!(response.status == 200, is_open, "{path} with {flag:?}: {}", response.text());
        }
    }
}

/// Restores node 1 from a backup and from an etcd snapshot, and recovers it. Asserts each time whether it is open.
async fn assert_open_after_disasters(cluster: &mut TestCluster, is_open: bool) {
    assert_open(cluster, is_open).await;
    let data = cluster.nodes[&1].data_dir();
    let (backup, snapshot) = (data.with_extension("backup"), data.with_extension("db"));
    fs::write(&backup, cluster.http.get(cluster.addr(1), "/v1/backup").await.ok().body).unwrap();
    fs::write(&snapshot, etcd_snapshot(cluster).await).unwrap();

    cluster.node(1).kill();
    Cli::new(cluster).ok(&["recover", "--yes", "--data-dir", data.to_str().unwrap()]).await;
    cluster.node(1).start().await;
    assert_open(cluster, is_open).await;

    for file in [backup, snapshot] {
        println!("restoring {}", file.display());
        cluster.node(1).kill();
        restore(cluster, 1, file.to_str().unwrap()).await;
        assert_open(cluster, is_open).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn auth_disable_admits_other_hosts_even_after_restore_and_recovery() {
    if !enter_namespace().await {
        return;
    }
    let mut cluster = exposed(Builder::new().secret(SECRET)).await;
    enable_auth(&cluster).await;
    let (http, addr) = (Http::new(), remote(cluster.addr(1)));
    put_remotely(&cluster, &http).await.error(401, "unauthenticated");
    let login = json!({"name": "bob", "password": "bob"});
    let login = http.post(&addr, "/v3/auth/authenticate", &login).await.ok().json();
    for authorization in [login["token"].as_str().unwrap().to_owned(), format!("Basic {}", base64("bob:bob"))]
    {
        http.call("PUT", &addr, "/v1/kv/b%2F1", &[("authorization", authorization.as_str())], "v").await.ok();
    }

    cluster.http.post(cluster.addr(1), "/v3/auth/disable", &json!({})).await.ok();
    assert_open_after_disasters(&mut cluster, true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn closed_cluster_stays_closed_after_restore_and_recovery() {
    if !enter_namespace().await {
        return;
    }
    let mut cluster = exposed(Builder::new()).await;
    cluster.put(1, "k", "v").await.ok();
    assert_open_after_disasters(&mut cluster, false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn closed_node_that_joins_only_itself_bootstraps_and_restarts() {
    if !enter_namespace().await {
        return;
    }
    let mut cluster = prepare_exposed(Builder::new()).await;
    let addr = remote(cluster.addr(1));
    let options = cluster.node(1).options_mut();
    options.advertise_addr = Some(addr.clone());
    options.join = Some(vec![addr]);
    for _ in 0..2 {
        cluster.node(1).start().await;
        assert_open(&cluster, false).await;
        cluster.put(1, "k", "v").await.ok();
        cluster.node(1).kill();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_with_remote_peers_exits_without_insecure_while_the_others_serve() {
    if !enter_namespace().await {
        return;
    }
    let mut cluster = Builder::new().options(|options| options.insecure = Some(true)).start(0).await;
    (1..=3).for_each(|id| prepare_remote(&mut cluster, id));
    start(&mut cluster).await;

    cluster.node(3).terminate().await;
    cluster.node(3).options_mut().insecure = None;
    assert_refuses_to_start(&mut cluster, 3).await;
    fs::remove_file(cluster.nodes[&3].data_dir().join("membership.json")).unwrap();
    assert_refuses_to_start(&mut cluster, 3).await;
    cluster.converge().await;
    cluster.put(1, "k", "v").await.ok();
    cluster.node(3).options_mut().insecure = Some(true);
    cluster.node(3).start().await;
    assert_eq!(cluster.get(3, "k", "linearizable").await.as_deref(), Some("v"));

    // A new node knows its peers only from `--join`.
    let join = cluster.addrs();
    cluster.prepare_node(4);
    cluster.node(4).options_mut().insecure = None;
    cluster.node(4).options_mut().join = Some(join);
    assert_refuses_to_start(&mut cluster, 4).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_that_loses_its_state_after_auth_disable_is_refilled_without_a_flag() {
    if !enter_namespace().await {
        return;
    }
    let mut cluster = Builder::new().options(|options| options.insecure = Some(true)).start(0).await;
    (1..=3).for_each(|id| prepare_remote(&mut cluster, id));
    start(&mut cluster).await;
    let addr = cluster.addr(1).to_owned();
    for (path, body) in [
        ("/v3/auth/user/add", json!({"name": "root", "password": "root"})),
        ("/v3/auth/user/grant", json!({"user": "root", "role": "root"})),
        ("/v3/auth/enable", json!({})),
    ] {
        cluster.http.post(&addr, path, &body).await.ok();
    }
    let root = format!("Basic {}", base64("root:root"));
    cluster
        .http
        .call("POST", &addr, "/v3/auth/disable", &[("authorization", root.as_str())], "{}")
        .await
        .ok();
    cluster.put(1, "k", "v").await.ok();
    cluster.converge().await;

    // This is what a repair leaves of a corrupt log.
    cluster.node(3).terminate().await;
    for name in ["log", "state", "snapshots"] {
        fs::remove_dir_all(cluster.nodes[&3].data_dir().join(name)).unwrap();
    }
    cluster.node(3).options_mut().insecure = None;
    cluster.node(3).start().await;
    cluster.converge().await;
    assert_eq!(cluster.get(3, "k", "linearizable").await.as_deref(), Some("v"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn remote_peers_with_cluster_secret_need_no_flag() {
    if !enter_namespace().await {
        return;
    }
    let mut cluster = Builder::new().secret(SECRET).start(0).await;
    (1..=3).for_each(|id| prepare_remote(&mut cluster, id));
    start(&mut cluster).await;

    cluster.node(1).kill();
    cluster.node(1).start().await;
    assert_open(&cluster, false).await;
    for id in cluster.ids() {
        cluster.put(id, "k", "v").await.ok();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn upgraded_node_that_listens_for_other_hosts_exits_until_the_operator_chooses() {
    if !enter_namespace().await {
        return;
    }
    let mut cluster = exposed(Builder::new()).await;
    let (marker, loopback) = (cluster.nodes[&1].data_dir().join(MARKER), cluster.addr(1).to_owned());
    cluster.node(1).terminate().await;
    fs::remove_file(&marker).unwrap();

    // Either client port suffices, and a refusal does not count as the first start.
    for (http, grpc) in [("127.0.0.1", "0.0.0.0:0"), ("0.0.0.0", "127.0.0.1:0")] {
        let options = cluster.node(1).options_mut();
        options.http_addr = Some(with_host(http, &loopback));
        options.grpc_addr = Some(grpc.to_owned());
        assert_refuses_to_start(&mut cluster, 1).await;
    }

    for is_insecure in [true, false] {
        cluster.node(1).options_mut().insecure = Some(is_insecure);
        cluster.node(1).start().await;
        assert_open(&cluster, is_insecure).await;
        cluster.node(1).terminate().await;
        let _ = fs::remove_file(&marker);
    }

    // On loopback, the upgrade turns nobody away.
    let options = cluster.node(1).options_mut();
    options.insecure = None;
    options.http_addr = Some(loopback);
    cluster.node(1).start().await;
    cluster.converge().await;
}

/// The fixture's authentication was enabled, and then disabled.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn upgraded_node_whose_auth_was_disabled_stays_open() {
    if !enter_namespace().await {
        return;
    }
    let mut cluster = prepare_exposed(Builder::new()).await;
    let mut extract = Command::new("tar");
    extract.arg("-xzf").arg(repository().join("tests/format_fixtures/0.1.0.tar.gz"));
    // The archive's owner may have no ID in the namespace.
    extract.arg("--no-same-owner").arg("-C").arg(cluster.nodes[&1].data_dir().parent().unwrap()).arg("data");
    assert!(extract.status().unwrap().success());

    cluster.node(1).start().await;
    cluster.leader().await;
    put_remotely(&cluster, &Http::new()).await.ok();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn closed_leader_does_not_add_insecure_node_on_other_host() {
    if !enter_namespace().await {
        return;
    }
    let mut cluster = exposed(Builder::new()).await;
    prepare_remote(&mut cluster, 2);
    cluster.node(2).options_mut().insecure = Some(true);
    cluster.node(2).start().await;

    let member = json!({"id": 2, "addr": cluster.addr(2)});
    let added =
        [cluster.add_learner(1, 2).await, cluster.http.post(cluster.addr(1), "/v1/members", &member).await];
    for response in added {
        assert!(response.status >= 400, "{}", response.text());
    }
    assert_eq!(cluster.members(1).await.members.len(), 1);
}
