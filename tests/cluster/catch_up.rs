//! Nodes that were away come back: by the log, or by a snapshot when the log that
//! they need is gone.

use kvorum::config::{ByteSize, Millis};

use crate::support::cluster::{Builder, TestCluster};
use crate::support::eventually;
use crate::support::load::Load;

/// Writes until `id`, which is down, needs a snapshot to come back.
async fn write_until_purged_for(cluster: &TestCluster, last_log_index: u64, load: &Load) {
    for id in cluster.ids() {
        if cluster.nodes[&id].is_responsive() {
            eventually("the log that the absent node needs is purged", async || {
                load.progress(20).await;
                let purged = cluster.status(id).await.purged_index;
                if purged > Some(last_log_index) { Ok(()) } else { Err(format!("purged up to {purged:?}")) }
            })
            .await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_that_missed_a_little_catches_up_by_the_log() {
    let mut cluster = Builder::new().form(3).await;
    let leader = cluster.leader().await;
    let away = cluster.other_than(leader);
    cluster.node(away).kill();
    let load = Load::start(&[cluster.addr(leader).to_owned()], 4);
    load.progress(200).await;
    cluster.node(away).start().await;
    load.progress(50).await;
    let acknowledged = load.stop().await;
    cluster.assert_has_all(&acknowledged).await;
    assert_eq!(cluster.counter(away, "snapshots_installed").await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_that_missed_too_much_comes_back_by_snapshot_while_writes_go_on() {
    let mut cluster = Builder::new().short_log().form(3).await;
    let leader = cluster.leader().await;
    let away = cluster.other_than(leader);
    let last_log_index = cluster.status(away).await.last_log_index.unwrap();
    cluster.node(away).kill();
    let load = Load::start(&[cluster.addr(leader).to_owned()], 4);
    write_until_purged_for(&cluster, last_log_index, &load).await;

    cluster.node(away).start().await;
    eventually("a snapshot is installed", async || {
        load.progress(10).await;
        match cluster.counter(away, "snapshots_installed").await {
            0 => Err("none yet".to_owned()),
            count => Ok(count),
        }
    })
    .await;
    load.progress(100).await;
    let acknowledged = load.stop().await;
    cluster.assert_has_all(&acknowledged).await;

    // Data that came by snapshot is as durable as data that came by the log.
    cluster.node(away).kill();
    cluster.node(away).start().await;
    cluster.assert_has_all(&acknowledged).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_of_a_cluster_with_a_purged_log_comes_by_snapshot() {
    let mut cluster = Builder::new().short_log().form(1).await;
    let load = Load::start(&cluster.addrs(), 4);
    write_until_purged_for(&cluster, 1, &load).await;
    cluster.add_node(2).await;
    cluster.add_learner(1, 2).await.ok();
    assert!(cluster.counter(2, "snapshots_installed").await > 0);
    load.progress(50).await;
    let acknowledged = load.stop().await;
    cluster.assert_has_all(&acknowledged).await;
    assert_eq!(cluster.status(2).await.role, "learner");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_on_demand_purges_the_log_and_serves_a_node_that_was_away() {
    let mut cluster = Builder::new().form(3).await;
    let leader = cluster.leader().await;
    let away = cluster.other_than(leader);
    cluster.node(away).kill();
    let load = Load::start(&[cluster.addr(leader).to_owned()], 4);
    load.progress(100).await;
    let acknowledged = load.stop().await;
    let last = cluster.settle().await.last_log_index;
    let built = cluster.http.call("POST", cluster.addr(leader), "/v1/snapshot", &[], "").await.ok().json();
    assert_eq!(built["log_id"]["index"].as_u64(), last);
    // Before it is back: what is held for a node on its way goes once that has it.
    let is_purged = cluster.status(leader).await.purged_index == last;
    cluster.node(away).start().await;
    cluster.assert_has_all(&acknowledged).await;
    if is_purged {
        assert!(cluster.counter(away, "snapshots_installed").await > 0);
    }
}

/// Sets `key` to a megabyte that can't be compressed.
async fn put_large(cluster: &TestCluster, key: &str) {
    let mut value = vec![0; 1_000_000];
    getrandom::fill(&mut value).unwrap();
    let path = format!("/v1/kv/{key}");
    cluster.http.send("PUT", cluster.addr(1), &path, &[], value).await.unwrap().ok();
}

/// To send all of it would take some minutes, and the log must not grow for as long.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_log_is_shortened_while_a_node_is_slowly_sent_a_snapshot() {
    let slow = |options: &mut kvorum::config::Options| {
        options.snapshot_rate_bytes_per_second = Some(ByteSize(64 << 10));
        options.snapshot_log_bytes = Some(ByteSize(1 << 20));
        options.raft_log_bytes_to_keep = Some(ByteSize(0));
        options.raft_log_entries_to_keep = Some(0);
        options.learner_catch_up_timeout_ms = Some(Millis(600_000));
    };
    let mut cluster = Builder::new().options(slow).form(1).await;
    for nth in 0..12 {
        put_large(&cluster, &format!("large-{nth}")).await;
    }
    let last = cluster.status(1).await.last_log_index;
    eventually("a new node needs a snapshot", async || {
        let purged = cluster.status(1).await.purged_index;
        if purged >= last { Ok(()) } else { Err(format!("purged up to {purged:?}")) }
    })
    .await;
    cluster.add_node(2).await;
    let mut came = None;
    let go_on = eventually("the log is purged behind what follows", async || {
        if came.is_none() && cluster.members(1).await.members.len() == 2 {
            came = cluster.status(1).await.last_log_index;
        }
        put_large(&cluster, "again").await;
        let purged = cluster.status(1).await.purged_index;
        let is_behind = came.is_some() && purged > came;
        if is_behind { Ok(()) } else { Err(format!("purged up to {purged:?}, and node 2 came at {came:?}")) }
    });
    tokio::select! {
        added = cluster.add_learner(1, 2) => panic!("it has caught up: {}", added.text()),
        () = go_on => {}
    }
    assert_eq!(cluster.counter(2, "snapshots_installed").await, 0);
}
