//! Cached key counts while keys are created and deleted.

use std::thread;

use super::*;

fn count_query(start: Bytes, end: Option<Bytes>, at: Option<i64>) -> RangeQuery {
    RangeQuery { start, end, at, count_only: true, ..ALL_KEYS }
}

fn count(store: &Store, query: &RangeQuery) -> (i64, u64) {
    let page = store.range(query, &ScanBudget::unlimited()).unwrap();
    (page.revision, page.count.unwrap())
}

/// Counts the keys by a full scan, without the cache.
fn walked(store: &Store, query: &RangeQuery) -> u64 {
    let query = RangeQuery { count_only: false, keys_only: true, ..query.clone() };
    store.range(&query, &ScanBudget::unlimited()).unwrap().items.len() as u64
}

fn number() -> impl Strategy<Value = Bytes> {
    (0_u8..60).prop_map(|key| vec![key].into())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn cached_count_matches_scan_across_changes(
        steps in vec(
            (vec((number(), any::<bool>()), 0..30), vec((number(), proptest::option::of(number()), 0_i64..8), 1..4)),
            1..20,
        ),
    ) {
        let (_dir, store) = fresh();
        for (changes, ranges) in steps {
            let mut session = store.begin();
            for (key, is_put) in changes {
                if is_put {
                    session.put(key, Bytes::new(), 0).unwrap();
                } else {
                    session.delete(key).unwrap();
                }
            }
            session.commit().unwrap();
            for (start, end, back) in ranges {
                let at = (store.revision() - back).max(OLDEST_REVISION);
                for at in [None, Some(at)] {
                    let query = count_query(start.clone(), end.clone(), at);
                    prop_assert_eq!(count(&store, &query).1, walked(&store, &query));
                    let next_page = RangeQuery { start: vec![start[0] + 7].into(), ..query };
                    prop_assert_eq!(count(&store, &next_page).1, walked(&store, &next_page));
                }
            }
        }
    }
}

#[test]
fn count_matches_its_revision_during_concurrent_writes() {
    let (_dir, store) = fresh();
    let key = |n: u64| Bytes::from(vec![(n % 251) as u8]);
    let is_done = AtomicBool::new(false);
    let (is_done, store) = (&is_done, &store);
    let counted: Vec<_> = thread::scope(|scope| {
        let readers = [0_u8, 70].map(|start| {
            scope.spawn(move || {
                let query = count_query(vec![start].into(), Some(vec![200].into()), None);
                let mut counted = BTreeSet::new();
                while !is_done.load(Ordering::Relaxed) {
                    counted.insert(count(store, &query));
                }
                (query, counted)
            })
        });
        for n in 0..3_000 {
            let mut session = store.begin();
            for n in [n * 7, n * 7 + 1, n * 7 + 2] {
                if session.delete(key(n)).unwrap().is_none() {
                    session.put(key(n), Bytes::new(), 0).unwrap();
                }
            }
            session.commit().unwrap();
        }
        is_done.store(true, Ordering::Relaxed);
        readers.into_iter().map(|reader| reader.join().unwrap()).collect()
    });
    for (query, counted) in counted {
        assert!(counted.len() > 10, "{}", counted.len());
        for (revision, keys) in counted {
            assert_eq!(
                keys,
                walked(store, &RangeQuery { at: Some(revision), ..query.clone() }),
                "{revision}"
            );
        }
    }
}

#[test]
fn transaction_over_ranges_without_live_keys_can_be_stopped() {
    use kvorum_core::command::{Op, Txn};
    use kvorum_core::keyspace::{KeyRange, RangeRequest};
    let (_dir, store) = fresh();
    for count_only in [false, true] {
        let range = Op::Range(RangeRequest { count_only, ..RangeRequest::new(KeyRange::all()) });
        let (txn, polls) = (Txn { success: vec![range; 9], ..Txn::default() }, std::cell::Cell::new(0));
        let may_continue = |_| polls.replace(polls.get() + 1) < 8;
        let read =
            store.read_txn(&txn, &mut crate::ResponseBudget::new(1), &ScanBudget::polled(&may_continue));
        assert!(matches!(read, Err(ReadError::Stopped)));
    }
}

#[test]
fn interrupted_count_resumes_from_cache() {
    let (_dir, store) = fresh();
    let mut session = store.begin();
    for n in 0..20_000_u32 {
        session.put(n.to_be_bytes().to_vec().into(), Bytes::new(), 0).unwrap();
    }
    session.commit().unwrap();
    let everything = count_query(Bytes::new(), None, None);
    let interrupted = || store.range(&everything, &ScanBudget::polled(&|_| false)).err();
    let times = std::iter::from_fn(interrupted).take(100).count();
    assert!((1..100).contains(&times), "{times}");
    assert_eq!(count(&store, &everything).1, 20_000);
}

#[test]
fn pages_at_a_past_revision_count_each_key_once() {
    let (_dir, store) = fresh();
    let key = |n: u32| Bytes::from(n.to_be_bytes().to_vec());
    let mut session = store.begin();
    for n in 0..1_000 {
        session.put(key(n), Bytes::new(), 0).unwrap();
    }
    session.commit().unwrap();
    let at = Some(store.revision());
    assert_eq!(count(&store, &count_query(key(0), None, at)).1, 1_000);
    let mut session = store.begin();
    for n in (0..1_000).step_by(2) {
        session.delete(key(n)).unwrap();
    }
    session.commit().unwrap();

    assert_eq!(count(&store, &count_query(key(0), None, at)).1, 1_000);
    for start in (0..1_000).step_by(10) {
        let one_page = ScanBudget::fixed(Extent { keys: 20, bytes: u64::MAX });
        let page = store.range(&count_query(key(start), None, at), &one_page).unwrap();
        assert_eq!(page.count, Some(u64::from(1_000 - start)));
    }
    assert_eq!(count(&store, &count_query(key(5), Some(key(20)), at)).1, 15);
}

#[test]
fn count_at_a_past_revision_visits_the_later_changes_or_the_changed_spans() {
    let (_dir, store) = fresh();
    let key = |n: u32| Bytes::from(n.to_be_bytes().to_vec());
    let toggle = |numbers: std::ops::Range<u32>| {
        let mut session = store.begin();
        for number in numbers {
            if session.delete(key(number)).unwrap().is_none() {
                session.put(key(number), Bytes::new(), 0).unwrap();
            }
        }
        session.commit().unwrap();
        store.revision()
    };
    let count_within = |at, keys| {
        let budget = ScanBudget::fixed(Extent { keys, bytes: u64::MAX });
        store.range(&count_query(key(0), Some(key(1_000)), Some(at)), &budget).unwrap().count.unwrap()
    };
    let loaded = toggle(0..1_000);
    let five_deleted = toggle(10..15);
    let two_restored = toggle(10..12);
    // No client counts at the head, and the spans that this count caches are newer than the next revision.
    assert_eq!(count_within(loaded, 1_100), 1_000);
    assert_eq!(count_within(five_deleted, 20), 995);

    toggle(999..2_000);
    assert_eq!(count_within(two_restored, 20), 997, "the changes to other keys are not read");
}
