//! Keys and values in JSON: as text, or in a separate field as base64.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

/// Below this length, bytes are sent in the more readable encoding rather than the shorter one.
const COMPACT_ENCODING_MIN_BYTES: usize = 1024;

/// The contents of a text field and of its base64 field. At most one may be set.
#[derive(Debug, Default)]
pub struct BytesField {
    /// The bytes as UTF-8 text.
    pub text: Option<String>,
    /// The bytes in base64.
    pub base64: Option<String>,
}

impl BytesField {
    /// Encodes `bytes` as text if they are UTF-8, and otherwise as base64.
    pub fn new(bytes: &[u8]) -> Self {
        match str::from_utf8(bytes) {
            Ok(text) => Self { text: Some(text.to_owned()), base64: None },
            Err(_) => Self::in_base64(bytes),
        }
    }

    /// Encodes `bytes` like [`Self::new`], but also uses base64 if that is shorter than escaped text.
    pub fn shorter(bytes: &[u8]) -> Self {
        if bytes.len() < COMPACT_ENCODING_MIN_BYTES || escaped_len(bytes) <= bytes.len() / 3 * 4 {
            Self::new(bytes)
        } else {
            Self::in_base64(bytes)
        }
    }

    fn in_base64(bytes: &[u8]) -> Self {
        Self { text: None, base64: Some(STANDARD.encode(bytes)) }
    }

    /// Returns whether either field is set.
    pub fn is_some(&self) -> bool {
        self.text.is_some() || self.base64.is_some()
    }
}

/// Returns the length of `text` after JSON escaping.
fn escaped_len(text: &[u8]) -> usize {
    let escaped = |byte: &u8| match byte {
        b'"' | b'\\' | b'\n' | b'\r' | b'\t' | 8 | 12 => 2,
        0..=31 => 6,
        _ => 1,
    };
    text.iter().map(escaped).sum()
}

/// The fields that select a key or a range of keys.
#[derive(Debug, Default)]
pub struct KeyRangeFields {
    /// A single key.
    pub key: BytesField,
    /// All keys with this prefix.
    pub prefix: BytesField,
    /// Inclusive start of a range.
    pub start: BytesField,
    /// Exclusive end of the range.
    pub end: BytesField,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_bytes_use_shorter_encoding() {
        for (bytes, is_text) in [
            (b"\0".repeat(10), true),
            (b"\0".repeat(5_000), false),
            (b"\xff".repeat(10), false),
            (b"a text\n".repeat(500), true),
            ("\u{20ac}".repeat(5_000).into_bytes(), true),
        ] {
            let BytesField { text, base64 } = BytesField::shorter(&bytes);
            assert_eq!((text.is_some(), base64.is_some()), (is_text, !is_text));
            let length = serde_json::to_string(&text.or(base64)).unwrap().len();
            assert!(
                bytes.len() < COMPACT_ENCODING_MIN_BYTES || length <= bytes.len() * 4 / 3 + 20,
                "{length}"
            );
        }
    }
}
