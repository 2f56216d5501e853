//! Parses etcd's configuration file with `serde-saphyr`, in the dialect of YAML 1.1 that etcd reads.
//!
//! A file must mean the same to both servers: a misread `data-dir` starts an empty store. The tests list the
//! forms that were compared with etcd.

use std::collections::BTreeMap;
use std::fmt;
use std::io::Read;

use serde::Deserialize;
use serde::de::{Deserializer, Error as _, MapAccess, Visitor};
use serde_json::Value;
use serde_saphyr::options::{DuplicateKeyPolicy, MergeKeyPolicy};

/// A value in a document.
#[derive(Debug, Deserialize)]
#[serde(untagged)]
pub(super) enum Node {
    Mapping(Mapping),
    Sequence(Vec<Node>),
    Scalar(Value),
}

/// The entries of a mapping in byte order of their keys, with duplicate keys and merge keys (`<<`) resolved.
#[derive(Debug, Default)]
pub(super) struct Mapping(pub(super) BTreeMap<String, Node>);

/// Parses the first document of `input`, and reports whether another one follows. etcd ignores the others.
///
/// # Errors
/// A syntax error with its line and column, or an I/O error.
pub(super) fn first_document(mut input: impl Read) -> Result<(Mapping, bool), String> {
    let options = serde_saphyr::options! {
        // `Mapping` resolves both, in etcd's order.
        duplicate_keys: DuplicateKeyPolicy::PassThrough,
        merge_keys: MergeKeyPolicy::AsOrdinary,
        legacy_octal_numbers: true,
        // The lines around an error may contain a password.
        with_snippet: false,
    };
    let mut documents = serde_saphyr::read_with_options::<_, Mapping>(&mut input, options);
    let first = documents.next().transpose().map_err(|error| error.to_string())?;
    Ok((first.unwrap_or_default(), documents.next().is_some()))
}

impl<'de> Deserialize<'de> for Mapping {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self::default())
    }
}

impl<'de> Visitor<'de> for Mapping {
    type Value = Self;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a mapping of options")
    }

    /// Lets each entry replace earlier ones. etcd treats merged entries that way too, although YAML gives
    /// precedence to a mapping's own keys.
    fn visit_map<A: MapAccess<'de>>(mut self, mut entries: A) -> Result<Self, A::Error> {
        while let Some((key, node)) = entries.next_entry::<String, Node>()? {
            if key != "<<" {
                self.0.insert(key, node);
                continue;
            }
            let sources = if let Node::Sequence(sources) = node { sources } else { vec![node] };
            // Within one merge key, the first source has precedence.
            for source in sources.into_iter().rev() {
                let Node::Mapping(source) = source else {
                    return Err(A::Error::custom("the merge key << needs a mapping, or a list of mappings"));
                };
                self.0.extend(source.0);
            }
        }
        Ok(self)
    }
}
