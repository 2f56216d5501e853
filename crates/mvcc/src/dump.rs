//! A consistent dump of the whole store, for backups and copies.
//!
//! A dump is read in three parts, each in one pass with bounded memory: the records at the compacted
//! revision, the changes since, and the leases. Concurrent writes and compactions are not visible to it.

use std::ops::ControlFlow;

use bytes::Bytes;
use kvorum_core::command::Alarm;
use kvorum_core::error::StorageError;

use crate::alarm::Alarms;
use crate::engine::Scan;
use crate::history::{ChangeRecords, ChangeRun};
use crate::large_values::read_record;
use crate::schema::{self, ALARMS_KEY, CHANGES, LEASE_CLOCK_KEY, LEASES, META, StoredChange, corrupt_change};
use crate::view::{Bounds, View};
use crate::{Change, ChangeKind, KeyValue, Lease, ReadError, Record, ScanBudget, Store};

/// Number of changes buffered at a time. A change's resulting record is usually held by a later change in the
/// same buffer.
const CHANGE_BUFFER_LEN: usize = 1_000;
/// Dumps bypass the block cache, because they read everything once.
const ALL: Scan = Scan { start: None, end: None, bypass_cache: true, max_skipped: None };

/// A change and its resulting record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DumpedChange {
    /// The revision of the command.
    pub main: i64,
    /// The zero-based position among the command's changes.
    pub sub: u32,
    /// The key.
    pub key: Bytes,
    /// The key's new record; `None` for a deletion.
    pub record: Option<Record>,
}

/// A point-in-time view of the whole store. While it exists, overwritten and compacted data keeps its disk
/// space.
pub struct Dump<'a> {
    view: View<'a>,
}

impl Store {
    /// Opens a dump of the store's current state. It omits the history before a revision gap, which etcd's format
    /// cannot express.
    ///
    /// # Errors
    /// [`StorageError`] if the storage fails.
    pub fn dump(&self) -> Result<Dump<'_>, StorageError> {
        let (since, mut view) = (self.contiguous_since(), View::new(&self.shared)?);
        view.head.compacted = view.head.compacted.max(since);
        Ok(Dump { view })
    }
}

impl Dump<'_> {
    /// Returns the dump's revision.
    pub fn revision(&self) -> i64 {
        self.view.head.revision
    }

    /// Returns the state hash at that revision.
    pub fn state_hash(&self) -> u64 {
        self.view.head.hash
    }

    /// Returns the compacted revision, or 0 if nothing has been compacted.
    pub fn compacted(&self) -> i64 {
        self.view.head.compacted
    }

    /// Visits the records at the compacted revision, in key order.
    ///
    /// # Errors
    /// An error from `visit`, or a [`ReadError`] if the storage fails.
    pub fn base<E: From<ReadError>>(
        &self,
        mut visit: impl FnMut(KeyValue) -> Result<(), E>,
    ) -> Result<(), E> {
        if self.compacted() == 0 {
            return Ok(());
        }
        let everything = Bounds { start: Bytes::new(), end: None, bypass_cache: true };
        let mut failed = None;
        self.view.walk(&everything, self.compacted(), &ScanBudget::unlimited(), |key, stored| {
            let record = read_record(&self.view, key, stored)?;
            Ok(match visit(KeyValue { key: Bytes::copy_from_slice(key), record }) {
                Ok(()) => ControlFlow::Continue(()),
                Err(error) => {
                    failed = Some(error);
                    ControlFlow::Break(())
                }
            })
        })?;
        failed.map_or(Ok(()), Err)
    }

    /// Visits the changes after the compacted revision, in order.
    ///
    /// # Errors
    /// An error from `visit`, or a [`StorageError`] if the storage fails or a change is missing.
    pub fn changes<E: From<StorageError>>(
        &self,
        mut visit: impl FnMut(DumpedChange) -> Result<(), E>,
    ) -> Result<(), E> {
        let shared = self.view.shared;
        let mut changes = self
            .view
            .db
            .cursor(shared.family(CHANGES), self.view.head.changes_after(self.view.head.oldest()));
        let mut reached = self.view.head.oldest();
        changes.first()?;
        loop {
            let mut run = ChangeRun::default();
            while let Some((key, value)) = changes.entry()
                && run.len() < CHANGE_BUFFER_LEN
            {
                let stored = StoredChange::decode(value).map_err(corrupt_change)?;
                let change = Change::from_stored(key, &stored).map_err(corrupt_change)?;
                if change.main != reached && change.main != reached + 1 {
                    break;
                }
                reached = change.main;
                run.push(change, &stored);
                changes.step()?;
            }
            if run.len() == 0 {
                break;
            }
            for change_records in run.into_records() {
                visit(self.resolve(change_records)?)?;
            }
        }
        if reached == self.revision() {
            return Ok(());
        }
        // A dump without that revision would look like a different history.
        Err(missing_data(format!("no change is stored for revision {}", reached + 1)).into())
    }

    fn resolve(&self, change_records: ChangeRecords) -> Result<DumpedChange, StorageError> {
        let record = change_records.after(&self.view)?;
        let Change { main, sub, kind, key, .. } = change_records.change;
        let is_consistent = match &record {
            Some(record) => record.mod_revision == main,
            None => kind == ChangeKind::Delete,
        };
        if !is_consistent {
            return Err(missing_data(format!("no record is stored for a change at revision {main}")));
        }
        Ok(DumpedChange { main, sub, key, record })
    }

    /// Returns the blob stored under `name` by [`WriteSession::set_meta`](super::WriteSession::set_meta).
    ///
    /// # Errors
    /// [`StorageError`] if the storage fails.
    pub fn meta(&self, name: &str) -> Result<Option<Bytes>, StorageError> {
        let found = self.view.db.get(self.view.shared.family(META), &schema::blob_key(name))?;
        Ok(found.map(|bytes| Bytes::copy_from_slice(&bytes)))
    }

    /// Returns the alarms that were active.
    ///
    /// # Errors
    /// [`StorageError`] if the storage fails or the alarms are corrupt.
    pub fn alarms(&self) -> Result<Vec<Alarm>, StorageError> {
        let found = self.view.db.get(self.view.shared.family(META), ALARMS_KEY)?;
        let alarms = found.map_or_else(|| Ok(Alarms::default()), |value| Alarms::decode(&value));
        let alarms = alarms.map_err(|source| StorageError::Corrupt { what: "the list of alarms", source })?;
        Ok(alarms.0.into_iter().collect())
    }

    /// Visits the leases in id order, each with its remaining lease time in milliseconds.
    ///
    /// # Errors
    /// An error from `visit`, or a [`StorageError`] if the storage fails.
    pub fn leases<E: From<StorageError>>(
        &self,
        mut visit: impl FnMut(Lease, u64) -> Result<(), E>,
    ) -> Result<(), E> {
        let shared = self.view.shared;
        let clock = self.view.db.get(shared.family(META), LEASE_CLOCK_KEY)?;
        let clock = clock
            .map_or(Ok(0), |value| schema::decode_u64(&value))
            .map_err(|source| StorageError::Corrupt { what: "the lease clock", source })?;
        let mut cursor = self.view.db.cursor(shared.family(LEASES), ALL);
        cursor.first()?;
        while let Some((key, value)) = cursor.entry() {
            let lease = Lease::decode(key, value)
                .map_err(|source| StorageError::Corrupt { what: "a lease", source })?;
            visit(lease, lease.expires_at.saturating_sub(clock))?;
            cursor.step()?;
        }
        Ok(())
    }
}

fn missing_data(reason: String) -> StorageError {
    StorageError::Database { action: "copying the store", reason }
}
