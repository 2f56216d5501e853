//! The past of keys, and how it is found in the changes that replaced it.
//!
//! Each change holds the record that it has replaced, so the past costs a write no place of its own
//! among all that was ever written. The newest record of a key, or its last deletion, leads back: the
//! mod revision of a record names the change that has made it, which holds the one before. A key may
//! have any number of versions, so some of its changes are noted under the key, and a read begins at
//! the first of those after the revision that it asks for:
//!
//! - each deletion, for it leaves no record to begin with;
//! - one of [`STRIDE`] replacements, so that no way is longer;
//! - those with [`NEAR`] others or more before them at their revision, among which they would have to
//!   be looked for.
//!
//! Noting every change under its key would cost each write a search in a second list as large as the first.
//! Reads of the past pay for the saving with a few lookups more, and memory does not grow with the keys.

use std::collections::HashMap;

use kvorum_core::error::StorageError;

use crate::engine::Scan;
use crate::large_values::{Entries, read_record};
use crate::schema::{self, CHANGES, CURRENT, HISTORY, RecordCodec as _, StoredChange};
use crate::view::{corrupt_change, corrupt_record};
use crate::{Change, ChangeKind, Record};

/// Replacements of one key from one that is noted to the next.
const STRIDE: i64 = 8;
/// Changes of one revision that are looked through for the one of a key.
const NEAR: u32 = 8;

/// Whether a change is noted under its key; it is the `sub`-th of its revision, from zero.
pub(super) fn is_noted(kind: ChangeKind, sub: u32, replaced: &Record) -> bool {
    kind == ChangeKind::Delete || sub >= NEAR || replaced.version % STRIDE == 0
}

/// A change of a key after the revision that is asked for: the way back begins with it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Later {
    revision: i64,
    /// Its place among the changes of the revision, if that is known.
    sub: Option<u32>,
}

impl Later {
    /// The change that has made a record; none if the key was absent at `at` for sure, unless
    /// something later is noted.
    pub(super) fn made(record: &Record, at: i64) -> Option<Self> {
        (record.create_revision <= at).then_some(Self { revision: record.mod_revision, sub: None })
    }

    /// The change at `revision` that an entry in [`HISTORY`] notes.
    pub(super) fn noted(revision: i64, place: &[u8]) -> Result<Self, StorageError> {
        let sub = schema::decode_place(place).map_err(corrupt_change)?;
        Ok(Self { revision, sub: Some(sub) })
    }

    /// The first change of `key` after `at` that is noted.
    fn first_noted(
        entries: &(impl Entries + ?Sized),
        key: &[u8],
        at: i64,
    ) -> Result<Option<Self>, StorageError> {
        let (mut wanted, mut end) = (Vec::new(), Vec::new());
        schema::history_key(&mut wanted, key, at + 1);
        schema::escape_key_end(&mut end, key);
        let mut history = entries.cursor(HISTORY, Scan { end: Some(end), ..Scan::default() });
        history.seek(&wanted)?;
        let Some((stored, place)) = history.entry() else { return Ok(None) };
        let revision = schema::split_history_key(stored, &mut wanted).map_err(corrupt_change)?;
        Self::noted(revision, place).map(Some)
    }

    /// The change of `key` that has made `record`; none if that has replaced nothing.
    pub(super) fn behind(
        entries: &(impl Entries + ?Sized),
        key: &[u8],
        record: &Record,
    ) -> Result<Option<Self>, StorageError> {
        let revision = record.mod_revision;
        let mut noted = Vec::new();
        schema::history_key(&mut noted, key, revision);
        match entries.entry(HISTORY, &noted)? {
            Some(place) => Self::noted(revision, &place).map(Some),
            None => Ok((record.version > 1).then_some(Self { revision, sub: None })),
        }
    }

    /// The deletion that has left `key` absent at `at`; none if it was never there before, or if that is
    /// forgotten.
    pub(super) fn last_deletion(
        entries: &(impl Entries + ?Sized),
        key: &[u8],
        at: i64,
    ) -> Result<Option<Self>, StorageError> {
        let (mut start, mut wanted) = (Vec::new(), Vec::new());
        schema::history_key(&mut start, key, 0);
        schema::history_key(&mut wanted, key, at);
        let mut history = entries.cursor(HISTORY, Scan { start: Some(start), ..Scan::default() });
        // Nothing has happened to the key since, and every deletion is noted.
        history.seek_for_prev(&wanted)?;
        let Some((stored, place)) = history.entry() else { return Ok(None) };
        let revision = schema::split_history_key(stored, &mut wanted).map_err(corrupt_change)?;
        Self::noted(revision, place).map(Some)
    }

    pub(super) fn revision(self) -> i64 {
        self.revision
    }

    /// The stored record that this change of `key` has replaced; none if the key was absent.
    pub(super) fn replaced(
        self,
        entries: &(impl Entries + ?Sized),
        key: &[u8],
    ) -> Result<Option<Vec<u8>>, StorageError> {
        let mut sub = self.sub.unwrap_or(0);
        while let Some(stored) = entries.entry(CHANGES, &schema::change_key(self.revision, sub))? {
            let change = StoredChange::decode(&stored).map_err(corrupt_change)?;
            if change.key == key {
                return Ok(change.replaced.map(<[u8]>::to_vec));
            }
            sub += 1;
        }
        Err(StorageError::Database {
            action: "reading the past",
            reason: format!("no change of the key is stored for revision {}", self.revision),
        })
    }
}

/// The stored record that `key` had at revision `at`, by way of a `later` change.
pub(super) fn go_back(
    entries: &(impl Entries + ?Sized),
    key: &[u8],
    at: i64,
    mut later: Option<Later>,
) -> Result<Option<Vec<u8>>, StorageError> {
    while let Some(change) = later {
        let Some(stored) = change.replaced(entries, key)? else { break };
        let (record, _) = Record::decode(&stored).map_err(corrupt_record)?;
        if record.mod_revision <= at {
            return Ok(Some(stored));
        }
        later = Later::made(&record, at);
    }
    Ok(None)
}

/// The stored record that `key` had at revision `at`.
///
/// The newest one is read first, so this needs no view: a batch meanwhile only adds changes.
pub(super) fn stored_at(
    entries: &(impl Entries + ?Sized),
    key: &[u8],
    at: i64,
) -> Result<Option<Vec<u8>>, StorageError> {
    let mut later = None;
    if let Some(newest) = entries.entry(CURRENT, key)? {
        let (record, _) = Record::decode(&newest).map_err(corrupt_record)?;
        if record.mod_revision <= at {
            return Ok(Some(newest.to_vec()));
        }
        later = Later::made(&record, at);
    }
    let later = Later::first_noted(entries, key, at)?.or(later);
    go_back(entries, key, at, later)
}

/// The record that `key` had at revision `at`.
pub(super) fn record_at(
    entries: &(impl Entries + ?Sized),
    key: &[u8],
    at: i64,
) -> Result<Option<Record>, StorageError> {
    stored_at(entries, key, at)?.map(|stored| read_record(entries, key, &stored)).transpose()
}

/// Changes that follow one another, each with the record that it has replaced.
#[derive(Default)]
pub(super) struct Stretch {
    changes: Vec<Change>,
    /// Of each change, the stored record that the key had before.
    replaced: Vec<Option<Vec<u8>>>,
}

impl Stretch {
    pub(super) fn push(&mut self, change: Change, stored: &StoredChange<'_>) {
        self.changes.push(change);
        self.replaced.push(stored.replaced.map(<[u8]>::to_vec));
    }

    pub(super) fn len(&self) -> usize {
        self.changes.len()
    }

    /// The changes in their order, each with what it and the next one of its key have replaced.
    pub(super) fn into_written(self) -> impl Iterator<Item = Written> {
        let Self { changes, replaced } = self;
        let mut later = HashMap::new();
        let mut next: Vec<_> =
            changes.iter().enumerate().rev().map(|(n, change)| later.insert(change.key.clone(), n)).collect();
        next.reverse();
        let left: Vec<_> = next.into_iter().map(|next| replaced.get(next?)?.clone()).collect();
        changes.into_iter().zip(replaced).zip(left).map(|((change, replaced), left)| Written {
            change,
            replaced,
            left,
        })
    }
}

/// A change with what stands around it.
pub(super) struct Written {
    pub(super) change: Change,
    replaced: Option<Vec<u8>>,
    /// The stored record that it has left, if a change close behind has replaced it.
    left: Option<Vec<u8>>,
}

impl Written {
    /// The record that the key had before; none if it was absent.
    pub(super) fn before(&self, entries: &(impl Entries + ?Sized)) -> Result<Option<Record>, StorageError> {
        let replaced = self.replaced.as_ref();
        replaced.map(|stored| read_record(entries, &self.change.key, stored)).transpose()
    }

    /// The record that the key had since; none after a deletion.
    pub(super) fn after(&self, entries: &(impl Entries + ?Sized)) -> Result<Option<Record>, StorageError> {
        let Change { main, kind, key, .. } = &self.change;
        match (kind, &self.left) {
            (ChangeKind::Delete, _) => Ok(None),
            (ChangeKind::Put, Some(stored)) => read_record(entries, key, stored).map(Some),
            (ChangeKind::Put, None) => record_at(entries, key, *main),
        }
    }
}
