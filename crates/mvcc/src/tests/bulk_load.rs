//! Stores that begin with what another one held.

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

/// How many entries a family holds.
fn entries(store: &Store, family: &str) -> u64 {
    let mut cursor = store.shared.db.cursor(store.shared.family(family), Scan::default());
    cursor.first().unwrap();
    cursor.skip(u64::MAX).unwrap()
}

fn lay(ground: &mut Foundation<'_>, at: (i64, u32), key: &str, record: Option<&Record>) {
    ground.lay(at.0, at.1, key.as_bytes(), record).unwrap();
}

#[test]
fn a_store_holds_what_was_laid_down_last_and_goes_on_from_there() {
    let (dir, store) = fresh();
    let a = record(large(1), 2, 3, 7);
    let b = record("small", 4, 5, 0);
    let mut ground = store.lay_foundation().unwrap();
    lay(&mut ground, (2, 0), "a", Some(&record("", 2, 2, 8)));
    lay(&mut ground, (3, 0), "a", Some(&a));
    lay(&mut ground, (4, 0), "b", Some(&record(large(2), 4, 4, 7)));
    lay(&mut ground, (5, 0), "b", Some(&b));
    lay(&mut ground, (5, 1), "gone", Some(&record(large(3), 5, 5, 7)));
    lay(&mut ground, (6, 0), "gone", None);
    lay(&mut ground, (6, 1), "never", None);
    assert_eq!(ground.finish(9).unwrap(), 2);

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
        let told = store.events(9, 10, usize::MAX).unwrap();
        let told: Vec<_> = told.iter().map(|told| (told.revision, told.events.len())).collect();
        assert_eq!(told, [(9, 0), (10, 1), (11, 1)]);
        assert!(store.wait_reclaimed(Instant::now() + Duration::from_secs(60)).unwrap());
    }

    let mut session = store.begin();
    session.compact(10).unwrap();
    session.commit().unwrap();
    assert!(store.wait_reclaimed(Instant::now() + Duration::from_secs(60)).unwrap());
    assert_eq!(entries(&store, VALUES), 0, "the replaced value goes with its revision");
    let state = store.state_hash();
    drop(store);
    let store = open(dir.path());
    assert_eq!((store.state_hash(), store.compacted_revision()), (state, 10));
}

#[test]
fn what_was_written_already_is_replaced_too() {
    let (_dir, store) = fresh();
    let mut ground = store.lay_foundation().unwrap();
    let keys = ["a", "b", "c"];
    // Several times as much as is gathered.
    for (main, key) in (2..302).zip(keys.iter().cycle()) {
        lay(&mut ground, (main, 0), key, Some(&record(vec![0; 50_000], main, main, main)));
    }
    assert_eq!(ground.finish(301).unwrap(), 3);
    assert_eq!(entries(&store, VALUES), 3);
    for (main, key) in (299..302).zip(keys) {
        assert_eq!(store.get(key.as_bytes(), None).unwrap().record.unwrap().mod_revision, main);
        assert_eq!(store.lease_keys(main, None, 10).unwrap(), [key]);
        assert!(store.lease_keys(main - 3, None, 10).unwrap().is_empty());
    }
}

#[test]
fn the_hash_depends_on_all_that_was_laid_down() {
    let hash = |changes: &[(i64, &str, Option<&str>)], end: i64| {
        let (_dir, store) = fresh();
        let mut ground = store.lay_foundation().unwrap();
        for (main, key, value) in changes {
            let record = value.map(|value| record(value.to_owned(), *main, *main, 0));
            lay(&mut ground, (*main, 0), key, record.as_ref());
        }
        ground.finish(end).unwrap();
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
fn only_a_new_store_gets_a_ground() {
    let (_dir, store) = fresh();
    // Nothing was ever written there, nor is it here.
    assert_eq!(store.lay_foundation().unwrap().finish(1).unwrap(), 0);
    assert_eq!((store.state_hash(), store.compacted_revision()), ((1, 0), 0));
    let mut ground = store.lay_foundation().unwrap();
    lay(&mut ground, (2, 0), "a", Some(&record("", 2, 2, 0)));
    ground.finish(2).unwrap();
    let refused = store.lay_foundation().map(drop).unwrap_err();
    assert!(refused.to_string().contains("choose an empty folder"), "{refused}");
}
