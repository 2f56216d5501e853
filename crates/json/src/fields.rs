//! Writes small objects that contain keys and values, without building a tree for each.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::ser::SerializeMap as _;
use serde::{Serialize, Serializer};

/// Initial size of the output, which most objects fit into.
const USUAL_BYTES: usize = 1 << 10;

/// A JSON object, whose fields are written in the given order.
#[derive(Debug)]
pub struct Fields(pub Vec<(&'static str, Field)>);

/// The value of a field.
#[derive(Debug)]
pub enum Field {
    /// A number. `None` omits the field.
    Number(Option<i64>),
    /// Text if the bytes are UTF-8, and otherwise Base64 under the name with `_base64`. `None` omits the field.
    Bytes(Option<Bytes>),
    /// An object, or null.
    Object(Option<Fields>),
}

impl Fields {
    /// Removes the fields with these names.
    #[must_use]
    pub fn without(mut self, names: &[&str]) -> Self {
        self.0.retain(|(name, _)| !names.contains(name));
        self
    }

    /// Returns the JSON. Unlike a call of `serde_json`, this is compiled for speed whatever the caller's profile.
    pub fn to_vec(&self) -> Vec<u8> {
        let mut json = Vec::with_capacity(USUAL_BYTES);
        serde_json::to_writer(&mut json, self).expect("plain fields always serialize");
        json
    }
}

impl Serialize for Fields {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut object = serializer.serialize_map(None)?;
        for (name, field) in &self.0 {
            match field {
                Field::Number(None) | Field::Bytes(None) => {}
                Field::Number(Some(number)) => object.serialize_entry(name, number)?,
                Field::Bytes(Some(bytes)) => match str::from_utf8(bytes) {
                    Ok(text) => object.serialize_entry(name, text)?,
                    Err(_) => object.serialize_entry(&format!("{name}_base64"), &STANDARD.encode(bytes))?,
                },
                Field::Object(fields) => object.serialize_entry(name, fields)?,
            }
        }
        object.end()
    }
}
