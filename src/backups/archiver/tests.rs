//! Archivists at work: one by itself, and others turn by turn.

use std::fs;
use std::path::Path;

use kvorum_archive::{End, SegmentHeader, Target};

use super::*;
use crate::backups::revision_times::unix_ms;
use crate::codec::Reader;
use crate::command::Command;
use crate::mvcc::EngineOptions;
use crate::node::replica::testing::{NOWHERE, Node, eventually};
use crate::store::log::codec::read_entry;
use crate::store::recovery::force_new_cluster::note_former;
use crate::store::replay::{Until, replay};

const DAY: Duration = Duration::from_secs(86_400);

fn options(target: &Path) -> ArchiveConfig {
    ArchiveConfig {
        target: target.to_str().unwrap().to_owned(),
        interval: Duration::from_millis(20),
        keep: DAY,
        check_interval: DAY,
        key_file: None,
        key: None,
    }
}

fn alone() -> Node {
    Node::start_alone(NOWHERE, |_| {})
}

fn write(node: &Node, value: &str) -> i64 {
    node.run(node.anyone().write(Command::put("k", value.to_owned()))).unwrap().revision
}

/// An archivist of a node that works only when it is told to.
struct Turns<'a> {
    node: &'a Node,
    archivist: Archivist,
    archive: Archive,
}

impl<'a> Turns<'a> {
    /// The archive of the cluster `owner`, worked on by `node`.
    fn new(node: &'a Node, target: &Path, owner: &Node) -> Self {
        let archivist = Archivist::new(node.replica.service.backups.desk(options(target)));
        let target = Target::open(target.to_str().unwrap(), None).unwrap();
        let archive = target.archive(&owner.replica.service.cluster_id().unwrap());
        Self { node, archivist, archive }
    }

    fn turn(&mut self) -> Result<(), Trouble> {
        self.node.run(self.archivist.lead(&self.archive))
    }

    /// Takes turns until there are so many copies of the state, and the log goes on behind the last one.
    fn until_copied(&mut self, copies: usize) {
        eventually(|| {
            self.turn().unwrap();
            matches!(self.archivist.chain, Chain::Whole(_)) && self.bases() == copies
        });
    }

    fn bases(&self) -> usize {
        self.node.run(self.line().bases()).unwrap().len()
    }

    /// The archive that it works on.
    fn line(&self) -> Archive {
        self.archivist.line.clone().unwrap_or_else(|| self.archive.clone())
    }

    /// The trouble that stays until somebody does something.
    fn fault(&self) -> Option<String> {
        self.archivist.show(None);
        self.node.replica.service.backups.archivist.figures().fault
    }
}

/// Reads the chain behind the newest copy of the state link by link. Answers the headers.
fn chain_of(node: &Node, archive: &Archive) -> Vec<SegmentHeader> {
    node.run(async {
        let base = archive.bases().await.unwrap().pop().expect("there is a copy of the state");
        let mut end = End { position: base.begin, sum: String::new() };
        let mut headers = Vec::new();
        for stored in archive.segments(&base.begin).await.unwrap() {
            let segment = archive.read_segment(&stored).await.unwrap();
            assert_eq!((segment.header.begin, &segment.header.previous), (end.position, &end.sum));
            let mut entries = Reader::new(segment.entries.clone());
            for index in segment.header.begin.index..segment.header.end.index {
                assert_eq!(read_entry(&mut entries).unwrap().log_id.index, index);
            }
            assert_eq!(entries.remaining(), 0);
            end = End { position: segment.header.end, sum: segment.sum() };
            headers.push(segment.header);
        }
        assert_eq!(archive.end().await.unwrap(), Some(end));
        headers
    })
}

/// Makes the newest state of the archive, which must be that of the node.
fn prove(node: &Node, archive: &Archive) {
    let place = tempfile::tempdir().unwrap();
    let options = EngineOptions::of(1 << 20, 1 << 20);
    let made = node.run(replay(archive, Until::Newest, place.path(), &options)).unwrap();
    let status = node.replica.service.status();
    assert_eq!((made.revision, format!("{:016x}", made.state_hash)), (status.revision, status.state_hash));
}

#[test]
fn a_leader_archives_by_itself_what_leads_to_its_state() {
    let folder = tempfile::tempdir().unwrap();
    let node = Node::start_alone(NOWHERE, |config| {
        config.archive = Some(options(folder.path()));
        config.security.bcrypt_cost = 4;
    });
    let figures = || node.replica.service.backups.archivist.figures();
    let archived = |revision| eventually(|| figures().archived.is_some_and(|end| end.revision >= revision));
    archived(write(&node, "a"));
    // Users take no revision.
    node.run(node.anyone().add_user("bob".to_owned(), Some("bob".to_owned()))).unwrap();
    for value in 0..50 {
        write(&node, &value.to_string());
    }
    archived(write(&node, "z"));
    let found = figures();
    assert_eq!(found.failure, None);
    assert!(found.base_bytes > 0 && found.segments_total > 0 && found.bytes_total > found.base_bytes);
    assert!(unix_ms().abs_diff(found.last_shipped_ms) < 60_000);

    let target = Target::open(folder.path().to_str().unwrap(), None).unwrap();
    let archive = target.archive(&node.replica.service.cluster_id().unwrap());
    assert!(!chain_of(&node, &archive).is_empty());
    prove(&node, &archive);
}

#[test]
fn leaders_that_take_turns_and_a_target_that_was_away_leave_one_chain() {
    let (place, node) = (tempfile::tempdir().unwrap(), alone());
    let target = place.path().join("archive");
    let [mut one, mut other] = [(); 2].map(|()| Turns::new(&node, &target, &node));
    write(&node, "a");
    one.until_copied(1);
    for value in ["b", "c"] {
        write(&node, value);
        one.turn().unwrap();
    }
    // The first part of a new leader has more than one entry, of which it could leave one out.
    for value in ["d", "dd"] {
        write(&node, value);
    }
    other.turn().unwrap();
    chain_of(&node, &other.archive);
    write(&node, "e");
    // It does not know yet that somebody else has gone on, and need not: both have the same log.
    one.turn().unwrap();
    prove(&node, &one.archive);
    one.archivist.looked = None;
    one.turn().unwrap();
    assert_eq!((one.line().cluster_id(), one.fault()), (one.archive.cluster_id(), None));

    let hidden = place.path().join("hidden");
    fs::rename(&target, &hidden).unwrap();
    fs::write(&target, "no folder").unwrap();
    for value in ["f", "g"] {
        write(&node, value);
        let failed = one.turn();
        assert!(matches!(failed, Err(Trouble::Target(_))), "{failed:?}");
        assert!(one.archivist.note(&failed));
    }
    let figures = node.replica.service.backups.archivist.figures();
    assert!(figures.failure.is_some_and(|failure| failure.contains("archive")));
    fs::remove_file(&target).unwrap();
    fs::rename(&hidden, &target).unwrap();
    one.turn().unwrap();

    assert_eq!(one.bases(), 1);
    assert!(chain_of(&node, &one.archive).len() >= 5);
    prove(&node, &one.archive);
}

#[test]
fn behind_a_log_that_was_purged_too_early_another_chain_begins() {
    let (place, node) = (tempfile::tempdir().unwrap(), alone());
    let mut turns = Turns::new(&node, place.path(), &node);
    write(&node, "a");
    turns.until_copied(1);
    write(&node, "b");
    turns.turn().unwrap();
    // As on a node that knows no archive, or can't keep the log for it any longer.
    write(&node, "c");
    node.run(node.replica.service.upkeep.build_snapshot()).unwrap();
    eventually(|| node.replica.service.status().purged_index >= node.replica.service.status().snapshot_index);
    turns.until_copied(2);
    write(&node, "d");
    turns.turn().unwrap();
    let headers = chain_of(&node, &turns.archive);
    assert!(!headers.is_empty() && headers[0].previous.is_empty());
    prove(&node, &turns.archive);
}

#[test]
fn an_older_copy_of_a_data_folder_archives_beside_what_it_never_had() {
    let (place, node, stranger) = (tempfile::tempdir().unwrap(), alone(), alone());
    let mut turns = Turns::new(&node, place.path(), &node);
    write(&node, "a");
    turns.until_copied(1);
    for _ in 0..30 {
        write(&node, "b");
    }
    turns.turn().unwrap();
    assert_eq!(turns.fault(), None);

    // As a node whose folder was replaced by an older copy of it.
    write(&stranger, "c");
    let mut beside = Turns::new(&stranger, place.path(), &node);
    beside.until_copied(1);
    assert_ne!(beside.line().cluster_id(), node.replica.service.cluster_id().unwrap());
    prove(&stranger, &beside.line());
    prove(&node, &turns.archive);
    let fault = beside.fault().unwrap();
    assert!(fault.contains(&format!("backup confirm {}", beside.line().cluster_id())), "{fault}");

    // The next leader finds the same line.
    write(&stranger, "d");
    beside.turn().unwrap();
    write(&stranger, "e");
    let mut next = Turns::new(&stranger, place.path(), &node);
    next.turn().unwrap();
    assert_eq!(next.line().cluster_id(), beside.line().cluster_id());
    prove(&stranger, &next.line());
    stranger.run(next.line().confirm()).unwrap();
    next.archivist.looked = None;
    next.turn().unwrap();
    assert_eq!(next.fault(), None);
}

#[test]
fn two_clusters_with_one_id_spoil_nothing_of_each_other() {
    let place = tempfile::tempdir().unwrap();
    let [folder, copy] = ["one", "copy"].map(|name| place.path().join(name));
    let start = |folder: &Path| Node::start(NOWHERE, |config| config.data_dir = folder.to_owned());
    let first = Node::start_alone(NOWHERE, |config| config.data_dir.clone_from(&folder));
    let target = place.path().join("archive");
    write(&first, "a");
    let mut turns = Turns::new(&first, &target, &first);
    turns.until_copied(1);
    write(&first, "b");
    turns.turn().unwrap();
    drop(turns);
    drop(first);

    copy_folder(&folder, &copy);
    let nodes = [&folder, &copy].map(|folder| start(folder));
    for node in &nodes {
        eventually(|| node.replica.service.is_leader());
    }
    let mut both = nodes.each_ref().map(|node| Turns::new(node, &target, node));
    // Each finds the end that it has, and goes on from there before it knows of the other one.
    for turns in &mut both {
        turns.turn().unwrap();
    }
    for round in 0..3 {
        for (turns, name) in both.iter_mut().zip(["one", "copy"]) {
            for _ in 0..=round {
                write(turns.node, name);
            }
            turns.turn().unwrap();
        }
    }
    for turns in &mut both {
        turns.archivist.looked = None;
        turns.until_copied(1);
        write(turns.node, "last");
        turns.turn().unwrap();
    }
    for turns in &mut both {
        turns.archivist.looked = None;
        turns.turn().unwrap();
        prove(turns.node, &turns.line());
        assert!(turns.fault().is_some());
    }
    assert_ne!(both[0].line().cluster_id(), both[1].line().cluster_id());
}

/// Copies a folder with all that is in it.
fn copy_folder(from: &Path, to: &Path) {
    fs::create_dir(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        let to = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_folder(&entry.path(), &to);
        } else {
            fs::copy(entry.path(), to).unwrap();
        }
    }
}

#[test]
fn a_leader_that_has_never_seen_the_archive_begins_none_where_its_disk_is_away() {
    let (place, node) = (tempfile::tempdir().unwrap(), alone());
    let target = place.path().join("archive");
    let mut turns = Turns::new(&node, &target, &node);
    turns.node.run(turns.archivist.find_home(&turns.archive));
    fs::rename(&target, place.path().join("disk")).unwrap();
    fs::create_dir(&target).unwrap();
    write(&node, "a");
    let refused = turns.turn();
    assert!(matches!(refused, Err(Trouble::Moved { .. })), "{refused:?}");
    assert_eq!(fs::read_dir(&target).unwrap().count(), 0);
}

#[test]
fn a_restored_cluster_tells_in_the_archive_whose_place_it_takes() {
    let (place, node) = (tempfile::tempdir().unwrap(), alone());
    note_former(&node.replica.store.store(), "00000000000000ab").unwrap();
    let mut turns = Turns::new(&node, place.path(), &node);
    write(&node, "a");
    turns.until_copied(1);
    assert_eq!(node.run(turns.archive.formers()).unwrap(), ["00000000000000ab"]);
}

#[test]
fn what_a_look_at_the_target_finds_is_told_until_it_is_mended() {
    let (place, node) = (tempfile::tempdir().unwrap(), alone());
    let path = place.path().join("archive");
    let mut turns = Turns::new(&node, &path, &node);
    let target = Target::open(path.to_str().unwrap(), None).unwrap();
    fs::remove_dir(&path).unwrap();
    fs::write(&path, "no folder").unwrap();
    node.run(turns.archivist.probe(&target));
    assert!(turns.fault().is_some_and(|fault| fault.contains("archive")));
    fs::remove_file(&path).unwrap();
    fs::create_dir(&path).unwrap();
    turns.archivist.probes.as_mut().unwrap().not_before = None;
    node.run(turns.archivist.probe(&target));
    assert_eq!(turns.fault(), None);
}
