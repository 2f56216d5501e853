//! Bulk-loads an empty store with each key's latest record, without history.
//!
//! The source's changes are fed in order, and only the last record of each key is kept. The load finishes at
//! a revision that becomes the oldest readable one, as if everything before it had been compacted. From then
//! on the store behaves like any other.
//!
//! An unfinished load guarantees nothing: the caller must discard the directory.

use std::collections::HashMap;
use std::sync::atomic::Ordering;

use kvorum_core::error::StorageError;

use crate::engine::{Batch, ColumnFamily, Scan};
use crate::lease::store_attachment;
use crate::live_values::LiveValueBytes;
use crate::schema::{
    self, CHANGES, CURRENT, ChangeKind, HEAD_KEY, Head, LARGE_VALUE_BYTES, LEASE_KEYS, META, OLDEST_REVISION,
    RecordCodec as _, StoredChange, VALUES, corrupt_record,
};
use crate::shared::{Shared, WriteGuard};
use crate::{Record, Store};

/// Batch size in bytes.
const BATCH_BYTES: usize = 4 << 20;

/// A bulk load in progress. Holds the store's write lock.
pub struct BulkLoader<'a> {
    shared: &'a Shared,
    current: ColumnFamily<'a>,
    values: ColumnFamily<'a>,
    lease_keys: ColumnFamily<'a>,
    batch: Batch,
    /// The keys in the unwritten batch, each with its record, or `None` if deleted.
    pending: HashMap<Box<[u8]>, Option<LoadedRecord>>,
    /// The state hash after the last change.
    hash: u64,
    /// Number of live keys.
    keys: u64,
    live_values: LiveValueBytes,
    /// The revision whose changes are kept for watches, and how many it has so far.
    watchable: Option<(i64, u32)>,
    scratch: Vec<u8>,
    _guard: WriteGuard<'a>,
}

/// The parts of a loaded record that are needed to replace or delete it.
#[derive(Debug, Clone, Copy)]
struct LoadedRecord {
    mod_revision: i64,
    lease: i64,
    value_bytes: usize,
}

impl Store {
    /// Starts a bulk load. The store must never have held a key.
    ///
    /// # Errors
    /// [`StorageError::Database`] if the store is not new, or any other [`StorageError`] if the storage
    /// fails.
    pub fn bulk_load(&self) -> Result<BulkLoader<'_>, StorageError> {
        let shared = &*self.shared;
        let guard = shared.write_lock.lock();

        let current = shared.family(CURRENT);
        let mut keys = shared.db.cursor(current, Scan::default());
        keys.first()?;
        if shared.head() != Head::EMPTY || keys.key().is_some() {
            return Err(StorageError::Database {
                action: "bulk-loading a store",
                reason: "the directory already contains data; choose an empty directory".to_owned(),
            });
        }

        Ok(BulkLoader {
            shared,
            current,
            values: shared.family(VALUES),
            lease_keys: shared.family(LEASE_KEYS),
            batch: Batch::new(),
            pending: HashMap::new(),
            hash: Head::EMPTY.hash,
            keys: 0,
            live_values: LiveValueBytes::default(),
            watchable: None,
            scratch: Vec::new(),
            _guard: guard,
        })
    }
}

impl BulkLoader<'_> {
    /// Keeps the changes of `revision`, at which the load must finish, so that a watch from there receives them.
    pub fn keep_events_at(&mut self, revision: i64) {
        self.watchable = Some((revision, 0));
    }

    /// Loads the change at revision `(main, sub)`, which sets `key` to `record` or deletes it. Changes must
    /// arrive in order, starting at revision 2, and a record's mod revision must be `main`.
    ///
    /// # Errors
    /// [`StorageError`] if the storage fails.
    pub fn load(
        &mut self,
        main: i64,
        sub: u32,
        key: &[u8],
        record: Option<&Record>,
    ) -> Result<(), StorageError> {
        self.hash = schema::next_hash(&mut self.scratch, self.hash, (main, sub), key, record);
        if let Some((_, kept)) = self.watchable.filter(|(revision, _)| *revision == main) {
            let kind = if record.is_some() { ChangeKind::Put } else { ChangeKind::Delete };
            self.log_change(main, kept, kind, key);
            self.watchable = Some((main, kept + 1));
        }

        let before = self.loaded_record(key)?;
        // Delete first, because an earlier change of the same revision may have used the same value key.
        if let Some(before) = before.filter(|before| before.value_bytes >= LARGE_VALUE_BYTES) {
            self.batch.delete(self.values, &schema::value_key(before.mod_revision, key));
        }
        match record {
            Some(record) => {
                if record.value.len() >= LARGE_VALUE_BYTES {
                    self.batch.put(self.values, &schema::value_key(record.mod_revision, key), &record.value);
                }
                self.scratch.clear();
                record.encode_to(record.value.len(), &[], &mut self.scratch);
                self.batch.put(self.current, key, &self.scratch);
            }
            None => self.batch.delete(self.current, key),
        }

        let lease_before = before.map_or(0, |before| before.lease);
        let lease = record.map_or(0, |record| record.lease);
        store_attachment(&mut self.batch, self.lease_keys, key, lease_before, lease);
        self.keys = self.keys + u64::from(record.is_some()) - u64::from(before.is_some());

        // The database cannot return this record until the batch is written, so remember it for later changes to the
        // key.
        let loaded = record.map(|record| LoadedRecord {
            mod_revision: record.mod_revision,
            lease: record.lease,
            value_bytes: record.value.len(),
        });
        self.live_values.count(before.map(|it| it.value_bytes), loaded.map(|it| it.value_bytes));
        self.pending.insert(key.into(), loaded);

        if self.batch.size_in_bytes() >= BATCH_BYTES {
            self.shared.db.write(std::mem::take(&mut self.batch))?;
            self.pending.clear();
        }
        Ok(())
    }

    /// Adds a change with the current hash to the change log. What it replaced is compacted.
    fn log_change(&mut self, main: i64, sub: u32, kind: ChangeKind, key: &[u8]) {
        self.scratch.clear();
        StoredChange::encode(&mut self.scratch, kind, self.hash, &[], key, None::<fn(&mut Vec<u8>)>);
        self.batch.put(self.shared.family(CHANGES), &schema::change_key(main, sub), &self.scratch);
    }

    /// Returns the record loaded for `key` so far.
    fn loaded_record(&self, key: &[u8]) -> Result<Option<LoadedRecord>, StorageError> {
        if let Some(loaded) = self.pending.get(key) {
            return Ok(*loaded);
        }
        let Some(stored) = self.shared.db.get(self.current, key)? else { return Ok(None) };
        let (record, value) = Record::decode(&stored).map_err(corrupt_record)?;
        Ok(Some(LoadedRecord {
            mod_revision: record.mod_revision,
            lease: record.lease,
            value_bytes: value.len(),
        }))
    }

    /// Finishes the load at `revision`, which must not precede the last change, and returns the number of
    /// keys. At revision 1 there are no changes, and the store stays empty.
    ///
    /// As after a [revision bump](super::WriteSession::bump_revision), the oldest revision holds a marker
    /// change that clients never see and that is part of the hash chain, unless it has [kept its
    /// own](Self::keep_events_at).
    ///
    /// # Errors
    /// [`StorageError`] if the storage fails.
    pub fn finish(mut self, revision: i64) -> Result<u64, StorageError> {
        if revision <= OLDEST_REVISION {
            return Ok(0);
        }
        if self.watchable.is_none_or(|(_, kept)| kept == 0) {
            self.hash = schema::next_hash(&mut self.scratch, self.hash, (revision, 0), &[], None);
            self.log_change(revision, 0, ChangeKind::Delete, &[]);
        }
        let head = Head { revision, hash: self.hash, compacted: revision };
        self.batch.put(self.shared.family(META), HEAD_KEY, &head.encode());
        self.live_values.add_to(&mut self.batch, self.shared.family(META));
        self.shared.commit(self.batch, head, None, None)?;
        self.shared.live_value_bytes.store(self.live_values.0, Ordering::Relaxed);
        Ok(self.keys)
    }
}
