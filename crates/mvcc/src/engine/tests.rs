//! Tests the engine's guarantees: ordering, atomic batches, crash consistency, and poisoning after a failed
//! write.

use std::path::Path;

use super::*;

const LOG: ColumnFamilySpec = ColumnFamilySpec { name: "log", workload: Workload::Queue };
const METADATA: ColumnFamilySpec = ColumnFamilySpec { name: "cells", workload: Workload::Metadata };

fn small() -> EngineOptions {
    EngineOptions::new(1 << 20, 1 << 18)
}

fn open(dir: &Path, wal: Wal) -> Db {
    Db::open(dir, &[LOG, METADATA], wal, &small()).unwrap()
}

fn append(db: &Db, indexes: std::ops::Range<u64>) -> Batch {
    let mut batch = Batch::new();
    for index in indexes {
        batch.put(db.family("log"), &index.to_be_bytes(), format!("entry {index}").as_bytes());
    }
    batch
}

#[test]
fn exact_bytes_counts_live_data_up_to_limit() {
    let dir = tempfile::tempdir().unwrap();
    let db = open(dir.path(), Wal::Internal);
    let mut batch = append(&db, 0..3);
    batch.delete(db.family("log"), &1_u64.to_be_bytes());
    batch.put(db.family("cells"), b"k", b"v");
    db.write(batch).unwrap();
    assert_eq!((db.exact_bytes(32, ""), db.exact_bytes(31, "")), (Some(2 * (8 + 7) + 2), None));
    assert_eq!(db.exact_bytes(32, "log"), Some(2));
}

fn indexes(db: &Db, scan: Scan) -> Vec<u64> {
    let mut cursor = db.cursor(db.family("log"), scan);
    let mut found = Vec::new();
    cursor.first().unwrap();
    while let Some(key) = cursor.key() {
        found.push(u64::from_be_bytes(key.try_into().unwrap()));
        cursor.step().unwrap();
    }
    found
}

/// Copies a live database as a process crash would leave it, without the data that is only in memory.
fn crash(db: &Db, from: &Path, to: &Path) {
    db.keep_obsolete_files();
    copy_dir(from, to);
}

/// Copies a database directory, MANIFEST first, so that every table it lists is present. (With file deletion
/// disabled, a live database only adds files.)
pub(crate) fn copy_dir(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    let names = |is_manifest: bool| {
        let names = std::fs::read_dir(from).unwrap().map(|entry| entry.unwrap().file_name());
        names.filter(move |name| name.to_string_lossy().starts_with("MANIFEST") == is_manifest)
    };
    // List the other files only after copying the MANIFESTs, or some that they reference could be missed.
    let manifests: Vec<_> = names(true).collect();
    for name in manifests.into_iter().chain(std::iter::once_with(|| names(false)).flatten()) {
        match std::fs::copy(from.join(&name), to.join(&name)) {
            Ok(_) => {}
            // The file was already being deleted, so nothing references it.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            Err(error) => panic!("copying {name:?}: {error}"),
        }
    }
}

/// Runs `work`, and also returns the number of tombstones it skipped.
pub(crate) fn count_skipped_tombstones<T>(work: impl FnOnce() -> T) -> (T, u64) {
    use rocksdb::perf::{PerfContext, PerfMetric, PerfStatsLevel, set_perf_stats};

    set_perf_stats(PerfStatsLevel::EnableCount);
    let mut perf = PerfContext::default();
    perf.reset();
    let done = work();
    let skipped = perf.metric(PerfMetric::InternalDeleteSkippedCount);
    set_perf_stats(PerfStatsLevel::Disable);
    (done, skipped)
}

#[test]
fn synced_append_survives_crash_in_order() {
    let dir = tempfile::tempdir().unwrap();
    let copy = tempfile::tempdir().unwrap();
    let db = open(dir.path(), Wal::Internal);
    db.write(append(&db, 250..300)).unwrap();
    db.write_synced(append(&db, 300..310)).unwrap();
    crash(&db, dir.path(), copy.path());
    let db = open(copy.path(), Wal::Internal);
    assert_eq!(indexes(&db, Scan::default()), (250..310).collect::<Vec<_>>());
    assert_eq!(db.last_key(db.family("log")).unwrap().unwrap(), 309_u64.to_be_bytes());
    let middle = Scan {
        start: Some(255_u64.to_be_bytes().to_vec()),
        end: Some(258_u64.to_be_bytes().to_vec()),
        bypass_cache: true,
        max_skipped: None,
    };
    assert_eq!(indexes(&db, middle), [255, 256, 257]);
    let entry = db.get(db.family("log"), &256_u64.to_be_bytes()).unwrap().unwrap();
    assert_eq!(&*entry, b"entry 256");
}

#[test]
fn cursor_seeks_to_both_sides_of_missing_key() {
    let dir = tempfile::tempdir().unwrap();
    let db = open(dir.path(), Wal::Internal);
    db.write(append(&db, 0..2)).unwrap();
    db.write(append(&db, 7..9)).unwrap();
    let mut cursor = db.cursor(db.family("log"), Scan::default());
    cursor.seek(&5_u64.to_be_bytes()).unwrap();
    assert_eq!(cursor.entry().unwrap(), (7_u64.to_be_bytes().as_slice(), b"entry 7".as_slice()));
    cursor.seek_for_prev(&5_u64.to_be_bytes()).unwrap();
    assert_eq!(cursor.key().unwrap(), 1_u64.to_be_bytes());
    cursor.seek(&9_u64.to_be_bytes()).unwrap();
    assert_eq!(cursor.key(), None);
    cursor.step().unwrap();
    assert_eq!(cursor.key(), None);
}

#[test]
fn cursor_steps_back_to_lower_bound() {
    let dir = tempfile::tempdir().unwrap();
    let db = open(dir.path(), Wal::Internal);
    db.write(append(&db, 0..6)).unwrap();
    let scan = Scan { start: Some(3_u64.to_be_bytes().to_vec()), ..Scan::default() };
    let mut cursor = db.cursor(db.family("log"), scan);
    cursor.last().unwrap();
    // Keys written after the cursor was created are not visible.
    db.write(append(&db, 6..7)).unwrap();
    let mut found = Vec::new();
    while let Some(key) = cursor.key() {
        found.push(u64::from_be_bytes(key.try_into().unwrap()));
        cursor.step_back().unwrap();
    }
    assert_eq!(found, [5, 4, 3]);
    cursor.step_back().unwrap();
    assert_eq!(cursor.key(), None);
}

#[test]
fn delete_range_removes_only_its_range() {
    let dir = tempfile::tempdir().unwrap();
    let db = open(dir.path(), Wal::Internal);
    db.write(append(&db, 0..1000)).unwrap();
    db.flush().unwrap();
    let (start, end) = (0_u64.to_be_bytes(), 900_u64.to_be_bytes());
    let mut batch = Batch::new();
    batch.delete_range(db.family("log"), &start, &end);
    db.write_synced(batch).unwrap();
    assert_eq!(indexes(&db, Scan::default()), (900..1000).collect::<Vec<_>>());
}

#[test]
fn crash_without_wal_recovers_to_batch_boundary() {
    let dir = tempfile::tempdir().unwrap();
    let copy = tempfile::tempdir().unwrap();
    let db = open(dir.path(), Wal::External);
    db.write_synced(append(&db, 0..3)).unwrap();
    db.write(append(&db, 3..6)).unwrap();
    crash(&db, dir.path(), copy.path());
    assert_eq!(indexes(&open(copy.path(), Wal::External), Scan::default()), [0, 1, 2]);
}

#[test]
fn clean_shutdown_without_wal_loses_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let db = open(dir.path(), Wal::External);
    db.write(append(&db, 0..3)).unwrap();
    drop(db);
    assert_eq!(indexes(&open(dir.path(), Wal::External), Scan::default()), [0, 1, 2]);
}

#[test]
fn view_does_not_see_later_batches() {
    let dir = tempfile::tempdir().unwrap();
    let db = open(dir.path(), Wal::External);
    db.write(append(&db, 0..1)).unwrap();
    let view = db.view();
    db.write(append(&db, 1..2)).unwrap();
    assert!(view.get(db.family("log"), &1_u64.to_be_bytes()).unwrap().is_none());
    let mut cursor = view.cursor(db.family("log"), Scan::default());
    cursor.last().unwrap();
    assert_eq!(cursor.key().unwrap(), 0_u64.to_be_bytes());
}

#[test]
fn failed_write_poisons_database() {
    let dir = tempfile::tempdir().unwrap();
    drop(open(dir.path(), Wal::External));
    let db = Db::open_read_only(dir.path(), &[LOG, METADATA], Wal::External, &small()).unwrap();
    assert!(db.poison().is_none());
    assert!(matches!(db.write(append(&db, 0..1)), Err(StorageError::Database { .. })));
    assert!(matches!(db.write(append(&db, 0..1)), Err(StorageError::Poisoned(_))));
    assert!(matches!(db.flush(), Err(StorageError::Poisoned(_))));
    assert!(matches!(db.checkpoint(&dir.path().join("copy")), Err(StorageError::Poisoned(_))));
    assert!(matches!(db.poison(), Some(StorageError::Database { .. })));
}

#[test]
fn missing_manifest_is_corruption() {
    let dir = tempfile::tempdir().unwrap();
    drop(open(dir.path(), Wal::Internal));
    let current = std::fs::read_to_string(dir.path().join("CURRENT")).unwrap();
    std::fs::write(dir.path().join("CURRENT"), current.replace("MANIFEST-0", "MANIFEST-4")).unwrap();
    let error = Db::open(dir.path(), &[LOG, METADATA], Wal::Internal, &small()).err().unwrap();
    assert!(error.is_corruption(), "{error}");
}

#[test]
fn abandoned_database_is_not_flushed() {
    let noise: Vec<u8> = (0..10_000_u32).map(|at| (at.wrapping_mul(0x9e37_79b9) >> 24) as u8).collect();
    let sst_bytes = |abandon: bool| {
        let dir = tempfile::tempdir().unwrap();
        let db = open(dir.path(), Wal::External);
        let mut batch = Batch::new();
        for index in 0..5_u64 {
            batch.put(db.family("log"), &index.to_be_bytes(), &noise);
        }
        db.write(batch).unwrap();
        if abandon {
            db.abandon();
        }
        drop(db);
        let files = std::fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap());
        let tables = files.filter(|file| file.file_name().to_string_lossy().ends_with(".sst"));
        tables.map(|file| file.metadata().unwrap().len()).sum::<u64>()
    };
    assert!(sst_bytes(false) > 5_000);
    assert!(sst_bytes(true) < 5_000);
}

#[test]
fn unknown_column_families_are_named_and_rejected() {
    let dir = tempfile::tempdir().unwrap();
    drop(open(dir.path(), Wal::External));
    let error = Db::open(dir.path(), &[LOG], Wal::External, &small()).err().unwrap().to_string();
    assert!(error.contains("unknown to this release (cells)"), "{error}");
    assert!(error.contains("newer release"), "{error}");
}

#[test]
fn open_database_cannot_be_opened_twice() {
    let dir = tempfile::tempdir().unwrap();
    let _db = open(dir.path(), Wal::External);
    assert!(Db::open(dir.path(), &[LOG, METADATA], Wal::External, &small()).is_err());
}

#[test]
fn read_only_open_leaves_checkpoint_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    let checkpoint = dir.path().join("checkpoint");
    let db = open(&dir.path().join("db"), Wal::External);
    db.write(append(&db, 0..3)).unwrap();
    db.checkpoint(&checkpoint).unwrap();
    db.write(append(&db, 3..6)).unwrap();
    let files = || {
        let mut files: Vec<_> = std::fs::read_dir(&checkpoint)
            .unwrap()
            .map(|entry| entry.unwrap())
            .map(|entry| (entry.file_name(), entry.metadata().unwrap().len()))
            .collect();
        files.sort();
        files
    };
    let before = files();
    let copy = Db::open_read_only(&checkpoint, &[LOG, METADATA], Wal::External, &small()).unwrap();
    assert_eq!(indexes(&copy, Scan::default()), [0, 1, 2]);
    drop(copy);
    assert_eq!(files(), before);
}

/// Regression test for the early return that [`Db::flush`] works around.
#[test]
fn flush_persists_writes_made_during_earlier_flush() {
    for round in 0..15_u64 {
        let root = tempfile::tempdir().unwrap();
        let [live, crashed, checkpoint] =
            ["live", "crashed", "checkpoint"].map(|name| root.path().join(name));
        let db = open(&live, Wal::External);
        let mark = |number: u64| {
            let mut batch = Batch::new();
            batch.put(db.family("cells"), b"mark", &number.to_be_bytes());
            db.write(batch).unwrap();
        };
        let fill_buffers = || {
            for index in 0..5 + round % 5 {
                let mut batch = Batch::new();
                batch.put(db.family("log"), &index.to_be_bytes(), &vec![0; 50_000]);
                db.write(batch).unwrap();
                mark(index);
            }
        };
        let marked = |dir: &Path| {
            let db = open(dir, Wal::External);
            let mark = db.get(db.family("cells"), b"mark").unwrap().unwrap();
            u64::from_be_bytes((*mark).try_into().unwrap())
        };
        fill_buffers();
        mark(100);
        db.flush().unwrap();
        crash(&db, &live, &crashed);
        assert_eq!(marked(&crashed), 100, "after a crash, round {round}");
        fill_buffers();
        mark(101);
        db.checkpoint(&checkpoint).unwrap();
        assert_eq!(marked(&checkpoint), 101, "in a checkpoint, round {round}");
        fill_buffers();
        mark(102);
        drop(db);
        assert_eq!(marked(&live), 102, "after a clean stop, round {round}");
    }
}

#[test]
fn durable_read_sees_only_flushed_data() {
    let dir = tempfile::tempdir().unwrap();
    let db = open(dir.path(), Wal::External);
    let key = 0_u64.to_be_bytes();
    let durable = || db.get_durable(db.family("log"), &key).unwrap().map(|value| value.to_vec());
    db.write(append(&db, 0..1)).unwrap();
    assert_eq!(durable(), None);
    db.flush().unwrap();
    assert_eq!(durable().unwrap(), b"entry 0");
    let mut batch = Batch::new();
    batch.delete(db.family("log"), &key);
    db.write(batch).unwrap();
    assert_eq!(durable().unwrap(), b"entry 0");
    db.flush().unwrap();
    assert_eq!(durable(), None);
}

#[test]
fn released_view_causes_no_rewrite_of_data_that_was_written_in_order() {
    for workload in [Workload::Queue, Workload::Values] {
        let dir = tempfile::tempdir().unwrap();
        let db =
            Db::open(dir.path(), &[ColumnFamilySpec { workload, ..LOG }], Wal::External, &small()).unwrap();
        // Enough files for RocksDB to move them to the last level.
        for file in 0..9 {
            db.write(append(&db, 100 * file..100 * (file + 1))).unwrap();
            db.flush().unwrap();
        }
        db.wait_for_background_work();
        let sizes = || db.sst_files("log").unwrap().iter().map(|file| file.bytes).collect::<Vec<_>>();
        let before = sizes();

        drop(db.view());
        db.wait_for_background_work();
        assert_eq!(sizes(), before, "{workload:?}");
    }
}
