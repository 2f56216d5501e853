//! Key-value items, as decoded from responses.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};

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
        let key = text_or_base64(body.key, body.key_base64).ok_or("an item in the response has no key")?;
        let value = text_or_base64(body.value, body.value_base64);
        Ok(Self { key, value, create_revision, mod_revision, version, lease })
    }
}

/// Base64-encoded bytes.
#[derive(Debug, Default)]
pub struct Base64(pub Bytes);

impl<'de> Deserialize<'de> for Base64 {
    fn deserialize<D: Deserializer<'de>>(source: D) -> Result<Self, D::Error> {
        let bytes = STANDARD.decode(String::deserialize(source)?);
        Ok(Self(bytes.map_err(|error| D::Error::custom(format!("invalid Base64: {error}")))?.into()))
    }
}

/// Returns the bytes of a text field or of its Base64 variant; `None` if both are absent.
pub fn text_or_base64(text: Option<String>, base64: Option<Base64>) -> Option<Bytes> {
    text.map(Bytes::from).or(base64.map(|base64| base64.0))
}
