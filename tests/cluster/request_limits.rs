//! Tests requests that are too large, can never fit in the memory budget, or are nested too deeply.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kvorum_etcd_proto::etcdserverpb as pb;
use kvorum_etcd_proto::etcdserverpb::cluster_client::ClusterClient;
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

    let [key, end] = [1_u8, 2].map(|byte| STANDARD.encode(vec![byte; 64 << 10]));
    let range = json!({"key": key, "range_end": end});
    let role = "r".repeat(64 << 10);
    http.post(addr, "/v3/kv/range", &range).await.ok();
    http.post(addr, "/v3/kv/deleterange", &range).await.ok();
    http.post(addr, "/v3/auth/role/add", &json!({"name": role})).await.ok();
    http.post(addr, "/v3/auth/role/grant", &json!({"name": role, "perm": range})).await.ok();
}
