//! Compares what this build writes with the bytes that are recorded for the same format version.
//!
//! Each line of `tests/format_fixtures/*.encodings` has a kind, a version and one sample's bytes. Those files never change,
//! so a new encoding can be recorded only under a new version.

use std::fmt::Display;
use std::fs;

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/format_fixtures");

/// Asserts that the encoded `samples` of `kind` are those recorded for its `version`.
#[track_caller]
pub fn assert_encoding(
    kind: &str,
    version: impl Display,
    samples: impl IntoIterator<Item = impl AsRef<[u8]>>,
) {
    let prefix = format!("{kind} {version} ");
    let written: Vec<_> =
        samples.into_iter().map(|bytes| format!("{prefix}{}", bytes.as_ref().escape_ascii())).collect();
    let recorded = recorded_lines(&prefix);

    assert!(
        !recorded.is_empty(),
        "version {version} of {kind} is not recorded; put these lines into a new file, tests/format_fixtures/NAME.encodings:\n{}",
        written.join("\n")
    );
    for at in 0..written.len().max(recorded.len()) {
        assert_eq!(
            written.get(at),
            recorded.get(at),
            "{kind} has changed its encoding, but is still version {version}; see \"Changing storage and wire formats\" in \
             CONTRIBUTING.md"
        );
    }
}

fn recorded_lines(prefix: &str) -> Vec<String> {
    let mut lines = Vec::new();
    for entry in fs::read_dir(FIXTURES).expect("the fixtures are in the checkout") {
        let path = entry.expect("the fixtures can be listed").path();
        if path.extension().is_some_and(|extension| extension == "encodings") {
            let text = fs::read_to_string(path).expect("recorded encodings are ASCII");
            lines.extend(text.lines().filter(|line| line.starts_with(prefix)).map(str::to_owned));
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[should_panic(expected = "revision-times has changed its encoding, but is still version 1")]
    fn other_bytes_under_a_recorded_version_fail() {
        assert_encoding("revision-times", 1, [b"KVMOMENT, and records of another length"]);
    }

    #[test]
    #[should_panic(expected = "version 99 of revision-times is not recorded")]
    fn version_without_a_record_fails() {
        assert_encoding("revision-times", 99, [b"KVMOMENT"]);
    }
}
