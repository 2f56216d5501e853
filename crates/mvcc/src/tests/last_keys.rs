//! Descending reads with a limit, which visit only the end of their range.

use kvorum_core::keyspace::{RangeRequest, RangeResult, Sort, SortBy};

use super::*;
use crate::range::read_range;

fn descending(keys: KeyRange, limit: u64, at: Option<i64>) -> RangeRequest {
    let sort = Some(Sort::descending(SortBy::Key));
    RangeRequest { at, limit: Some(limit), sort, ..RangeRequest::new(keys) }
}

fn read(store: &Store, request: &RangeRequest, scan_budget: &ScanBudget<'_>) -> RangeResult {
    store.read(request, &mut ResponseBudget::new(usize::MAX), scan_budget).unwrap().1
}

/// Returns a store whose keys are the numbers below `keys`.
fn numbered(keys: u16) -> (TempDir, Store) {
    let (dir, store) = fresh();
    let mut session = store.begin();
    for key in 0..keys {
        session.put(key.to_be_bytes().to_vec().into(), Bytes::new(), 0).unwrap();
    }
    session.commit().unwrap();
    (dir, store)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn last_keys_equal_the_end_of_an_ascending_read_at_every_revision(
        changes in vec((1_u8..60, proptest::option::weighted(0.8, 0_usize..1_500)), 1..150),
        (start, end) in (0_u8..30, proptest::option::of(20_u8..61)),
        limit in prop_oneof![9 => 0_u64..6, 1 => Just(u64::MAX)],
    ) {
        let (_dir, store) = fresh();
        let mut session = store.begin();
        for (key, size) in changes {
            match size {
                Some(size) => session.put(vec![key].into(), vec![key; size].into(), 0).map(|_| ()),
                None => session.delete(vec![key].into()).map(|_| ()),
            }
            .unwrap();
        }
        session.commit().unwrap();

        let keys = KeyRange::from_bounds(vec![start].into(), end.map(|end| vec![end].into()));
        let unlimited = ScanBudget::unlimited();
        for at in (OLDEST_REVISION..=store.revision()).map(Some).chain([None]) {
            let mut expected = read(&store, &RangeRequest { at, ..RangeRequest::new(keys.clone()) }, &unlimited);
            expected.more = expected.count > limit;
            expected.items.reverse();
            expected.items.truncate(limit as usize);
            prop_assert_eq!(read(&store, &descending(keys.clone(), limit, at), &unlimited), expected);
        }
    }
}

#[test]
fn last_keys_visit_few_keys_once_the_count_is_cached() {
    let (_dir, store) = numbered(1_000);
    let past = store.revision();
    put(&store, "later", "");
    for (at, count) in [(None, 1_001), (Some(past), 1_000)] {
        let request = descending(KeyRange::all(), 10, at);
        let first = read(&store, &request, &ScanBudget::unlimited());
        assert_eq!((first.items.len(), first.count, first.more), (10, count, true));
        assert_eq!(read(&store, &request, &ScanBudget::fixed(Extent { keys: 100, bytes: u64::MAX })), first);
    }
}

#[test]
fn last_keys_in_a_write_session_visit_the_whole_range() {
    let (_dir, store) = numbered(1_000);
    let request = descending(KeyRange::all(), 10, None);
    read(&store, &request, &ScanBudget::unlimited());

    let scan_budget = ScanBudget::fixed(Extent { keys: 999, bytes: u64::MAX });
    let found = read_range(&mut store.begin(), &request, &mut ResponseBudget::new(usize::MAX), &scan_budget);
    assert!(matches!(found, Err(ReadError::Stopped)));
}
