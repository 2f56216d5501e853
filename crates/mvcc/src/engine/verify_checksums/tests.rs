//! Databases with a flipped bit in each kind of file, and ones that go on while they are read.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

use rocksdb::{BottommostLevelCompaction, CompactOptions};

use super::*;
use crate::engine::tests::copy_folder;
use crate::engine::{Batch, Db, EngineOptions, FamilySpec, Journal, Workload, options_with_checksums};

const KEYS: FamilySpec = FamilySpec { name: "keys", workload: Workload::Lookup };
const VALUES: FamilySpec = FamilySpec { name: "values", workload: Workload::Values };

fn open(dir: &Path) -> Db {
    let small = EngineOptions::of(1 << 20, 1 << 18);
    Db::open(dir, &[KEYS, VALUES], Journal::External, &small).unwrap()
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

/// The tables and files of values in a folder.
fn stored(dir: &Path) -> BTreeSet<PathBuf> {
    let files = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    files.filter(|path| path.extension().is_some_and(|end| end == "sst" || end == "blob")).collect()
}

fn flip(path: &Path, at: usize) {
    let mut bytes = fs::read(path).unwrap();
    bytes[at] ^= 0x10;
    fs::write(path, bytes).unwrap();
}

/// Flips a bit at places all over a file, one at a time, and answers where `is_seen` does not hold.
fn unseen(dir: &Path, path: &Path, step: usize, is_seen: impl Fn(&StorageError) -> bool) -> Vec<usize> {
    let length = usize::try_from(fs::metadata(path).unwrap().len()).unwrap();
    // Indexes, properties and the footer are at the end.
    let places = (0..length).filter(|at| at % step == 0 || length - at < 64);
    let is_unseen = |at: &usize| {
        flip(path, *at);
        let outcome = check(dir);
        flip(path, *at);
        !outcome.is_err_and(|error| {
            assert!(error.to_string().contains(&*dir.to_string_lossy()), "{error}");
            is_seen(&error)
        })
    };
    places.filter(is_unseen).collect()
}

#[test]
fn a_flipped_bit_is_found_wherever_it_is_and_its_file_is_named() {
    let dir = tempfile::tempdir().unwrap();
    let db = open(dir.path());
    fill(&db, 0..200);
    fill(&db, 100..300);
    drop(db);
    let files = stored(dir.path());
    let all = files.iter().map(|file| fs::metadata(file).unwrap().len()).sum();
    assert_eq!(check(dir.path()).unwrap(), Some(all));
    for file in &files {
        assert_eq!(unseen(dir.path(), file, 997, StorageError::is_damage), [0; 0], "{}", file.display());
        flip(file, 20);
        let Err(StorageError::DamagedFile { path, .. }) = check(dir.path()) else { panic!("not seen") };
        assert_eq!(path, *file);
        flip(file, 20);
    }
    let current = dir.path().join("CURRENT");
    let list = dir.path().join(fs::read_to_string(&current).unwrap().trim_end());
    for file in [current, list] {
        assert_eq!(unseen(dir.path(), &file, 1, StorageError::is_damage), [0; 0], "{}", file.display());
    }
    fs::remove_file(files.first().unwrap()).unwrap();
    assert!(check(dir.path()).unwrap_err().is_damage());
}

#[test]
fn file_without_a_checksum_fails_the_check_and_is_not_called_corrupt() {
    let dir = tempfile::tempdir().unwrap();
    let db = DB::open_default(dir.path()).unwrap();
    db.put(b"key", b"value").unwrap();
    db.flush().unwrap();
    drop(db);
    assert!(!check(dir.path()).unwrap_err().is_damage());
}

#[test]
fn the_files_that_are_read_are_those_that_the_database_keeps() {
    let dir = tempfile::tempdir().unwrap();
    let db = open(dir.path());
    // Large enough for merges, after which files of values go.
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
    assert_eq!(stored(&copy), listed(&copy));
    drop(db);
    // A merge that was broken off may have left others.
    assert!(listed(dir.path()).is_subset(&stored(dir.path())));
}

#[test]
fn files_that_an_open_database_gives_up_meanwhile_are_no_damage() {
    let dir = tempfile::tempdir().unwrap();
    let mut options = options_with_checksums();
    options.create_if_missing(true);
    options.set_disable_auto_compactions(true);
    let db = DB::open(&options, dir.path()).unwrap();
    for round in 0..3 {
        db.put(b"key", [round; 100]).unwrap();
        db.flush().unwrap();
    }
    let before = stored(dir.path());
    let mut reading = Reading::of(dir.path());
    assert_eq!(reading.go_on(&mut |_| ControlFlow::Break(())).unwrap(), None);
    let mut anew = CompactOptions::default();
    anew.set_bottommost_level_compaction(BottommostLevelCompaction::Force);
    db.compact_range_opt(None::<&[u8]>, None::<&[u8]>, &anew);
    drop(db);
    // The remains go at the next start.
    drop(DB::open(&options, dir.path()).unwrap());
    assert!(before.len() == 3 && stored(dir.path()).is_disjoint(&before));
    assert_eq!(reading.go_on(&mut |_| ControlFlow::Continue(())).unwrap(), Some(0));
    assert!(check(dir.path()).unwrap().is_some_and(|read| read > 0));
}

#[test]
fn a_list_whose_last_change_was_torn_ends_before_it() {
    let dir = tempfile::tempdir().unwrap();
    let db = open(&dir.path().join("db"));
    fill(&db, 0..10);
    let copy = dir.path().join("copy");
    db.keep_obsolete_files();
    copy_folder(&dir.path().join("db"), &copy);
    let list = copy.join(fs::read_to_string(copy.join("CURRENT")).unwrap().trim_end());
    let whole = fs::read(&list).unwrap();
    let end = whole.iter().rposition(|byte| *byte != 0).unwrap();
    for missing in 1..8 {
        fs::write(&list, &whole[..end - missing]).unwrap();
        check(&copy).unwrap();
    }
}

#[test]
fn one_flipped_bit_is_flipped_back_in_a_copy_and_two_are_not() {
    let dir = tempfile::tempdir().unwrap();
    fill(&open(dir.path()), 0..200);
    for file in stored(dir.path()) {
        let (whole, name) = (fs::read(&file).unwrap(), file.file_name().unwrap());
        for places in [&[0][..], &[whole.len() / 2], &[whole.len() - 1], &[3, 9]] {
            let copy = tempfile::tempdir().unwrap();
            copy_folder(dir.path(), copy.path());
            let (damaged, linked) = (copy.path().join(name), copy.path().join("linked"));
            for at in places {
                flip(&damaged, *at);
            }
            fs::hard_link(&damaged, &linked).unwrap();
            let mended = flip_back(copy.path());
            if places.len() == 1 {
                assert_eq!(mended.unwrap(), [name.to_str().unwrap()]);
                assert!(fs::read(damaged).unwrap() == whole && fs::read(linked).unwrap() != whole);
            } else {
                assert!(mended.unwrap_err().is_damage());
            }
        }
    }
}

#[test]
fn a_flipped_bit_in_a_head_or_footer_is_taken_for_no_newer_format() {
    let dir = tempfile::tempdir().unwrap();
    fill(&open(dir.path()), 0..20);
    drop(open(dir.path()));
    let read = || {
        let small = EngineOptions::of(1 << 20, 1 << 18);
        let db = Db::open_read_only(dir.path(), &[KEYS, VALUES], Journal::External, &small)?;
        let families = ["keys", "values"].into_iter().filter(|family| db.has_family(family));
        families.into_iter().try_for_each(|family| db.get(db.family(family), &[0; 4]).map(drop))
    };
    let mut unknown = BTreeSet::new();
    // One of each kind.
    let files = stored(dir.path());
    let last = |end| files.iter().rfind(|path| path.extension().is_some_and(|it| it == end)).unwrap().clone();
    for path in [last("sst"), last("blob"), dir.path().join(CURRENT)] {
        let whole = fs::read(&path).unwrap();
        // Heads and footers say how to read the rest, and not all of them have a checksum.
        let is_near_an_end = |bit: &usize| bit / 8 < 32 || whole.len() - bit / 8 <= 56;
        for bit in (0..whole.len() * 8).filter(is_near_an_end) {
            let mut bytes = whole.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            fs::write(&path, bytes).unwrap();
            unknown.extend(read().err().filter(|error| !error.is_damage()).map(|error| error.to_string()));
        }
        fs::write(&path, whole).unwrap();
    }
    assert!(unknown.is_empty(), "{unknown:#?}");
}

#[test]
fn a_damaged_list_of_files_is_not_given_to_the_database_and_a_torn_one_is() {
    let dir = tempfile::tempdir().unwrap();
    fill(&open(dir.path()), 0..20);
    let list = dir.path().join(list_name(dir.path()).unwrap());
    let whole = fs::read(&list).unwrap();
    // Within the name of the database.
    flip(&list, 20);
    let small = EngineOptions::of(1 << 20, 1 << 18);
    let refused = Db::open(dir.path(), &[KEYS, VALUES], Journal::External, &small).map(drop).unwrap_err();
    assert!(matches!(&refused, StorageError::DamagedFile { path, .. } if *path == list), "{refused}");
    // The end of a change has reached the disk, and its head has not.
    fs::write(&list, [&whole[..], &[0; 40], b"the rest"].concat()).unwrap();
    drop(open(dir.path()));
}
