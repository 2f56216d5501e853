//! What writes read from the state. The unit tests of the MVCC crate cannot show this, because they run with tiny
//! chunks, and take every miss of the block cache for a disk wait.

use kvorum_mvcc::DeleteLimit;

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

#[test]
fn lease_of_a_thousand_scattered_keys_is_read_once_and_through_the_cache() {
    const LIMIT: DeleteLimit = DeleteLimit {
        keys: u64::MAX,
        key_bytes: u64::MAX,
        value_bytes: u64::MAX,
        memory_bytes: u64::MAX,
        disk_bytes: u64::MAX,
    };
    let dir = store_with_scattered_leases();
    let store = Store::open_read_only(dir.path(), &EngineOptions::default()).unwrap();
    let delete_keys_of = |lease| {
        let file_bytes = store.read_stats().file_bytes;
        let mut session = store.begin();
        let plan = session.plan_lease_deletion(lease, LIMIT).unwrap();
        assert_eq!((plan.size.keys, plan.is_complete), (KEYS / LEASES, true));

        let lookups = block_lookups(&store);
        session.delete_lease_keys(plan).unwrap();
        assert_eq!(block_lookups(&store), lookups, "the plan has all records");
        store.read_stats().file_bytes - file_bytes
    };
    let first = delete_keys_of(1);
    let second = delete_keys_of(2);
    assert!(second < first / 4, "the leases read {first} and {second} bytes");
}
