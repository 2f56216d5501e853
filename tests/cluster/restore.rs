//! Tests the first start of a node from a restored data directory.

use std::fs;

use crate::cli::Cli;
use crate::support::cluster::Builder;
use crate::support::eventually;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restored_node_killed_during_bootstrap_completes_it_on_restart() {
    let source = Builder::new().bootstrap(1).await;
    let cli = Cli::new(&source);
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("kv.backup");
    let file = file.to_str().unwrap();
    source.put(1, "k", "v").await.ok();
    cli.ok(&["backup", "create", file]).await;
    // Startup creates these files in order.
    for marker in ["log", "log/CURRENT", "operator-token"] {
        let mut cluster = Builder::new().second_cluster().start(0).await;
        cluster.prepare_node(1);
        let data = cluster.nodes[&1].data_dir();
        cli.ok(&["restore", "--from", file, "--data-dir", data.to_str().unwrap()]).await;
        let marker = data.join(marker);
        cluster.node(1).start_without_waiting().await;
        eventually("startup has created the file", async || {
            if fs::exists(&marker).unwrap() { Ok(()) } else { Err(marker.display().to_string()) }
        })
        .await;
        cluster.node(1).kill();
        cluster.node(1).start().await;
        cluster.leader().await;
        assert_eq!(cluster.get(1, "k", "linearizable").await.as_deref(), Some("v"));
        assert_eq!(cluster.voters(1).await, [1]);
    }
}
