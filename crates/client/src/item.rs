//! Key-value items, and the JSON encoding of bytes.
//!
//! Bytes are encoded as text if they are UTF-8, and otherwise as Base64 under a name that ends in `_base64`.
//! Both encodings are accepted when reading.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};
use serde_json::{Map, Value};

const NO_KEY: &str = "an item in the response has no key";

/// A key with its value and metadata.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "ItemBody")]
#[non_exhaustive]
pub struct Item {
    /// The key.
    pub key: Bytes,
    /// The value; `None` if only keys were requested.
    pub value: Option<Bytes>,
    /// The revision at which the key was created.
    pub create_revision: i64,
    /// The revision of its last write.
    pub mod_revision: i64,
    /// Number of writes since the key was created.
    pub version: i64,
    /// The lease it is attached to.
    pub lease: Option<i64>,
}

impl Item {
    /// Creates an item without a lease, for a program that reads keys from another source, such as a backup.
    pub fn new(
        key: Bytes,
        value: Option<Bytes>,
        create_revision: i64,
        mod_revision: i64,
        version: i64,
    ) -> Self {
        Self { key, value, create_revision, mod_revision, version, lease: None }
    }

    /// Sets the lease.
    #[must_use]
    pub fn with_lease(self, lease: Option<i64>) -> Self {
        Self { lease, ..self }
    }

    /// Returns the value, which is empty if only keys were requested.
    pub fn value(&self) -> &[u8] {
        self.value.as_deref().unwrap_or_default()
    }
}

/// An item in a JSON response.
#[derive(Debug, Deserialize)]
struct ItemBody {
    key: Option<String>,
    key_base64: Option<Base64>,
    value: Option<String>,
    value_base64: Option<Base64>,
    create_revision: i64,
    mod_revision: i64,
    version: i64,
    lease: Option<i64>,
}

impl TryFrom<ItemBody> for Item {
    type Error = &'static str;

    fn try_from(body: ItemBody) -> Result<Self, Self::Error> {
        let ItemBody { create_revision, mod_revision, version, lease, .. } = body;
        let key = text_or_base64(body.key, body.key_base64).ok_or(NO_KEY)?;
        let value = text_or_base64(body.value, body.value_base64);
        Ok(Self { key, value, create_revision, mod_revision, version, lease })
    }
}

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

/// Base64-encoded bytes.
#[derive(Debug, Default)]
pub(crate) struct Base64(pub(crate) Bytes);

impl<'de> Deserialize<'de> for Base64 {
    fn deserialize<D: Deserializer<'de>>(source: D) -> Result<Self, D::Error> {
        let bytes = STANDARD.decode(String::deserialize(source)?);
        Ok(Self(bytes.map_err(|error| D::Error::custom(format!("invalid Base64: {error}")))?.into()))
    }
}

/// Returns the bytes of a text field or of its Base64 variant; `None` if both are absent.
pub(crate) fn text_or_base64(text: Option<String>, base64: Option<Base64>) -> Option<Bytes> {
    text.map(Bytes::from).or(base64.map(|base64| base64.0))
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
