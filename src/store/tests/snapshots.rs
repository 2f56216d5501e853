//! Tests snapshots on a single node: their contents, lifetime and installation, and what a failure leaves
//! behind.

use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use tokio::task::JoinHandle;

use super::*;

/// Returns a snapshot of the synthetic log up to `last`, and the node that holds it.
async fn snapshot_at(last: u64) -> (Node, (SnapshotMeta, SnapshotDir)) {
    let node = Node::new();
    node.apply_to(last).await;
    let built = node.build().await;
    (node, built)
}

fn hash_in(dir: &SnapshotDir) -> (i64, u64) {
    Store::open_read_only(dir.path(), &small()).unwrap().state_hash()
}

fn snapshots(node: &Node) -> Vec<String> {
    names(node.store.snapshots().dir())
}

fn state_dirs(node: &Node) -> Vec<String> {
    names(&node.data.state())
}

/// Waits until the state directory contains exactly `expected`, because old generations are deleted in the
/// background.
#[track_caller]
fn assert_state_dirs(node: &Node, expected: &[&str]) {
    let until = std::time::Instant::now() + Duration::from_secs(60);
    while state_dirs(node) != expected && std::time::Instant::now() < until {
        std::thread::sleep(Duration::from_millis(1));
    }
    assert_eq!(state_dirs(node), expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn snapshot_metadata_matches_contents_under_concurrent_writes() {
    let node = Arc::new(Node::new());
    let (reference, done) = (Node::new(), Arc::new(AtomicBool::new(false)));
    // Limit how far the writer runs ahead, because the reference node has to catch up.
    let limit = Arc::new(AtomicU64::new(500));
    let writer = {
        let (node, done, limit) = (Arc::clone(&node), Arc::clone(&done), Arc::clone(&limit));
        tokio::spawn(async move {
            let mut index = 0;
            while !done.load(Ordering::Relaxed) {
                if index < limit.load(Ordering::Relaxed) {
                    index += 7;
                    node.apply_to(index).await;
                } else {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
            }
        })
    };
    let mut applied = node.store.watch_applied();
    let mut last = None;
    for _ in 0..25 {
        let before = node.store.applied_log_id();
        let (meta, dir) = node.build().await;
        assert!(meta.last_log_id >= before && meta.last_log_id >= last);
        last = meta.last_log_id;
        let Some(at) = last else { continue };
        reference.apply_to(at.index).await;
        assert_eq!(hash_in(&dir), reference.hash(), "at {at}");
        assert_eq!(meta.last_membership, reference.membership().await);
        assert_eq!(node.store.snapshots().current().unwrap().0, meta);
        assert_same(&dump_dir(dir.path()), &reference.dump());
        limit.store(at.index + 500, Ordering::Relaxed);
        applied.wait_for(|applied| *applied > at.index + 50).await.unwrap();
    }
    done.store(true, Ordering::Relaxed);
    writer.await.unwrap();
    assert!(last.is_some_and(|last| last.index > 500));
}

#[tokio::test]
async fn snapshot_flushes_state() {
    let (node, (meta, _)) = snapshot_at(100).await;
    node.apply_to(150).await;
    let durable = node.store.mvcc().durable_meta("applied").unwrap();
    let other = snapshot_at(100).await;
    // A crash now would keep at least what the snapshot covers, so the log may be purged up to there (I5).
    assert_eq!(durable, other.0.store.mvcc().meta("applied").unwrap());
    assert_eq!(meta, other.1.0);
}

#[tokio::test]
async fn snapshot_is_reused_without_new_entries() {
    let (node, (meta, dir)) = snapshot_at(10).await;
    let again = node.build().await;
    assert_eq!((again.0, again.1.path()), (meta, dir.path()));
    assert_eq!(node.store.counters().snapshots_built.load(Ordering::Relaxed), 1);
}

#[tokio::test]
async fn snapshot_is_deferred_while_current_one_is_being_sent() {
    let (node, (_, being_sent)) = snapshot_at(10).await;
    node.apply_to(20).await;
    let mut store = node.store.clone();
    assert!(store.try_create_snapshot_builder(false).await.is_none());
    // Openraft forces one when it has none to send.
    assert!(store.try_create_snapshot_builder(true).await.is_some());
    // An overdue request overrides the deferral once, so a stuck follower cannot block snapshots forever.
    store.snapshots().request(true, false);
    assert!(store.try_create_snapshot_builder(false).await.is_some());
    assert!(store.try_create_snapshot_builder(false).await.is_none());
    drop(being_sent);
    assert!(store.try_create_snapshot_builder(false).await.is_some());
}

#[tokio::test]
async fn superseded_snapshot_is_deleted_with_last_reference() {
    let (node, (_, first)) = snapshot_at(10).await;
    let also_first = first.clone();
    let path = first.path().to_owned();
    let files = first.files().unwrap();
    assert!(files.iter().any(|(name, _)| name == "CURRENT") && files.is_sorted());
    node.apply_to(20).await;
    let (_, second) = node.build().await;
    drop(first);
    assert_eq!(also_first.files().unwrap(), files);
    assert_eq!(also_first.meta().unwrap().last_log_id, Some(log_id(10)));
    assert_eq!(snapshots(&node).len(), 2);
    drop(also_first);
    assert!(!path.exists());
    assert_eq!(snapshots(&node), [second.id()]);
    drop(second);
    assert_eq!(snapshots(&node).len(), 1, "the current snapshot is kept without references");
    assert_eq!(node.restart().store.snapshots().current().unwrap().0.last_log_id, Some(log_id(20)));
}

#[tokio::test]
async fn snapshot_names_are_unique_across_restarts() {
    // An empty state and one at index zero have the same name prefix.
    let node = Node::new();
    let (meta, _) = node.build().await;
    assert_eq!(meta.last_log_id, None);
    let mut node = node.restart();
    node.apply_to(0).await;
    for _ in 0..3 {
        let (meta, _) = node.build().await;
        assert_eq!(meta.last_log_id, Some(log_id(0)));
        node = node.restart();
        node.install(node.build().await).await.unwrap();
    }
    assert_eq!(snapshots(&node).len(), 1);
}

#[tokio::test]
async fn install_replaces_state_and_keeps_snapshot_for_followers() {
    let (source, built) = snapshot_at(400).await;
    let node = Node::new();
    node.apply_to(120).await;
    node.build().await;
    let mut applied = node.store.watch_applied();
    node.install(built.clone()).await.unwrap();

    assert_eq!(*applied.borrow_and_update(), 400);
    assert_eq!((node.store.applied_log_id(), node.hash()), (Some(log_id(400)), source.hash()));
    assert_eq!(node.membership().await, source.membership().await);
    assert_same(&node.dump(), &source.dump());
    assert_state_dirs(&node, &["CURRENT", "gen-000002"]);
    let (meta, dir) = node.build().await;
    assert_eq!((&meta, snapshots(&node)), (&built.0, vec![dir.id()]));
    assert_eq!(hash_in(&dir), source.hash());
    assert!(built.1.path().exists(), "the sender's files are not touched");

    node.apply_to(500).await;
    source.apply_to(500).await;
    assert_same(&node.dump(), &source.dump());
    let node = node.restart();
    assert_eq!(node.store.applied_log_id(), Some(log_id(500)));
    assert_eq!(node.store.snapshots().current().unwrap().0, meta);
    assert_same(&node.dump(), &source.dump());
}

#[tokio::test]
async fn snapshot_includes_alarms() {
    let alarm = Alarm { kind: AlarmKind::NoSpace, member: 3 };
    let Alarm { kind, member } = alarm;
    let set = |index, raised| normal(index, &Command::new(Write::Alarm { kind, member, raised }));
    let source = Node::new();
    source.apply_to(20).await;
    apply(&source.store, [set(21, true)]).await;

    let node = Node::new();
    node.install(source.build().await).await.unwrap();
    let hash = node.hash();
    for node in [&node, &source] {
        assert_eq!(node.store.mvcc().alarms(), [alarm]);
        apply(&node.store, [normal(22, &Command::put("k", "v"))]).await;
        assert_eq!(node.hash(), hash, "the put is rejected");
    }
    assert_same(&node.dump(), &source.dump());

    let node = node.restart();
    assert_eq!(node.store.mvcc().alarms(), [alarm]);
    apply(&node.store, [set(23, false), normal(24, &Command::put("k", "v"))]).await;
    assert_eq!((node.store.mvcc().alarms(), node.hash().0), (Vec::new(), hash.0 + 1));
}

#[tokio::test]
async fn old_generation_lives_until_last_reader_drops() {
    let node = Node::new();
    node.apply_to(100).await;
    let old = node.store.mvcc();
    let (hash, page) = (old.state_hash(), old.changes(1, usize::MAX).unwrap());
    let (_source, built) = snapshot_at(400).await;
    node.install(built).await.unwrap();
    assert_ne!(node.hash(), hash);
    assert_eq!(old.state_hash(), hash);
    assert_eq!(old.changes(1, usize::MAX).unwrap(), page);
    assert_eq!(state_dirs(&node), ["CURRENT", "gen-000001", "gen-000002"]);
    drop(old);
    assert_state_dirs(&node, &["CURRENT", "gen-000002"]);
}

#[tokio::test]
async fn close_waits_for_generation_removal() {
    let (_source, built) = snapshot_at(400).await;
    let node = Node::new();
    node.apply_to(100).await;
    node.install(built).await.unwrap();
    let state = node.data.state();
    let dir = node.close();
    assert_eq!(names(&state), ["CURRENT", "gen-000002"]);
    assert_eq!(Node::in_dir(dir).store.applied_log_id(), Some(log_id(400)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn readers_see_old_or_new_state_during_install() {
    const ENDS: [u64; 5] = [0, 100, 300, 600, 900];
    let node = Arc::new(Node::new());
    node.apply_to(ENDS[0]).await;
    let mut sources = Vec::new();
    for last in ENDS.into_iter().skip(1) {
        sources.push(snapshot_at(last).await);
    }
    let known: Vec<_> = std::iter::once(node.hash()).chain(sources.iter().map(|(at, _)| at.hash())).collect();
    let (reads, done) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicBool::new(false)));
    let readers: Vec<_> = (0..2)
        .map(|_| {
            let (node, known) = (Arc::clone(&node), known.clone());
            let (reads, done) = (Arc::clone(&reads), Arc::clone(&done));
            tokio::task::spawn_blocking(move || {
                let mut seen = 0;
                while !done.load(Ordering::Relaxed) {
                    let applied = node.store.applied_log_id();
                    let store = node.store.mvcc();
                    let (revision, hash) = store.state_hash();
                    let at = known.iter().position(|state| *state == (revision, hash)).unwrap();
                    assert!(at >= seen, "the state regressed");
                    seen = at;
                    assert!(
                        applied <= Some(log_id(ENDS[at])),
                        "the applied index was published before its state"
                    );
                    let oldest = store.compacted_revision().max(2);
                    let changes = store.changes(oldest, usize::MAX).unwrap();
                    assert_eq!(changes.last().map_or(1, |change| change.main), revision);
                    reads.fetch_add(1, Ordering::Relaxed);
                }
            })
        })
        .collect();
    for (_, built) in &sources {
        let before = reads.load(Ordering::Relaxed);
        // A reader only exits early by panicking, which is propagated below.
        while reads.load(Ordering::Relaxed) < before + 4 && !readers.iter().any(JoinHandle::is_finished) {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        node.install(built.clone()).await.unwrap();
    }
    done.store(true, Ordering::Relaxed);
    for reader in readers {
        reader.await.unwrap();
    }
    assert_state_dirs(&node, &["CURRENT", "gen-000005"]);
}

#[tokio::test]
async fn install_rejects_mismatched_metadata() {
    let (_source, (meta, dir)) = snapshot_at(400).await;
    let node = Node::new();
    node.apply_to(120).await;
    let (hash, names_before) = (node.hash(), (state_dirs(&node), snapshots(&node)));
    let other_log_id = SnapshotMeta { last_log_id: Some(log_id(401)), ..meta.clone() };
    let nothing = SnapshotMeta { last_log_id: None, ..meta.clone() };
    let other_membership = SnapshotMeta {
        last_membership: StoredMembership::new(Some(log_id(357)), membership(0)),
        ..meta.clone()
    };
    for announced in [other_log_id, nothing, other_membership] {
        let error = node.install((announced, dir.clone())).await.unwrap_err();
        assert!(error.to_string().contains("announced"), "{error}");
        assert_eq!((node.hash(), node.store.applied_log_id()), (hash, Some(log_id(120))));
        let dirs: Vec<_> = names_before.0.iter().map(String::as_str).collect();
        assert_state_dirs(&node, &dirs);
        assert_eq!(snapshots(&node), names_before.1);
    }
    node.apply_to(130).await;
    let node = node.restart();
    assert_eq!(node.store.applied_log_id(), Some(log_id(130)));
    node.install((meta, dir)).await.unwrap();
}

#[tokio::test]
async fn failed_install_keeps_old_state_and_can_be_retried() {
    let (source, (meta, dir)) = snapshot_at(400).await;
    let node = Node::new();
    node.apply_to(120).await;
    let hash = node.hash();

    // An incomplete copy, as from a failing disk.
    for corruption in ["CURRENT", "MANIFEST", ".sst"] {
        let copy = node.dir.path().join("copy");
        copy_tree(dir.path(), &copy).unwrap();
        let victim = names(&copy).into_iter().find(|name| name.contains(corruption)).unwrap();
        fs::remove_file(copy.join(victim)).unwrap();
        assert!(node.install((meta.clone(), SnapshotDir::kept(copy.clone()))).await.is_err(), "{corruption}");
        assert_eq!(node.hash(), hash);
        assert_state_dirs(&node, &["CURRENT", "gen-000001"]);
        fs::remove_dir_all(copy).unwrap();
    }
    // The local snapshot for serving followers cannot be built.
    let path = node.store.snapshots().dir().to_owned();
    fs::rename(&path, path.with_extension("away")).unwrap();
    assert!(node.install((meta.clone(), dir.clone())).await.is_err());
    assert_eq!(node.hash(), hash);
    assert_state_dirs(&node, &["CURRENT", "gen-000001"]);
    fs::rename(path.with_extension("away"), &path).unwrap();
    // The switch itself fails. A restart might then find either generation, so the new directory must be
    // kept.
    fs::create_dir(node.data.state().join("CURRENT.new")).unwrap();
    assert!(node.install((meta.clone(), dir.clone())).await.is_err());
    assert_eq!(node.hash(), hash);
    assert_state_dirs(&node, &["CURRENT", "CURRENT.new", "gen-000001", "gen-000002"]);
    fs::remove_dir(node.data.state().join("CURRENT.new")).unwrap();

    node.install((meta.clone(), dir)).await.unwrap();
    assert_eq!(node.hash(), source.hash());
    assert_eq!(fs::read_to_string(node.data.state().join("CURRENT")).unwrap(), "gen-000003");
    let node = node.restart();
    assert_eq!((node.hash(), node.store.snapshots().current().unwrap().0), (source.hash(), meta));
    assert_state_dirs(&node, &["CURRENT", "gen-000003"]);
}

#[tokio::test]
async fn crash_before_switch_keeps_old_state_and_pending_snapshot() {
    let (source, (meta, dir)) = snapshot_at(400).await;
    let node = Node::new();
    node.apply_to(120).await;
    let hash = node.hash();
    fs::create_dir(node.data.state().join("CURRENT.new")).unwrap();
    assert!(node.install((meta.clone(), dir)).await.is_err());
    fs::remove_dir(node.data.state().join("CURRENT.new")).unwrap();

    let node = node.restart();
    assert_eq!(node.hash(), hash);
    // Openraft does this at startup if the snapshot is ahead of the state.
    let current = node.store.clone().get_current_snapshot().await.unwrap().unwrap();
    assert_eq!(current.meta, meta);
    node.install((current.meta, current.snapshot)).await.unwrap();
    assert_eq!((node.hash(), node.store.snapshots().current().unwrap().0), (source.hash(), meta));
    assert_state_dirs(&node, &["CURRENT", "gen-000002"]);
    assert_eq!(snapshots(&node).len(), 1);
}

#[tokio::test]
async fn failed_snapshot_build_is_retried_while_apply_continues() {
    let node = Arc::new(Node::new());
    node.apply_to(10).await;
    let path = node.store.snapshots().dir().to_owned();
    fs::rename(&path, path.with_extension("away")).unwrap();
    let building = tokio::spawn({
        let node = Arc::clone(&node);
        async move { node.build().await }
    });
    while node.store.counters().snapshots_failed.load(Ordering::Relaxed) == 0 {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    node.apply_to(20).await;
    fs::rename(path.with_extension("away"), &path).unwrap();
    assert!(snapshots(&node).is_empty() && node.store.snapshots().current().is_none());
    assert_eq!(building.await.unwrap().0.last_log_id, Some(log_id(20)));
}

#[tokio::test]
async fn stale_snapshot_is_rebuilt_without_new_entries() {
    let (node, (meta, first)) = snapshot_at(10).await;
    assert_eq!(node.store.snapshots().stale_bytes(), 0, "all its tables are shared with the state");
    fs::write(first.path().join("999999.sst"), [0; 1_000]).unwrap();
    assert_eq!(node.store.snapshots().stale_bytes(), 1_000);
    node.store.snapshots().request(false, true);
    let (again, second) = node.build().await;
    assert_eq!(again, meta);
    assert_ne!(first.path(), second.path());
    assert_eq!(node.store.snapshots().stale_bytes(), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn newest_snapshot_wins_race_of_build_and_install() {
    let mut sources = Vec::new();
    for last in [200, 400, 600, 800] {
        sources.push(snapshot_at(last).await);
    }
    for round in 0..6 {
        let node = Arc::new(Node::new());
        node.apply_to(100).await;
        let done = Arc::new(AtomicBool::new(false));
        let builder = {
            let (node, done) = (Arc::clone(&node), Arc::clone(&done));
            tokio::spawn(async move {
                let mut last = None;
                while !done.load(Ordering::Relaxed) {
                    let (meta, dir) = node.build().await;
                    assert!(meta.last_log_id >= last, "an older snapshot replaced a newer one");
                    assert_eq!(dir.meta().unwrap(), meta);
                    last = meta.last_log_id;
                }
            })
        };
        for (source, built) in &sources {
            tokio::time::sleep(Duration::from_millis(round)).await;
            node.install(built.clone()).await.unwrap();
            assert_eq!(node.hash(), source.hash());
            assert!(node.store.snapshots().current().unwrap().0.last_log_id >= built.0.last_log_id);
            node.apply_to(built.0.last_log_id.unwrap().index + 50).await;
        }
        done.store(true, Ordering::Relaxed);
        builder.await.unwrap();
        let (meta, dir) = node.build().await;
        assert_eq!(meta.last_log_id, Some(log_id(850)));
        assert_eq!(hash_in(&dir), node.hash());
        assert_state_dirs(&node, &["CURRENT", "gen-000005"]);
        assert_eq!(snapshots(&node).len(), 1);
    }
}

#[tokio::test]
async fn unreadable_snapshot_is_dropped_at_startup_without_fallback() {
    let corruptions: [&dyn Fn(&Path); 4] = [
        &|dir| fs::remove_file(dir.join("CURRENT")).unwrap(),
        &|dir| fs::write(dir.join("CURRENT"), "nonsense").unwrap(),
        &|dir| {
            let manifest = names(dir).into_iter().find(|name| name.starts_with("MANIFEST")).unwrap();
            fs::write(dir.join(manifest), b"nonsense").unwrap();
        },
        &|dir| {
            let tables: Vec<_> = names(dir)
                .into_iter()
                .filter(|name| Path::new(name).extension().is_some_and(|end| end == "sst"))
                .collect();
            for table in tables {
                fs::remove_file(dir.join(table)).unwrap();
            }
        },
    ];
    for corruption in corruptions {
        let (node, (_, first)) = snapshot_at(10).await;
        node.apply_to(20).await;
        let (_, second) = node.build().await;
        let hash = node.hash();
        // The first is still being sent when the process dies.
        let older = first.path().to_owned();
        copy_tree(&older, &older.with_extension("kept")).unwrap();
        let newest = second.path().to_owned();
        drop((first, second));
        fs::rename(older.with_extension("kept"), &older).unwrap();
        let dir = node.close();
        corruption(&newest);
        let node = Node::in_dir(dir);
        assert!(node.store.snapshots().current().is_none());
        assert!(snapshots(&node).is_empty());
        assert_eq!(node.hash(), hash);
        assert_eq!(node.build().await.0.last_log_id, Some(log_id(20)));
    }
}

#[tokio::test]
async fn corruption_during_snapshot_build_is_recorded() {
    let node = Node::new();
    node.apply_to(20).await;
    let store = node.store.mvcc();
    store.flush().unwrap();
    let generation = node.data.state().join("gen-000001");
    // A background compaction hits the corruption, after which all writes fail. Repeat, because a running
    // compaction may already have read the files and will delete them.
    while store.flush().is_ok() {
        for table in names(&generation).into_iter().filter(|name| name.ends_with("sst")) {
            if let Ok(file) = fs::File::options().write(true).open(generation.join(table)) {
                file.write_all_at(b"corrupt", 0).unwrap();
            }
        }
        tokio::task::yield_now().await;
    }
    let mut builder = node.store.clone().get_snapshot_builder().await;
    RaftSnapshotBuilder::build_snapshot(&mut builder).await.unwrap_err();
    assert!(node.store.corruption().is_some_and(|corruption| corruption.is_corruption()));
}
