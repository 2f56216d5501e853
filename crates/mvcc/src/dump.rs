//! Everything that the store holds, as it was at one moment: for copies of it.
//!
//! A moment is read part by part, each in one pass and without holding more than some
//! entries: what was there at the compacted revision, the changes since, the leases.
//! Together they are the store; writes and compactions meanwhile are not seen.

use std::ops::ControlFlow;

use bytes::Bytes;
use kvorum_core::command::Alarm;
use kvorum_core::error::StorageError;

use crate::alarm::Alarms;
use crate::engine::Scan;
use crate::history::{Stretch, Written};
use crate::large_values::read_record;
use crate::schema::{self, ALARMS_CELL, CHANGES, LEASE_CLOCK_CELL, LEASES, META, StoredChange};
use crate::view::{Bounds, View, corrupt_change};
use crate::{Change, ChangeKind, KeyValue, Lease, Meter, ReadError, Record, Store};

/// Changes that are held: what one of them left in its key, a later one mostly holds.
const CHANGES_AT_ONCE: usize = 1_000;
/// Copies fill no cache: nobody reads all of it again.
const ALL: Scan = Scan { start: None, end: None, bypass_cache: true };

/// A change with what it left its key with; `None` after a deletion.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeptChange {
    /// The revision of the command.
    pub main: i64,
    /// The position among the command's changes, from zero.
    pub sub: u32,
    /// The key.
    pub key: Bytes,
    /// The record of the key since.
    pub record: Option<Record>,
}

/// The store at one moment. While it lives, what is overwritten and compacted keeps
/// its space on disk.
pub struct Moment<'a> {
    view: View<'a>,
}

impl Store {
    /// The store as it is now, to be copied.
    ///
    /// # Errors
    /// When the storage fails.
    pub fn moment(&self) -> Result<Moment<'_>, StorageError> {
        Ok(Moment { view: View::new(&self.shared)? })
    }
}

impl Moment<'_> {
    /// The revision of that moment.
    pub fn revision(&self) -> i64 {
        self.view.head.revision
    }

    /// The state hash after it.
    pub fn state_hash(&self) -> u64 {
        self.view.head.hash
    }

    /// The revision below which nothing can be read; zero if nothing was compacted.
    pub fn compacted(&self) -> i64 {
        self.view.head.compacted
    }

    /// Visits what was there at the compacted revision, in the order of keys.
    ///
    /// # Errors
    /// The errors of `visit`, and those of the storage.
    pub fn base<E: From<ReadError>>(
        &self,
        mut visit: impl FnMut(KeyValue) -> Result<(), E>,
    ) -> Result<(), E> {
        if self.compacted() == 0 {
            return Ok(());
        }
        let everything = Bounds { start: Bytes::new(), end: None, bypass_cache: true };
        let mut failed = None;
        self.view.walk(&everything, self.compacted(), &Meter::unlimited(), |key, stored| {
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

    /// Visits the changes after the compacted revision, in their order.
    ///
    /// # Errors
    /// The errors of `visit`, and those of the storage, also when it lacks a change.
    pub fn changes<E: From<StorageError>>(
        &self,
        mut visit: impl FnMut(KeptChange) -> Result<(), E>,
    ) -> Result<(), E> {
        let shared = self.view.shared;
        let mut changes = self.view.db.cursor(shared.family(CHANGES), ALL);
        let mut reached = self.view.head.oldest();
        changes.seek(&schema::change_key(reached + 1, 0))?;
        loop {
            let mut stretch = Stretch::default();
            while let Some((key, value)) = changes.entry()
                && stretch.len() < CHANGES_AT_ONCE
            {
                let stored = StoredChange::decode(value).map_err(corrupt_change)?;
                let change = Change::of(key, &stored).map_err(corrupt_change)?;
                if change.main != reached && change.main != reached + 1 {
                    break;
                }
                reached = change.main;
                stretch.push(change, &stored);
                changes.step()?;
            }
            if stretch.len() == 0 {
                break;
            }
            for written in stretch.into_written() {
                visit(self.kept(written)?)?;
            }
        }
        if reached == self.revision() {
            return Ok(());
        }
        // A copy without it would look like one of another history.
        Err(lost(format!("no change is stored for revision {}", reached + 1)).into())
    }

    fn kept(&self, written: Written) -> Result<KeptChange, StorageError> {
        let record = written.after(&self.view)?;
        let Change { main, sub, kind, key, .. } = written.change;
        let is_right = match &record {
            Some(record) => record.mod_revision == main,
            None => kind == ChangeKind::Delete,
        };
        if !is_right {
            return Err(lost(format!("no record is stored for a change at revision {main}")));
        }
        Ok(KeptChange { main, sub, key, record })
    }

    /// A blob that was stored under `name` then, by [`WriteSession::set_meta`](crate::WriteSession::set_meta).
    ///
    /// # Errors
    /// When the storage fails.
    pub fn meta(&self, name: &str) -> Result<Option<Bytes>, StorageError> {
        let found = self.view.db.get(self.view.shared.family(META), &schema::blob_cell(name))?;
        Ok(found.map(|bytes| Bytes::copy_from_slice(&bytes)))
    }

    /// The alarms that were raised then.
    ///
    /// # Errors
    /// When the storage fails.
    pub fn alarms(&self) -> Result<Vec<Alarm>, StorageError> {
        let found = self.view.db.get(self.view.shared.family(META), ALARMS_CELL)?;
        let alarms = found.map_or_else(|| Ok(Alarms::default()), |value| Alarms::decode(&value));
        let alarms = alarms.map_err(|source| StorageError::Corrupt { what: "the list of alarms", source })?;
        Ok(alarms.0.into_iter().collect())
    }

    /// Visits the leases in the order of their ids, each with the milliseconds that
    /// the lease clock has to go until it may be ended.
    ///
    /// # Errors
    /// The errors of `visit`, and those of the storage.
    pub fn leases<E: From<StorageError>>(
        &self,
        mut visit: impl FnMut(Lease, u64) -> Result<(), E>,
    ) -> Result<(), E> {
        let shared = self.view.shared;
        let clock = self.view.db.get(shared.family(META), LEASE_CLOCK_CELL)?;
        let clock = clock
            .map_or(Ok(0), |value| schema::decode_lease_clock(&value))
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

fn lost(reason: String) -> StorageError {
    StorageError::Database { action: "copying the store", reason }
}
