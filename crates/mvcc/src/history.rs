//! Key history: finds old versions through the changes that replaced them.
//!
//! Each change stores the record that it replaced, so a write needs no separate history entry. A key's latest
//! record, or its last deletion, starts a chain: a record's mod revision names the change that created it,
//! which holds the previous record. A chain can be arbitrarily long, so some changes are also indexed by key,
//! and a read starts at the first indexed change after its revision. The indexed changes are:
//!
//! - every deletion, because it leaves no record to start from;
//! - one in every [`STRIDE`] replacements, which bounds the chain length;
//! - those preceded by [`MAX_UNINDEXED_SUB`] or more changes in their revision, which would otherwise have to
//!   be searched.
//!
//! Indexing every change would cost each write an insert into a second skip list as large as the first.
//! Historical reads pay for the saving with a few more lookups, and memory does not grow with the number of
//! keys.

use kvorum_core::error::StorageError;

use crate::engine::Scan;
use crate::large_values::{Entries, read_record};
use crate::schema::{
    self, CHANGES, CURRENT, HISTORY, RecordCodec as _, StoredChange, corrupt_change, corrupt_record,
};
use crate::{Change, ChangeKind, Record};

/// Number of replacements of a key between two indexed changes.
const STRIDE: i64 = 8;
/// Maximum number of changes in one revision that are searched for a key's change.
const MAX_UNINDEXED_SUB: u32 = 8;
/// Maximum number of keys that are looked up together. Each pins a block until the batch has been read.
const LOOKUP_BATCH_KEYS: usize = 64;

/// Returns whether the change at sub revision `sub` is indexed by key.
pub(super) fn is_indexed(kind: ChangeKind, sub: u32, replaced: &Record) -> bool {
    kind == ChangeKind::Delete || sub >= MAX_UNINDEXED_SUB || replaced.version % STRIDE == 0
}

/// A change to a key after the requested revision, from which the chain is followed backwards.
#[derive(Debug, Clone, Copy)]
pub(super) struct LaterChange {
    revision: i64,
    /// Its sub revision, if known.
    sub: Option<u32>,
}

impl LaterChange {
    /// Returns the change that wrote `record`. Returns `None` if the key was created after `at`, in which
    /// case only an indexed deletion can lead further back.
    pub(super) fn from_record(record: &Record, at: i64) -> Option<Self> {
        (record.create_revision <= at).then_some(Self { revision: record.mod_revision, sub: None })
    }

    /// Decodes the [`HISTORY`] entry of the change at `revision`.
    pub(super) fn from_index(revision: i64, encoded_sub: &[u8]) -> Result<Self, StorageError> {
        let sub = schema::decode_sub(encoded_sub).map_err(corrupt_change)?;
        Ok(Self { revision, sub: Some(sub) })
    }

    /// Returns the first indexed change to `key` after `at`.
    fn first_indexed(
        entries: &(impl Entries + ?Sized),
        key: &[u8],
        at: i64,
    ) -> Result<Option<Self>, StorageError> {
        let mut seek_key = Vec::new();
        let mut end = Vec::new();
        schema::history_key(&mut seek_key, key, at + 1);
        schema::escape_key_end(&mut end, key);
        let mut history = entries.cursor(HISTORY, Scan { end: Some(end), ..Scan::default() });
        history.seek(&seek_key)?;
        let Some((stored, encoded_sub)) = history.entry() else { return Ok(None) };
        let revision = schema::split_history_key(stored, &mut seek_key).map_err(corrupt_change)?;
        Self::from_index(revision, encoded_sub).map(Some)
    }

    /// Returns the change to `key` that wrote `record`, or `None` if it replaced nothing.
    pub(super) fn writer_of(
        entries: &(impl Entries + ?Sized),
        key: &[u8],
        record: &Record,
    ) -> Result<Option<Self>, StorageError> {
        let revision = record.mod_revision;
        let mut index_key = Vec::new();
        schema::history_key(&mut index_key, key, revision);
        match entries.entry(HISTORY, &index_key)? {
            Some(encoded_sub) => Self::from_index(revision, &encoded_sub).map(Some),
            None => Ok((record.version > 1).then_some(Self { revision, sub: None })),
        }
    }

    /// Returns the deletion that left `key` absent at `at`. Returns `None` if the key never existed or the
    /// deletion was compacted.
    pub(super) fn last_deletion(
        entries: &(impl Entries + ?Sized),
        key: &[u8],
        at: i64,
    ) -> Result<Option<Self>, StorageError> {
        let mut start = Vec::new();
        let mut seek_key = Vec::new();
        schema::history_key(&mut start, key, 0);
        schema::history_key(&mut seek_key, key, at);
        let mut history = entries.cursor(HISTORY, Scan { start: Some(start), ..Scan::default() });
        // The key has not changed since, and every deletion is indexed.
        history.seek_for_prev(&seek_key)?;
        let Some((stored, encoded_sub)) = history.entry() else { return Ok(None) };
        let revision = schema::split_history_key(stored, &mut seek_key).map_err(corrupt_change)?;
        Self::from_index(revision, encoded_sub).map(Some)
    }

    pub(super) fn revision(self) -> i64 {
        self.revision
    }

    /// Returns the encoded record that this change to `key` replaced, or `None` if the key was absent.
    pub(super) fn replaced(
        self,
        entries: &(impl Entries + ?Sized),
        key: &[u8],
    ) -> Result<Option<Vec<u8>>, StorageError> {
        self.find_replaced(entries, key, &mut 0)
    }

    /// Like [`Self::replaced`], and adds the number of changes that it reads to `lookups`.
    fn find_replaced(
        self,
        entries: &(impl Entries + ?Sized),
        key: &[u8],
        lookups: &mut u64,
    ) -> Result<Option<Vec<u8>>, StorageError> {
        let mut sub = self.sub.unwrap_or(0);
        while let Some(stored) = entries.entry(CHANGES, &schema::change_key(self.revision, sub))? {
            *lookups += 1;
            let change = StoredChange::decode(&stored).map_err(corrupt_change)?;
            if change.key == key {
                return Ok(change.replaced.map(<[u8]>::to_vec));
            }
            sub += 1;
        }
        Err(StorageError::Database {
            action: "reading key history",
            reason: format!("no change of the key is stored for revision {}", self.revision),
        })
    }
}

/// Returns the encoded record of `key` at revision `at`, following the chain back from `later`, and the
/// number of changes that it read.
pub(super) fn follow_chain(
    entries: &(impl Entries + ?Sized),
    key: &[u8],
    at: i64,
    mut later: Option<LaterChange>,
) -> Result<(Option<Vec<u8>>, u64), StorageError> {
    let mut lookups = 0;
    while let Some(change) = later {
        let Some(stored) = change.find_replaced(entries, key, &mut lookups)? else { break };
        let (record, _) = Record::decode(&stored).map_err(corrupt_record)?;
        if record.mod_revision <= at {
            return Ok((Some(stored), lookups));
        }
        later = LaterChange::from_record(&record, at);
    }
    Ok((None, lookups))
}

/// Returns the encoded record of `key` at revision `at`.
///
/// Needs no view, because the latest record is read first and a concurrent batch only adds changes.
pub(super) fn stored_at(
    entries: &(impl Entries + ?Sized),
    key: &[u8],
    at: i64,
) -> Result<Option<Vec<u8>>, StorageError> {
    let newest = entries.entry(CURRENT, key)?;
    stored_from(entries, key, at, newest.as_deref())
}

/// Like [`stored_at`], given the key's `newest` encoded record.
fn stored_from(
    entries: &(impl Entries + ?Sized),
    key: &[u8],
    at: i64,
    newest: Option<&[u8]>,
) -> Result<Option<Vec<u8>>, StorageError> {
    let mut later = None;
    if let Some(newest) = newest {
        let (record, _) = Record::decode(newest).map_err(corrupt_record)?;
        if record.mod_revision <= at {
            return Ok(Some(newest.to_vec()));
        }
        later = LaterChange::from_record(&record, at);
    }
    let later = LaterChange::first_indexed(entries, key, at)?.or(later);
    Ok(follow_chain(entries, key, at, later)?.0)
}

/// Returns the record of `key` at revision `at`.
pub(super) fn record_at(
    entries: &(impl Entries + ?Sized),
    key: &[u8],
    at: i64,
) -> Result<Option<Record>, StorageError> {
    stored_at(entries, key, at)?.map(|stored| read_record(entries, key, &stored)).transpose()
}

/// A run of consecutive changes, each with the record that it replaced.
#[derive(Default)]
pub(super) struct ChangeRun {
    changes: Vec<ChangeRecords>,
}

impl ChangeRun {
    pub(super) fn push(&mut self, change: Change, stored: &StoredChange<'_>) {
        let replaced = stored.replaced.map(<[u8]>::to_vec);
        self.changes.push(ChangeRecords { change, replaced, written: None });
    }

    pub(super) fn len(&self) -> usize {
        self.changes.len()
    }

    /// Removes the changes of `revision`, which are the last.
    pub(super) fn remove_last(&mut self, revision: i64) {
        let kept = self.changes.partition_point(|records| records.change.main < revision);
        self.changes.truncate(kept);
    }

    /// Returns the changes in order, each also with the record that it wrote. Loads no large value.
    pub(super) fn into_records(mut self, entries: &impl Entries) -> Result<Vec<ChangeRecords>, StorageError> {
        // A stable sort keeps the changes of each key in order.
        let mut by_key: Vec<_> = self.changes.iter_mut().collect();
        by_key.sort_by(|a, b| a.change.key.cmp(&b.change.key));

        // A put wrote the record that the key's next change replaced.
        let mut unresolved = Vec::new();
        let mut by_key = by_key.into_iter().peekable();
        while let Some(records) = by_key.next() {
            if records.change.kind == ChangeKind::Delete {
                continue;
            }
            if let Some(next) = by_key.peek()
                && next.change.key == records.change.key
            {
                records.written.clone_from(&next.replaced);
            }
            if records.written.is_none() {
                unresolved.push(records);
            }
        }

        // If that change is not in the run, the search starts at the key's newest record.
        for batch in unresolved.chunks_mut(LOOKUP_BATCH_KEYS) {
            let keys: Vec<&[u8]> = batch.iter().map(|records| &*records.change.key).collect();
            let found = entries.sorted_entries(CURRENT, &keys)?;
            for (records, newest) in batch.iter_mut().zip(found) {
                records.written =
                    stored_from(entries, &records.change.key, records.change.main, newest.as_deref())?;
            }
        }
        Ok(self.changes)
    }
}

/// A change with access to the key's records before and after it.
pub(super) struct ChangeRecords {
    pub(super) change: Change,
    /// The encoded record that it replaced.
    replaced: Option<Vec<u8>>,
    /// The encoded record that it wrote.
    written: Option<Vec<u8>>,
}

impl ChangeRecords {
    /// Returns the key's previous record, or `None` if it was absent.
    pub(super) fn before(&self, entries: &(impl Entries + ?Sized)) -> Result<Option<Record>, StorageError> {
        let replaced = self.replaced.as_ref();
        replaced.map(|stored| read_record(entries, &self.change.key, stored)).transpose()
    }

    /// Returns the key's new record, or `None` for a deletion.
    pub(super) fn after(&self, entries: &(impl Entries + ?Sized)) -> Result<Option<Record>, StorageError> {
        let written = self.written.as_ref();
        written.map(|stored| read_record(entries, &self.change.key, stored)).transpose()
    }
}
