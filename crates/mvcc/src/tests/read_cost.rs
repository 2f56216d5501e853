//! The bytes that requests read from files, in stores that exceed their cache.

use super::*;

/// Returns bytes that neither sort like `number` nor compress.
pub(super) fn scattered(number: u64) -> [u8; 8] {
    twox_hash::XxHash3_64::oneshot(&number.to_le_bytes()).to_be_bytes()
}

/// Returns the bytes that `work` reads from the files of `store`, which must not be compacting.
pub(super) fn bytes_read(store: &Store, work: impl FnOnce()) -> u64 {
    let before = store.read_stats().file_bytes;
    work();
    store.read_stats().file_bytes - before
}

#[test]
fn read_stats_count_a_large_value_until_it_is_cached() {
    let (_dir, store) = fresh();
    let mut session = store.begin();
    session.put("k".into(), (0..10_000).flat_map(scattered).collect(), 0).unwrap();
    session.commit().unwrap();
    store.flush().unwrap();

    let before = store.read_stats();
    let bytes = bytes_read(&store, || drop(value(&store, "k", None)));
    assert!((80_000..90_000).contains(&bytes), "{bytes}");
    let cold = store.read_stats();
    assert!(cold.cache_misses > before.cache_misses);

    assert_eq!(bytes_read(&store, || drop(value(&store, "k", None))), 0);
    let warm = store.read_stats();
    assert_eq!(warm.cache_misses, cold.cache_misses);
    assert!(warm.cache_hits > cold.cache_hits);
}

/// Loads `keys` scattered keys that start with `prefix`, and bounds the bytes that a request for one key reads: at once,
/// after a restart, and in a read-only store, as the offline commands open it.
fn assert_requests_read_few_blocks(keys: u64, prefix: &[u8], value: &'static [u8]) {
    const CACHE_BYTES: usize = 64 << 10;
    const MAX_BYTES_PER_REQUEST: u64 = 24 << 10;
    const REQUESTS: u64 = 200;
    let key = |number| Bytes::from([prefix, &scattered(number)].concat());
    let measure = |store: &Store, stage: &str| {
        let check = |what: &str, request: &dyn Fn(u64)| {
            let bytes = bytes_read(store, || (0..REQUESTS).for_each(request)) / REQUESTS;
            assert!(bytes < MAX_BYTES_PER_REQUEST, "{stage}, {what} read {bytes} bytes");
        };
        let is_created = |key| store.begin().put(key, Bytes::new(), 0).unwrap().created;
        check("a get", &|number| assert!(store.get(&key(number), None).unwrap().record.is_some()));
        check("an update", &|number| assert!(!is_created(key(REQUESTS + number))));
        check("a new key", &|number| assert!(is_created(key(keys + number))));
    };

    let dir = tempfile::tempdir().unwrap();
    let options = EngineOptions { auto_compaction: false, ..EngineOptions::new(CACHE_BYTES, 256 << 20) };
    let store = Store::open(dir.path(), &options).unwrap();
    let record = Record { value: value.into(), create_revision: 2, mod_revision: 2, version: 1, lease: 0 };
    let mut loader = store.bulk_load().unwrap();
    for number in 0..keys {
        loader.load(2, number as u32, &key(number), Some(&record)).unwrap();
    }
    loader.finish(2).unwrap();
    store.flush().unwrap();
    // The indexes and filters of level 0 are pinned, but most files of a large store are below it.
    store.shared.db.compact_range(store.shared.family(schema::CURRENT), None, None);
    measure(&store, "after the load");
    drop(store);
    measure(&Store::open(dir.path(), &options).unwrap(), "after a restart");
    measure(&Store::open_read_only(dir.path(), &options).unwrap(), "read-only");
}

#[test]
fn request_reads_few_blocks_if_the_filter_exceeds_the_cache() {
    assert_requests_read_few_blocks(100_000, b"/devices/", b"online");
}

#[test]
fn request_reads_few_blocks_if_the_index_of_long_keys_exceeds_the_cache() {
    let prefix: Vec<u8> = (0..511).flat_map(scattered).collect();
    assert_requests_read_few_blocks(2_000, &prefix, &[7; 500]);
}

#[test]
fn largest_value_stays_in_the_cache_of_the_smallest_node() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path(), &EngineOptions::new(16 << 20, 8 << 20)).unwrap();
    let mut session = store.begin();
    session.put("k".into(), vec![7; 3 << 19].into(), 0).unwrap();
    session.commit().unwrap();
    store.flush().unwrap();
    let get = || bytes_read(&store, || drop(value(&store, "k", None)));
    assert!(get() > 0);
    assert_eq!(get(), 0);
}
