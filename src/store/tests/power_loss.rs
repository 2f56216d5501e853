//! Power loss tests for the state machine.
//!
//! The state is not fsynced on the write path: a crash leaves it at some earlier batch, and the log supplies
//! the rest. These tests copy the directory while entries are applied, flushed and compacted, which omits
//! whatever is only in memory. The recovered state must be exactly that after one of its batches: log id,
//! membership, revision, hash and every byte must match a reference run of the same log. It must be no older
//! than the last flush and no newer than the durable log, and reapplying the rest of the log must produce the
//! same final state.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use std::path::PathBuf;

use super::*;

/// Copies the data directory, and retries if its files changed meanwhile.
fn copy_image(from: &Path, to: &Path) {
    loop {
        let _ = fs::remove_dir_all(to);
        let before = listing(from);
        if copy_tree(from, to).is_ok() && listing(from) == before {
            let _ = fs::remove_file(to.join("LOCK"));
            return;
        }
    }
}

/// Lists all files under a directory, with their sizes.
fn listing(dir: &Path) -> BTreeMap<PathBuf, u64> {
    let mut files = BTreeMap::new();
    let mut pending = vec![dir.to_owned()];
    while let Some(dir) = pending.pop() {
        for entry in fs::read_dir(dir).into_iter().flatten().filter_map(Result::ok) {
            match entry.metadata() {
                Ok(metadata) if metadata.is_dir() => pending.push(entry.path()),
                Ok(metadata) => drop(files.insert(entry.path(), metadata.len())),
                Err(_) => {}
            }
        }
    }
    files
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn crashed_state_is_at_batch_boundary_and_catches_up_from_log() {
    const LAST: u64 = 5_000;
    let seed = seed_from_env();
    println!("{SEED}={seed}");
    let mut rng = SplitMix64(seed);
    let node = Arc::new(Node::new());
    node.durable.send_replace(None);
    let (flushed, done) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicBool::new(false)));
    let writer = {
        let (node, mut rng) = (Arc::clone(&node), SplitMix64(rng.below(u64::MAX)));
        let (flushed, done) = (Arc::clone(&flushed), Arc::clone(&done));
        tokio::spawn(async move {
            let mut index = 0;
            while index < LAST {
                index = (index + 1 + rng.below(60)).min(LAST);
                node.durable.send_replace(Some(log_id(index)));
                node.apply_to(index).await;
                match rng.below(12) {
                    0 => {
                        node.store.flush().unwrap();
                        flushed.store(index, Ordering::Release);
                    }
                    1 => flushed.store(node.build().await.0.last_log_id.unwrap().index, Ordering::Release),
                    _ => {}
                }
                tokio::time::sleep(Duration::from_millis(3)).await;
            }
            done.store(true, Ordering::Release);
        })
    };
    let end = Node::new();
    let (reference, mut samples) = (Node::new(), Vec::new());
    let images = tempfile::tempdir().unwrap();
    for number in 0_u64.. {
        let is_done = done.load(Ordering::Acquire);
        let copy = images.path().join(number.to_string()).join("data");
        fs::create_dir_all(copy.parent().unwrap()).unwrap();
        let promised = flushed.load(Ordering::Acquire);
        copy_image(&node.dir.path().join("data"), &copy);
        let at_most = node.durable.borrow().map_or(0, |durable| durable.index);
        samples.push((number, promised, at_most));
        if is_done {
            break;
        }
        tokio::time::sleep(Duration::from_millis(rng.below(30))).await;
    }
    writer.await.unwrap();
    end.apply_to(LAST).await;
    assert_eq!(node.hash(), end.hash());

    let mut found_at = BTreeSet::new();
    for (number, promised, at_most) in samples {
        let data = DataDir::open(&images.path().join(number.to_string()).join("data"), NODE).unwrap();
        let durable = watch::Sender::new(Some(max_log_id()));
        let store =
            StateMachineStore::open(&data, &small(), durable.subscribe(), MemoryBudget::new(usize::MAX))
                .unwrap();
        let found = store.applied_log_id();
        let index = found.map_or(0, |found| found.index);
        assert!((promised..=at_most).contains(&index), "{promised} ≤ {index} ≤ {at_most}");
        if let Some((meta, _)) = store.snapshots().current() {
            assert!(
                meta.last_log_id <= found,
                "the state is behind a snapshot up to which the log may be purged"
            );
        }
        if found.is_some() {
            reference.apply_to(index).await;
            assert_eq!((found, store.mvcc().state_hash()), (Some(log_id(index)), reference.hash()));
            if found_at.insert(index) {
                assert_same(&dump(&store.mvcc()), &reference.dump());
            }
        }
        if number % 4 == 0 {
            let next = found.map_or(0, |found| found.index + 1);
            apply(&store, (next..=LAST).map(entry)).await;
            assert_eq!(store.mvcc().state_hash(), end.hash());
        }
    }
    println!("states found at {found_at:?}");
    assert!(found_at.len() > 1, "the run was too short to cover several states");
}

/// The main hazard of keeping log and state in separate stores: a leader commits through its followers,
/// applies, and then loses the entries that its own log had not fsynced.
#[tokio::test]
async fn lost_log_tail_never_leaves_state_ahead() {
    for synced in [0, 49, 130] {
        let node = Node::new();
        node.durable.send_replace(Some(log_id(synced)));
        let store = node.store.clone();
        let applying = tokio::spawn(async move {
            for first in (0..200).step_by(10) {
                apply(&store, (first..first + 10).map(entry)).await;
            }
        });
        tokio::time::sleep(Duration::from_millis(100)).await;
        node.store.flush().unwrap();
        let copy = tempfile::tempdir().unwrap();
        copy_image(&node.dir.path().join("data"), &copy.path().join("data"));
        applying.abort();
        let crashed = Node::in_dir(copy);
        assert!(crashed.store.applied_log_id() <= Some(log_id(synced)));
        // Another leader overwrites the lost entries.
        let next = crashed.store.applied_log_id().map_or(0, |applied| applied.index + 1);
        let other = |index| Entry { log_id: LogId::new(LeaderId::new(9, 2), index), payload: Payload::Blank };
        apply(&crashed.store, (next..=synced).map(entry)).await;
        apply(&crashed.store, (synced + 1..220).map(other)).await;
        let expected = Node::new();
        apply(&expected.store, (0..=synced).map(entry)).await;
        apply(&expected.store, (synced + 1..220).map(other)).await;
        assert_same(&crashed.dump(), &expected.dump());
    }
}
