//! The archive of a node that goes on meanwhile: it is proven, and then damaged.

use std::fs;
use std::path::Path;
use std::thread;

use super::*;
use crate::command::Command;
use crate::config::ArchiveConfig;
use crate::node::replica::testing::{NOWHERE, Node};

const DAY: Duration = Duration::from_secs(86_400);

/// A cluster of one that archives in this folder what it does, without delay.
fn archived(folder: &Path) -> Node {
    Node::start_alone(NOWHERE, |config| {
        config.archive = Some(ArchiveConfig {
            target: folder.to_str().unwrap().to_owned(),
            interval: Duration::from_millis(20),
            keep: DAY,
            check_interval: DAY,
            key_file: None,
            key: None,
        });
    })
}

/// Tests the archive again and again, until the outcome is as it `is_wanted`.
fn tested(node: &Node, is_wanted: impl Fn(&Check) -> bool) -> Check {
    let scratch = tempfile::tempdir().unwrap();
    let mut tester = Tester::of(&node.replica.service.backups).unwrap();
    assert!(tester.makes_tests, "there is no other member");
    // Each millisecond has a test of its own, beside the one that the node makes by itself.
    tester.trial.site.config.check_interval = Duration::from_millis(1);
    tester.trial.folder = scratch.path().to_owned();
    let until = Instant::now() + Duration::from_secs(60);
    loop {
        let has_begun = node.run(tester.test()).unwrap();
        assert_eq!(fs::read_dir(scratch.path()).unwrap().count(), 0, "nothing is left of it");
        let check = tester.surveys.latest().last_test_restore.filter(|_| has_begun);
        if let Some(check) = check.clone().filter(&is_wanted) {
            return check;
        }
        assert!(Instant::now() < until, "the last outcome was {check:?}");
        thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn an_archive_is_proven_until_a_segment_is_damaged_which_is_then_named() {
    let folder = tempfile::tempdir().unwrap();
    let node = archived(folder.path());
    // The second one comes when there is a copy of the state, and is in the log behind that.
    for (keys, key) in [(1, "a"), (2, "b")] {
        node.run(node.anyone().write(Command::put(key, "v"))).unwrap();
        let check = tested(&node, |check| check.keys == keys);
        assert_eq!((check.node_id, check.error), (1, None));
        assert_eq!(check.end.map(|end| end.revision), Some(node.replica.service.revision()));
    }
    let status = node.run(node.anyone().backup_status()).unwrap();
    assert_eq!(status.target.as_deref(), folder.path().to_str());
    assert!(status.bases > 0 && status.segments > 0 && status.bytes > 0 && !status.windows.is_empty());
    assert_eq!(status.last_test_restore.map(|check| (check.keys, check.error)), Some((2, None)));

    let log = folder.path().join(status.cluster_id.unwrap()).join("log");
    let mut damaged = Vec::new();
    for entry in fs::read_dir(log).unwrap() {
        let path = entry.unwrap().path();
        let mut bytes = fs::read(&path).unwrap();
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        fs::write(&path, bytes).unwrap();
        damaged.push(path.file_name().unwrap().to_str().unwrap().to_owned());
    }
    let failure = tested(&node, |check| check.error.is_some()).error.unwrap();
    assert!(damaged.iter().any(|name| failure.contains(name)), "{failure}");
    let status = node.run(node.anyone().backup_status()).unwrap();
    assert_eq!(status.last_test_restore.and_then(|check| check.error), Some(failure));
}

#[test]
fn a_disk_without_room_for_two_copies_is_spared_and_told() {
    let folder = tempfile::tempdir().unwrap();
    let node = archived(folder.path());
    let tester = Tester::of(&node.replica.service.backups).unwrap();
    let refusal = node.run(tester.restore(u64::MAX / 2)).unwrap_err();
    assert!(refusal.starts_with("node 1 has no room for it"), "{refusal}");
}

#[test]
fn who_does_not_lead_makes_the_tests_unless_there_is_nobody_else() {
    use ServerState::{Candidate, Follower, Leader, Learner, Shutdown};

    let makers = |members| {
        let states = [Leader, Follower, Learner, Candidate, Shutdown];
        states.into_iter().filter(|state| makes_tests(*state, members)).collect::<Vec<_>>()
    };
    assert_eq!(makers(1), [Leader, Follower, Learner]);
    assert_eq!(makers(3), [Follower, Learner]);
}
