//! The settings that a new node inherits from the `kvorum.toml` files of the existing nodes.
//!
//! The files are the source because operators edit them by hand. A cluster-wide setting is inherited if any
//! file has it: omitting `archive_url` would silently stop the backup. Any other setting is inherited if a
//! majority of the files agree on it, so that the tuning of one node does not spread.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, Path, PathBuf};

use super::config_text::Settings;

/// Name prefixes of the cluster-wide settings that are inherited even from a single node. Options that share a
/// prefix depend on each other, so they are taken from the same file.
const CLUSTER_WIDE: [&str; 4] = ["archive_", "auto_compaction_", "quota_bytes", "idempotency_ttl"];
/// The options that identify a node, or that `setup` maintains itself.
const PER_NODE: [&str; 16] = [
    "advertise_addr",
    "allowed_hosts",
    "cert_file",
    "cluster_secret",
    "cluster_secret_file",
    "data_dir",
    "grpc_addr",
    "http_addr",
    "id",
    "initial_root_password_hash",
    "join",
    "join_as",
    "key_file",
    "leader_priority",
    "name",
    "peer_addr",
];
/// The options for a node's peer certificate, which `setup` does not issue.
const PEER_IDENTITY: [&str; 2] = ["peer_cert_file", "peer_key_file"];

/// The configuration of an existing node.
pub(super) struct Source {
    name: String,
    /// The directory that its relative paths are resolved against.
    dir: PathBuf,
    settings: Settings,
}

impl Source {
    pub(super) fn new(name: &str, dir: PathBuf, settings: Settings) -> Self {
        Self { name: name.to_owned(), dir, settings }
    }
}

/// The settings for new nodes.
#[derive(Default)]
pub(super) struct Inherited {
    pub(super) settings: Settings,
    /// Relative path and content of the file, for each option that names one in a node's directory.
    pub(super) files: BTreeMap<String, (PathBuf, String)>,
    /// Warnings about settings on which the existing nodes disagree. They omit the values, which may be
    /// secret.
    pub(super) warnings: Vec<String>,
}

impl Inherited {
    /// Chooses the settings from `sources`, which are ordered by node ID.
    pub(super) fn from_sources(sources: &[Source]) -> Self {
        let mut inherited = Self::default();
        let names = sources.iter().flat_map(|source| source.settings.keys().map(String::as_str));
        let groups: BTreeSet<_> = names.filter(|name| !PER_NODE.contains(name)).map(group_of).collect();
        for group in groups {
            let count =
                |source| sources.iter().filter(|it| values(it, group) == values(source, group)).count();
            // On a tie, the newest node's value wins.
            let candidates = sources.iter().filter(|source| !values(source, group).is_empty());
            let Some(source) = candidates.max_by_key(|source| count(source)) else { continue };
            let agreeing = count(source);
            let name = &source.name;
            let options = values(source, group).into_keys().collect::<Vec<_>>().join(", ");

            // A cluster-wide setting is always inherited. Any other needs a majority, and must not identify a node.
            if CLUSTER_WIDE.contains(&group) {
                inherited.inherit_group(source, group);
                if agreeing < sources.len() {
                    inherited.warnings.push(format!(
                        "the nodes' kvorum.toml files differ in {options}; using those of {name}. Make them equal on all nodes"
                    ));
                }
            } else if 2 * agreeing > sources.len() && !PEER_IDENTITY.contains(&group) {
                inherited.inherit_group(source, group);
            } else {
                let warning = format!("{options} of {name} is specific to that node and is not inherited");
                inherited.warnings.push(warning);
            }
        }
        inherited
    }

    fn inherit_group(&mut self, source: &Source, group: &str) {
        for (name, value) in values(source, group) {
            self.settings.insert(name.to_owned(), value.to_owned());
            let Some(path) = relative_file(name, value) else { continue };
            match kvorum_text_file::read(source.dir.join(path)) {
                Ok(content) => drop(self.files.insert(name.to_owned(), (path.to_owned(), content))),
                Err(error) => self.warnings.push(format!(
                    "{name} names {}, which cannot be read in {} ({error}); put it beside the new kvorum.toml",
                    path.display(),
                    source.dir.display()
                )),
            }
        }
    }

    /// Returns the settings that `generated` lacks, or has with another value.
    pub(super) fn missing_in(&self, generated: &Settings) -> Settings {
        let mut missing = self.settings.clone();
        missing.retain(|name, value| generated.get(name) != Some(value));
        missing
    }
}

fn group_of(name: &str) -> &str {
    CLUSTER_WIDE.into_iter().find(|prefix| name.starts_with(prefix)).unwrap_or(name)
}

fn values<'a>(source: &'a Source, group: &str) -> BTreeMap<&'a str, &'a str> {
    let all = source.settings.iter().map(|(name, value)| (name.as_str(), value.as_str()));
    all.filter(|(name, _)| group_of(name) == group).collect()
}

/// Returns the path that an option names, if it is a file within the node's directory.
fn relative_file<'a>(name: &str, value: &'a str) -> Option<&'a Path> {
    let path = Path::new(value.trim_matches(['"', '\'']));
    let is_within = path.components().all(|part| matches!(part, Component::Normal(_) | Component::CurDir));
    (name.ends_with("_file") && is_within).then_some(path)
}
