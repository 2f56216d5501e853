//! JSON types shared by `/v1/txn` and `/v1/batch`: key ranges, puts and deletes.
//!
//! A key or value is given either as text or, in a separate field, as base64. Ambiguous or contradictory
//! input is rejected with its JSON path.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use kvorum_core::command::{DeleteOp, PutOp};
use kvorum_core::keyspace::KeyRange;
use serde::Deserialize;
use utoipa::ToSchema;

use crate::network::error::HttpError;
use crate::network::http::json_path::JsonPath;

/// Bytes in a request, given in either a text field or a base64 field.
#[derive(Debug)]
pub(in crate::network) struct BytesField {
    /// Name and content of the text field.
    pub(in crate::network) text: (&'static str, Option<String>),
    /// Name and content of the base64 field.
    pub(in crate::network) base64: (&'static str, Option<String>),
}

impl BytesField {
    /// Returns the name of the field that is set.
    fn name(&self) -> &'static str {
        if self.text.1.is_some() { self.text.0 } else { self.base64.0 }
    }

    fn is_some(&self) -> bool {
        self.text.1.is_some() || self.base64.1.is_some()
    }

    /// Decodes the bytes, if either field is set. `path` locates the enclosing object in errors.
    pub(in crate::network) fn bytes(self, path: &JsonPath<'_>) -> Result<Option<Bytes>, HttpError> {
        match (self.text, self.base64) {
            ((_, None), (_, None)) => Ok(None),
            ((_, Some(text)), (_, None)) => Ok(Some(text.into())),
            ((_, None), (name, Some(base64))) => match STANDARD.decode(base64) {
                Ok(bytes) => Ok(Some(bytes.into())),
                Err(error) => Err(path.field(name).invalid(format!("is not base64 ({error})"))),
            },
            ((text, Some(_)), (base64, Some(_))) => {
                Err(path.invalid(format!("has both {text} and {base64}; specify only one")))
            }
        }
    }
}

/// The fields that select a key or a range of keys.
#[derive(Debug)]
pub(in crate::network) struct KeyRangeFields {
    pub(in crate::network) key: BytesField,
    pub(in crate::network) prefix: BytesField,
    pub(in crate::network) start: BytesField,
    pub(in crate::network) end: BytesField,
}

impl KeyRangeFields {
    /// Converts the fields to a key range. `path` locates the enclosing object in errors.
    pub(in crate::network) fn range(self, path: &JsonPath<'_>) -> Result<KeyRange, HttpError> {
        let Self { key, prefix, start, end } = self;
        let selectors = [&key, &prefix, &start].into_iter().filter(|field| field.is_some()).count();
        if selectors != 1 {
            return Err(path.invalid("must specify exactly one of key, prefix and start"));
        }
        if end.is_some() && !start.is_some() {
            return Err(path.field(end.name()).invalid("is only valid together with start"));
        }
        if key.is_some() {
            return Ok(KeyRange::One(required_key(key, path)?));
        }
        if let Some(prefix) = prefix.bytes(path)? {
            return Ok(KeyRange::prefix(prefix));
        }
        let name = end.name();
        match (start.bytes(path)?.unwrap_or_default(), end.bytes(path)?) {
            (start, None) => Ok(KeyRange::From(start)),
            (start, Some(end)) if end > start => Ok(KeyRange::Between { start, end }),
            (_, Some(_)) => Err(path.field(name).invalid("must come after start in bytewise order")),
        }
    }
}

/// Decodes a required, non-empty key. `path` locates the enclosing object in errors.
fn required_key(field: BytesField, path: &JsonPath<'_>) -> Result<Bytes, HttpError> {
    let name = field.name();
    match field.bytes(path)? {
        None => Err(path.invalid("needs a key")),
        Some(key) if key.is_empty() => Err(path.field(name).invalid("is empty; a key has at least one byte")),
        Some(key) => Ok(key),
    }
}

/// Declares a struct with the key range fields plus the given ones. A macro is needed because serde does not
/// support `deny_unknown_fields` together with `flatten`.
macro_rules! object_with_keys {
    ($(#[$meta:meta])* $name:ident { $($(#[$field_meta:meta])* $field:ident: $type:ty,)* }) => {
        $(#[$meta])*
        #[derive(Debug, serde::Deserialize, utoipa::ToSchema)]
        #[serde(deny_unknown_fields)]
        pub(in crate::network) struct $name {
            /// A single key, as UTF-8 text.
            key: Option<String>,
            /// A single key, in base64.
            key_base64: Option<String>,
            /// All keys with this prefix, as UTF-8 text; empty selects all keys.
            prefix: Option<String>,
            /// All keys with this prefix, in base64.
            prefix_base64: Option<String>,
            /// Inclusive start of a range, as UTF-8 text.
            start: Option<String>,
            /// Inclusive start of a range, in base64.
            start_base64: Option<String>,
            /// Exclusive end of the range, as UTF-8 text. Requires `start`.
            end: Option<String>,
            /// Exclusive end of the range, in base64. Requires `start`.
            end_base64: Option<String>,
            $($(#[$field_meta])* $field: $type,)*
        }

        impl $name {
            /// Moves the key range fields out of `self`.
            fn take_keys(&mut self) -> $crate::network::v1::op_json::KeyRangeFields {
                use $crate::network::v1::op_json::{BytesField, KeyRangeFields};
                KeyRangeFields {
                    key: BytesField {
                        text: ("key", self.key.take()),
                        base64: ("key_base64", self.key_base64.take()),
                    },
                    prefix: BytesField {
                        text: ("prefix", self.prefix.take()),
                        base64: ("prefix_base64", self.prefix_base64.take()),
                    },
                    start: BytesField {
                        text: ("start", self.start.take()),
                        base64: ("start_base64", self.start_base64.take()),
                    },
                    end: BytesField {
                        text: ("end", self.end.take()),
                        base64: ("end_base64", self.end_base64.take()),
                    },
                }
            }
        }
    };
}
pub(in crate::network) use object_with_keys;

/// Sets a key.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(in crate::network) struct PutBody {
    /// The key, as UTF-8 text.
    key: Option<String>,
    /// The key in base64.
    key_base64: Option<String>,
    /// The value, as UTF-8 text.
    value: Option<String>,
    /// The value in base64.
    value_base64: Option<String>,
    /// ID of the lease to attach the key to; none if absent or zero.
    lease: Option<i64>,
    /// Keep the key's current value. The key must exist.
    #[serde(default)]
    keep_value: bool,
    /// Keep the key's current lease. The key must exist.
    #[serde(default)]
    keep_lease: bool,
    /// Return the previous key-value pair.
    #[serde(default)]
    previous: bool,
}

impl PutBody {
    /// Validates and converts the operation. `path` locates it in errors.
    pub(in crate::network) fn into_op(self, path: &JsonPath<'_>) -> Result<PutOp, HttpError> {
        let key = BytesField { text: ("key", self.key), base64: ("key_base64", self.key_base64) };
        let value = BytesField { text: ("value", self.value), base64: ("value_base64", self.value_base64) };
        let key = required_key(key, path)?;
        let value = match (value.bytes(path)?, self.keep_value) {
            (Some(_), true) => return Err(path.invalid("has a value and keep_value; specify only one")),
            (None, false) => return Err(path.invalid("needs value, value_base64 or keep_value")),
            (value, _) => value,
        };
        let lease = match (self.lease, self.keep_lease) {
            (Some(_), true) => return Err(path.invalid("has lease and keep_lease; specify only one")),
            (None, true) => None,
            (lease, false) => Some(lease.unwrap_or(0)),
        };
        Ok(PutOp { key, value, lease, want_previous: self.previous })
    }
}

object_with_keys! {
    /// Deletes a range of keys.
    DeleteBody {
        /// Return the deleted key-value pairs.
        #[serde(default)]
        previous: bool,
    }
}

impl DeleteBody {
    /// Validates and converts the operation. `path` locates it in errors.
    pub(in crate::network) fn into_op(mut self, path: &JsonPath<'_>) -> Result<DeleteOp, HttpError> {
        Ok(DeleteOp { keys: self.take_keys().range(path)?, want_previous: self.previous })
    }
}
