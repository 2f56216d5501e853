//! The options of `etcd gateway start`. As in etcd, they may stand before `start` too, and have no variables.

use std::ffi::OsString;
use std::time::Duration;

use clap::Parser;
use kvorum_units::go_duration_nanos;

use super::error::Refusal;
use super::urls::Url;

/// Pass TCP connections on to the members of a cluster, each to the next one that answers
#[derive(Debug, Parser)]
#[command(name = "etcd gateway", no_binary_name = true, args_override_self = true)]
pub(crate) struct GatewayOptions {
    /// Start the gateway
    #[arg(value_parser = ["start"], value_name = "start", hide_possible_values = true)]
    _command: String,
    /// The members' addresses for clients, separated by commas
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', value_parser = place)]
    #[arg(default_value = "127.0.0.1:2379")]
    pub endpoints: Vec<String>,
    /// The address that clients connect to
    #[arg(long, value_name = "HOST:PORT", value_parser = place, default_value = "127.0.0.1:23790")]
    pub listen_addr: String,
    /// How long a member that took no connection is tried last
    #[arg(long, value_name = "TIME", value_parser = time, default_value = "1m")]
    pub retry_delay: Duration,
    #[arg(long, hide = true, value_parser = no_discovery)]
    discovery_srv: Option<String>,
    // These mean nothing without discovery.
    #[arg(long, hide = true)]
    discovery_srv_name: Option<String>,
    #[arg(long, hide = true)]
    trusted_ca_file: Option<String>,
    #[arg(long, hide = true, num_args = 0..=1, require_equals = true)]
    insecure_discovery: Vec<String>,
}

/// Reads the arguments behind `gateway`.
///
/// # Errors
/// The first fault, with 1 as the exit code, as etcd's gateway has it; or the help, with 0.
pub(super) fn read(arguments: impl IntoIterator<Item = OsString>) -> Result<GatewayOptions, Refusal> {
    GatewayOptions::try_parse_from(arguments)
        .map_err(|error| Refusal { code: error.use_stderr().into(), message: error.to_string() })
}

/// `host:port`, which may be written as a URL: the gateway does not care what is spoken.
fn place(text: &str) -> Result<String, &'static str> {
    let place = text.strip_prefix("http://").or(text.strip_prefix("https://")).unwrap_or(text);
    let url = Url::parse(&format!("http://{place}")).ok().filter(|url| !url.host().is_empty());
    url.map(|url| url.place).ok_or("write HOST:PORT, such as 10.0.0.1:2379")
}

fn time(text: &str) -> Result<Duration, &'static str> {
    let time = go_duration_nanos(text).and_then(|time| u64::try_from(time).ok());
    time.map(Duration::from_nanos).ok_or("write a time with its unit, such as 30s")
}

fn no_discovery(domain: &str) -> Result<String, &'static str> {
    domain.is_empty().then(String::new).ok_or("members are not looked up in DNS; list them with --endpoints")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(line: &str) -> Result<GatewayOptions, Refusal> {
        read(line.split(' ').map(OsString::from))
    }

    #[test]
    fn options_stand_before_or_behind_start() {
        let usual = options("start").unwrap();
        assert_eq!(usual.endpoints, ["127.0.0.1:2379"]);
        assert_eq!((usual.listen_addr.as_str(), usual.retry_delay.as_secs()), ("127.0.0.1:23790", 60));
        let line = "--endpoints=https://a:1/,[::1]:2 --insecure-discovery start --endpoints http://c:3 \
                    --retry-delay 1m30s --discovery-srv= --trusted-ca-file=ca.crt";
        let given = options(line).unwrap();
        assert_eq!(given.endpoints, ["a:1", "[::1]:2", "c:3"]);
        assert_eq!(given.retry_delay.as_secs(), 90);
    }

    #[test]
    fn wrong_options_are_refused_with_advice() {
        for (line, code, advice) in [
            ("start --discovery-srv=example.org", 1, "list them with --endpoints"),
            ("start --endpoints=a", 1, "write HOST:PORT"),
            ("start --endpoints=", 1, "write HOST:PORT"),
            ("start --listen-addr=:23790", 1, "write HOST:PORT"),
            ("start --retry-delay=5", 1, "such as 30s"),
            ("--endpoints=a:1", 1, "<start>"),
            ("start --help", 0, "--retry-delay"),
        ] {
            let refusal = options(line).unwrap_err();
            assert!(refusal.code == code && refusal.message.contains(advice), "{line}: {refusal:?}");
        }
    }
}
