//! Verification of stores that exceed its sample, its sort buffer and their cache.

use super::read_cost::{bytes_read, scattered};
use super::*;
use crate::engine::Batch;
use crate::schema::{CURRENT, HISTORY, RecordCodec as _, VALUES};

/// The last key in scan order, which is not in the sample.
const LAST_KEY: &[u8] = &[0xff; 9];

/// Returns a store with `keys` scattered keys and then [`LAST_KEY`], each in its own revision.
fn scattered_store(keys: u64, last_value: Vec<u8>) -> (tempfile::TempDir, Store) {
    let dir = tempfile::tempdir().unwrap();
    let options = EngineOptions { auto_compaction: false, ..EngineOptions::new(64 << 10, 64 << 20) };
    let store = Store::open(dir.path(), &options).unwrap();
    let mut session = store.begin();
    for number in 0..keys {
        session.put(scattered(number).to_vec().into(), vec![7; 100].into(), 0).unwrap();
    }
    session.put(LAST_KEY.into(), last_value.into(), 0).unwrap();
    session.commit().unwrap();
    store.flush().unwrap();
    (dir, store)
}

/// Verifies with no, some and enough disk space, and checks that no more is used.
fn verify_with_any_space(store: &Store) -> [Option<u64>; 3] {
    [0, 50_000, u64::MAX].map(|max_bytes| {
        let file = tempfile::tempfile().unwrap();
        let space = SortSpace { file: file.try_clone().unwrap(), has_room_for: &|bytes| bytes <= max_bytes };
        let verified = store.verify_hash_chain_within(space, &ScanBudget::unlimited());
        assert!(file.metadata().unwrap().len() <= max_bytes);
        verified.ok()
    })
}

#[test]
fn verification_makes_no_random_read_for_each_change() {
    const KEYS: u64 = 20_000;
    let (_dir, store) = scattered_store(KEYS, Vec::new());
    let bytes = bytes_read(&store, || assert_eq!(store.verify_hash_chain().unwrap(), KEYS + 1));
    assert!(bytes / KEYS < 1_500, "{} bytes per change", bytes / KEYS);
}

#[test]
fn forged_record_outside_the_sample_is_found_with_any_sort_space() {
    let (_dir, store) = scattered_store(1_500, b"1".to_vec());
    assert_eq!(verify_with_any_space(&store), [Some(1_501); 3]);
    let record = store.get(LAST_KEY, None).unwrap().record.unwrap();
    let mut forged = Vec::new();
    Record { value: "2".into(), ..record }.encode_to(1, &[], &mut forged);
    let mut batch = Batch::new();
    batch.put(store.shared.family(CURRENT), LAST_KEY, &forged);
    store.shared.db.write(batch).unwrap();
    assert_eq!(verify_with_any_space(&store), [None; 3]);
}

#[test]
fn lost_value_of_a_compacted_change_is_found_with_any_sort_space() {
    let (_dir, store) = scattered_store(0, vec![7; 5_000]);
    let revision = store.revision();
    let mut session = store.begin();
    session.compact(revision).unwrap();
    for number in 0..1_500 {
        session.put(number.to_string().into(), "v".into(), 0).unwrap();
    }
    session.commit().unwrap();
    assert_eq!(verify_with_any_space(&store), [Some(1_500); 3]);
    let mut batch = Batch::new();
    batch.delete(store.shared.family(VALUES), &schema::value_key(revision, LAST_KEY));
    store.shared.db.write(batch).unwrap();
    assert_eq!(verify_with_any_space(&store), [None; 3]);
}

#[test]
fn sample_finds_a_version_that_ordinary_reads_miss() {
    let (_dir, store) = scattered_store(0, Vec::new());
    let mut session = store.begin();
    session.delete(LAST_KEY.into()).unwrap();
    session.commit().unwrap();
    assert_eq!(store.verify_hash_chain().unwrap(), 2);
    let mut index_key = Vec::new();
    schema::history_key(&mut index_key, LAST_KEY, store.revision());
    let mut batch = Batch::new();
    batch.delete(store.shared.family(HISTORY), &index_key);
    store.shared.db.write(batch).unwrap();
    store.verify_hash_chain().unwrap_err();
}

#[test]
fn record_that_no_change_has_written_is_found() {
    for mod_revision in [2, 3] {
        let (_dir, store) = scattered_store(0, Vec::new());
        let record = store.get(LAST_KEY, None).unwrap().record.unwrap();
        let mut forged = Vec::new();
        Record { mod_revision, ..record }.encode_to(0, &[], &mut forged);
        let mut batch = Batch::new();
        batch.put(store.shared.family(CURRENT), b"extra", &forged);
        store.shared.db.write(batch).unwrap();
        store.verify_hash_chain().unwrap_err();
    }
}

#[test]
fn key_that_is_put_and_deleted_in_one_revision_verifies() {
    let (_dir, store) = fresh();
    let mut session = store.begin();
    let written = session.at_one_revision(|session| {
        session.put("k".into(), "v".into(), 0)?;
        session.delete("k".into())
    });
    written.unwrap();
    session.commit().unwrap();
    assert_eq!(store.verify_hash_chain().unwrap(), 2);
}
