//! What all commands that take a key or a prefix share: `KEY --prefix`, and a hint where it was probably meant.

use std::ffi::OsString;

use bytes::Bytes;
use clap::ArgAction;
use kvorum_client::Range;
use serde_json::json;

use crate::args::bytes;
use crate::failure::Failure;
use crate::output::{Io, escape};

/// The ID of [`PrefixOption`]'s argument.
pub(crate) const OPTION: &str = "prefix_option";

/// `--prefix`, before or after a command's positional argument, or as `--prefix=PREFIX` in its place. The help
/// omits it by default, because it changes nothing if the argument is always a prefix.
#[derive(Debug, clap::Args)]
pub struct PrefixOption {
    /// Select all keys with the prefix KEY, or with PREFIX
    #[arg(
        id = OPTION,
        long = "prefix",
        value_name = "PREFIX",
        num_args = 0..=1,
        require_equals = true,
        action = ArgAction::Set,
        hide = true
    )]
    attached: Option<Vec<OsString>>,
}

impl PrefixOption {
    pub(crate) fn is_given(&self) -> bool {
        self.attached.is_some()
    }

    /// Returns whether it is given as `--prefix=PREFIX`.
    pub(crate) fn has_value(&self) -> bool {
        self.attached.as_ref().is_some_and(|values| !values.is_empty())
    }

    /// Returns the positional `argument` or the option's value.
    ///
    /// # Errors
    /// A usage error if both are given, or the option with neither.
    pub(crate) fn or_argument(self, argument: Option<OsString>) -> Result<Option<Bytes>, Failure> {
        let Some(mut attached) = self.attached else { return Ok(argument.map(bytes)) };
        match (attached.pop(), argument) {
            (Some(prefix), None) | (None, Some(prefix)) => Ok(Some(bytes(prefix))),
            (Some(_), Some(_)) => Err(Failure::usage("the prefix is given twice")
                .hint("write either `PREFIX --prefix` or `--prefix=PREFIX`")),
            // An unset shell variable must not select every key.
            (None, None) => Err(Failure::usage("--prefix needs a prefix").hint("write '' for all keys")),
        }
    }
}

/// Returns the keys that `KEY` or `KEY --prefix` selects, after any [hint](hint_if_slash).
pub(crate) fn select(key: Bytes, is_prefix: bool, io: &mut Io<'_>) -> Range {
    if is_prefix {
        return Range::Prefix(key);
    }
    hint_if_slash(&key, io);
    Range::Key(key)
}

/// Says on standard error that `key` is taken as one key, if it ends in a slash.
pub(crate) fn hint_if_slash(key: &[u8], io: &mut Io<'_>) {
    if !key.ends_with(b"/") {
        return;
    }
    let hint =
        format!("\"{}\" is taken as one key; add --prefix for all keys that start with it", escape(key));
    let line = if io.is_json() { json!({ "hint": hint }).to_string() } else { format!("hint: {hint}") };
    io.notice(&line);
}

#[cfg(test)]
mod tests {
    use kvorum_mock_server::{MockServer, Step};

    use crate::failure::Exit;
    use crate::testing::Captured;

    /// Runs a command against a node that rejects it. Returns the exit code, standard error, and the first request.
    async fn run(line: &str) -> (Exit, String, Option<(String, Vec<u8>)>) {
        let node = MockServer::start(|_| Step::error(400, "too_many_operations")).await;
        let mut captured = Captured::default();
        let exit = captured.run(&node, &line.split(' ').collect::<Vec<_>>()).await;
        let request = node.requests().into_iter().next().map(|request| (request.target, request.body));
        (exit, captured.err().to_owned(), request)
    }

    #[tokio::test]
    async fn prefix_option_may_precede_follow_or_hold_the_prefix() {
        for command in ["watch", "scan", "ls", "du", "export"] {
            for form in ["--prefix p/", "p/ --prefix", "--prefix=p/"] {
                let (_, err, request) = run(&format!("{command} {form}")).await;
                assert!(request.unwrap().0.contains("prefix=p%2F"), "{command} {form}");
                assert!(!err.contains("one key"), "{err}");
            }
        }
    }

    #[tokio::test]
    async fn prefix_that_is_missing_or_given_twice_sends_nothing() {
        for line in
            ["watch --prefix", "export --prefix", "watch k --prefix=p", "quota delete p --prefix=false"]
        {
            let (exit, _, request) = run(line).await;
            assert_eq!((exit, request), (Exit::Usage, None), "{line}");
        }
    }

    #[tokio::test]
    async fn key_that_ends_in_a_slash_gets_a_hint() {
        for command in ["watch", "del", "role grant r read", "role revoke r", "auth can u read"] {
            for (form, start) in [("p/", "hint: \"p/\" is taken as one key"), ("p/ --json", "{\"hint\":")] {
                let (_, err, _) = run(&format!("{command} {form}")).await;
                assert!(err.starts_with(start), "{command} {form}: {err}");
            }
            for form in ["p", "p/ --prefix"] {
                let (_, err, _) = run(&format!("{command} {form}")).await;
                assert!(!err.contains("one key"), "{command} {form}: {err}");
            }
        }
    }
}
