//! Tests recovery after quorum loss: inspecting the surviving nodes, and applying the rest of their logs.

use std::cmp::Reverse;
use std::path::PathBuf;
use std::sync::Arc;

use openraft::storage::{IOFlushed, RaftLogStorage as _};
use openraft::type_config::TypeConfigExt as _;

use super::*;
use crate::TypeConfig;
use crate::recovery::salvage::{SalvageSource, StagedState, beyond_log};
use crate::recovery::{self, Inspection, Options};
use crate::store::data_dir::ClusterId;
use crate::store::repair::inspect::{DataDirReport, Readability, finish_log};
use crate::store::{FatalHook, LogOptions, RocksLogStore, generation};

/// Returns the directory of a stopped node that has applied the synthetic log up to `last`.
async fn stopped_at(last: u64) -> (DataDir, TempDir) {
    let node = Node::new();
    node.apply_to(last).await;
    let Node { store, data, dir, .. } = node;
    drop(store);
    (data, dir)
}

/// Writes `entries` to the directory's log.
async fn write_log(data: &DataDir, entries: Vec<Entry>) {
    let fatal: FatalHook = Arc::new(|error| panic!("{error}"));
    let mut log = RocksLogStore::open(&data.log(), LogOptions::default(), fatal).unwrap();
    let (flushed, written) = TypeConfig::oneshot();
    log.append(entries, IOFlushed::signal(flushed)).await.unwrap();
    written.await.unwrap().unwrap();
    log.close().await.unwrap();
}

#[tokio::test]
async fn finish_log_applies_whole_log() {
    let (data, _dir) = stopped_at(30).await;
    write_log(&data, (0..=60).map(entry).collect()).await;
    for _ in 0..2 {
        let report = DataDirReport::inspect(&data).unwrap();
        assert_eq!((report.applied, report.end), (30, Some(log_id(60))));
        assert!(
            report.members().iter().any(|(id, _, votes)| *id == 101 && !votes),
            "the membership of entry 57"
        );
        assert!(report.others_had_quorum(&[1].into()) && !report.others_had_quorum(&[1, 3].into()));
        assert!(report.has_quorum(&[1, 3].into()) && !report.has_quorum(&[1, 101].into()));
    }

    let store = finish_log(&data, true, &small()).await.unwrap();
    let intact = Node::new();
    intact.apply_to(60).await;
    assert_eq!(store.applied_log_id(), Some(log_id(60)));
    assert_same(&dump(&store.mvcc()), &intact.dump());
}

#[tokio::test]
async fn recovery_that_fails_to_seal_keeps_the_log() {
    let (data, _dir) = stopped_at(30).await;
    write_log(&data, (0..=60).map(entry).collect()).await;
    data.bootstrap(ClusterId(7)).unwrap();
    data.begin_recovery().unwrap();
    let (root, log) = (data.root().to_owned(), data.log());
    drop(data);

    // Block the temporary file through which `IDENTITY` is replaced.
    fs::create_dir(root.join("IDENTITY.new")).unwrap();
    let Ok(Inspection::Planned(plan)) = recovery::plan(&[root]) else { panic!("no recovery is planned") };
    let error = recovery::execute(&plan, Options::default()).await.unwrap_err();
    assert!(error.message.contains("IDENTITY"), "{error}");
    assert!(RocksLogStore::exists(&log).unwrap());
}

/// Returns the last log id of a node whose log has one entry from each of `leaders`, all in the same term.
async fn end_of(leaders: &[u64]) -> Option<LogId> {
    let (data, _dir) = stopped_at(0).await;
    let entry = |(index, leader): (u64, &u64)| {
        let log_id = LogId::new(LeaderId::new(5, *leader), index);
        Entry { log_id, payload: Payload::Blank }
    };
    write_log(&data, (0..).zip(leaders).map(entry).collect()).await;
    DataDirReport::inspect(&data).unwrap().end
}

#[tokio::test]
async fn later_leader_in_same_term_has_higher_log_id() {
    // Openraft lets a node replace a leader with a lower id within the same term.
    assert!(end_of(&[1, 1, 2]).await > end_of(&[1, 1, 1, 1, 1]).await);
}

#[tokio::test]
async fn pending_snapshot_is_installed_with_or_without_log() {
    let ahead = Node::new();
    ahead.apply_to(200).await;
    let (_, snapshot) = ahead.build().await;
    for has_log in [false, true] {
        let (data, _dir) = stopped_at(10).await;
        if has_log {
            write_log(&data, (0..=10).map(entry).collect()).await;
        }
        copy_tree(snapshot.path(), &data.snapshots().join(snapshot.id())).unwrap();
        let report = DataDirReport::inspect(&data).unwrap();
        assert_eq!((report.log == Readability::Intact, report.end), (has_log, Some(log_id(200))));
        assert_eq!(report.revision, ahead.hash().0);

        let store = finish_log(&data, has_log, &small()).await.unwrap();
        assert_eq!(store.applied_log_id(), Some(log_id(200)));
        assert_eq!(store.mvcc().state_hash(), ahead.hash());
    }
}

/// Returns the state's SST files, largest first.
fn tables(data: &DataDir) -> Vec<PathBuf> {
    let state = generation::dir(&data.state(), generation::FIRST);
    let files = fs::read_dir(state).unwrap().map(|entry| entry.unwrap().path());
    let mut tables: Vec<_> =
        files.filter(|path| path.extension().is_some_and(|name| name == "sst")).collect();
    tables.sort_by_key(|path| (Reverse(path.metadata().unwrap().len()), path.clone()));
    tables
}

/// Toggles a bit near the start of one SST file.
fn flip_bit(data: &DataDir, table: usize) {
    let table = &tables(data)[table];
    let mut bytes = fs::read(table).unwrap();
    bytes[10] ^= 1;
    fs::write(table, bytes).unwrap();
}

/// Inspects the directory and verifies all of its contents.
fn read(data: &DataDir) -> DataDirReport {
    let mut report = DataDirReport::inspect(data).unwrap();
    report.read_all(data).unwrap();
    report
}

/// Installs the staged state, applies the log, and compares the result with a node at entry 60.
async fn assert_recovers_fully(staged: StagedState, data: &DataDir) {
    staged.install(data).unwrap();
    let store = finish_log(data, true, &small()).await.unwrap();
    let intact = Node::new();
    intact.apply_to(60).await;
    assert_same(&dump(&store.mvcc()), &intact.dump());
}

#[tokio::test]
async fn corrupt_state_is_rebuilt_from_complete_log() {
    let (data, _dir) = stopped_at(30).await;
    write_log(&data, (0..=60).map(entry).collect()).await;
    flip_bit(&data, 0);
    let report = read(&data);
    assert!(
        report.log == Readability::Intact && matches!(report.state, Readability::Corrupt(_)),
        "{report:?}"
    );
    let source = SalvageSource::find(&data, &report, &[]).unwrap().unwrap();
    assert_eq!(source, SalvageSource::Log);
    assert_recovers_fully(source.stage(&data, &[], &small()).unwrap(), &data).await;
}

#[tokio::test]
async fn corrupt_copies_are_merged_at_same_entry() {
    let [(one, _one), (two, _two)] = [stopped_at(45).await, stopped_at(30).await];
    for data in [&one, &two] {
        write_log(data, (0..=60).map(entry).collect()).await;
        let fatal: FatalHook = Arc::new(|error| panic!("{error}"));
        let mut log = RocksLogStore::open(&data.log(), LogOptions::default(), fatal).unwrap();
        log.purge(log_id(20)).await.unwrap();
        log.close().await.unwrap();
    }
    flip_bit(&one, 0);
    assert_eq!(SalvageSource::find(&one, &read(&one), &[]).unwrap(), None, "there is no salvage source");
    let intact = read(&two);
    let source = SalvageSource::find(&one, &read(&one), &[&intact]).unwrap().unwrap();
    assert!(matches!(&source, SalvageSource::Copy(from) if from.starts_with(two.root())), "{source:?}");

    // The second copy is behind, and advancing it may need its corrupt part. Whichever file is corrupt, the
    // result must be complete or an error.
    let mut staged = Vec::new();
    for table in 0..tables(&two).len() {
        flip_bit(&two, table);
        if let Some(source @ SalvageSource::Merged(_)) =
            SalvageSource::find(&one, &read(&one), &[&read(&two)]).unwrap()
        {
            staged.extend(source.stage(&one, &[], &small()).map(|staged| (source, staged)));
        }
        flip_bit(&two, table);
    }
    let (_, last) = staged.last().expect("at least one corruption leaves the merge possible");
    assert!(last.repaired > 0 && last.verified > 0, "{last:?}");
    assert_recovers_fully(*last, &one).await;
}

/// Flips a bit in the largest log file with `extension`, at `tenths` tenths of its length.
fn corrupt_log(data: &DataDir, extension: &str, tenths: usize) {
    let files = fs::read_dir(data.log()).unwrap().map(|entry| entry.unwrap().path());
    let file = files.filter(|path| path.extension().is_some_and(|it| it == extension));
    let file = file.max_by_key(|path| path.metadata().unwrap().len()).unwrap();
    let mut bytes = fs::read(&file).unwrap();
    let at = bytes.len() * tenths / 10;
    bytes[at] ^= 1;
    fs::write(file, bytes).unwrap();
}

#[tokio::test]
async fn logs_corrupt_at_different_offsets_merge_into_complete_log() {
    let fatal: FatalHook = Arc::new(|error| panic!("{error}"));
    for (first, second) in [(("log", 2), ("log", 7)), (("sst", 1), ("log", 5))] {
        let [(one, _one), (two, _two)] = [stopped_at(10).await, stopped_at(5).await];
        for (data, (extension, tenths)) in [(&one, first), (&two, second)] {
            // The next open flushes these to an SST file.
            write_log(data, (0..=30).map(entry).collect()).await;
            let mut log =
                RocksLogStore::open(&data.log(), LogOptions::default(), Arc::clone(&fatal)).unwrap();
            for index in 31..=60 {
                let (flushed, written) = TypeConfig::oneshot();
                log.append([entry(index)], IOFlushed::signal(flushed)).await.unwrap();
                written.await.unwrap().unwrap();
            }
            log.close().await.unwrap();
            corrupt_log(data, extension, tenths);
            assert!(read(data).log.corruption().is_some(), "{extension} {tenths}");
        }
        let report = read(&one);
        let alone = beyond_log(&one, &report, &[]).unwrap();
        assert!(alone.last().is_none_or(|last| last.log_id < log_id(60)), "no entry after a gap is used");
        let beyond = beyond_log(&one, &report, &[&two]).unwrap();
        SalvageSource::from_intact(&report)
            .unwrap()
            .stage(&one, &beyond, &small())
            .unwrap()
            .install(&one)
            .unwrap();
        let intact = Node::new();
        intact.apply_to(60).await;
        assert_same(&dump(&finish_log(&one, false, &small()).await.unwrap().mvcc()), &intact.dump());
    }
}

#[tokio::test]
async fn log_with_corrupt_middle_is_not_trusted_alone() {
    let (data, _dir) = stopped_at(10).await;
    let large = |index| {
        let mut rng = SplitMix64(index);
        let value: Vec<_> = (0..8_000).map(|_| rng.below(256) as u8).collect();
        normal(index, &Command::put("k", value))
    };
    write_log(&data, (0..=10).map(entry).chain((11..=60).map(large)).collect()).await;
    // This open flushes them to an SST file with several blocks.
    write_log(&data, vec![entry(61)]).await;
    corrupt_log(&data, "sst", 5);
    let report = read(&data);
    assert!(report.log.corruption().is_some());
    assert_eq!(report.end, Some(log_id(10)));
    let last = beyond_log(&data, &report, &[]).unwrap().pop().unwrap().log_id;
    assert!(log_id(10) < last && last < log_id(60), "{last}");
}
