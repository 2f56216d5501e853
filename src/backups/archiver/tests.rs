//! Archiver tests: one with the real background thread, the others stepped manually.

mod repair;

use std::fs;
use std::path::Path;

use kvorum_archive::{ChainEnd, Mark, SegmentHeader, Target};
use kvorum_core::codec::Reader;
use kvorum_core::command::Command;
use kvorum_mvcc::EngineOptions;

use super::*;
use crate::backups::revision_times::unix_ms;
use crate::node::replica::testing::{NOWHERE, Node, eventually};
use crate::store::lineage::set_former_archive;
use crate::store::log::codec::read_entry;
use crate::store::replay::{Until, replay};

const DAY: Duration = Duration::from_secs(86_400);

fn options(target: &Path) -> ArchiveConfig {
    ArchiveConfig {
        target: target.to_str().unwrap().to_owned(),
        interval: Duration::from_millis(20),
        retention: DAY,
        check_interval: DAY,
        key_file: None,
        key: None,
    }
}

fn single_node() -> Node {
    Node::start_single_voter(NOWHERE, |_| {})
}

fn write(node: &Node, value: &str) -> i64 {
    node.run(node.anonymous().write(Command::put("k", value.to_owned()))).unwrap().revision
}

/// An archiver that runs only when the test steps it.
struct ManualArchiver<'a> {
    node: &'a Node,
    archiver: Archiver,
    archive: Archive,
}

impl<'a> ManualArchiver<'a> {
    /// Creates an archiver on `node` that writes to the archive of `owner`'s cluster.
    fn new(node: &'a Node, target: &Path, owner: &Node) -> Self {
        let archiver = Archiver::new(node.replica.service.backups.archiver_state(options(target)));
        let target = Target::open(target.to_str().unwrap(), None).unwrap();
        let archive = target.archive(&owner.replica.service.cluster_id().unwrap());
        Self { node, archiver, archive }
    }

    fn step(&mut self) -> Result<(), ArchiverError> {
        self.node.run(self.archiver.lead(&self.archive))
    }

    /// Steps until the archive has `count` base backups and the chain continues from the last one.
    fn step_until_bases(&mut self, count: usize) {
        eventually(|| {
            self.step().unwrap();
            matches!(self.archiver.chain, Chain::Intact(_)) && self.bases() == count
        });
    }

    /// Makes the latest base backup a day old, and steps until the chain continues from the next one.
    fn take_daily_base(&mut self) {
        // Run the periodic check now, while the base backup still has its real name.
        self.archiver.last_poll = None;
        self.step().unwrap();
        let Chain::Intact(tail) = &mut self.archiver.chain else { panic!("there is no chain") };
        let previous = tail.base.begin;
        tail.base.begin.time_ms -= log_shipping::DAY_MS;
        eventually(|| {
            self.step().unwrap();
            matches!(&self.archiver.chain, Chain::Intact(tail) if tail.base.begin > previous)
        });
    }

    /// Ships `count` writes, each in its own segment.
    fn ship_writes(&mut self, count: usize) {
        for number in 0..count {
            write(self.node, &number.to_string());
            self.step().unwrap();
        }
    }

    fn bases(&self) -> usize {
        self.node.run(self.timeline().bases()).unwrap().len()
    }

    /// Returns the timeline that the archiver writes to.
    fn timeline(&self) -> Archive {
        self.archiver.timeline.clone().unwrap_or_else(|| self.archive.clone())
    }

    /// Returns the error that needs operator action, if any.
    fn blocking_error(&self) -> Option<String> {
        self.archiver.publish_errors(None);
        self.node.replica.service.backups.archiver.metrics().blocking_error
    }
}

/// Archives writes of `node` in `target`, as two base backups with several segments after each. Returns the settings.
pub(in crate::backups) fn archive_two_days(node: &Node, target: &Path) -> ArchiveConfig {
    let mut manual = ManualArchiver::new(node, target, node);
    manual.step_until_bases(1);
    manual.ship_writes(3);
    manual.take_daily_base();
    manual.ship_writes(3);
    options(target)
}

/// Verifies each link of the chain after the latest base backup, and returns the segment headers.
fn chain_of(node: &Node, archive: &Archive) -> Vec<SegmentHeader> {
    node.run(async {
        let base = archive.bases().await.unwrap().pop().expect("a base backup exists");
        let mut end = ChainEnd { position: base.begin, checksum: String::new() };
        let mut headers = Vec::new();
        for stored in archive.segments(&base.begin).await.unwrap() {
            let segment = archive.read_segment(&stored).await.unwrap();
            assert_eq!((segment.header.begin, &segment.header.previous), (end.position, &end.checksum));
            let mut entries = Reader::new(segment.entries.clone());
            for index in segment.header.begin.index..segment.header.end.index {
                assert_eq!(read_entry(&mut entries).unwrap().log_id.index, index);
            }
            assert_eq!(entries.remaining(), 0);
            end = ChainEnd { position: segment.header.end, checksum: segment.checksum() };
            headers.push(segment.header);
        }
        assert_eq!(archive.end().await.unwrap(), Some(end));
        headers
    })
}

/// Restores the archive's latest state and asserts that it equals the node's.
fn assert_restores(node: &Node, archive: &Archive) {
    let temp = tempfile::tempdir().unwrap();
    let options = EngineOptions::new(1 << 20, 1 << 20);
    let restored = node.run(replay(archive, Until::Newest, temp.path(), &options)).unwrap();
    let status = node.replica.service.status();
    assert_eq!(
        (restored.revision, format!("{:016x}", restored.state_hash)),
        (status.revision, status.state_hash.unwrap())
    );
}

#[test]
fn leader_archive_restores_to_current_state() {
    let started_ms = unix_ms();
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start_single_voter(NOWHERE, |config| {
        config.archive = Some(options(dir.path()));
        config.security.bcrypt_cost = 4;
    });
    let metrics = || node.replica.service.backups.archiver.metrics();
    let archived = |revision| eventually(|| metrics().archived.is_some_and(|end| end.revision >= revision));
    archived(write(&node, "a"));
    // Adding a user does not advance the revision.
    node.run(node.anonymous().add_user("bob".to_owned(), Some("bob".to_owned()))).unwrap();
    for value in 0..50 {
        write(&node, &value.to_string());
    }
    archived(write(&node, "z"));
    let found = metrics();
    assert_eq!(found.last_error, None);
    assert!(found.base_bytes > 0 && found.segments_total > 0 && found.bytes_total > found.base_bytes);
    assert!((started_ms..=unix_ms()).contains(&found.last_shipped_ms));

    let target = Target::open(dir.path().to_str().unwrap(), None).unwrap();
    let archive = target.archive(&node.replica.service.cluster_id().unwrap());
    assert!(!chain_of(&node, &archive).is_empty());
    assert_restores(&node, &archive);
}

#[test]
fn chain_survives_leader_changes_and_target_outage() {
    let (temp, node) = (tempfile::tempdir().unwrap(), single_node());
    let target = temp.path().join("archive");
    let [mut one, mut other] = [(); 2].map(|()| ManualArchiver::new(&node, &target, &node));
    write(&node, "a");
    one.step_until_bases(1);
    for value in ["b", "c"] {
        write(&node, value);
        one.step().unwrap();
    }
    // Give the new leader's first segment several entries, so that it could skip one.
    for value in ["d", "dd"] {
        write(&node, value);
    }
    other.step().unwrap();
    chain_of(&node, &other.archive);
    write(&node, "e");
    // It has not noticed the other writer yet, which is harmless: both have the same log.
    one.step().unwrap();
    assert_restores(&node, &one.archive);
    one.archiver.last_poll = None;
    one.step().unwrap();
    assert_eq!((one.timeline().cluster_id(), one.blocking_error()), (one.archive.cluster_id(), None));

    let hidden = temp.path().join("hidden");
    fs::rename(&target, &hidden).unwrap();
    fs::write(&target, "not a directory").unwrap();
    for value in ["f", "g"] {
        write(&node, value);
        let failed = one.step();
        assert!(matches!(failed, Err(ArchiverError::Target(_))), "{failed:?}");
        assert!(one.archiver.record_result(&failed));
    }
    let metrics = node.replica.service.backups.archiver.metrics();
    assert!(metrics.last_error.is_some_and(|failure| failure.contains("archive")));
    fs::remove_file(&target).unwrap();
    fs::rename(&hidden, &target).unwrap();
    one.step().unwrap();

    assert_eq!(one.bases(), 1);
    assert!(chain_of(&node, &one.archive).len() >= 5);
    assert_restores(&node, &one.archive);
}

#[test]
fn backlog_keeps_the_times_of_changes_that_take_no_revision() {
    let temp = tempfile::tempdir().unwrap();
    let node = Node::start_single_voter(NOWHERE, |config| config.security.bcrypt_cost = 4);
    let mut manual = ManualArchiver::new(&node, temp.path(), &node);
    let revision = write(&node, "a");
    manual.step_until_bases(1);
    manual.step().unwrap();

    // Returns a time at which the current state has been sampled, and its hash.
    let sampled = || {
        let auth_version = node.replica.state_machine.auth_store().version();
        let last = || {
            node.replica
                .service
                .backups
                .revision_times
                .samples(Mark { time_ms: u64::MAX, revision }, revision)
        };
        eventually(|| last().pop().is_some_and(|sample| sample.auth_version == auth_version));

        // The next change must not fall into the same millisecond.
        let now_ms = unix_ms();
        eventually(|| unix_ms() > now_ms);
        (now_ms, node.replica.service.status().state_hash.unwrap())
    };
    let mut states = vec![sampled()];
    for user in ["ann", "bob"] {
        node.run(node.anonymous().add_user(user.to_owned(), Some(user.to_owned()))).unwrap();
        states.push(sampled());
    }
    write(&node, "b");
    manual.step().unwrap();

    let options = EngineOptions::new(1 << 20, 1 << 20);
    for (time_ms, state_hash) in states {
        let dir = tempfile::tempdir().unwrap();
        let restored = node.run(replay(&manual.archive, Until::Time(time_ms), dir.path(), &options)).unwrap();
        assert_eq!((restored.revision, format!("{:016x}", restored.state_hash)), (revision, state_hash));
    }
}

#[test]
fn base_backup_has_the_auth_version_that_dates_it() {
    let temp = tempfile::tempdir().unwrap();
    let node = Node::start_single_voter(NOWHERE, |config| config.security.bcrypt_cost = 4);
    let manual = ManualArchiver::new(&node, temp.path(), &node);
    let revision = write(&node, "a");
    node.run(node.anonymous().add_user("ann".to_owned(), Some("ann".to_owned()))).unwrap();

    let handles = manual.archiver.node_handles().unwrap();
    let base = node.run(base_backup::create(handles, &manual.archiver.state.revision_times)).unwrap();
    let auth_version = node.replica.state_machine.auth_store().version();
    assert_eq!((base.hash_point.revision, base.hash_point.auth_version), (revision, auth_version));
}

#[test]
fn early_log_purge_starts_new_chain() {
    let (temp, node) = (tempfile::tempdir().unwrap(), single_node());
    let mut manual = ManualArchiver::new(&node, temp.path(), &node);
    write(&node, "a");
    manual.step_until_bases(1);
    write(&node, "b");
    manual.step().unwrap();
    // Purge like a node that has no archive configured, or can no longer retain the log for it.
    write(&node, "c");
    node.run(node.replica.service.maintenance.build_snapshot()).unwrap();
    eventually(|| node.replica.service.status().purged_index >= node.replica.service.status().snapshot_index);
    manual.step_until_bases(2);
    write(&node, "d");
    manual.step().unwrap();
    let headers = chain_of(&node, &manual.archive);
    assert!(!headers.is_empty() && headers[0].previous.is_empty());
    assert_restores(&node, &manual.archive);
}

#[test]
fn idle_archive_gets_daily_bases_and_is_pruned_without_an_upload() {
    let (temp, node) = (tempfile::tempdir().unwrap(), single_node());
    let mut manual = ManualArchiver::new(&node, temp.path(), &node);
    write(&node, "a");
    manual.step_until_bases(1);
    manual.take_daily_base();

    // An operator lowers the retention and restarts the node, as on a full target.
    let mut restarted = ManualArchiver::new(&node, temp.path(), &node);
    restarted.archiver.state.options.retention = Duration::ZERO;
    restarted.step().unwrap();
    assert_eq!(restarted.bases(), 1);
    write(&node, "b");
    restarted.step().unwrap();
    assert_restores(&node, &restarted.archive);
}

#[test]
fn rolled_back_data_dir_starts_new_timeline() {
    let (temp, node, rolled_back) = (tempfile::tempdir().unwrap(), single_node(), single_node());
    let mut manual = ManualArchiver::new(&node, temp.path(), &node);
    write(&node, "a");
    manual.step_until_bases(1);
    for _ in 0..30 {
        write(&node, "b");
    }
    manual.step().unwrap();
    assert_eq!(manual.blocking_error(), None);

    // Simulate a node whose data directory was replaced by an older copy.
    write(&rolled_back, "c");
    let mut forked = ManualArchiver::new(&rolled_back, temp.path(), &node);
    forked.step_until_bases(1);
    assert_ne!(forked.timeline().cluster_id(), node.replica.service.cluster_id().unwrap());
    assert_restores(&rolled_back, &forked.timeline());
    assert_restores(&node, &manual.archive);
    let error = forked.blocking_error().unwrap();
    assert!(error.contains(&format!("backup confirm {}", forked.timeline().cluster_id())), "{error}");

    // The next leader finds the same timeline.
    write(&rolled_back, "d");
    forked.step().unwrap();
    write(&rolled_back, "e");
    let mut next = ManualArchiver::new(&rolled_back, temp.path(), &node);
    next.step().unwrap();
    assert_eq!(next.timeline().cluster_id(), forked.timeline().cluster_id());
    assert_restores(&rolled_back, &next.timeline());
    rolled_back.run(next.timeline().confirm()).unwrap();
    next.archiver.last_poll = None;
    next.step().unwrap();
    assert_eq!(next.blocking_error(), None);

    // So does a leader after a base backup that no write follows.
    next.take_daily_base();
    let mut idle = ManualArchiver::new(&rolled_back, temp.path(), &node);
    idle.step().unwrap();
    assert_eq!(idle.timeline().cluster_id(), forked.timeline().cluster_id());
    assert_eq!(idle.blocking_error(), None);
}

#[test]
fn clusters_with_same_id_use_separate_timelines() {
    let temp = tempfile::tempdir().unwrap();
    let [dir, copy] = ["one", "copy"].map(|name| temp.path().join(name));
    let start = |dir: &Path| Node::start(NOWHERE, |config| config.data_dir = dir.to_owned());
    let first = Node::start_single_voter(NOWHERE, |config| config.data_dir.clone_from(&dir));
    let target = temp.path().join("archive");
    write(&first, "a");
    let mut manual = ManualArchiver::new(&first, &target, &first);
    manual.step_until_bases(1);
    write(&first, "b");
    manual.step().unwrap();
    drop(manual);
    drop(first);

    copy_dir(&dir, &copy);
    let nodes = [&dir, &copy].map(|dir| start(dir));
    for node in &nodes {
        eventually(|| node.replica.service.is_leader());
    }
    let mut both = nodes.each_ref().map(|node| ManualArchiver::new(node, &target, node));
    // Both find an end that matches their log, and extend it before noticing each other.
    for manual in &mut both {
        manual.step().unwrap();
    }
    for round in 0..3 {
        for (manual, name) in both.iter_mut().zip(["one", "copy"]) {
            for _ in 0..=round {
                write(manual.node, name);
            }
            manual.step().unwrap();
        }
    }
    for manual in &mut both {
        manual.archiver.last_poll = None;
        manual.step_until_bases(1);
        write(manual.node, "last");
        manual.step().unwrap();
    }
    for manual in &mut both {
        manual.archiver.last_poll = None;
        manual.step().unwrap();
        assert_restores(manual.node, &manual.timeline());
        assert!(manual.blocking_error().is_some());
    }
    assert_ne!(both[0].timeline().cluster_id(), both[1].timeline().cluster_id());
}

/// Copies a directory recursively.
pub(in crate::backups) fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        let to = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_dir(&entry.path(), &to);
        } else {
            fs::copy(entry.path(), to).unwrap();
        }
    }
}

#[test]
fn new_leader_starts_no_archive_on_unmounted_disk() {
    let (temp, node) = (tempfile::tempdir().unwrap(), single_node());
    let target = temp.path().join("archive");
    let mut manual = ManualArchiver::new(&node, &target, &node);
    manual.node.run(manual.archiver.record_dir_id(&manual.archive));
    fs::rename(&target, temp.path().join("disk")).unwrap();
    fs::create_dir(&target).unwrap();
    write(&node, "a");
    let result = manual.step();
    assert!(matches!(result, Err(ArchiverError::Moved { .. })), "{result:?}");
    assert_eq!(fs::read_dir(&target).unwrap().count(), 0);
}

#[test]
fn restored_cluster_records_predecessor() {
    let (temp, node) = (tempfile::tempdir().unwrap(), single_node());
    set_former_archive(&node.replica.state_machine.mvcc(), "00000000000000ab", None).unwrap();
    let mut manual = ManualArchiver::new(&node, temp.path(), &node);
    write(&node, "a");
    manual.step_until_bases(1);
    assert_eq!(node.run(manual.archive.predecessors()).unwrap(), ["00000000000000ab"]);
}

#[test]
fn probe_failure_is_reported_until_fixed() {
    let (temp, node) = (tempfile::tempdir().unwrap(), single_node());
    let path = temp.path().join("archive");
    let mut manual = ManualArchiver::new(&node, &path, &node);
    let target = Target::open(path.to_str().unwrap(), None).unwrap();
    fs::remove_dir(&path).unwrap();
    fs::write(&path, "not a directory").unwrap();
    node.run(manual.archiver.probe(&target));
    assert!(manual.blocking_error().is_some_and(|error| error.contains("archive")));
    fs::remove_file(&path).unwrap();
    fs::create_dir(&path).unwrap();
    manual.archiver.probe_retry.as_mut().unwrap().not_before = None;
    node.run(manual.archiver.probe(&target));
    assert_eq!(manual.blocking_error(), None);
}

#[test]
fn archiver_that_panics_fails_the_verdict() {
    let (temp, node) = (tempfile::tempdir().unwrap(), single_node());
    let backups = &node.replica.service.backups;
    let state = backups.archiver_state(options(temp.path()));
    worker::start(ArchiverState { node: Box::new(|| panic!("hunter2")), ..state });

    // Both a leader's `error` and any member's `blocking_error` fail it.
    eventually(|| backups.archiver.metrics().blocking_error.is_some());
    let status = backups.archiver.metrics().status(unix_ms());
    assert_eq!(status.error, status.blocking_error);
    assert!(status.error.is_some_and(|error| error.contains("it panicked") && !error.contains("hunter2")));
}
