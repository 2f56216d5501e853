//! Tests JWTs, which survive restarts, and per-request accounting: per-user limits and the access log.

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::future::join_all;
use kvorum_config::ByteSize;
use kvorum_etcd_proto::etcdserverpb::PutRequest;
use kvorum_etcd_proto::etcdserverpb::kv_client::KvClient;
use serde_json::{Value, json};
use tonic::transport::Endpoint;
use tonic::{Code, Request};

use super::support::cluster::{Builder, TestCluster};
use super::support::eventually;
use super::support::http::{Http, TestResponse};
use super::support::node::Mode;

const SECRET: &str = "the-secret-of-the-cluster";

/// The password of all users.
const PASSWORD: &str = "correct-horse-battery-staple-battery-staple";

fn base64(text: &str) -> String {
    STANDARD.encode(text)
}

fn builder() -> Builder {
    Builder::new().mode(Mode::InProcess).secret(SECRET)
}

/// Creates `root`, and `bob` with read-write access to the prefix `b`, and enables authentication.
async fn enable_auth(cluster: &TestCluster) {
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
    let response = Http::new().post(addr, "/v3/auth/authenticate", &login).await.ok();
    response.json()["token"].as_str().unwrap().to_owned()
}

async fn post_as(addr: &str, token: &str, path: &str, body: &Value) -> TestResponse {
    Http::new().call("POST", addr, path, &[("authorization", token)], body.to_string()).await
}

#[tokio::test]
async fn jwt_is_valid_on_all_members_and_across_restarts_until_auth_store_changes() {
    let dir = tempfile::tempdir().unwrap();
    let key = dir.path().join("key");
    std::fs::write(&key, "a secret of all nodes").unwrap();
    let jwt_options = format!("jwt,sign-method=HS256,priv-key={}", key.display());
    let mut cluster = builder().options(|options| options.auth_token = Some(jwt_options)).bootstrap(3).await;
    enable_auth(&cluster).await;
    let token = log_in(cluster.addr(1), "bob").await;
    assert_eq!(token.split('.').count(), 3);
    let put = json!({ "key": base64("b"), "value": base64("1") });
    for id in [3, 2, 1] {
        post_as(cluster.addr(id), &token, "/v3/kv/put", &put).await.ok();
    }
    cluster.node(2).kill();
    cluster.node(2).start().await;
    eventually("the restarted node accepts the token", async || {
        let response = post_as(cluster.addr(2), &token, "/v3/kv/put", &put).await;
        if response.status == 200 { Ok(()) } else { Err(response.text()) }
    })
    .await;

    cluster.http.post(cluster.addr(1), "/v3/auth/role/add", &json!({ "name": "other" })).await.ok();
    for id in [1, 2, 3] {
        eventually("the node has applied the auth change", async || {
            let response = post_as(cluster.addr(id), &token, "/v3/maintenance/status", &json!({})).await;
            let is_rejected = response.text().contains("etcdserver: revision of auth store is old");
            if is_rejected { Ok(()) } else { Err(response.text()) }
        })
        .await;
    }
    let token = log_in(cluster.addr(3), "bob").await;
    post_as(cluster.addr(1), &token, "/v3/kv/put", &put).await.ok();
}

/// Sends concurrent writes as `bob` over `/v1` and gRPC until both APIs have throttled some. Another client's
/// writes must keep succeeding.
async fn burst_until_throttled(cluster: &TestCluster, token: &str) {
    let grpc = cluster.status(1).await.grpc_addr.unwrap();
    let channel = Endpoint::from_shared(format!("http://{grpc}")).unwrap().connect().await.unwrap();
    let (http, as_bob) = (Http::new(), [("authorization", token)]);
    eventually("both APIs throttle part of the burst", async || {
        let puts = (0..40).map(|_| http.call("PUT", cluster.addr(1), "/v1/kv/b", &as_bob, "v"));
        let rpcs = (0..40).map(|_| {
            let mut request = Request::new(PutRequest { key: "b".into(), ..Default::default() });
            request.metadata_mut().insert("token", token.parse().unwrap());
            let mut client = KvClient::new(channel.clone());
            async move { client.put(request).await }
        });
        let other = cluster.put_once(1, "other", "v");
        let (puts, rpcs, other) = tokio::join!(join_all(puts), join_all(rpcs), other);
        other.ok();
        let rejected: Vec<_> = puts.iter().filter(|put| put.status / 100 != 2).collect();
        for put in &rejected {
            put.error(429, "throttled");
        }
        let codes: Vec<_> = rpcs.into_iter().filter_map(Result::err).map(|status| status.code()).collect();
        assert!(codes.iter().all(|code| *code == Code::ResourceExhausted), "{codes:?}");
        let counts = (rejected.len(), codes.len());
        if counts.0 > 0 && counts.1 > 0 { Ok(()) } else { Err(format!("{counts:?}")) }
    })
    .await;
}

#[tokio::test]
async fn user_limits_and_access_log_cover_every_api() {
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
    let cluster = cluster.bootstrap(1).await;
    enable_auth(&cluster).await;
    let addr = cluster.addr(1);
    let token = log_in(addr, "bob").await;
    let value = "v".repeat(50_000);
    for key in ["b1", "b2", "b3"] {
        post_as(addr, &token, "/v3/kv/put", &json!({ "key": base64(key), "value": base64(&value) }))
            .await
            .ok();
    }
    // Large responses count against the user's limit, but not for a client with the cluster secret. Sorting by
    // value needs them all in memory.
    let all = json!({ "key": base64("b"), "range_end": base64("c"), "sort_target": "VALUE" });
    let response = post_as(addr, &token, "/v3/kv/range", &all).await;
    assert_eq!((response.status, &response.json()["code"]), (413, &json!(8)), "{}", response.text());
    cluster.http.post(addr, "/v3/kv/range", &all).await.ok();

    let as_bob = [("authorization", token.as_str())];
    let http = Http::new();
    http.call("GET", addr, "/v1/kv/b1", &as_bob, "").await.ok();
    let login = base64(&format!("bob:{PASSWORD}"));
    let basic = format!("Basic {login}");
    assert_eq!(http.call("GET", addr, "/v1/kv/b", &[("authorization", &basic)], "").await.status, 404);
    assert_eq!(http.call("GET", addr, "/v1/kv/a", &as_bob, "").await.status, 403);
    burst_until_throttled(&cluster, &token).await;
    let trace = "00-0123456789abcdef0123456789abcdef-0123456789abcdef-01";
    let traced = [as_bob[0], ("traceparent", trace)];
    let deleted = http.call("DELETE", addr, "/v1/kv/b1", &traced, "").await.ok().json()["revision"].as_i64();
    http.call("POST", addr, "/v3/kv/deleterange", &traced, json!({ "key": base64("b2") }).to_string())
        .await
        .ok();
    http.call("DELETE", addr, "/v1/kv/a", &traced, "").await.error(403, "permission_denied");
    let grpc = cluster.status(1).await.grpc_addr.unwrap();
    for addr in [addr, &grpc] {
        let foreign = [("origin", "https://elsewhere.example")];
        assert_eq!(http.call("POST", addr, "/v3/kv/put", &foreign, "").await.status, 403);
    }
    assert_eq!(http.call("PUT", addr, "/v1/kv/b9", &as_bob, "v".repeat(60_001)).await.status, 413);
    assert_eq!(http.call("GET", addr, "/v1/kv/b9?what", &[("authorization", &basic)], "").await.status, 400);
    assert_eq!(http.call("GET", addr, &format!("/v1/kv/{}", "b".repeat(300)), &as_bob, "").await.status, 404);
    assert_eq!(http.call("GET", addr, "/nowhere", &[], "").await.status, 404);

    let seen = eventually("all lines are written", async || {
        let text = std::fs::read_to_string(&log).unwrap();
        let lines = text.lines().map(|line| serde_json::from_str(line).unwrap());
        let lines: Vec<Value> = lines.collect();
        if text.contains("/nowhere") { Ok(lines) } else { Err(text) }
    })
    .await;
    let traced = seen.iter().filter(|line| line["traceparent"] == trace);
    let traced: Vec<_> = traced.map(|line| (line["revision"].as_i64(), line["error"].as_str())).collect();
    assert_eq!(
        traced,
        [(deleted, None), (deleted.map(|it| it + 1), None), (None, Some("permission_denied"))]
    );
    let truncated = seen.iter().find(|line| line["keys"][0]["is_truncated"] == true).unwrap();
    assert_eq!(
        truncated["keys"][0]["key_sha256"],
        "dccc1450d6fc4232955fcc5cf81105d874c4c6f8c710a71b2763d2c3238e923f"
    );
    assert!(truncated["method"].as_str().unwrap().ends_with("b…"));
    let logged: BTreeSet<_> = seen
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
        "- http POST /v3/kv/put 403",
        "- json POST /v3/kv/put 403",
        "bob http PUT /v1/kv/b9 413",
        "bob http GET /v1/kv/b9 400",
        "- http GET /nowhere 404",
    ] {
        assert!(logged.contains(line), "{line}\n{logged:#?}");
    }
    let text = std::fs::read_to_string(&log).unwrap();
    for secret in [&value[..100], &token, PASSWORD, &login, SECRET] {
        assert!(!text.contains(secret));
    }
}
