//! Disks that are filled: what goes on, what is refused, and how it ends.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use kvorum::config::{ByteSize, Millis, Options};
use serde_json::json;

use crate::docs::Operator;
use crate::support::cluster::{Builder, TestCluster};
use crate::support::disk::SmallDisk;
use crate::support::eventually;
use crate::support::http::Answer;
use crate::support::load::noise;

const MIB: u64 = 1 << 20;
/// Clients that write at once.
const CLIENTS: u64 = 4;
/// Keys that are deleted before the next compaction: fewer bytes than the reserve.
const PORTION: u64 = 5;

/// Says why if no small disks can be made here.
fn can_mount() -> bool {
    let dir = tempfile::tempdir().unwrap();
    match SmallDisk::mount(&dir.path().join("disk"), MIB) {
        Ok(_) => true,
        Err(reason) => {
            eprintln!("skipped: this test mounts small disks, which takes root on Linux: {reason}");
            false
        }
    }
}

async fn put(cluster: &TestCluster, number: u64) -> Answer {
    let ids = cluster.ids();
    let through = ids[usize::try_from(number).unwrap() % ids.len()];
    let path = format!("/v1/kv/large-{number:06}");
    cluster.http.call("PUT", cluster.addr(through), &path, &[], noise(number)).await
}

/// Puts new keys until they are refused for lack of room, and stay refused: what merging
/// files gives back may be enough for some more. Gives the number of keys.
async fn fill(cluster: &TestCluster) -> u64 {
    let next = AtomicU64::new(0);
    let client = async || {
        let mut refusals = 0;
        while refusals < 8 {
            let answer = put(cluster, next.fetch_add(1, Ordering::Relaxed)).await;
            match answer.status {
                200..300 => refusals = 0,
                507 => {
                    refusals += 1;
                    tokio::time::sleep(Duration::from_secs(1)).await;
                }
                status => panic!("{status}: {}", answer.text()),
            }
        }
    };
    join_all((0..CLIENTS).map(|_| client())).await;
    next.into_inner()
}

/// Deletes keys and compacts, a portion at a time, until there is room again: the first ones as the manual
/// has it.
async fn make_room(cluster: &mut TestCluster, keys: u64) {
    let node = cluster.ids()[0];
    let mut operator = Operator::new();
    operator.read_as("logs/2029-01/", "large-00000");
    // Nobody else writes.
    operator.read_as("48212", &(cluster.settle().await.revision + 1).to_string());
    operator.follow("full-disk", cluster, node).await;
    for first in (0..keys).step_by(usize::try_from(PORTION).unwrap()) {
        for number in first..(first + PORTION).min(keys) {
            eventually("a key is deleted", async || {
                let path = format!("/v1/kv/large-{number:06}");
                let answer = cluster.http.call("DELETE", cluster.addr(node), &path, &[], "").await;
                if answer.status == 507 { Err(answer.text()) } else { Ok(()) }
            })
            .await;
        }
        let revision = cluster.status(node).await.revision;
        let body = json!({ "revision": revision });
        let answer = cluster.http.post(cluster.addr(node), "/v1/compact", &body).await;
        // Numbers that were refused have no keys, so that there may be nothing new.
        assert!(matches!(answer.status, 200 | 410), "{}", answer.text());
    }
    eventually("the alarm ends by itself", async || {
        let status = cluster.status(node).await;
        if status.alarms.is_empty() { Ok(()) } else { Err(format!("{status:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_disks_refuse_puts_until_deletes_and_compaction_have_made_room() {
    if !can_mount() {
        return;
    }
    let slowly = |options: &mut Options| options.request_timeout_ms = Some(Millis(25_000));
    let mut cluster = Builder::new().options(slowly).disks_of(128 * MIB).form(3).await;
    let keys = fill(&cluster).await;
    assert!(keys > 50, "most of the disk can be used, not {keys} keys");

    // All live, know why, and refuse alike.
    for id in cluster.ids() {
        let status = cluster.status(id).await;
        assert!(status.alarms.iter().all(|alarm| alarm.alarm == "NOSPACE"), "{status:?}");
        assert!(status.disk_free_bytes > 0 && status.disk_reserve_bytes == 16 * MIB, "{status:?}");
        let refused = cluster.put(id, "small", "x").await;
        refused.error(507, "no_space");
        cluster.http.get(cluster.addr(id), "/v1/kv/large-000000").await.ok();
    }

    // One that is killed there starts again, even if another program has taken the rest.
    let killed = cluster.ids()[2];
    cluster.node(killed).kill();
    cluster.disks[&killed].fill();
    cluster.node(killed).start().await;
    cluster.disks[&killed].empty();
    cluster.settle().await;

    make_room(&mut cluster, keys).await;
    for id in cluster.ids() {
        cluster.put(id, "small", "x").await.ok();
    }
    cluster.settle().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_few_large_entries_are_purged_from_the_log_as_many_small_ones_are() {
    let short = |options: &mut Options| {
        options.snapshot_log_bytes = Some(ByteSize(4 * MIB));
        options.raft_log_bytes_to_keep = Some(ByteSize(MIB));
    };
    let cluster = Builder::new().options(short).form(1).await;
    for number in 0..20 {
        put(&cluster, number).await.ok();
    }
    eventually("the log is cut", async || match cluster.status(1).await.purged_index {
        Some(purged) if purged > 10 => Ok(()),
        purged => Err(format!("purged up to {purged:?}")),
    })
    .await;
}
