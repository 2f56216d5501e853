//! Options that the commands share, and the forms that their values take.

mod connection;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use clap::builder::ArgPredicate;
use clap::{Args, ValueEnum};
use kvorum_client::{Client, Consistency};

use crate::failure::{Exit, Failure};
use crate::output::Io;
pub(crate) use connection::with_port;
pub use connection::{ConnectionArgs, Way};

/// How long a command that goes on for long tries to be served, again and again.
pub(crate) const LONG_TIMEOUT: Duration = Duration::from_secs(60);

/// Puts the examples and the exit codes below a command's options.
macro_rules! help {
    ($examples:literal) => {
        help!($examples, "")
    };
    ($examples:literal, $more_codes:literal) => {
        concat!(
            "Examples:\n",
            $examples,
            "\n\nExit codes:\n",
            "  0  done\n",
            "  1  failed\n",
            "  2  the command line is wrong\n",
            "  3  not found\n",
            "  4  the condition was not met\n",
            "  5  unavailable or timed out; a write whose outcome is unknown says so\n",
            $more_codes,
            "  141  whoever read the output has gone\n",
        )
    };
}
pub(crate) use help;

/// The form of what is printed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub enum Format {
    /// For people and pipes.
    #[default]
    Text,
    /// For programs; errors are JSON too, on standard error.
    Json,
    /// A table with borders.
    Table,
}

/// The options for the form of what is printed.
#[derive(Debug, Clone, Args)]
pub struct OutputArgs {
    /// The form of what is printed
    #[arg(
        id = "output",
        short = 'o',
        long = "output",
        value_enum,
        value_name = "FORMAT",
        default_value_t,
        default_value_if("json", ArgPredicate::IsPresent, "json")
    )]
    pub format: Format,
    /// The same as -o json
    #[arg(long, conflicts_with = "output")]
    json: bool,
}

/// How fresh a read must be.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub(crate) enum ConsistencyArg {
    /// Sees every write acknowledged before.
    #[default]
    Linearizable,
    /// The same, resting on the leader's clock.
    Lease,
    /// What the node that answers has.
    Local,
}

impl From<ConsistencyArg> for Consistency {
    fn from(arg: ConsistencyArg) -> Self {
        match arg {
            ConsistencyArg::Linearizable => Self::Linearizable,
            ConsistencyArg::Lease => Self::Lease,
            ConsistencyArg::Local => Self::Local,
        }
    }
}

/// The cluster's secret, for clusters that have one.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct SecretArgs {
    /// The cluster's secret, needed by management commands if the nodes have one
    #[arg(long, value_name = "SECRET", env = "KVORUM_CLUSTER_SECRET", hide_env_values = true)]
    cluster_secret: Option<String>,
    /// A file that holds the secret; --cluster-secret wins over it
    #[arg(long, value_name = "FILE", env = "KVORUM_CLUSTER_SECRET_FILE")]
    pub(crate) cluster_secret_file: Option<PathBuf>,
}

impl SecretArgs {
    /// The secret, read from its file if need be.
    pub(crate) fn read(&self) -> Result<Option<String>, Failure> {
        // An empty variable is how one unsets it for a single command.
        if let Some(secret) = self.cluster_secret.as_ref().filter(|secret| !secret.is_empty()) {
            return Ok(Some(secret.clone()));
        }
        let Some(path) = &self.cluster_secret_file else { return Ok(None) };
        let hint = "name the right one with --cluster-secret-file, or unset KVORUM_CLUSTER_SECRET_FILE";
        read_secret(path, "the cluster's secret", "secret_file", hint).map(Some)
    }
}

/// Reads a secret out of a file that holds nothing else.
pub(crate) fn read_secret(path: &Path, what: &str, code: &str, hint: &str) -> Result<String, Failure> {
    let path_shown = path.display();
    let text = std::fs::read_to_string(path).map_err(|error| {
        let message = format!("cannot read the file of {what}, {path_shown}: {error}");
        Failure::new(Exit::Usage, code, message).hint(hint)
    })?;
    let secret = text.trim();
    if secret.is_empty() {
        let message = format!("the file of {what}, {path_shown}, is empty");
        return Err(Failure::new(Exit::Usage, code, message).hint(hint));
    }
    Ok(secret.to_owned())
}

/// The options for the connection, and the form of what is printed.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Connection and output")]
pub struct ClientArgs {
    #[command(flatten)]
    pub(crate) connection: ConnectionArgs,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

impl ClientArgs {
    /// These options if the command speaks to the cluster, and in any case the form of what is printed.
    pub(crate) fn used_if(&self, asks_nodes: bool) -> (Option<&Self>, Format) {
        (asks_nodes.then_some(self), self.output.format)
    }

    /// A client for the endpoints, with the usual time limit.
    pub(crate) fn client(&self) -> Result<Client, Failure> {
        self.client_within(kvorum_client::DEFAULT_TIMEOUT)
    }

    /// The time limit.
    pub(crate) fn timeout_or(&self, default: Duration) -> Duration {
        self.connection.timeout.unwrap_or(default)
    }

    /// A client whose time limit is `default` unless the user set one.
    pub(crate) fn client_within(&self, default: Duration) -> Result<Client, Failure> {
        let ConnectionArgs { login, .. } = &self.connection;
        let credentials = if login.is_given() { login.credentials()? } else { self.connection.settled().1 };
        Ok(credentials.show(self.builder(default)?).build()?)
    }

    /// A client of the user `name`, whichever user or token was given.
    pub(crate) fn client_of(&self, name: &str, password: &str) -> Result<Client, Failure> {
        Ok(self.builder(kvorum_client::DEFAULT_TIMEOUT)?.user(name, password).build()?)
    }

    fn builder(&self, default: Duration) -> Result<kvorum_client::Builder, Failure> {
        let (context, _) = self.connection.settled();
        let builder = self.connection.stranger(&context, default)?;
        let secret = self.connection.secret(&context)?;
        Ok(if let Some(secret) = secret { builder.cluster_secret(secret) } else { builder })
    }
}

/// An argument's bytes; on Unix any byte but zero can stand in one.
pub(crate) fn bytes(argument: OsString) -> Bytes {
    argument.into_encoded_bytes().into()
}

/// Parses a duration from 1 ms to 24 hours. A bare number is in seconds.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, String> {
    match kvorum_units::duration(text, Duration::from_secs(1))? {
        // Longer than any command runs, and far from where adding to a clock overflows.
        duration if (1..=86_400_000).contains(&duration.as_millis()) => Ok(duration),
        _ => Err("write a time from 1ms to 24h, such as 10s".to_owned()),
    }
}

/// Reads a lease's time to live as whole seconds.
pub(crate) fn parse_ttl(text: &str) -> Result<i64, String> {
    let ttl = Some(kvorum_units::seconds(text)?);
    ttl.filter(|ttl| *ttl > 0).ok_or_else(|| "write a time of at least 1s, such as 30s".to_owned())
}

/// Reads a lease's id in either form: decimal, as Kvorum writes it, or hexadecimal, as `etcdctl`
/// does. `0x`, a letter, or a zero at the begin mean the latter.
pub(crate) fn parse_lease_id(text: &str) -> Result<i64, String> {
    let plain = text.strip_prefix("0x");
    let is_decimal =
        plain.is_none() && text.bytes().all(|byte| byte.is_ascii_digit()) && !text.starts_with('0');
    let id = if is_decimal {
        text.parse().ok()
    } else {
        let digits = plain.unwrap_or(text);
        let is_plain = digits.bytes().all(|byte| byte.is_ascii_hexdigit());
        is_plain.then(|| i64::from_str_radix(digits, 16).ok()).flatten()
    };
    id.filter(|id| *id > 0).ok_or_else(|| "write the id as `lease grant` or etcdctl prints it".to_owned())
}

/// The bytes of a document: a file's, or standard input's for `-`.
pub(crate) fn read_document(path: &Path, io: &mut Io<'_>) -> Result<Vec<u8>, Failure> {
    if path != Path::new("-") {
        return std::fs::read(path).map_err(|error| Failure::cannot_read(path, error));
    }
    let mut document = Vec::new();
    let read = io.input.read_to_end(&mut document);
    read.map_err(|error| Failure::failed("input", format!("cannot read standard input: {error}")))?;
    Ok(document)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_to_live_are_whole_seconds() {
        for (text, seconds) in [("30", 30), ("30s", 30), ("1m30s", 90), ("1h30m", 5_400), ("7d", 604_800)] {
            assert_eq!(parse_ttl(text), Ok(seconds), "{text}");
        }
        for text in ["", "0", "500ms", "1.5s", "-1", "99999999999999999999s", "9999999999999999d"] {
            assert!(parse_ttl(text).is_err(), "{text}");
        }
    }

    #[test]
    fn lease_ids_are_read_as_this_program_and_as_etcdctl_write_them() {
        for (text, id) in [
            ("7", 7),
            ("5873421679041234", 5_873_421_679_041_234),
            ("0x10", 16),
            ("694d77aa9e38260f", 0x694d_77aa_9e38_260f),
            ("0014ddc1e1ac7a12", 0x0014_ddc1_e1ac_7a12),
            ("0010000000000000", 1 << 52),
        ] {
            assert_eq!(parse_lease_id(text), Ok(id), "{text}");
        }
        for text in ["", "0", "-7", "+7", "0x", "0x-1", "x", "7 ", "99999999999999999999", "ffffffffffffffff"]
        {
            assert!(parse_lease_id(text).is_err(), "{text}");
        }
    }

    #[test]
    fn an_endpoint_without_a_port_has_the_usual_one() {
        for (text, whole) in [
            ("kv1", "kv1:21001"),
            ("https://kv1/", "https://kv1:21001"),
            ("[::1]", "[::1]:21001"),
            ("a:7", "a:7"),
            ("", ""),
        ] {
            assert_eq!(with_port(text), whole);
        }
    }

    #[test]
    fn durations_carry_a_unit_or_mean_seconds() {
        for (text, milliseconds) in
            [("500ms", 500), ("10s", 10_000), ("3", 3_000), ("1m30s", 90_000), ("1.5s", 1_500)]
        {
            assert_eq!(parse_duration(text), Ok(Duration::from_millis(milliseconds)), "{text}");
        }
        for text in ["", "s", "0s", "-1s", "9d", "25h", "99999999999999999999s"] {
            assert!(parse_duration(text).is_err(), "{text}");
        }
    }

    #[test]
    fn secret_of_the_option_wins_over_its_file_unless_empty() {
        let path = std::env::temp_dir().join(format!("kvorum-secret-{}", std::process::id()));
        std::fs::write(&path, "from a file\n").unwrap();
        let read = |secret: Option<&str>| {
            let cluster_secret = secret.map(str::to_owned);
            SecretArgs { cluster_secret, cluster_secret_file: Some(path.clone()) }.read().unwrap().unwrap()
        };
        let secrets = [read(Some("given")), read(Some("")), read(None)];
        std::fs::remove_file(&path).unwrap();
        assert_eq!(secrets, ["given", "from a file", "from a file"]);
        assert!(SecretArgs { cluster_secret: None, cluster_secret_file: Some(path) }.read().is_err());
    }
}
