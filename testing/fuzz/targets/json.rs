//! Fuzzes the measuring and parsing of untrusted JSON.
//!
//! An outline must agree with a slow, simple reference implementation, however the text is split. The parser must agree
//! with `serde_json`, and its errors must be short. Any key and value must round-trip through an item.

#![no_main]

use bytes::Bytes;
use kvorum_api::{BatchBody, Item, TxnBody};
use kvorum_json::{Field, Fields, Outline};
use libfuzzer_sys::fuzz_target;
use serde::de::DeserializeOwned;
use serde_json::Value;

/// The longest name of a field that the parser accepts.
const MAX_NAME_BYTES: usize = 4 << 10;
/// The depth up to which an outline knows which containers are arrays.
const EXACT_DEPTH: usize = 128;

fuzz_target!(|data: &[u8]| {
    let Some((size, json)) = data.split_first() else { return };
    check_outline(json, usize::from(*size) + 1);

    if json.len() <= MAX_NAME_BYTES {
        check_parser(json, Value::clone);
        check_parser(json, Item::clone);
        check_parser(json, TxnBody::to_json);
        check_parser(json, BatchBody::to_json);
    }
    check_error_size(json);

    let (key, value) = json.split_at(json.len().min(usize::from(*size)));
    check_item(Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
});

fn check_outline(json: &[u8], piece_size: usize) {
    let whole = Outline::of(json);
    let mut pieced = Outline::default();
    for piece in json.chunks(piece_size) {
        pieced.feed(piece);
    }
    assert_eq!(format!("{pieced:?}"), format!("{whole:?}"), "splitting makes no difference");

    let structure = without_strings(json);
    let mut expected = Outline::default();
    let mut open = Vec::new();
    for byte in structure {
        match byte {
            b',' => expected.commas += 1,
            b'{' | b'[' => {
                expected.containers += 1;
                expected.items += usize::from(open.last() == Some(&b'['));
                open.push(byte);
                expected.depth = expected.depth.max(open.len());
            }
            b'}' | b']' => {
                open.pop();
            }
            _ => {}
        }
    }

    let counts = |outline: &Outline| (outline.containers, outline.commas, outline.depth);
    assert_eq!(counts(&whole), counts(&expected));
    assert!(whole.items == expected.items || whole.depth > EXACT_DEPTH);
}

fn without_strings(json: &[u8]) -> Vec<u8> {
    let mut outside = Vec::new();
    let mut is_in_string = false;
    let mut rest = json.iter().copied();
    while let Some(byte) = rest.next() {
        if byte == b'"' {
            is_in_string = !is_in_string;
        } else if !is_in_string {
            outside.push(byte);
        } else if byte == b'\\' {
            rest.next();
        }
    }
    outside
}

/// Asserts that both parsers reject `json`, or read values with the same `content`.
fn check_parser<T: DeserializeOwned, C: PartialEq>(json: &[u8], content: fn(&T) -> C) {
    let ours = kvorum_json::from_slice::<T>(json);
    let theirs = serde_json::from_slice::<T>(json);
    assert!(ours.as_ref().ok().map(content) == theirs.as_ref().ok().map(content), "{:?}", ours.err());
}

/// Replaces the first `@` with more text than an error may quote.
fn check_error_size(json: &[u8]) {
    let Some(at) = json.iter().position(|byte| *byte == b'@') else { return };
    let mut long = json.to_vec();
    long.splice(at..=at, "\x7f\u{e9}".repeat(MAX_NAME_BYTES).into_bytes());

    if let Err(error) = kvorum_json::from_slice::<TxnBody>(&long) {
        assert!(error.to_string().len() < 2 * MAX_NAME_BYTES, "{error}");
    }
}

fn check_item(key: Bytes, value: Bytes) {
    let expected = Item::new(key.clone(), Some(value.clone()), 1, 2, 3);
    let fields = Fields(vec![
        ("key", Field::Bytes(Some(key))),
        ("value", Field::Bytes(Some(value))),
        ("create_revision", Field::Number(Some(1))),
        ("mod_revision", Field::Number(Some(2))),
        ("version", Field::Number(Some(3))),
    ]);
    assert_eq!(kvorum_json::from_slice::<Item>(&fields.to_vec()).ok(), Some(expected));
}
