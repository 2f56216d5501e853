//! Takes changes back, until the store is as it was at an earlier revision: for restored backups.
//!
//! Each change holds the record that it has replaced. So the changes are walked backwards, from the
//! last one to the first after the revision, and give their keys those records again. With a change
//! goes what it has brought along: its entry in `history`, and a value that lies apart. The last batch
//! sets the head, and until then the store is of no use to anybody; to rewind it again goes on where it
//! was left.
//!
//! Only changes of keys are taken back. Leases, their clock, users, alarms and the feature level have no
//! revisions and stay. So do quotas, whose keys are counted anew. A key that was attached to a lease which
//! has ended since comes back without one: nobody could end it any more. And nothing stays of what the layer
//! above has remembered of commands, because it may be the answer to one that was taken back. A command from
//! before is not recognised either when it is repeated, which is the lesser evil: to be told of a write that
//! is not there would be final.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use bytes::Bytes;
use kvorum_core::error::StorageError;

use crate::engine::{Batch, Scan};
use crate::lease::store_attachment;
use crate::schema::{
    self, CHANGES, CURRENT, DEDUP, HEAD_CELL, HISTORY, Head, LEASE_KEYS, META, RecordCodec as _,
    StoredChange, StoredValue, VALUES,
};
use crate::view::{check_readable, corrupt_change, corrupt_record};
use crate::{Change, ChangeKind, ReadError, Record, Store, history};

/// Changes that one batch takes back at most.
const CHANGES_PER_BATCH: usize = 2_000;
/// Bytes of changes from which on a batch takes no further one.
const BYTES_PER_BATCH: usize = 4 << 20;

impl Store {
    /// Takes back all changes after `revision`, for a store that nobody else uses.
    ///
    /// Caches and figures in memory know nothing of it: close the store and open it again before
    /// anything else is done with it.
    ///
    /// # Errors
    /// `Compacted` or `FutureRevision` if the revision can't be read, and nothing has changed then.
    /// When the storage fails, or its changes don't lead to what it holds.
    pub fn rewind(&self, revision: i64) -> Result<(), ReadError> {
        let shared = &*self.shared;
        let _turn = shared.take_turn();
        let hash = self.hash_at(revision)?;
        let Head { revision: newest, compacted, .. } = shared.head();
        if revision == newest {
            return Ok(());
        }
        let mut changes = shared.db.cursor(shared.family(CHANGES), after(revision));
        changes.last()?;
        loop {
            let mut undone = Undone::new(self);
            while let Some((position, stored)) = changes.entry()
                && !undone.is_full()
            {
                undone.take_back(position, stored)?;
                changes.step_back()?;
            }
            let mut batch = undone.into_batch()?;
            let is_last = changes.key().is_none();
            if is_last {
                let dedup = shared.family(DEDUP);
                if let Some(mut end) = shared.db.last_key(dedup)? {
                    // The least key after the last one.
                    end.push(0);
                    batch.delete_range(dedup, &[], &end);
                }
                shared.forget_counts(&mut batch);
                batch.put(shared.family(META), HEAD_CELL, &Head { revision, hash, compacted }.encode());
            }
            shared.db.write(batch)?;
            if is_last {
                return Ok(());
            }
        }
    }

    /// How many keys hold something else now than at `revision`, or are there at one of the two alone.
    ///
    /// # Errors
    /// `Compacted` or `FutureRevision` if the revision can't be read.
    pub fn keys_changed_since(&self, revision: i64) -> Result<u64, ReadError> {
        let shared = &*self.shared;
        check_readable(&shared.head(), revision)?;
        let mut changes = shared.db.cursor(shared.family(CHANGES), after(revision));
        changes.first()?;
        let mut keys = 0;
        while let Some((position, value)) = changes.entry() {
            let stored = StoredChange::decode(value).map_err(corrupt_change)?;
            let differs = if let Some(replaced) = stored.replaced {
                // Of the changes of a key that was there, the first one counts.
                Record::decode(replaced).map_err(corrupt_record)?.0.mod_revision <= revision
            } else {
                // Of a key that was not, the one since which it is there.
                let Change { main, key, .. } = Change::of(position, &stored).map_err(corrupt_change)?;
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

/// The changes after `revision`, whose blocks are not looked at again.
fn after(revision: i64) -> Scan {
    Scan { start: Some(schema::change_key(revision + 1, 0).to_vec()), end: None, bypass_cache: true }
}

/// Changes that are taken back together, from the last one on.
struct Undone<'a> {
    store: &'a Store,
    batch: Batch,
    keys: BTreeMap<Vec<u8>, Returning>,
    /// How many changes there are, and how large.
    changes: usize,
    bytes: usize,
}

/// A key on its way back.
struct Returning {
    /// The lease that the store has it attached to.
    lease: i64,
    /// The stored record that it had before the changes that are taken back so far.
    record: Option<Vec<u8>>,
}

impl<'a> Undone<'a> {
    fn new(store: &'a Store) -> Self {
        Self { store, batch: Batch::new(), keys: BTreeMap::new(), changes: 0, bytes: 0 }
    }

    fn is_full(&self) -> bool {
        self.changes >= CHANGES_PER_BATCH || self.bytes >= BYTES_PER_BATCH
    }

    /// Takes back the change that is stored as `value` under `position`; all later ones are taken back
    /// already.
    fn take_back(&mut self, position: &[u8], value: &[u8]) -> Result<(), StorageError> {
        let shared = &*self.store.shared;
        let stored = StoredChange::decode(value).map_err(corrupt_change)?;
        let Change { main, sub, kind, key, .. } = Change::of(position, &stored).map_err(corrupt_change)?;
        let returning = match self.keys.entry(key.to_vec()) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => {
                let record = shared.db.get(shared.family(CURRENT), &key)?.map(|stored| stored.to_vec());
                let lease = match &record {
                    Some(stored) => Record::decode(stored).map_err(corrupt_record)?.0.lease,
                    None => 0,
                };
                new.insert(Returning { lease, record })
            }
        };
        let left = std::mem::replace(&mut returning.record, stored.replaced.map(<[u8]>::to_vec));
        let left = left.as_deref().map(Record::decode).transpose().map_err(corrupt_record)?;
        let fits = match (&left, kind) {
            (Some((record, _)), ChangeKind::Put) => record.mod_revision == main,
            (None, ChangeKind::Delete) => true,
            (Some(_), ChangeKind::Delete) | (None, ChangeKind::Put) => false,
        };
        if !fits {
            return Err(StorageError::Database {
                action: "rewinding the store",
                reason: format!("the change at revision {main} did not lead to what its key holds"),
            });
        }
        if let Some((_, StoredValue::Apart(_))) = left {
            self.batch.delete(shared.family(VALUES), &schema::value_key(main, &key));
        }
        if let Some(replaced) = stored.replaced {
            let (record, _) = Record::decode(replaced).map_err(corrupt_record)?;
            if history::is_noted(kind, sub, &record) {
                let mut noted = Vec::new();
                schema::history_key(&mut noted, &key, main);
                self.batch.delete(shared.family(HISTORY), &noted);
            }
        }
        self.batch.delete(shared.family(CHANGES), position);
        self.changes += 1;
        self.bytes += value.len();
        Ok(())
    }

    /// All that has to be written, with each key once.
    fn into_batch(self) -> Result<Batch, StorageError> {
        let Self { store, mut batch, keys, .. } = self;
        let shared = &*store.shared;
        let (current, lease_keys) = (shared.family(CURRENT), shared.family(LEASE_KEYS));
        for (key, Returning { lease: before, record }) in keys {
            let lease = match &record {
                None => {
                    batch.delete(current, &key);
                    0
                }
                Some(stored) => {
                    let (header, value) = Record::decode(stored).map_err(corrupt_record)?;
                    if header.lease == 0 || store.lease(header.lease)?.is_some() {
                        batch.put(current, &key, stored);
                        header.lease
                    } else {
                        batch.put(current, &key, &without_lease(&header, value));
                        0
                    }
                }
            };
            store_attachment(&mut batch, lease_keys, &key, before, lease);
        }
        Ok(batch)
    }
}

/// The stored form of a record as it is without its lease.
fn without_lease(header: &Record, value: StoredValue<'_>) -> Vec<u8> {
    let here = match value {
        StoredValue::Here(value) => Bytes::copy_from_slice(value),
        StoredValue::Apart(_) => Bytes::new(),
    };
    let mut stored = Vec::new();
    Record { value: here, lease: 0, ..*header }.encode_to(value.len(), &mut stored);
    stored
}
