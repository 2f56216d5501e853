//! Tests the state after a restart, and the directories that startup rejects.

use kvorum_core::error::StorageError;

use super::*;

#[tokio::test]
async fn state_survives_restart() {
    let node = Node::new();
    node.apply_to(700).await;
    let (hash, bytes, membership) = (node.hash(), node.dump(), node.membership().await);
    assert_eq!(membership.log_id(), &Some(log_id(657)));
    let node = node.restart();
    assert_eq!(node.store.applied_log_id(), Some(log_id(700)));
    assert_eq!(*node.store.watch_applied().borrow(), 700);
    assert_eq!((node.hash(), node.membership().await), (hash, membership));
    assert_same(&node.dump(), &bytes);
    // Apply continues as if there had been no restart.
    let other = Node::new();
    other.apply_to(900).await;
    node.apply_to(900).await;
    assert_same(&node.dump(), &other.dump());
}

#[tokio::test]
async fn revisions_continue_across_restart() {
    let mut node = Node::new();
    for (index, revision) in [(1, 2), (2, 3)] {
        apply(&node.store, [normal(index, &Command::put("k", "v"))]).await;
        assert_eq!(node.hash().0, revision);
        node = node.restart();
    }
}

#[tokio::test]
async fn empty_state_stays_empty_after_restart() {
    let node = Node::new().restart();
    assert_eq!(node.store.applied_log_id(), None);
    assert_eq!(node.membership().await, StoredMembership::default());
    assert_eq!(node.hash(), (1, 0));
    assert!(node.store.snapshots().current().is_none());
}

#[tokio::test]
async fn idempotency_keys_survive_restarts_and_snapshots() {
    let command = |now: u64| Command {
        idempotency: Some(Idempotency {
            key: "t".into(),
            proposed_at_ms: now,
            expires_at_ms: now + 1000,
            stamp: None,
        }),
        ..Command::put("k", format!("{}", now / 1_000_000))
    };
    let node = Node::new();
    apply(&node.store, [normal(0, &command(5))]).await;
    let hash = node.hash();
    let node = node.restart();
    apply(&node.store, [normal(1, &command(900))]).await;
    let other = Node::new();
    other.install(node.build().await).await.unwrap();
    for node in [&node, &other] {
        apply(&node.store, [normal(2, &command(1004))]).await;
        assert_eq!(node.hash(), hash, "the retries changed nothing");
        apply(&node.store, [normal(3, &command(1005))]).await;
        assert_ne!(node.hash(), hash, "the key has expired");
    }
    assert_eq!(node.hash(), other.hash());
}

/// Returns the directory of a stopped node with a non-empty state.
async fn stopped() -> TempDir {
    let node = Node::new();
    node.apply_to(10).await;
    let ahead = Node::new();
    ahead.apply_to(20).await;
    node.install(ahead.build().await).await.unwrap();
    node.close()
}

fn reopen(dir: &TempDir) -> Result<StateMachineStore, StorageError> {
    let data = DataDir::open(&dir.path().join("data"), NODE).unwrap();
    StateMachineStore::open(
        &data,
        &small(),
        watch::Sender::new(None).subscribe(),
        MemoryBudget::new(usize::MAX),
    )
}

fn check_with_log(dir: &TempDir, last: Option<LogId>) -> Result<(), StorageError> {
    let data = DataDir::open(&dir.path().join("data"), NODE).unwrap();
    StateMachineStore::open(
        &data,
        &small(),
        watch::Sender::new(last).subscribe(),
        MemoryBudget::new(usize::MAX),
    )
    .unwrap()
    .check_log()
}

#[tokio::test]
async fn state_ahead_of_log_is_rejected_unless_installed_from_snapshot() {
    let installed = stopped().await;
    for last in [None, Some(log_id(10)), Some(log_id(20)), Some(log_id(21))] {
        check_with_log(&installed, last).unwrap();
    }

    let node = Node::in_dir(installed);
    node.apply_to(23).await;
    node.store.flush().unwrap();
    let applied = node.close();
    for last in [Some(log_id(23)), Some(log_id(30))] {
        check_with_log(&applied, last).unwrap();
    }
    for last in [None, Some(log_id(20)), Some(log_id(22))] {
        let error = check_with_log(&applied, last).unwrap_err().to_string();
        assert!(error.contains("log is truncated") && error.contains("23 were applied"), "{error}");
    }
}

#[tokio::test]
async fn startup_removes_leftovers() {
    let dir = stopped().await;
    let (state, snapshots) = (dir.path().join("data/state"), dir.path().join("data/snapshots"));
    assert_eq!(names(&state), ["CURRENT", "gen-000002"]);
    let current = names(&snapshots);
    assert_eq!(current.len(), 1);
    for leftover in ["gen-000001", "gen-000003", "gen-000017"] {
        copy_tree(&state.join("gen-000002"), &state.join(leftover)).unwrap();
    }
    fs::write(state.join("CURRENT.new"), "gen-0").unwrap();
    fs::create_dir(state.join("gen-000004")).unwrap();
    let newest = snapshots.join(&current[0]);
    copy_tree(&newest, &snapshots.join("unfinished-1-7")).unwrap();
    copy_tree(&newest, &snapshots.join("00000000000000000003-1-7")).unwrap();
    fs::create_dir(snapshots.join("unfinished-1-8")).unwrap();

    let store = reopen(&dir).unwrap();
    assert_eq!(store.applied_log_id(), Some(log_id(20)));
    assert_eq!(store.snapshots().current().unwrap().0.last_log_id, Some(log_id(20)));
    assert_eq!(names(&snapshots), current);
    assert!(names(&state).iter().all(|name| ["CURRENT", "CURRENT.new", "gen-000002"].contains(&&**name)));
}

#[tokio::test]
async fn startup_keeps_unrelated_files() {
    let dir = stopped().await;
    for subdir in ["state", "snapshots"] {
        fs::create_dir(dir.path().join("data").join(subdir).join("lost+found")).unwrap();
        fs::write(dir.path().join("data").join(subdir).join("notes.txt"), "mine").unwrap();
    }
    reopen(&dir).unwrap();
    for subdir in ["state", "snapshots"] {
        let names = names(&dir.path().join("data").join(subdir));
        assert!(names.contains(&"lost+found".to_owned()) && names.contains(&"notes.txt".to_owned()));
    }
}

#[tokio::test]
async fn interrupted_first_start_is_repeated() {
    let dir = Node::new().close();
    fs::remove_file(dir.path().join("data/state/CURRENT")).unwrap();
    assert_eq!(reopen(&dir).unwrap().applied_log_id(), None);
    fs::remove_file(dir.path().join("data/state/CURRENT")).unwrap();
    fs::remove_dir_all(dir.path().join("data/state/gen-000001")).unwrap();
    assert_eq!(reopen(&dir).unwrap().applied_log_id(), None);
    assert_eq!(names(&dir.path().join("data/state")), ["CURRENT", "gen-000001"]);
}

#[tokio::test]
async fn missing_current_or_generation_is_rejected() {
    let dir = stopped().await;
    let state = dir.path().join("data/state");
    fs::rename(state.join("CURRENT"), dir.path().join("kept")).unwrap();
    let error = reopen(&dir).unwrap_err().to_string();
    assert!(error.contains("gen-000002") && error.contains("CURRENT"), "{error}");
    assert_eq!(names(&state), ["gen-000002"]);

    for invalid in ["", "gen-", "gen-x", "000002", "gen-000002/.."] {
        fs::write(state.join("CURRENT"), invalid).unwrap();
        let error = reopen(&dir).unwrap_err().to_string();
        assert!(error.contains("not a generation name"), "{error}");
    }

    fs::rename(dir.path().join("kept"), state.join("CURRENT")).unwrap();
    fs::rename(state.join("gen-000002"), dir.path().join("kept")).unwrap();
    let error = reopen(&dir).unwrap_err().to_string();
    assert!(error.contains("missing"), "{error}");
    assert_eq!(names(&state), ["CURRENT"]);

    fs::rename(dir.path().join("kept"), state.join("gen-000002")).unwrap();
    assert_eq!(reopen(&dir).unwrap().applied_log_id(), Some(log_id(20)));
}
