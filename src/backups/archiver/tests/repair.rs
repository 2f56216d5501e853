//! The leader's audit: it finds damage by itself, and repairs it at most once an hour.

use std::path::PathBuf;

use kvorum_archive::{Finding, Key};

use super::*;

impl ManualArchiver<'_> {
    /// Steps with an inspection that is due, and returns the damage that it has found.
    fn inspect(&mut self) -> Option<String> {
        self.archiver.audit.next = None;
        self.step().unwrap();
        self.archiver.state.progress.metrics().inspection.unwrap().1.damage
    }

    /// Inspects again as if the damage had lasted, and returns whether a repair is then due.
    fn outlast_repair_delay(&mut self) -> bool {
        self.archiver.audit.damaged_since = Instant::now().checked_sub(audit::REPAIR_DELAY);
        self.inspect();
        self.archiver.audit.is_repair_due
    }

    /// Returns the file of the segment that is the `nth` from the end.
    fn segment_file(&self, nth: usize) -> PathBuf {
        let log = Path::new(&self.archiver.state.options.target).join(self.archive.cluster_id()).join("log");
        let mut files: Vec<_> = fs::read_dir(log).unwrap().map(|entry| entry.unwrap().path()).collect();
        files.sort();
        files.into_iter().nth_back(nth).unwrap()
    }
}

fn archiver_with_log<'a>(node: &'a Node, target: &Path) -> ManualArchiver<'a> {
    let mut manual = ManualArchiver::new(node, target, node);
    manual.step_until_bases(1);
    manual.ship_writes(3);
    assert_eq!(manual.inspect(), None);
    manual
}

#[test]
fn repair_follows_each_kind_of_damage() {
    let damages: [fn(&ManualArchiver<'_>); 6] = [
        |manual| fs::remove_file(manual.segment_file(1)).unwrap(),
        |manual| fs::remove_file(manual.segment_file(0)).unwrap(),
        |manual| fs::write(manual.segment_file(0), "").unwrap(),
        |manual| fs::write(manual.segment_file(1), "cut").unwrap(),
        |manual| {
            let base = manual.segment_file(0).parent().unwrap().with_file_name("base");
            fs::write(fs::read_dir(base).unwrap().next().unwrap().unwrap().path(), "cut").unwrap();
        },
        |manual| {
            let base = manual.node.run(manual.archive.bases()).unwrap()[0].begin;
            manual.node.run(manual.archive.record_finding(Finding::BadBase(base))).unwrap();
        },
    ];
    for (number, damage) in damages.into_iter().enumerate() {
        let (temp, node) = (tempfile::tempdir().unwrap(), single_node());
        let mut manual = archiver_with_log(&node, temp.path());
        damage(&manual);
        assert!(manual.inspect().is_some(), "{number}");
        manual.ship_writes(2);
        assert!(manual.inspect().is_some(), "later segments hide damage {number}");

        assert!(manual.outlast_repair_delay(), "{number}");
        eventually(|| manual.inspect().is_none());
        manual.ship_writes(1);
        assert_eq!(manual.bases(), 2, "{number}");
        assert_restores(&node, &manual.archive);
    }
}

#[test]
fn repair_is_not_repeated_within_an_hour_even_by_another_leader() {
    let (temp, node) = (tempfile::tempdir().unwrap(), single_node());
    let mut manual = archiver_with_log(&node, temp.path());
    fs::remove_file(manual.segment_file(1)).unwrap();
    assert!(manual.outlast_repair_delay());
    eventually(|| manual.inspect().is_none());

    manual.ship_writes(3);
    fs::remove_file(manual.segment_file(1)).unwrap();
    for mut leader in [manual, ManualArchiver::new(&node, temp.path(), &node)] {
        assert!(!leader.outlast_repair_delay());
        assert!(leader.inspect().is_some_and(|damage| damage.contains("lacks the log entries")));
    }
}

#[test]
fn repair_is_not_needed_for_a_segment_that_returns() {
    let (temp, node) = (tempfile::tempdir().unwrap(), single_node());
    let mut manual = archiver_with_log(&node, &temp.path().join("archive"));
    let (file, aside) = (manual.segment_file(1), temp.path().join("aside"));
    fs::rename(&file, &aside).unwrap();
    assert!(manual.inspect().is_some());

    fs::rename(&aside, &file).unwrap();
    assert!(!manual.outlast_repair_delay());
    assert_eq!((manual.inspect(), manual.bases()), (None, 1));
}

#[test]
fn new_leader_replaces_lost_bases_without_taking_them_for_an_unmounted_share() {
    let (temp, node) = (tempfile::tempdir().unwrap(), single_node());
    let manual = archiver_with_log(&node, temp.path());
    fs::remove_dir_all(temp.path().join(manual.archive.cluster_id()).join("base")).unwrap();

    let mut restarted = ManualArchiver::new(&node, temp.path(), &node);
    restarted.step_until_bases(1);
    assert_restores(&node, &restarted.archive);
}

#[test]
fn inspection_finds_an_encrypted_base_that_does_not_decrypt() {
    let damages: [fn(&mut Vec<u8>); 3] = [|bytes| bytes[200] ^= 1, |bytes| bytes.fill(7), Vec::clear];
    for damage in damages {
        let (temp, node) = (tempfile::tempdir().unwrap(), single_node());
        let (target, key_file) = (temp.path().join("archive"), temp.path().join("key"));
        fs::write(&key_file, "5e".repeat(32)).unwrap();
        let mut manual = ManualArchiver::new(&node, &target, &node);
        let encrypted = Target::open(target.to_str().unwrap(), Some(Key::read(&key_file).unwrap())).unwrap();
        manual.archive = encrypted.archive(manual.archive.cluster_id());
        manual.step_until_bases(1);
        manual.ship_writes(1);

        let mut bases = fs::read_dir(target.join(manual.archive.cluster_id()).join("base")).unwrap();
        let base = bases.next().unwrap().unwrap().path();
        let mut bytes = fs::read(&base).unwrap();
        damage(&mut bytes);
        fs::write(&base, bytes).unwrap();
        assert!(manual.inspect().is_some_and(|damage| damage.contains("/base/")));
        assert_eq!(node.run(manual.archive.catalog()).unwrap().windows, []);
    }
}
