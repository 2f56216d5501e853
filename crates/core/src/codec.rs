//! Binary encoding primitives for everything that Kvorum stores or sends.
//!
//! Integers are fixed-width and little-endian. Byte strings have a 32-bit length, lists a 32-bit count, and
//! options a presence byte. Each format adds its own version byte in front. This module knows nothing about
//! what the bytes mean. Decoding never panics, and never allocates based on a length that it has not checked
//! against the remaining input.

use bytes::{BufMut, Bytes};

/// A decoding error. Undecodable data must never be treated as absent.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The input ends inside a field.
    #[error("input ends inside {field}: {need} bytes needed, {have} left")]
    Truncated {
        /// The field that was being read.
        field: &'static str,
        /// Bytes required by the field.
        need: usize,
        /// Bytes remaining in the input.
        have: usize,
    },
    /// A tag that this release does not know.
    #[error("unknown {field} {tag}")]
    UnknownTag {
        /// The field that holds the tag.
        field: &'static str,
        /// The tag that was found.
        tag: u8,
    },
    /// The format version is not one that this release reads.
    #[error("{what} has format version {found}, but this release reads {known}")]
    Version {
        /// What was being decoded.
        what: &'static str,
        /// The version found.
        found: u8,
        /// The supported version.
        known: u8,
    },
    /// A string field is not valid UTF-8.
    #[error("{field} is not UTF-8")]
    NotUtf8 {
        /// The field that was being read.
        field: &'static str,
    },
    /// The fields decode, but do not form a valid value.
    #[error("{field} is invalid: {reason}")]
    Invalid {
        /// The field that was being read.
        field: &'static str,
        /// What is wrong with it.
        reason: String,
    },
    /// The nesting depth exceeds the limit.
    #[error("{field} is nested more than {limit} deep")]
    TooDeep {
        /// The nested field.
        field: &'static str,
        /// The maximum depth.
        limit: usize,
    },
    /// Bytes remain after the end of the value.
    #[error("{0} bytes left over after the value")]
    Trailing(usize),
}

/// Maximum number of list items to preallocate.
const MAX_RESERVED_ITEMS: usize = 1024;

/// Appends a byte string with its 32-bit length.
///
/// # Panics
/// If `bytes` is 4 GiB or longer; every caller's limits are far below.
#[inline]
pub fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    let len = u32::try_from(bytes.len()).expect("byte strings are limited far below 4 GiB");
    out.put_u32_le(len);
    out.extend_from_slice(bytes);
}

/// Appends a presence byte and, when present, what `write` appends.
pub fn put_option<T>(out: &mut Vec<u8>, value: Option<&T>, write: impl FnOnce(&mut Vec<u8>, &T)) {
    match value {
        None => out.push(0),
        Some(value) => {
            out.push(1);
            write(out, value);
        }
    }
}

/// A value with a self-delimiting binary encoding.
///
/// `K` exists for the orphan rule: to encode a foreign type, a crate names a marker type of its own. A type
/// has one implementation, so callers never name `K`.
pub trait Encode<K = ()> {
    /// Appends the encoding to `out`.
    fn encode_to(&self, out: &mut Vec<u8>);
}

/// Appends fields to a buffer. Calls chain, so that an encoder mirrors its [`Reader`] code field by field.
pub trait Writer {
    /// Appends a value.
    fn field<K>(&mut self, value: &impl Encode<K>) -> &mut Self;

    /// Appends the tag byte of an enum variant.
    fn tag(&mut self, tag: u8) -> &mut Self {
        self.field(&tag)
    }

    /// Appends a list's length; the caller appends the items.
    fn length(&mut self, count: usize) -> &mut Self {
        self.field(&u32::try_from(count).expect("lists are limited far below 2^32 items"))
    }

    /// Appends a list.
    fn list<'a, K, T: Encode<K> + 'a>(
        &mut self,
        items: impl IntoIterator<Item = &'a T, IntoIter: ExactSizeIterator>,
    ) -> &mut Self {
        let items = items.into_iter();
        self.length(items.len());
        items.fold(self, Self::field)
    }
}

impl Writer for Vec<u8> {
    fn field<K>(&mut self, value: &impl Encode<K>) -> &mut Self {
        value.encode_to(self);
        self
    }
}

macro_rules! integers {
    ($($integer:ty),+) => {$(
        impl Encode for $integer {
            #[inline]
            fn encode_to(&self, out: &mut Vec<u8>) {
                out.extend_from_slice(&self.to_le_bytes());
            }
        }
    )+};
}
integers!(u8, u32, u64, i64);

impl Encode for bool {
    #[inline]
    fn encode_to(&self, out: &mut Vec<u8>) {
        out.push(u8::from(*self));
    }
}

impl Encode for Bytes {
    #[inline]
    fn encode_to(&self, out: &mut Vec<u8>) {
        put_bytes(out, self);
    }
}

impl Encode for String {
    #[inline]
    fn encode_to(&self, out: &mut Vec<u8>) {
        put_bytes(out, self.as_bytes());
    }
}

impl<K, T: Encode<K>> Encode<K> for Option<T> {
    #[inline]
    fn encode_to(&self, out: &mut Vec<u8>) {
        put_option(out, self.as_ref(), |out, value| value.encode_to(out));
    }
}

/// Encodes `value` after a version byte.
pub fn versioned<K>(version: u8, value: &impl Encode<K>) -> Vec<u8> {
    let mut out = vec![version];
    value.encode_to(&mut out);
    out
}

/// Decodes all of `input` with `read`, after checking that its version byte is `known`. `what` names the
/// value in errors.
pub fn read_versioned<T>(
    input: Bytes,
    what: &'static str,
    known: u8,
    read: impl FnOnce(&mut Reader) -> Result<T, DecodeError>,
) -> Result<T, DecodeError> {
    let mut r = Reader::new(input);
    r.version(what, known)?;
    let value = read(&mut r)?;
    r.finish().map(|()| value)
}

/// Reads fields from the front of a buffer; byte strings share its memory.
#[derive(Debug, Clone)]
pub struct Reader {
    input: Bytes,
    /// Number of bytes consumed.
    read: usize,
}

impl Reader {
    /// Creates a reader at the start of `input`.
    #[inline]
    pub fn new(input: Bytes) -> Self {
        Self { input, read: 0 }
    }

    /// Returns the number of unread bytes.
    #[inline]
    pub fn remaining(&self) -> usize {
        self.input.len() - self.read
    }

    /// Consumes the next `need` bytes and returns their range.
    #[inline]
    fn take(&mut self, field: &'static str, need: usize) -> Result<std::ops::Range<usize>, DecodeError> {
        let have = self.remaining();
        if have < need {
            return Err(DecodeError::Truncated { field, need, have });
        }
        let start = self.read;
        self.read += need;
        Ok(start..self.read)
    }

    fn array<const N: usize>(&mut self, field: &'static str) -> Result<[u8; N], DecodeError> {
        let range = self.take(field, N)?;
        let bytes = self.input.get(range).and_then(|bytes| bytes.first_chunk());
        Ok(*bytes.expect("the range has exactly N bytes"))
    }

    /// Reads one byte.
    #[inline]
    pub fn u8(&mut self, field: &'static str) -> Result<u8, DecodeError> {
        self.array(field).map(u8::from_le_bytes)
    }

    /// Reads a 32-bit unsigned integer.
    #[inline]
    pub fn u32(&mut self, field: &'static str) -> Result<u32, DecodeError> {
        self.array(field).map(u32::from_le_bytes)
    }

    /// Reads a 64-bit unsigned integer.
    #[inline]
    pub fn u64(&mut self, field: &'static str) -> Result<u64, DecodeError> {
        self.array(field).map(u64::from_le_bytes)
    }

    /// Reads a 64-bit signed integer.
    #[inline]
    pub fn i64(&mut self, field: &'static str) -> Result<i64, DecodeError> {
        self.array(field).map(i64::from_le_bytes)
    }

    /// Reads a boolean: one byte, zero or one.
    #[inline]
    pub fn bool(&mut self, field: &'static str) -> Result<bool, DecodeError> {
        match self.u8(field)? {
            0 => Ok(false),
            1 => Ok(true),
            tag => Err(DecodeError::UnknownTag { field, tag }),
        }
    }

    /// Reads a byte string that shares the input's memory.
    #[inline]
    pub fn bytes(&mut self, field: &'static str) -> Result<Bytes, DecodeError> {
        let len = self.u32(field)? as usize;
        let range = self.take(field, len)?;
        Ok(self.input.slice(range))
    }

    /// Reads a UTF-8 string.
    #[inline]
    pub fn string(&mut self, field: &'static str) -> Result<String, DecodeError> {
        String::from_utf8(self.bytes(field)?.to_vec()).map_err(|_| DecodeError::NotUtf8 { field })
    }

    /// Reads an option written by [`put_option`].
    pub fn option<T>(
        &mut self,
        field: &'static str,
        read: impl FnOnce(&mut Self) -> Result<T, DecodeError>,
    ) -> Result<Option<T>, DecodeError> {
        if self.bool(field)? { read(self).map(Some) } else { Ok(None) }
    }

    /// Reads a list written by [`Writer::list`].
    pub fn list<T>(
        &mut self,
        field: &'static str,
        mut read: impl FnMut(&mut Self) -> Result<T, DecodeError>,
    ) -> Result<Vec<T>, DecodeError> {
        let count = self.u32(field)? as usize;
        let mut items = Vec::with_capacity(self.reserved(count));
        for _ in 0..count {
            items.push(read(self)?);
        }
        Ok(items)
    }

    /// Returns how many list items to preallocate. The count is untrusted, and an item in memory can be many
    /// times larger than its one-byte minimum encoding, so capping only by the remaining bytes could allocate
    /// gigabytes.
    fn reserved(&self, count: usize) -> usize {
        count.min(self.remaining()).min(MAX_RESERVED_ITEMS)
    }

    /// Reads the version byte of `what` and rejects any but `known`.
    #[inline]
    pub fn version(&mut self, what: &'static str, known: u8) -> Result<(), DecodeError> {
        let found = self.u8(what)?;
        if found == known { Ok(()) } else { Err(DecodeError::Version { what, found, known }) }
    }

    /// Consumes and returns the remaining bytes.
    #[inline]
    pub fn rest(&mut self) -> Bytes {
        let rest = self.input.slice(self.read..);
        self.read = self.input.len();
        rest
    }

    /// Fails unless the whole input has been read.
    #[inline]
    pub fn finish(self) -> Result<(), DecodeError> {
        match self.remaining() {
            0 => Ok(()),
            left => Err(DecodeError::Trailing(left)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn list_preallocation_is_capped() {
        let large = Reader::new(vec![0; 1 << 20].into());
        assert_eq!(large.reserved(u32::MAX as usize), MAX_RESERVED_ITEMS);
        assert_eq!(large.reserved(7), 7);
        assert_eq!(Reader::new(Bytes::new()).reserved(7), 0);
    }

    proptest! {
        #[test]
        fn fields_round_trip(a in any::<u64>(), b in any::<i64>(), s in any::<Vec<u8>>(), o in any::<Option<u32>>()) {
            let mut out = Vec::new();
            out.put_u64_le(a);
            out.put_i64_le(b);
            put_bytes(&mut out, &s);
            put_option(&mut out, o.as_ref(), |out, v| out.put_u32_le(*v));
            let mut r = Reader::new(out.into());
            prop_assert_eq!(r.u64("a"), Ok(a));
            prop_assert_eq!(r.i64("b"), Ok(b));
            prop_assert_eq!(r.bytes("s"), Ok(Bytes::from(s)));
            prop_assert_eq!(r.option("o", |r| r.u32("o")), Ok(o));
            prop_assert_eq!(r.finish(), Ok(()));
        }

        #[test]
        fn arbitrary_input_never_panics(input in any::<Vec<u8>>()) {
            let mut r = Reader::new(input.into());
            let _ = r.option("o", |r| r.string("s"));
            let _ = r.bytes("b");
            let _ = r.version("v", 1);
            let _ = r.finish();
        }
    }

    #[test]
    fn oversized_length_is_rejected_before_allocation() {
        let mut r = Reader::new(Bytes::from_static(&[0xff, 0xff, 0xff, 0xff, 1]));
        assert_eq!(
            r.bytes("value"),
            Err(DecodeError::Truncated { field: "value", need: 0xffff_ffff, have: 1 })
        );
    }
}
