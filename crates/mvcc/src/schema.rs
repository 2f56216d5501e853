//! The on-disk encoding of the MVCC store, documented in `docs/design/storage-format.md`. Changing it without
//! a new format version breaks existing data.

use bytes::{BufMut, Bytes};
use kvorum_core::codec::DecodeError;
use kvorum_core::command::{Alarm, AlarmKind};
use kvorum_core::error::StorageError;
use twox_hash::XxHash3_64;

use crate::alarm::Alarms;
use crate::engine::{ColumnFamilySpec, Scan, Workload};
use crate::{Author, Change, Event, Lease, LeaseMark, ReadError, Record};

/// The format version of the state directory.
pub const FORMAT_VERSION: u32 = 1;
/// The revision of an empty store, and the oldest that can ever be read.
pub const OLDEST_REVISION: i64 = 1;
/// The state hash of an empty store.
pub(super) const EMPTY_HASH: u64 = 0;

/// Key → latest record.
pub(super) const CURRENT: &str = "current";
/// Escaped key, revision → the sub revision of the key's change. Holds only [some changes](super::history).
pub(super) const HISTORY: &str = "history";
/// Revision → the change and the record that it replaced.
pub(super) const CHANGES: &str = "changes";
/// Revision, key → a large value, stored separately from its record.
pub(super) const VALUES: &str = "values";
/// The caller's idempotency table, opaque to the store.
pub(super) const IDEMPOTENCY: &str = "dedup";
/// Lease id → TTL and expiry.
pub(super) const LEASES: &str = "leases";
/// Lease id, key → nothing.
pub(super) const LEASE_KEYS: &str = "lease_keys";
/// Metadata keys.
pub(super) const META: &str = "meta";

pub(super) const FAMILIES: [ColumnFamilySpec; 8] = [
    ColumnFamilySpec { name: CURRENT, workload: Workload::HotLookup },
    ColumnFamilySpec { name: HISTORY, workload: Workload::Scan },
    ColumnFamilySpec { name: CHANGES, workload: Workload::Queue },
    ColumnFamilySpec { name: VALUES, workload: Workload::Values },
    ColumnFamilySpec { name: IDEMPOTENCY, workload: Workload::Lookup },
    ColumnFamilySpec { name: LEASES, workload: Workload::Lookup },
    ColumnFamilySpec { name: LEASE_KEYS, workload: Workload::Scan },
    ColumnFamilySpec { name: META, workload: Workload::Metadata },
];

/// Metadata key of the format version.
pub(super) const FORMAT_KEY: &[u8] = b"format";
/// Metadata key of the [`Head`].
pub(super) const HEAD_KEY: &[u8] = b"head";
/// Metadata key of the lease clock.
pub(super) const LEASE_CLOCK_KEY: &[u8] = b"lease_clock";
/// Metadata key of the extra grace period of leases.
pub(super) const EXTRA_GRACE_KEY: &[u8] = b"extra_grace";
/// Metadata key of the [copied bytes](crate::Store::copied_bytes); initially absent.
pub(super) const COPIED_BYTES_KEY: &[u8] = b"copied_bytes";
/// Metadata key of the [size of the current large values](crate::live_values); absent while it is zero.
pub(super) const LIVE_VALUE_BYTES_KEY: &[u8] = b"live_value_bytes";
/// Metadata key of the one-byte feature level; initially absent.
pub(super) const FEATURE_LEVEL_KEY: &[u8] = b"feature_level";
/// Metadata key of the active alarms.
pub(super) const ALARMS_KEY: &[u8] = b"alarms";
/// Metadata key, with an empty value, that is present while changes above the head may be [staged](super::staging).
pub(super) const STAGED_KEY: &[u8] = b"staged";
/// Prefix of the quotas' metadata keys, followed by the quota's own prefix.
pub(super) const QUOTA_KEY_PREFIX: &[u8] = b"quota/";
/// Prefix of the metadata keys of the caller's tokens, followed by the token.
pub(super) const TOKEN_KEY_PREFIX: &[u8] = b"token/";

/// Returns the metadata key of the caller's blob `name`. The prefix keeps these apart from the store's own
/// keys.
pub(super) fn blob_key(name: &str) -> Vec<u8> {
    [b"blob/", name.as_bytes()].concat()
}

/// Returns the metadata key of the caller's `token`.
pub(super) fn token_key(token: &[u8]) -> Vec<u8> {
    [TOKEN_KEY_PREFIX, token].concat()
}

/// The store's current position, updated by every batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Head {
    /// The last main revision.
    pub(super) revision: i64,
    /// The state hash at that revision.
    pub(super) hash: u64,
    /// The compacted revision, below which reads fail. Zero until the first compaction.
    pub(super) compacted: i64,
}

const HEAD_BYTES: usize = 24;

impl Head {
    pub(super) const EMPTY: Self = Self { revision: OLDEST_REVISION, hash: EMPTY_HASH, compacted: 0 };

    /// Returns the oldest readable revision.
    pub(super) fn oldest(&self) -> i64 {
        self.compacted.max(OLDEST_REVISION)
    }

    /// Returns a scan of the changes after `revision` that bypasses the block cache. It ends before any that are
    /// [staged](super::staging).
    pub(super) fn changes_after(&self, revision: i64) -> Scan {
        let [start, end] =
            [revision, self.revision].map(|revision| Some(change_key(revision + 1, 0).to_vec()));
        Scan { start, end, bypass_cache: true, max_skipped: None }
    }

    pub(super) fn encode(&self) -> [u8; HEAD_BYTES] {
        let mut out = [0; HEAD_BYTES];
        let mut rest = out.as_mut_slice();
        rest.put_i64_le(self.revision);
        rest.put_u64_le(self.hash);
        rest.put_i64_le(self.compacted);
        out
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut fields = Fields(bytes);
        let head = Self {
            revision: i64::from_le_bytes(fields.array("revision")?),
            hash: u64::from_le_bytes(fields.array("state hash")?),
            compacted: i64::from_le_bytes(fields.array("compacted revision")?),
        };
        fields.finish()?;
        Ok(head)
    }
}

/// Values of at least this length are stored separately from their records. Keys-only reads then skip them,
/// and a change references the replaced value instead of copying it.
pub(super) const LARGE_VALUE_BYTES: usize = 1 << 10;

/// Version byte of a record followed by its value.
const INLINE_VERSION: u8 = 1;
/// Version byte of a record followed by the length of its separately stored value.
const SEPARATE_VERSION: u8 = 2;
/// Size of a record's fixed header.
pub(super) const RECORD_HEADER_BYTES: usize = 33;

/// Flag in the first byte of a record or a change: an encoded author follows its fixed fields.
const AUTHORED: u8 = 0x20;
/// The kind of author that is followed by a name.
const USER: u8 = 1;

fn author_flag(author: &[u8]) -> u8 {
    if author.is_empty() { 0 } else { AUTHORED }
}

/// Appends the encoding of `author`, which is empty if that is unknown.
pub(super) fn encode_author(out: &mut Vec<u8>, author: Option<Author<&str>>) {
    match author {
        None => {}
        Some(Author::User(name)) => {
            out.push(USER);
            kvorum_core::codec::put_bytes(out, name.as_bytes());
        }
        Some(Author::Operator) => out.push(2),
        Some(Author::LeaseExpiry) => out.push(3),
    }
}

/// Decodes the output of [`encode_author`].
pub(super) fn decode_author(encoded: &[u8]) -> Result<Option<Author>, DecodeError> {
    Ok(match *encoded {
        [] => None,
        [USER, ref rest @ ..] => {
            Some(Author::User(String::from_utf8_lossy(Fields(rest).bytes("author")?).into_owned()))
        }
        [2, ..] => Some(Author::Operator),
        [3, ..] => Some(Author::LeaseExpiry),
        [tag, ..] => return Err(DecodeError::UnknownTag { field: "author kind", tag }),
    })
}

/// Returns the encoded author of an encoded record. It is empty if there is none, or the record is malformed.
pub(super) fn record_author(stored: &[u8]) -> &[u8] {
    let Some(([version, ..], rest)) = stored.split_first_chunk::<RECORD_HEADER_BYTES>() else { return &[] };
    Fields(rest).author(*version).unwrap_or_default()
}

/// The value of a stored record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StoredValue<'a> {
    /// The value is stored in the record.
    Inline(&'a [u8]),
    /// The value is stored separately, and has this length.
    Separate(usize),
}

impl StoredValue<'_> {
    pub(super) fn len(&self) -> usize {
        match self {
            Self::Inline(value) => value.len(),
            Self::Separate(length) => *length,
        }
    }
}

/// The stored form of a [`Record`].
pub(super) trait RecordCodec: Sized {
    /// Appends the fixed header and the encoded `author`.
    fn encode_header(&self, version: u8, author: &[u8], out: &mut Vec<u8>);

    /// Appends the header and the value. The state hash covers this encoding without an author, wherever the
    /// value is stored.
    fn encode_inline(&self, author: &[u8], out: &mut Vec<u8>);

    /// Appends the on-disk encoding, given the `length` of the value.
    fn encode_to(&self, length: usize, author: &[u8], out: &mut Vec<u8>);

    /// Decodes the output of [`Self::encode_to`] into a record with an empty value, and the stored value.
    fn decode(bytes: &[u8]) -> Result<(Self, StoredValue<'_>), DecodeError>;
}

impl RecordCodec for Record {
    fn encode_header(&self, version: u8, author: &[u8], out: &mut Vec<u8>) {
        out.push(version | author_flag(author));
        out.put_i64_le(self.create_revision);
        out.put_i64_le(self.mod_revision);
        out.put_i64_le(self.version);
        out.put_i64_le(self.lease);
        out.extend_from_slice(author);
    }

    fn encode_inline(&self, author: &[u8], out: &mut Vec<u8>) {
        out.reserve(RECORD_HEADER_BYTES + author.len() + self.value.len());
        self.encode_header(INLINE_VERSION, author, out);
        out.extend_from_slice(&self.value);
    }

    fn encode_to(&self, length: usize, author: &[u8], out: &mut Vec<u8>) {
        if length >= LARGE_VALUE_BYTES {
            self.encode_header(SEPARATE_VERSION, author, out);
            out.put_u64_le(length as u64);
        } else {
            self.encode_inline(author, out);
        }
    }

    fn decode(bytes: &[u8]) -> Result<(Self, StoredValue<'_>), DecodeError> {
        let mut fields = Fields(bytes);
        let [flags] = fields.array("record version")?;
        let version = flags & !AUTHORED;
        if ![INLINE_VERSION, SEPARATE_VERSION].contains(&version) {
            return Err(DecodeError::Version { what: "record", found: version, known: SEPARATE_VERSION });
        }
        let header = Self {
            value: Bytes::new(),
            create_revision: i64::from_le_bytes(fields.array("create revision")?),
            mod_revision: i64::from_le_bytes(fields.array("mod revision")?),
            version: i64::from_le_bytes(fields.array("version")?),
            lease: i64::from_le_bytes(fields.array("lease")?),
        };
        fields.author(flags)?;
        if version == INLINE_VERSION {
            return Ok((header, StoredValue::Inline(fields.0)));
        }
        let length = u64::from_le_bytes(fields.array("value length")?);
        fields.finish()?;
        Ok((header, StoredValue::Separate(usize::try_from(length).unwrap_or(usize::MAX))))
    }
}

/// Returns the size of an encoded record including its value, wherever that is stored.
pub(super) fn size_with_value(stored: &[u8]) -> usize {
    match Record::decode(stored) {
        Ok((_, value)) => RECORD_HEADER_BYTES + value.len(),
        // The decode error is reported when the record is read.
        Err(_) => stored.len(),
    }
}

/// Returns the key of the large value written to `key` at `revision`. The revision is big-endian, so values
/// are written in key order.
pub(super) fn value_key(revision: i64, key: &[u8]) -> Vec<u8> {
    [revision.to_be_bytes().as_slice(), key].concat()
}

/// Returns the client's key within a [`value_key`].
pub(super) fn key_of_value(value_key: &[u8]) -> &[u8] {
    debug_assert!(size_of::<i64>() <= value_key.len());
    value_key.get(size_of::<i64>()..).unwrap_or_default()
}

/// The kind of a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangeKind {
    /// The key was set.
    Put,
    /// The key was deleted.
    Delete,
}

impl ChangeKind {
    pub(super) fn tag(self) -> u8 {
        match self {
            Self::Put => 1,
            Self::Delete => 2,
        }
    }

    fn from_tag(tag: u8) -> Result<Self, DecodeError> {
        match tag {
            1 => Ok(Self::Put),
            2 => Ok(Self::Delete),
            tag => Err(DecodeError::UnknownTag { field: "change kind", tag }),
        }
    }
}

/// Returns the state hash that follows `hash` after the change at `(main, sub)`, which sets `key` to `record`
/// or deletes it. `scratch` is a reusable buffer.
pub(super) fn next_hash(
    scratch: &mut Vec<u8>,
    hash: u64,
    (main, sub): (i64, u32),
    key: &[u8],
    record: Option<&Record>,
) -> u64 {
    let kind = if record.is_some() { ChangeKind::Put } else { ChangeKind::Delete };
    scratch.clear();
    scratch.put_u64_le(hash);
    scratch.put_i64_le(main);
    scratch.put_u32_le(sub);
    scratch.push(kind.tag());
    kvorum_core::codec::put_bytes(scratch, key);
    if let Some(record) = record {
        record.encode_inline(&[], scratch);
    }
    XxHash3_64::oneshot(scratch)
}

/// Returns the key of a change. It is big-endian, so byte order is revision order.
pub(super) fn change_key(main: i64, sub: u32) -> [u8; 12] {
    let mut out = [0; 12];
    let mut rest = out.as_mut_slice();
    rest.put_i64(main);
    rest.put_u32(sub);
    out
}

/// Flag in a change's first byte: the replaced record follows the key.
const REPLACED: u8 = 0x10;

/// A decoded entry of the change log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct StoredChange<'a> {
    pub(super) kind: ChangeKind,
    /// The state hash after this change.
    pub(super) hash: u64,
    /// The encoded author of the revision; empty unless it is known and this is its first change.
    pub(super) author: &'a [u8],
    pub(super) key: &'a [u8],
    /// The key's previous encoded record; `None` if it was absent.
    pub(super) replaced: Option<&'a [u8]>,
}

impl<'a> StoredChange<'a> {
    /// Appends the on-disk encoding. `replaced` appends the encoding of the previous record.
    pub(super) fn encode(
        out: &mut Vec<u8>,
        kind: ChangeKind,
        hash: u64,
        author: &[u8],
        key: &[u8],
        replaced: Option<impl FnOnce(&mut Vec<u8>)>,
    ) {
        out.push(kind.tag() | replaced.as_ref().map_or(0, |_| REPLACED) | author_flag(author));
        out.put_u64_le(hash);
        out.extend_from_slice(author);
        match replaced {
            None => out.extend_from_slice(key),
            Some(append) => {
                kvorum_core::codec::put_bytes(out, key);
                append(out);
            }
        }
    }

    /// Returns the approximate memory of its event, without a new value.
    pub(super) fn event_bytes(&self) -> usize {
        size_of::<Event>() + self.key.len() + self.replaced.map_or(0, size_with_value)
    }

    pub(super) fn decode(value: &'a [u8]) -> Result<Self, DecodeError> {
        let mut fields = Fields(value);
        let [tag] = fields.array("change kind")?;
        let kind = ChangeKind::from_tag(tag & !(REPLACED | AUTHORED))?;
        let hash = u64::from_le_bytes(fields.array("state hash")?);
        let author = fields.author(tag)?;
        let (key, replaced) =
            if tag & REPLACED == 0 { (fields.0, None) } else { (fields.bytes("key")?, Some(fields.0)) };
        Ok(Self { kind, hash, author, key, replaced })
    }
}

impl Change {
    pub(super) fn decode(key: &[u8], value: &[u8]) -> Result<Self, DecodeError> {
        Self::from_stored(key, &StoredChange::decode(value)?)
    }

    /// Builds a change from its `key` in the change log and its decoded entry.
    pub(super) fn from_stored(key: &[u8], stored: &StoredChange<'_>) -> Result<Self, DecodeError> {
        let mut position = Fields(key);
        let main = i64::from_be_bytes(position.array("main revision")?);
        let sub = u32::from_be_bytes(position.array("sub revision")?);
        position.finish()?;
        let StoredChange { kind, hash, key, .. } = *stored;
        Ok(Self { main, sub, kind, key: Bytes::copy_from_slice(key), hash })
    }
}

/// Decodes the sub revision from a [`HISTORY`] entry.
pub(super) fn decode_sub(value: &[u8]) -> Result<u32, DecodeError> {
    let mut fields = Fields(value);
    let sub = u32::from_le_bytes(fields.array("sub revision")?);
    fields.finish()?;
    Ok(sub)
}

const ESCAPE: u8 = 0x00;
const ESCAPED_ZERO: u8 = 0xff;
const TERMINATOR: u8 = 0x01;
const PAST_TERMINATOR: u8 = 0x02;

/// Appends an order-preserving encoding of `key`, which stays ordered whatever follows it, even if one key is
/// a prefix of another. Zero bytes are escaped, and the terminator sorts before every continuation.
pub(super) fn escape_key(out: &mut Vec<u8>, key: &[u8]) {
    escape_with_end(out, key, TERMINATOR);
}

/// Appends a key that sorts after all entries of `key` and before those of later keys.
pub(super) fn escape_key_end(out: &mut Vec<u8>, key: &[u8]) {
    escape_with_end(out, key, PAST_TERMINATOR);
}

fn escape_with_end(out: &mut Vec<u8>, key: &[u8], end: u8) {
    out.reserve(key.len() + 2 + size_of::<i64>());
    let mut rest = key;
    while let Some(zero) = rest.iter().position(|byte| *byte == ESCAPE) {
        let (before, after) = rest.split_at(zero);
        out.extend_from_slice(before);
        out.extend_from_slice(&[ESCAPE, ESCAPED_ZERO]);
        debug_assert!(!after.is_empty());
        rest = after.get(1..).unwrap_or_default();
    }
    out.extend_from_slice(rest);
    out.extend_from_slice(&[ESCAPE, end]);
}

/// Appends the history key for the change to `key` at `revision`. It is unique, because a command changes a
/// key at most once.
pub(super) fn history_key(out: &mut Vec<u8>, key: &[u8], revision: i64) {
    escape_key(out, key);
    out.put_i64(revision);
}

/// Splits a history key: overwrites `key` with the unescaped key, and returns the revision.
pub(super) fn split_history_key(stored: &[u8], key: &mut Vec<u8>) -> Result<i64, DecodeError> {
    key.clear();
    let mut rest = stored;
    loop {
        let zero = rest.iter().position(|byte| *byte == ESCAPE).unwrap_or(rest.len());
        let (plain, marked) = rest.split_at(zero);
        key.extend_from_slice(plain);
        match marked {
            [_, ESCAPED_ZERO, after @ ..] => {
                key.push(ESCAPE);
                rest = after;
            }
            [_, TERMINATOR, after @ ..] => {
                let mut fields = Fields(after);
                let revision = i64::from_be_bytes(fields.array("revision")?);
                fields.finish()?;
                return Ok(revision);
            }
            [_, tag, ..] => return Err(DecodeError::UnknownTag { field: "key escape", tag: *tag }),
            [] | [_] => {
                return Err(DecodeError::Truncated { field: "escaped key", need: 2, have: marked.len() });
            }
        }
    }
}

/// Returns the key of a lease. The sign bit is flipped, so byte order is id order.
pub(super) fn lease_key(id: i64) -> [u8; 8] {
    (id.cast_unsigned() ^ (1 << 63)).to_be_bytes()
}

/// Appends the attachment index key for `key` and the lease `id`.
pub(super) fn attachment_key(out: &mut Vec<u8>, id: i64, key: &[u8]) {
    out.extend_from_slice(&lease_key(id));
    out.extend_from_slice(key);
}

/// Length of the lease id that prefixes an attachment index key.
pub(super) const ATTACHMENT_PREFIX_BYTES: usize = 8;

const LEASE_VERSION: u8 = 1;
/// The states of a stored lease.
const LEASE_LIVE: u8 = 0;
const LEASE_ENDING: u8 = 1;
const LEASE_EXTENDED: u8 = 2;
const LEASE_RETIRED: u8 = 3;

impl Lease {
    /// Encodes the lease without its id, which is the key.
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(size_of::<Self>());
        out.put_u8(LEASE_VERSION);
        out.put_i64_le(self.ttl);
        out.put_u64_le(self.expires_at);
        out.put_u8(match (self.ending, self.mark) {
            (true, _) => LEASE_ENDING,
            (false, None) => LEASE_LIVE,
            (false, Some(LeaseMark::Extended)) => LEASE_EXTENDED,
            (false, Some(LeaseMark::Retired)) => LEASE_RETIRED,
        });
        if self.owner != 0 {
            out.put_u64_le(self.owner);
        }
        out
    }

    pub(super) fn decode(key: &[u8], value: &[u8]) -> Result<Self, DecodeError> {
        let mut name = Fields(key);
        let id = (u64::from_be_bytes(name.array("lease id")?) ^ (1 << 63)).cast_signed();
        name.finish()?;
        let mut fields = Fields(value);
        let [found] = fields.array("lease version")?;
        if found != LEASE_VERSION {
            return Err(DecodeError::Version { what: "lease", found, known: LEASE_VERSION });
        }
        let ttl = i64::from_le_bytes(fields.array("time to live")?);
        let expires_at = u64::from_le_bytes(fields.array("expiry time")?);
        let (ending, mark) = match fields.array("lease state")? {
            [LEASE_LIVE] => (false, None),
            [LEASE_ENDING] => (true, None),
            [LEASE_EXTENDED] => (false, Some(LeaseMark::Extended)),
            [LEASE_RETIRED] => (false, Some(LeaseMark::Retired)),
            [tag] => return Err(DecodeError::UnknownTag { field: "lease state", tag }),
        };
        let owner = if fields.0.is_empty() { 0 } else { u64::from_le_bytes(fields.array("owner")?) };
        fields.finish()?;
        Ok(Self { id, ttl, expires_at, ending, mark, owner })
    }
}

/// Decodes the stored lease clock or lease limit.
pub(super) fn decode_u64(value: &[u8]) -> Result<u64, DecodeError> {
    let mut fields = Fields(value);
    let number = u64::from_le_bytes(fields.array("number")?);
    fields.finish()?;
    Ok(number)
}

const ALARMS_VERSION: u8 = 1;

impl Alarms {
    /// Encodes a version byte followed by each alarm's kind and member, in sorted order.
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = vec![ALARMS_VERSION];
        for Alarm { kind, member } in &self.0 {
            out.push(kind.tag());
            out.put_u64_le(*member);
        }
        out
    }

    pub(super) fn decode(value: &[u8]) -> Result<Self, DecodeError> {
        let mut fields = Fields(value);
        let [found] = fields.array("alarms version")?;
        if found != ALARMS_VERSION {
            return Err(DecodeError::Version { what: "list of alarms", found, known: ALARMS_VERSION });
        }
        let mut alarms = Self::default();
        while !fields.0.is_empty() {
            let [kind] = fields.array("alarm kind")?;
            let kind = AlarmKind::from_tag(kind)?;
            alarms.0.insert(Alarm { kind, member: u64::from_le_bytes(fields.array("member")?) });
        }
        Ok(alarms)
    }
}

/// Reads fixed-width fields from the front of borrowed bytes.
struct Fields<'a>(&'a [u8]);

impl<'a> Fields<'a> {
    /// Reads an encoded author if `flags` announce one.
    fn author(&mut self, flags: u8) -> Result<&'a [u8], DecodeError> {
        if flags & AUTHORED == 0 {
            return Ok(&[]);
        }
        let start = self.0;
        if self.array("author kind")? == [USER] {
            self.bytes("author")?;
        }
        Ok(start.split_at(start.len() - self.0.len()).0)
    }

    /// Reads bytes that are preceded by their length.
    fn bytes(&mut self, field: &'static str) -> Result<&'a [u8], DecodeError> {
        let need = u32::from_le_bytes(self.array(field)?) as usize;
        let truncated = DecodeError::Truncated { field, need, have: self.0.len() };
        let bytes;
        (bytes, self.0) = self.0.split_at_checked(need).ok_or(truncated)?;
        Ok(bytes)
    }

    fn array<const N: usize>(&mut self, field: &'static str) -> Result<[u8; N], DecodeError> {
        let have = self.0.len();
        let (array, rest) =
            self.0.split_first_chunk::<N>().ok_or(DecodeError::Truncated { field, need: N, have })?;
        self.0 = rest;
        Ok(*array)
    }

    fn finish(self) -> Result<(), DecodeError> {
        if self.0.is_empty() { Ok(()) } else { Err(DecodeError::Trailing(self.0.len())) }
    }
}

/// Metadata key of the revision gaps; initially absent.
pub(super) const REVISION_GAPS_KEY: &[u8] = b"revision_gaps";
/// The key of those gaps whose recovery has lost nothing, in the same encoding.
pub(super) const LOSSLESS_GAPS_KEY: &[u8] = b"lossless_gaps";

/// Encodes the start and the exclusive end of each gap, little-endian.
pub(super) fn encode_gaps(gaps: &[std::ops::Range<i64>]) -> Vec<u8> {
    gaps.iter().flat_map(|gap| [gap.start, gap.end]).flat_map(i64::to_le_bytes).collect()
}

pub(super) fn decode_gaps(stored: &[u8]) -> Vec<std::ops::Range<i64>> {
    let (gaps, _) = stored.as_chunks().0.as_chunks();
    gaps.iter().map(|[start, end]| i64::from_le_bytes(*start)..i64::from_le_bytes(*end)).collect()
}

pub(super) fn check_retained(head: &Head, at: i64) -> Result<(), ReadError> {
    if at > head.revision {
        return Err(ReadError::FutureRevision { requested: at, current: head.revision });
    }
    let oldest = head.oldest();
    if at < oldest {
        return Err(ReadError::Compacted { requested: at, oldest });
    }
    Ok(())
}

pub(super) fn corrupt_record(source: DecodeError) -> StorageError {
    StorageError::Corrupt { what: "a key's record", source }
}

pub(super) fn corrupt_lease(source: DecodeError) -> StorageError {
    StorageError::Corrupt { what: "a lease", source }
}

pub(super) fn corrupt_change(source: DecodeError) -> StorageError {
    StorageError::Corrupt { what: "a change", source }
}

#[cfg(test)]
mod tests {
    //! Checks that encodings round-trip, preserve order, and match the documented bytes.

    use super::*;
    use kvorum_test_support::check_decoder;
    use proptest::prelude::*;

    /// Generates keys that are rich in escapes, terminators and shared prefixes.
    fn awkward_key() -> impl Strategy<Value = Vec<u8>> {
        proptest::collection::vec(
            prop_oneof![Just(0_u8), Just(1), Just(2), Just(0xfe), Just(0xff), any::<u8>()],
            0..8,
        )
    }

    fn encoded_author() -> impl Strategy<Value = Vec<u8>> {
        (any::<String>(), 0_usize..4).prop_map(|(name, kind)| {
            let mut out = Vec::new();
            encode_author(
                &mut out,
                [Author::User(&*name), Author::Operator, Author::LeaseExpiry].get(kind).copied(),
            );
            out
        })
    }

    fn stored_history_key(key: &[u8], revision: i64) -> Vec<u8> {
        let mut out = Vec::new();
        history_key(&mut out, key, revision);
        out
    }

    proptest! {
        #[test]
        fn history_keys_sort_by_key_then_revision(
            a in (awkward_key(), 1..i64::MAX),
            b in (awkward_key(), 1..i64::MAX),
        ) {
            prop_assert_eq!(stored_history_key(&a.0, a.1).cmp(&stored_history_key(&b.0, b.1)), a.cmp(&b));
        }

        #[test]
        fn key_end_sorts_between_key_and_its_successor(a in awkward_key(), b in awkward_key()) {
            let mut end = Vec::new();
            escape_key_end(&mut end, &a);
            prop_assert!(stored_history_key(&a, i64::MAX) < end);
            if a < b {
                prop_assert!(end < stored_history_key(&b, 1));
            }
        }

        #[test]
        fn history_keys_round_trip(key in awkward_key(), revision in 1..i64::MAX) {
            let mut plain = b"left over".to_vec();
            let split = split_history_key(&stored_history_key(&key, revision), &mut plain);
            prop_assert_eq!(split, Ok(revision));
            prop_assert_eq!(plain, key);
        }

        #[test]
        fn records_round_trip(
            value in prop_oneof![any::<Vec<u8>>(), proptest::collection::vec(any::<u8>(), LARGE_VALUE_BYTES - 1..LARGE_VALUE_BYTES + 2)],
            create_revision in any::<i64>(),
            mod_revision in any::<i64>(),
            version in any::<i64>(),
            lease in any::<i64>(),
            author in encoded_author(),
        ) {
            let record = Record { value: value.into(), create_revision, mod_revision, version, lease };
            let mut out = Vec::new();
            record.encode_to(record.value.len(), &author, &mut out);
            prop_assert_eq!(record_author(&out), author);
            prop_assert_eq!(size_with_value(&out), RECORD_HEADER_BYTES + record.value.len());
            let (header, value) = Record::decode(&out).unwrap();
            prop_assert_eq!(&header, &Record { value: Bytes::new(), ..record.clone() });
            let expected = if record.value.len() >= LARGE_VALUE_BYTES {
                StoredValue::Separate(record.value.len())
            } else {
                StoredValue::Inline(&record.value)
            };
            prop_assert_eq!(value, expected);
        }

        #[test]
        fn changes_round_trip_and_sort_by_revision(
            key in any::<Vec<u8>>(),
            hash in any::<u64>(),
            author in encoded_author(),
            a in (1..i64::MAX, any::<u32>()),
            b in (1..i64::MAX, any::<u32>()),
        ) {
            for (kind, replaced) in [(ChangeKind::Put, None), (ChangeKind::Put, Some(b"record")), (ChangeKind::Delete, Some(b"record"))] {
                let mut value = Vec::new();
                let append = replaced.map(|record| |out: &mut Vec<u8>| out.extend_from_slice(record));
                StoredChange::encode(&mut value, kind, hash, &author, &key, append);
                let replaced = replaced.map(<[u8; 6]>::as_slice);
                let stored = StoredChange { kind, hash, author: &author, key: &key, replaced };
                prop_assert_eq!(StoredChange::decode(&value), Ok(stored));
                let change = Change { main: a.0, sub: a.1, kind, key: Bytes::from(key.clone()), hash };
                prop_assert_eq!(Change::decode(&change_key(a.0, a.1), &value), Ok(change));
            }
            prop_assert_eq!(change_key(a.0, a.1).cmp(&change_key(b.0, b.1)), a.cmp(&b));
        }

        #[test]
        fn heads_round_trip(revision in any::<i64>(), hash in any::<u64>(), compacted in any::<i64>()) {
            let head = Head { revision, hash, compacted };
            prop_assert_eq!(Head::decode(&head.encode()), Ok(head));
        }

        #[test]
        fn leases_round_trip_and_sort_by_id(
            a in any::<(i64, i64, u64, bool)>(),
            mark in proptest::sample::select(&[None, Some(LeaseMark::Extended), Some(LeaseMark::Retired)][..]),
            b in any::<i64>(),
        ) {
            let (id, ttl, expires_at, ending) = a;
            let lease = Lease { id, ttl, expires_at, ending, mark: mark.filter(|_| !ending), owner: 0 };
            prop_assert_eq!(Lease::decode(&lease_key(id), &lease.encode()), Ok(lease));
            prop_assert_eq!(lease_key(id).cmp(&lease_key(b)), id.cmp(&b));
        }

        #[test]
        fn alarms_round_trip(raised in any::<Vec<(bool, u64)>>()) {
            let kind = |corrupt| if corrupt { AlarmKind::Corrupt } else { AlarmKind::NoSpace };
            let alarm = |(corrupt, member)| Alarm { kind: kind(corrupt), member };
            let alarms = Alarms(raised.into_iter().map(alarm).collect());
            prop_assert_eq!(Alarms::decode(&alarms.encode()), Ok(alarms));
        }

        #[test]
        fn decoding_arbitrary_bytes_never_panics(input in any::<Vec<u8>>(), key in any::<Vec<u8>>()) {
            let _ = Lease::decode(&key, &input);
            let _ = decode_u64(&input);
            let _ = Alarms::decode(&input);
            let _ = Record::decode(&input);
            let _ = (decode_author(&input), record_author(&input));
            let _ = Head::decode(&input);
            let _ = Change::decode(&key, &input);
            let _ = split_history_key(&input, &mut Vec::new());
            let _ = decode_sub(&input);
        }
    }

    #[test]
    fn encoding_matches_format_documentation() {
        let record = Record {
            value: Bytes::from_static(b"v"),
            create_revision: 2,
            mod_revision: 3,
            version: 4,
            lease: 5,
        };
        let mut out = Vec::new();
        record.encode_to(record.value.len(), &[], &mut out);
        assert_eq!(
            out,
            [
                [1].as_slice(),
                &[2, 0, 0, 0, 0, 0, 0, 0],
                &[3, 0, 0, 0, 0, 0, 0, 0],
                &[4, 0, 0, 0, 0, 0, 0, 0],
                &[5, 0, 0, 0, 0, 0, 0, 0],
                b"v",
            ]
            .concat()
        );
        assert_eq!(stored_history_key(b"a\0b", 258), b"a\0\xffb\0\x01\0\0\0\0\0\0\x01\x02");
        assert_eq!(change_key(258, 1), *b"\0\0\0\0\0\0\x01\x02\0\0\0\x01");
        let mut change = Vec::new();
        StoredChange::encode(&mut change, ChangeKind::Put, 0x0102, &[], b"k", None::<fn(&mut Vec<u8>)>);
        assert_eq!(change, b"\x01\x02\x01\0\0\0\0\0\0k");
        change.clear();
        let replaced = |out: &mut Vec<u8>| out.extend_from_slice(b"record");
        StoredChange::encode(&mut change, ChangeKind::Delete, 0x0102, &[], b"k", Some(replaced));
        assert_eq!(change, b"\x12\x02\x01\0\0\0\0\0\0\x01\0\0\0krecord");
        change.clear();
        let mut bob = Vec::new();
        encode_author(&mut bob, Some(Author::User("bob")));
        out.clear();
        record.encode_to(1, &bob, &mut out);
        assert_eq!((out[0], &out[33..]), (0x21, b"\x01\x03\0\0\0bobv".as_slice()));
        StoredChange::encode(&mut change, ChangeKind::Put, 0, &bob, b"k", None::<fn(&mut Vec<u8>)>);
        assert_eq!(change, b"\x21\0\0\0\0\0\0\0\0\x01\x03\0\0\0bobk");
        out.clear();
        Record { value: vec![0; 1024].into(), ..record }.encode_to(1_024, &[], &mut out);
        assert_eq!((out[0], &out[33..]), (2, [0, 4, 0, 0, 0, 0, 0, 0].as_slice()));
        assert_eq!(value_key(258, b"k"), b"\0\0\0\0\0\0\x01\x02k");
        let alarm = |kind, member| Alarm { kind, member };
        let alarms = Alarms([alarm(AlarmKind::Corrupt, 258), alarm(AlarmKind::NoSpace, 3)].into());
        assert_eq!(alarms.encode(), b"\x01\x01\x03\0\0\0\0\0\0\0\x02\x02\x01\0\0\0\0\0\0");
    }

    #[test]
    fn unknown_record_version_is_rejected() {
        assert_eq!(
            Record::decode(&[9; 40]),
            Err(DecodeError::Version { what: "record", found: 9, known: SEPARATE_VERSION })
        );
    }

    #[test]
    fn decoding_mutated_records_and_changes_never_panics() {
        let records = (any::<Vec<u8>>(), encoded_author()).prop_map(|(value, author)| {
            let record =
                Record { value: value.into(), create_revision: 2, mod_revision: 3, version: 4, lease: 5 };
            let mut encoded = Vec::new();
            record.encode_to(record.value.len(), &author, &mut encoded);
            encoded
        });
        check_decoder(&records, |input| {
            let _ = decode_author(record_author(&input));
            Record::decode(&input).is_ok()
        });

        let changes = (proptest::option::of(&records), encoded_author()).prop_map(|(replaced, author)| {
            let mut encoded = Vec::new();
            let append = replaced.map(|record| move |out: &mut Vec<u8>| out.extend_from_slice(&record));
            StoredChange::encode(&mut encoded, ChangeKind::Put, 7, &author, b"key", append);
            encoded
        });
        check_decoder(changes, |input| Change::decode(&change_key(3, 0), &input).is_ok());
    }
}
