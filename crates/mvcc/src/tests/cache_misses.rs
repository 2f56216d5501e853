//! Reads from a store that has just been opened, and so has nothing cached.

use kvorum_core::keyspace::RangeRequest;

use super::read_cost::{bytes_read, scattered};
use super::*;

const KEYS: u64 = 2_000;

fn key(number: u64) -> Bytes {
    number.to_be_bytes().to_vec().into()
}

fn value_of(number: u64, bytes: usize) -> Bytes {
    (number << 32..).flat_map(scattered).take(bytes).collect()
}

fn options() -> EngineOptions {
    EngineOptions { auto_compaction: false, prefetch_threads: 4, ..EngineOptions::new(16 << 20, 64 << 20) }
}

/// Returns the directory of a closed store. Key N was written at revision N + 2, and the last was then deleted.
fn store_with_values_of(bytes: usize) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path(), &options()).unwrap();
    let mut session = store.begin();
    for number in 0..=KEYS {
        session.put(key(number), value_of(number, bytes), 0).unwrap();
    }
    session.delete(key(KEYS)).unwrap();
    session.commit().unwrap();
    dir
}

#[test]
fn cache_only_read_reports_a_miss_and_reads_no_file() {
    for bytes in [500, 1_100] {
        let dir = store_with_values_of(bytes);
        let store = Store::open(dir.path(), &options()).unwrap();
        // After this, only the history of the deleted key is missing.
        assert_eq!(store.get(&key(KEYS), None).unwrap().record, None);
        for (number, at) in [(7, None), (100, None), (KEYS, Some(store.revision() - 1))] {
            let get = || store.get(&key(number), at).map(|found| found.record.unwrap().value);
            let miss =
                || assert!(matches!(cache_only(get), Err(ReadError::Storage(StorageError::NotCached))));
            assert_eq!(bytes_read(&store, miss), 0);
            assert_eq!(get().unwrap(), value_of(number, bytes));
            assert_eq!(cache_only(get).unwrap(), value_of(number, bytes));
        }
    }
    assert!(!StorageError::NotCached.is_corruption());
}

/// Returns the numbers of those `keys` whose record and value are cached.
fn cached(store: &Store, keys: impl Iterator<Item = u64>) -> Vec<u64> {
    keys.filter(|number| cache_only(|| store.get(&key(*number), None)).is_ok()).collect()
}

/// Returns the numbers of keys that are in different blocks, if their values are inline.
fn far_apart() -> impl Iterator<Item = u64> {
    (0..KEYS).step_by(20)
}

#[tokio::test]
async fn writer_prefetches_one_window_of_records_at_a_time() {
    let dir = store_with_values_of(500);
    let store = Store::open(dir.path(), &EngineOptions { block_cache_bytes: 4 << 20, ..options() }).unwrap();
    let expected = Box::new(far_apart().map(key).collect());
    let mut session = store.begin();
    session.expect_keys(&expected);
    assert_eq!(store.last_writer_wait(), None);
    let mut waits = Vec::new();
    for (index, number) in far_apart().enumerate() {
        let put = || assert_eq!(session.put(key(number), Bytes::new(), 0).unwrap().version, 2);
        if bytes_read(&store, put) > 0 {
            waits.push(index);
        }
    }
    assert_eq!(waits, [0, 47, 94]);
    assert!(store.last_writer_wait().is_some());
}

#[tokio::test]
async fn writer_prefetches_large_values_only_if_it_needs_them() {
    let dir = store_with_values_of(1_100);
    for (has_watchers, cached_values) in [(false, 0), (true, far_apart().count())] {
        let store = Store::open(dir.path(), &options()).unwrap();
        let expected = Box::new(far_apart().map(key).collect());
        let mut session = store.begin();
        session.expect_keys(&expected);
        if has_watchers {
            session.collect_events();
        }
        session.put(key(0), Bytes::new(), 0).unwrap();
        assert_eq!(cached(&store, far_apart()).len(), cached_values);
    }
}

#[test]
fn writer_needs_no_free_thread_and_ignores_a_failed_prefetch() {
    let dir = store_with_values_of(500);
    let corrupt_value = value_of(1_000, 500);
    for file in std::fs::read_dir(dir.path()).unwrap().map(|file| file.unwrap().path()) {
        let mut bytes = std::fs::read(&file).unwrap();
        if let Some(offset) = bytes.windows(corrupt_value.len()).position(|window| window == corrupt_value) {
            bytes[offset] ^= 1;
            std::fs::write(file, bytes).unwrap();
        }
    }
    let runtime = tokio::runtime::Builder::new_current_thread().max_blocking_threads(1).build().unwrap();
    let _context = runtime.enter();
    let (_resume, resumed) = std::sync::mpsc::sync_channel::<()>(0);
    runtime.spawn_blocking(move || resumed.recv());

    let store = Store::open(dir.path(), &options()).unwrap();
    let expected = Box::new(far_apart().map(key).collect());
    let mut session = store.begin();
    session.expect_keys(&expected);
    session.put(key(0), Bytes::new(), 0).unwrap();
    session.commit().unwrap();
    assert_eq!(cached(&store, far_apart()).len(), far_apart().count() - 1);
    assert!(store.get(&key(1_000), None).unwrap_err().into_storage_error().is_corruption());

    drop(store);
    Store::open(dir.path(), &options()).expect("the queued helpers do not keep the database open");
}

#[tokio::test]
async fn scan_prefetches_in_proportion_to_the_values_that_it_has_read() {
    let dir = store_with_values_of(1_100);
    for (limit, end, cached_values) in
        [(1, KEYS, 5), (5, KEYS, 5), (6, KEYS, 26), (27, KEYS, 91), (7, 10, 10)]
    {
        let query = RangeQuery { limit, end: Some(key(end)), ..ALL_KEYS };
        let request =
            RangeRequest { limit: Some(limit as u64), at: Some(500), ..RangeRequest::new(query.keys()) };
        let budget = ScanBudget::unlimited();
        for is_etcd in [false, true] {
            let store = Store::open(dir.path(), &options()).unwrap();
            let items = if is_etcd {
                store.read(&request, &mut ResponseBudget::new(usize::MAX), &budget).unwrap().1.items
            } else {
                store.range(&query, &budget).unwrap().items
            };
            let values = items.into_iter().map(|item| item.record.value);
            assert!(values.eq((0..limit as u64).map(|number| value_of(number, 1_100))));
            assert_eq!(cached(&store, 0..200), (0..cached_values).collect::<Vec<_>>(), "limit {limit}");
        }
    }
}
