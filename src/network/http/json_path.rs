//! The place of a mistake in a client's JSON: `then[3].put.key`.
//!
//! For a refusal of Serde's, [`locate`] reads the text again and notes the way. A part that is refused later, for
//! its meaning, is reached by a [`JsonPath`]. Neither costs anything while nothing is wrong.

use std::fmt;

use serde::de::DeserializeOwned;
use serde_path_to_error::Segment;

use crate::network::error::Failure;

/// Longer places are cut, and the end is what is kept.
const MAX_PLACE_CHARS: usize = 160;
/// Longer names of fields are cut: a client may send any.
const MAX_NAME_CHARS: usize = 32;

/// The way to a part of a JSON document, made of borrowed steps so that it costs
/// nothing as long as nothing is wrong.
#[derive(Debug, Clone, Copy)]
pub(in crate::network) enum JsonPath<'a> {
    /// The whole document.
    Root,
    /// A field of an object.
    Field(&'a JsonPath<'a>, &'static str),
    /// An item of a list.
    Item(&'a JsonPath<'a>, usize),
}

impl JsonPath<'_> {
    /// The field `name` of what is here.
    pub(in crate::network) fn field(&self, name: &'static str) -> JsonPath<'_> {
        JsonPath::Field(self, name)
    }

    /// The item of what is here at `index`.
    pub(in crate::network) fn item(&self, index: usize) -> JsonPath<'_> {
        JsonPath::Item(self, index)
    }

    /// Says what is wrong here: `then[3].put.value_base64` and then `what`.
    pub(in crate::network) fn refuse(&self, what: impl fmt::Display) -> Failure {
        Failure::invalid(format!("{} {what}", shortened(self.to_string())))
    }
}

impl fmt::Display for JsonPath<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Root => f.write_str("the body"),
            Self::Field(Self::Root, name) => f.write_str(name),
            Self::Field(parent, name) => write!(f, "{parent}.{name}"),
            Self::Item(Self::Root, index) => write!(f, "[{index}]"),
            Self::Item(parent, index) => write!(f, "{parent}[{index}]"),
        }
    }
}

/// The place in `json` of an `error` about its content as a `T`; `None` for the whole document and for text
/// that is no JSON at all.
pub(in crate::network) fn locate<T: DeserializeOwned>(
    json: &[u8],
    error: &serde_json::Error,
) -> Option<String> {
    if !error.is_data() {
        return None;
    }
    let again = serde_path_to_error::deserialize::<_, T>(&mut serde_json::Deserializer::from_slice(json));
    // The way to a field that is there twice ends at its object.
    let message = error.to_string();
    let twice = message.strip_prefix("duplicate field `").and_then(|rest| rest.split('`').next());
    let twice = twice.map(|name| Segment::Map { key: name.to_owned() });
    let mut place = String::new();
    for step in again.err()?.path().iter().chain(&twice) {
        match step {
            Segment::Map { key: name } | Segment::Enum { variant: name } => {
                place.extend((!place.is_empty()).then_some('.'));
                place.extend(name.chars().take(MAX_NAME_CHARS));
            }
            Segment::Seq { index } => place.extend(["[", &index.to_string(), "]"]),
            Segment::Unknown => {}
        }
    }
    (!place.is_empty()).then(|| shortened(place))
}

/// How many objects and lists a JSON text has, which bounds how many values it is read into:
/// what has fields is read from a list of their values as well. The text need not be well-formed.
pub(in crate::network) fn count_objects(json: &[u8]) -> usize {
    let (mut count, mut is_text, mut bytes) = (0, false, json.iter());
    while let Some(byte) = bytes.next() {
        match byte {
            b'"' => is_text = !is_text,
            b'\\' if is_text => _ = bytes.next(),
            b'{' | b'[' if !is_text => count += 1,
            _ => {}
        }
    }
    count
}

fn shortened(place: String) -> String {
    let too_many = place.chars().count().saturating_sub(MAX_PLACE_CHARS);
    if too_many == 0 {
        return place;
    }
    let kept: String = place.chars().skip(too_many).collect();
    format!("…{kept}")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde::Deserialize;

    use super::*;

    #[derive(Debug, PartialEq, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Tree {
        #[serde(default)]
        a: Vec<Tree>,
        #[serde(default, rename = "b\"{[,")]
        b: Option<Box<Tree>>,
        #[serde(default)]
        n: i64,
    }

    fn place_of(json: &str) -> Option<String> {
        let error = serde_json::from_str::<Tree>(json).unwrap_err();
        locate::<Tree>(json.as_bytes(), &error)
    }

    #[test]
    fn an_error_is_located_by_fields_and_indexes() {
        for (json, place) in [
            (r#"{"n":"x"}"#, "n"),
            (r#"{"n":1.5,"a":[]}"#, "n"),
            (r#"{"a":[{"n":1},{"n":1},{"n":null}]}"#, "a[2].n"),
            (r#"{"a":[{"n":1}, 7 ,{"n":2}]}"#, "a[1]"),
            (r#"{"n":1,"a":{"x":1}}"#, "a"),
            (r#"{"a":[{},{"a":[{"c":1}]}]}"#, "a[1].a[0].c"),
            (r#"{"a":[{},{"n":1,"n":2}]}"#, "a[1].n"),
            ("{\"a\":[\n{\"n\":1},\n\n {\"n\" :\n [] } ]}", "a[1].n"),
            (r#"{"b\"{[,":{"n":true}}"#, r#"b"{[,.n"#),
        ] {
            assert_eq!(place_of(json).as_deref(), Some(place), "{json}");
        }
        for root in ["1", "{", r#"{"a":[{]}"#, ""] {
            assert_eq!(place_of(root), None, "{root}");
        }
    }

    #[test]
    fn deep_and_long_places_are_cut_at_their_begin() {
        let deep = format!("{}{}{}", r#"{"a":[{},"#.repeat(40), r#"{"n":"x"}"#, "]}".repeat(40));
        let place = place_of(&deep).unwrap();
        assert!(place.starts_with('…') && place.ends_with("a[1].a[1].n"), "{place}");
        assert_eq!(place.chars().count(), MAX_PLACE_CHARS + 1);
        let long = format!(r#"{{"{}":1}}"#, "x".repeat(100_000));
        assert_eq!(place_of(&long), Some("x".repeat(MAX_NAME_CHARS)));
    }

    #[test]
    fn a_place_is_told_by_its_steps() {
        let (root, list, item) = (JsonPath::Root, JsonPath::Root.field("then"), JsonPath::Root.item(4));
        let inner = list.item(3);
        assert_eq!(inner.field("put").to_string(), "then[3].put");
        assert_eq!(item.to_string(), "[4]");
        assert_eq!(root.refuse("is wrong").to_string(), "the body is wrong");
    }

    #[test]
    fn objects_and_lists_are_counted_outside_of_strings() {
        assert_eq!(count_objects(br#"{"a{":["{\"{[",{},{"b":{}}]}"#), 5);
        assert_eq!(count_objects(b"[null,[],[[]]]"), 4);
    }

    proptest! {
        #[test]
        fn any_text_is_searched_without_trouble(json in any::<Vec<u8>>()) {
            count_objects(&json);
            if let Err(error) = serde_json::from_slice::<Tree>(&json) {
                locate::<Tree>(&json, &error);
            }
        }
    }
}
