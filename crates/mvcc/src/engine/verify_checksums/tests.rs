//! Tests checksum verification with a flipped bit in each kind of file, and on live databases.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

use rocksdb::{BottommostLevelCompaction, CompactOptions};

use super::*;
use crate::engine::tests::copy_dir;
use crate::engine::{Batch, ColumnFamilySpec, Db, EngineOptions, Wal, Workload, options_with_checksums};

const KEYS: ColumnFamilySpec = ColumnFamilySpec { name: "keys", workload: Workload::Lookup };
const VALUES: ColumnFamilySpec = ColumnFamilySpec { name: "values", workload: Workload::Values };

fn open(dir: &Path) -> Db {
    let small = EngineOptions::new(1 << 20, 1 << 18);
    Db::open(dir, &[KEYS, VALUES], Wal::External, &small).unwrap()
}

fn fill(db: &Db, keys: std::ops::Range<u32>) {
    let mut batch = Batch::new();
    for key in keys {
        let value = key.wrapping_mul(0x9e37_79b9).to_le_bytes().repeat(20);
        batch.put(db.family("keys"), &key.to_be_bytes(), &value);
        batch.put(db.family("values"), &key.to_be_bytes(), &value);
    }
    db.write_synced(batch).unwrap();
}

fn check(dir: &Path) -> Result<Option<u64>, StorageError> {
    check_files(dir, &mut |_| ControlFlow::Continue(()))
}

/// Returns the SST and blob files in `dir`.
fn stored_files(dir: &Path) -> BTreeSet<PathBuf> {
    let files = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    files.filter(|path| path.extension().is_some_and(|end| end == "sst" || end == "blob")).collect()
}

fn flip(path: &Path, at: usize) {
    let mut bytes = fs::read(path).unwrap();
    bytes[at] ^= 0x10;
    fs::write(path, bytes).unwrap();
}

/// Flips one bit at a time at offsets throughout a file, and returns those that do not yield an error
/// matching `is_expected`.
fn undetected(
    dir: &Path,
    path: &Path,
    step: usize,
    is_expected: impl Fn(&StorageError) -> bool,
) -> Vec<usize> {
    let length = usize::try_from(fs::metadata(path).unwrap().len()).unwrap();
    // Indexes, properties and the footer are at the end.
    let offsets = (0..length).filter(|at| at % step == 0 || length - at < 64);
    let is_undetected = |at: &usize| {
        flip(path, *at);
        let outcome = check(dir);
        flip(path, *at);
        !outcome.is_err_and(|error| {
            assert!(error.to_string().contains(&*dir.to_string_lossy()), "{error}");
            is_expected(&error)
        })
    };
    offsets.filter(is_undetected).collect()
}

#[test]
fn bit_flip_is_detected_anywhere_and_names_file() {
    let dir = tempfile::tempdir().unwrap();
    let db = open(dir.path());
    fill(&db, 0..200);
    fill(&db, 100..300);
    drop(db);
    let files = stored_files(dir.path());
    let all = files.iter().map(|file| fs::metadata(file).unwrap().len()).sum();
    assert_eq!(check(dir.path()).unwrap(), Some(all));
    for file in &files {
        assert_eq!(
            undetected(dir.path(), file, 997, StorageError::is_corruption),
            [0; 0],
            "{}",
            file.display()
        );
        flip(file, 20);
        let Err(StorageError::CorruptFile { path, .. }) = check(dir.path()) else {
            panic!("corruption was not detected")
        };
        assert_eq!(path, *file);
        flip(file, 20);
    }
    let current = dir.path().join("CURRENT");
    let manifest = dir.path().join(fs::read_to_string(&current).unwrap().trim_end());
    for file in [current, manifest] {
        assert_eq!(
            undetected(dir.path(), &file, 1, StorageError::is_corruption),
            [0; 0],
            "{}",
            file.display()
        );
    }
    fs::remove_file(files.first().unwrap()).unwrap();
    assert!(check(dir.path()).unwrap_err().is_corruption());
}

#[test]
fn file_without_a_checksum_fails_the_check_and_is_not_called_corrupt() {
    let dir = tempfile::tempdir().unwrap();
    let db = DB::open_default(dir.path()).unwrap();
    db.put(b"key", b"value").unwrap();
    db.flush().unwrap();
    drop(db);
    assert!(!check(dir.path()).unwrap_err().is_corruption());
}

#[test]
fn verified_files_match_live_files() {
    let dir = tempfile::tempdir().unwrap();
    let db = open(dir.path());
    // Write enough to trigger compactions that delete blob files.
    for round in 0..40 {
        fill(&db, round * 500..round * 500 + 2_000);
        let mut batch = Batch::new();
        batch.delete_range(db.family("values"), &0_u32.to_be_bytes(), &(round * 500).to_be_bytes());
        db.write(batch).unwrap();
    }
    let copy = dir.path().join("copy");
    db.checkpoint(&copy).unwrap();
    let listed = |dir: &Path| -> BTreeSet<_> {
        data_files(dir).unwrap().into_iter().map(|file| dir.join(file.name)).collect()
    };
    assert_eq!(stored_files(&copy), listed(&copy));
    drop(db);
    // A cancelled compaction may have left extra files.
    assert!(listed(dir.path()).is_subset(&stored_files(dir.path())));
}

#[test]
fn files_deleted_during_verification_are_not_corruption() {
    let dir = tempfile::tempdir().unwrap();
    let mut options = options_with_checksums();
    options.create_if_missing(true);
    options.set_disable_auto_compactions(true);
    let db = DB::open(&options, dir.path()).unwrap();
    for round in 0..3 {
        db.put(b"key", [round; 100]).unwrap();
        db.flush().unwrap();
    }
    let before = stored_files(dir.path());
    let mut verifier = FileVerifier::new(dir.path());
    assert_eq!(verifier.resume(&mut |_| ControlFlow::Break(())).unwrap(), None);
    let mut compaction = CompactOptions::default();
    compaction.set_bottommost_level_compaction(BottommostLevelCompaction::Force);
    db.compact_range_opt(None::<&[u8]>, None::<&[u8]>, &compaction);
    drop(db);
    // Obsolete files are deleted on the next open.
    drop(DB::open(&options, dir.path()).unwrap());
    assert!(before.len() == 3 && stored_files(dir.path()).is_disjoint(&before));
    assert_eq!(verifier.resume(&mut |_| ControlFlow::Continue(())).unwrap(), Some(0));
    assert!(check(dir.path()).unwrap().is_some_and(|read| read > 0));
}

#[test]
fn torn_manifest_tail_is_ignored() {
    let dir = tempfile::tempdir().unwrap();
    let db = open(&dir.path().join("db"));
    fill(&db, 0..10);
    let copy = dir.path().join("copy");
    db.keep_obsolete_files();
    copy_dir(&dir.path().join("db"), &copy);
    let manifest = copy.join(fs::read_to_string(copy.join("CURRENT")).unwrap().trim_end());
    let original = fs::read(&manifest).unwrap();
    let end = original.iter().rposition(|byte| *byte != 0).unwrap();
    for missing in 1..8 {
        fs::write(&manifest, &original[..end - missing]).unwrap();
        check(&copy).unwrap();
    }
}

#[test]
fn single_bit_flip_is_corrected_but_two_are_not() {
    let dir = tempfile::tempdir().unwrap();
    fill(&open(dir.path()), 0..200);
    for file in stored_files(dir.path()) {
        let (original, name) = (fs::read(&file).unwrap(), file.file_name().unwrap());
        for offsets in [&[0][..], &[original.len() / 2], &[original.len() - 1], &[3, 9]] {
            let copy = tempfile::tempdir().unwrap();
            copy_dir(dir.path(), copy.path());
            let (corrupt, linked) = (copy.path().join(name), copy.path().join("linked"));
            for at in offsets {
                flip(&corrupt, *at);
            }
            fs::hard_link(&corrupt, &linked).unwrap();
            let repaired = correct_single_bit(copy.path());
            if offsets.len() == 1 {
                assert_eq!(repaired.unwrap(), [name.to_str().unwrap()]);
                assert!(fs::read(corrupt).unwrap() == original && fs::read(linked).unwrap() != original);
            } else {
                assert!(repaired.unwrap_err().is_corruption());
            }
        }
    }
}

#[test]
fn header_or_footer_bit_flip_is_not_mistaken_for_newer_format() {
    let dir = tempfile::tempdir().unwrap();
    fill(&open(dir.path()), 0..20);
    drop(open(dir.path()));
    let read = || {
        let small = EngineOptions::new(1 << 20, 1 << 18);
        let db = Db::open_read_only(dir.path(), &[KEYS, VALUES], Wal::External, &small)?;
        let families = ["keys", "values"].into_iter().filter(|family| db.has_family(family));
        families.into_iter().try_for_each(|family| db.get(db.family(family), &[0; 4]).map(drop))
    };
    let mut unknown = BTreeSet::new();
    // One file of each kind.
    let files = stored_files(dir.path());
    let last = |end| files.iter().rfind(|path| path.extension().is_some_and(|it| it == end)).unwrap().clone();
    for path in [last("sst"), last("blob"), dir.path().join(CURRENT)] {
        let original = fs::read(&path).unwrap();
        // Headers and footers determine how the rest is read, and not all of them have a checksum.
        let is_near_an_end = |bit: &usize| bit / 8 < 32 || original.len() - bit / 8 <= 56;
        for bit in (0..original.len() * 8).filter(is_near_an_end) {
            let mut bytes = original.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            fs::write(&path, bytes).unwrap();
            unknown
                .extend(read().err().filter(|error| !error.is_corruption()).map(|error| error.to_string()));
        }
        fs::write(&path, original).unwrap();
    }
    assert!(unknown.is_empty(), "{unknown:#?}");
}

#[test]
fn corrupt_manifest_is_rejected_but_torn_one_opens() {
    let dir = tempfile::tempdir().unwrap();
    fill(&open(dir.path()), 0..20);
    let manifest = dir.path().join(manifest_name(dir.path()).unwrap());
    let original = fs::read(&manifest).unwrap();
    // This offset is within the database's name.
    flip(&manifest, 20);
    let small = EngineOptions::new(1 << 20, 1 << 18);
    let error = Db::open(dir.path(), &[KEYS, VALUES], Wal::External, &small).map(drop).unwrap_err();
    assert!(matches!(&error, StorageError::CorruptFile { path, .. } if *path == manifest), "{error}");
    // The tail of a record reached the disk, but its header did not.
    fs::write(&manifest, [&original[..], &[0; 40], b"the rest"].concat()).unwrap();
    drop(open(dir.path()));
}
