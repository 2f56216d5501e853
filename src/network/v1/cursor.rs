//! Pagination cursors: the position and revision at which a listing resumes.
//!
//! A cursor is a versioned binary record in base64url. It is opaque but not secret: it encodes nothing that
//! the client could not have requested directly, so it is validated but not signed.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::{BufMut, Bytes};
use kvorum_core::codec::{DecodeError, Reader, put_bytes, put_option};
use kvorum_core::error::Error;
use kvorum_core::keyspace::Separator;

const CURSOR_VERSION: u8 = 1;

/// The remaining part of a listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::network) struct Cursor {
    /// The revision at which all pages are read.
    pub(in crate::network) revision: i64,
    /// Start of the whole listing's range.
    pub(in crate::network) start: Bytes,
    /// End of the range, exclusive.
    pub(in crate::network) end: Option<Bytes>,
    /// First key of the next page.
    pub(in crate::network) next: Bytes,
    /// The separator, if the listing has one.
    pub(in crate::network) separator: Option<Separator>,
}

impl Cursor {
    /// Encodes the cursor for the client.
    pub(in crate::network) fn encode(&self) -> String {
        let mut out = Vec::with_capacity(32 + self.start.len() + self.next.len());
        out.push(CURSOR_VERSION);
        out.put_i64_le(self.revision);
        put_bytes(&mut out, &self.start);
        put_option(&mut out, self.end.as_ref(), |out, end| put_bytes(out, end));
        put_bytes(&mut out, &self.next);
        put_option(&mut out, self.separator.as_ref(), |out, separator| {
            put_bytes(out, &separator.bytes);
            out.put_u64_le(separator.offset as u64);
        });
        URL_SAFE_NO_PAD.encode(out)
    }

    /// Decodes the output of [`Self::encode`]. Keys may be at most `max_key_bytes` long.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the text is malformed or the cursor is inconsistent.
    pub(in crate::network) fn decode(text: &[u8], max_key_bytes: usize) -> Result<Self, Error> {
        let invalid =
            |reason: String| Error::Invalid(format!("invalid cursor: not issued by this API ({reason})"));
        let bytes = URL_SAFE_NO_PAD.decode(text).map_err(|error| invalid(error.to_string()))?;
        let cursor = Self::read(bytes.into()).map_err(|error| invalid(error.to_string()))?;
        // Allow one extra byte: a key's successor is the key followed by a zero byte.
        let longest =
            cursor.start.len().max(cursor.next.len()).max(cursor.end.as_ref().map_or(0, Bytes::len));
        let inside = cursor.start <= cursor.next && cursor.end.as_ref().is_none_or(|end| cursor.next < *end);
        if cursor.revision < 0 || longest > max_key_bytes + 1 || !inside {
            return Err(invalid("it points outside its range".to_owned()));
        }
        Ok(cursor)
    }

    fn read(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut r = Reader::new(bytes);
        r.version("cursor", CURSOR_VERSION)?;
        let cursor = Self {
            revision: r.i64("revision")?,
            start: r.bytes("start")?,
            end: r.option("end", |r| r.bytes("end"))?,
            next: r.bytes("next key")?,
            separator: r.option("separator", |r| {
                let bytes = r.bytes("separator")?;
                Ok(Separator {
                    bytes,
                    offset: usize::try_from(r.u64("prefix length")?).unwrap_or(usize::MAX),
                })
            })?,
        };
        r.finish()?;
        Ok(cursor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_test_support::check_decoder;
    use proptest::prelude::*;

    fn cursor(start: &'static str, end: Option<&'static str>, next: &'static str) -> Cursor {
        Cursor {
            revision: 9,
            start: Bytes::from_static(start.as_bytes()),
            end: end.map(|end| Bytes::from_static(end.as_bytes())),
            next: Bytes::from_static(next.as_bytes()),
            separator: None,
        }
    }

    #[test]
    fn cursor_outside_its_range_is_rejected() {
        for bad in [
            cursor("b", Some("d"), "a"),
            cursor("b", Some("d"), "d"),
            cursor("b", None, "bbbbbb"),
            Cursor { revision: -1, ..cursor("b", None, "c") },
        ] {
            assert!(Cursor::decode(bad.encode().as_bytes(), 4).is_err(), "{bad:?}");
        }
    }

    proptest! {
        #[test]
        fn cursors_round_trip(a in any::<Vec<u8>>(), b in any::<Vec<u8>>(), revision in 0..i64::MAX) {
            let (start, next) = if a <= b { (a, b) } else { (b, a) };
            let mut end = next.clone();
            end.push(0);
            let separator = (revision % 2 == 0).then(|| Separator { bytes: "/".into(), offset: start.len() });
            let cursor = Cursor { revision, start: start.into(), end: Some(end.into()), next: next.into(), separator };
            prop_assert_eq!(Cursor::decode(cursor.encode().as_bytes(), 4096).unwrap(), cursor);
        }
    }

    #[test]
    fn decode_never_panics() {
        let separator = Some(Separator { bytes: "/".into(), offset: 1 });
        let valid = Cursor { separator, ..cursor("b", Some("d"), "c") }.encode();
        check_decoder(Just(valid), |input| Cursor::decode(&input, 4096).is_ok());
    }
}
