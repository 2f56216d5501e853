//! Ready-to-paste shell commands, such as the one that undoes a revision.
//!
//! Each command names its cluster, because revisions and member IDs are also valid in other clusters.

use std::ops::RangeInclusive;

use clap::parser::ValueSource;
use clap::{ArgMatches, Args, Command, FromArgMatches};
use kvorum_client::Client;
use serde_json::json;

use super::selection::implies_prefix;
use crate::args::ConnectionArgs;
use crate::failure::Failure;
use crate::output::{Io, shell_quote};

/// The connection options given on the command line, except passwords, secrets and those that select the
/// cluster. Declare it before the options themselves, because parsing them consumes the matches.
#[derive(Debug, Default)]
pub(crate) struct ReusableOptions(Vec<String>);

impl FromArgMatches for ReusableOptions {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut words = Vec::new();
        for option in ConnectionArgs::augment_args(Command::new("")).get_arguments() {
            let id = option.get_id().as_str();
            let is_explicit = matches.value_source(id) == Some(ValueSource::CommandLine);
            let (Some(name), Some(values), true) = (option.get_long(), matches.get_raw(id), is_explicit)
            else {
                continue;
            };
            let value = values.map(|value| value.to_string_lossy()).collect::<Vec<_>>().join(",");
            let value = match name {
                "user" => value.split(':').next().unwrap_or_default(),
                "endpoints" | "context" => continue,
                _ if option.is_hide_env_values_set() => continue,
                _ => &value,
            };
            if option.get_action().takes_values() {
                words.extend(option_words(name, value));
            } else {
                words.push(format!("--{name}"));
            }
        }
        Ok(Self(words))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        Self::from_arg_matches(matches).map(|read| *self = read)
    }
}

impl Args for ReusableOptions {
    fn augment_args(command: Command) -> Command {
        command
    }

    fn augment_args_for_update(command: Command) -> Command {
        command
    }
}

fn option_words(name: &str, value: &str) -> Vec<String> {
    if value.starts_with('-') {
        vec![format!("--{name}={value}")]
    } else {
        vec![format!("--{name}"), value.to_owned()]
    }
}

impl ReusableOptions {
    /// Returns these options, preceded by the one that selects the cluster of `client`.
    pub(crate) fn with_cluster(&self, connection: &ConnectionArgs, client: &Client) -> Self {
        let (name, value) = connection.cluster_option(client);
        self.with_option(name, &value)
    }

    /// Returns these options, preceded by the option `name`.
    pub(crate) fn with_option(&self, name: &str, value: &str) -> Self {
        Self([option_words(name, value), self.0.clone()].concat())
    }

    /// Returns the options, quoted for a shell.
    pub(crate) fn text(&self) -> String {
        self.0.iter().map(|word| shell_quote(word)).collect::<Vec<_>>().join(" ")
    }

    /// Prints to stderr the command that undoes exactly `revisions`. All keys that they changed start
    /// with `prefix`; `has_put` says whether they may have created some.
    pub(crate) fn print_undo_hint(
        &self,
        prefix: &[u8],
        revisions: RangeInclusive<i64>,
        has_put: bool,
        io: &mut Io<'_>,
    ) -> Result<(), Failure> {
        // A shorter prefix is equivalent for a single revision, so cut it before any character that cannot be
        // pasted.
        let text = prefix.utf8_chunks().next().map_or_default(|chunk| chunk.valid());
        let pasted = text.split(char::is_control).next().unwrap_or_default();
        if pasted.len() < prefix.len() && revisions.start() < revisions.end() {
            return Ok(());
        }
        let range = interval_options(revisions.start() - 1, *revisions.end());
        let delete_created = has_put.then(|| "--delete-created".to_owned());
        let line = undo_command(pasted, range.into_iter().chain(delete_created).chain(self.0.clone()));
        io.out.flush()?;
        if revisions.start() < revisions.end() && !io.is_json() {
            io.notice(
                "the next command also reverts what others changed under the prefix in these revisions",
            );
        }
        io.notice(&if io.is_json() {
            json!({ "undo": line }).to_string()
        } else {
            format!("to undo: {line}")
        });
        Ok(())
    }
}

/// Returns the options with which `undo` reverts the revisions after `since`, up to and including `until`.
pub(super) fn interval_options(since: i64, until: i64) -> Vec<String> {
    if until - since == 1 {
        vec!["--revision".to_owned(), until.to_string()]
    } else {
        vec!["--since".to_owned(), since.to_string(), "--until".to_owned(), until.to_string()]
    }
}

/// Returns the `kvorum undo` command for `prefix` and `options`, quoted for a shell.
fn undo_command(prefix: &str, options: impl Iterator<Item = String>) -> String {
    let flag = (!implies_prefix(prefix.as_bytes())).then(|| "--prefix".to_owned());
    let mut words: Vec<_> = flag.into_iter().chain(options).map(|word| shell_quote(&word)).collect();
    if prefix.starts_with('-') {
        words.extend(["--".to_owned(), shell_quote(prefix)]);
    } else {
        words.insert(0, shell_quote(prefix));
    }
    format!("kvorum undo {}", words.join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn undo_command_keeps_backslashes_outside_quotes() {
        let line = undo_command(r"a\'b c", ["=x".to_owned()].into_iter());
        assert_eq!(line, r"kvorum undo 'a'\\''\''b c' --prefix '=x'");
    }
}
