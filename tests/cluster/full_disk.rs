//! Tests full disks: which requests keep working, which are rejected, and how the cluster recovers.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::future::join_all;
use kvorum_config::{ByteSize, Options, TimeSpan};
use kvorum_core::NodeId;
use serde_json::json;

use crate::docs::Operator;
use crate::support::cluster::{Builder, TestCluster};
use crate::support::disk::SmallDisk;
use crate::support::eventually;
use crate::support::http::TestResponse;
use crate::support::load::noise;
use crate::support::node::copy_dir;

const MIB: u64 = 1 << 20;
/// Number of concurrent writers.
const CLIENTS: u64 = 4;
/// Keys deleted per compaction. Their total size is below the disk reserve.
const DELETE_BATCH: u64 = 5;

/// Returns whether small disks can be mounted here, and reports the test as skipped if not.
fn can_mount() -> bool {
    let dir = tempfile::tempdir().unwrap();
    match SmallDisk::mount(&dir.path().join("disk"), MIB) {
        Ok(_) => true,
        Err(reason) => {
            kvorum_test_support::skip(&format!("it needs the right to mount: {reason}"));
            false
        }
    }
}

async fn put(cluster: &TestCluster, number: u64) -> TestResponse {
    let ids = cluster.ids();
    let via = ids[usize::try_from(number).unwrap() % ids.len()];
    let path = format!("/v1/kv/large-{number:06}");
    cluster.http.call("PUT", cluster.addr(via), &path, &[], noise(number)).await
}

async fn wait_until_puts_succeed(cluster: &TestCluster, via: NodeId) {
    eventually("puts are accepted again", async || {
        let response = cluster.put_once(via, "small", "x").await;
        if response.status < 300 { Ok(()) } else { Err(response.text()) }
    })
    .await;
}

/// Puts new keys until they are persistently rejected for lack of space, since a RocksDB compaction may free
/// enough for a few more. Returns the number of keys attempted.
async fn fill(cluster: &TestCluster) -> u64 {
    let next = AtomicU64::new(0);
    let client = async || {
        let mut rejections = 0;
        while rejections < 8 {
            let response = put(cluster, next.fetch_add(1, Ordering::Relaxed)).await;
            match response.status {
                200..300 => rejections = 0,
                507 => {
                    rejections += 1;
                    tokio::time::sleep(Duration::from_secs(1)).await;
                }
                status => panic!("{status}: {}", response.text()),
            }
        }
    };
    join_all((0..CLIENTS).map(|_| client())).await;
    next.into_inner()
}

/// Deletes keys and compacts in batches until the alarm clears. The first keys are deleted by the manual's
/// procedure.
async fn free_space(cluster: &mut TestCluster, keys: u64) {
    let node = cluster.ids()[0];
    let mut operator = Operator::new();
    operator.substitute("logs/2029-01/", "large-00000");
    operator.follow("full-disk", cluster, node).await;
    for first in (0..keys).step_by(usize::try_from(DELETE_BATCH).unwrap()) {
        for number in first..(first + DELETE_BATCH).min(keys) {
            eventually("a key is deleted", async || {
                let path = format!("/v1/kv/large-{number:06}");
                let response = cluster.http.call("DELETE", cluster.addr(node), &path, &[], "").await;
                if response.status == 507 { Err(response.text()) } else { Ok(()) }
            })
            .await;
        }
        let revision = cluster.status(node).await.revision;
        let body = json!({ "revision": revision });
        let response = cluster.http.post(cluster.addr(node), "/v1/compact", &body).await;
        // Rejected puts created no keys, so the revision may already be compacted.
        assert!(matches!(response.status, 200 | 410), "{}", response.text());
    }
    eventually("the alarm clears automatically", async || {
        let status = cluster.status(node).await;
        if status.alarms.is_empty() { Ok(()) } else { Err(format!("{status:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_disk_rejects_puts_until_delete_and_compaction_free_space() {
    if !can_mount() {
        return;
    }
    let mut cluster = Builder::new().disk_size(128 * MIB).bootstrap(3).await;
    let keys = fill(&cluster).await;
    assert!(keys > 50, "most of the disk should be usable, but only {keys} keys fit");

    // All nodes stay up, report the alarm, and reject puts.
    for id in cluster.ids() {
        let status = cluster.status(id).await;
        assert!(status.alarms.iter().all(|alarm| alarm.alarm == "NOSPACE"), "{status:?}");
        assert!(status.disk_free_bytes > 0 && status.disk_reserve_bytes == 16 * MIB, "{status:?}");
        let rejected = cluster.put_once(id, "small", "x").await;
        rejected.error(507, "no_space");
        cluster.http.get(cluster.addr(id), "/v1/kv/large-000000").await.ok();
    }

    // A killed node restarts even if another program has taken the remaining space.
    let killed = cluster.ids()[2];
    cluster.node(killed).kill();
    cluster.disks[&killed].fill();
    cluster.node(killed).start().await;
    cluster.disks[&killed].remove_filler();
    cluster.converge().await;

    free_space(&mut cluster, keys).await;
    for id in cluster.ids() {
        cluster.put(id, "small", "x").await.ok();
    }
    cluster.converge().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn disk_that_another_program_fills_rejects_writes_only_if_the_quorum_needs_it() {
    if !can_mount() {
        return;
    }
    let transfers = |options: &mut Options| options.auto_leader_transfer = None;
    let mut cluster = Builder::new().options(transfers).disk_size(128 * MIB).bootstrap(3).await;
    let short = cluster.leader().await;
    cluster.disks[&short].leave_free(3 * MIB);
    let leader = eventually("another voter leads", async || {
        Some(cluster.leader().await).filter(|leader| *leader != short).ok_or("it still leads".to_owned())
    })
    .await;
    for id in cluster.ids() {
        cluster.put(id, "small", "x").await.ok();
    }
    let advice = cluster.members(leader).await.advice;
    assert!(advice.iter().any(|it| it.node_id == Some(short) && it.code == "low_disk"), "{advice:?}");

    let spare = cluster.ids().into_iter().find(|id| ![short, leader].contains(id)).unwrap();
    cluster.node(spare).kill();
    eventually("puts are rejected", async || {
        let response = cluster.put_once(leader, "small", "x").await;
        if response.status == 507 { Ok(()) } else { Err(response.text()) }
    })
    .await;
    cluster.node(spare).start().await;
    wait_until_puts_succeed(&cluster, leader).await;

    // These do not fit on its disk.
    for number in 0..10 {
        cluster.http.call("PUT", cluster.addr(leader), "/v1/kv/large", &[], noise(number)).await.ok();
    }
    assert_eq!(cluster.node(short).wait_for_exit().await, Some(1));
    cluster.disks[&short].remove_filler();
    cluster.node(short).start().await;
    cluster.converge().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn smallest_disk_raises_the_alarm_before_the_store_fills_it() {
    if !can_mount() {
        return;
    }
    let mut cluster = Builder::new().disk_size(256 * MIB).bootstrap(3).await;
    let follower = cluster.other_than(cluster.leader().await);
    cluster.disks[&follower].leave_free(192 * MIB);
    fill(&cluster).await;
    let alarms = cluster.converge().await.alarms;
    assert_eq!(alarms.iter().map(|alarm| alarm.member_id).collect::<Vec<_>>(), [follower]);
    assert!(cluster.node(follower).is_running());
}

/// Overwrites one key with `count` values of 1 MB, and restarts a follower with revision times by which these are older
/// than 24 hours. Returns that follower and the revision that was current 24 hours ago.
async fn write_old_history(cluster: &mut TestCluster, count: u64, quota: u64) -> (NodeId, i64) {
    let leader = cluster.leader().await;
    for number in 0..count {
        overwrite(cluster, leader, number).await.ok();
    }
    let old = cluster.converge().await.revision;
    cluster.put(leader, "small", "x").await.ok();
    cluster.converge().await;

    let follower = cluster.other_than(leader);
    let path = cluster.node(follower).data_dir().join("revision-times");
    eventually("a time is recorded", async || path.metadata().map_err(|error| error.to_string())).await;
    cluster.node(follower).terminate().await;
    let mut file = std::fs::read(&path).unwrap();
    file.truncate(16);
    let now_ms = i64::try_from(std::time::UNIX_EPOCH.elapsed().unwrap().as_millis()).unwrap();
    for (hours_ago, revision) in [(25, old), (23, old + 1)] {
        let sample = [now_ms - hours_ago * 3_600_000, revision, 0, 0].map(i64::to_le_bytes).concat();
        file.extend(&sample);
        file.extend(crc32c::crc32c(&sample).to_le_bytes());
    }
    std::fs::write(&path, file).unwrap();
    cluster.node(follower).options_mut().quota_bytes = Some(ByteSize(quota));
    cluster.node(follower).start().await;
    (follower, old)
}

async fn overwrite(cluster: &TestCluster, via: NodeId, number: u64) -> TestResponse {
    cluster.http.call("PUT", cluster.addr(via), "/v1/kv/large", &[], noise(number)).await
}

async fn check_compacted(cluster: &TestCluster, id: NodeId, revision: i64) -> Result<(), String> {
    let compacted = cluster.status(id).await.compacted_revision;
    assert!(compacted <= revision, "history within 24 hours is compacted, up to {compacted}");
    if compacted == revision { Ok(()) } else { Err(format!("compacted up to {compacted}")) }
}

/// Leaves time for a compaction that must not happen: members learn of each other's disks and settings every 5 s.
async fn assert_no_compaction(cluster: &TestCluster, old: i64) {
    tokio::time::sleep(Duration::from_secs(8)).await;
    assert!(cluster.converge().await.compacted_revision < old);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_history_is_compacted_before_it_exceeds_the_quota_of_a_follower() {
    let mut cluster = Builder::new().bootstrap(3).await;
    let (follower, old) = write_old_history(&mut cluster, 5, 8 * MIB).await;
    assert_no_compaction(&cluster, old).await;

    for number in 0..2 {
        overwrite(&cluster, follower, number).await.ok();
    }
    eventually("old history is compacted", async || check_compacted(&cluster, follower, old).await).await;
    assert!(!cluster.node(follower).log().contains("no_space"));

    // Younger history stays, even if it stops writes.
    eventually("puts are rejected", async || {
        let response = overwrite(&cluster, follower, 0).await;
        if response.status == 507 { Ok(()) } else { Err(response.text()) }
    })
    .await;
    assert_eq!(cluster.converge().await.compacted_revision, old);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_history_is_compacted_under_an_alarm_unless_the_leader_has_an_explicit_retention() {
    let keep_all = |options: &mut Options| options.auto_compaction_retention = Some("0".to_owned().into());
    let mut cluster = Builder::new().options(keep_all).bootstrap(3).await;
    for id in cluster.ids() {
        // This applies from the node's next start.
        cluster.node(id).options_mut().auto_compaction_retention = None;
    }
    let leader = cluster.leader().await;
    let (follower, old) = write_old_history(&mut cluster, 6, 4 * MIB).await;
    eventually("the alarm is raised", async || {
        let status = cluster.status(leader).await;
        if status.alarms.is_empty() { Err(format!("{status:?}")) } else { Ok(()) }
    })
    .await;
    assert_no_compaction(&cluster, old).await;

    for id in cluster.ids().into_iter().filter(|id| *id != follower) {
        cluster.node(id).terminate().await;
        cluster.node(id).start().await;
        cluster.converge().await;
    }
    eventually("old history is compacted", async || check_compacted(&cluster, follower, old).await).await;
    wait_until_puts_succeed(&cluster, follower).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_history_is_compacted_when_the_store_fills_the_rest_of_a_shared_disk() {
    if !can_mount() {
        return;
    }
    let mut cluster = Builder::new().disk_size(256 * MIB).bootstrap(3).await;
    for id in cluster.ids() {
        cluster.disks[&id].leave_free(110 * MIB);
    }
    let (follower, old) = write_old_history(&mut cluster, 5, 0).await;
    eventually("old history is compacted", async || {
        let response = overwrite(&cluster, follower, 0).await;
        assert!(matches!(response.status, 200..300 | 507), "{}", response.text());
        check_compacted(&cluster, follower, old).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_history_is_compacted_only_for_a_disk_that_the_store_fills() {
    if !can_mount() {
        return;
    }
    let mut cluster = Builder::new().disk_size(128 * MIB).bootstrap(3).await;
    let (follower, old) = write_old_history(&mut cluster, 10, 0).await;
    // The reserve is 16 MiB.
    cluster.disks[&follower].leave_free(20 * MIB);
    assert_no_compaction(&cluster, old).await;
    cluster.disks[&follower].remove_filler();

    // The smallest disk is that of a member that does not know how old the history is.
    let smallest = cluster.other_than(follower);
    cluster.disks[&smallest].leave_free(72 * MIB);
    eventually("old history is compacted", async || {
        let response = overwrite(&cluster, follower, 0).await;
        assert!(matches!(response.status, 200..300 | 507), "{}", response.text());
        check_compacted(&cluster, follower, old).await
    })
    .await;
}

/// Unlike large values, small ones are copied into the history, so deleting these takes more than the free space.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deletion_that_does_not_fit_on_a_follower_is_rejected_and_the_runbook_frees_its_disk() {
    if !can_mount() {
        return;
    }
    let mut cluster = Builder::new()
        .without_election_timeouts()
        .options(|options| {
            options.max_txn_ops = Some(1_000);
        })
        .disk_size(256 * MIB)
        .bootstrap(3)
        .await;
    let leader = cluster.leader().await;
    let follower = cluster.ids().into_iter().find(|id| *id != leader).unwrap();
    for batch in 0..45 {
        let values = noise(batch);
        let put = |(number, value)| json!({"put": {"key": format!("logs/2029-01/{batch}/{number}"), "value": STANDARD.encode(value)}});
        let puts: Vec<_> = values.chunks(675).take(1_000).enumerate().map(put).collect();
        cluster.http.post(cluster.addr(leader), "/v1/txn", &json!({ "then": puts })).await.ok();
    }
    let revision = cluster.converge().await.revision;
    // The reserve is 32 MiB. The node may still be removing files.
    eventually("the follower has told the leader that its disk is full", async || {
        cluster.disks[&follower].leave_free(30 * MIB);
        let log = cluster.node(follower).log();
        if log.contains("short of disk space") { Ok(()) } else { Err(log) }
    })
    .await;

    let delete = json!({"then": [{"delete": {"prefix": "logs/"}}]});
    let rejected = cluster.http.post(cluster.addr(leader), "/v1/txn", &delete).await;
    rejected.error(507, "insufficient_space");
    assert!(rejected.text().contains("--chunked"), "{}", rejected.text());
    assert_eq!(rejected.json()["error"]["details"]["member"], follower);
    assert_eq!(cluster.converge().await.revision, revision);

    Operator::new().follow("full-disk", &mut cluster, leader).await;
    assert_eq!(
        cluster.http.post(cluster.addr(leader), "/v1/txn", &delete).await.ok().json()["results"][0]["delete"]
            ["deleted"],
        0
    );
    wait_until_puts_succeed(&cluster, follower).await;
    cluster.converge().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn separate_log_disk_outlasts_an_archive_outage_and_has_an_alarm_and_a_ballast() {
    if !can_mount() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let [archive, wal] = ["archive", "wal"].map(|name| dir.path().join(name));
    let [archive_disk, log_disk] = [&archive, &wal].map(|path| SmallDisk::mount(path, 64 * MIB).unwrap());
    let archived = |options: &mut Options| {
        options.archive_url = Some(archive.to_str().unwrap().to_owned());
        options.archive_interval = Some(TimeSpan::from_secs(1));
    };
    let mut cluster = Builder::new().options(archived).bootstrap(1).await;
    cluster.node(1).terminate().await;
    let log = cluster.node(1).data_dir().join("log");
    copy_dir(&log, &wal.join("log"));
    std::fs::remove_dir_all(&log).and_then(|()| std::os::unix::fs::symlink(wal.join("log"), &log)).unwrap();
    cluster.node(1).start().await;
    eventually("a segment is archived", async || {
        cluster.put(1, "small", "x").await.ok();
        let segments = cluster.counter(1, "backup_segments").await;
        if segments > 0 { Ok(()) } else { Err("nothing is archived".to_owned()) }
    })
    .await;

    archive_disk.fill();
    for number in 0..100 {
        // A burst can outrun the purge, and then raises the alarm for a moment.
        eventually("a put succeeds", async || {
            let response = put(&cluster, number).await;
            if response.status < 300 { Ok(()) } else { Err(response.text()) }
        })
        .await;
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert!(cluster.node(1).log().contains("log_retention_exceeded"));

    eventually("the alarm is raised", async || {
        log_disk.leave_free(7 * MIB);
        let status = cluster.status(1).await;
        if status.alarms.is_empty() { Err(format!("{status:?}")) } else { Ok(()) }
    })
    .await;
    cluster.node(1).kill();
    log_disk.fill();
    cluster.node(1).start().await;
    log_disk.remove_filler();
    wait_until_puts_succeed(&cluster, 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn log_is_purged_by_size_with_few_large_entries() {
    let small_log = |options: &mut Options| {
        options.snapshot_log_bytes = Some(ByteSize(4 * MIB));
        options.raft_log_bytes_to_keep = Some(ByteSize(MIB));
    };
    let cluster = Builder::new().options(small_log).bootstrap(1).await;
    for number in 0..20 {
        put(&cluster, number).await.ok();
    }
    eventually("the log is purged", async || match cluster.status(1).await.purged_index {
        Some(purged) if purged > 10 => Ok(()),
        purged => Err(format!("purged up to {purged:?}")),
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn log_is_purged_early_while_space_is_short_except_for_an_absent_follower() {
    if !can_mount() {
        return;
    }
    // On this disk, the usual limits are 16 MiB of log after the snapshot, and 8 MiB before it.
    let transfers = |options: &mut Options| options.auto_leader_transfer = None;
    let mut cluster = Builder::new().options(transfers).disk_size(256 * MIB).bootstrap(3).await;
    let leader = cluster.leader().await;
    let absent = cluster.ids().into_iter().find(|id| *id != leader).unwrap();
    cluster.put(leader, "small", "x").await.ok();
    cluster.converge().await;

    cluster.node(absent).kill();
    for number in 0..5 {
        cluster.http.call("PUT", cluster.addr(leader), "/v1/kv/large", &[], noise(number)).await.ok();
    }
    // This is above the reserve of 32 MiB, but too little to clear an alarm.
    cluster.disks[&leader].leave_free(42 * MIB);
    let alarm = json!({ "action": "ACTIVATE", "alarm": "NOSPACE", "memberID": "99" });
    cluster.http.post(cluster.addr(leader), "/v3/maintenance/alarm", &alarm).await.ok();
    eventually("a snapshot is built", async || match cluster.counter(leader, "snapshots_built").await {
        0 => Err("there is none".to_owned()),
        _ => Ok(()),
    })
    .await;
    let applied = cluster.status(leader).await.applied_index.unwrap();
    // Leave time for a purge that must not happen, even if the member is away for as long as a reboot takes.
    tokio::time::sleep(Duration::from_secs(35)).await;

    cluster.node(absent).start().await;
    cluster.converge().await;
    assert_eq!(cluster.counter(absent, "snapshots_installed").await, 0);
    eventually("the log is purged", async || match cluster.status(leader).await.purged_index {
        Some(purged) if purged + 5 > applied => Ok(()),
        purged => Err(format!("purged up to {purged:?} of {applied}")),
    })
    .await;
    assert!(cluster.counter(leader, "snapshots_built").await <= 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_says_what_to_do_if_a_snapshot_does_not_fit() {
    if !can_mount() {
        return;
    }
    let mut cluster = Builder::new().disk_size(256 * MIB).bootstrap(3).await;
    let leader = cluster.leader().await;
    let absent = cluster.ids().into_iter().find(|id| *id != leader).unwrap();
    cluster.converge().await;
    cluster.node(absent).kill();
    for number in 0..60 {
        let path = format!("/v1/kv/large/{number}");
        cluster.http.call("PUT", cluster.addr(leader), &path, &[], noise(number)).await.ok();
    }
    eventually("the log is purged", async || {
        cluster.http.post(cluster.addr(leader), "/v1/snapshot", &json!({})).await.ok();
        let status = cluster.status(leader).await;
        if status.purged_index == status.snapshot_index { Ok(()) } else { Err(format!("{status:?}")) }
    })
    .await;

    cluster.disks[&absent].leave_free(50 * MIB);
    cluster.node(absent).start().await;
    eventually("the member says why it is not ready", async || {
        let reason = cluster.status(absent).await.not_ready_reason.unwrap_or_default();
        let has_advice = reason.contains("does not fit") && reason.contains("empty data directory");
        if has_advice { Ok(()) } else { Err(reason) }
    })
    .await;

    cluster.disks[&absent].remove_filler();
    cluster.converge().await;
}
