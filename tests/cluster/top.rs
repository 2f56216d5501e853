//! Tests `kvorum top` against real nodes. `auth/top.rs` tests its users and permissions.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kvorum_etcd_proto::etcdserverpb as pb;
use kvorum_etcd_proto::etcdserverpb::kv_client::KvClient;
use serde_json::{Value, json};
use tonic::transport::Endpoint;

use crate::cli::Cli;
use crate::support::cluster::Builder;
use crate::support::eventually;

async fn top(cli: &Cli, args: &[&str]) -> Value {
    serde_json::from_str(&cli.ok(&[&["top", "--json"][..], args].concat()).await).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn top_counts_each_request_of_each_api_once_over_all_nodes() {
    let builder = Builder::new().options(|options| options.grpc_addr = Some("127.0.0.1:0".to_owned()));
    let cluster = builder.bootstrap(3).await;
    let cli = Cli::new(&cluster);
    cluster.leader().await;

    // Each request carries 5 bytes, and two of the three nodes forward their writes.
    for id in cluster.ids() {
        let addr = cluster.addr(id);
        let grpc_addr = cluster.status(id).await.grpc_addr.unwrap();
        let channel = Endpoint::from_shared(format!("http://{grpc_addr}")).unwrap().connect().await.unwrap();
        let put = pb::PutRequest { key: "a/k".into(), value: "vv".into(), ..pb::PutRequest::default() };
        KvClient::new(channel).put(put).await.unwrap();
        cluster.http.put(addr, "a/k", "vv").await.ok();
        cluster.http.post(addr, "/write", &json!({"Put": {"key": "a/k", "value": "vv"}})).await.ok();

        cluster.http.get(addr, "/v1/kv/a/k").await.ok();
        cluster.http.post(addr, "/read", &json!("a/k")).await.ok();
        cluster.http.post(addr, "/v3/kv/range", &json!({"key": STANDARD.encode("a/k")})).await.ok();
    }

    // One endpoint leads to the other members.
    let by_prefix = top(&cli, &["--by", "prefix", "--endpoints", cluster.addr(1)]).await;
    assert_eq!(
        by_prefix["rows"],
        json!([{"prefix": "a/", "reads": 9, "writes": 9, "bytes": 90, "watches": 0}])
    );
    assert_eq!(by_prefix["node_ids"], json!([1, 2, 3]));
    assert_eq!(by_prefix["is_exact"], true);

    let by_address = top(&cli, &["--by", "address"]).await;
    let address = by_address["rows"][0]["address"].as_str().unwrap();
    assert!(address.parse::<std::net::IpAddr>().unwrap().is_loopback(), "{by_address}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn top_shows_a_watch_while_it_is_open() {
    let cluster = Builder::new().bootstrap(1).await;
    let cli = Cli::new(&cluster);
    let await_watches = async |expected: u64| {
        eventually("the number of watches is as expected", async || {
            // A closed connection may go unnoticed until an event is sent.
            cluster.put(1, "w/k", "v").await.ok();
            let row = top(&cli, &["--by", "prefix"]).await["rows"][0].take();
            if row["prefix"] == "w/" && row["watches"] == expected { Ok(()) } else { Err(row.to_string()) }
        })
        .await;
    };

    let watch = cli.start(&["watch", "--prefix", "w/"]);
    await_watches(1).await;
    drop(watch);
    await_watches(0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn top_needs_no_quorum_and_names_dead_and_hung_nodes() {
    let mut cluster = Builder::new().bootstrap(3).await;
    let cli = Cli::new(&cluster);
    cluster.put(1, "a/k", "v").await.ok();
    cluster.node(2).kill();
    cluster.node(3).pause();

    let output = cli.output(&["top", "--by", "prefix", "--timeout", "3s"], b"").await;
    let (out, err) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success() && out.contains("a/"), "{output:?}");
    for id in [2, 3] {
        assert!(err.contains(&format!("the load of {} is missing", cluster.addr(id))), "{err}");
    }
    cluster.node(3).resume();
}
