//! Tests `kvorum status --wait` against real nodes.

use serde_json::{Value, json};

use crate::cli::Cli;
use crate::support::cluster::Builder;
use crate::support::load::Load;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_wait_gates_a_rolling_restart_under_load() {
    let mut cluster = Builder::new().short_log().bootstrap(3).await;
    let cli = Cli::new(&cluster);
    let load = Load::start(&cluster.addrs(), 2);

    for id in cluster.ids() {
        cluster.node(id).kill();
        load.progress(200).await;
        let missed = cluster.status(cluster.leader().await).await.applied_index;

        let mut gate = cli.start(&["status", "--wait", "1h"]);
        cluster.node(id).start().await;
        assert_eq!(gate.exit_code().await, Some(0));
        assert!(cluster.status(id).await.applied_index >= missed);
    }
    load.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_wait_names_a_hung_voter_and_ignores_a_learner() {
    let mut cluster = Builder::new().bootstrap(3).await;
    cluster.add_node(4).await;
    cluster.add_learner(1, 4).await.ok();
    cluster.node(4).kill();
    let cli = Cli::new(&cluster);
    cli.ok(&["status", "--wait", "1h"]).await;

    let hung = cluster.other_than(cluster.leader().await);
    cluster.node(hung).pause();
    let output = cli.output(&["status", "--wait", "10s", "-o", "json"], b"").await;
    assert_eq!(output.status.code(), Some(5), "{output:?}");
    let overview: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(overview["nodes"].as_array().unwrap().len(), 4);
    let error: Value = serde_json::from_slice(&output.stderr).unwrap();
    let pending = error["error"]["details"]["pending_voters"].as_array().unwrap();
    assert!(pending.iter().any(|voter| voter["id"] == json!(hung)), "{error}");
    assert!(
        error["error"]["message"].as_str().unwrap().contains(&format!("node {hung} is unreachable")),
        "{error}"
    );

    cluster.node(hung).resume();
    cli.ok(&["status", "--wait", "1h"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_wait_outlasts_a_cluster_that_is_down() {
    let mut cluster = Builder::new().bootstrap(1).await;
    let cli = Cli::new(&cluster);
    cluster.node(1).kill();

    // The second command takes long enough for a poll of the first to fail.
    let mut gate = cli.start(&["status", "--wait", "1h", "--timeout", "1s"]);
    assert_eq!(cli.code(&["status", "--wait", "3s"]).await, Some(5));
    cluster.node(1).start().await;
    assert_eq!(gate.exit_code().await, Some(0));
}
