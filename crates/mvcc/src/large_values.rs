//! Values that lie apart from their records, and how a record gets its own.
//!
//! A value is written once, under the revision that set it, and is never moved when its key is
//! overwritten: the change that replaced it names it too. It goes with the compaction of the change that replaced
//! it. So who reads a record and then its value may find it gone, if both happened in between; who
//! reads a [`View`] does not.
//!
//! Only large values lie apart, so that merging keys moves none, and counts, lists of keys and compares of
//! revisions read none. Small ones stay in their records, so that a page of them is one scan.

use bytes::Bytes;
use kvorum_core::codec::DecodeError;
use kvorum_core::error::StorageError;

use crate::Record;
use crate::engine::{Cursor, Pinned, Scan};
use crate::schema::{self, RecordCodec as _, StoredValue, VALUES};
use crate::store::Shared;
use crate::view::{View, corrupt_record};

/// The stored entries, as they are or as they were at one moment.
pub(super) trait Entries {
    /// The value of `key` in the family of this name.
    fn entry(&self, family: &'static str, key: &[u8]) -> Result<Option<Pinned<'_>>, StorageError>;

    /// A cursor over the family of this name.
    fn cursor(&self, family: &'static str, scan: Scan) -> Cursor<'_>;
}

impl Entries for Shared {
    fn entry(&self, family: &'static str, key: &[u8]) -> Result<Option<Pinned<'_>>, StorageError> {
        self.db.get(self.family(family), key)
    }

    fn cursor(&self, family: &'static str, scan: Scan) -> Cursor<'_> {
        self.db.cursor(self.family(family), scan)
    }
}

impl Entries for View<'_> {
    fn entry(&self, family: &'static str, key: &[u8]) -> Result<Option<Pinned<'_>>, StorageError> {
        self.db.get(self.shared.family(family), key)
    }

    fn cursor(&self, family: &'static str, scan: Scan) -> Cursor<'_> {
        self.db.cursor(self.shared.family(family), scan)
    }
}

/// The value of a record, which has the revision that set it.
///
/// # Errors
/// When the storage fails, and when the value is gone.
pub(super) fn read_value(
    entries: &(impl Entries + ?Sized),
    key: &[u8],
    header: &Record,
    stored: StoredValue<'_>,
) -> Result<Bytes, StorageError> {
    let length = match stored {
        StoredValue::Here(value) => return Ok(Bytes::copy_from_slice(value)),
        StoredValue::Apart(length) => length,
    };
    let value = entries.entry(VALUES, &schema::value_key(header.mod_revision, key))?;
    let have = value.as_ref().map_or(0, |value| value.len());
    let whole = value.filter(|value| value.len() == length).ok_or(StorageError::Corrupt {
        what: "a value that lies apart",
        source: DecodeError::Truncated { field: "value", need: length, have },
    })?;
    Ok(Bytes::copy_from_slice(&whole))
}

/// A record whose value is read only once it is asked for, if it lies apart.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct LazyRecord {
    /// Without its value as long as that is unread.
    record: Record,
    /// The length of a value that was not read.
    unread: Option<usize>,
}

impl From<Record> for LazyRecord {
    fn from(record: Record) -> Self {
        Self { record, unread: None }
    }
}

impl LazyRecord {
    pub(super) fn decode(stored: &[u8]) -> Result<Self, StorageError> {
        let (record, value) = Record::decode(stored).map_err(corrupt_record)?;
        Ok(match value {
            StoredValue::Here(value) => Record { value: Bytes::copy_from_slice(value), ..record }.into(),
            StoredValue::Apart(length) => Self { record, unread: Some(length) },
        })
    }

    /// All of the record but its value, which may be missing.
    pub(super) fn head(&self) -> &Record {
        &self.record
    }

    /// The value, or how long it is.
    pub(super) fn value(&self) -> StoredValue<'_> {
        self.unread.map_or(StoredValue::Here(&self.record.value), StoredValue::Apart)
    }

    /// Appends the stored form.
    pub(super) fn encode_to(&self, out: &mut Vec<u8>) {
        self.record.encode_to(self.value().len(), out);
    }

    /// The whole record, which is that of `key`.
    ///
    /// # Errors
    /// As [`read_value`].
    pub(super) fn load(&self, entries: &(impl Entries + ?Sized), key: &[u8]) -> Result<Record, StorageError> {
        if self.unread.is_none() {
            return Ok(self.record.clone());
        }
        Ok(Record { value: read_value(entries, key, &self.record, self.value())?, ..self.record })
    }
}

/// A copy whose value has memory of its own. As it comes, it is a part of a message or of a log
/// entry, and would keep all of that.
pub(super) fn alone(record: &Record) -> Record {
    Record { value: Bytes::copy_from_slice(&record.value), ..*record }
}

/// The whole record of `key` that is stored as these bytes.
///
/// # Errors
/// As [`read_value`], and for bytes that are no record.
pub(super) fn read_record(
    entries: &(impl Entries + ?Sized),
    key: &[u8],
    stored: &[u8],
) -> Result<Record, StorageError> {
    let (header, value) = Record::decode(stored).map_err(corrupt_record)?;
    Ok(Record { value: read_value(entries, key, &header, value)?, ..header })
}
