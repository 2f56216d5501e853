//! JSON paths that locate an error in a request body, such as `then[3].put.key`.
//!
//! After a deserialization error, [`locate`] parses the text again and tracks the path. Later semantic
//! validation tracks it with a [`JsonPath`]. Neither costs anything for valid input.

use std::fmt;

use kvorum_json::Terse;
use serde::de::DeserializeOwned;
use serde_path_to_error::Segment;

use crate::network::error::HttpError;

/// Longer paths are truncated at the front.
const MAX_PATH_CHARS: usize = 160;
/// Longer field names are truncated, because they come from the client.
const MAX_NAME_CHARS: usize = 32;

/// A path into a JSON document. It is a linked list of borrowed segments, so building it does not allocate.
#[derive(Debug, Clone, Copy)]
pub(in crate::network) enum JsonPath<'a> {
    /// The whole document.
    Root,
    /// A field of an object.
    Field(&'a JsonPath<'a>, &'static str),
    /// An element of an array.
    Item(&'a JsonPath<'a>, usize),
}

impl JsonPath<'_> {
    /// Returns the path of the field `name` below this one.
    pub(in crate::network) fn field(&self, name: &'static str) -> JsonPath<'_> {
        JsonPath::Field(self, name)
    }

    /// Returns the path of the array element at `index` below this one.
    pub(in crate::network) fn item(&self, index: usize) -> JsonPath<'_> {
        JsonPath::Item(self, index)
    }

    /// Returns an invalid-request error whose message is this path followed by `what`.
    pub(in crate::network) fn invalid(&self, what: impl fmt::Display) -> HttpError {
        HttpError::invalid(format!("{} {what}", truncate_front(self.to_string())))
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

/// Returns the path at which deserializing `json` as a `T` failed with `error`. Returns `None` for an error
/// at the root and for a syntax error.
pub(in crate::network) fn locate<T: DeserializeOwned>(
    json: &[u8],
    error: &serde_json::Error,
) -> Option<String> {
    if !error.is_data() || kvorum_json::check_names(json).is_err() {
        return None;
    }
    let mut reader = serde_json::Deserializer::from_slice(json);
    let reparsed = serde_path_to_error::deserialize::<_, T>(Terse(&mut reader));
    // For a duplicate field, the tracked path ends at the enclosing object.
    let message = error.to_string();
    let duplicate = message.strip_prefix("duplicate field `").and_then(|rest| rest.split('`').next());
    let duplicate = duplicate.map(|name| Segment::Map { key: name.to_owned() });
    let mut path = String::new();
    for segment in reparsed.err()?.path().iter().chain(&duplicate) {
        match segment {
            Segment::Map { key: name } | Segment::Enum { variant: name } => {
                path.extend((!path.is_empty()).then_some('.'));
                path.extend(name.chars().take(MAX_NAME_CHARS));
            }
            Segment::Seq { index } => path.extend(["[", &index.to_string(), "]"]),
            Segment::Unknown => {}
        }
    }
    if path.is_empty() { None } else { Some(truncate_front(path)) }
}

fn truncate_front(path: String) -> String {
    let excess = path.chars().count().saturating_sub(MAX_PATH_CHARS);
    if excess == 0 {
        return path;
    }
    let kept: String = path.chars().skip(excess).collect();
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

    fn error_path(json: &str) -> Option<String> {
        let error = serde_json::from_str::<Tree>(json).unwrap_err();
        locate::<Tree>(json.as_bytes(), &error)
    }

    #[test]
    fn error_is_located_by_fields_and_indexes() {
        for (json, path) in [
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
            assert_eq!(error_path(json).as_deref(), Some(path), "{json}");
        }
        for root in ["1", "{", r#"{"a":[{]}"#, ""] {
            assert_eq!(error_path(root), None, "{root}");
        }
    }

    #[test]
    fn long_paths_are_truncated_at_the_front() {
        let deep = format!("{}{}{}", r#"{"a":[{},"#.repeat(40), r#"{"n":"x"}"#, "]}".repeat(40));
        let path = error_path(&deep).unwrap();
        assert!(path.starts_with('…') && path.ends_with("a[1].a[1].n"), "{path}");
        assert_eq!(path.chars().count(), MAX_PATH_CHARS + 1);
        let long = format!(r#"{{"{}":1}}"#, "x".repeat(1_000));
        assert_eq!(error_path(&long), Some("x".repeat(MAX_NAME_CHARS)));
    }

    #[test]
    fn json_path_displays_its_segments() {
        let (root, list, item) = (JsonPath::Root, JsonPath::Root.field("then"), JsonPath::Root.item(4));
        let inner = list.item(3);
        assert_eq!(inner.field("put").to_string(), "then[3].put");
        assert_eq!(item.to_string(), "[4]");
        assert_eq!(root.invalid("is wrong").to_string(), "the body is wrong");
    }

    proptest! {
        #[test]
        fn arbitrary_input_never_panics(json in any::<Vec<u8>>()) {
            if let Err(error) = serde_json::from_slice::<Tree>(&json) {
                locate::<Tree>(&json, &error);
            }
        }
    }
}
