//! Tests that, with authentication enabled, unauthenticated clients see a node's health but none of its data.

use futures_util::future::join_all;
use futures_util::stream;
use serde_json::json;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;
use tonic_reflection::pb::v1::ServerReflectionRequest;
use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;

use super::{base64, channel, enable_auth, fast_auth_cluster, log_in};

/// Metrics that reveal information about the keyspace.
const KEYSPACE_METRICS: [&str; 5] =
    ["revision", "compacted_revision", "keys_estimate", "leases", "store_puts_total"];
/// Metrics on the etcd port that reveal information about the keyspace.
const ETCD_KEYSPACE_METRICS: [&str; 8] = [
    "etcd_debugging_mvcc_keys_total",
    "etcd_debugging_mvcc_current_revision",
    "etcd_debugging_mvcc_db_compaction_keys_total",
    "etcd_debugging_lease_granted_total",
    "etcd_debugging_lease_revoked_total",
    "etcd_debugging_lease_ttl_total_count",
    "etcd_mvcc_put_total",
    "etcd_mvcc_delete_total",
];

#[tokio::test(flavor = "multi_thread")]
async fn unauthenticated_metrics_hide_keyspace_and_members() {
    let cluster = fast_auth_cluster().bootstrap(1).await;
    let callers = enable_auth(&cluster).await.with_long_timeout();
    let addr = cluster.addr(1);
    for (path, body) in [
        ("user/add", json!({"name": "prom", "password": "prom"})),
        ("user/grant", json!({"user": "prom", "role": "kvorum:monitoring"})),
    ] {
        cluster.http.post(addr, &format!("/v3/auth/{path}"), &body).await.ok();
    }
    let prom = log_in(&cluster, "prom").await;
    let etcd = cluster.status(1).await.grpc_addr.unwrap();
    for (token, is_authenticated) in [(None, false), (Some("bad"), false), (Some(prom.as_str()), true)] {
        let bearer = token.map(|token| format!("Bearer {token}"));
        let metrics = async |addr: &str, accept: &str| {
            let mut headers = vec![("accept", accept)];
            headers.extend(bearer.iter().map(|bearer| ("authorization", bearer.as_str())));
            callers.http.call("GET", addr, "/metrics", &headers, "").await.ok().text()
        };
        let metrics_text = metrics(addr, "text/plain").await;
        assert!(metrics_text.contains("\nkvorum_raft_term "), "{metrics_text}");
        for name in KEYSPACE_METRICS {
            assert_eq!(
                metrics_text.contains(&format!("\nkvorum_{name} ")),
                is_authenticated,
                "{name} for {token:?}"
            );
        }
        let metrics_text = metrics(&etcd, "text/plain").await;
        for name in ETCD_KEYSPACE_METRICS {
            assert_eq!(
                metrics_text.contains(&format!("\n{name} ")),
                is_authenticated,
                "{name} for {token:?}"
            );
        }
        let raft = metrics(addr, "application/json").await;
        assert_eq!(raft.contains(addr), is_authenticated, "{token:?}: {raft}");
    }

    // Probes, scrapers and gRPC tools need no credentials on the etcd port either.
    for path in ["/version", "/health", "/livez", "/readyz", "/metrics"] {
        callers.http.get(&etcd, path).await.ok();
    }
    let channel = channel(&cluster).await;
    let health = HealthClient::new(channel.clone()).check(HealthCheckRequest::default()).await.unwrap();
    assert_eq!(health.into_inner().status(), ServingStatus::Serving);
    let list = Some(MessageRequest::ListServices(String::new()));
    let list = ServerReflectionRequest { host: String::new(), message_request: list };
    let listed = ServerReflectionClient::new(channel).server_reflection_info(stream::iter([list])).await;
    assert!(listed.unwrap().into_inner().message().await.unwrap().is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn key_derived_metrics_require_read_permission() {
    let cluster = fast_auth_cluster().bootstrap(1).await;
    let callers = enable_auth(&cluster).await.with_long_timeout();
    let addr = cluster.addr(1);
    for path in ["/v1/quotas/b/", "/v1/quotas/s/"] {
        cluster.http.call("PUT", addr, path, &[], json!({"limit_bytes": 100}).to_string()).await.ok();
    }
    for (token, prefixes, has_hash) in [
        (&callers.unprivileged, [false, false], false),
        (&callers.bob, [true, false], false),
        (&callers.all_keys, [true, true], true),
        (&callers.root, [true, true], true),
    ] {
        let headers = [("accept", "text/plain"), ("authorization", token.as_str())];
        let fetch = async |path| callers.http.call("GET", addr, path, &headers, "").await.ok().text();
        for path in ["/v1/status", "/v1/members"] {
            assert_eq!(fetch(path).await.contains("state_hash"), has_hash, "{path}");
        }
        for path in ["/metrics", "/v1/quotas"] {
            let text = fetch(path).await;
            assert_eq!(["\"b/\"", "\"s/\""].map(|prefix| text.contains(prefix)), prefixes, "{path}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_leader_error_hides_cause_from_unauthenticated_clients() {
    let mut cluster = fast_auth_cluster().default_request_timeout().bootstrap(2).await;
    let callers = enable_auth(&cluster).await.with_long_timeout();
    cluster.converge().await;
    // A follower's detailed error names the unreachable leader.
    let leader = cluster.leader().await;
    let survivor = cluster.other_than(leader);
    let etcd = cluster.status(survivor).await.grpc_addr.unwrap();
    cluster.node(leader).kill();

    let addr = cluster.addr(survivor);
    let get_unavailable = async |at: &str, path: &str, token: Option<&str>| {
        let headers: Vec<_> = token.map(|token| ("authorization", token)).into_iter().collect();
        let response = callers.http.call("GET", at, path, &headers, "").await;
        assert_eq!(response.status, 503, "{path}: {}", response.text());
        response.text()
    };
    let (wrong_password, future_token) = (format!("Basic {}", base64("bob:wrong")), "token.999999");
    let requests = [
        get_unavailable(addr, "/ready", None),
        get_unavailable(addr, "/ready", Some("bad")),
        get_unavailable(addr, "/v1/kv/b/1", Some(&wrong_password)),
        get_unavailable(addr, "/v1/status", Some(future_token)),
        get_unavailable(&etcd, "/readyz", None),
    ];
    let redacted_message = "no leader; for details, see the node's log, or run `kvorum status` or `etcdctl endpoint status` as an authenticated user";
    for body in join_all(requests).await {
        assert!(body.contains(redacted_message) && !body.contains("node "), "{body}");
    }
    let login = json!({"name": "bob", "password": "wrong"});
    let body = callers.http.post(addr, "/v3/auth/authenticate", &login).await.text();
    assert!(body.contains("no leader") && !body.contains("node "), "{body}");
    let body = get_unavailable(&etcd, "/health", None).await;
    assert!(
        body.contains("\"RAFT NO LEADER\"") || body.contains(&format!("\"RANGE ERROR:{redacted_message}\"")),
        "{body}"
    );
    let body = get_unavailable(addr, "/ready", Some(&callers.unprivileged)).await;
    assert!(!body.contains(redacted_message), "{body}");
}
