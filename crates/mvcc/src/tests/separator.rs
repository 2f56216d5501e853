//! Listings that group keys by their common prefixes.

use kvorum_core::keyspace::{KeyRange, Separator};

use super::*;

fn level(prefix: &[u8], separator: &[u8], at: Option<i64>) -> RangeQuery {
    let keys = KeyRange::prefix(prefix.to_vec());
    let separator = Some(Separator { bytes: separator.to_vec().into(), offset: prefix.len() });
    RangeQuery { start: keys.start().clone(), end: keys.end(), at, separator, ..ALL_KEYS }
}

fn names(store: &Store, query: &RangeQuery, scan_budget: &ScanBudget<'_>) -> Vec<Bytes> {
    store.range(query, scan_budget).unwrap().items.into_iter().map(|item| item.key).collect()
}

fn text(length: std::ops::Range<usize>) -> impl Strategy<Value = Vec<u8>> {
    vec(prop_oneof![Just(0), Just(b'/'), Just(b'a'), Just(0xff)], length)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn level_has_each_key_or_its_common_prefix_once(
        changes in vec((text(1..5), any::<bool>()), 1..80),
        queries in vec((text(0..3), text(1..3), 0_i64..40), 10),
    ) {
        let (_dir, store) = fresh();
        let mut session = store.begin();
        for (key, is_put) in changes {
            if is_put {
                session.put(key.into(), "v".into(), 0).unwrap();
            } else {
                session.delete(key.into()).unwrap();
            }
        }
        session.commit().unwrap();
        for (prefix, separator, back) in queries {
            let query = level(&prefix, &separator, Some((store.revision() - back).max(OLDEST_REVISION)));
            let mut expected = names(&store, &RangeQuery { separator: None, ..query.clone() }, &ScanBudget::unlimited());
            for key in &mut expected {
                let end = (prefix.len()..=key.len()).find(|end| key[prefix.len()..*end].ends_with(&separator));
                key.truncate(end.unwrap_or(usize::MAX));
            }
            expected.dedup();
            prop_assert_eq!(names(&store, &query, &ScanBudget::unlimited()), expected);
        }
    }
}

#[test]
fn keys_beneath_a_common_prefix_are_not_visited() {
    let (_dir, store) = fresh();
    let mut session = store.begin();
    for number in 0..3_000 {
        session.put(format!("top/{}/{number}", number % 3).into(), "v".into(), 0).unwrap();
    }
    session.commit().unwrap();
    let past = put(&store, "top/key", "v");
    put(&store, "other", "v");
    for at in [None, Some(past)] {
        let four_keys = ScanBudget::fixed(Extent { keys: 4, bytes: u64::MAX });
        assert_eq!(
            names(&store, &level(b"top/", b"/", at), &four_keys),
            ["top/0/", "top/1/", "top/2/", "top/key"]
        );
    }
}
