//! Nodes whose data is damaged: they find it themselves and give up nothing that is sound, while the cluster
//! goes on.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use kvorum::NodeId;
use kvorum::config::{Millis, Options, Seconds};
use kvorum::mvcc::{EngineOptions, Store};
use kvorum::service::Status;
use serde_json::json;

use crate::cli::Cli;
use crate::support::cluster::{Builder, TestCluster};
use crate::support::eventually;
use crate::support::load::{Acknowledged, Load};

/// Nodes that look often.
fn watchful() -> Builder {
    Builder::new().options(|options: &mut Options| {
        options.corrupt_check_interval_ms = Some(Millis(200));
        options.scrub_interval_seconds = Some(Seconds(1));
    })
}

/// Stops `node`, has `damage` change the folder of its state, and starts it again. Writes go on at the others
/// until it has all of them. No other load has a writer of that number.
async fn damage_and_mend(cluster: &mut TestCluster, node: NodeId, writer: usize, damage: impl FnOnce(&Path)) {
    let others: Vec<_> = cluster.ids().into_iter().filter(|id| *id != node).collect();
    let others: Vec<_> = others.into_iter().map(|id| cluster.addr(id).to_owned()).collect();
    assert_eq!(cluster.node(node).terminate().await.0, Some(0));
    damage(&state_of(&cluster.nodes[&node].data_dir()));

    let load = Load::start_with(&cluster.http, &others, writer..writer + 1);
    load.progress(20).await;
    cluster.node(node).start().await;
    until_mended(cluster, node).await;
    load.progress(20).await;
    let acknowledged = load.stop().await;
    cluster.assert_has_all(&acknowledged).await;
    let log = cluster.nodes[&node].log();
    assert!(log.contains("this node's data is damaged"), "it does not say so");
    assert!(cluster.nodes[&node].data_dir().join("corrupt/state").exists(), "there was room to keep it");
}

/// Waits until `node` has made its damaged data anew, and serves again.
async fn until_mended(cluster: &TestCluster, node: NodeId) {
    let http = cluster.http.with_timeout(Duration::from_secs(5));
    eventually("the node is mended", async || {
        let answer = http.send("GET", cluster.addr(node), "/v1/status", &[], "").await;
        let answer = answer.map_err(|trouble| trouble.to_string())?;
        let status: Status = serde_json::from_slice(&answer.body).map_err(|error| error.to_string())?;
        if status.last_repair_ms.is_some() && status.ready { Ok(()) } else { Err(format!("{status:?}")) }
    })
    .await;
}

/// The folder of the state of a node that is stopped.
fn state_of(data: &Path) -> PathBuf {
    let state = data.join("state");
    let current = fs::read_to_string(state.join("CURRENT")).unwrap();
    state.join(current.trim())
}

/// Stops `node` and damages a table that its snapshot has too, behind which the log was purged.
async fn damage_for_good(cluster: &mut TestCluster, node: NodeId) {
    cluster.http.post(cluster.addr(node), "/v1/snapshot", &json!({})).await.ok();
    assert_eq!(cluster.node(node).terminate().await.0, Some(0));
    flip_in(&shared_table(&cluster.nodes[&node].data_dir()));
}

/// The largest table that the state in `data` shares with a snapshot.
fn shared_table(data: &Path) -> PathBuf {
    let tables = files(&state_of(data), ".sst").into_iter();
    let shared = tables.filter_map(|path| Some((fs::metadata(&path).ok()?, path)));
    shared.filter(|(about, _)| about.nlink() > 1).max_by_key(|(about, _)| about.len()).unwrap().1
}

/// Writes so many keys through these nodes, and gives them.
async fn write_through(cluster: &TestCluster, nodes: &[NodeId], keys: u64) -> BTreeMap<String, Acknowledged> {
    let addrs: Vec<_> = nodes.iter().map(|id| cluster.addr(*id).to_owned()).collect();
    let load = Load::start(&addrs, 2);
    load.progress(keys).await;
    load.stop().await
}

/// The files in a folder whose names hold `part`.
fn files(folder: &Path, part: &str) -> Vec<PathBuf> {
    let files = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    files.filter(|path| path.file_name().unwrap().to_str().unwrap().contains(part)).collect()
}

/// Changes a byte of the largest file whose name holds `part`.
fn flip(folder: &Path, part: &str) {
    let largest = files(folder, part).into_iter().max_by_key(|path| fs::metadata(path).unwrap().len());
    flip_in(&largest.unwrap());
}

fn flip_in(path: &Path) {
    flip_at(path, 100);
}

fn flip_at(path: &Path, at: u64) {
    let file = File::options().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).unwrap();
    file.write_all_at(&[byte[0] ^ 1], at).unwrap();
}

/// Damages the write-ahead log of a node that does not run, after so many tenths of it.
fn damage_log(cluster: &TestCluster, node: NodeId, tenths: u64) {
    let logs = files(&cluster.nodes[&node].data_dir().join("log"), ".log");
    let log = logs.into_iter().max_by_key(|path| fs::metadata(path).unwrap().len()).unwrap();
    flip_at(&log, (fs::metadata(&log).unwrap().len() - 1) * tenths / 10);
}

/// Waits until `kvorum status` says something.
async fn until_status_says(cluster: &TestCluster, words: &str) {
    eventually("the status says so", async || {
        let told = String::from_utf8(Cli::of(cluster).output(&["status"], b"").await.stdout).unwrap();
        if told.contains(words) { Ok(()) } else { Err(told) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_that_has_applied_something_else_is_sent_everything_anew_while_writes_go_on() {
    let mut cluster = watchful().form(3).await;
    cluster.put(1, "k", "right").await.ok();
    cluster.settle().await;
    let odd = cluster.other_than(cluster.leader().await);
    damage_and_mend(&mut cluster, odd, 0, |state| {
        let store = Store::open(state, &EngineOptions::default()).unwrap();
        let mut session = store.begin();
        session.put("k".into(), "wrong".into(), 0).unwrap();
        session.commit().unwrap();
        store.close().unwrap();
    })
    .await;
    assert!(cluster.nodes[&odd].log().contains("its state hash is not that of a majority (nodes ["));
    for id in cluster.ids() {
        assert_eq!(cluster.get(id, "k", "local").await.as_deref(), Some("right"), "on node {id}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flipped_byte_is_found_and_mended_whether_the_node_starts_with_it_or_not() {
    let mut cluster = watchful().form(3).await;
    let load = Load::start(&cluster.addrs(), 2);
    load.progress(300).await;
    let acknowledged = load.stop().await;
    cluster.assert_has_all(&acknowledged).await;
    // The leader too, which starts again as a follower.
    let leader = cluster.leader().await;
    damage_and_mend(&mut cluster, leader, 2, |state| flip(state, ".sst")).await;
    let other = cluster.other_than(leader);
    damage_and_mend(&mut cluster, other, 3, |state| flip(state, "MANIFEST")).await;
    cluster.assert_has_all(&acknowledged).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_alone_makes_its_damaged_state_anew_of_its_log_or_snapshot_and_the_log() {
    for builder in [watchful(), watchful().short_log()] {
        let mut cluster = builder.form(1).await;
        let load = Load::start(&cluster.addrs(), 2);
        load.progress(300).await;
        let acknowledged = load.stop().await;
        assert_eq!(cluster.node(1).terminate().await.0, Some(0));
        let data = cluster.nodes[&1].data_dir();
        let state = state_of(&data);
        let is_shared = |path: &PathBuf| {
            let snapshots = fs::read_dir(data.join("snapshots")).unwrap().map(|entry| entry.unwrap().path());
            snapshots.into_iter().any(|snapshot| snapshot.join(path.file_name().unwrap()).exists())
        };
        // All tables that no snapshot has too.
        let own: Vec<_> = files(&state, ".sst").into_iter().filter(|path| !is_shared(path)).collect();
        assert!(!own.is_empty());
        for path in &own {
            flip_in(path);
        }
        cluster.node(1).start().await;
        until_mended(&cluster, 1).await;
        cluster.assert_has_all(&acknowledged).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_node_and_one_that_is_away_leave_a_majority_and_the_damaged_one_is_mended() {
    let mut cluster = watchful().short_log().form(3).await;
    let load = Load::start(&cluster.addrs(), 2);
    load.progress(400).await;
    let acknowledged = load.stop().await;
    cluster.settle().await;
    let damaged = cluster.leader().await;
    let away = cluster.other_than(damaged);
    assert_eq!(cluster.node(away).terminate().await.0, Some(0));
    damage_for_good(&mut cluster, damaged).await;
    cluster.node(damaged).start().await;
    until_mended(&cluster, damaged).await;
    cluster.put(damaged, "k", "v").await.ok();
    cluster.node(away).start().await;
    cluster.settle().await;
    cluster.assert_has_all(&acknowledged).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_whose_state_can_not_be_opened_is_sent_one_where_members_have_a_key_and_no_secret() {
    let mut cluster = watchful().short_log().options(|options| options.bcrypt_cost = Some(4)).form(3).await;
    for (path, body) in [
        ("user/add", json!({ "name": "root", "password": "root" })),
        ("user/grant", json!({ "user": "root", "role": "root" })),
    ] {
        cluster.http.post(cluster.addr(1), &format!("/v3/auth/{path}"), &body).await.ok();
    }
    // The entry with the key is purged then.
    write_through(&cluster, &[1], 50).await;
    cluster.settle().await;
    cluster.http.post(cluster.addr(3), "/v1/snapshot", &json!({})).await.ok();
    assert_eq!(cluster.node(3).terminate().await.0, Some(0));
    cluster.http.post(cluster.addr(1), "/v3/auth/enable", &json!({})).await.ok();
    for table in files(&state_of(&cluster.nodes[&3].data_dir()), ".sst") {
        flip_at(&table, fs::metadata(&table).unwrap().len() - 1);
    }
    cluster.node(3).start().await;
    eventually("the node is mended", async || {
        let root = [("authorization", "Basic cm9vdDpyb290")];
        let put = cluster.http.send("PUT", cluster.addr(3), "/v1/kv/k", &root, "v").await;
        let put = put.map_err(|trouble| trouble.to_string())?;
        if put.status / 100 == 2 { Ok(()) } else { Err(put.text()) }
    })
    .await;
    assert!(cluster.nodes[&3].log().contains("a sound state was sent to this node"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_damaged_nodes_go_on_serving_while_the_third_lacks_what_they_have() {
    let mut cluster = watchful().short_log().form(3).await;
    cluster.put(1, "old", "value").await.ok();
    cluster.settle().await;
    assert_eq!(cluster.node(3).terminate().await.0, Some(0));
    let addrs: Vec<_> = [1, 2].map(|id| cluster.addr(id).to_owned()).into();
    let load = Load::start(&addrs, 2);
    load.progress(600).await;
    load.stop().await;
    for node in [1, 2] {
        cluster.leader_among(&[1, 2]).await;
        damage_for_good(&mut cluster, node).await;
        if node == 1 {
            cluster.node(1).start().await;
        }
    }
    assert_eq!(cluster.node(1).terminate().await.0, Some(0));
    for node in [1, 2, 3] {
        cluster.node(node).start().await;
    }
    eventually("they say so, and writes go on", async || {
        let mut told = String::new();
        for node in [1, 2] {
            let http = cluster.http.with_timeout(Duration::from_secs(5));
            let path = format!("/v1/kv/new-{node}");
            let answer = http.send("PUT", cluster.addr(node), &path, &[], "value").await;
            let answer = answer.map_err(|trouble| trouble.to_string())?;
            if answer.status >= 300 {
                return Err(answer.text());
            }
            told += &cluster.status(node).await.corruption.unwrap_or_default();
        }
        if told.contains("no other voter has all of it") { Ok(()) } else { Err(told) }
    })
    .await;
}

/// Three nodes that read their files no more often than usual, and a bit that has flipped in a table and snapshot of
/// their leader, node 1, where nobody looks. Node 3 was away meanwhile if it is to be.
async fn unnoticed_damage(is_one_away: bool) -> (TestCluster, BTreeMap<String, Acknowledged>) {
    let builder = Builder::new().options(|options| {
        options.corrupt_check_interval_ms = Some(Millis(200));
        options.raft_log_entries_to_keep = Some(0);
    });
    let mut cluster = builder.form(3).await;
    if is_one_away {
        cluster.node(3).kill();
    }
    let acknowledged = write_through(&cluster, &[1, 2], 300).await;
    let last = cluster.settle().await.last_log_index;
    for id in [1, 2] {
        cluster.http.post(cluster.addr(id), "/v1/snapshot", &json!({})).await.ok();
        eventually("the log is purged", async || {
            let purged = cluster.status(id).await.purged_index;
            if purged >= last { Ok(()) } else { Err(format!("purged up to {purged:?}")) }
        })
        .await;
    }
    cluster.http.post(cluster.addr(1), "/v1/leader/transfer", &json!({ "to": 1 })).await.ok();
    flip_in(&shared_table(&cluster.nodes[&1].data_dir()));
    (cluster, acknowledged)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damage_that_nobody_has_read_reaches_neither_a_node_that_was_away_nor_a_new_one() {
    for taker in [3, 4] {
        let (mut cluster, acknowledged) = unnoticed_damage(taker == 3).await;
        if taker == 3 {
            cluster.node(3).start().await;
        } else {
            cluster.add_node(4).await;
            // Its leader may be another one by the time it has everything.
            eventually("the new node is a learner", async || {
                let answer = cluster.add_learner(2, 4).await;
                if answer.status == 200 { Ok(()) } else { Err(answer.text()) }
            })
            .await;
        }
        until_mended(&cluster, 1).await;
        cluster.assert_has_all(&acknowledged).await;
        assert_eq!(cluster.status(taker).await.last_repair_ms, None, "node {taker} was given the damage");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_of_damage_that_nobody_has_read_is_none() {
    let (cluster, _) = unnoticed_damage(false).await;
    let shelf = tempfile::tempdir().unwrap();
    let file = shelf.path().join("a.backup");
    let words = ["backup", "create", file.to_str().unwrap(), "--endpoints", cluster.addr(1)];
    assert_ne!(Cli::of(&cluster).code(&words).await, Some(0));
    assert!(!file.exists());
    until_mended(&cluster, 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_reading_of_all_files_finds_damage_where_only_a_start_would_look() {
    let cluster = watchful().form(3).await;
    let acknowledged = write_through(&cluster, &[1], 100).await;
    cluster.http.post(cluster.addr(2), "/v1/snapshot", &json!({})).await.ok();
    // The footer, which is read once when the table is opened.
    let table = shared_table(&cluster.nodes[&2].data_dir());
    flip_at(&table, fs::metadata(&table).unwrap().len() - 1);
    until_mended(&cluster, 2).await;
    cluster.assert_has_all(&acknowledged).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_whose_last_batch_is_damaged_says_so_and_waits_until_the_others_have_everything() {
    let mut cluster = watchful().form(3).await;
    cluster.node(3).kill();
    let acknowledged = write_through(&cluster, &[1, 2], 50).await;
    cluster.node(2).kill();
    damage_log(&cluster, 2, 10);
    cluster.node(2).start().await;
    until_status_says(&cluster, "because its log is damaged; voters [3] do not answer; start them").await;
    cluster.put(2, "k", "v").await.error(503, "unavailable");
    cluster.node(3).start().await;
    until_mended(&cluster, 2).await;
    cluster.assert_has_all(&acknowledged).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_a_damaged_log_finds_its_cluster_though_all_that_it_knew_were_replaced() {
    let mut cluster = watchful().secret("correct-horse-battery-staple").form(3).await;
    let load = Load::start_with(&cluster.http, &cluster.addrs(), 0..2);
    load.progress(50).await;
    let acknowledged = load.stop().await;
    cluster.node(3).kill();
    damage_log(&cluster, 3, 5);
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
    until_mended(&cluster, 3).await;
    cluster.assert_has_all(&acknowledged).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_damaged_logs_lose_nothing_by_the_command_that_the_status_names() {
    let mut cluster = watchful().form(3).await;
    cluster.node(3).kill();
    let acknowledged = write_through(&cluster, &[1, 2], 200).await;
    for (node, tenths) in [(1, 3), (2, 7)] {
        cluster.node(node).kill();
        damage_log(&cluster, node, tenths);
    }
    for node in cluster.ids() {
        cluster.node(node).start().await;
    }
    until_status_says(
        &cluster,
        "are not a majority: stop all nodes and make a new cluster of their folders (`kvorum recover`)",
    )
    .await;
    assert_eq!(cluster.node(1).terminate().await.0, Some(0));
    let alone = format!("--data-dir={}", cluster.nodes[&1].data_dir().display());
    let told = Cli::of(&cluster).ok(&["recover", &alone]).await;
    assert!(told.contains("do not leave it out"), "{told}");
    cluster.node(1).start().await;
    let mut words = vec!["recover".to_owned(), "--yes".to_owned(), "--json".to_owned()];
    for node in cluster.nodes.values_mut() {
        assert_eq!(node.terminate().await.0, Some(0));
        words.push(format!("--data-dir={}", node.data_dir().display()));
    }
    let told = Cli::of(&cluster).ok(&words.iter().map(String::as_str).collect::<Vec<_>>()).await;
    let told: serde_json::Value = serde_json::from_str(&told).unwrap();
    let chosen = cluster.nodes.values().find(|node| told["chosen"] == node.data_dir().to_str().unwrap());
    let chosen = chosen.unwrap().id;
    cluster.node(chosen).start().await;
    cluster.assert_has_all(&acknowledged).await;
    let former = if chosen == 1 { 2 } else { 1 };
    cluster.node(former).start().await;
    eventually("a former member does not advise another recovery", async || {
        let told = cluster.http.get(cluster.addr(former), "/ready").await.text();
        if told.contains("belong to another cluster") { Ok(()) } else { Err(told) }
    })
    .await;
}
