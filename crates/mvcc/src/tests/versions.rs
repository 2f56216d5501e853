//! The versions of a key, beside the model and however they are cut into pages.

use std::time::{Duration, Instant};

use super::*;

fn query(key: &[u8], limit: usize) -> VersionsQuery {
    VersionsQuery {
        key: Bytes::copy_from_slice(key),
        before: None,
        limit,
        max_bytes: usize::MAX,
        without_values: false,
    }
}

fn read(store: &Store, query: &VersionsQuery) -> Versions {
    store.versions(query, &Meter::unlimited()).unwrap()
}

/// All versions of a key, page by page.
fn pages(store: &Store, mut query: VersionsQuery) -> Vec<KeyVersion> {
    let mut all = Vec::new();
    loop {
        let page = read(store, &query);
        assert_eq!(page.revision, store.revision());
        assert!(page.items.len() <= query.limit);
        all.extend(page.items);
        if !page.more {
            return all;
        }
        query.before = all.last().map(|version| version.revision);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn versions_are_told_as_the_model_has_them(
        batches in vec(vec(model::op(), 1..8), 1..16),
        compacted in proptest::option::of(0_i64..=100),
        limit in 1_usize..5,
        max_bytes in prop_oneof![Just(0_usize), Just(40), Just(usize::MAX)],
        hundredths in -1_i64..=101,
    ) {
        let (_dir, store) = fresh();
        let mut model = Model::default();
        for ops in &batches {
            apply(&store, &mut model, ops, 0);
        }
        let oldest = model.oldest + (model.revision - model.oldest) * compacted.unwrap_or(0) / 100;
        if oldest > model.oldest {
            let mut session = store.begin();
            session.compact(oldest).unwrap();
            session.commit().unwrap();
            model.compact(oldest);
            // Half of the time, what the compaction has given up is still there.
            if limit % 2 == 0 {
                prop_assert!(store.wait_reclaimed(Instant::now() + Duration::from_secs(60)).unwrap());
            }
        }
        let before = model.oldest + (model.revision - model.oldest) * hundredths / 100;
        for key in model.keys() {
            let mut expected = model.versions(key);
            prop_assert_eq!(&read(&store, &query(key, usize::MAX)).items, &expected);
            let paged = pages(&store, VersionsQuery { max_bytes, ..query(key, limit) });
            prop_assert_eq!(&paged, &expected);
            expected.retain(|version| version.revision < before);
            let earlier = VersionsQuery { before: Some(before), ..query(key, usize::MAX) };
            prop_assert_eq!(read(&store, &earlier).items, expected, "before {}", before);
        }
        prop_assert!(read(&store, &query(b"never there", 9)).items.is_empty());
    }
}

/// As a transaction makes them: each change has its place among those of its revision.
#[test]
fn versions_of_revisions_with_many_changes_are_found() {
    const KEYS: usize = 40;
    let (_dir, store) = fresh();
    let key = |number: usize| Bytes::from(format!("key {number:02}"));
    // The last round but one deletes, and some values lie apart from their records.
    for round in 0..12_usize {
        let mut session = store.begin();
        let changed = session.at_one_revision(|session| {
            for number in 0..KEYS {
                if round == 10 {
                    session.delete(key(number))?;
                } else {
                    let length = if number % 2 == 0 { 2_000 } else { 3 };
                    session.put(key(number), vec![round as u8; length].into(), 0)?;
                }
            }
            Ok(())
        });
        changed.unwrap();
        session.commit().unwrap();
    }
    for number in 0..KEYS {
        let versions = pages(&store, query(&key(number), 5));
        let told: Vec<_> = versions
            .iter()
            .map(|version| (version.revision, version.record.as_ref().map(|record| record.value[0])))
            .collect();
        let expected = (0..12_u8).rev().map(|round| (2 + i64::from(round), Some(round).filter(|r| *r != 10)));
        assert_eq!(told, expected.collect::<Vec<_>>(), "of key {number}");
    }
    let bare = read(&store, &VersionsQuery { without_values: true, ..query(&key(0), 99) });
    assert!(bare.items.iter().flat_map(|version| &version.record).all(|record| record.value.is_empty()));
    assert_eq!(bare.items.len(), 12);
}

#[test]
fn a_long_story_is_ended_by_its_meter() {
    let (_dir, store) = fresh();
    for _ in 0..9 {
        put(&store, "k", "v");
    }
    let meter = Meter::of(Extent { keys: 5, bytes: u64::MAX });
    assert!(matches!(store.versions(&query(b"k", 99), &meter), Err(ReadError::Stopped)));
}

#[test]
fn a_recap_asks_for_the_same_rights_whatever_its_prefix() {
    let (_dir, store) = fresh();
    put(&store, "hidden/a", "v");
    put(&store, "other", "v");
    for prefix in ["hidden/", "absent/"] {
        let query = RecapQuery {
            prefix: prefix.into(),
            after: 0,
            before: None,
            deletions: false,
            limit: 9,
            names: 9,
            max_bytes: 99,
        };
        let asked = std::cell::RefCell::new(Vec::new());
        let is_told = |key: &Bytes| {
            asked.borrow_mut().push(key.clone());
            false
        };
        assert!(query.read(&store, is_told, &Meter::unlimited()).unwrap().items.is_empty());
        assert_eq!(asked.into_inner(), ["other", "hidden/a"]);
    }
}
