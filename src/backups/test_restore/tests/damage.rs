//! Whatever happens to an archive, a healthy verdict after a test restore means that a restore reaches its end.

use std::path::PathBuf;

use kvorum_api::{ArchiveState, BackupHealth, ConfigCheck, judge_archive};
use kvorum_archive::Position;
use kvorum_mvcc::EngineOptions;
use proptest::prelude::*;
use proptest::sample::Index;
use proptest::test_runner::TestRunner;

use super::*;
use crate::backups::archiver::tests::{archive_two_days, copy_dir};
use crate::backups::catalog_cache::ArchiveLocation;
use crate::store::replay::{Until, replay_with_fallback};

#[derive(Debug, Clone, Copy)]
enum Damage {
    Delete,
    Truncate(Index),
    Flip(Index),
    /// The object gets the contents of another one.
    Overwrite(Index),
}

fn damages() -> impl Strategy<Value = Vec<(Index, Damage)>> {
    let damage = prop_oneof![
        Just(Damage::Delete),
        any::<Index>().prop_map(Damage::Truncate),
        any::<Index>().prop_map(Damage::Flip),
        any::<Index>().prop_map(Damage::Overwrite),
    ];
    prop::collection::vec((any::<Index>(), damage), 0..4)
}

/// Returns the base backups and segments of the archive in `dir`, in order.
fn objects(dir: &Path) -> Vec<PathBuf> {
    let entries = ["base", "log"].into_iter().flat_map(|name| fs::read_dir(dir.join(name)).unwrap());
    let mut files: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
    files.sort();
    files
}

fn inflict(damage: Damage, file: &Path, others: &[PathBuf]) {
    let mut bytes = fs::read(file).unwrap();
    match damage {
        Damage::Delete => return fs::remove_file(file).unwrap(),
        Damage::Overwrite(other) => bytes = fs::read(other.get(others)).unwrap(),
        Damage::Truncate(_) | Damage::Flip(_) if bytes.is_empty() => {}
        Damage::Truncate(at) => bytes.truncate(at.index(bytes.len())),
        Damage::Flip(at) => *at.get_mut(&mut bytes) ^= 1,
    }
    fs::write(file, bytes).unwrap();
}

/// A copy of an archive, and a node that has seen it end at `end`.
struct Copy<'a> {
    node: &'a Node,
    tester: Tester,
    archive: Archive,
    dir: PathBuf,
    _temp: tempfile::TempDir,
}

impl<'a> Copy<'a> {
    fn of(node: &'a Node, original: &ArchiveConfig) -> Self {
        let temp = tempfile::tempdir().unwrap();
        let target = temp.path().join("archive");
        copy_dir(Path::new(&original.target), &target);
        let cluster_id = node.replica.service.cluster_id().unwrap();
        let config = ArchiveConfig { target: target.to_str().unwrap().to_owned(), ..original.clone() };
        let source = ArchiveLocation { config, cluster_id: cluster_id.clone() };
        let archive = node.run(source.open()).unwrap();

        let backups = &node.replica.service.backups;
        let progress = Arc::new(Progress::default());
        progress.update(|metrics| {
            metrics.archived = backups.archiver.metrics().archived;
            metrics.timeline = Some(cluster_id.clone());
        });
        let tester = Tester {
            node: 1,
            job: RestoreJob {
                source,
                data_dir: temp.path().to_owned(),
                space: Arc::clone(&backups.node.space),
            },
            runs_tests: true,
            catalog_cache: Arc::default(),
            progress,
            runtime: backups.node.runtime.clone(),
        };
        Self { node, tester, archive, dir: target.join(cluster_id), _temp: temp }
    }

    /// Runs a test restore and an inspection. Returns the verdict, and the end of the restorable interval.
    fn judge(&self) -> (BackupHealth, Option<Position>) {
        self.node.run(self.tester.test()).unwrap();
        self.node.run(self.tester.progress.inspect(&self.archive)).unwrap();
        let status = self.tester.progress.metrics().status(unix_ms());
        let state = ArchiveState::of_cluster(&[(1, &status)], Some(1), &ConfigCheck::default(), unix_ms());
        let end = self.node.run(self.archive.catalog()).unwrap().windows.pop().map(|window| window.to);
        (judge_archive(&state).health, end)
    }

    fn restore(&self, until: Until) -> Result<i64, String> {
        let (dir, options) = (tempfile::tempdir().unwrap(), EngineOptions::new(1 << 20, 1 << 20));
        let replayed =
            self.node.run(replay_with_fallback(&self.archive, until, dir.path(), &options, &|_, _| {}));
        replayed.map(|(replayed, ..)| replayed.revision).map_err(|error| error.to_string())
    }
}

#[test]
fn verdict_is_unhealthy_or_a_restore_reaches_the_claimed_revision() {
    let (temp, node) = (tempfile::tempdir().unwrap(), Node::start_single_voter(NOWHERE, |_| {}));
    let original = archive_two_days(&node, temp.path());
    let latest = node.replica.service.revision();

    let check = |damages: Vec<(Index, Damage)>| {
        let copy = Copy::of(&node, &original);
        for (which, damage) in &damages {
            let files = objects(&copy.dir);
            inflict(*damage, which.get(&files), &files);
        }

        let (health, end) = copy.judge();
        let claimed = end.map(|end| end.revision);
        prop_assert!(health == BackupHealth::Healthy || !damages.is_empty());
        if health == BackupHealth::Healthy {
            prop_assert_eq!((claimed, copy.restore(Until::Newest)), (Some(latest), Ok(latest)));
        } else if let (Some(claimed), [_]) = (claimed, &damages[..]) {
            // A test restore ends at the first bad object, so only then is the whole interval known.
            prop_assert_eq!(copy.restore(Until::Revision(claimed)), Ok(claimed));
        }
        Ok(())
    };
    let config = ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(48) };
    TestRunner::new(config).run(&damages(), check).unwrap();
}

#[test]
fn finding_is_withdrawn_once_a_test_restore_has_read_its_object() {
    let (temp, node) = (tempfile::tempdir().unwrap(), Node::start_single_voter(NOWHERE, |_| {}));
    let copy = Copy::of(&node, &archive_two_days(&node, temp.path()));
    let base = node.run(copy.archive.bases()).unwrap().pop().unwrap().begin;
    node.run(copy.archive.record_finding(Finding::BadBase(base))).unwrap();
    assert!(node.run(copy.archive.inspect(None, &[])).unwrap().damage.is_some());

    assert_eq!(copy.judge().0, BackupHealth::Healthy);
    assert_eq!(node.run(copy.archive.findings()).unwrap(), []);
}

#[test]
fn gap_before_the_latest_base_fails_only_one_test_restore() {
    let (temp, node) = (tempfile::tempdir().unwrap(), Node::start_single_voter(NOWHERE, |_| {}));
    let mut copy = Copy::of(&node, &archive_two_days(&node, temp.path()));
    fs::remove_file(&objects(&copy.dir)[3]).unwrap();
    assert_eq!(copy.judge().0, BackupHealth::Failing);

    // Without a record of the failure, the next test is due.
    fs::remove_dir_all(copy.dir.join("check")).unwrap();
    copy.tester.progress = Arc::default();
    assert_eq!(copy.judge().0, BackupHealth::Healthy);
}
