//! Lists the versions of one key, newest first.
//!
//! Each change holds the record that it replaced, so stepping to the previous version takes a few lookups,
//! however much other keys have changed. Where the key was absent, the chain continues at its last deletion,
//! which is always indexed (see [`crate::history`]). It ends at the version that was current at the oldest
//! readable revision.

use bytes::Bytes;
use kvorum_core::error::StorageError;

use crate::history::{LaterChange, stored_at};
use crate::large_values::{Entries as _, read_record};
use crate::schema::{self, CHANGES, RecordCodec as _, StoredChange, corrupt_change, corrupt_record};
use crate::view::View;
use crate::{Author, ReadError, Record, ScanBudget, Store};

/// A query for a key's versions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VersionsQuery {
    /// The key.
    pub key: Bytes,
    /// Only versions before this revision.
    pub before: Option<i64>,
    /// Maximum number of versions.
    pub limit: usize,
    /// Maximum bytes of values. At least one version is returned, so that pagination always makes progress.
    pub max_bytes: usize,
    /// Whether to omit values.
    pub without_values: bool,
}

/// A key's state after one revision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyVersion {
    /// The revision.
    pub revision: i64,
    /// The key's new record; `None` for a deletion.
    pub record: Option<Record>,
    /// Who made the revision, if that was recorded.
    pub author: Option<Author>,
}

/// A page of a key's versions, newest first.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Versions {
    /// The store's revision at the time of the read.
    pub revision: i64,
    /// The compacted revision, or 0 if nothing has been compacted.
    pub compacted: i64,
    /// The versions.
    pub items: Vec<KeyVersion>,
    /// Whether earlier versions are readable.
    pub more: bool,
}

impl Store {
    /// Reads a key's versions. A key with no retained history has none.
    ///
    /// # Errors
    /// [`ReadError::Stopped`] if `scan_budget` stops the read, and [`ReadError::Storage`] if the storage
    /// fails.
    pub fn versions(
        &self,
        query: &VersionsQuery,
        scan_budget: &ScanBudget<'_>,
    ) -> Result<Versions, ReadError> {
        let view = View::new(&self.shared)?;
        let mut found = Versions {
            revision: view.head.revision,
            compacted: view.head.compacted,
            items: Vec::new(),
            more: false,
        };

        let before = query.before.unwrap_or(i64::MAX);
        let mut iter = VersionIter::new(&view, &query.key, before.saturating_sub(1))?;
        let mut remaining_bytes = query.max_bytes;
        while let Some((revision, stored)) = iter.next()? {
            let bytes = stored.as_deref().map_or(0, schema::size_with_value);
            scan_budget.count(query.key.len() + bytes)?;
            // The version at the oldest revision may already have been returned on an earlier page.
            if revision >= before {
                continue;
            }

            // A page takes its first version whatever its size.
            let bytes = if query.without_values { 0 } else { bytes };
            if found.items.len() >= query.limit || (bytes > remaining_bytes && !found.items.is_empty()) {
                found.more = true;
                break;
            }
            remaining_bytes = remaining_bytes.saturating_sub(bytes);

            let author = author_of(&view, revision, stored.as_deref())?;
            let record = match stored {
                Some(stored) if query.without_values => {
                    let (record, _) = Record::decode(&stored).map_err(corrupt_record)?;
                    Some(record)
                }
                Some(stored) => Some(read_record(&view, &query.key, &stored)?),
                None => None,
            };
            found.items.push(KeyVersion { revision, record, author });
        }
        Ok(found)
    }
}

/// Returns the author of a version: that of its encoded record or, for a deletion, of its revision's first change.
fn author_of(view: &View<'_>, revision: i64, stored: Option<&[u8]>) -> Result<Option<Author>, StorageError> {
    if let Some(stored) = stored {
        return schema::decode_author(schema::record_author(stored)).map_err(corrupt_record);
    }
    let Some(first) = view.entry(CHANGES, &schema::change_key(revision, 0))? else { return Ok(None) };
    StoredChange::decode(&first).and_then(|first| schema::decode_author(first.author)).map_err(corrupt_change)
}

/// Iterates backwards over a key's versions.
struct VersionIter<'a, 'v> {
    view: &'a View<'v>,
    key: &'a [u8],
    /// The revision of the next state, whose record is `stored`; `None` at the end.
    at: Option<i64>,
    stored: Option<Vec<u8>>,
}

/// A version's revision and encoded record; `None` for a deletion.
type Step = (i64, Option<Vec<u8>>);

impl<'a, 'v> VersionIter<'a, 'v> {
    /// Starts at the version that was current at revision `at`, or at the nearest readable revision.
    fn new(view: &'a View<'v>, key: &'a [u8], at: i64) -> Result<Self, StorageError> {
        let at = at.clamp(view.head.oldest(), view.head.revision);
        Ok(Self { view, key, at: Some(at), stored: stored_at(view, key, at)? })
    }

    /// Returns the next older version.
    fn next(&mut self) -> Result<Option<Step>, StorageError> {
        let view = self.view;
        let key = self.key;
        let oldest = self.view.head.oldest();
        while let Some(at) = self.at.take() {
            let stored = self.stored.take();
            let record = stored.as_deref().map(Record::decode).transpose().map_err(corrupt_record)?;
            let record = record.map(|(record, _)| record);

            // Find the change that led to this state: the put of the record, or else the last deletion of the key.
            let (revision, change) = if let Some(record) = record {
                if record.mod_revision <= oldest {
                    return Ok(Some((record.mod_revision, stored)));
                }
                (record.mod_revision, LaterChange::writer_of(view, key, &record)?)
            } else {
                let deletion = LaterChange::last_deletion(view, key, at)?;
                let Some(deletion) = deletion.filter(|deletion| deletion.revision() > oldest) else { break };
                (deletion.revision(), Some(deletion))
            };

            // The record that it replaced is the state one revision earlier.
            self.at = Some(revision - 1);
            if let Some(change) = change {
                self.stored = change.replaced(view, key)?;
            }

            // A key that was put and deleted in one revision never existed at any revision.
            if stored.is_some() || self.stored.is_some() {
                return Ok(Some((revision, stored)));
            }
        }
        Ok(None)
    }
}
