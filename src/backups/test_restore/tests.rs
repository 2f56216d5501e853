//! Test restores of a running node's archive, both intact and corrupt.

mod damage;

use std::fs;
use std::path::Path;
use std::thread;

use kvorum_config::ArchiveConfig;
use kvorum_core::command::Command;

use super::*;
use crate::node::replica::testing::{NOWHERE, Node};

const DAY: Duration = Duration::from_secs(86_400);

/// Starts a single-node cluster that archives to `dir` at a short interval.
fn archived(dir: &Path) -> Node {
    Node::start_single_voter(NOWHERE, |config| {
        config.archive = Some(ArchiveConfig {
            target: dir.to_str().unwrap().to_owned(),
            interval: Duration::from_millis(20),
            retention: DAY,
            check_interval: DAY,
            key_file: None,
            key: None,
        });
    })
}

/// Repeats test restores until the result satisfies `is_wanted`.
fn tested(node: &Node, is_wanted: impl Fn(&TestRestoreRecord) -> bool) -> TestRestoreRecord {
    let scratch = tempfile::tempdir().unwrap();
    let mut tester = Tester::new(&node.replica.service.backups).unwrap();
    assert!(tester.runs_tests, "there is no other member");
    // Use a 1 ms interval, so that these tests do not collide with the node's own.
    tester.job.source.config.check_interval = Duration::from_millis(1);
    tester.job.data_dir = scratch.path().to_owned();
    let until = Instant::now() + Duration::from_secs(60);
    loop {
        node.run(tester.test()).unwrap();
        assert_eq!(fs::read_dir(scratch.path()).unwrap().count(), 0, "the test restore leaves no files");
        let check = tester.progress.metrics().last_test_restore;
        if let Some(check) = check.clone().filter(&is_wanted) {
            return check;
        }
        assert!(Instant::now() < until, "the last outcome was {check:?}");
        thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn test_restore_succeeds_then_names_corrupt_segment() {
    let dir = tempfile::tempdir().unwrap();
    let node = archived(dir.path());
    // The second write comes after the base backup, so it is restored from the log.
    for (keys, key) in [(1, "a"), (2, "b")] {
        node.run(node.anonymous().write(Command::put(key, "v"))).unwrap();
        let check = tested(&node, |check| check.keys == keys);
        assert_eq!((check.node_id, check.error), (1, None));
        assert_eq!(check.end.map(|end| end.revision), Some(node.replica.service.revision()));
    }
    let status = node.run(node.anonymous().backup_status()).unwrap();
    assert_eq!(status.target.as_deref(), dir.path().to_str());
    assert!(status.bases > 0 && status.segments > 0 && status.bytes > 0 && !status.windows.is_empty());
    assert_eq!(status.last_test_restore.map(|check| (check.keys, check.error)), Some((2, None)));

    let log = dir.path().join(status.cluster_id.unwrap()).join("log");
    let mut corrupted = Vec::new();
    for entry in fs::read_dir(log).unwrap() {
        let path = entry.unwrap().path();
        let mut bytes = fs::read(&path).unwrap();
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        fs::write(&path, bytes).unwrap();
        corrupted.push(path.file_name().unwrap().to_str().unwrap().to_owned());
    }
    let failure = tested(&node, |check| check.error.is_some()).error.unwrap();
    assert!(corrupted.iter().any(|name| failure.contains(name)), "{failure}");
    let status = node.run(node.anonymous().backup_status()).unwrap();
    assert_eq!(status.last_test_restore.and_then(|check| check.error), Some(failure));
}

#[test]
fn test_restore_keeps_the_priority_of_its_thread() {
    let dir = tempfile::tempdir().unwrap();
    let node = archived(dir.path());
    let scratch = tempfile::tempdir().unwrap();
    let mut job = Tester::new(&node.replica.service.backups).unwrap().job;
    job.data_dir = scratch.path().to_owned();
    let niceness = || rustix::process::getpriority_process(None).unwrap();
    let before = niceness();
    let (result_tx, _outcome) = tokio::sync::oneshot::channel();
    job.run(result_tx);
    assert_eq!(niceness(), before);
}

#[test]
fn test_restore_reports_insufficient_disk_space() {
    let dir = tempfile::tempdir().unwrap();
    let node = archived(dir.path());
    let tester = Tester::new(&node.replica.service.backups).unwrap();
    let error = node.run(tester.restore(u64::MAX / 2)).unwrap_err().reason;
    assert!(error.starts_with("node 1 has too little disk space"), "{error}");
}

#[test]
fn leader_runs_test_restores_only_when_alone() {
    use ServerState::{Candidate, Follower, Leader, Learner, Shutdown};

    let eligible = |members| {
        let states = [Leader, Follower, Learner, Candidate, Shutdown];
        states.into_iter().filter(|state| runs_tests(*state, members)).collect::<Vec<_>>()
    };
    assert_eq!(eligible(1), [Leader, Follower, Learner]);
    assert_eq!(eligible(3), [Follower, Learner]);
}
