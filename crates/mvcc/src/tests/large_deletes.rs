//! Deletions with range tombstones and staged changes, and the events of large revisions.

use kvorum_core::command::{DeleteOp, Op, Rejection, Txn};

use super::txn::{NO_LIMITS, UNLIMITED};
use kvorum_core::keyspace::KeySet;

use super::*;

const LEASE: i64 = 7;

fn key(number: usize) -> Bytes {
    format!("{number:03}").into()
}

fn between(start: usize, end: usize) -> KeyRange {
    KeyRange::Between { start: key(start), end: key(end) }
}

/// Puts one key for each of `leases`, with values on both sides of the size that is stored separately.
fn fill(store: &Store, leases: &[i64]) {
    let mut session = store.begin();
    for (number, lease) in leases.iter().enumerate() {
        session.put(key(number), vec![number as u8; number % 3 * 600].into(), *lease).unwrap();
    }
    session.commit().unwrap();
}

fn delete_range(session: &mut WriteSession<'_>, keys: KeyRange) {
    let txn = Txn::from_op(Op::Delete(DeleteOp { keys, want_previous: false }));
    session.run(&txn, false, &mut ResponseBudget::new(0), NO_LIMITS).unwrap().unwrap();
}

/// Returns the state hash, the keys, their count, and the keys of each lease.
fn observed(store: &Store) -> impl PartialEq + std::fmt::Debug + use<> {
    let page =
        |count_only| store.range(&RangeQuery { count_only, ..ALL_KEYS }, &ScanBudget::unlimited()).unwrap();
    let lookups: Vec<_> = (0..40).map(|number| store.get(&key(number), None).unwrap()).collect();
    let leases = [LEASE, LEASE + 1].map(|id| store.lease_keys(id, None, usize::MAX).unwrap());
    let history: Vec<_> = (1..=store.revision())
        .map(|at| store.range(&RangeQuery { at: Some(at), ..ALL_KEYS }, &ScanBudget::unlimited()).unwrap())
        .collect();
    store.verify_hash_chain().unwrap();
    (
        store.state_hash(),
        page(false),
        page(true),
        lookups,
        leases,
        history,
        store.changes(1, usize::MAX).unwrap(),
    )
}

#[derive(Debug, Clone)]
enum Command {
    Put(usize, i64),
    DeleteRange(usize, usize),
    Revoke(i64),
}

fn command() -> impl Strategy<Value = Command> {
    prop_oneof![
        3 => (0_usize..40, proptest::sample::select(vec![0, LEASE, LEASE + 1])).prop_map(|(key, lease)| Command::Put(key, lease)),
        2 => (0_usize..40, 0_usize..20).prop_map(|(start, keys)| Command::DeleteRange(start, start + keys)),
        1 => (LEASE..=LEASE + 1).prop_map(Command::Revoke),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn large_deletes_equal_deleting_each_key(
        runs in vec((proptest::sample::select(vec![0, LEASE, LEASE + 1]), 1_usize..12), 1..6),
        batches in vec(vec(command(), 1..7), 1..4),
    ) {
        let ((_one, store), (_other, reference)) = (fresh(), fresh());
        let leases: Vec<_> = runs.into_iter().flat_map(|(lease, keys)| vec![lease; keys]).take(40).collect();
        for store in [&store, &reference] {
            fill(store, &leases);
            // This fills the count cache.
            observed(store);
        }
        for commands in batches {
            let (mut session, mut expected) = (store.begin(), reference.begin());
            for command in commands {
                let keys = match command {
                    Command::Put(number, lease) => {
                        let put = |session: &mut WriteSession<'_>| session.put(key(number), "new".into(), lease).unwrap();
                        prop_assert_eq!(put(&mut session), put(&mut expected));
                        Vec::new()
                    }
                    Command::DeleteRange(start, end) => {
                        delete_range(&mut session, between(start, end));
                        (start..end).map(key).collect()
                    }
                    Command::Revoke(id) => {
                        let plan = session.plan_lease_deletion(id, UNLIMITED).unwrap();
                        prop_assert!(plan.is_complete);
                        session.delete_lease_keys(plan).unwrap();
                        expected.lease_keys(id, usize::MAX).unwrap()
                    }
                };
                expected.at_one_revision(|session| keys.into_iter().try_for_each(|key| session.delete(key).map(drop))).unwrap();
            }
            session.commit().unwrap();
            expected.commit().unwrap();
            prop_assert_eq!(observed(&store), observed(&reference));
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn size_of_lease_deletion_is_independent_of_batch_boundaries(
        leases in vec(proptest::sample::select(vec![0, LEASE, LEASE, LEASE]), 1..40),
        commands in vec(command(), 1..12),
    ) {
        let (_dir, store) = fresh();
        fill(&store, &leases);
        let mut session = store.begin();
        for command in commands {
            match command {
                Command::Put(number, lease) => drop(session.put(key(number), "new".into(), lease).unwrap()),
                Command::DeleteRange(start, end) => delete_range(&mut session, between(start, start.midpoint(end))),
                // A read caches the record in the session.
                Command::Revoke(id) => drop(session.get(&key(id as usize)).unwrap()),
            }
        }
        let size = |session: &WriteSession<'_>| session.plan_lease_deletion(LEASE, UNLIMITED).unwrap().size;
        let uncommitted = size(&session);
        session.commit().unwrap();
        prop_assert_eq!(uncommitted, size(&store.begin()));
    }
}

#[test]
fn staged_changes_are_invisible_and_do_not_survive_without_their_batch() {
    let (dir, store) = fresh();
    fill(&store, &[LEASE; 30]);
    fill(&store, &[LEASE; 10]);
    let (before, next) = (observed(&store), store.revision() + 1);
    let stored_changes = |store: &Store| {
        let last = store.shared.db.last_key(store.shared.family(schema::CHANGES)).unwrap().unwrap();
        last >= schema::change_key(next, 0).to_vec()
    };
    let mut session = store.begin();
    delete_range(&mut session, KeyRange::all());
    assert!(stored_changes(&store), "nothing was staged");
    assert_eq!(observed(&store), before);

    let copy = dir.path().join("checkpoint");
    store.checkpoint(&copy).unwrap();
    let read_only = Store::open_read_only(&copy, &small()).unwrap();
    assert_eq!(observed(&read_only), before);
    assert_eq!(read_only.keys_changed_since(next - 1).unwrap(), 0);
    let mut versions = super::dump::versions(&read_only.dump().unwrap());
    read_only
        .dump()
        .unwrap()
        .changes(crate::LargeValues::Read, || Ok(versions.pop_first()), |_| Ok::<_, StorageError>(()))
        .unwrap();
    drop((read_only, session));

    // Another command takes the revision.
    let reopened = open(&copy);
    for store in [&store, &reopened] {
        assert!(!stored_changes(store));
        assert_eq!(put(store, "other", "v"), next);
        assert_eq!(store.changes(next, usize::MAX).unwrap().len(), 1);
    }
    assert_eq!(observed(&store), observed(&reopened));
}

#[test]
fn lease_over_the_limit_loses_only_the_keys_that_fit() {
    let (_dir, store) = fresh();
    fill(&store, &[LEASE; 9]);
    // Two of the adjacent keys count for memory.
    let exact =
        DeleteLimit { keys: 9, key_bytes: 27, value_bytes: 5_400, memory_bytes: 2 * 418, disk_bytes: 2_808 };
    let mut session = store.begin();
    for (limit, keys) in [
        (exact, 9),
        (DeleteLimit { keys: 8, ..exact }, 8),
        (DeleteLimit { key_bytes: 26, ..exact }, 8),
        (DeleteLimit { value_bytes: 5_399, ..exact }, 8),
        (DeleteLimit { disk_bytes: 2_807, ..exact }, 8),
        (DeleteLimit { memory_bytes: 2 * 418 - 1, ..exact }, 1),
    ] {
        let plan = session.plan_lease_deletion(LEASE, limit).unwrap();
        assert_eq!((plan.size.keys, plan.is_complete), (keys, keys == 9), "{limit:?}");
    }
    assert!(store.deletion_progress() > 0, "counting is progress too");
    let plan = session.plan_lease_deletion(LEASE, DeleteLimit { keys: 7, ..exact }).unwrap();
    session.delete_lease_keys(plan).unwrap();
    assert_eq!((session.revision(), session.lease_keys(LEASE, 9).unwrap()), (11, vec![key(7), key(8)]));
}

#[test]
fn range_is_limited_by_the_number_of_its_leases() {
    let run = |leases: &[i64], ranges: &[KeyRange]| {
        let (_dir, store) = fresh();
        fill(&store, leases);
        let delete = |keys: &KeyRange| Op::Delete(DeleteOp { keys: keys.clone(), want_previous: false });
        let txn = Txn { success: ranges.iter().map(delete).collect(), ..Txn::default() };
        // This is enough for four keys, or two groups.
        let limits = TxnLimits { removed: DeleteLimit { memory_bytes: 4 * 106, ..UNLIMITED }, ..NO_LIMITS };
        store.begin().run(&txn, false, &mut ResponseBudget::new(0), limits).unwrap().map(drop)
    };
    let (all, rejected) =
        ([KeyRange::all()], |max_keys| Err(Rejection::DeletionTooLarge { max_keys, max_bytes: u64::MAX }));
    assert_eq!(run(&[0, 1, 2].repeat(10), &all), Ok(()));
    assert_eq!(run(&[1, 0, 2, 3, 4, 5], &all), rejected(5));
    assert_eq!(run(&[1; 30], &[between(10, 20), between(0, 20), between(5, 15)]), Ok(()));
    assert_eq!(run(&[1; 30], &[between(10, 20), between(0, 30)]), rejected(20));
}

#[test]
fn batch_of_a_large_deletion_stays_small() {
    let long_key = |number: usize| Bytes::from(format!("{number:04}").repeat(4 << 10));
    let (_dir, store) = fresh();
    for first in (0..2_000).step_by(100) {
        let mut session = store.begin();
        for number in first..first + 100 {
            session.put(long_key(number), Bytes::new(), LEASE + i64::from(number % 500 == 0)).unwrap();
        }
        session.commit().unwrap();
    }
    // The keys have 32 MiB.
    let mut session = store.begin();
    session.delete_lease_keys(session.plan_lease_deletion(LEASE, UNLIMITED).unwrap()).unwrap();
    assert!(session.size_in_bytes() < 1 << 20, "{}", session.size_in_bytes());
    drop(session);
    let mut session = store.begin();
    delete_range(&mut session, KeyRange::all());
    assert!(session.size_in_bytes() < 1 << 20, "{}", session.size_in_bytes());
}

#[test]
fn pages_of_large_revision_equal_its_events_despite_compaction() {
    let (_dir, store) = fresh();
    fill(&store, &[0; 40]);
    let mut session = store.begin();
    let changes = |session: &mut WriteSession<'_>| {
        session.put(key(39), "new".into(), 0)?;
        session.delete_range(&between(5, 35))
    };
    session.at_one_revision(changes).unwrap();
    session.commit().unwrap();
    let expected = store.events(42, 1, usize::MAX, None).unwrap().remove(0).events;
    let pinned = PinnedView::new(Box::new(store.clone())).unwrap();
    let large = LargeRevision::first_from(&pinned, 42).unwrap().unwrap();
    put(&store, "later", "v");
    let mut session = store.begin();
    session.compact(43).unwrap();
    session.commit().unwrap();
    assert!(store.wait_reclaimed(std::time::Instant::now() + std::time::Duration::from_secs(60)).unwrap());

    let pages = |keys: &KeyRange, with_previous| -> Vec<_> {
        let numbers = std::iter::successors(large.next_page(0, keys), |page| large.next_page(page + 1, keys));
        numbers.map(|page| large.read_page(page, with_previous).unwrap()).collect()
    };
    let all = pages(&KeyRange::all(), true);
    assert_eq!(all.iter().flat_map(|page| page.events.clone()).collect::<Vec<_>>(), expected);
    assert!(all.len() > 10 && pages(&KeyRange::One(key(20)), true).len() == 1);
    assert!(std::sync::Arc::ptr_eq(&all[1], &large.read_page(1, true).unwrap()));
    assert!(
        pages(&KeyRange::all(), false)
            .iter()
            .flat_map(|page| &page.events)
            .all(|event| event.previous.is_none())
    );
    let may_delete = |keys| large.may_change(ChangeKind::Delete, &keys);
    assert_eq!(
        [between(0, 5), between(0, 6), KeyRange::One(key(34)), between(40, 50)].map(may_delete),
        [false, true, true, false]
    );

    large.release();
    assert!(matches!(large.read_page(0, false), Err(ReadError::Stopped)));
}

#[test]
fn events_stop_before_a_large_revision() {
    let (_dir, store) = fresh();
    let mut session = store.begin();
    for number in 0..17 {
        session.put(key(number), vec![7; 1 << 20].into(), 0).unwrap();
    }
    session.commit().unwrap();
    let mut session = store.begin();
    session.collect_events();
    delete_range(&mut session, KeyRange::all());
    assert_eq!(session.commit().unwrap().revisions, None);
    let revisions = |from| {
        store
            .events(from, 100, 4 << 20, None)
            .unwrap()
            .iter()
            .map(|events| events.revision)
            .collect::<Vec<_>>()
    };
    assert_eq!((revisions(18), revisions(19)), (vec![18], vec![]));

    let of = |keys: KeyRange, from| {
        let mut set = KeySet::default();
        set.add(&keys);
        let read = store.events(from, 100, 4 << 20, Some(&set)).unwrap();
        read.iter().map(|events| (events.revision, events.events.len())).collect::<Vec<_>>()
    };
    assert_eq!(of(KeyRange::One(key(3)), 2), [(5, 1), (19, 1)], "the rest of the revision is not read");
    assert_eq!(of(KeyRange::One("none".into()), 2), [(19, 0)]);
    assert_eq!(of(KeyRange::From(key(1)), 17), [(17, 1), (18, 1)]);
}

#[test]
fn events_of_quiet_keys_are_read_in_bounded_steps() {
    let (_dir, store) = fresh();
    let mut session = store.begin();
    for number in 0..=MAX_SKIPPED_CHANGES {
        session.put(if number == 10 { "quiet" } else { "busy" }.into(), "v".into(), 0).unwrap();
    }
    session.put("quiet".into(), "w".into(), 0).unwrap();
    session.commit().unwrap();
    let (mut quiet, last) = (KeySet::default(), store.revision());
    quiet.add(&KeyRange::One("quiet".into()));
    let read = |from, limit| store.events(from, limit, usize::MAX, Some(&quiet)).unwrap();
    let whole = |revision| store.events(revision, 1, usize::MAX, None).unwrap().remove(0);
    assert_eq!(read(2, 100), [whole(12), RevisionEvents::new(last - 1, Vec::new())]);
    assert_eq!(read(2, 1), [whole(12)]);
    assert_eq!(read(12, 100), [whole(12), whole(last)]);
    assert_eq!(read(last + 1, 100), []);
}
