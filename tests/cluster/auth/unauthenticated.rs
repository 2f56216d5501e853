//! Strangers at a node that requires a login: they are told how it does, and nothing of what it holds.

use futures_util::future::join_all;
use futures_util::stream;
use serde_json::json;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;
use tonic_reflection::pb::v1::ServerReflectionRequest;
use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;

use super::{base64, channel, fast, guard, log_in};

/// The figures that tell of keys.
const CONTENTS: [&str; 5] = ["revision", "compacted_revision", "keys_estimate", "leases", "store_puts_total"];
/// The same at etcd's port.
const ETCDS_CONTENTS: [&str; 6] = [
    "etcd_debugging_mvcc_keys_total",
    "etcd_debugging_mvcc_current_revision",
    "etcd_debugging_mvcc_db_compaction_keys_total",
    "etcd_debugging_lease_granted_total",
    "etcd_mvcc_put_total",
    "etcd_mvcc_delete_total",
];

#[tokio::test(flavor = "multi_thread")]
async fn strangers_are_told_how_a_node_does_and_neither_its_keys_nor_its_members() {
    let cluster = fast().form(1).await;
    let callers = guard(&cluster).await.patient();
    let addr = cluster.addr(1);
    for (path, body) in [
        ("user/add", json!({"name": "prom", "password": "prom"})),
        ("user/grant", json!({"user": "prom", "role": "kvorum:monitoring"})),
    ] {
        cluster.http.post(addr, &format!("/v3/auth/{path}"), &body).await.ok();
    }
    let prom = log_in(&cluster, "prom").await;
    let etcd = cluster.status(1).await.grpc_addr.unwrap();
    for (who, is_known) in [(None, false), (Some("bad"), false), (Some(prom.as_str()), true)] {
        let bearer = who.map(|who| format!("Bearer {who}"));
        let metrics = async |addr: &str, accept: &str| {
            let mut headers = vec![("accept", accept)];
            headers.extend(bearer.iter().map(|bearer| ("authorization", bearer.as_str())));
            callers.http.call("GET", addr, "/metrics", &headers, "").await.ok().text()
        };
        let figures = metrics(addr, "text/plain").await;
        assert!(figures.contains("\nkvorum_raft_term "), "{figures}");
        for name in CONTENTS {
            assert_eq!(figures.contains(&format!("\nkvorum_{name} ")), is_known, "{name} for {who:?}");
        }
        let figures = metrics(&etcd, "text/plain").await;
        for name in ETCDS_CONTENTS {
            assert_eq!(figures.contains(&format!("\n{name} ")), is_known, "{name} for {who:?}");
        }
        let raft = metrics(addr, "application/json").await;
        assert_eq!(raft.contains(addr), is_known, "{who:?}: {raft}");
    }

    // Probes, scrapers and tools for gRPC have no user at etcd's port either.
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
async fn figures_that_are_made_of_keys_are_told_to_those_who_may_read_them() {
    let cluster = fast().form(1).await;
    let callers = guard(&cluster).await.patient();
    let addr = cluster.addr(1);
    for path in ["/v1/quotas/b/", "/v1/quotas/s/"] {
        cluster.http.call("PUT", addr, path, &[], json!({"limit_bytes": 100}).to_string()).await.ok();
    }
    for (who, prefixes, has_hash) in [
        (&callers.nobody, [false, false], false),
        (&callers.bob, [true, false], false),
        (&callers.keeper, [true, true], true),
        (&callers.root, [true, true], true),
    ] {
        let headers = [("accept", "text/plain"), ("authorization", who.as_str())];
        let told = async |path| callers.http.call("GET", addr, path, &headers, "").await.ok().text();
        for path in ["/v1/status", "/v1/members"] {
            assert_eq!(told(path).await.contains("state_hash"), has_hash, "{path}");
        }
        for path in ["/metrics", "/v1/quotas"] {
            let text = told(path).await;
            assert_eq!(["\"b/\"", "\"s/\""].map(|prefix| text.contains(prefix)), prefixes, "{path}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn strangers_learn_that_there_is_no_leader_and_not_why() {
    let mut cluster = fast().form(2).await;
    let callers = guard(&cluster).await.patient();
    cluster.settle().await;
    // A follower names the leader that it can't reach.
    let leader = cluster.leader().await;
    let left = cluster.other_than(leader);
    let etcd = cluster.status(left).await.grpc_addr.unwrap();
    cluster.node(leader).kill();

    let addr = cluster.addr(left);
    let ask = async |at: &str, path: &str, who: Option<&str>| {
        let headers: Vec<_> = who.map(|who| ("authorization", who)).into_iter().collect();
        let answer = callers.http.call("GET", at, path, &headers, "").await;
        assert_eq!(answer.status, 503, "{path}: {}", answer.text());
        answer.text()
    };
    let (guess, early) = (format!("Basic {}", base64("bob:wrong")), "token.999999");
    let asked = [
        ask(addr, "/ready", None),
        ask(addr, "/ready", Some("bad")),
        ask(addr, "/v1/kv/b/1", Some(&guess)),
        ask(addr, "/v1/status", Some(early)),
        ask(&etcd, "/readyz", None),
    ];
    let words = "no leader; `kvorum status` tells a user why";
    for told in join_all(asked).await {
        assert!(told.contains(words) && !told.contains("node "), "{told}");
    }
    let told = ask(&etcd, "/health", None).await;
    assert!(
        told.contains("\"RAFT NO LEADER\"") || told.contains(&format!("\"RANGE ERROR:{words}\"")),
        "{told}"
    );
    let told = ask(addr, "/ready", Some(&callers.nobody)).await;
    assert!(!told.contains(words), "{told}");
}
