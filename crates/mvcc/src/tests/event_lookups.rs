//! The records of events, which are looked up in sorted batches.

use super::*;

/// Puts values of the given sizes, or deletes keys, one revision each.
fn write(store: &Store, changes: &[(u8, Option<usize>)]) {
    let mut session = store.begin();
    for &(key, size) in changes {
        match size {
            Some(size) => session.put(vec![key].into(), vec![key; size].into(), 0).map(|_| ()),
            None => session.delete(vec![key].into()).map(|_| ()),
        }
        .unwrap();
    }
    session.commit().unwrap();
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn event_records_equal_point_reads_despite_later_writes(
        changes in vec((any::<u8>(), proptest::option::weighted(0.8, 0_usize..1_500)), 2..400),
        limit in 1_usize..300,
    ) {
        let (_dir, store) = fresh();
        let (flushed, buffered) = changes.split_at(changes.len() / 2);
        write(&store, flushed);
        store.flush().unwrap();
        write(&store, buffered);
        let pinned = PinnedView::new(Box::new(store.clone())).unwrap();
        let last = store.revision();
        write(&store, &changes);

        let mut from = OLDEST_REVISION + 1;
        while from <= last {
            for revision in pinned.events(from, limit, usize::MAX, None).unwrap() {
                prop_assert_eq!((revision.revision, revision.events.len()), (from, 1));
                let event = &revision.events[0];
                prop_assert_eq!(&event.record, &store.get(&event.key, Some(from)).unwrap().record);
                prop_assert_eq!(&event.previous, &store.get(&event.key, Some(from - 1)).unwrap().record);
                from += 1;
            }
        }
    }
}

#[test]
fn event_lookups_share_blocks() {
    let (_dir, store) = fresh();
    let puts: Vec<_> = (0..=u8::MAX).map(|number| (number.reverse_bits(), Some(10))).collect();
    write(&store, &puts);
    store.flush().unwrap();

    let block_lookups = || store.read_stats().cache_hits + store.read_stats().cache_misses;
    let before = block_lookups();
    assert_eq!(store.events(OLDEST_REVISION + 1, usize::MAX, usize::MAX, None).unwrap().len(), puts.len());
    let lookups = block_lookups() - before;
    assert!(lookups < puts.len() as u64 / 2, "{lookups}");
}
