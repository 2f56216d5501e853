//! Bulk loading.

use std::time::{Duration, Instant};

use super::*;
use crate::engine::Scan;
use crate::schema::{CHANGES, VALUES};

fn record(value: impl Into<Bytes>, create_revision: i64, mod_revision: i64, lease: i64) -> Record {
    let version = 1 + mod_revision - create_revision;
    Record { value: value.into(), create_revision, mod_revision, version, lease }
}

fn large(byte: u8) -> Vec<u8> {
    vec![byte; 2_000]
}

/// Returns the number of entries in a column family.
fn entries(store: &Store, family: &str) -> u64 {
    let mut cursor = store.shared.db.cursor(store.shared.family(family), Scan::default());
    cursor.first().unwrap();
    cursor.skip(u64::MAX).unwrap()
}

fn load(loader: &mut BulkLoader<'_>, at: (i64, u32), key: &str, record: Option<&Record>) {
    loader.load(at.0, at.1, key.as_bytes(), record).unwrap();
}

#[test]
fn bulk_load_keeps_last_record_and_accepts_new_writes() {
    let (dir, store) = fresh();
    let a = record(large(1), 2, 3, 7);
    let b = record("small", 4, 5, 0);
    let mut loader = store.bulk_load().unwrap();
    load(&mut loader, (2, 0), "a", Some(&record("", 2, 2, 8)));
    load(&mut loader, (3, 0), "a", Some(&a));
    load(&mut loader, (4, 0), "b", Some(&record(large(2), 4, 4, 7)));
    load(&mut loader, (5, 0), "b", Some(&b));
    load(&mut loader, (5, 1), "gone", Some(&record(large(3), 5, 5, 7)));
    load(&mut loader, (6, 0), "gone", None);
    load(&mut loader, (6, 1), "never", None);
    assert_eq!(loader.finish(9).unwrap(), 2);

    assert_eq!((store.revision(), store.compacted_revision()), (9, 9));
    for (key, expected) in [("a", Some(a)), ("b", Some(b)), ("gone", None), ("never", None)] {
        let lookup = store.get(key.as_bytes(), Some(9)).unwrap();
        assert_eq!(lookup, Lookup { revision: 9, record: expected }, "{key}");
    }
    assert_eq!(store.lease_keys(7, None, 10).unwrap(), ["a"]);
    assert!(store.lease_keys(8, None, 10).unwrap().is_empty());
    assert_eq!((entries(&store, VALUES), entries(&store, CHANGES)), (1, 1));
    assert!(matches!(store.get(b"a", Some(8)), Err(ReadError::Compacted { oldest: 9, .. })));

    let (_, hash) = store.state_hash();
    assert_eq!((put(&store, "a", "new"), delete(&store, "b")), (10, Some(11)));
    let expected = Record { version: 3, ..record("new", 2, 10, 0) };
    assert_eq!(store.get(b"a", None).unwrap().record, Some(expected));
    assert!(store.lease_keys(7, None, 10).unwrap().is_empty());
    for _ in 0..2 {
        assert_eq!(value(&store, "a", Some(9)).unwrap(), large(1));
        assert_eq!(value(&store, "b", Some(10)).unwrap(), "small");
        assert_eq!(store.hash_at(9).unwrap(), hash);
        let events = store.events(9, 10, usize::MAX, None).unwrap();
        let events: Vec<_> = events.iter().map(|events| (events.revision, events.events.len())).collect();
        assert_eq!(events, [(9, 0), (10, 1), (11, 1)]);
        assert!(store.wait_reclaimed(Instant::now() + Duration::from_secs(60)).unwrap());
    }

    let mut session = store.begin();
    session.compact(10).unwrap();
    session.commit().unwrap();
    assert!(store.wait_reclaimed(Instant::now() + Duration::from_secs(60)).unwrap());
    assert_eq!(entries(&store, VALUES), 0, "the replaced value is reclaimed with its revision");
    let state = store.state_hash();
    drop(store);
    let store = open(dir.path());
    assert_eq!((store.state_hash(), store.compacted_revision()), (state, 10));
}

#[test]
fn bulk_load_replaces_records_from_earlier_batches() {
    let (_dir, store) = fresh();
    let mut loader = store.bulk_load().unwrap();
    let keys = ["a", "b", "c"];
    // Several batches' worth of data.
    for (main, key) in (2..302).zip(keys.iter().cycle()) {
        load(&mut loader, (main, 0), key, Some(&record(vec![0; 50_000], main, main, main)));
    }
    assert_eq!(loader.finish(301).unwrap(), 3);
    assert_eq!(entries(&store, VALUES), 3);
    for (main, key) in (299..302).zip(keys) {
        assert_eq!(store.get(key.as_bytes(), None).unwrap().record.unwrap().mod_revision, main);
        assert_eq!(store.lease_keys(main, None, 10).unwrap(), [key]);
        assert!(store.lease_keys(main - 3, None, 10).unwrap().is_empty());
    }
}

#[test]
fn bulk_load_hash_depends_on_every_change() {
    let hash = |changes: &[(i64, &str, Option<&str>)], end: i64| {
        let (_dir, store) = fresh();
        let mut loader = store.bulk_load().unwrap();
        for (main, key, value) in changes {
            let record = value.map(|value| record(value.to_owned(), *main, *main, 0));
            load(&mut loader, (*main, 0), key, record.as_ref());
        }
        loader.finish(end).unwrap();
        store.state_hash().1
    };
    let changes = [(2, "a", Some("1")), (3, "b", Some("2")), (4, "a", None)];
    let first = hash(&changes, 4);
    assert_eq!(hash(&changes, 4), first);
    let others = [
        hash(&changes, 5),
        hash(&changes[..2], 4),
        hash(&[changes[0], (3, "b", Some("3")), changes[2]], 4),
        hash(&[changes[0], (3, "c", Some("2")), changes[2]], 4),
    ];
    assert!(others.iter().all(|other| *other != first && *other != 0), "{first}: {others:?}");
}

#[test]
fn bulk_load_requires_new_store() {
    let (_dir, store) = fresh();
    // An empty source leaves the store new.
    assert_eq!(store.bulk_load().unwrap().finish(1).unwrap(), 0);
    assert_eq!((store.state_hash(), store.compacted_revision()), ((1, 0), 0));
    let mut loader = store.bulk_load().unwrap();
    load(&mut loader, (2, 0), "a", Some(&record("", 2, 2, 0)));
    loader.finish(2).unwrap();
    let error = store.bulk_load().map(drop).unwrap_err();
    assert!(error.to_string().contains("choose an empty directory"), "{error}");
}
