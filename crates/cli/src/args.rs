//! Options shared by the commands, and parsers for their values.

mod connection;

use std::ffi::OsString;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use clap::builder::ArgPredicate;
use clap::{Args, ValueEnum};
use kvorum_client::{Client, Consistency};

use crate::failure::{Exit, Failure};
use crate::output::Io;
pub(crate) use connection::with_port;
pub use connection::{ClusterAccess, ConnectionArgs};

/// Default timeout, including retries, of the requests of a long-running command.
pub(crate) const LONG_TIMEOUT: Duration = Duration::from_secs(60);
/// The ceiling of the server's `max_value_bytes`. No cluster accepts a larger value.
pub(crate) const MAX_VALUE_BYTES: u64 = 32 << 20;

/// Builds the help text after a command's options: examples and exit codes.
macro_rules! help {
    ($examples:literal) => {
        help!($examples, "")
    };
    ($examples:literal, $more_codes:literal) => {
        concat!(
            "Examples:\n",
            $examples,
            "\n\nExit codes:\n",
            "  0  success\n",
            "  1  failure\n",
            "  2  invalid command line\n",
            "  3  not found\n",
            "  4  condition not met\n",
            "  5  unavailable or timed out; the message says if a write's outcome is unknown\n",
            $more_codes,
            "  141  output pipe closed\n",
        )
    };
}
pub(crate) use help;

/// Output format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub enum Format {
    /// Plain text, for humans and pipes.
    #[default]
    #[value(alias = "simple")]
    Text,
    /// JSON, for programs; errors are JSON too, on stderr.
    Json,
    /// A table with borders.
    Table,
}

/// Output options.
#[derive(Debug, Clone, Args)]
pub struct OutputArgs {
    /// Output format
    #[arg(
        id = "output",
        short = 'o',
        long = "output",
        visible_short_alias = 'w',
        visible_alias = "write-out",
        value_enum,
        value_name = "FORMAT",
        default_value_t,
        default_value_if("json", ArgPredicate::IsPresent, "json")
    )]
    pub format: Format,
    /// Same as -o json
    #[arg(long, conflicts_with = "output")]
    json: bool,
}

/// Read consistency level.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub(crate) enum ConsistencyArg {
    /// Sees every previously acknowledged write.
    #[default]
    Linearizable,
    /// Reads the responding node's state, which may be stale.
    Local,
}

impl From<ConsistencyArg> for Consistency {
    fn from(arg: ConsistencyArg) -> Self {
        match arg {
            ConsistencyArg::Linearizable => Self::Linearizable,
            ConsistencyArg::Local => Self::Local,
        }
    }
}

/// Options for the cluster secret.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct SecretArgs {
    /// The cluster secret, required for management commands if the nodes have one
    #[arg(long, value_name = "SECRET", env = "KVORUM_CLUSTER_SECRET", hide_env_values = true)]
    cluster_secret: Option<String>,
    /// A file containing the cluster secret; --cluster-secret takes precedence
    #[arg(long, value_name = "FILE", env = "KVORUM_CLUSTER_SECRET_FILE")]
    pub(crate) cluster_secret_file: Option<PathBuf>,
}

impl SecretArgs {
    /// Returns the secret, reading it from its file if necessary.
    pub(crate) fn read(&self) -> Result<Option<String>, Failure> {
        // An empty variable unsets it for a single command.
        if let Some(secret) = self.cluster_secret.as_ref().filter(|secret| !secret.is_empty()) {
            return Ok(Some(secret.clone()));
        }
        let Some(path) = &self.cluster_secret_file else { return Ok(None) };
        let hint = "pass the correct file with --cluster-secret-file, or unset KVORUM_CLUSTER_SECRET_FILE";
        read_secret(path, "the cluster secret", "secret_file", hint).map(Some)
    }
}

/// Reads a file that contains only a secret.
pub(crate) fn read_secret(path: &Path, what: &str, code: &str, hint: &str) -> Result<String, Failure> {
    let display_path = path.display();
    let text = kvorum_text_file::read(path).map_err(|error| {
        let message = format!("cannot read {what} from {display_path}: {error}");
        Failure::new(Exit::Usage, code, message).hint(hint)
    })?;
    let secret = text.trim();
    if secret.is_empty() {
        let message = format!("the file for {what}, {display_path}, is empty");
        return Err(Failure::new(Exit::Usage, code, message).hint(hint));
    }
    Ok(secret.to_owned())
}

/// Connection and output options.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Connection and output")]
pub struct ClientArgs {
    #[command(flatten)]
    pub(crate) connection: ConnectionArgs,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

impl ClientArgs {
    /// Returns the output format, and these options if the command connects to the cluster.
    pub(crate) fn used_if(&self, connects: bool) -> (Option<&Self>, Format) {
        (connects.then_some(self), self.output.format)
    }

    /// Builds a client with the default timeout.
    pub(crate) fn client(&self) -> Result<Client, Failure> {
        self.client_with_timeout(kvorum_client::DEFAULT_TIMEOUT)
    }

    /// Returns whether `--timeout` was given.
    pub(crate) fn has_timeout(&self) -> bool {
        self.connection.timeout.is_some()
    }

    /// Returns `--timeout`, or `default` if it was not given.
    pub(crate) fn timeout_or(&self, default: Duration) -> Duration {
        self.connection.timeout.unwrap_or(default)
    }

    /// Builds a client whose timeout is `default` unless `--timeout` was given.
    pub(crate) fn client_with_timeout(&self, default: Duration) -> Result<Client, Failure> {
        let ConnectionArgs { login, .. } = &self.connection;
        let credentials = if login.is_given() { login.credentials()? } else { self.connection.effective().1 };
        Ok(credentials.apply_to(self.builder(default)?).build()?)
    }

    /// Builds a client for user `name`, ignoring the configured user or token.
    pub(crate) fn client_for_user(&self, name: &str, password: &str) -> Result<Client, Failure> {
        Ok(self.builder(kvorum_client::DEFAULT_TIMEOUT)?.user(name, password).build()?)
    }

    fn builder(&self, default: Duration) -> Result<kvorum_client::Builder, Failure> {
        let (context, _) = self.connection.effective();
        let builder = self.connection.anonymous_builder(&context, default)?;
        let secret = self.connection.secret(&context)?;
        Ok(if let Some(secret) = secret { builder.cluster_secret(secret) } else { builder })
    }
}

/// Returns an argument's bytes. On Unix these can be any bytes except NUL.
pub(crate) fn bytes(argument: OsString) -> Bytes {
    argument.into_encoded_bytes().into()
}

/// Parses a duration from 1 ms to 24 hours. A bare number is in seconds.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, String> {
    match kvorum_units::duration(text, Duration::from_secs(1))? {
        // Longer than any command runs, and far from overflowing an `Instant`.
        duration if (1..=86_400_000).contains(&duration.as_millis()) => Ok(duration),
        _ => Err("expected a duration from 1ms to 24h, such as 10s".to_owned()),
    }
}

/// Parses a lease TTL as whole seconds.
pub(crate) fn parse_ttl(text: &str) -> Result<i64, String> {
    let ttl = Some(kvorum_units::seconds(text)?);
    ttl.filter(|ttl| *ttl > 0).ok_or_else(|| "expected a duration of at least 1s, such as 30s".to_owned())
}

/// Parses a lease ID, either decimal as Kvorum prints it, or hexadecimal as `etcdctl` does. A `0x` prefix, a
/// letter or a leading zero means hexadecimal.
pub(crate) fn parse_lease_id(text: &str) -> Result<i64, String> {
    let plain = text.strip_prefix("0x");
    let is_decimal =
        plain.is_none() && text.bytes().all(|byte| byte.is_ascii_digit()) && !text.starts_with('0');
    let id = if is_decimal {
        text.parse().ok()
    } else {
        let digits = plain.unwrap_or(text);
        let is_plain = digits.bytes().all(|byte| byte.is_ascii_hexdigit());
        if is_plain { i64::from_str_radix(digits, 16).ok() } else { None }
    };
    id.filter(|id| *id > 0)
        .ok_or_else(|| "expected a lease ID as printed by `lease grant` or etcdctl".to_owned())
}

/// Reads a whole text file, or stdin for `-`.
pub(crate) fn read_text(path: &Path, io: &mut Io<'_>) -> Result<String, Failure> {
    read_input(path, io, |input| kvorum_text_file::read_from(input, kvorum_text_file::MAX_BYTES))
}

/// Applies `read` to a file, or to stdin for `-`.
fn read_input<T>(
    path: &Path,
    io: &mut Io<'_>,
    read: impl FnOnce(&mut dyn Read) -> std::io::Result<T>,
) -> Result<T, Failure> {
    if path == Path::new("-") {
        return read(&mut io.input)
            .map_err(|error| Failure::failed("input", format!("cannot read standard input: {error}")));
    }
    File::open(path).and_then(|mut file| read(&mut file)).map_err(|error| Failure::cannot_read(path, error))
}

/// Reads a value unchanged from a file, or from stdin for `-`.
pub(crate) fn read_value(path: &Path, io: &mut Io<'_>) -> Result<Vec<u8>, Failure> {
    read_input(path, io, |input| kvorum_text_file::read_bytes(input, MAX_VALUE_BYTES))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ttl_is_whole_seconds() {
        for (text, seconds) in [("30", 30), ("30s", 30), ("1m30s", 90), ("1h30m", 5_400), ("7d", 604_800)] {
            assert_eq!(parse_ttl(text), Ok(seconds), "{text}");
        }
        for text in ["", "0", "500ms", "1.5s", "-1", "99999999999999999999s", "9999999999999999d"] {
            assert!(parse_ttl(text).is_err(), "{text}");
        }
    }

    #[test]
    fn lease_id_accepts_decimal_and_hex() {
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
    fn endpoint_defaults_to_standard_port() {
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
    fn duration_defaults_to_seconds() {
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
    fn secret_option_overrides_file_unless_empty() {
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
