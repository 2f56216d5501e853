//! What a store does with a large block cache and a large write buffer.

use super::read_cost::{bytes_read, scattered};
use super::*;

const MIB: u64 = 1 << 20;
const LARGE: EngineOptions = EngineOptions::new(2 << 30, 128 << 20);

fn key(number: u64) -> Bytes {
    scattered(number).to_vec().into()
}

fn put_all(store: &Store, numbers: std::ops::Range<u64>, value: &Bytes) {
    let mut session = store.begin();
    for number in numbers {
        session.put(key(number), value.clone(), 0).unwrap();
    }
    session.commit().unwrap();
}

fn incompressible_mebibyte() -> Bytes {
    (0..MIB / 8).flat_map(scattered).collect()
}

#[test]
fn only_a_large_cache_receives_records_as_they_are_flushed_and_compacted() {
    for (options, is_prepopulated) in [(LARGE, true), (EngineOptions::default(), false)] {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path(), &options).unwrap();
        let db = &store.shared.db;
        let current = db.family(crate::schema::CURRENT);
        let read_all =
            || (0..1_000).for_each(|number| assert!(db.get(current, &key(number)).unwrap().is_some()));

        put_all(&store, 0..1_000, &vec![7; 500].into());
        store.flush().unwrap();
        assert_eq!(bytes_read(&store, read_all) == 0, is_prepopulated);

        db.compact_range(current, None, None);
        assert_eq!(bytes_read(&store, read_all) == 0, is_prepopulated);
    }
}

#[test]
fn large_cache_grows_with_the_live_values_until_it_is_shrunk() {
    const VALUES: u64 = 160;
    let value = incompressible_mebibyte();
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path(), &LARGE).unwrap();
    for number in 0..VALUES {
        put_all(&store, number..number + 1, &value);
    }
    store.flush().unwrap();
    let cached_mebibytes = || {
        (0..VALUES).for_each(|number| drop(store.get(&key(number), None).unwrap()));
        store.memory_bytes().block_cache / MIB
    };

    // It is still sized for an empty store.
    assert!(cached_mebibytes() <= 128);
    store.fit_memory(u64::MAX).unwrap();
    assert!(cached_mebibytes() > 140);

    store.shrink_cache();
    store.fit_memory(u64::MAX).unwrap();
    assert!(cached_mebibytes() <= 128);
}

#[test]
fn blocks_have_most_of_a_small_cache_if_there_are_no_large_values() {
    const KEYS: u64 = 10_000;
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path(), &EngineOptions::new(4 << 20, 32 << 20)).unwrap();
    put_all(&store, 0..KEYS, &vec![7; 500].into());
    store.flush().unwrap();
    store.shared.db.wait_for_background_work();
    (0..KEYS).for_each(|number| drop(store.get(&key(number), None).unwrap()));
    // A quarter is for recently written records.
    assert!(store.memory_bytes().block_cache > 2 * MIB);
}

#[test]
fn replaced_and_deleted_values_do_not_fill_the_cache() {
    const VALUES: u64 = 20;
    let value = incompressible_mebibyte();
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path(), &LARGE).unwrap();
    put_all(&store, 0..VALUES, &value);
    for half in [0..VALUES / 2, VALUES / 2..VALUES].into_iter().cycle().take(8) {
        put_all(&store, half, &value);
        store.flush().unwrap();
        // A compaction reads files too, and its new ones are not cached.
        store.shared.db.wait_for_background_work();
        store.fit_memory(u64::MAX).unwrap();
        let read_all = || (0..VALUES).for_each(|number| drop(store.get(&key(number), None).unwrap()));
        read_all();
        assert_eq!(bytes_read(&store, read_all), 0, "the live values are cached");
        assert!(store.memory_bytes().block_cache <= 2 * VALUES * MIB);
    }

    let mut session = store.begin();
    (0..VALUES).for_each(|number| assert!(session.delete(key(number)).unwrap().is_some()));
    session.commit().unwrap();
    store.fit_memory(u64::MAX).unwrap();
    assert!(store.memory_bytes().block_cache <= 9 * MIB);
}

#[test]
fn live_value_bytes_follow_writes_rewinds_and_bulk_loads() {
    let live_bytes = |store: &Store| crate::live_values::LiveValueBytes::load(&store.shared.db).unwrap().0;
    let value = |length| Bytes::from(vec![7; length]);
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path(), &LARGE).unwrap();
    let mut expected = vec![(store.revision(), 0)];
    for (keys, length, bytes) in
        [(0..3, 2_000, 6_000), (1..2, 1_023, 4_000), (1..3, 1_024, 4_048), (0..3, 0, 0)]
    {
        put_all(&store, keys, &value(length));
        assert_eq!(live_bytes(&store), bytes);
        expected.push((store.revision(), bytes));
    }
    store.close().unwrap();
    for (revision, bytes) in expected.into_iter().rev() {
        let store = Store::open(dir.path(), &LARGE).unwrap();
        store.rewind(revision).unwrap();
        assert_eq!(live_bytes(&store), bytes, "at revision {revision}");
        store.close().unwrap();
    }

    let (_dir, store) = fresh();
    let mut loader = store.bulk_load().unwrap();
    for (revision, name, length) in [(2, "a", 5_000), (3, "b", 2_000), (4, "a", 3_000)] {
        let record =
            Record { value: value(length), create_revision: 2, mod_revision: revision, version: 1, lease: 0 };
        loader.load(revision, 0, name.as_bytes(), Some(&record)).unwrap();
    }
    loader.finish(4).unwrap();
    put_all(&store, 0..1, &value(1_024));
    assert_eq!(live_bytes(&store), 6_024);
}

#[test]
fn large_write_buffer_is_flushed_early_while_space_is_short() {
    let value = incompressible_mebibyte();
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path(), &LARGE).unwrap();
    for (headroom, is_flushed) in [(900, false), (700, true), (900, true), (1_100, false)] {
        store.flush().unwrap();
        store.fit_memory(headroom * MIB).unwrap();
        let before = store.disk_bytes();
        for number in 0..20 {
            put_all(&store, number..number + 1, &value);
        }
        store.shared.db.wait_for_background_work();
        assert_eq!(store.disk_bytes() > before + MIB, is_flushed, "{headroom} MiB of headroom");
    }
}

#[test]
fn shrunk_write_buffer_limits_the_sum_of_the_column_families() {
    let value = incompressible_mebibyte();
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path(), &LARGE).unwrap();
    store.fit_memory(0).unwrap();
    let before = store.disk_bytes();
    // The records, their changes and the large values each take less than the 16 MiB of one memtable.
    for _ in 0..12 {
        put_all(&store, 0..1_000, &value.slice(..900));
        put_all(&store, 1_000..1_001, &value);
    }
    store.shared.db.wait_for_background_work();
    assert!(store.disk_bytes() > before + MIB);
}

#[test]
fn cache_is_charged_for_what_the_allocator_hands_out() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path(), &EngineOptions::default()).unwrap();
    let mut charges = Vec::new();
    for number in 0..3 {
        put_all(&store, number..number + 1, &vec![7; 4_097 + number as usize].into());
    }
    store.flush().unwrap();
    for number in 0..3 {
        let before = store.memory_bytes().block_cache;
        store.get(&key(number), None).unwrap();
        charges.push(store.memory_bytes().block_cache - before);
    }
    // The first read also caches blocks. The other two values differ by one byte, but allocators hand out whole words.
    // The charges need not be equal, because glibc does not split a free chunk that is only a little too large.
    assert_eq!(charges[1].abs_diff(charges[2]) % 8, 0, "{charges:?}");
}
