//! The options of `etcd gateway start`. As in etcd, they may also precede `start`, and have no environment
//! variables.

use std::ffi::OsString;
use std::time::Duration;

use clap::Parser;
use kvorum_units::go_duration_nanos;

use super::error::FlagError;
use super::urls::Url;

/// Forward TCP connections to the members of a cluster, round-robin among those that are reachable
#[derive(Debug, Parser)]
#[command(name = "etcd gateway", no_binary_name = true, args_override_self = true)]
pub(crate) struct GatewayOptions {
    /// Start the gateway
    #[arg(value_parser = ["start"], value_name = "start", hide_possible_values = true)]
    _command: String,
    /// Comma-separated client addresses of the members
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', value_parser = parse_addr)]
    #[arg(default_value = "127.0.0.1:2379")]
    pub endpoints: Vec<String>,
    /// Address to listen on for clients
    #[arg(long, value_name = "HOST:PORT", value_parser = parse_addr, default_value = "127.0.0.1:23790")]
    pub listen_addr: String,
    /// How long a member is tried last after a failed connection
    #[arg(long, value_name = "TIME", value_parser = parse_duration, default_value = "1m")]
    pub retry_delay: Duration,
    #[arg(long, hide = true, value_parser = no_discovery)]
    discovery_srv: Option<String>,
    // These have no effect without discovery.
    #[arg(long, hide = true)]
    discovery_srv_name: Option<String>,
    #[arg(long, hide = true)]
    trusted_ca_file: Option<String>,
    #[arg(long, hide = true, num_args = 0..=1, require_equals = true)]
    insecure_discovery: Vec<String>,
}

/// Parses the arguments after `gateway`.
///
/// # Errors
/// [`FlagError`] with exit code 1 for the first invalid option, as in etcd's gateway, or with exit code 0 and
/// the help text.
pub(super) fn read(arguments: impl IntoIterator<Item = OsString>) -> Result<GatewayOptions, FlagError> {
    GatewayOptions::try_parse_from(arguments)
        .map_err(|error| FlagError { code: error.use_stderr().into(), message: error.to_string() })
}

/// Parses `host:port`. A URL is accepted too, since the gateway does not depend on the protocol.
fn parse_addr(text: &str) -> Result<String, &'static str> {
    let addr = text.strip_prefix("http://").or(text.strip_prefix("https://")).unwrap_or(text);
    let url = Url::parse(&format!("http://{addr}")).ok().filter(|url| !url.host().is_empty());
    url.map(|url| url.addr).ok_or("expected HOST:PORT, such as 10.0.0.1:2379")
}

fn parse_duration(text: &str) -> Result<Duration, &'static str> {
    let time = go_duration_nanos(text).and_then(|time| u64::try_from(time).ok());
    time.map(Duration::from_nanos).ok_or("expected a duration with a unit, such as 30s")
}

fn no_discovery(domain: &str) -> Result<String, &'static str> {
    domain
        .is_empty()
        .then(String::new)
        .ok_or("DNS discovery is not supported; list the members with --endpoints")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(line: &str) -> Result<GatewayOptions, FlagError> {
        read(line.split(' ').map(OsString::from))
    }

    #[test]
    fn options_may_precede_or_follow_start() {
        let defaults = options("start").unwrap();
        assert_eq!(defaults.endpoints, ["127.0.0.1:2379"]);
        assert_eq!((defaults.listen_addr.as_str(), defaults.retry_delay.as_secs()), ("127.0.0.1:23790", 60));
        let line = "--endpoints=https://a:1/,[::1]:2 --insecure-discovery start --endpoints http://c:3 \
                    --retry-delay 1m30s --discovery-srv= --trusted-ca-file=ca.crt";
        let parsed = options(line).unwrap();
        assert_eq!(parsed.endpoints, ["a:1", "[::1]:2", "c:3"]);
        assert_eq!(parsed.retry_delay.as_secs(), 90);
    }

    #[test]
    fn invalid_options_are_rejected_with_advice() {
        for (line, code, advice) in [
            ("start --discovery-srv=example.org", 1, "list the members with --endpoints"),
            ("start --endpoints=a", 1, "expected HOST:PORT"),
            ("start --endpoints=", 1, "expected HOST:PORT"),
            ("start --listen-addr=:23790", 1, "expected HOST:PORT"),
            ("start --retry-delay=5", 1, "such as 30s"),
            ("--endpoints=a:1", 1, "<start>"),
            ("start --help", 0, "--retry-delay"),
        ] {
            let error = options(line).unwrap_err();
            assert!(error.code == code && error.message.contains(advice), "{line}: {error:?}");
        }
    }
}
