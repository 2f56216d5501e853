//! Disk space reclaimed by compaction.

use std::time::{Duration, Instant};

use twox_hash::XxHash3_64;

use super::*;

/// Returns incompressible bytes.
fn noise(seed: u64, length: usize) -> Bytes {
    let word = |number: usize| XxHash3_64::oneshot_with_seed(seed, &number.to_le_bytes()).to_le_bytes();
    (0..length / 8).flat_map(word).collect()
}

#[test]
fn compaction_frees_disk_space_without_further_writes() {
    let (_dir, store) = fresh();
    for seed in 0..60 {
        let mut session = store.begin();
        session.put("large".into(), noise(seed, 200_000), 0).unwrap();
        session.commit().unwrap();
    }
    store.flush().unwrap();
    assert!(store.disk_bytes() > 10 << 20);

    let mut session = store.begin();
    session.compact(store.revision()).unwrap();
    session.commit().unwrap();
    let until = Instant::now() + Duration::from_secs(60);
    while store.disk_bytes() > 2 << 20 {
        assert!(Instant::now() < until, "{} bytes are still on disk", store.disk_bytes());
        std::thread::sleep(Duration::from_millis(10));
    }
}
