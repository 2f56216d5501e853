//! Tests that a client or peer using the wrong port gets an error that names the right one.

use serde_json::json;

use crate::cli::Cli;
use crate::support::cluster::{Builder, TestCluster};
use crate::support::eventually;
use crate::support::node::free_addr;

/// The three ports of a node.
struct Ports {
    client: String,
    peer: String,
    etcd: String,
}

impl Ports {
    /// Starts an uninitialized node `id` with separate client, peer and etcd ports.
    async fn start(cluster: &mut TestCluster, id: u64, join: Option<&str>) -> Self {
        cluster.prepare_node(id);
        let ports = Self { client: cluster.addr(id).to_owned(), peer: free_addr(), etcd: free_addr() };
        let options = cluster.node(id).options_mut();
        options.peer_addr = Some(ports.peer.clone());
        options.advertise_addr = Some(ports.peer.clone());
        options.grpc_addr = Some(ports.etcd.clone());
        options.join = join.map(|addr| vec![addr.to_owned()]);
        cluster.node(id).start().await;
        ports
    }
}

/// Returns the error text for a caller that reached the `found` port and needs the `wanted_port` one at
/// `addr`.
fn wrong_port_message(found: &str, wanted_port: &str, addr: &str) -> String {
    format!(
        "this is the node's {found} port; use its {wanted_port} port, {}",
        addr.rsplit_once(':').unwrap().1
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wrong_port_is_never_reported_as_missing_key() {
    let mut cluster = Builder::new().start(0).await;
    let ports = Ports::start(&mut cluster, 1, None).await;
    let cli = Cli::new(&cluster);
    cli.ok(&["init"]).await;
    cli.ok(&["put", "k", "v"]).await;

    for (found, addr) in [("peer", &ports.peer), ("etcd", &ports.etcd)] {
        for command in [&["get", "k"][..], &["put", "k", "w"], &["lease", "revoke", "7"], &["watch", "k"]] {
            let output = cli.output(&[command, &["--endpoints", addr]].concat(), b"").await;
            let stderr = String::from_utf8_lossy(&output.stderr);
            assert!(
                stderr.contains(&wrong_port_message(found, "client", &ports.client)),
                "{command:?}: {stderr}"
            );
            assert_eq!(output.status.code(), Some(5), "{command:?}: {stderr}");
        }
    }
    let both = format!("{},{}", ports.peer, ports.client);
    assert_eq!(cli.ok(&["get", "k", "--endpoints", &both]).await.trim(), "v");

    let head = cluster.http.call("HEAD", &ports.peer, "/v1/kv/k", &[], "").await;
    assert_eq!((head.status, head.headers["x-kvorum-error"].to_str().unwrap()), (400, "wrong_port"));
    for addr in [&ports.client, &ports.etcd] {
        let version_2 = cluster.http.get(addr, "/v2/keys/k").await;
        assert_eq!((version_2.status, version_2.text().as_str()), (404, "404 page not found\n"));
    }
    assert_eq!(cluster.http.get(&ports.peer, "/health").await.status, 200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_port_is_rejected_as_peer_address() {
    for builder in [Builder::new(), Builder::new().secret("a-secret-of-the-cluster")] {
        let mut cluster = builder.start(0).await;
        let one = Ports::start(&mut cluster, 1, None).await;
        let two = Ports::start(&mut cluster, 2, None).await;
        let assert_rejected = async |path: &str, body, expected: String| {
            let (message, _) = cluster.http.post(&one.client, path, &body).await.error(409, "wrong_port");
            assert!(message.contains(&expected), "{path}: {message}");
        };
        let use_two = |found| wrong_port_message(found, "peer", &two.peer);
        assert_rejected("/init", json!([[1, one.peer], [2, two.client]]), use_two("client")).await;
        assert_rejected("/init", json!([[1, one.client]]), wrong_port_message("client", "peer", &one.peer))
            .await;
        cluster.http.post(&one.client, "/init", &json!([])).await.ok();
        assert_rejected("/add-learner", json!([2, two.client]), use_two("client")).await;
        assert_rejected("/add-learner", json!([2, two.etcd]), use_two("etcd")).await;
        assert_rejected("/v1/members", json!({ "addr": two.client }), use_two("client")).await;
        cluster.http.post(&one.client, "/add-learner", &json!([2, two.peer])).await.ok();
        let update = json!({ "addr": two.client }).to_string();
        let response = cluster.http.call("PATCH", &one.client, "/v1/members/2", &[], update).await;
        let (message, _) = response.error(409, "wrong_port");
        assert!(message.contains(&use_two("client")), "{message}");

        Ports::start(&mut cluster, 3, Some(&one.client)).await;
        let expected = wrong_port_message("client", "peer", &one.peer);
        let joining = cluster.node(3);
        eventually("the log names the port for --join", async || {
            let log = joining.log();
            if log.contains(&expected) { Ok(()) } else { Err(log) }
        })
        .await;
    }
}
