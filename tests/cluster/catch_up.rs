//! Tests how nodes catch up after downtime: by log replication, or by snapshot if the entries they need were
//! purged.

use std::os::unix::fs::MetadataExt as _;

use kvorum_client::NodeRole;
use kvorum_config::{ByteSize, TimeSpan};

use crate::support::cluster::{Builder, TestCluster};
use crate::support::eventually;
use crate::support::load::Load;

/// Writes until every running node has purged its log past `last_log_index`, so that a node at that index
/// needs a snapshot.
async fn write_until_purged_past(cluster: &TestCluster, last_log_index: u64, load: &Load) {
    for id in cluster.ids() {
        if cluster.nodes[&id].is_responsive() {
            eventually("the entries that the stopped node needs are purged", async || {
                load.progress(20).await;
                let purged = cluster.status(id).await.purged_index;
                if purged > Some(last_log_index) { Ok(()) } else { Err(format!("purged up to {purged:?}")) }
            })
            .await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_catches_up_by_log_replication() {
    let mut cluster = Builder::new().bootstrap(3).await;
    let leader = cluster.leader().await;
    let lagging = cluster.other_than(leader);
    cluster.node(lagging).kill();
    let load = Load::start(&[cluster.addr(leader).to_owned()], 4);
    load.progress(200).await;
    cluster.node(lagging).start().await;
    load.progress(50).await;
    let acknowledged = load.stop().await;
    cluster.assert_has_all(&acknowledged).await;
    assert_eq!(cluster.counter(lagging, "snapshots_installed").await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_behind_purged_log_catches_up_by_snapshot_under_load() {
    let mut cluster = Builder::new().short_log().bootstrap(3).await;
    let leader = cluster.leader().await;
    let lagging = cluster.other_than(leader);
    let last_log_index = cluster.status(lagging).await.last_log_index.unwrap();
    cluster.node(lagging).kill();
    let load = Load::start(&[cluster.addr(leader).to_owned()], 4);
    write_until_purged_past(&cluster, last_log_index, &load).await;

    cluster.node(lagging).start().await;
    eventually("a snapshot is installed", async || {
        load.progress(10).await;
        match cluster.counter(lagging, "snapshots_installed").await {
            0 => Err("none yet".to_owned()),
            count => Ok(count),
        }
    })
    .await;
    load.progress(100).await;
    let acknowledged = load.stop().await;
    cluster.assert_has_all(&acknowledged).await;

    // Data from a snapshot is as durable as data from the log.
    cluster.node(lagging).kill();
    cluster.node(lagging).start().await;
    cluster.assert_has_all(&acknowledged).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn learner_joins_by_snapshot_when_log_is_purged() {
    let mut cluster = Builder::new().short_log().bootstrap(1).await;
    let load = Load::start(&cluster.addrs(), 4);
    write_until_purged_past(&cluster, 1, &load).await;
    cluster.add_node(2).await;
    cluster.add_learner(1, 2).await.ok();
    assert!(cluster.counter(2, "snapshots_installed").await > 0);
    load.progress(50).await;
    let acknowledged = load.stop().await;
    cluster.assert_has_all(&acknowledged).await;
    assert_eq!(cluster.status(2).await.role, NodeRole::Learner);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn manual_snapshot_purges_log_and_serves_lagging_node() {
    let mut cluster = Builder::new().bootstrap(3).await;
    let leader = cluster.leader().await;
    let lagging = cluster.other_than(leader);
    cluster.node(lagging).kill();
    let load = Load::start(&[cluster.addr(leader).to_owned()], 4);
    load.progress(100).await;
    let acknowledged = load.stop().await;
    let last = cluster.converge().await.last_log_index;
    let built = cluster.http.call("POST", cluster.addr(leader), "/v1/snapshot", &[], "").await.ok().json();
    assert_eq!(built["log_id"]["index"].as_u64(), last);
    // Check before the restart: entries retained for a lagging node are purged once it has them.
    let is_purged = cluster.status(leader).await.purged_index == last;
    cluster.node(lagging).start().await;
    cluster.assert_has_all(&acknowledged).await;
    if is_purged {
        assert!(cluster.counter(lagging, "snapshots_installed").await > 0);
    }
}

/// Writes 1 MB of incompressible data to `key`.
async fn put_large(cluster: &TestCluster, key: &str) {
    let mut value = vec![0; 1_000_000];
    getrandom::fill(&mut value).unwrap();
    let path = format!("/v1/kv/{key}");
    cluster.http.send("PUT", cluster.addr(1), &path, &[], value).await.unwrap().ok();
}

/// The transfer would take minutes, and the log must not grow for that long.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn log_is_purged_during_slow_snapshot_transfer() {
    let slow = |options: &mut kvorum_config::Options| {
        options.snapshot_rate_bytes_per_second = Some(ByteSize(64 << 10));
        options.snapshot_log_bytes = Some(ByteSize(1 << 20));
        options.raft_log_bytes_to_keep = Some(ByteSize(0));
        options.raft_log_entries_to_keep = Some(0);
        options.learner_catch_up_timeout = Some(TimeSpan::from_secs(600));
    };
    let mut cluster = Builder::new().options(slow).bootstrap(1).await;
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
    let mut joined_at = None;
    let purging = eventually("the log is purged past the learner's join index", async || {
        if joined_at.is_none() && cluster.members(1).await.members.len() == 2 {
            joined_at = cluster.status(1).await.last_log_index;
        }
        put_large(&cluster, "again").await;
        let purged = cluster.status(1).await.purged_index;
        let is_purged = joined_at.is_some() && purged > joined_at;
        if is_purged {
            Ok(())
        } else {
            Err(format!("purged up to {purged:?}, node 2 joined at {joined_at:?}"))
        }
    });
    tokio::select! {
        added = cluster.add_learner(1, 2) => panic!("the learner caught up unexpectedly: {}", added.text()),
        () = purging => {}
    }
    assert_eq!(cluster.counter(2, "snapshots_installed").await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interrupted_transfer_reuses_the_intact_files_after_both_nodes_restart() {
    let slow = |options: &mut kvorum_config::Options| {
        options.snapshot_rate_bytes_per_second = Some(ByteSize(256 << 10));
        options.learner_catch_up_timeout = Some(TimeSpan::from_secs(600));
        options.disk_reserve_bytes = Some(ByteSize(0));
    };
    let mut cluster = Builder::new().options(slow).bootstrap(1).await;
    // The first two values have a file each, and the others would take two minutes.
    for nth in 0..32 {
        put_large(&cluster, &format!("large-{nth}")).await;
        if [0, 1, 31].contains(&nth) {
            cluster.http.call("POST", cluster.addr(1), "/v1/snapshot", &[], "").await.ok();
        }
    }
    cluster.add_node(2).await;
    let partial = cluster.node(2).data_dir().join("snapshots/partial");
    let two_values = eventually("two values have arrived", async || {
        let kept = std::fs::read_dir(&partial).into_iter().flatten().map(|entry| entry.unwrap().path());
        let blobs: Vec<_> = kept.filter(|path| path.extension().is_some_and(|end| end == "blob")).collect();
        if blobs.len() >= 2 { Ok(blobs) } else { Err(format!("{blobs:?}")) }
    });
    let blobs = tokio::select! {
        added = cluster.add_learner(1, 2) => panic!("the learner caught up unexpectedly: {}", added.text()),
        blobs = two_values => blobs,
    };
    cluster.node(2).kill();
    cluster.node(1).kill();

    let mut corrupted = std::fs::read(&blobs[0]).unwrap();
    corrupted[1_000] ^= 1;
    std::fs::write(&blobs[0], corrupted).unwrap();
    let [corrupt, intact] = [&blobs[0], &blobs[1]].map(|path| std::fs::File::open(path).unwrap());
    cluster.node(1).options_mut().snapshot_rate_bytes_per_second = Some(ByteSize(0));
    cluster.node(2).start().await;
    cluster.node(1).start().await;
    cluster.converge().await;

    assert_eq!(corrupt.metadata().unwrap().nlink(), 0);
    assert!(intact.metadata().unwrap().nlink() > 0, "the intact file was sent again");
    assert!(!partial.exists());
}
