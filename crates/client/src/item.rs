//! The JSON encoding of bytes.
//!
//! Bytes are encoded as text if they are UTF-8, and otherwise as Base64 under a name that ends in `_base64`.
//! Both encodings are accepted when reading.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
pub use kvorum_api::Item;
pub(crate) use kvorum_api::{Base64, text_or_base64};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};
use serde_json::{Map, Value};

const NO_KEY: &str = "an item in the response has no key";

/// A key in a JSON response.
#[derive(Debug, Deserialize)]
pub(crate) struct KeyBody {
    key: Option<String>,
    key_base64: Option<Base64>,
}

impl KeyBody {
    /// Deserializes the key of an object.
    pub(crate) fn read<'de, D: Deserializer<'de>>(source: D) -> Result<Bytes, D::Error> {
        let Self { key, key_base64 } = Self::deserialize(source)?;
        text_or_base64(key, key_base64).ok_or_else(|| D::Error::custom(NO_KEY))
    }
}

/// Adds bytes to a JSON object as the API encodes them: under `name` if they are UTF-8, and otherwise as
/// Base64 under `name_base64`.
pub fn insert_bytes(object: &mut Map<String, Value>, name: &str, bytes: &[u8]) {
    match std::str::from_utf8(bytes) {
        Ok(text) => drop(object.insert(name.to_owned(), text.into())),
        Err(_) => drop(object.insert(format!("{name}_base64"), STANDARD.encode(bytes).into())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_encode_as_text_or_base64() {
        let mut object = Map::new();
        insert_bytes(&mut object, "key", &b"\0".repeat(5_000));
        insert_bytes(&mut object, "value", &[0xff]);
        let expected = serde_json::json!({ "key": "\0".repeat(5_000), "value_base64": "/w==" });
        assert_eq!(Value::from(object), expected);
    }
}
