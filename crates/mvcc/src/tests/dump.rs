//! Compares dumps with ordinary reads.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kvorum_core::error::StorageError;
use proptest::collection::vec;
use proptest::prelude::*;

use super::{ALL_KEYS, RangeQuery, fresh, put};
use crate::{Dump, DumpedChange, DumpedVersion, Lease, OLDEST_REVISION, Record, ScanBudget, Store};

type State = BTreeMap<Bytes, Record>;

fn state_at(store: &Store, at: i64) -> State {
    let page = store.range(&RangeQuery { at: Some(at), ..ALL_KEYS }, &ScanBudget::unlimited()).unwrap();
    page.items.into_iter().map(|item| (item.key, item.record)).collect()
}

pub(super) fn versions(dump: &Dump<'_>) -> BTreeSet<DumpedVersion> {
    let mut versions = BTreeSet::new();
    let visited: Result<(), StorageError> = dump.versions(|version| {
        assert!(versions.insert(version));
        Ok(())
    });
    visited.map(|()| versions).unwrap()
}

/// Returns the state at the compacted revision and at each later one.
fn states(dump: &Dump<'_>) -> BTreeMap<i64, State> {
    let (mut state, mut versions) = (State::new(), versions(dump));
    let oldest = dump.compacted().max(OLDEST_REVISION);
    let mut states = BTreeMap::from([(oldest, State::new())]);
    let visited: Result<(), StorageError> = dump.changes(
        crate::LargeValues::Read,
        || Ok(versions.pop_first()),
        |change| {
            let DumpedChange { main, key, record, .. } = change;
            match record {
                Some(record) => state.insert(key, record),
                None => state.remove(&key),
            };
            states.insert(main.max(oldest), state.clone());
            Ok(())
        },
    );
    visited.unwrap();
    states
}

/// One batch. Puts and deletions take one revision each (`Commands`) or share one (`OneRevision`).
#[derive(Debug, Clone)]
enum Step {
    Commands(Vec<(u8, bool)>),
    OneRevision(Vec<(u8, bool)>),
    Compact(u8),
    /// Bumps the revision by this much.
    Bump(i64),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let changes = || vec((0..6_u8, any::<bool>()), 1..6);
    let step = prop_oneof![
        3 => changes().prop_map(Step::Commands),
        3 => changes().prop_map(Step::OneRevision),
        1 => (0..=100_u8).prop_map(Step::Compact),
        1 => (1..9_i64).prop_map(Step::Bump),
    ];
    vec(step, 1..12)
}

fn run(store: &Store, step: &Step) {
    let mut session = store.begin();
    let change = |session: &mut crate::WriteSession<'_>, key: u8, puts: bool| {
        let key = Bytes::copy_from_slice(&[b'k', key, 0, key]);
        if puts {
            session.put(key, Bytes::from_static(b"value"), 0).map(|_| ())
        } else {
            session.delete(key).map(|_| ())
        }
    };
    match step {
        Step::Commands(changes) => {
            for (key, puts) in changes {
                change(&mut session, *key, *puts).unwrap();
            }
        }
        Step::OneRevision(changes) => {
            let distinct: BTreeMap<_, _> = changes.iter().copied().collect();
            let done: Result<(), StorageError> = session.at_one_revision(|session| {
                distinct.iter().try_for_each(|(key, puts)| change(session, *key, *puts))
            });
            done.unwrap();
        }
        Step::Compact(percent) => {
            // An already compacted revision is rejected, which is fine here.
            let _ = session.compact(session.revision() * i64::from(*percent) / 100);
        }
        Step::Bump(by) => assert!(session.bump_revision(session.revision() + by).unwrap()),
    }
    session.commit().unwrap();
}

proptest! {
    #[test]
    fn dump_reproduces_every_readable_revision(steps in steps()) {
        let (_dir, store) = fresh();
        for step in &steps {
            run(&store, step);
        }
        let dump = store.dump().unwrap();
        let oldest = store.compacted_revision().max(OLDEST_REVISION);
        let states = states(&dump);
        prop_assert_eq!(states.keys().copied().collect::<Vec<_>>(), (oldest..=store.revision()).collect::<Vec<_>>());
        for (at, state) in states {
            prop_assert_eq!(state, state_at(&store, at), "at {}", at);
        }
    }
}

#[test]
fn dump_does_not_see_later_writes() {
    let (_dir, store) = fresh();
    put(&store, "a", "one");
    put(&store, "b", "one");
    let before =
        BTreeMap::from([(1, state_at(&store, 1)), (2, state_at(&store, 2)), (3, state_at(&store, 3))]);
    let dump = store.dump().unwrap();
    let latest = put(&store, "a", "two");
    let mut session = store.begin();
    session.set_lease(Lease { id: 1, ttl: 9, expires_at: 9_000, ending: false, mark: None, owner: 0 });
    session.compact(latest).unwrap();
    session.commit().unwrap();
    let reclaimed = store.wait_reclaimed(std::time::Instant::now() + std::time::Duration::from_secs(30));
    assert!(reclaimed.unwrap());
    assert_eq!(states(&dump), before);
    let visited: Result<(), StorageError> =
        dump.leases(|lease| panic!("{lease:?} was granted after the dump"));
    visited.unwrap();
    assert_eq!((dump.revision(), dump.compacted()), (3, 0));
}

#[test]
fn dump_visits_leases_in_id_order() {
    let (_dir, store) = fresh();
    let lease = |id, expires_at| Lease { id, ttl: 60, expires_at, ending: false, mark: None, owner: 0 };
    let mut session = store.begin();
    session.set_lease(lease(5, 70_000));
    session.set_lease(lease(-5, 9_000));
    session.commit().unwrap();
    let mut visited = Vec::new();
    let all: Result<(), StorageError> = store.dump().unwrap().leases(|lease| {
        visited.push(lease);
        Ok(())
    });
    all.unwrap();
    assert_eq!(visited, [lease(-5, 9_000), lease(5, 70_000)]);
}

#[test]
fn dump_has_the_deletions_at_the_compacted_revision_but_no_bump() {
    let (_dir, store) = fresh();
    let dumped = || {
        let dump = store.dump().unwrap();
        let mut versions = versions(&dump);
        let mut changes = Vec::new();
        let visit = |change: DumpedChange| {
            changes.push((change.main, change.sub, change.record.is_some()));
            Ok::<_, StorageError>(())
        };
        dump.changes(crate::LargeValues::Read, || Ok(versions.pop_first()), visit).unwrap();
        changes
    };
    run(&store, &Step::Commands(vec![(1, true), (2, true)]));
    run(&store, &Step::OneRevision(vec![(1, false), (3, true)]));
    run(&store, &Step::Compact(100));
    assert_eq!(dumped(), [(3, 0, true), (4, 0, false), (4, 1, true)]);
    run(&store, &Step::Bump(5));
    assert_eq!(dumped(), [(3, 0, true), (4, 0, true)]);
}
