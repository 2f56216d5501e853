//! The versions of one key, from the newest one back.
//!
//! Each change holds the record that it has replaced, so the way from a version to the one before it is
//! a few lookups, however much has happened to other keys meanwhile. From a time without the key its last
//! deletion leads on, which is always noted (see [`crate::history`]). The way ends at the version that was
//! there at the oldest revision that can be read.

use bytes::Bytes;
use kvorum_core::error::StorageError;

use crate::history::{Later, stored_at};
use crate::large_values::read_record;
use crate::schema;
use crate::schema::RecordCodec as _;
use crate::view::{View, corrupt_record};
use crate::{Meter, ReadError, Record, Store};

/// The versions of a key to read, and how much of them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VersionsQuery {
    /// The key.
    pub key: Bytes,
    /// Only versions of earlier revisions than this one.
    pub before: Option<i64>,
    /// At most so many.
    pub limit: usize,
    /// At most so many bytes of values, but at least one version, so that whoever pages always gets on.
    pub max_bytes: usize,
    /// Leave the values out.
    pub without_values: bool,
}

/// The state in which a revision has left a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyVersion {
    /// The revision.
    pub revision: i64,
    /// The key's record since; `None` after a deletion.
    pub record: Option<Record>,
}

/// Versions of a key, the newest first.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Versions {
    /// The store's revision at the time of the read.
    pub revision: i64,
    /// The revision below which nothing can be read; zero if nothing was compacted.
    pub compacted: i64,
    /// The versions.
    pub items: Vec<KeyVersion>,
    /// True if there are earlier ones that can be read.
    pub more: bool,
}

impl Store {
    /// Reads versions of a key. A key that was never there has none, as far as is known.
    ///
    /// # Errors
    /// `Stopped` by the `meter`, and when the storage fails.
    pub fn versions(&self, query: &VersionsQuery, meter: &Meter<'_>) -> Result<Versions, ReadError> {
        let view = View::new(&self.shared)?;
        let mut found = Versions {
            revision: view.head.revision,
            compacted: view.head.compacted,
            items: Vec::new(),
            more: false,
        };
        let before = query.before.unwrap_or(i64::MAX);
        let mut way = Way::back(&view, &query.key, before.saturating_sub(1))?;
        let mut room = query.max_bytes;
        while let Some((revision, stored)) = way.next()? {
            let bytes = stored.as_deref().map_or(0, schema::whole_bytes);
            meter.count(query.key.len() + bytes)?;
            // The version that was there at the oldest revision may be one that was told before.
            if revision >= before {
                continue;
            }
            let bytes = if query.without_values { 0 } else { bytes };
            if found.items.len() >= query.limit || (bytes > room && !found.items.is_empty()) {
                found.more = true;
                break;
            }
            room = room.saturating_sub(bytes);
            let record = match stored {
                Some(stored) if query.without_values => {
                    let (record, _) = Record::decode(&stored).map_err(corrupt_record)?;
                    Some(record)
                }
                Some(stored) => Some(read_record(&view, &query.key, &stored)?),
                None => None,
            };
            found.items.push(KeyVersion { revision, record });
        }
        Ok(found)
    }
}

/// The way back through the versions of a key.
struct Way<'a, 'v> {
    view: &'a View<'v>,
    key: &'a [u8],
    /// The revision of the next state to look at, which is `stored`; none once the way has ended.
    at: Option<i64>,
    stored: Option<Vec<u8>>,
}

/// A version's revision, and its stored record; none for a deletion.
type Step = (i64, Option<Vec<u8>>);

impl<'a, 'v> Way<'a, 'v> {
    /// Begins with the version that was there at revision `at`, or at the nearest one that can be read.
    fn back(view: &'a View<'v>, key: &'a [u8], at: i64) -> Result<Self, StorageError> {
        let at = at.clamp(view.head.oldest(), view.head.revision);
        Ok(Self { view, key, at: Some(at), stored: stored_at(view, key, at)? })
    }

    /// The next version.
    fn next(&mut self) -> Result<Option<Step>, StorageError> {
        let (view, key, oldest) = (self.view, self.key, self.view.head.oldest());
        while let Some(at) = self.at.take() {
            let stored = self.stored.take();
            let record = stored.as_deref().map(Record::decode).transpose().map_err(corrupt_record)?;
            let record = record.map(|(record, _)| record);
            let (revision, change) = if let Some(record) = record {
                if record.mod_revision <= oldest {
                    return Ok(Some((record.mod_revision, stored)));
                }
                (record.mod_revision, Later::behind(view, key, &record)?)
            } else {
                let deletion = Later::last_deletion(view, key, at)?;
                let Some(deletion) = deletion.filter(|deletion| deletion.revision() > oldest) else { break };
                (deletion.revision(), Some(deletion))
            };
            self.at = Some(revision - 1);
            if let Some(change) = change {
                self.stored = change.replaced(view, key)?;
            }
            // A key that one revision has set and deleted was there at none.
            if stored.is_some() || self.stored.is_some() {
                return Ok(Some((revision, stored)));
            }
        }
        Ok(None)
    }
}
