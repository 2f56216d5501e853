//! The first start of a node whose folder was restored.

use std::fs;

use crate::cli::Cli;
use crate::support::cluster::Builder;
use crate::support::eventually;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_node_that_is_killed_while_it_founds_its_cluster_does_so_at_the_next_start() {
    let source = Builder::new().form(1).await;
    let cli = Cli::of(&source);
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("kv.backup");
    let file = file.to_str().unwrap();
    source.put(1, "k", "v").await.ok();
    cli.ok(&["backup", "create", file]).await;
    // The start makes them one after the other.
    for sign in ["log", "log/CURRENT", "operator-token"] {
        let mut cluster = Builder::new().beside_another().start(0).await;
        cluster.place_node(1);
        let data = cluster.nodes[&1].data_dir();
        cli.ok(&["restore", "--from", file, "--data-dir", data.to_str().unwrap()]).await;
        let sign = data.join(sign);
        cluster.node(1).start_at_once().await;
        eventually("the start has come so far", async || {
            if fs::exists(&sign).unwrap() { Ok(()) } else { Err(sign.display().to_string()) }
        })
        .await;
        cluster.node(1).kill();
        cluster.node(1).start().await;
        cluster.leader().await;
        assert_eq!(cluster.get(1, "k", "linearizable").await.as_deref(), Some("v"));
        assert_eq!(cluster.voters(1).await, [1]);
    }
}
