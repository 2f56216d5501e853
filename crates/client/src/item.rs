//! One key of an answer, and the JSON form of bytes.
//!
//! Bytes stand in JSON as text where they are UTF-8, else in Base64 under a name
//! that ends in `_base64`. Both forms are read, whichever a node chose.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};
use serde_json::{Map, Value, json};

const NO_KEY: &str = "an item of the answer has no key";

/// A key as an answer shows it.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "ItemBody")]
pub struct Item {
    /// The key.
    pub key: Bytes,
    /// The value; `None` if only keys were asked for.
    pub value: Option<Bytes>,
    /// The revision at which the key was created.
    pub create_revision: i64,
    /// The revision of its last write.
    pub mod_revision: i64,
    /// How many times it was set since it was created.
    pub version: i64,
    /// The lease it is attached to.
    pub lease: Option<i64>,
}

impl Item {
    /// The value; empty if only keys were asked for.
    pub fn value(&self) -> &[u8] {
        self.value.as_deref().unwrap_or_default()
    }
}

/// An item of a JSON answer.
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
        let key = either(body.key, body.key_base64).ok_or(NO_KEY)?;
        let value = either(body.value, body.value_base64);
        Ok(Self { key, value, create_revision, mod_revision, version, lease })
    }
}

/// The key of a JSON answer.
#[derive(Debug, Deserialize)]
pub(crate) struct KeyBody {
    key: Option<String>,
    key_base64: Option<Base64>,
}

impl KeyBody {
    /// Reads the key of an object.
    pub(crate) fn read<'de, D: Deserializer<'de>>(source: D) -> Result<Bytes, D::Error> {
        let Self { key, key_base64 } = Self::deserialize(source)?;
        either(key, key_base64).ok_or_else(|| D::Error::custom(NO_KEY))
    }
}

/// Bytes that stand in Base64.
#[derive(Debug, Default)]
pub(crate) struct Base64(pub(crate) Bytes);

impl<'de> Deserialize<'de> for Base64 {
    fn deserialize<D: Deserializer<'de>>(source: D) -> Result<Self, D::Error> {
        let bytes = STANDARD.decode(String::deserialize(source)?);
        Ok(Self(bytes.map_err(|error| D::Error::custom(format!("undecodable Base64: {error}")))?.into()))
    }
}

/// The bytes that a field or its form in Base64 holds; `None` if neither is there.
pub(crate) fn either(text: Option<String>, base64: Option<Base64>) -> Option<Bytes> {
    text.map(Bytes::from).or(base64.map(|base64| base64.0))
}

/// The fields of a request but for those that are null, false or an empty list: nodes take them to be so.
pub(crate) fn without_defaults(request: Value) -> Map<String, Value> {
    let Value::Object(mut fields) = request else { unreachable!("requests are written as objects") };
    fields.retain(|_, value| !value.is_null() && *value != false && *value != json!([]));
    fields
}

/// Shorter than this, bytes are sent in whichever form is easier to read.
const LONG: usize = 1024;

/// Adds bytes to a JSON object as the API shows them: under `name` if they are UTF-8,
/// else in Base64 under `name_base64`.
pub fn insert_bytes(object: &mut Map<String, Value>, name: &str, bytes: &[u8]) {
    match std::str::from_utf8(bytes) {
        Ok(text) => drop(object.insert(name.to_owned(), text.into())),
        Err(_) => insert_base64(object, name, bytes),
    }
}

/// The same for a request: in Base64 too if so much would have to be escaped that
/// this is shorter.
pub(crate) fn insert_shorter(object: &mut Map<String, Value>, name: &str, bytes: &[u8]) {
    if bytes.len() < LONG || escaped_len(bytes) <= bytes.len() / 3 * 4 {
        insert_bytes(object, name, bytes);
    } else {
        insert_base64(object, name, bytes);
    }
}

fn insert_base64(object: &mut Map<String, Value>, name: &str, bytes: &[u8]) {
    object.insert(format!("{name}_base64"), STANDARD.encode(bytes).into());
}

/// How many bytes text takes in JSON.
fn escaped_len(text: &[u8]) -> usize {
    let escaped = |byte: &u8| match byte {
        b'"' | b'\\' | b'\n' | b'\r' | b'\t' | 8 | 12 => 2,
        0..=31 => 6,
        _ => 1,
    };
    text.iter().map(escaped).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_are_shown_as_text_or_base64() {
        let mut object = Map::new();
        insert_bytes(&mut object, "key", &b"\0".repeat(5_000));
        insert_bytes(&mut object, "value", &[0xff]);
        let expected = serde_json::json!({ "key": "\0".repeat(5_000), "value_base64": "/w==" });
        assert_eq!(Value::from(object), expected);
    }

    #[test]
    fn long_bytes_take_the_shorter_form() {
        for (bytes, name) in [
            (b"\0".repeat(10), "v"),
            (b"\0".repeat(5_000), "v_base64"),
            (b"\xff".repeat(10), "v_base64"),
            (b"a text\n".repeat(500), "v"),
            ("\u{20ac}".repeat(5_000).into_bytes(), "v"),
        ] {
            let mut object = Map::new();
            insert_shorter(&mut object, "v", &bytes);
            assert_eq!(object.keys().collect::<Vec<_>>(), [name]);
            let json = Value::from(object).to_string();
            assert!(bytes.len() < LONG || json.len() <= bytes.len() * 4 / 3 + 20, "{}", json.len());
        }
    }
}
