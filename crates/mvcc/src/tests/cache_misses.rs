//! Reads from a store that has just been opened, and so has nothing cached.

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
    EngineOptions { auto_compaction: false, ..EngineOptions::new(16 << 20, 64 << 20) }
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
