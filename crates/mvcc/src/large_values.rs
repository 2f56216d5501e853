//! Key-value separation: large values are stored apart from their records and loaded on demand.
//!
//! A large value is written once, under the revision that set it. It is not moved when its key is
//! overwritten, because the replacing change references it, and it is deleted when that change is compacted.
//! A reader that reads a record and then its value may therefore find the value gone if both happened in
//! between. A reader that uses a [`View`](crate::view::View) cannot.
//!
//! Separating large values means that RocksDB compactions do not rewrite them, and that counts, keys-only
//! reads and revision compares do not read them. Small values stay inline, so that a page of them takes a
//! single scan.

use bytes::Bytes;
use kvorum_core::codec::DecodeError;
use kvorum_core::error::StorageError;

use crate::Record;
use crate::engine::{Cursor, Pinned, Scan};
use crate::prefetch::Upcoming;
use crate::schema::{self, RecordCodec as _, StoredValue, VALUES, corrupt_record};

/// Read access to the column families, either live or through a view.
pub(super) trait Entries {
    /// Returns the value of `key` in the column family `family`.
    fn entry(&self, family: &'static str, key: &[u8]) -> Result<Option<Pinned<'_>>, StorageError>;

    /// Returns the values of `keys`, which must be in ascending order.
    fn sorted_entries(
        &self,
        family: &'static str,
        keys: &[&[u8]],
    ) -> Result<Vec<Option<Pinned<'_>>>, StorageError> {
        keys.iter().map(|key| self.entry(family, key)).collect()
    }

    /// Opens a cursor over the column family `family`.
    fn cursor(&self, family: &'static str, scan: Scan) -> Cursor<'_>;
}

/// Returns a record's value. `header` supplies the revision that set it.
///
/// # Errors
/// [`StorageError::Corrupt`] if the value is missing or has the wrong length, or another [`StorageError`] if
/// the storage fails.
pub(super) fn read_value(
    entries: &(impl Entries + ?Sized),
    key: &[u8],
    header: &Record,
    stored: StoredValue<'_>,
) -> Result<Bytes, StorageError> {
    let length = match stored {
        StoredValue::Inline(value) => return Ok(Bytes::copy_from_slice(value)),
        StoredValue::Separate(length) => length,
    };
    let value = entries.entry(VALUES, &schema::value_key(header.mod_revision, key))?;
    let have = value.as_ref().map_or(0, |value| value.len());
    let complete = value.filter(|value| value.len() == length).ok_or(StorageError::Corrupt {
        what: "a separately stored value",
        source: DecodeError::Truncated { field: "value", need: length, have },
    })?;
    Ok(Bytes::copy_from_slice(&complete))
}

/// Returns the lookup for the value of `key`, if its encoded record `stored` is valid and has a separate value.
pub(super) fn upcoming_value(key: &[u8], stored: &[u8]) -> Option<Upcoming> {
    /// The block that locates a value.
    const BLOCK_BYTES: usize = 4 << 10;
    let Ok((header, StoredValue::Separate(length))) = Record::decode(stored) else { return None };
    let bytes = BLOCK_BYTES + key.len() + length;
    Some(Upcoming { key: schema::value_key(header.mod_revision, key).into(), bytes })
}

/// A record whose separately stored value is loaded on demand.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct LazyRecord {
    /// The record. Its value is empty if it has not been loaded.
    record: Record,
    /// The length of the value, if it has not been loaded.
    unread: Option<usize>,
    /// The encoded author; empty if it is unknown.
    author: Bytes,
}

impl LazyRecord {
    /// Wraps a complete `record`.
    pub(super) fn loaded(record: Record, author: Bytes) -> Self {
        Self { record, unread: None, author }
    }

    pub(super) fn decode(stored: &[u8]) -> Result<Self, StorageError> {
        let (record, value) = Record::decode(stored).map_err(corrupt_record)?;
        Ok(Self::new(record, value, schema::record_author(stored)))
    }

    /// Combines a `header` without a value, the stored `value` and the encoded `author`.
    pub(super) fn new(header: Record, value: StoredValue<'_>, author: &[u8]) -> Self {
        let author = Bytes::copy_from_slice(author);
        match value {
            StoredValue::Inline(value) => {
                Self::loaded(Record { value: Bytes::copy_from_slice(value), ..header }, author)
            }
            StoredValue::Separate(length) => Self { record: header, unread: Some(length), author },
        }
    }

    /// Returns the record's metadata. Its value may be missing.
    pub(super) fn header(&self) -> &Record {
        &self.record
    }

    /// Returns the value, or its length if it has not been loaded.
    pub(super) fn value(&self) -> StoredValue<'_> {
        self.unread.map_or(StoredValue::Inline(&self.record.value), StoredValue::Separate)
    }

    /// Returns the encoded author.
    pub(super) fn author(&self) -> &[u8] {
        &self.author
    }

    /// Appends the on-disk encoding.
    pub(super) fn encode_to(&self, out: &mut Vec<u8>) {
        self.record.encode_to(self.value().len(), &self.author, out);
    }

    /// Returns the complete record of `key`, loading the value if necessary.
    ///
    /// # Errors
    /// As for [`read_value`].
    pub(super) fn load(&self, entries: &(impl Entries + ?Sized), key: &[u8]) -> Result<Record, StorageError> {
        if self.unread.is_none() {
            return Ok(self.record.clone());
        }
        Ok(Record { value: read_value(entries, key, &self.record, self.value())?, ..self.record })
    }
}

/// Returns a copy whose value has its own allocation, so that it does not pin the message or log entry that
/// it came in.
pub(super) fn deep_copy(record: &Record) -> Record {
    Record { value: Bytes::copy_from_slice(&record.value), ..*record }
}

/// Decodes the record of `key` and loads its value.
///
/// # Errors
/// As for [`read_value`], and [`StorageError::Corrupt`] if the bytes are not a valid record.
pub(super) fn read_record(
    entries: &(impl Entries + ?Sized),
    key: &[u8],
    stored: &[u8],
) -> Result<Record, StorageError> {
    let (header, value) = Record::decode(stored).map_err(corrupt_record)?;
    Ok(Record { value: read_value(entries, key, &header, value)?, ..header })
}
