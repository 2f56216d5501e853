//! Command lines that are ready to paste into a shell, such as the one that undoes a revision.
//!
//! Each names its cluster: revisions and ids of members are valid in any other one too.

use clap::parser::ValueSource;
use clap::{ArgMatches, Args, Command, FromArgMatches};
use kvorum_client::Client;
use serde_json::json;

use crate::args::ConnectionArgs;
use crate::failure::Failure;
use crate::output::{Io, quoted};

/// The connection options that were typed, without passwords, secrets and those that say where the cluster
/// is. Put it before the options themselves, because reading those uses them up.
#[derive(Debug, Default)]
pub(crate) struct Repeated(Vec<String>);

impl FromArgMatches for Repeated {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut words = Vec::new();
        for option in ConnectionArgs::augment_args(Command::new("")).get_arguments() {
            let id = option.get_id().as_str();
            let is_typed = matches.value_source(id) == Some(ValueSource::CommandLine);
            let (Some(name), Some(values), true) = (option.get_long(), matches.get_raw(id), is_typed) else {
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

impl Args for Repeated {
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

impl Repeated {
    /// These options behind the one that leads to the cluster of `client`.
    pub(crate) fn bound(&self, connection: &ConnectionArgs, client: &Client) -> Self {
        let (name, value) = connection.place(client);
        self.at(name, &value)
    }

    /// These options behind the option `name`.
    pub(crate) fn at(&self, name: &str, value: &str) -> Self {
        Self([option_words(name, value), self.0.clone()].concat())
    }

    /// The options as a part of a line.
    pub(crate) fn text(&self) -> String {
        self.0.iter().map(|word| quoted(word)).collect::<Vec<_>>().join(" ")
    }

    /// Prints, on standard error, the line that undoes `revision` and nothing else. All keys that it has
    /// changed begin with `prefix`, and it may have created some if it `has_put`.
    pub(crate) fn tell_undo(
        &self,
        prefix: &[u8],
        revision: i64,
        has_put: bool,
        io: &mut Io<'_>,
    ) -> Result<(), Failure> {
        // Any shorter prefix does the same for one revision, so it ends before what can't be pasted.
        let text = prefix.utf8_chunks().next().map(|chunk| chunk.valid()).unwrap_or_default();
        let prefix = text.split(char::is_control).next().unwrap_or_default();
        let moments =
            ["--since", &(revision - 1).to_string(), "--until", &revision.to_string()].map(String::from);
        let exact = has_put.then(|| "--exact".to_owned());
        let line = undo_line(prefix, moments.into_iter().chain(exact).chain(self.0.clone()));
        io.out.flush()?;
        io.note(&if io.is_json() { json!({ "undo": line }).to_string() } else { format!("to undo: {line}") });
        Ok(())
    }
}

/// The line that runs `kvorum undo` for `prefix` with the words `options`, quoted for a shell.
pub fn undo_line(prefix: &str, options: impl Iterator<Item = String>) -> String {
    let mut words: Vec<_> = options.map(|word| quoted(&word)).collect();
    if prefix.starts_with('-') {
        words.extend(["--".to_owned(), quoted(prefix)]);
    } else {
        words.insert(0, quoted(prefix));
    }
    format!("kvorum undo {}", words.join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_backslash_stands_inside_quotes() {
        let line = undo_line(r"a\'b c", ["=x".to_owned()].into_iter());
        assert_eq!(line, r"kvorum undo 'a'\\''\''b c' '=x'");
    }
}
