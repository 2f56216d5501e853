//! Disk space reclaimed by compaction.

use std::time::{Duration, Instant};

use twox_hash::XxHash3_64;

use super::*;

/// Returns incompressible bytes.
fn noise(seed: u64, length: usize) -> Bytes {
    let word = |number: usize| XxHash3_64::oneshot_with_seed(seed, &number.to_le_bytes()).to_le_bytes();
    (0..length / 8).flat_map(word).collect()
}

#[test]
fn compaction_frees_disk_space_without_further_writes() {
    let (_dir, store) = fresh();
    for seed in 0..60 {
        let mut session = store.begin();
        session.put("large".into(), noise(seed, 200_000), 0).unwrap();
        session.commit().unwrap();
    }
    store.flush().unwrap();
    assert!(store.disk_bytes() > 10 << 20);

    let mut session = store.begin();
    session.compact(store.revision()).unwrap();
    session.commit().unwrap();
    let until = Instant::now() + Duration::from_secs(60);
    while store.disk_bytes() > 2 << 20 {
        assert!(Instant::now() < until, "{} bytes are still on disk", store.disk_bytes());
        std::thread::sleep(Duration::from_millis(10));
    }
}

const VALUE_BYTES: usize = 8 << 10;

fn numbered(prefix: &str, number: u64) -> Bytes {
    format!("{prefix}/{number:04}").into()
}

/// Writes 1,000 keys, 8 MB in all, into blob files of their own.
fn fill(store: &Store, prefix: &str) {
    for numbers in (0..1_000).collect::<Vec<_>>().chunks(25) {
        let mut session = store.begin();
        for number in numbers {
            session.put(numbered(prefix, *number), noise(*number, VALUE_BYTES), 0).unwrap();
        }
        session.commit().unwrap();
    }
    store.flush().unwrap();
}

/// Deletes those of the 1,000 keys that `is_deleted` selects, and compacts.
fn delete_and_compact(store: &Store, prefix: &str, is_deleted: impl Fn(&u64) -> bool) {
    let mut session = store.begin();
    for number in (0..1_000).filter(is_deleted) {
        session.delete(numbered(prefix, number)).unwrap();
    }
    session.commit().unwrap();
    let mut session = store.begin();
    session.compact(store.revision()).unwrap();
    session.commit().unwrap();
    assert!(store.wait_reclaimed(Instant::now() + Duration::from_secs(60)).unwrap());
}

/// Runs `work` until it stops. `free` returns the free disk space.
fn run(work: &mut Defragmentation, store: &Store, free: impl Fn() -> u64) -> DefragmentationStatus {
    let steps = std::iter::repeat_with(|| work.step(store, free()).unwrap());
    steps.take(10_000).find(|status| *status != DefragmentationStatus::Running).unwrap()
}

fn defragment(store: &Store, effort: Effort) {
    assert_eq!(run(&mut Defragmentation::new(effort), store, || u64::MAX), DefragmentationStatus::Done);
}

fn blob_files(store: &Store) -> BTreeSet<u64> {
    let db = &store.shared.db;
    db.blob_files(db.family(schema::VALUES)).unwrap().iter().map(|file| file.number).collect()
}

#[track_caller]
fn assert_holds_only(store: &Store, values: u64) {
    let live = values * VALUE_BYTES as u64;
    for bytes in [store.disk_bytes(), store.kept_bytes(None)] {
        assert!((live..live + live / 8 + (512 << 10)).contains(&bytes), "{bytes} bytes for {live}");
    }
}

#[test]
fn old_values_neither_shield_younger_garbage_nor_are_rewritten() {
    for effort in [Effort::Routine, Effort::Thorough] {
        let (dir, store) = fresh();
        fill(&store, "old");
        let old = blob_files(&store);
        fill(&store, "young");
        delete_and_compact(&store, "young", |number| number % 10 != 0);
        assert!(store.obsolete_bytes() >= 900 * VALUE_BYTES as u64);
        defragment(&store, effort);
        assert_holds_only(&store, 1_100);
        assert!(store.obsolete_bytes() < 1 << 20);
        assert!(blob_files(&store).is_superset(&old), "{effort:?}");

        drop(store);
        let store = open(dir.path());
        for number in 0..1_000 {
            let read = |prefix| {
                store.get(&numbered(prefix, number), None).unwrap().record.map(|record| record.value)
            };
            let written = Some(noise(number, VALUE_BYTES));
            assert_eq!((read("old"), read("young")), (written.clone(), written.filter(|_| number % 10 == 0)));
        }
    }
}

#[test]
fn routine_defragmentation_tolerates_some_garbage() {
    let (_dir, store) = fresh();
    fill(&store, "k");
    let files = blob_files(&store);
    delete_and_compact(&store, "k", |number| number % 6 == 0);
    defragment(&store, Effort::Routine);
    assert_eq!(blob_files(&store), files);
    defragment(&store, Effort::Thorough);
    assert_holds_only(&store, 833);
}

#[test]
fn defragmentation_stays_within_the_free_space() {
    let (_dir, store) = fresh();
    fill(&store, "k");
    delete_and_compact(&store, "k", |number| number % 4 == 0);
    let mut work = Defragmentation::new(Effort::Thorough);
    assert!(matches!(run(&mut work, &store, || 0), DefragmentationStatus::NeedsSpace(1..)));
    // Six times as much has to be moved.
    let disk = store.disk_bytes() + (1 << 20);
    let free = || disk.checked_sub(store.disk_bytes()).expect("the disk is not overfull");
    assert_eq!(run(&mut work, &store, free), DefragmentationStatus::Done);
    assert_holds_only(&store, 750);
}

#[test]
fn defragmentation_waits_for_a_view_that_needs_the_garbage() {
    let (_dir, store) = fresh();
    fill(&store, "k");
    let view = store.shared.db.view();
    delete_and_compact(&store, "k", |number| number % 2 == 0);
    let mut work = Defragmentation::new(Effort::Thorough);
    assert_eq!(run(&mut work, &store, || u64::MAX), DefragmentationStatus::AwaitingReaders);
    drop(view);
    assert_eq!(run(&mut work, &store, || u64::MAX), DefragmentationStatus::Done);
    assert_holds_only(&store, 500);
}

#[test]
fn routine_defragmentation_frees_the_changes_that_a_view_has_kept() {
    let (_dir, store) = fresh();
    for seed in 0..1_000 {
        let mut session = store.begin();
        session.put("small".into(), noise(seed, 800), 0).unwrap();
        session.commit().unwrap();
    }
    for seed in 0..2 {
        let mut session = store.begin();
        session.put("large".into(), noise(seed, 2_000), 0).unwrap();
        session.commit().unwrap();
    }
    let db = &store.shared.db;
    let changes = db.family(schema::CHANGES);
    let view = db.view();
    delete_and_compact(&store, "none", |_| false);
    db.compact_range(changes, None, None);

    drop(view);
    db.wait_for_background_work();
    assert!(db.sst_bytes(changes) > 700_000, "RocksDB leaves the last level alone");
    defragment(&store, Effort::Routine);
    assert!(db.sst_bytes(changes) < 20_000, "{} bytes are left", db.sst_bytes(changes));
    let obsolete_bytes = store.shared.reclaimer.as_ref().unwrap().obsolete_bytes();
    assert!(obsolete_bytes > 0, "one obsolete value is no reason to rewrite the keys of all");
}

#[test]
fn value_deleted_during_defragmentation_is_not_written_again() {
    let (_dir, store) = fresh();
    fill(&store, "k");
    delete_and_compact(&store, "k", |number| number % 2 == 0);
    let mut work = Defragmentation::new(Effort::Thorough);
    std::thread::scope(|scope| {
        scope.spawn(|| run(&mut work, &store, || u64::MAX));
        for part in 0..10 {
            delete_and_compact(&store, "k", |number| number % 20 == 2 * part + 1);
        }
    });
    assert_eq!(store.shared.db.last_key(store.shared.family(schema::VALUES)).unwrap(), None);
    defragment(&store, Effort::Thorough);
    assert_holds_only(&store, 0);
}

#[test]
fn thorough_defragmentation_frees_small_values_and_survives_a_restart() {
    let (dir, store) = fresh();
    fill(&store, "large");
    let mut session = store.begin();
    for number in 0..1_000 {
        session.put(numbered("small", number), noise(number, 1_000), 0).unwrap();
    }
    session.commit().unwrap();
    store.flush().unwrap();
    delete_and_compact(&store, "large", |number| *number % 100 != 0);
    delete_and_compact(&store, "small", |_| true);
    drop(store);
    let store = open(dir.path());
    defragment(&store, Effort::Thorough);
    assert_holds_only(&store, 10);
}

#[test]
fn routine_defragmentation_finds_garbage_from_before_a_restart() {
    let (dir, store) = fresh();
    fill(&store, "k");
    delete_and_compact(&store, "k", |number| number % 2 == 0);
    // These keep the file from being mostly tombstones, which RocksDB would compact by itself.
    let mut session = store.begin();
    for number in 0..100 {
        session.put(numbered("new", number), noise(number, 1 << 10), 0).unwrap();
    }
    session.commit().unwrap();
    drop(store);
    let store = open(dir.path());
    defragment(&store, Effort::Routine);
    assert_holds_only(&store, 500);
}

#[test]
fn tiny_files_are_merged_once() {
    for (value, merged) in [(noise(0, 1 << 10), 1..2), (vec![0; 300 << 10].into(), 1..71)] {
        let (_dir, store) = fresh();
        for number in 0..70 {
            let mut session = store.begin();
            session.put(numbered("k", number), value.clone(), 0).unwrap();
            session.commit().unwrap();
            store.flush().unwrap();
        }
        assert_eq!(blob_files(&store).len(), 70);
        defragment(&store, Effort::Routine);
        let files = blob_files(&store);
        assert!(merged.contains(&files.len()), "{} files", files.len());
        defragment(&store, Effort::Thorough);
        assert_eq!(blob_files(&store), files);
    }
}
