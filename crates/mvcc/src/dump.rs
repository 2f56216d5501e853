//! A consistent dump of the whole store, for backups and copies.
//!
//! A change holds the record that it replaced, not the one that it wrote, and looking that up is a random read. A dump
//! therefore scans all versions, has its caller sort them by revision, and joins them with the changes. Concurrent writes
//! and compactions are not visible to it.

use bytes::Bytes;
use kvorum_core::command::Alarm;
use kvorum_core::error::StorageError;

use crate::alarm::Alarms;
use crate::engine::Scan;
use crate::large_values::read_value;
use crate::schema::{
    self, ALARMS_KEY, CHANGES, CURRENT, LEASES, META, RecordCodec as _, StoredChange, StoredValue,
    corrupt_change, corrupt_record,
};
use crate::view::View;
use crate::{Change, ChangeKind, Lease, Record, Store};

/// Dumps bypass the block cache, because they read everything once.
const ALL: Scan = Scan { start: None, end: None, bypass_cache: true, max_skipped: None };

/// One version of a key. Versions sort by revision, and then by key.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct DumpedVersion {
    /// The revision that wrote it.
    pub revision: i64,
    /// The key.
    pub key: Bytes,
    /// The record as it is stored, without a large value.
    pub stored: Bytes,
}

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
    pub(super) view: View<'a>,
}

/// How [`Dump::changes`] treats values that are stored apart from their records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LargeValues {
    /// They are read.
    Read,
    /// They are replaced by as many zeros, which costs no disk read.
    Zeroed,
}

impl Store {
    /// Opens a dump of the store's current state. It omits the history before a revision gap, which etcd's format
    /// cannot express.
    ///
    /// # Errors
    /// [`StorageError`] if the storage fails.
    pub fn dump(&self) -> Result<Dump<'_>, StorageError> {
        let since = self.contiguous_since();
        let mut view = View::new(&self.shared)?;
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

    /// Visits every version that is readable at some revision, in no useful order.
    ///
    /// # Errors
    /// An error from `visit`, or a [`StorageError`] if the storage fails.
    pub fn versions<E: From<StorageError>>(
        &self,
        mut visit: impl FnMut(DumpedVersion) -> Result<(), E>,
    ) -> Result<(), E> {
        let View { shared, db, head, .. } = &self.view;
        let mut visit = |key: &[u8], stored: &[u8]| {
            let revision = Record::decode(stored).map_err(corrupt_record)?.0.mod_revision;
            visit(DumpedVersion {
                revision,
                key: Bytes::copy_from_slice(key),
                stored: Bytes::copy_from_slice(stored),
            })
        };

        // A version is either current, or stored in the change that replaced it.
        let mut current = db.cursor(shared.family(CURRENT), ALL);
        current.first()?;
        while let Some((key, stored)) = current.entry() {
            visit(key, stored)?;
            current.step()?;
        }

        let mut changes = db.cursor(shared.family(CHANGES), head.changes_after(head.oldest()));
        changes.first()?;
        while let Some((_, stored)) = changes.entry() {
            let change = StoredChange::decode(stored).map_err(corrupt_change)?;
            if let Some(replaced) = change.replaced {
                visit(change.key, replaced)?;
            }
            changes.step()?;
        }
        Ok(())
    }

    /// Visits, in order, a put for each record that is older than the compacted revision and still live at it, and then
    /// the changes from that revision on. `next` yields the sorted [versions](Self::versions). Only those of one revision
    /// are in memory at a time.
    ///
    /// # Errors
    /// An error from `next` or `visit`, or a [`StorageError`] if the storage fails or a change is missing.
    pub fn changes<E: From<StorageError>>(
        &self,
        large_values: LargeValues,
        mut next: impl FnMut() -> Result<Option<DumpedVersion>, E>,
        mut visit: impl FnMut(DumpedChange) -> Result<(), E>,
    ) -> Result<(), E> {
        let base_revision = self.base_revision()?;
        let mut upcoming = next()?;

        // The sub revisions of compacted changes are no longer known, and do not matter.
        let mut previous_revision = 0;
        let mut sub = 0;
        while let Some(version) = upcoming.take_if(|version| version.revision <= base_revision) {
            sub = if version.revision == previous_revision { sub + 1 } else { 0 };
            previous_revision = version.revision;
            let record = self.record(&version, large_values)?;
            visit(DumpedChange { main: version.revision, sub, key: version.key, record: Some(record) })?;
            upcoming = next()?;
        }

        // Join each later change with the version that it wrote. Both are in revision order.
        let View { shared, db, head, .. } = &self.view;
        let mut changes = db.cursor(shared.family(CHANGES), head.changes_after(base_revision));
        changes.first()?;
        let mut revision = base_revision;
        // The versions that `revision` wrote, by key.
        let mut written = Vec::new();
        while let Some((position, stored)) = changes.entry() {
            let change = Change::decode(position, stored).map_err(corrupt_change)?;
            if change.main == revision + 1 {
                revision = change.main;
                written.clear();
                while let Some(version) = upcoming.take_if(|version| version.revision == revision) {
                    written.push(version);
                    upcoming = next()?;
                }
            } else if change.main != revision {
                break;
            }
            if let Some(joined) = self.join(change, &written, large_values)? {
                visit(joined)?;
            }
            changes.step()?;
        }

        // A dump without one of its revisions would look like a different history.
        if revision != self.revision() {
            return Err(missing_data(format!("no change is stored for revision {}", revision + 1)).into());
        }
        Ok(())
    }

    /// Joins `change` with its record, which is among those that its revision has `written`. Returns `None` if a
    /// compaction has removed that record.
    fn join(
        &self,
        change: Change,
        written: &[DumpedVersion],
        large_values: LargeValues,
    ) -> Result<Option<DumpedChange>, StorageError> {
        let Change { main, sub, kind, key, .. } = change;
        if kind == ChangeKind::Delete {
            return Ok(Some(DumpedChange { main, sub, key, record: None }));
        }
        let position = written.binary_search_by(|version| version.key.cmp(&key)).ok();
        match position.and_then(|position| written.get(position)) {
            Some(version) => {
                let record = self.record(version, large_values)?;
                Ok(Some(DumpedChange { main, sub, key, record: Some(record) }))
            }
            // The same revision has deleted it, so the compaction has removed its record.
            None if main == self.view.head.compacted => Ok(None),
            None => Err(missing_data(format!("no record is stored for a change at revision {main}"))),
        }
    }

    fn record(&self, version: &DumpedVersion, large_values: LargeValues) -> Result<Record, StorageError> {
        let (header, stored) = Record::decode(&version.stored).map_err(corrupt_record)?;
        let value = match (stored, large_values) {
            (StoredValue::Separate(length), LargeValues::Zeroed) => vec![0; length].into(),
            (StoredValue::Inline(value), _) => version.stored.slice_ref(value),
            (stored, _) => read_value(&self.view, &version.key, &header, stored)?,
        };
        Ok(Record { value, ..header })
    }

    /// Returns the revision after which all changes are stored. A watch may start at the compacted revision, so its
    /// changes are kept too, unless a bump or a bulk load has left only a marker without a key.
    fn base_revision(&self) -> Result<i64, StorageError> {
        let View { shared, db, head, .. } = &self.view;
        let oldest = head.oldest();
        let Some(first) = db.get(shared.family(CHANGES), &schema::change_key(oldest, 0))? else {
            return Ok(oldest);
        };
        let is_marker = StoredChange::decode(&first).map_err(corrupt_change)?.key.is_empty();
        Ok(if is_marker { oldest } else { oldest - 1 })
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

    /// Visits the leases in id order.
    ///
    /// # Errors
    /// An error from `visit`, or a [`StorageError`] if the storage fails.
    pub fn leases<E: From<StorageError>>(
        &self,
        mut visit: impl FnMut(Lease) -> Result<(), E>,
    ) -> Result<(), E> {
        let shared = self.view.shared;
        let mut cursor = self.view.db.cursor(shared.family(LEASES), ALL);
        cursor.first()?;
        while let Some((key, value)) = cursor.entry() {
            let lease = Lease::decode(key, value)
                .map_err(|source| StorageError::Corrupt { what: "a lease", source })?;
            visit(lease)?;
            cursor.step()?;
        }
        Ok(())
    }
}

fn missing_data(reason: String) -> StorageError {
    StorageError::Database { action: "copying the store", reason }
}
