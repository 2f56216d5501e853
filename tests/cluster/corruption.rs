//! Tests data corruption: nodes detect and repair it themselves without discarding intact data, while the
//! cluster stays available.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use kvorum::service::Status;
use kvorum_config::{Options, TimeSpan};
use kvorum_core::NodeId;
use kvorum_mvcc::{EngineOptions, Store};
use kvorum_rocksdb_manifest::{CURRENT, data_files, manifest_name};
use serde_json::json;

use crate::cli::Cli;
use crate::replace::wait_for_log;
use crate::support::cluster::{Builder, TestCluster};
use crate::support::eventually;
use crate::support::load::{Acknowledged, Load};

/// Returns a builder for nodes with frequent hash checks and scrubs.
fn frequent_checks() -> Builder {
    Builder::new().options(|options: &mut Options| {
        options.corrupt_check_interval = Some(TimeSpan::from_millis(200));
        options.scrub_interval = Some(TimeSpan::from_secs(1));
    })
}

/// Stops `node`, applies `corrupt` to its state directory, restarts it and waits for the repair, while
/// writing through the other nodes. `writer` must be a writer ID that no other load uses.
async fn corrupt_and_repair(
    cluster: &mut TestCluster,
    node: NodeId,
    writer: usize,
    corrupt: impl FnOnce(&Path),
) {
    let others: Vec<_> = cluster.ids().into_iter().filter(|id| *id != node).collect();
    let others: Vec<_> = others.into_iter().map(|id| cluster.addr(id).to_owned()).collect();
    assert_eq!(cluster.node(node).terminate().await.0, Some(0));
    corrupt(&state_dir(&cluster.nodes[&node].data_dir()));

    let load = Load::start_with(&cluster.http, &others, writer..writer + 1);
    load.progress(20).await;
    cluster.node(node).start().await;
    wait_until_repaired(cluster, node).await;
    load.progress(20).await;
    let acknowledged = load.stop().await;
    cluster.assert_has_all(&acknowledged).await;
    let log = cluster.nodes[&node].log();
    assert!(log.contains("this node's data is corrupt"), "the corruption is logged");
    assert!(
        cluster.nodes[&node].data_dir().join("corrupt/state").exists(),
        "the corrupt state is kept, since there is disk space"
    );
}

/// Waits until `node` has repaired its data and is ready again.
async fn wait_until_repaired(cluster: &TestCluster, node: NodeId) {
    let http = cluster.http.with_timeout(Duration::from_secs(5));
    eventually("the node is repaired", async || {
        let response = http.send("GET", cluster.addr(node), "/v1/status", &[], "").await;
        let response = response.map_err(|error| error.to_string())?;
        let status: Status = serde_json::from_slice(&response.body).map_err(|error| error.to_string())?;
        if status.last_repair_ms.is_some() && status.ready { Ok(()) } else { Err(format!("{status:?}")) }
    })
    .await;
}

/// Returns the current state directory of a stopped node.
fn state_dir(data: &Path) -> PathBuf {
    let state = data.join("state");
    let current = fs::read_to_string(state.join("CURRENT")).unwrap();
    state.join(current.trim())
}

/// Stops `node` and corrupts an SST file shared with its snapshot. The log before the snapshot is purged, so
/// local repair is impossible.
async fn corrupt_state_and_snapshot(cluster: &mut TestCluster, node: NodeId) {
    cluster.http.post(cluster.addr(node), "/v1/snapshot", &json!({})).await.ok();
    assert_eq!(cluster.node(node).terminate().await.0, Some(0));
    flip_bit(&shared_table(&cluster.nodes[&node].data_dir()));
}

/// Returns the largest SST file that the state in `data` shares with a snapshot.
fn shared_table(data: &Path) -> PathBuf {
    let tables = live_tables(&state_dir(data)).into_iter();
    let shared = tables.filter_map(|path| Some((fs::metadata(&path).ok()?, path)));
    shared.filter(|(metadata, _)| metadata.nlink() > 1).max_by_key(|(metadata, _)| metadata.len()).unwrap().1
}

/// Writes at least `keys` keys through `nodes` and returns the acknowledged writes.
async fn write_through(cluster: &TestCluster, nodes: &[NodeId], keys: u64) -> BTreeMap<String, Acknowledged> {
    let addrs: Vec<_> = nodes.iter().map(|id| cluster.addr(*id).to_owned()).collect();
    let load = Load::start(&addrs, 2);
    load.progress(keys).await;
    load.stop().await
}

/// Returns the files in `dir` whose names contain `part`.
fn files(dir: &Path, part: &str) -> Vec<PathBuf> {
    let files = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    files.filter(|path| path.file_name().unwrap().to_str().unwrap().contains(part)).collect()
}

/// Returns the SST files that the database in `dir` still needs. A compaction that finishes during shutdown may leave
/// its inputs behind, and the next start deletes them unread.
fn live_tables(dir: &Path) -> Vec<PathBuf> {
    let name = manifest_name(&fs::read(dir.join(CURRENT)).unwrap()).unwrap();
    let live = data_files(&name, &fs::read(dir.join(&name)).unwrap()).unwrap();
    files(dir, ".sst").into_iter().filter(|path| live.iter().any(|file| path.ends_with(&file.name))).collect()
}

fn flip_bit_in_largest(files: Vec<PathBuf>) {
    let largest = files.into_iter().max_by_key(|path| fs::metadata(path).unwrap().len());
    flip_bit(&largest.unwrap());
}

fn flip_bit(path: &Path) {
    flip_bit_at(path, 100);
}

fn flip_bit_at(path: &Path, offset: u64) {
    let file = File::options().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset).unwrap();
    file.write_all_at(&[byte[0] ^ 1], offset).unwrap();
}

/// Flips a bit in a stopped node's Raft log WAL, `tenths` tenths of the way through the file.
fn corrupt_log(cluster: &TestCluster, node: NodeId, tenths: u64) {
    let logs = files(&cluster.nodes[&node].data_dir().join("log"), ".log");
    let log = logs.into_iter().max_by_key(|path| fs::metadata(path).unwrap().len()).unwrap();
    flip_bit_at(&log, (fs::metadata(&log).unwrap().len() - 1) * tenths / 10);
}

/// Waits until the output of `kvorum status` contains `text`.
async fn wait_for_status(cluster: &TestCluster, text: &str) {
    eventually("the status contains the expected text", async || {
        let output = String::from_utf8(Cli::new(cluster).output(&["status"], b"").await.stdout).unwrap();
        if output.contains(text) { Ok(()) } else { Err(output) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn diverged_replica_is_repaired_from_peer_under_load() {
    let mut cluster = frequent_checks().bootstrap(3).await;
    cluster.put(1, "k", "right").await.ok();
    cluster.converge().await;
    let diverged = cluster.other_than(cluster.leader().await);
    corrupt_and_repair(&mut cluster, diverged, 0, |state| {
        let store = Store::open(state, &EngineOptions::default()).unwrap();
        let mut session = store.begin();
        session.put("k".into(), "wrong".into(), 0).unwrap();
        session.commit().unwrap();
        store.close().unwrap();
    })
    .await;
    assert!(cluster.nodes[&diverged].log().contains("its state hash differs from the quorum's (nodes ["));
    for id in cluster.ids() {
        assert_eq!(cluster.get(id, "k", "local").await.as_deref(), Some("right"), "on node {id}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bit_flip_in_sst_or_manifest_is_detected_and_repaired() {
    let mut cluster = frequent_checks().bootstrap(3).await;
    let load = Load::start(&cluster.addrs(), 2);
    load.progress(300).await;
    let acknowledged = load.stop().await;
    cluster.assert_has_all(&acknowledged).await;
    // This includes the leader, which restarts as a follower.
    let leader = cluster.leader().await;
    corrupt_and_repair(&mut cluster, leader, 2, |state| flip_bit_in_largest(live_tables(state))).await;
    let other = cluster.other_than(leader);
    corrupt_and_repair(&mut cluster, other, 3, |state| flip_bit_in_largest(files(state, "MANIFEST"))).await;
    cluster.assert_has_all(&acknowledged).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_node_rebuilds_corrupt_state_from_snapshot_and_log() {
    for builder in [frequent_checks(), frequent_checks().short_log()] {
        let mut cluster = builder.bootstrap(1).await;
        let load = Load::start(&cluster.addrs(), 2);
        load.progress(300).await;
        let acknowledged = load.stop().await;
        assert_eq!(cluster.node(1).terminate().await.0, Some(0));
        let data = cluster.nodes[&1].data_dir();
        let state = state_dir(&data);
        let is_shared = |path: &PathBuf| {
            let snapshots = fs::read_dir(data.join("snapshots")).unwrap().map(|entry| entry.unwrap().path());
            snapshots.into_iter().any(|snapshot| snapshot.join(path.file_name().unwrap()).exists())
        };
        // All SST files that are not shared with a snapshot.
        let unshared: Vec<_> = live_tables(&state).into_iter().filter(|path| !is_shared(path)).collect();
        assert!(!unshared.is_empty());
        for path in &unshared {
            flip_bit(path);
        }
        cluster.node(1).start().await;
        wait_until_repaired(&cluster, 1).await;
        cluster.assert_has_all(&acknowledged).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn last_copy_remembers_corruption_across_restarts_and_keeps_its_log() {
    for auto_repair in [true, false] {
        let builder = frequent_checks().options(|options| options.auto_repair = Some(auto_repair));
        let mut cluster = builder.bootstrap(1).await;
        write_through(&cluster, &[1], 300).await;
        corrupt_state_and_snapshot(&mut cluster, 1).await;
        cluster.node(1).start().await;
        wait_for_log(&cluster, 1, "scrub_failed").await;
        cluster.node(1).terminate().await;

        let logged = cluster.nodes[&1].log().len();
        cluster.node(1).options_mut().scrub_interval = Some(TimeSpan::from_secs(0));
        cluster.node(1).start().await;
        cluster.http.post(cluster.addr(1), "/v1/snapshot", &json!({})).await.error(409, "conflict");
        eventually("the node has scrubbed", async || {
            let log = cluster.nodes[&1].log().split_off(logged);
            if log.contains("scrub found a possibly corrupt file") { Ok(()) } else { Err(log) }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_node_is_repaired_while_another_is_down() {
    let mut cluster = frequent_checks().short_log().bootstrap(3).await;
    let load = Load::start(&cluster.addrs(), 2);
    load.progress(400).await;
    let acknowledged = load.stop().await;
    cluster.converge().await;
    let corrupt = cluster.leader().await;
    let stopped = cluster.other_than(corrupt);
    assert_eq!(cluster.node(stopped).terminate().await.0, Some(0));
    corrupt_state_and_snapshot(&mut cluster, corrupt).await;
    cluster.node(corrupt).start().await;
    wait_until_repaired(&cluster, corrupt).await;
    cluster.put(corrupt, "k", "v").await.ok();
    cluster.node(stopped).start().await;
    cluster.converge().await;
    cluster.assert_has_all(&acknowledged).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unopenable_state_is_repaired_with_peer_key_and_no_cluster_secret() {
    let mut cluster = frequent_checks().short_log().bootstrap(3).await;
    for (path, body) in [
        ("user/add", json!({ "name": "root", "password": "root" })),
        ("user/grant", json!({ "user": "root", "role": "root" })),
    ] {
        cluster.http.post(cluster.addr(1), &format!("/v3/auth/{path}"), &body).await.ok();
    }
    // This purges the log entry that set the peer key.
    write_through(&cluster, &[1], 50).await;
    cluster.converge().await;
    cluster.http.post(cluster.addr(3), "/v1/snapshot", &json!({})).await.ok();
    assert_eq!(cluster.node(3).terminate().await.0, Some(0));
    cluster.http.post(cluster.addr(1), "/v3/auth/enable", &json!({})).await.ok();
    for table in files(&state_dir(&cluster.nodes[&3].data_dir()), ".sst") {
        flip_bit_at(&table, fs::metadata(&table).unwrap().len() - 1);
    }
    cluster.node(3).start().await;
    eventually("the node is repaired", async || {
        let root = [("authorization", "Basic cm9vdDpyb290")];
        let put = cluster.http.send("PUT", cluster.addr(3), "/v1/kv/k", &root, "v").await;
        let put = put.map_err(|error| error.to_string())?;
        if put.status / 100 == 2 { Ok(()) } else { Err(put.text()) }
    })
    .await;
    assert!(cluster.nodes[&3].log().contains("received an intact state from a peer"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_corrupt_nodes_keep_serving_while_third_lags() {
    let mut cluster = frequent_checks().short_log().bootstrap(3).await;
    cluster.put(1, "old", "value").await.ok();
    cluster.converge().await;
    assert_eq!(cluster.node(3).terminate().await.0, Some(0));
    let addrs: Vec<_> = [1, 2].map(|id| cluster.addr(id).to_owned()).into();
    let load = Load::start(&addrs, 2);
    load.progress(600).await;
    load.stop().await;
    for node in [1, 2] {
        cluster.leader_among(&[1, 2]).await;
        corrupt_state_and_snapshot(&mut cluster, node).await;
        if node == 1 {
            cluster.node(1).start().await;
        }
    }
    assert_eq!(cluster.node(1).terminate().await.0, Some(0));
    for node in [1, 2, 3] {
        cluster.node(node).start().await;
    }
    eventually("they report the corruption and accept writes", async || {
        let mut output = String::new();
        for node in [1, 2] {
            let http = cluster.http.with_timeout(Duration::from_secs(5));
            let path = format!("/v1/kv/new-{node}");
            let response = http.send("PUT", cluster.addr(node), &path, &[], "value").await;
            let response = response.map_err(|error| error.to_string())?;
            if response.status >= 300 {
                return Err(response.text());
            }
            output += &cluster.status(node).await.corruption.unwrap_or_default();
        }
        if output.contains("no other voter has a complete copy") { Ok(()) } else { Err(output) }
    })
    .await;
}

/// Starts three nodes with the default scrub interval, and flips a bit in a cold SST file shared by the state
/// and snapshot of the leader, node 1. With `is_one_down`, node 3 misses all writes.
async fn cluster_with_latent_corruption(is_one_down: bool) -> (TestCluster, BTreeMap<String, Acknowledged>) {
    let builder = Builder::new().options(|options| {
        options.corrupt_check_interval = Some(TimeSpan::from_millis(200));
        options.raft_log_entries_to_keep = Some(0);
    });
    let mut cluster = builder.bootstrap(3).await;
    if is_one_down {
        cluster.node(3).kill();
    }
    let acknowledged = write_through(&cluster, &[1, 2], 300).await;
    let last = cluster.converge().await.last_log_index;
    for id in [1, 2] {
        cluster.http.post(cluster.addr(id), "/v1/snapshot", &json!({})).await.ok();
        eventually("the log is purged", async || {
            let purged = cluster.status(id).await.purged_index;
            if purged >= last { Ok(()) } else { Err(format!("purged up to {purged:?}")) }
        })
        .await;
    }
    cluster.http.post(cluster.addr(1), "/v1/leader/transfer", &json!({ "to": 1 })).await.ok();
    flip_bit(&shared_table(&cluster.nodes[&1].data_dir()));
    (cluster, acknowledged)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn latent_corruption_does_not_spread_to_lagging_or_new_node() {
    for receiver in [3, 4] {
        let (mut cluster, acknowledged) = cluster_with_latent_corruption(receiver == 3).await;
        if receiver == 3 {
            cluster.node(3).start().await;
        } else {
            cluster.add_node(4).await;
            // The leader may change while the learner catches up.
            eventually("the new node is a learner", async || {
                let response = cluster.add_learner(2, 4).await;
                if response.status == 200 { Ok(()) } else { Err(response.text()) }
            })
            .await;
        }
        wait_until_repaired(&cluster, 1).await;
        cluster.assert_has_all(&acknowledged).await;
        assert_eq!(
            cluster.status(receiver).await.last_repair_ms,
            None,
            "node {receiver} received corrupt data"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_fails_on_latent_corruption() {
    let (cluster, _) = cluster_with_latent_corruption(false).await;
    let backup_dir = tempfile::tempdir().unwrap();
    let file = backup_dir.path().join("a.backup");
    let args = ["backup", "create", file.to_str().unwrap(), "--endpoints", cluster.addr(1)];
    assert_ne!(Cli::new(&cluster).code(&args).await, Some(0));
    assert!(!file.exists());
    wait_until_repaired(&cluster, 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scrub_detects_corrupt_sst_footer() {
    let cluster = frequent_checks().bootstrap(3).await;
    let acknowledged = write_through(&cluster, &[1], 100).await;
    cluster.http.post(cluster.addr(2), "/v1/snapshot", &json!({})).await.ok();
    // The footer is otherwise read only once, when the file is opened.
    let table = shared_table(&cluster.nodes[&2].data_dir());
    flip_bit_at(&table, fs::metadata(&table).unwrap().len() - 1);
    wait_until_repaired(&cluster, 2).await;
    cluster.assert_has_all(&acknowledged).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_with_corrupt_log_tail_reports_it_and_waits_for_other_voters() {
    let mut cluster = frequent_checks().bootstrap(3).await;
    cluster.node(3).kill();
    let acknowledged = write_through(&cluster, &[1, 2], 50).await;
    cluster.node(2).kill();
    corrupt_log(&cluster, 2, 10);
    cluster.node(2).start().await;
    wait_for_status(&cluster, "because its log is corrupt; voters [3] are unreachable; start them").await;
    cluster.put_once(2, "k", "v").await.error(503, "unavailable");
    cluster.node(3).start().await;
    wait_until_repaired(&cluster, 2).await;
    cluster.assert_has_all(&acknowledged).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_with_corrupt_log_rejoins_after_all_known_peers_are_replaced() {
    let mut cluster = frequent_checks().secret("correct-horse-battery-staple").bootstrap(3).await;
    let load = Load::start_with(&cluster.http, &cluster.addrs(), 0..2);
    load.progress(50).await;
    let acknowledged = load.stop().await;
    cluster.node(3).kill();
    corrupt_log(&cluster, 3, 5);
    for id in [4, 5] {
        cluster.add_node(id).await;
        cluster.add_learner(1, id).await.ok();
    }
    cluster.change_membership(1, &[1, 3, 4, 5]).await.ok();
    cluster.http.post(cluster.addr(1), "/v1/leader/transfer", &json!({ "to": 4 })).await.ok();
    cluster.change_membership(4, &[3, 4, 5]).await.ok();
    for id in [1, 2] {
        cluster.node(id).kill();
    }
    cluster.node(3).start().await;
    wait_until_repaired(&cluster, 3).await;
    cluster.assert_has_all(&acknowledged).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recover_command_loses_nothing_with_two_corrupt_logs() {
    let mut cluster = frequent_checks().bootstrap(3).await;
    cluster.node(3).kill();
    let acknowledged = write_through(&cluster, &[1, 2], 200).await;
    for (node, tenths) in [(1, 3), (2, 7)] {
        cluster.node(node).kill();
        corrupt_log(&cluster, node, tenths);
    }
    for node in cluster.ids() {
        cluster.node(node).start().await;
    }
    wait_for_status(
        &cluster,
        "are not a quorum: stop all nodes and build a new cluster from their data directories (`kvorum recover`)",
    )
    .await;
    assert_eq!(cluster.node(1).terminate().await.0, Some(0));
    let single_dir_arg = format!("--data-dir={}", cluster.nodes[&1].data_dir().display());
    let output = Cli::new(&cluster).ok(&["recover", &single_dir_arg]).await;
    assert!(output.contains("do not omit it"), "{output}");
    cluster.node(1).start().await;
    let mut args = vec!["recover".to_owned(), "--yes".to_owned(), "--json".to_owned()];
    for node in cluster.nodes.values_mut() {
        assert_eq!(node.terminate().await.0, Some(0));
        args.push(format!("--data-dir={}", node.data_dir().display()));
    }
    let output = Cli::new(&cluster).ok(&args.iter().map(String::as_str).collect::<Vec<_>>()).await;
    let output: serde_json::Value = serde_json::from_str(&output).unwrap();
    let chosen = cluster.nodes.values().find(|node| output["chosen"] == node.data_dir().to_str().unwrap());
    let chosen = chosen.unwrap().id;
    cluster.node(chosen).start().await;
    cluster.assert_has_all(&acknowledged).await;
    let former = if chosen == 1 { 2 } else { 1 };
    cluster.node(former).start().await;
    eventually("a former member stops advising another recovery", async || {
        let output = cluster.http.get(cluster.addr(former), "/ready").await.text();
        if output.contains("belong to another cluster") { Ok(()) } else { Err(output) }
    })
    .await;
}

/// A named pipe in the snapshot stands for files that take long to read.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_is_live_and_not_ready_during_a_long_repair() {
    use kvorum::store::data_dir::DataDir;
    use kvorum::store::health::repair_marker::{RepairMarker, Stage};
    use rustix::fs::{CWD, FileType, Mode, mknodat};

    let mut cluster = Builder::new().bootstrap(1).await;
    cluster.put(1, "key", "value").await.ok();
    cluster.node(1).kill();
    let data = DataDir::open(&cluster.node(1).data_dir(), 1).unwrap();
    RepairMarker::new(&data, Stage::Confirmed, "a bad block", 0).save(&data).unwrap();
    let pipe = data.snapshots().join("00000000000000000001-1-0/CURRENT");
    std::fs::create_dir(pipe.parent().unwrap()).unwrap();
    mknodat(CWD, &pipe, FileType::Fifo, Mode::RWXU, 0).unwrap();
    drop(data);

    let etcd_addr = crate::support::node::free_addr();
    cluster.node(1).options_mut().grpc_addr = Some(etcd_addr.clone());
    cluster.node(1).start_without_waiting().await;
    eventually("the progress is logged", async || {
        let log = cluster.nodes[&1].log();
        if log.contains("startup is in progress") { Ok(()) } else { Err(log) }
    })
    .await;
    for (addr, path, status) in [
        (cluster.addr(1), "/health", 200),
        (cluster.addr(1), "/ready", 503),
        (&etcd_addr, "/livez", 200),
        (&etcd_addr, "/health?exclude=NOSPACE&serializable=true", 200),
        (&etcd_addr, "/health", 503),
        (&etcd_addr, "/readyz", 503),
    ] {
        let response = cluster.http.call("GET", addr, path, &[], "").await;
        assert_eq!(response.status, status, "{addr}{path}");
        assert!(status == 200 || response.text().contains("for a repair"), "{}", response.text());
    }

    std::fs::write(&pipe, "unreadable").unwrap();
    assert_eq!(cluster.leader().await, 1);
    assert_eq!(cluster.get(1, "key", "linearizable").await.as_deref(), Some("value"));
}
