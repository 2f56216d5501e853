//! Fuzzes the keys, values and ranges in the body of `/v1/txn`, which `/v1/batch` shares, and the paths in its errors.
//!
//! The server must accept exactly the unambiguous ones, and read back any bytes that a client has encoded. The path of an
//! error must be short.

#![no_main]

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use kvorum_api::{BytesField, KeyRangeFields, PutBody, TxnBody};
use kvorum_core::keyspace::KeyRange;
use libfuzzer_sys::fuzz_target;

use crate::network::v1;

/// The longest path, including its ellipsis.
const MAX_PATH_CHARS: usize = 161;

#[path = "../../../src/network"]
#[expect(dead_code, reason = "the server uses more of these files than the target does")]
mod network {
    /// A stand-in, because the real error is an Actix response.
    mod error {
        pub(super) struct HttpError(String);

        impl HttpError {
            pub(super) fn invalid(message: String) -> Self {
                Self(message)
            }
        }
    }

    mod http {
        pub(super) mod json_path;
    }

    pub(crate) mod v1 {
        mod op_json;

        use bytes::Bytes;
        use kvorum_api::{BytesField, KeyRangeFields, PutBody, TxnBody};
        use kvorum_core::command::PutOp;
        use kvorum_core::keyspace::KeyRange;

        use super::http::json_path::{self, JsonPath};

        pub(crate) fn read_value(field: BytesField) -> Option<Bytes> {
            op_json::decode_value(field, &JsonPath::Root).ok()?
        }

        pub(crate) fn read_range(fields: KeyRangeFields) -> Option<KeyRange> {
            op_json::into_range(fields, &JsonPath::Root).ok()
        }

        pub(crate) fn read_put(body: PutBody) -> Option<PutOp> {
            op_json::into_put(body, &JsonPath::Root).ok()
        }

        pub(crate) fn locate(json: &[u8], error: &serde_json::Error) -> Option<String> {
            json_path::locate::<TxnBody>(json, error)
        }
    }
}

/// What a text field and its Base64 field say together.
#[derive(Debug, PartialEq)]
enum Given {
    Nothing,
    Data(Bytes),
    Invalid,
}

fuzz_target!(|json: &[u8]| {
    assert_eq!(v1::read_value(BytesField::shorter(json)).as_deref(), Some(json));

    match kvorum_json::from_slice::<TxnBody>(json) {
        Ok(txn) => check_txn(txn),
        Err(error) => {
            let path = v1::locate(json, &error).unwrap_or_default();
            assert!(path.chars().count() <= MAX_PATH_CHARS, "{path}");
        }
    }
});

fn check_txn(txn: TxnBody) {
    for mut compare in txn.compare {
        check_range(compare.take_keys());
    }
    for op in txn.then.into_iter().chain(txn.otherwise) {
        if let Some(put) = op.put {
            check_put(*put);
        }
        if let Some(mut delete) = op.delete {
            check_range(delete.take_keys());
        }
        if let Some(mut get) = op.get {
            check_range(get.take_keys());
        }
        if let Some(nested) = op.txn {
            check_txn(*nested);
        }
    }
}

fn check_range(fields: KeyRangeFields) {
    use Given::{Data, Nothing};

    let selectors = [&fields.key, &fields.prefix, &fields.start, &fields.end];
    let expected = match selectors.map(|field| given(field.text.as_deref(), field.base64.as_deref())) {
        [Data(key), Nothing, Nothing, Nothing] if !key.is_empty() => Some(KeyRange::One(key)),
        [Nothing, Data(prefix), Nothing, Nothing] => Some(KeyRange::prefix(prefix)),
        [Nothing, Nothing, Data(start), Nothing] => Some(KeyRange::From(start)),
        [Nothing, Nothing, Data(start), Data(end)] if start < end => Some(KeyRange::Between { start, end }),
        _ => None,
    };
    assert_eq!(v1::read_range(fields), expected);
}

fn check_put(body: PutBody) {
    let key = given(body.key.as_deref(), body.key_base64.as_deref());
    let value = given(body.value.as_deref(), body.value_base64.as_deref());
    let has_key = matches!(&key, Given::Data(bytes) if !bytes.is_empty());
    let has_one_value = matches!((&value, body.keep_value), (Given::Data(_), false) | (Given::Nothing, true));
    let has_one_lease = body.lease.is_none() || !body.keep_lease;
    let lease = if body.keep_lease { None } else { Some(body.lease.unwrap_or(0)) };

    let put = v1::read_put(body);
    assert_eq!(put.is_some(), has_key && has_one_value && has_one_lease);
    if let Some(put) = put {
        assert_eq!(Given::Data(put.key), key);
        assert_eq!(put.value.map_or(Given::Nothing, Given::Data), value);
        assert_eq!(put.lease, lease);
    }
}

fn given(text: Option<&str>, base64: Option<&str>) -> Given {
    match (text, base64) {
        (None, None) => Given::Nothing,
        (Some(text), None) => Given::Data(Bytes::copy_from_slice(text.as_bytes())),
        (None, Some(base64)) => {
            STANDARD.decode(base64).map_or(Given::Invalid, |bytes| Given::Data(bytes.into()))
        }
        (Some(_), Some(_)) => Given::Invalid,
    }
}
