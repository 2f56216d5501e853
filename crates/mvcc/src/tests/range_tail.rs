//! Ranges that are read as a head and a tail.

use std::time::{Duration, Instant};

use kvorum_core::command::{Op, OpOutcome, Txn};
use kvorum_core::keyspace::{RangeRequest, RevisionBounds, Sort, SortBy};

use super::*;

fn paging(head_bytes: usize, page_bytes: usize) -> Paging {
    Paging { head_bytes, page_bytes, item_len: |_, key, value| key + value }
}

fn pin(store: &Store) -> PinnedView {
    PinnedView::new(Box::new(store.clone())).unwrap()
}

fn put_sized(store: &Store, sizes: impl IntoIterator<Item = (u8, usize)>) {
    let mut session = store.begin();
    for (key, size) in sizes {
        session.put(vec![key].into(), vec![size as u8; size].into(), 0).unwrap();
    }
    session.commit().unwrap();
}

/// Generates requests whose `at` is a distance from the current revision.
fn request() -> impl Strategy<Value = RangeRequest> {
    let keys = prop_oneof![3 => Just(KeyRange::all()), 1 => (1_u8..30).prop_map(|key| KeyRange::One(vec![key].into()))];
    let by = proptest::sample::select(vec![SortBy::Key, SortBy::Version, SortBy::ModRevision, SortBy::Value]);
    let sort = (by, any::<(bool, bool)>()).prop_map(|(by, (descending, first_only))| Sort {
        by,
        descending,
        first_only,
    });
    let optional =
        (proptest::option::of(0_u64..30), proptest::option::of(0_i64..20), proptest::option::of(sort));
    (keys, optional, any::<bool>(), 0_i64..20).prop_map(|(keys, (limit, at, sort), keys_only, min_mod)| {
        let revisions = RevisionBounds { min_mod, ..RevisionBounds::default() };
        RangeRequest { at, limit, sort, keys_only, revisions, ..RangeRequest::new(keys) }
    })
}

/// Appends the pages of `tail` to `items`, and checks the size that it announces.
fn read_tail(mut tail: Option<RangeTail>, items: &mut Vec<KeyValue>) {
    while let Some(unread) = tail {
        let page;
        (page, tail) = unread.next_page(&ScanBudget::unlimited()).unwrap();
        let bytes: usize = page.iter().map(|item| item.key.len() + item.record.value.len()).sum();
        assert_eq!(unread.encoded_bytes(), bytes + tail.as_ref().map_or(0, RangeTail::encoded_bytes));
        items.extend(page);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn heads_and_tails_equal_buffered_reads_despite_writes_and_compaction(
        puts in vec((1_u8..30, 0_usize..3_000), 1..60),
        (head_bytes, page_bytes) in (0_usize..6_000, 0_usize..4_000),
        mut requests in vec(request(), 2..5),
    ) {
        let (_dir, store) = fresh();
        put_sized(&store, puts);
        for request in &mut requests {
            request.at = request.at.map(|back| (store.revision() - back).max(OLDEST_REVISION));
        }
        let (budget, unlimited) = (|| ResponseBudget::new(usize::MAX), ScanBudget::unlimited());
        let (paging, request) = (paging(head_bytes, page_bytes), requests.remove(0));
        let txn = Txn { success: requests.into_iter().map(Op::Range).collect(), ..Txn::default() };
        let expected = store.read(&request, &mut budget(), &unlimited).unwrap();
        let expected_txn = store.read_txn(&txn, &mut budget(), &unlimited).unwrap();
        let (revision, mut found, tail) = pin(&store).read(&request, paging, &mut budget(), &unlimited).unwrap();
        let (_, mut outcome, tails) = pin(&store).read_txn(&txn, paging, &mut budget(), &unlimited).unwrap();

        put_sized(&store, (0..40).map(|key| (key, 1)));
        let mut session = store.begin();
        session.compact(store.revision()).unwrap();
        session.commit().unwrap();
        prop_assert!(store.wait_reclaimed(Instant::now() + Duration::from_secs(60)).unwrap());

        read_tail(tail, &mut found.items);
        prop_assert_eq!((revision, found), expected);
        for (response, tail) in outcome.responses.iter_mut().zip(tails) {
            let OpOutcome::Range { found, .. } = response else { panic!("{response:?}") };
            read_tail(tail, &mut found.items);
        }
        prop_assert_eq!((revision, outcome), expected_txn);
    }
}

#[test]
fn response_budget_covers_head_and_largest_page_but_not_the_tail() {
    let (_dir, store) = fresh();
    put_sized(&store, (1..100).map(|key| (key, if key == 50 { 20_000 } else { 2_000 })));
    let peak = |sort| {
        let request = RangeRequest { sort, ..RangeRequest::new(KeyRange::all()) };
        let mut budget = ResponseBudget::new(usize::MAX);
        pin(&store).read(&request, paging(5_000, 5_000), &mut budget, &ScanBudget::unlimited()).unwrap();
        budget.peak()
    };
    let item = |value: usize| 1 + value + crate::range::ITEM_BYTES;
    assert_eq!(peak(None), 2 * item(2_000) + item(20_000));
    assert_eq!(peak(Some(Sort::descending(SortBy::Key))), peak(None) + 99 * item(0));
}
