//! Fuzzes the readers of Kvorum's and Consul's exports, and the mapping of keys to files.
//!
//! Any key and value must round-trip through a line, and neither the encoding nor the line ends of a file may matter.
//! Consul's export must be read as `serde_json` reads it at once. A key's file must stay in its directory, and map back to
//! the key.

#![no_main]

use std::os::unix::ffi::OsStrExt as _;
use std::path::{Component, Path};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use kvorum_json::{Field, Fields};
use kvorum_units as output;
use libfuzzer_sys::fuzz_target;
use serde::Deserialize;

use crate::cli::failure;
use crate::cli::history::apply::read_consul;
use crate::cli::import::json_lines::LineSource;
use crate::cli::import::{Record, Source as _};
use crate::cli::key_files::{is_skipped, relative_path};

/// The flags with which Consul marks the keys of locks and semaphores.
const LOCK_FLAGS: [u64; 2] = [0x2ddc_cbc0_58a5_0c18, 0xe0f6_9a2b_aa41_4de0];

/// The keys of Consul's export with their values. A lock has none.
type ConsulKeys = Vec<(Bytes, Option<Bytes>)>;

#[path = "../../../crates/cli/src"]
#[expect(dead_code, reason = "the CLI uses more of these files than the target does")]
mod cli {
    pub(crate) mod key_files;

    /// A stand-in, because the real error converts those of the client.
    pub(crate) mod failure {
        use std::fmt::Display;
        use std::path::Path;

        pub(crate) struct Failure(String);

        impl Failure {
            pub(crate) fn failed(code: &str, message: impl Display) -> Self {
                Self(format!("{code}: {message}"))
            }

            pub(crate) fn cannot_read(path: &Path, error: impl Display) -> Self {
                Self(format!("{}: {error}", path.display()))
            }

            pub(crate) fn hint(self, hint: &str) -> Self {
                Self(self.0 + hint)
            }

            pub(crate) fn multiline_hint(self, hint: &str) -> Self {
                self.hint(hint)
            }
        }
    }

    pub(crate) mod import {
        pub(crate) mod json_lines;

        use bytes::Bytes;

        use crate::failure::Failure;

        #[derive(Debug, PartialEq)]
        pub(crate) struct Record {
            pub(crate) key: Bytes,
            pub(crate) value: Bytes,
            pub(crate) ttl: Option<u64>,
            pub(crate) line: u64,
        }

        pub(crate) trait Source {
            const UNIT: &'static str;

            fn next(&mut self) -> Result<Option<Record>, Failure>;

            fn fraction_read(&self) -> Option<f64>;
        }
    }

    pub(crate) mod history {
        pub(crate) mod apply {
            mod consul;

            use std::path::Path;

            use crate::ConsulKeys;

            pub(crate) fn read_consul(text: &[u8]) -> Option<ConsulKeys> {
                let mut source = source::Source::default();
                consul::read(text, Path::new("input"), &mut source).ok()?;
                Some(source.keys)
            }

            /// A stand-in, because the real source also reads a cluster.
            mod source {
                use bytes::Bytes;

                use crate::ConsulKeys;
                use crate::failure::Failure;

                pub(super) const MAX_BYTES: usize = 256 << 20;

                #[derive(Default)]
                pub(super) struct Source {
                    pub(super) origin: String,
                    pub(super) flagged: u64,
                    pub(super) keys: ConsulKeys,
                }

                impl Source {
                    pub(super) fn add(&mut self, key: Bytes, value: Bytes) -> Result<(), Failure> {
                        self.admit(key, Some(value))
                    }

                    pub(super) fn add_leased(&mut self, key: Bytes, _name: Bytes) -> Result<(), Failure> {
                        self.admit(key, None)
                    }

                    fn admit(&mut self, key: Bytes, value: Option<Bytes>) -> Result<(), Failure> {
                        if key.is_empty() {
                            return Err(Failure::failed("input", "an empty key"));
                        }
                        self.keys.push((key, value));
                        Ok(())
                    }
                }

                pub(super) fn too_large(origin: &str) -> Failure {
                    Failure::failed("input", origin)
                }
            }
        }
    }
}

fuzz_target!(|data: &[u8]| {
    let Some((key_size, input)) = data.split_first() else { return };
    check_lines(input);
    assert_eq!(read_consul(input), read_consul_at_once(input));
    check_path(input);

    let (key, value) = input.split_at(input.len().min(usize::from(*key_size)));
    check_round_trip(&Record {
        key: Bytes::copy_from_slice(key),
        value: Bytes::copy_from_slice(value),
        ttl: None,
        line: 1,
    });
});

fn read_lines(input: &[u8]) -> Option<Vec<Record>> {
    let mut lines = LineSource::new(input, Path::new("input"), 1, 0);
    let mut records = Vec::new();
    while let Some(record) = lines.next().ok()? {
        records.push(record);
    }
    Some(records)
}

fn check_lines(input: &[u8]) {
    let records = read_lines(input);
    for record in records.iter().flatten() {
        check_round_trip(record);
    }

    // Save the same text as Windows does.
    let Ok(text) = str::from_utf8(input) else { return };
    let marked = format!("\u{feff}{}", text.strip_prefix('\u{feff}').unwrap_or(text)).replace('\n', "\r\n");
    let wide: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
    assert_eq!(read_lines(marked.as_bytes()), records);
    assert_eq!(read_lines(&wide), records);
}

/// Writes a line as `kvorum export` does, and reads it.
fn check_round_trip(record: &Record) {
    let Record { key, value, ttl, line: _ } = record;
    let line = Fields(vec![
        ("key", Field::Bytes(Some(key.clone()))),
        ("ttl", Field::Number(ttl.map(|ttl| i64::try_from(ttl).expect("a TTL is bounded")))),
        ("value", Field::Bytes(Some(value.clone()))),
    ]);
    let expected = Record { key: key.clone(), value: value.clone(), ttl: *ttl, line: 1 };
    assert_eq!(read_lines(&line.to_vec()), Some(vec![expected]));
}

fn read_consul_at_once(text: &[u8]) -> Option<ConsulKeys> {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Entry {
        key: String,
        flags: u64,
        value: String,
    }

    let mut keys = ConsulKeys::new();
    for Entry { key, flags, value } in serde_json::from_slice::<Vec<Entry>>(text).ok()? {
        if key.is_empty() {
            return None;
        }
        let value = Bytes::from(STANDARD.decode(value).ok()?);
        keys.push((key.into(), (!LOCK_FLAGS.contains(&flags)).then_some(value)));
    }
    Some(keys)
}

fn check_path(suffix: &[u8]) {
    let Ok(path) = relative_path(suffix) else { return };
    let mut names = Vec::new();
    for component in path.components() {
        let Component::Normal(name) = component else { panic!("{} may leave its directory", path.display()) };
        assert!(!is_skipped(name) && !name.as_bytes().contains(&0), "`apply` could not read it");
        names.push(name.as_bytes());
    }
    assert!(!names.is_empty());
    assert_eq!(names.join(&b'/'), suffix, "a walk of the directory yields the key");
}
