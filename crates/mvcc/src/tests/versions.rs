//! Compares a key's version history with the model, under any pagination.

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
    store.versions(query, &ScanBudget::unlimited()).unwrap()
}

/// Reads all versions of a key, page by page.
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
    fn versions_match_model(
        batches in vec(vec(model::op(), 1..8), 1..16),
        compacted in proptest::option::of(0_i64..=100),
        limit in 1_usize..5,
        max_bytes in prop_oneof![Just(0_usize), Just(40), Just(usize::MAX)],
        percent in -1_i64..=101,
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
            // Half of the time, the compacted history may not be reclaimed yet.
            if limit % 2 == 0 {
                prop_assert!(store.wait_reclaimed(Instant::now() + Duration::from_secs(60)).unwrap());
            }
        }
        let before = model.oldest + (model.revision - model.oldest) * percent / 100;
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

/// As in a transaction, each change has its own sub revision.
#[test]
fn versions_are_found_in_multi_change_revisions() {
    const KEYS: usize = 40;
    let (_dir, store) = fresh();
    let key = |number: usize| Bytes::from(format!("key {number:02}"));
    // The second-to-last round deletes, and some values are stored separately.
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
        let found: Vec<_> = versions
            .iter()
            .map(|version| (version.revision, version.record.as_ref().map(|record| record.value[0])))
            .collect();
        let expected = (0..12_u8).rev().map(|round| (2 + i64::from(round), Some(round).filter(|r| *r != 10)));
        assert_eq!(found, expected.collect::<Vec<_>>(), "key {number}");
    }
    let bare = read(&store, &VersionsQuery { without_values: true, ..query(&key(0), 99) });
    assert!(bare.items.iter().flat_map(|version| &version.record).all(|record| record.value.is_empty()));
    assert_eq!(bare.items.len(), 12);
}

#[test]
fn version_scan_stops_at_budget() {
    let (_dir, store) = fresh();
    for _ in 0..9 {
        put(&store, "k", "v");
    }
    let scan_budget = ScanBudget::fixed(Extent { keys: 5, bytes: u64::MAX });
    assert!(matches!(store.versions(&query(b"k", 99), &scan_budget), Err(ReadError::Stopped)));
}

#[test]
fn recent_changes_check_same_permissions_for_any_prefix() {
    let (_dir, store) = fresh();
    put(&store, "hidden/a", "v");
    put(&store, "other", "v");
    for prefix in ["hidden/", "absent/"] {
        let query = ChangesQuery {
            prefix: prefix.into(),
            after: 0,
            before: None,
            deletions: false,
            limit: 9,
            max_keys: 9,
            max_bytes: 99,
        };
        let checked = std::cell::RefCell::new(Vec::new());
        let is_visible = |key: &Bytes| {
            checked.borrow_mut().push(key.clone());
            false
        };
        assert!(query.read(&store, is_visible, &ScanBudget::unlimited()).unwrap().items.is_empty());
        assert_eq!(checked.into_inner(), ["other", "hidden/a"]);
    }
}

#[test]
fn author_covers_its_whole_revision() {
    let (_dir, store) = fresh();
    let mut session = store.begin();
    session.set_author(Some(Author::User("bob")));
    let put = |session: &mut WriteSession<'_>, key: &'static str| session.put(key.into(), "v".into(), 0);
    session.at_one_revision(|session| put(session, "hidden").and_then(|_| put(session, "k"))).unwrap();
    session.set_author(None);
    put(&mut session, "k").unwrap();
    session.set_author(Some(Author::LeaseExpiry));
    session.delete("k".into()).unwrap();
    session.commit().unwrap();

    let expected = [Some(Author::LeaseExpiry), None, Some(Author::User("bob".to_owned()))];
    let authors = |key| pages(&store, query(key, 1)).into_iter().map(|it| it.author).collect::<Vec<_>>();
    assert_eq!(authors(b"k"), expected);
    let changes = ChangesQuery {
        prefix: Bytes::new(),
        after: 0,
        before: None,
        deletions: false,
        limit: 9,
        max_keys: 9,
        max_bytes: 99,
    };
    let listed = changes.read(&store, |key| key != "hidden", &ScanBudget::unlimited()).unwrap().items;
    assert_eq!(listed.into_iter().map(|it| it.author).collect::<Vec<_>>(), expected);
}

#[test]
fn author_stays_with_a_version_whose_revision_is_compacted() {
    let (dir, mut store) = fresh();
    let keys = ["deleted/1", "deleted/2", "large", "small"];
    let mut session = store.begin();
    session.set_author(Some(Author::User("bob")));
    for key in keys {
        session.put(key.into(), vec![0; if key == "large" { 5_000 } else { 5 }].into(), 0).unwrap();
    }
    session.bump_revision(100).unwrap();
    session.commit().unwrap();
    // The replaced record comes from the record cache at first, and from the database after a restart.
    put(&store, "small", "v");
    drop(store);
    store = open(dir.path());
    put(&store, "large", "v");
    let mut session = store.begin();
    let deleted = kvorum_core::keyspace::KeyRange::prefix("deleted/");
    session.at_one_revision(|session| session.delete_range(&deleted)).unwrap();
    session.commit().unwrap();
    for key in keys {
        let authors: Vec<_> =
            pages(&store, query(key.as_bytes(), 9)).into_iter().map(|it| it.author).collect();
        assert_eq!(authors, [None, Some(Author::User("bob".to_owned()))], "{key}");
    }
}
