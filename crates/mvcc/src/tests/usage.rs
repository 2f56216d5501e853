//! Measurements of the space that keys and their history take.

use super::*;

/// Sums all pages of a measurement.
fn measure(
    store: &Store,
    prefix: &[u8],
    depth: usize,
    max_groups: usize,
) -> (BTreeMap<UsageGroup, Usage>, LargeValueBytes) {
    let (prefix, separator) = (Bytes::copy_from_slice(prefix), "/".into());
    let mut query = UsageQuery { prefix, separator, depth, cursor: None, max_groups, max_bytes: usize::MAX };
    let (mut totals, mut progress) = (BTreeMap::<_, Usage>::new(), 0.0);
    loop {
        let page = query.read(store, &ScanBudget::unlimited()).unwrap();
        assert!(
            page.groups.len() <= max_groups && (progress..=1.0).contains(&page.history_scanned),
            "{page:?}"
        );
        progress = page.history_scanned;
        for (group, usage) in page.groups {
            let total = totals.entry(group).or_default();
            total.keys += usage.keys;
            total.bytes += usage.bytes;
            total.history_versions += usage.history_versions;
            total.history_bytes += usage.history_bytes;
        }
        let Some(position) = page.next else { return (totals, page.large_values) };
        query.cursor = Some(UsageCursor { position, large_values: page.large_values });
    }
}

fn text(length: std::ops::Range<usize>) -> impl Strategy<Value = Vec<u8>> {
    vec(prop_oneof![Just(b'/'), Just(b'a'), Just(0xff)], length)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn usage_pages_add_up_to_the_live_and_uncompacted_versions(
        changes in vec((text(1..5), proptest::option::of(prop_oneof![0_usize..9, 1_020_usize..1_030])), 1..80),
        compacted in 0_i64..30,
        queries in vec((text(0..3), 1_usize..4, 1_usize..9), 6),
    ) {
        let (_dir, store) = fresh();
        let (mut session, mut live, mut replaced) = (store.begin(), BTreeMap::new(), Vec::new());
        for (key, length) in changes {
            let previous = if let Some(length) = length {
                session.put(key.clone().into(), vec![0; length].into(), 0).unwrap();
                live.insert(key.clone(), length)
            } else {
                session.delete(key.clone().into()).unwrap();
                live.remove(&key)
            };
            replaced.extend(previous.filter(|_| session.revision() > compacted).map(|length| (key, length)));
        }
        session.compact(compacted.min(session.revision())).unwrap();
        session.commit().unwrap();
        for (prefix, depth, max_groups) in queries {
            let mut expected = BTreeMap::<_, Usage>::new();
            let versions = live.iter().map(|(key, length)| (key, length, true));
            let versions = versions.chain(replaced.iter().map(|(key, length)| (key, length, false)));
            for (key, length, is_live) in versions.filter(|(key, ..)| key.starts_with(&prefix)) {
                let end = (prefix.len()..key.len()).filter(|at| key[*at] == b'/').nth(depth - 1);
                let name = key[..end.map_or(key.len(), |at| at + 1)].to_vec().into();
                let usage = expected.entry(UsageGroup { name, is_prefix: end.is_some() }).or_default();
                let (count, bytes) = if is_live {
                    (&mut usage.keys, &mut usage.bytes)
                } else {
                    (&mut usage.history_versions, &mut usage.history_bytes)
                };
                *count += 1;
                *bytes += (key.len() + length) as u64;
            }
            prop_assert_eq!(measure(&store, &prefix, depth, max_groups).0, expected);
        }
    }
}

#[test]
fn usage_cursor_cannot_leave_the_prefix() {
    let (_dir, store) = fresh();
    for key in ["a", "b", "c", "a", "c"] {
        put(&store, key, "v");
    }
    let changes = [i64::MIN, i64::MAX].map(|last| UsagePosition::Change { main: i64::MIN, sub: 0, last });
    for position in
        [UsagePosition::Key("a".into()), UsagePosition::Key("c".into())].into_iter().chain(changes)
    {
        let cursor = Some(UsageCursor { position, large_values: LargeValueBytes::default() });
        let query = UsageQuery {
            prefix: "b".into(),
            separator: "/".into(),
            depth: 1,
            cursor,
            max_groups: 9,
            max_bytes: 99,
        };
        let page = query.read(&store, &ScanBudget::unlimited()).unwrap();
        assert!(page.groups.keys().all(|group| group.name == "b"), "{page:?}");
    }
}

#[test]
fn file_usage_attributes_overwritten_large_values_to_the_history() {
    const VALUE_BYTES: u64 = 100_000;
    let (_dir, store) = fresh();
    let incompressible = |seed| {
        (0..VALUE_BYTES / 8)
            .flat_map(move |n| twox_hash::XxHash3_64::oneshot_with_seed(seed, &n.to_le_bytes()).to_le_bytes())
    };
    for seed in 0..40 {
        let mut session = store.begin();
        session.put(format!("key{}", seed % 4).into(), incompressible(seed).collect(), 0).unwrap();
        session.commit().unwrap();
    }
    store.flush().unwrap();
    let FileUsage { state, history, garbage } = FileUsage::estimate(&store, measure(&store, b"", 1, 9).1);
    assert_eq!((state / VALUE_BYTES, history / VALUE_BYTES, garbage / VALUE_BYTES), (4, 36, 0));

    let mut session = store.begin();
    session.compact(store.revision()).unwrap();
    session.commit().unwrap();
    assert!(FileUsage::estimate(&store, measure(&store, b"", 1, 9).1).history < VALUE_BYTES);
}
