//! Reads the output of `consul kv export`: one JSON array of keys, with values in Base64.

use std::fmt;
use std::io::{BufRead, BufReader};
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::de::{Error as _, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer as _};

use super::source::{MAX_BYTES, Source, too_large};
use crate::failure::Failure;
use crate::output::escape;

/// The flags with which Consul marks the keys of locks and semaphores. An export omits their sessions.
const LOCK_FLAGS: [u64; 2] = [0x2ddc_cbc0_58a5_0c18, 0xe0f6_9a2b_aa41_4de0];

/// An exported key. Any other field, such as a namespace, may change what these mean.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Entry {
    key: String,
    flags: u64,
    value: String,
}

/// Adds the keys in `text`, which messages call `name`, to `source`.
pub(super) fn read(text: impl BufRead, name: &Path, source: &mut Source) -> Result<(), Failure> {
    let mut limited = text.take(MAX_BYTES as u64);
    let mut rejection = None;
    let mut parser = serde_json::Deserializer::from_reader(BufReader::new(&mut limited));
    let parsed = parser.deserialize_seq(Entries { source, rejection: &mut rejection });
    let parsed = parsed.and_then(|()| parser.end());

    if let Some(rejection) = rejection {
        return Err(rejection);
    }
    if limited.limit() == 0 {
        return Err(too_large(&source.origin));
    }
    parsed.map_err(|error| {
        Failure::cannot_read(
            name,
            format!("it is not the output of `consul kv export`: {:.300}", error.to_string()),
        )
    })
}

/// Adds each entry as it is parsed, so that the source's limit applies to the parser's memory too.
struct Entries<'a> {
    source: &'a mut Source,
    /// Why the source did not accept an entry.
    rejection: &'a mut Option<Failure>,
}

impl<'de> Visitor<'de> for Entries<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an array of keys")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut entries: A) -> Result<(), A::Error> {
        while let Some(Entry { key, flags, value }) = entries.next_element()? {
            let key = Bytes::from(key);
            let value = STANDARD.decode(value).map_err(|error| {
                A::Error::custom(format!("the value of \"{}\" is invalid Base64: {error}", escape(&key)))
            })?;

            let added = if LOCK_FLAGS.contains(&flags) {
                self.source.add_leased(key.clone(), key)
            } else {
                self.source.flagged += u64::from(flags != 0);
                self.source.add(key, value.into())
            };
            if let Err(failure) = added {
                *self.rejection = Some(failure);
                return Err(A::Error::custom("rejected"));
            }
        }
        Ok(())
    }
}
