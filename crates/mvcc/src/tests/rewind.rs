//! Compares rewound stores with the model and with stores that never advanced.

use std::time::{Duration, Instant};

use super::*;
use crate::engine::Scan;
use crate::schema::{CHANGES, CURRENT, HISTORY, LEASE_KEYS, RecordCodec as _, VALUES};

/// One lease that stays alive, and one that is revoked at the end of the test.
const LIVE_LEASE: i64 = 1;
const REVOKED_LEASE: i64 = 2;

fn grant(store: &Store) {
    let mut session = store.begin();
    for id in [LIVE_LEASE, REVOKED_LEASE] {
        session.set_lease(Lease { id, ttl: 60, expires_at: 60_000, ending: false, mark: None, owner: 0 });
    }
    session.commit().unwrap();
}

/// Revokes the lease [`REVOKED_LEASE`] and deletes its keys.
fn revoke(store: &Store, model: &mut Model) {
    let mut session = store.begin();
    for key in session.lease_keys(REVOKED_LEASE, usize::MAX).unwrap() {
        session.delete(key.clone()).unwrap();
        model.delete(&key);
    }
    session.remove_lease(Lease::ended(REVOKED_LEASE));
    session.commit().unwrap();
}

fn compact(store: &Store, revision: i64) {
    let mut session = store.begin();
    session.compact(revision).unwrap();
    session.commit().unwrap();
    wait_reclaimed(store);
}

fn wait_reclaimed(store: &Store) {
    assert!(store.wait_reclaimed(Instant::now() + Duration::from_secs(60)).unwrap());
}

/// Rewinds the store and reopens it.
fn rewound(dir: &Path, store: Store, revision: i64) -> Store {
    store.rewind(revision).unwrap();
    store.close().unwrap();
    open(dir)
}

/// Returns the raw contents of all column families that hold key data.
fn content(store: &Store) -> Vec<(&'static str, Vec<u8>, Vec<u8>)> {
    let mut content = Vec::new();
    for family in [CURRENT, HISTORY, CHANGES, VALUES, LEASE_KEYS] {
        let mut cursor = store.shared.db.cursor(store.shared.family(family), Scan::default());
        cursor.first().unwrap();
        while let Some((key, value)) = cursor.entry() {
            content.push((family, key.to_vec(), value.to_vec()));
            cursor.step().unwrap();
        }
    }
    content
}

/// Returns the readable revision that is `percent` of the way from the oldest to the newest.
fn at(model: &Model, percent: i64) -> i64 {
    model.oldest + (model.revision - model.oldest) * percent / 100
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn rewound_store_matches_model_and_accepts_new_writes(
        batches in vec(vec(model::op(), 1..8), 1..16),
        compacted in 0_i64..=100,
        wanted in 0_i64..=100,
        later in vec(model::op(), 1..12),
        queries in vec(query(), 1..6),
    ) {
        let (dir, store) = fresh();
        grant(&store);
        let mut model = Model::default();
        for ops in &batches {
            apply(&store, &mut model, ops, 0);
        }
        let oldest = at(&model, compacted);
        if oldest > model.oldest {
            compact(&store, oldest);
            model.compact(oldest);
        }
        let revision = at(&model, wanted);
        let hash = store.hash_at(revision).unwrap();
        revoke(&store, &mut model);

        let differing = model.keys().filter(|key| model.get(key, revision) != model.get(key, model.revision));
        prop_assert_eq!(store.keys_changed_since(revision).unwrap(), differing.count() as u64);
        let store = rewound(dir.path(), store, revision);
        model.rewind(revision);
        prop_assert_eq!(store.state_hash(), (revision, hash));
        assert_equal(&store, &model, &queries);
        let attached = |lease| {
            let lease_of = |key: &Bytes| model.get(key, revision).map_or(0, |record| record.lease);
            model.keys().filter(|key| lease_of(key) == lease).cloned().collect::<Vec<_>>()
        };
        prop_assert_eq!(store.lease_keys(LIVE_LEASE, None, usize::MAX).unwrap(), attached(LIVE_LEASE));
        prop_assert_eq!(store.lease_keys(REVOKED_LEASE, None, usize::MAX).unwrap(), attached(REVOKED_LEASE));
        if !attached(REVOKED_LEASE).is_empty() {
            prop_assert_eq!(store.lease(REVOKED_LEASE).unwrap(), Some(crate::Lease::ended(REVOKED_LEASE)));
        }

        apply(&store, &mut model, &later, 1);
        assert_equal(&store, &model, &queries);
    }

    #[test]
    fn rewind_leaves_no_trace_of_undone_changes(ops in vec(model::op(), 1..60), wanted in 0_i64..=100) {
        let (dir, store) = fresh();
        grant(&store);
        let mut model = Model::default();
        apply(&store, &mut model, &ops, 0);
        prop_assert_eq!(store.verify_hash_chain().unwrap(), (model.revision - model.oldest) as u64);
        wait_reclaimed(&store);
        let revision = at(&model, wanted);
        let store = rewound(dir.path(), store, revision);
        prop_assert_eq!(store.verify_hash_chain().unwrap(), (revision - model.oldest) as u64);

        let (_dir, twin) = fresh();
        grant(&twin);
        let mut model = Model::default();
        for op in &ops {
            if model.revision < revision {
                apply(&twin, &mut model, std::slice::from_ref(op), 0);
            }
        }
        wait_reclaimed(&twin);
        prop_assert_eq!(store.state_hash(), twin.state_hash());
        prop_assert_eq!(content(&store), content(&twin));
    }
}

#[test]
fn rewind_undoes_revisions_larger_than_one_batch() {
    let (dir, mut store) = fresh();
    let mut before = vec![(store.state_hash(), content(&store))];
    for round in 0..3_usize {
        let mut session = store.begin();
        let changed = session.at_one_revision(|session| {
            for number in 0..5_000 {
                let key = Bytes::from(format!("key {number:04}"));
                if number % 3 == round {
                    session.delete(key)?;
                } else {
                    let length = if number % 100 == 0 { 2_000 } else { 5 };
                    session.put(key, vec![round as u8; length].into(), 0)?;
                }
            }
            Ok(())
        });
        changed.unwrap();
        session.commit().unwrap();
        before.push((store.state_hash(), content(&store)));
    }
    assert!(store.verify_hash_chain().unwrap() > 10_000);
    for (state, content_then) in before.into_iter().rev() {
        store = rewound(dir.path(), store, state.0);
        assert_eq!(store.state_hash(), state);
        assert!(content(&store) == content_then, "at revision {}", state.0);
    }
}

#[test]
fn rewind_to_unreadable_revision_fails() {
    let (_dir, store) = fresh();
    for value in ["1", "2", "3"] {
        put(&store, "k", value);
    }
    compact(&store, 3);
    let before = content(&store);
    assert!(matches!(store.rewind(2), Err(ReadError::Compacted { requested: 2, oldest: 3 })));
    assert!(matches!(store.rewind(5), Err(ReadError::FutureRevision { requested: 5, current: 4 })));
    assert!(store.keys_changed_since(2).is_err() && store.keys_changed_since(5).is_err());
    store.rewind(4).unwrap();
    assert_eq!(content(&store), before);
}

#[test]
fn rewind_clears_idempotency_table() {
    let (dir, store) = fresh();
    let remember = |key: &'static str| {
        let mut session = store.begin();
        session.put("k".into(), "v".into(), 0).unwrap();
        session.idempotency_put(key.into(), "answer".into());
        session.commit().unwrap();
    };
    remember("c");
    remember("t");
    // Rewinding to the current revision is a no-op.
    store.rewind(3).unwrap();
    assert!(store.idempotency(b"t").unwrap().is_some());
    let store = rewound(dir.path(), store, 2);
    assert_eq!((store.idempotency(b"c").unwrap(), store.idempotency(b"t").unwrap()), (None, None));
    assert_eq!(store.begin().idempotency_first(b"").unwrap(), None);
}

#[test]
fn verification_detects_forged_record() {
    let (_dir, store) = fresh();
    for value in ["1", "2", "3"] {
        put(&store, "k", value);
    }
    assert_eq!(store.verify_hash_chain().unwrap(), 3);
    let mut forged = Vec::new();
    let record = store.get(b"k", None).unwrap().record.unwrap();
    Record { value: "4".into(), ..record }.encode_to(1, &[], &mut forged);
    let mut batch = Batch::new();
    batch.put(store.shared.family(CURRENT), b"k", &forged);
    store.shared.db.write(batch).unwrap();
    let found = store.verify_hash_chain().unwrap_err().to_string();
    assert!(found.contains("revision 4"), "{found}");
}

#[test]
fn verification_reads_values_older_than_all_changes() {
    let (dir, store) = fresh();
    let mut noise = 1_u32;
    let value: Vec<u8> = std::iter::repeat_with(|| {
        noise = noise.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        (noise >> 24) as u8
    })
    .take(100_000)
    .collect();
    let mut session = store.begin();
    session.put("old".into(), value.into(), 0).unwrap();
    session.commit().unwrap();
    let newest = put(&store, "new", "v");
    compact(&store, newest);
    assert_eq!(store.verify_hash_chain().unwrap(), 0);
    store.close().unwrap();

    let files = std::fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().path());
    let largest = files.max_by_key(|path| path.metadata().unwrap().len()).unwrap();
    let mut bytes = std::fs::read(&largest).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&largest, bytes).unwrap();
    assert!(open(dir.path()).verify_hash_chain().is_err(), "{} is corrupt", largest.display());
}
