//! Tests requests that are too large, can never fit in the memory budget, or are nested too deeply.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kvorum_config::ByteSize;
use kvorum_etcd_proto::etcdserverpb as pb;
use kvorum_etcd_proto::etcdserverpb::cluster_client::ClusterClient;
use kvorum_etcd_proto::etcdserverpb::kv_client::KvClient;
use kvorum_etcd_proto::etcdserverpb::request_op::Request;
use serde_json::json;
use tonic::Code;
use tonic::transport::{Channel, Endpoint};

use super::support::cluster::{Builder, TestCluster};

fn with_grpc() -> Builder {
    Builder::new().options(|options| options.grpc_addr = Some("127.0.0.1:0".to_owned()))
}

async fn channel(cluster: &TestCluster) -> Channel {
    let addr = cluster.status(1).await.grpc_addr.unwrap();
    Endpoint::from_shared(format!("http://{addr}")).unwrap().connect().await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn request_without_values_has_a_small_limit_that_fits_the_longest_keys() {
    let cluster = with_grpc().bootstrap(1).await;
    let (http, addr) = (&cluster.http, cluster.addr(1));

    let voters: Vec<u64> = (1..14_000).collect();
    http.post(addr, "/change-membership", &json!(voters)).await.error(413, "too_large");
    let add = pb::MemberAddRequest { peer_ur_ls: vec![String::new(); 20_000], ..Default::default() };
    let rejection = ClusterClient::new(channel(&cluster).await).member_add(add).await.unwrap_err();
    assert_eq!(rejection.code(), Code::ResourceExhausted, "{rejection}");
    let rejection = http.post(addr, "/v3/cluster/member/add", &json!({"peerURLs": vec![""; 20_000]})).await;
    assert_eq!(rejection.json()["message"], "etcdserver: request is too large");

    let put = json!({"key": "aw==", "value": STANDARD.encode(vec![0; 9 << 20])});
    let rejection = http.post(addr, "/v3/kv/put", &put).await;
    assert!(
        rejection.status == 413 && rejection.text().contains("max_request_bytes"),
        "{}",
        rejection.text()
    );

    let [key, end] = [1_u8, 2].map(|byte| STANDARD.encode(vec![byte; 64 << 10]));
    let range = json!({"key": key, "range_end": end});
    let role = "r".repeat(64 << 10);
    http.post(addr, "/v3/kv/range", &range).await.ok();
    http.post(addr, "/v3/kv/deleterange", &range).await.ok();
    http.post(addr, "/v3/auth/role/add", &json!({"name": role})).await.ok();
    http.post(addr, "/v3/auth/role/grant", &json!({"name": role, "perm": range})).await.ok();
}

#[tokio::test(flavor = "multi_thread")]
async fn txn_that_is_too_deep_gets_the_same_error_at_any_depth() {
    const MESSAGE: &str = "transactions are nested more than 32 levels deep";
    let cluster = with_grpc().bootstrap(1).await;

    for (path, level, innermost) in [
        ("/v1/txn", r#"{"then":[{"txn":"#, r#"{"then":[{"get":{"key":"k"}}]}"#),
        ("/v3/kv/txn", r#"{"success":[{"request_txn":"#, r#"{"success":[{"request_range":{"key":"aw=="}}]}"#),
    ] {
        for depth in [32, 33, 60, 200_000] {
            let body = level.repeat(depth - 1) + innermost + &"}]}".repeat(depth - 1);
            let response = cluster.http.call("POST", cluster.addr(1), path, &[], body).await;
            let outcome = (response.status, response.text().contains(MESSAGE));
            assert_eq!(outcome, if depth == 32 { (200, false) } else { (400, true) }, "{path}, {depth}");
        }
    }

    let mut keys = KvClient::new(channel(&cluster).await);
    for depth in [33, 60, 200] {
        let mut txn = pb::TxnRequest::default();
        for _ in 1..depth {
            let success = vec![pb::RequestOp { request: Some(Request::RequestTxn(txn)) }];
            txn = pb::TxnRequest { success, ..Default::default() };
        }
        let rejection = keys.txn(txn).await.unwrap_err();
        assert_eq!(rejection.code(), Code::InvalidArgument, "{depth}");
        assert_eq!(rejection.message(), format!("etcdserver: {MESSAGE}"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn request_that_never_fits_is_not_told_to_retry() {
    let builder = with_grpc().options(|options| {
        options.max_request_bytes = Some(ByteSize(2 << 20));
        options.max_inflight_bytes = Some(ByteSize(2 << 20));
    });
    let cluster = builder.bootstrap(1).await;
    let (http, addr) = (&cluster.http, cluster.addr(1));

    let puts = vec![json!({"put": {"key": "k", "value": ""}}); 40_000];
    let (_, details) =
        http.post(addr, "/v1/batch", &json!({"operations": puts})).await.error(413, "too_large");
    assert_eq!(details["option"], "max_inflight_bytes");
    http.post(addr, "/v1/txn", &json!({"then": puts})).await.error(400, "too_many_operations");

    // The gateway holds a request both as JSON and as protobuf.
    let put = json!({"key": "aw==", "value": STANDARD.encode(vec![0_u8; 1 << 20])});
    let response = http.post(addr, "/v3/kv/put", &put).await;
    assert!(response.status == 413 && response.text().contains("max_inflight_bytes"), "{}", response.text());

    let txn = pb::TxnRequest { success: vec![pb::RequestOp::default(); 10_000], ..Default::default() };
    let rejection = KvClient::new(channel(&cluster).await).txn(txn).await.unwrap_err();
    assert_eq!(rejection.code(), Code::InvalidArgument, "{rejection}");
    assert!(rejection.message().contains("max_inflight_bytes"), "{rejection}");
}
