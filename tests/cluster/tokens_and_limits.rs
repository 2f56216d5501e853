//! Logins that outlive a node, and what is kept of requests: limits of users, and the access log.

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::future::join_all;
use kvorum::config::ByteSize;
use kvorum_etcd_proto::etcdserverpb::PutRequest;
use kvorum_etcd_proto::etcdserverpb::kv_client::KvClient;
use serde_json::{Value, json};
use tonic::transport::Endpoint;
use tonic::{Code, Request};

use super::support::cluster::{Builder, TestCluster};
use super::support::eventually;
use super::support::http::{Answer, Http};
use super::support::node::Mode;

const SECRET: &str = "the-secret-of-the-cluster";

/// Of all users.
const PASSWORD: &str = "correct-horse-battery-staple-battery-staple";

fn base64(text: &str) -> String {
    STANDARD.encode(text)
}

fn builder() -> Builder {
    Builder::new().mode(Mode::InProcess).secret(SECRET).options(|options| options.bcrypt_cost = Some(4))
}

/// Makes `root`, and `bob`, who may do everything with keys that begin with `b`.
async fn guard(cluster: &TestCluster) {
    let perm = json!({ "key": base64("b"), "range_end": base64("c"), "permType": "READWRITE" });
    for (path, body) in [
        ("user/add", json!({ "name": "root", "password": PASSWORD })),
        ("user/grant", json!({ "user": "root", "role": "root" })),
        ("user/add", json!({ "name": "bob", "password": PASSWORD })),
        ("role/add", json!({ "name": "r" })),
        ("role/grant", json!({ "name": "r", "perm": perm })),
        ("user/grant", json!({ "user": "bob", "role": "r" })),
        ("enable", json!({})),
    ] {
        cluster.http.post(cluster.addr(1), &format!("/v3/auth/{path}"), &body).await.ok();
    }
}

async fn log_in(addr: &str, name: &str) -> String {
    let login = json!({ "name": name, "password": PASSWORD });
    let answer = Http::new().post(addr, "/v3/auth/authenticate", &login).await.ok();
    answer.json()["token"].as_str().unwrap().to_owned()
}

async fn ask(addr: &str, token: &str, path: &str, body: &Value) -> Answer {
    Http::new().call("POST", addr, path, &[("authorization", token)], body.to_string()).await
}

#[tokio::test]
async fn a_signed_token_is_good_on_all_members_and_after_restarts_until_the_rules_change() {
    let dir = tempfile::tempdir().unwrap();
    let key = dir.path().join("key");
    std::fs::write(&key, "a secret of all nodes").unwrap();
    let kind = format!("jwt,sign-method=HS256,priv-key={}", key.display());
    let mut cluster = builder().options(|options| options.auth_token = Some(kind)).form(3).await;
    guard(&cluster).await;
    let token = log_in(cluster.addr(1), "bob").await;
    assert_eq!(token.split('.').count(), 3);
    let put = json!({ "key": base64("b"), "value": base64("1") });
    for id in [3, 2, 1] {
        ask(cluster.addr(id), &token, "/v3/kv/put", &put).await.ok();
    }
    cluster.node(2).kill();
    cluster.node(2).start().await;
    eventually("the node has come back", async || {
        let answer = ask(cluster.addr(2), &token, "/v3/kv/put", &put).await;
        if answer.status == 200 { Ok(()) } else { Err(answer.text()) }
    })
    .await;

    cluster.http.post(cluster.addr(1), "/v3/auth/role/add", &json!({ "name": "other" })).await.ok();
    for id in [1, 2, 3] {
        eventually("the change has arrived", async || {
            let answer = ask(cluster.addr(id), &token, "/v3/maintenance/status", &json!({})).await;
            let is_refused = answer.text().contains("etcdserver: revision of auth store is old");
            if is_refused { Ok(()) } else { Err(answer.text()) }
        })
        .await;
    }
    let token = log_in(cluster.addr(3), "bob").await;
    ask(cluster.addr(1), &token, "/v3/kv/put", &put).await.ok();
}

/// Writes as `bob` over `/v1` and over gRPC, many times at once, until each has refused some of it. All
/// the while somebody else writes.
async fn crowd(cluster: &TestCluster, token: &str) {
    let grpc = cluster.status(1).await.grpc_addr.unwrap();
    let channel = Endpoint::from_shared(format!("http://{grpc}")).unwrap().connect().await.unwrap();
    let (http, as_bob) = (Http::new(), [("authorization", token)]);
    eventually("a part of a crowd is refused by each front", async || {
        let puts = (0..40).map(|_| http.call("PUT", cluster.addr(1), "/v1/kv/b", &as_bob, "v"));
        let calls = (0..40).map(|_| {
            let mut request = Request::new(PutRequest { key: "b".into(), ..Default::default() });
            request.metadata_mut().insert("token", token.parse().unwrap());
            let mut client = KvClient::new(channel.clone());
            async move { client.put(request).await }
        });
        let other = cluster.put(1, "other", "v");
        let (puts, calls, other) = tokio::join!(join_all(puts), join_all(calls), other);
        other.ok();
        let refused: Vec<_> = puts.iter().filter(|put| put.status / 100 != 2).collect();
        for put in &refused {
            put.error(429, "throttled");
        }
        let codes: Vec<_> = calls.into_iter().filter_map(Result::err).map(|refusal| refusal.code()).collect();
        assert!(codes.iter().all(|code| *code == Code::ResourceExhausted), "{codes:?}");
        let counts = (refused.len(), codes.len());
        if counts.0 > 0 && counts.1 > 0 { Ok(()) } else { Err(format!("{counts:?}")) }
    })
    .await;
}

#[tokio::test]
async fn requests_of_every_front_are_limited_by_user_and_told_in_the_access_log() {
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("access.jsonl");
    let cluster = builder().options(|options| {
        options.access_log = Some(log.clone());
        options.max_value_bytes = Some(ByteSize(60_000));
        options.max_request_bytes = Some(ByteSize(100_000));
        options.max_user_inflight_bytes = Some(ByteSize(100_000));
        options.max_user_inflight_requests = Some(4);
        options.grpc_addr = Some("127.0.0.1:0".to_owned());
    });
    let cluster = cluster.form(1).await;
    guard(&cluster).await;
    let addr = cluster.addr(1);
    let token = log_in(addr, "bob").await;
    let value = "v".repeat(50_000);
    for key in ["b1", "b2", "b3"] {
        ask(addr, &token, "/v3/kv/put", &json!({ "key": base64(key), "value": base64(&value) })).await.ok();
    }
    // Long answers count for their user, and not for the cluster's own.
    let all = json!({ "key": base64("b"), "range_end": base64("c") });
    let answer = ask(addr, &token, "/v3/kv/range", &all).await;
    assert_eq!((answer.status, &answer.json()["code"]), (429, &json!(8)), "{}", answer.text());
    cluster.http.post(addr, "/v3/kv/range", &all).await.ok();

    let as_bob = [("authorization", token.as_str())];
    let http = Http::new();
    http.call("GET", addr, "/v1/kv/b1", &as_bob, "").await.ok();
    let login = base64(&format!("bob:{PASSWORD}"));
    let basic = format!("Basic {login}");
    assert_eq!(http.call("GET", addr, "/v1/kv/b", &[("authorization", &basic)], "").await.status, 404);
    assert_eq!(http.call("GET", addr, "/v1/kv/a", &as_bob, "").await.status, 403);
    crowd(&cluster, &token).await;
    assert_eq!(http.call("GET", addr, "/nowhere", &[], "").await.status, 404);

    let seen = eventually("all lines are written", async || {
        let text = std::fs::read_to_string(&log).unwrap();
        let lines = text.lines().map(|line| serde_json::from_str(line).unwrap());
        let lines: Vec<Value> = lines.collect();
        if text.contains("/nowhere") { Ok(lines) } else { Err(text) }
    })
    .await;
    let told: BTreeSet<_> = seen
        .iter()
        .map(|line| {
            let text = |name: &str| line[name].as_str().unwrap_or("-").to_owned();
            format!("{} {} {} {}", text("user"), text("api"), text("method"), text("outcome"))
        })
        .collect();
    for line in [
        "- json /etcdserverpb.Auth/Authenticate OK",
        "bob json /etcdserverpb.KV/Put OK",
        "bob json /etcdserverpb.KV/Range ResourceExhausted",
        "- json /etcdserverpb.KV/Range OK",
        "bob http GET /v1/kv/b1 200",
        "bob http GET /v1/kv/b 404",
        "bob http GET /v1/kv/a 403",
        "bob http PUT /v1/kv/b 429",
        "bob grpc /etcdserverpb.KV/Put ResourceExhausted",
        "- http GET /nowhere 404",
    ] {
        assert!(told.contains(line), "{line}\n{told:#?}");
    }
    let text = std::fs::read_to_string(&log).unwrap();
    for secret in [&value[..100], &token, PASSWORD, &login, SECRET] {
        assert!(!text.contains(secret));
    }
}
