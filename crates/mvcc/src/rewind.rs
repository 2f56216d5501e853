//! Rewinds a restored store to an earlier revision, for point-in-time recovery.
//!
//! Each change holds the record that it replaced. The changes after the target revision are walked backwards,
//! and each restores its key's previous record. Its `history` entry and any separately stored value are
//! deleted with it. The last batch sets the head. Until then the store is unusable, and running the rewind
//! again resumes it.
//!
//! Only key changes are undone. Leases, the lease clock, users, alarms and the feature level have no
//! revisions and stay. Quotas stay too, but are recounted. If a restored key's lease no longer exists, it
//! returns as [ended](Lease::ended), so that the key is deleted instead of holding a lock forever. The
//! idempotency table is cleared, because it may hold the outcome of an undone command. A retry of an earlier
//! command is then not recognized either, which is the lesser evil: acknowledging a write that no longer
//! exists could not be corrected.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use kvorum_core::error::StorageError;

use crate::engine::Batch;
use crate::lease::store_attachment;
use crate::live_values::LiveValueBytes;
use crate::schema::{
    self, CHANGES, CURRENT, HEAD_KEY, HISTORY, Head, IDEMPOTENCY, LEASE_KEYS, LEASES, META, RecordCodec as _,
    StoredChange, StoredValue, VALUES, corrupt_change, corrupt_record,
};
use crate::{Change, ChangeKind, Lease, ReadError, Record, Store, history};

/// Maximum number of changes undone per batch.
const CHANGES_PER_BATCH: usize = 2_000;
/// Size of undone changes at which a batch is full.
const BYTES_PER_BATCH: usize = 4 << 20;

impl Store {
    /// Undoes all changes after `revision`. The caller must have exclusive use of the store.
    ///
    /// In-memory caches and metrics are not updated, so close and reopen the store before using it.
    ///
    /// # Errors
    /// [`ReadError::Compacted`] or [`ReadError::FutureRevision`] if the revision is not readable, in which
    /// case nothing has changed. [`ReadError::Storage`] if the storage fails or its changes are inconsistent
    /// with its records.
    pub fn rewind(&self, revision: i64) -> Result<(), ReadError> {
        let shared = &*self.shared;
        let _guard = shared.write_lock.lock();
        let hash = self.hash_at(revision)?;
        let Head { revision: newest, compacted, .. } = shared.head();
        if revision == newest {
            return Ok(());
        }

        // Undo the newest change first, one batch at a time.
        let mut changes = shared.db.cursor(shared.family(CHANGES), shared.head().changes_after(revision));
        changes.last()?;
        loop {
            let mut undo = UndoBatch::new(self)?;
            while let Some((position, stored)) = changes.entry()
                && !undo.is_full()
            {
                undo.undo_change(position, stored)?;
                changes.step_back()?;
            }
            let mut batch = undo.into_batch()?;

            // The last batch also resets what may depend on an undone change. Only that batch sets the head, so that an
            // interrupted rewind can be resumed.
            let is_last = changes.key().is_none();
            if is_last {
                let idempotency = shared.family(IDEMPOTENCY);
                if let Some(mut end) = shared.db.last_key(idempotency)? {
                    // The smallest key after the last one.
                    end.push(0);
                    batch.delete_range(idempotency, &[], &end);
                }
                shared.reset_quota_counts(&mut batch);
                batch.put(shared.family(META), HEAD_KEY, &Head { revision, hash, compacted }.encode());
            }

            shared.db.write(batch)?;
            if is_last {
                return Ok(());
            }
        }
    }

    /// Returns the number of keys that were modified, created or deleted between `revision` and now.
    ///
    /// # Errors
    /// [`ReadError::Compacted`] or [`ReadError::FutureRevision`] if the revision is not readable.
    pub fn keys_changed_since(&self, revision: i64) -> Result<u64, ReadError> {
        let shared = &*self.shared;
        shared.check_readable(&shared.head(), revision)?;

        let mut changes = shared.db.cursor(shared.family(CHANGES), shared.head().changes_after(revision));
        changes.first()?;
        let mut keys = 0;
        while let Some((position, value)) = changes.entry() {
            let stored = StoredChange::decode(value).map_err(corrupt_change)?;
            let differs = if let Some(replaced) = stored.replaced {
                // For a key that existed at `revision`, count its first change.
                Record::decode(replaced).map_err(corrupt_record)?.0.mod_revision <= revision
            } else {
                // For a key that did not, count the change that created its current record.
                let Change { main, key, .. } =
                    Change::from_stored(position, &stored).map_err(corrupt_change)?;
                let now = shared.db.get(shared.family(CURRENT), &key)?;
                let now = now.as_deref().map(Record::decode).transpose().map_err(corrupt_record)?;
                now.is_some_and(|(record, _)| record.create_revision == main)
                    && self.get(&key, Some(revision))?.record.is_none()
            };
            keys += u64::from(differs);
            changes.step()?;
        }
        Ok(keys)
    }
}

/// A batch of changes being undone, newest first.
struct UndoBatch<'a> {
    store: &'a Store,
    batch: Batch,
    keys: BTreeMap<Vec<u8>, RestoredKey>,
    live_values: LiveValueBytes,
    /// The number and total size of the changes.
    changes: usize,
    bytes: usize,
}

/// A key that is being restored.
struct RestoredKey {
    /// The lease that the key is currently attached to in the store.
    lease: i64,
    /// Its encoded record from before the changes undone so far.
    record: Option<Vec<u8>>,
}

impl<'a> UndoBatch<'a> {
    fn new(store: &'a Store) -> Result<Self, StorageError> {
        let live_values = LiveValueBytes::load(&store.shared.db)?;
        Ok(Self { store, batch: Batch::new(), keys: BTreeMap::new(), live_values, changes: 0, bytes: 0 })
    }

    fn is_full(&self) -> bool {
        self.changes >= CHANGES_PER_BATCH || self.bytes >= BYTES_PER_BATCH
    }

    /// Undoes the change stored as `value` under `position`. All later changes must already be undone.
    fn undo_change(&mut self, position: &[u8], value: &[u8]) -> Result<(), StorageError> {
        let shared = &*self.store.shared;
        let stored = StoredChange::decode(value).map_err(corrupt_change)?;
        let Change { main, sub, kind, key, .. } =
            Change::from_stored(position, &stored).map_err(corrupt_change)?;

        // Take the record that the change wrote, and put back the one that it replaced.
        let restored = match self.keys.entry(key.to_vec()) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => {
                let record = shared.db.get(shared.family(CURRENT), &key)?.map(|stored| stored.to_vec());
                let lease = match &record {
                    Some(stored) => Record::decode(stored).map_err(corrupt_record)?.0.lease,
                    None => 0,
                };
                new.insert(RestoredKey { lease, record })
            }
        };
        let written = std::mem::replace(&mut restored.record, stored.replaced.map(<[u8]>::to_vec));
        let written = written.as_deref().map(Record::decode).transpose().map_err(corrupt_record)?;
        let is_consistent = match (&written, kind) {
            (Some((record, _)), ChangeKind::Put) => record.mod_revision == main,
            (None, ChangeKind::Delete) => true,
            (Some(_), ChangeKind::Delete) | (None, ChangeKind::Put) => false,
        };
        if !is_consistent {
            return Err(StorageError::Database {
                action: "rewinding the store",
                reason: format!("the change at revision {main} does not match its key's record"),
            });
        }

        // Delete the change, with its large value and its history entry.
        if let Some((_, StoredValue::Separate(_))) = written {
            self.batch.delete(shared.family(VALUES), &schema::value_key(main, &key));
        }
        let replaced = stored.replaced.map(Record::decode).transpose().map_err(corrupt_record)?;
        if replaced.as_ref().is_some_and(|(record, _)| history::is_indexed(kind, sub, record)) {
            let mut index_key = Vec::new();
            schema::history_key(&mut index_key, &key, main);
            self.batch.delete(shared.family(HISTORY), &index_key);
        }
        self.batch.delete(shared.family(CHANGES), position);

        self.live_values.count(written.map(|(_, value)| value.len()), replaced.map(|(_, value)| value.len()));
        self.changes += 1;
        self.bytes += value.len();
        Ok(())
    }

    /// Returns the write batch, which writes each key once.
    fn into_batch(self) -> Result<Batch, StorageError> {
        let Self { store, mut batch, keys, live_values, .. } = self;
        let shared = &*store.shared;
        let current = shared.family(CURRENT);
        let lease_keys = shared.family(LEASE_KEYS);

        for (key, RestoredKey { lease: before, record }) in keys {
            let lease = match &record {
                None => {
                    batch.delete(current, &key);
                    0
                }
                Some(stored) => {
                    batch.put(current, &key, stored);
                    let id = Record::decode(stored).map_err(corrupt_record)?.0.lease;
                    // A lease that no longer exists returns as ended, so that the key does not stay forever.
                    if id != 0 && store.lease(id)?.is_none() {
                        batch.put(shared.family(LEASES), &schema::lease_key(id), &Lease::ended(id).encode());
                    }
                    id
                }
            };
            store_attachment(&mut batch, lease_keys, &key, before, lease);
        }
        live_values.add_to(&mut batch, shared.family(META));
        Ok(batch)
    }
}
