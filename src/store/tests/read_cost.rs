//! What writes read from the state. The unit tests of the MVCC crate cannot show this, because they run with tiny
//! chunks, and take every miss of the block cache for a disk wait.

use super::*;

const KEYS: u64 = 20_000;
const LEASES: u64 = 20;

fn key(number: u64) -> Bytes {
    format!("/registry/events/namespace/pod-{number:040}").into()
}

/// Returns the directory of a closed store, in which neighboring keys belong to different leases.
fn store_with_scattered_leases() -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path(), &EngineOptions::default()).unwrap();
    let mut session = store.begin();
    for number in 0..KEYS {
        session.put(key(number), vec![0; 100].into(), (number % LEASES + 1).cast_signed()).unwrap();
    }
    session.commit().unwrap();
    dir
}

/// Returns how often `store` has looked for a block, whether or not it was cached.
fn block_lookups(store: &Store) -> u64 {
    let stats = store.read_stats();
    stats.cache_hits + stats.cache_misses
}

#[test]
fn put_looks_its_key_up_once_although_prefetching_is_enabled() {
    let dir = store_with_scattered_leases();
    let lookups_of_a_put = |prefetch_threads| {
        let options = EngineOptions { prefetch_threads, ..EngineOptions::default() };
        let store = Store::open_read_only(dir.path(), &options).unwrap();
        let before = block_lookups(&store);
        assert!(!store.begin().put(key(KEYS / 2), Bytes::new(), 0).unwrap().created);
        block_lookups(&store) - before
    };
    assert_eq!(lookups_of_a_put(4), lookups_of_a_put(0));
}
