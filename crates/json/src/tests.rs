//! Tests that parsing accepts what `serde_json` does, that its errors are short, and of outlines.

use std::collections::BTreeMap;

use proptest::prelude::*;
use serde::Deserialize;

use super::*;

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Sample {
    text: Option<String>,
    flag: bool,
    id: Option<Id>,
    shapes: Vec<Shape>,
    by_number: BTreeMap<u64, f64>,
}

#[derive(Debug, PartialEq, Deserialize)]
struct Id(i64);

#[derive(Debug, PartialEq, Deserialize)]
enum Shape {
    Unit,
    Newtype(u8),
    Tuple(u8, u8),
    Struct { field: u8 },
}

#[test]
fn from_slice_accepts_and_rejects_what_serde_json_does() {
    let long_value = format!(r#"{{"text": "{}"}}"#, r#"\"x:"#.repeat(10_000));
    for json in [
        r#"{"text":"a\n","flag":true,"id":-1,"by_number":{"7":1.5}}"#,
        r#"{"text":null,"shapes":["Unit",{"Unit":null},{"Newtype":1},{"Tuple":[1,2]},{"Struct":{"field":1}}]}"#,
        r#"["a",true]"#,
        long_value.as_str(),
        r#"{"shapes":[{}]}"#,
        r#"{"shapes":["Newtype"]}"#,
        r#"{"shapes":[{"Newtype":1,"Unit":null}]}"#,
        r#"{"shapes":[{"Tuple":[1,2,3]}]}"#,
        r#"{"id":1.5}"#,
        "{} x",
        "",
    ] {
        let json = json.as_bytes();
        assert_eq!(from_slice::<Sample>(json).ok(), serde_json::from_slice::<Sample>(json).ok());
    }
}

#[test]
fn error_is_short_wherever_a_long_string_stands() {
    for (template, expected) in [
        ("@", "expected struct Sample"),
        ("{@:1}", "a field's name has over 4096 bytes"),
        (r#"{"text":"",@"#, "a field's name has over 4096 bytes"),
        (r#"{"flag":@}"#, "expected a boolean"),
        (r#"{"id":@}"#, "expected i64"),
        (r#"{"shapes":@}"#, "expected a sequence"),
        (r#"{"shapes":[@]}"#, "unknown variant"),
        (r#"{"shapes":[{@:1}]}"#, "a field's name has over 4096 bytes"),
        (r#"{"shapes":[{"Unit":@}]}"#, "expected unit"),
        (r#"{"shapes":[{"Tuple":@}]}"#, "invalid type"),
        (r#"{"shapes":[{"Struct":@}]}"#, "invalid type"),
    ] {
        let json = template.replace('@', &format!("\"{}\"", "\x7fé".repeat(50_000)));
        let error = from_slice::<Sample>(json.as_bytes()).unwrap_err().to_string();
        assert!(error.len() < 600 && error.contains(expected), "{template}: {error:.600}");
    }
}

#[test]
fn name_limit_is_exact_with_and_without_outline() {
    for (length, is_valid) in [(MAX_NAME_BYTES, true), (MAX_NAME_BYTES + 1, false)] {
        let json = format!(r#"{{"{}":1}}"#, "x".repeat(length)).into_bytes();
        assert_eq!(from_slice::<BTreeMap<String, u8>>(&json).is_ok(), is_valid);
        assert_eq!(from_outlined::<BTreeMap<String, u8>>(&json, &Outline::of(&json)).is_ok(), is_valid);
    }
}

#[test]
fn outline_ignores_string_contents_for_any_pieces() {
    let json = br#"{"a{":["\"{[\\",{},{"name":{"b":"a longer value"}}],"c":[[]]}"#;
    for size in 1..=json.len() {
        let mut outline = Outline::default();
        for piece in json.chunks(size) {
            outline.feed(piece);
        }
        assert_eq!((outline.containers, outline.items, outline.depth, outline.longest_name), (7, 3, 4, 4));
    }
    assert_eq!(Outline::of(&b"[".repeat(100_000)).depth, 100_000);
    assert_eq!(Outline::of(b"]}]{").depth, 1);
}

/// Returns the number of containers and the longest name in an object whose one field has the JSON string `name`.
fn measure_name(name: &str, piece_bytes: usize) -> (usize, usize) {
    let json = format!(r#"{{"{name}":["{}",{{}}]}}"#, r#"\"{"#.repeat(40));
    let mut outline = Outline::default();
    for piece in json.as_bytes().chunks(piece_bytes) {
        outline.feed(piece);
    }
    (outline.containers, outline.longest_name)
}

#[test]
fn outline_finds_end_of_string_at_any_distance_from_escaped_quote() {
    for distance in 0..100 {
        for end in ["", r"\\", r"\\\\", r#"\""#, r#"\\\""#, r#"\"\\"#] {
            let name = format!(r#"\"{}{end}"#, "[".repeat(distance));
            for piece_bytes in [1, 2, 3, 37, usize::MAX] {
                assert_eq!(measure_name(&name, piece_bytes), (3, name.len()), "{name} by {piece_bytes}");
            }
        }
    }
}

proptest! {
    #[test]
    fn outline_ends_string_where_serde_json_does(
        text in r#"(["{a\n]{0,60}\\{0,3}){0,8}"#,
        piece_bytes in 1..500_usize,
    ) {
        let quoted = serde_json::to_string(&text).unwrap();
        let name = quoted.strip_prefix('"').unwrap().strip_suffix('"').unwrap();
        prop_assert_eq!(measure_name(name, piece_bytes), (3, name.len()));
    }
}
