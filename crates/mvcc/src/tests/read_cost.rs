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
