//! Revision bumps.

use std::time::{Duration, Instant};

use super::*;

fn bump(store: &Store, revision: i64) -> Committed {
    let mut session = store.begin();
    session.collect_events();
    assert!(session.bump_revision(revision).unwrap());
    session.commit().unwrap()
}

#[test]
fn bump_compacts_all_earlier_revisions() {
    let (dir, store) = fresh();
    put(&store, "k", "old");
    put(&store, "gone", "");
    delete(&store, "gone");
    let before = store.state_hash();
    let committed = bump(&store, 1_000);
    assert_eq!(committed.revisions, Some(vec![RevisionEvents::new(1_000, Vec::new())]));
    assert_eq!((store.revision(), store.compacted_revision()), (1_000, 1_000));
    assert_ne!(store.state_hash().1, before.1, "the bump is part of the hash chain");

    assert_eq!(value(&store, "k", Some(1_000)).unwrap(), "old");
    assert_eq!(value(&store, "gone", Some(1_000)), None);
    for lost in [1, 4, 5, 999] {
        let compacted = |read: Result<(), ReadError>| matches!(read, Err(ReadError::Compacted { requested, oldest: 1_000 }) if requested == lost);
        assert!(compacted(store.get(b"k", Some(lost)).map(drop)), "{lost}");
        assert!(compacted(store.events(lost, 10, usize::MAX, None).map(drop)), "{lost}");
        assert!(compacted(store.hash_at(lost).map(drop)), "{lost}");
    }

    let at_bump = store.state_hash().1;
    assert_eq!(put(&store, "k", "new"), 1_001);
    for _ in 0..2 {
        let events: Vec<_> = store.events(1_000, 10, usize::MAX, None).unwrap();
        let events: Vec<_> = events.iter().map(|events| (events.revision, events.events.len())).collect();
        assert_eq!(events, [(1_000, 0), (1_001, 1)]);
        assert_eq!(value(&store, "k", Some(1_000)).unwrap(), "old");
        assert_eq!(store.hash_at(1_000).unwrap(), at_bump);
        assert!(store.wait_reclaimed(Instant::now() + Duration::from_secs(60)).unwrap());
    }
    let hash = store.state_hash();
    drop(store);
    let store = open(dir.path());
    assert_eq!((store.state_hash(), store.compacted_revision()), (hash, 1_000));
}

#[test]
fn bump_to_reached_revision_is_noop() {
    let (_dir, store) = fresh();
    put(&store, "k", "v");
    let before = store.state_hash();
    for reached in [2, 1, 0, -1, i64::MIN] {
        let mut session = store.begin();
        assert!(!session.bump_revision(reached).unwrap());
        assert!(session.is_untouched());
        session.commit().unwrap();
    }
    assert_eq!((store.state_hash(), store.compacted_revision()), (before, 0));
}

#[test]
fn batch_reports_events_before_and_after_bump() {
    let (_dir, store) = fresh();
    let mut session = store.begin();
    session.collect_events();
    session.put("a".into(), "1".into(), 0).unwrap();
    session.bump_revision(50).unwrap();
    session.put("a".into(), "2".into(), 0).unwrap();
    let committed = session.commit().unwrap().revisions.unwrap();
    let events: Vec<_> = committed.iter().map(|events| (events.revision, events.events.len())).collect();
    assert_eq!(events, [(2, 1), (50, 0), (51, 1)]);
    assert_eq!(value(&store, "a", Some(50)).unwrap(), "1");
    let record = store.get(b"a", None).unwrap().record.unwrap();
    assert_eq!((record.create_revision, record.mod_revision, record.version), (2, 51, 2));
}

#[test]
fn revision_gaps_are_unreadable_and_leave_the_other_history() {
    let (dir, store) = fresh();
    let committed = put(&store, "k", "committed");
    put(&store, "k", "uncommitted");
    store.bump_with_gap(committed, 100).unwrap();
    store.bump_with_gap(put(&store, "k", "recovered"), 200).unwrap();
    drop(store);
    let store = open(dir.path());
    for (at, expected) in [(2, "committed"), (100, "uncommitted"), (101, "recovered"), (200, "recovered")] {
        assert_eq!(value(&store, "k", Some(at)).unwrap(), expected);
    }
    for (at, end) in [(3, 100), (99, 100), (102, 200), (199, 200)] {
        assert!(
            matches!(store.get(b"k", Some(at)), Err(ReadError::Compacted { oldest, .. }) if oldest == end),
            "{at}"
        );
    }
    let events = store.events(3, 10, usize::MAX, None).unwrap();
    let events: Vec<_> = events.iter().map(|events| (events.revision, events.events.len())).collect();
    assert_eq!(events, [(3, 1), (100, 0), (101, 1), (200, 0)]);
    assert_eq!(store.verify_hash_chain().unwrap(), 5);
    assert_eq!(store.dump().unwrap().compacted(), 200);

    for (revision, succeeds, compacted) in
        [(50, true, 100), (60, true, 100), (101, true, 101), (70, false, 101)]
    {
        let mut session = store.begin();
        assert_eq!(session.compact(revision).is_ok(), succeeds, "{revision}");
        session.commit().unwrap();
        assert_eq!(store.compacted_revision(), compacted);
        store.verify_hash_chain().unwrap();
    }
}
