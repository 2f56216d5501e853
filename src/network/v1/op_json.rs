//! Validates the JSON that `/v1/txn` and `/v1/batch` share: key ranges, puts and deletes.
//!
//! A key or value is given either as text or, in a separate field, as base64. Ambiguous or contradictory
//! input is rejected with its JSON path. Each `path` here locates the enclosing object.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use kvorum_api::{BytesField, DeleteBody, KeyRangeFields, PutBody};
use kvorum_core::command::{DeleteOp, PutOp};
use kvorum_core::keyspace::KeyRange;

use crate::network::error::HttpError;
use crate::network::http::json_path::JsonPath;

/// The names of a text field and of its base64 field.
type Names = (&'static str, &'static str);

const KEY: Names = ("key", "key_base64");
const PREFIX: Names = ("prefix", "prefix_base64");
const START: Names = ("start", "start_base64");
const END: Names = ("end", "end_base64");
const VALUE: Names = ("value", "value_base64");

/// Returns the name of the field that is set.
fn name_of(field: &BytesField, (text, base64): Names) -> &'static str {
    if field.text.is_some() { text } else { base64 }
}

/// Decodes the bytes, if either field is set.
fn decode(field: BytesField, (text, base64): Names, path: &JsonPath<'_>) -> Result<Option<Bytes>, HttpError> {
    match (field.text, field.base64) {
        (None, None) => Ok(None),
        (Some(plain), None) => Ok(Some(plain.into())),
        (None, Some(encoded)) => match STANDARD.decode(encoded) {
            Ok(bytes) => Ok(Some(bytes.into())),
            Err(error) => Err(path.field(base64).invalid(format!("is not base64 ({error})"))),
        },
        (Some(_), Some(_)) => Err(path.invalid(format!("has both {text} and {base64}; specify only one"))),
    }
}

/// Decodes a value, if there is one.
pub(super) fn decode_value(field: BytesField, path: &JsonPath<'_>) -> Result<Option<Bytes>, HttpError> {
    decode(field, VALUE, path)
}

/// Decodes a required, non-empty key.
fn required_key(field: BytesField, path: &JsonPath<'_>) -> Result<Bytes, HttpError> {
    let name = name_of(&field, KEY);
    match decode(field, KEY, path)? {
        None => Err(path.invalid("needs a key")),
        Some(key) if key.is_empty() => Err(path.field(name).invalid("is empty; a key has at least one byte")),
        Some(key) => Ok(key),
    }
}

/// Validates and converts a key range.
pub(super) fn into_range(fields: KeyRangeFields, path: &JsonPath<'_>) -> Result<KeyRange, HttpError> {
    let KeyRangeFields { key, prefix, start, end } = fields;
    let selectors = [&key, &prefix, &start].into_iter().filter(|field| field.is_some()).count();
    if selectors != 1 {
        return Err(path.invalid("must specify exactly one of key, prefix and start"));
    }
    let end_name = name_of(&end, END);
    if end.is_some() && !start.is_some() {
        return Err(path.field(end_name).invalid("is only valid together with start"));
    }

    if key.is_some() {
        return Ok(KeyRange::One(required_key(key, path)?));
    }
    if let Some(prefix) = decode(prefix, PREFIX, path)? {
        return Ok(KeyRange::prefix(prefix));
    }
    match (decode(start, START, path)?.unwrap_or_default(), decode(end, END, path)?) {
        (start, None) => Ok(KeyRange::From(start)),
        (start, Some(end)) if end > start => Ok(KeyRange::Between { start, end }),
        (_, Some(_)) => Err(path.field(end_name).invalid("must come after start in bytewise order")),
    }
}

/// Validates and converts a put.
pub(super) fn into_put(body: PutBody, path: &JsonPath<'_>) -> Result<PutOp, HttpError> {
    let key = required_key(BytesField { text: body.key, base64: body.key_base64 }, path)?;
    let value = decode_value(BytesField { text: body.value, base64: body.value_base64 }, path)?;
    let value = match (value, body.keep_value) {
        (Some(_), true) => return Err(path.invalid("has a value and keep_value; specify only one")),
        (None, false) => return Err(path.invalid("needs value, value_base64 or keep_value")),
        (value, _) => value,
    };
    let lease = match (body.lease, body.keep_lease) {
        (Some(_), true) => return Err(path.invalid("has lease and keep_lease; specify only one")),
        (None, true) => None,
        (lease, false) => Some(lease.unwrap_or(0)),
    };
    Ok(PutOp { key, value, lease, want_previous: body.previous })
}

/// Validates and converts a delete.
pub(super) fn into_delete(mut body: DeleteBody, path: &JsonPath<'_>) -> Result<DeleteOp, HttpError> {
    Ok(DeleteOp { keys: into_range(body.take_keys(), path)?, want_previous: body.previous })
}
