//! The keys that an `apply` should end with, from any of its sources.
//!
//! A source is held in memory, so that it is sorted and known to be whole before anything is compared.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::Path;

use bytes::Bytes;
use kvorum_client::{Client, Item};
use kvorum_undo::StateReader as _;

use super::{consul, directory};
use crate::failure::Failure;
use crate::history::selection::Selection;
use crate::history::state::State;
use crate::import::{LineSource, Source as _};
use crate::output::{Io, escape, human_size};

/// The limit on the memory of a source.
pub(super) const MAX_BYTES: usize = 256 << 20;
/// The memory of a key, apart from its name and value.
pub(super) const KEY_OVERHEAD_BYTES: usize = 256;

/// The keys of a source, under the names that they get in the cluster.
pub(super) struct Source {
    /// What messages call it.
    pub(super) origin: String,
    /// The prefix that each key must have.
    prefix: Bytes,
    values: BTreeMap<Bytes, Bytes>,
    /// The keys that have a lease, each with its name in the source.
    leased: BTreeMap<Bytes, Bytes>,
    /// The number of keys that lose the flags they had in Consul.
    pub(super) flagged: u64,
    bytes: usize,
}

impl Source {
    fn new(origin: String, prefix: Bytes) -> Self {
        Self { origin, prefix, values: BTreeMap::new(), leased: BTreeMap::new(), flagged: 0, bytes: 0 }
    }

    /// Reads the keys under `from` at one revision, and moves them to `prefix`.
    pub(super) async fn from_prefix(client: &Client, from: Bytes, prefix: Bytes) -> Result<Self, Failure> {
        check_separator(&from)?;
        check_separator(&prefix)?;
        if from.starts_with(&prefix) || prefix.starts_with(&from) {
            let message = format!("\"{}\" and \"{}\" overlap", escape(&from), escape(&prefix));
            return Err(Failure::usage(message).hint("neither prefix may contain the other"));
        }

        let keys = Selection { key: from, is_prefix: true };
        let now = State::now(client, &keys).await?;
        let mut source = Self::new(format!("{} at revision {}", escape(&keys.key), now.revision()), prefix);
        let mut reader = now.read(&keys, false);
        while let Some(Item { key: name, value, lease, .. }) = reader.next().await? {
            let key = source.key_for(&name.slice(keys.key.len()..));
            if lease.is_some() {
                source.add_leased(key, name)?;
            } else {
                source.add(key, value.unwrap_or_default())?;
            }
        }
        Ok(source)
    }

    /// Reads a directory, an export, or for `-` standard input.
    pub(super) fn from_path(path: &Path, prefix: Option<Bytes>, io: &mut Io<'_>) -> Result<Self, Failure> {
        if path.as_os_str() == "-" {
            return Self::from_export(io.take_input(), Path::new("standard input"), prefix);
        }
        if !path.is_dir() {
            let file = File::open(path).map_err(|error| Failure::cannot_read(path, error))?;
            return Self::from_export(BufReader::new(file), path, prefix);
        }

        let prefix = prefix.ok_or_else(|| {
            Failure::usage("a directory needs a PREFIX")
                .hint("for example: kvorum apply ./billing prod/billing/")
        })?;
        check_separator(&prefix)?;
        let mut source = Self::new(path.display().to_string(), prefix);
        directory::read(path, &mut source)?;
        Ok(source)
    }

    /// Reads the output of `kvorum export` or `consul kv export`.
    fn from_export(input: impl BufRead + Send, name: &Path, prefix: Option<Bytes>) -> Result<Self, Failure> {
        let mut source = Self::new(name.display().to_string(), prefix.unwrap_or_default());
        let mut text = BufReader::new(kvorum_text_file::decode(input));
        let start = text.fill_buf().map_err(|error| Failure::cannot_read(name, error))?;

        // Consul exports one array, and Kvorum one object per line.
        if start.trim_ascii_start().starts_with(b"[") {
            consul::read(text, name, &mut source)?;
            return Ok(source);
        }
        let mut lines = LineSource::new(text, name, 1, 0);
        while let Some(record) = lines.next().map_err(|failure| not_an_export(failure, name))? {
            if record.ttl.is_some() {
                source.add_leased(record.key.clone(), record.key)?;
            } else {
                source.add(record.key, record.value)?;
            }
        }
        Ok(source)
    }

    /// Returns the key for a name that is relative to the source.
    pub(super) fn key_for(&self, name: &[u8]) -> Bytes {
        [&self.prefix, name].concat().into()
    }

    pub(super) fn add(&mut self, key: Bytes, value: Bytes) -> Result<(), Failure> {
        self.admit(&key, value.len())?;
        self.values.insert(key, value);
        Ok(())
    }

    /// Adds a key that is neither copied nor pruned. The source calls it `name`.
    pub(super) fn add_leased(&mut self, key: Bytes, name: Bytes) -> Result<(), Failure> {
        self.admit(&key, name.len())?;
        self.leased.insert(key, name);
        Ok(())
    }

    /// Checks a new key, and counts its memory.
    fn admit(&mut self, key: &[u8], value_bytes: usize) -> Result<(), Failure> {
        let invalid = |what: String| Failure::failed("input", format!("{} has {what}", self.origin));
        if key.is_empty() {
            return Err(invalid("an empty key".to_owned()));
        }
        if !key.starts_with(&self.prefix) {
            let what =
                format!("the key \"{}\", which is not under \"{}\"", escape(key), escape(&self.prefix));
            return Err(invalid(what).hint(
                "an export has whole keys; to move them, apply it without PREFIX, and then copy them with --from-prefix",
            ));
        }
        if self.values.contains_key(key) || self.leased.contains_key(key) {
            return Err(invalid(format!("the key \"{}\" twice", escape(key))));
        }

        self.bytes += key.len() + value_bytes + KEY_OVERHEAD_BYTES;
        if self.bytes <= MAX_BYTES { Ok(()) } else { Err(too_large(&self.origin)) }
    }

    /// Returns whether there is no key to copy.
    pub(super) fn is_empty(&self) -> bool {
        self.values.is_empty()
    }

    /// Returns the longest prefix of all keys to copy.
    pub(super) fn common_prefix(&self) -> Bytes {
        let mut keys = self.values.keys();
        let Some(first) = keys.next() else { return self.prefix.clone() };
        let last = keys.next_back().unwrap_or(first);
        first.slice(..first.iter().zip(last).take_while(|(one, other)| one == other).count())
    }

    /// Returns the keys to copy as a state, and the leased keys with their names in the source.
    pub(super) fn into_state(self) -> (State, BTreeMap<Bytes, Bytes>) {
        let items = self.values.into_iter().map(|(key, value)| Item::new(key, Some(value), 0, 0, 0));
        (State::Listed { origin: self.origin, items: items.collect() }, self.leased)
    }
}

/// Rejects a prefix that would merge with the names under it, as `prod` does with `db.yaml`.
fn check_separator(prefix: &[u8]) -> Result<(), Failure> {
    if !String::from_utf8_lossy(prefix).ends_with(char::is_alphanumeric) {
        return Ok(());
    }
    let prefix = escape(prefix);
    Err(Failure::usage(format!("the prefix \"{prefix}\" does not end in a separator"))
        .hint(format!("did you mean \"{prefix}/\"?")))
}

pub(super) fn too_large(origin: &str) -> Failure {
    let message = format!("{origin} is too large; the limit is {}", human_size(MAX_BYTES as u64));
    Failure::failed("input", message)
        .hint("apply smaller prefixes one by one; `kvorum import` has no limit, but is not atomic")
}

fn not_an_export(failure: Failure, name: &Path) -> Failure {
    failure.with_context(&format!("{} is not a valid export", name.display())).hint(
        "a file must be the output of `kvorum export` or `consul kv export`; to store other files, apply their \
         directory, or use `kvorum put KEY --file FILE`",
    )
}
