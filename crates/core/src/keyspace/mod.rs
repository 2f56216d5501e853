//! Keyspace types: keys, key ranges, and range requests and results.
//!
//! These are plain data, so the API servers, consensus and the storage engine can share them without
//! depending on each other.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::codec::{DecodeError, Encode, Reader, Writer as _};
use crate::command::json_bytes;
use crate::memory_budget::ResponseReservation;

mod set;

pub use set::KeySet;

/// Groups the keys of a listing by their common prefixes, as the delimiter of S3's `ListObjectsV2` does.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Separator {
    /// The bytes that end a common prefix. Not empty.
    pub bytes: Bytes,
    /// Length of the listed prefix, within which separators are ignored.
    pub offset: usize,
}

impl Separator {
    /// Returns `key` up to and including its first separator after the offset, if it has one.
    pub fn common_prefix<'a>(&self, key: &'a [u8]) -> Option<&'a [u8]> {
        let at = memchr::memmem::find(key.get(self.offset..)?, &self.bytes)?;
        key.get(..self.offset + at + self.bytes.len())
    }
}

/// A key's value and its MVCC metadata.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The value, possibly empty.
    #[serde(with = "json_bytes")]
    pub value: Bytes,
    /// The revision that created the key, after its last deletion if any.
    pub create_revision: i64,
    /// The revision that last modified the key.
    pub mod_revision: i64,
    /// The number of puts since the key was created; starts at 1.
    pub version: i64,
    /// The id of the attached lease, or 0 for none.
    pub lease: i64,
}

/// A key and its record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyValue {
    /// The key.
    #[serde(with = "json_bytes")]
    pub key: Bytes,
    /// The record. Its value is empty in a keys-only read.
    pub record: Record,
}

impl Encode for KeyValue {
    #[inline]
    fn encode_to(&self, out: &mut Vec<u8>) {
        let Record { value, create_revision, mod_revision, version, lease } = &self.record;
        out.field(&self.key)
            .field(create_revision)
            .field(mod_revision)
            .field(version)
            .field(lease)
            .field(value);
    }
}

impl KeyValue {
    /// Decodes the output of [`Encode::encode_to`].
    ///
    /// # Errors
    /// [`DecodeError`] if the input is truncated.
    #[inline]
    pub fn decode_from(r: &mut Reader) -> Result<Self, DecodeError> {
        let key = r.bytes("key")?;
        let create_revision = r.i64("create revision")?;
        let mod_revision = r.i64("mod revision")?;
        let version = r.i64("version")?;
        let lease = r.i64("lease")?;
        let value = r.bytes("value")?;
        Ok(Self { key, record: Record { value, create_revision, mod_revision, version, lease } })
    }
}

/// A contiguous range of keys.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KeyRange {
    /// One key.
    One(#[serde(with = "json_bytes")] Bytes),
    /// All keys greater than or equal to this one.
    From(#[serde(with = "json_bytes")] Bytes),
    /// The half-open range `[start, end)`. Empty unless `end` is greater than `start`.
    Between {
        /// The inclusive start.
        #[serde(with = "json_bytes")]
        start: Bytes,
        /// The exclusive end.
        #[serde(with = "json_bytes")]
        end: Bytes,
    },
}

impl fmt::Display for KeyRange {
    /// Describes the range for a message, such as `prefix "config/"`. Long keys are truncated.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const MAX_BYTES: usize = 128;
        let quoted = |key: &[u8]| {
            let shown = key.get(..MAX_BYTES).unwrap_or(key);
            let more = if key.len() > MAX_BYTES { "…" } else { "" };
            match str::from_utf8(shown) {
                Ok(text) => format!("{text:?}{more}"),
                Err(_) => format!("\"{}\"{more}", shown.escape_ascii()),
            }
        };

        match self {
            Self::One(key) => write!(f, "key {}", quoted(key)),
            // No key is empty, so etcd writes the first one as a zero byte.
            Self::From(start) if matches!(**start, [] | [0]) => f.write_str("all keys"),
            Self::From(start) => write!(f, "the keys from {}", quoted(start)),
            Self::Between { start, .. } if *self == Self::prefix(start.clone()) => {
                write!(f, "prefix {}", quoted(start))
            }
            Self::Between { start, end } => {
                write!(f, "the keys from {} to before {}", quoted(start), quoted(end))
            }
        }
    }
}

impl KeyRange {
    /// Returns the range of all keys.
    #[inline]
    pub fn all() -> Self {
        Self::From(Bytes::new())
    }

    /// Converts etcd's `key` and `range_end`: an empty end selects one key, and a single zero byte selects
    /// all keys from `key` on. Permission checks and reads both use this conversion, so they always agree on
    /// the keys.
    #[inline]
    pub fn from_etcd(key: Bytes, range_end: Bytes) -> Self {
        match range_end.as_ref() {
            b"" => Self::One(key),
            b"\0" => Self::From(key),
            _ => Self::Between { start: key, end: range_end },
        }
    }

    /// Returns the range from `start` to the exclusive `end`, which is `None` if it is unbounded.
    pub fn from_bounds(start: Bytes, end: Option<Bytes>) -> Self {
        match end {
            Some(end) => Self::Between { start, end },
            None => Self::From(start),
        }
    }

    /// Returns the range of keys that start with `prefix`.
    pub fn prefix(prefix: impl Into<Bytes>) -> Self {
        let start = prefix.into();
        // The end is the smallest key after the prefix: drop trailing 0xff bytes and increment the last byte.
        let Some(last) = start.iter().rposition(|byte| *byte != u8::MAX) else {
            return Self::From(start);
        };
        let mut end = start.slice(..=last).to_vec();
        if let Some(byte) = end.last_mut() {
            *byte += 1;
        }
        Self::Between { start, end: end.into() }
    }

    /// Returns the inclusive start of the range.
    #[inline]
    pub fn start(&self) -> &Bytes {
        match self {
            Self::One(key) | Self::From(key) | Self::Between { start: key, .. } => key,
        }
    }

    /// Returns the exclusive end of the range, or `None` if it is unbounded.
    #[inline]
    pub fn end(&self) -> Option<Bytes> {
        match self {
            Self::One(key) => Some(successor(key)),
            Self::From(_) => None,
            Self::Between { end, .. } => Some(end.clone()),
        }
    }

    /// Returns the rest of the range after `key`, which must be in the range.
    #[must_use]
    #[inline]
    pub fn after(&self, key: &[u8]) -> Self {
        let start = successor(key);
        match self {
            Self::One(_) => Self::Between { start: start.clone(), end: start },
            Self::From(_) => Self::From(start),
            Self::Between { start: _, end } => Self::Between { start, end: end.clone() },
        }
    }

    /// Returns whether `key` is in the range.
    #[inline]
    pub fn contains(&self, key: &[u8]) -> bool {
        match self {
            Self::One(only) => only == key,
            Self::From(start) => start.as_ref() <= key,
            Self::Between { start, end } => start.as_ref() <= key && key < end.as_ref(),
        }
    }

    /// Decodes the output of [`Encode::encode_to`].
    ///
    /// # Errors
    /// [`DecodeError`] if the input is truncated or has an unknown tag.
    #[inline]
    pub fn decode_from(r: &mut Reader) -> Result<Self, DecodeError> {
        match r.u8("key range")? {
            1 => Ok(Self::One(r.bytes("key")?)),
            2 => Ok(Self::From(r.bytes("range start")?)),
            3 => Ok(Self::Between { start: r.bytes("range start")?, end: r.bytes("range end")? }),
            tag => Err(DecodeError::UnknownTag { field: "key range", tag }),
        }
    }
}

/// Returns the smallest key greater than `key`.
fn successor(key: &[u8]) -> Bytes {
    [key, b"\0"].concat().into()
}

impl Encode for KeyRange {
    #[inline]
    fn encode_to(&self, out: &mut Vec<u8>) {
        match self {
            Self::One(key) => out.tag(1).field(key),
            Self::From(start) => out.tag(2).field(start),
            Self::Between { start, end } => out.tag(3).field(start).field(end),
        };
    }
}

/// The sort target of a range read. Ties stay in key order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SortBy {
    /// The key.
    Key,
    /// The key's version.
    Version,
    /// The key's create revision.
    CreateRevision,
    /// The key's mod revision.
    ModRevision,
    /// The value.
    Value,
}

/// A sort order other than ascending by key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sort {
    /// The sort target.
    pub by: SortBy,
    /// Whether to sort in descending order.
    pub descending: bool,
    /// Whether to sort only the first `limit + 1` keys instead of the whole range. etcd does this when a
    /// request has a sort target but no sort order.
    pub first_only: bool,
}

impl Sort {
    /// Sorts the whole range in ascending order.
    #[inline]
    pub fn ascending(by: SortBy) -> Self {
        Self { by, descending: false, first_only: false }
    }

    /// Sorts the whole range in descending order.
    #[inline]
    pub fn descending(by: SortBy) -> Self {
        Self { by, descending: true, first_only: false }
    }
}

/// Inclusive revision filters for a range read. Zero disables a filter.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevisionBounds {
    /// Minimum mod revision.
    pub min_mod: i64,
    /// Maximum mod revision.
    pub max_mod: i64,
    /// Minimum create revision.
    pub min_create: i64,
    /// Maximum create revision.
    pub max_create: i64,
}

impl RevisionBounds {
    /// Returns whether any filter is set.
    #[inline]
    pub fn any(&self) -> bool {
        *self != Self::default()
    }

    /// Returns whether a key with these revisions passes the filters.
    #[inline]
    pub fn matches(&self, create_revision: i64, mod_revision: i64) -> bool {
        let below = |bound: i64, revision: i64| bound == 0 || revision <= bound;
        mod_revision >= self.min_mod
            && create_revision >= self.min_create
            && below(self.max_mod, mod_revision)
            && below(self.max_create, create_revision)
    }
}

/// A range read with the semantics of etcd's `Range`: filter by revision, then sort, then apply the limit.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangeRequest {
    /// The keys to read.
    pub keys: KeyRange,
    /// The revision to read at, or `None` for the current one.
    pub at: Option<i64>,
    /// The maximum number of items, or `None` for no limit.
    pub limit: Option<u64>,
    /// The sort order, if not ascending by key.
    pub sort: Option<Sort>,
    /// Whether to omit values.
    pub keys_only: bool,
    /// Whether to return only the number of keys.
    pub count_only: bool,
    /// Filters on the returned items. They do not affect the count.
    pub revisions: RevisionBounds,
}

impl RangeRequest {
    /// Creates a request for all of `keys` at the current revision.
    #[inline]
    pub fn new(keys: KeyRange) -> Self {
        Self {
            keys,
            at: None,
            limit: None,
            sort: None,
            keys_only: false,
            count_only: false,
            revisions: RevisionBounds::default(),
        }
    }
}

/// The result of a [`RangeRequest`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangeResult {
    /// The items, in the requested order.
    pub items: Vec<KeyValue>,
    /// Whether the limit excluded further items.
    pub more: bool,
    /// The number of keys in the range, ignoring the limit and the revision filters.
    pub count: u64,
    /// Whether the response was too large to keep, so that `items` is incomplete.
    pub truncated: bool,
    /// The memory that a standalone read has reserved for this response.
    #[serde(skip)]
    pub counted: ResponseReservation,
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn prefix_end_increments_last_byte() {
        let range = KeyRange::prefix(b"a\xff\xff".as_slice());
        assert_eq!(
            range,
            KeyRange::Between { start: Bytes::from_static(b"a\xff\xff"), end: Bytes::from_static(b"b") }
        );
        assert_eq!(KeyRange::prefix(b"\xff".as_slice()), KeyRange::From(Bytes::from_static(b"\xff")));
        assert_eq!(KeyRange::prefix(Bytes::new()), KeyRange::all());
    }

    proptest! {
        #[test]
        fn prefix_contains_exactly_the_keys_that_start_with_it(
            prefix in proptest::collection::vec(prop_oneof![Just(0_u8), Just(1), Just(0xfe), Just(0xff)], 0..4),
            key in proptest::collection::vec(prop_oneof![Just(0_u8), Just(1), Just(0xfe), Just(0xff)], 0..6),
        ) {
            prop_assert_eq!(KeyRange::prefix(prefix.clone()).contains(&key), key.starts_with(&prefix));
        }

        #[test]
        fn start_and_end_agree_with_contains(
            a in proptest::collection::vec(0_u8..3, 0..3),
            b in proptest::collection::vec(0_u8..3, 0..3),
            key in proptest::collection::vec(0_u8..3, 0..4),
        ) {
            let (a, b) = (Bytes::from(a), Bytes::from(b));
            for range in [
                KeyRange::One(a.clone()),
                KeyRange::From(a.clone()),
                KeyRange::Between { start: a.clone(), end: b.clone() },
            ] {
                let within = range.start().as_ref() <= key.as_slice()
                    && range.end().is_none_or(|end| key.as_slice() < end.as_ref());
                prop_assert_eq!(range.contains(&key), within);
            }
        }
    }

    #[test]
    fn key_range_is_described_on_one_short_line() {
        for (keys, text) in [
            (KeyRange::One("ä\n".into()), r#"key "ä\n""#.to_owned()),
            (KeyRange::prefix("a/"), r#"prefix "a/""#.to_owned()),
            (KeyRange::From(b"\0".as_slice().into()), "all keys".to_owned()),
            (KeyRange::From(b"\xff".as_slice().into()), r#"the keys from "\xff""#.to_owned()),
            (KeyRange::from_etcd("a".into(), "c".into()), r#"the keys from "a" to before "c""#.to_owned()),
            (KeyRange::One("k".repeat(999).into()), format!("key \"{}\"…", "k".repeat(128))),
        ] {
            assert_eq!(keys.to_string(), text);
        }
    }
}
