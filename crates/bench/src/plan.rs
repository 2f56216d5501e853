//! Command-line options of a run, and their validation.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args as _, FromArgMatches as _, ValueEnum as _};

use kvorum_client_tls::Options as TlsOptions;

use crate::connect::Connector;
use crate::login::{Login, LoginOptions};
use crate::scenario::Scenario;
use crate::workload::{Operation, Workload, key_size_needed};

/// Duration of a run that has neither a time limit nor an operation limit.
const DEFAULT_DURATION: Duration = Duration::from_secs(10);

/// Default key size in bytes.
pub(crate) const KEY_SIZE: usize = 16;

/// Measures servers under load: throughput, latency, errors, and the longest gap between acknowledged writes.
#[derive(Debug, Clone, clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
#[expect(clippy::struct_excessive_bools, reason = "each is a command-line flag")]
pub struct Args {
    /// A scenario to run against etcd's API instead of a workload.
    #[command(subcommand)]
    pub scenario: Option<Scenario>,
    /// Servers as HOST:PORT; connections are distributed round-robin [default: those of the last
    /// `kvorum login`, or 127.0.0.1:21001].
    #[arg(long, value_delimiter = ',', env = "KVORUM_ENDPOINTS", value_name = "A,B,C")]
    pub endpoints: Vec<String>,
    /// Find the leader through /v1/status, and send requests only to it.
    #[arg(long)]
    pub leader_only: bool,
    /// API that the endpoints serve.
    #[arg(long, value_enum, default_value = "http")]
    pub api: Api,
    /// Workload to run.
    #[arg(long, value_enum, default_value = "put")]
    pub workload: Workload,
    /// Number of closed-loop clients, each with one request in flight.
    #[arg(long, default_value_t = 64, value_name = "N")]
    pub clients: usize,
    /// Number of keep-alive connections [default: one per client]. Over HTTP, clients that share a connection
    /// queue for it, and their latency includes the wait; over gRPC they run concurrently.
    #[arg(long, value_name = "N")]
    pub connections: Option<usize>,
    /// Number of threads to spread the connections over.
    #[arg(long, default_value_t = 1, value_name = "N")]
    pub threads: usize,
    /// Number of distinct keys.
    #[arg(long, default_value_t = 1_000_000, value_name = "N")]
    pub keys: u64,
    /// Bytes per key.
    #[arg(long, default_value_t = KEY_SIZE, value_name = "BYTES", value_parser = kvorum_units::size::<usize>)]
    pub key_size: usize,
    /// Bytes per value; a response with a different size counts as wrong.
    #[arg(long, default_value_t = 256, value_name = "BYTES", value_parser = kvorum_units::size::<usize>)]
    pub value_size: usize,
    /// Use keys in order instead of at random (`load` always does).
    #[arg(long)]
    pub sequential: bool,
    /// Send a unique Idempotency-Key with each write, as the Rust client does.
    #[arg(long)]
    pub idempotency_keys: bool,
    /// Percentage of reads in the `mixed` workload.
    #[arg(long, default_value_t = 50, value_name = "PERCENT", value_parser = clap::value_parser!(u8).range(0..=100))]
    pub read_percent: u8,
    /// How long to measure [default: 10, unless --ops or `load` limits the run].
    #[arg(long, value_name = "SECONDS", value_parser = seconds)]
    pub duration: Option<Duration>,
    /// Number of operations to measure, including failed ones.
    #[arg(long, value_name = "N")]
    pub ops: Option<u64>,
    /// How long to run before measuring (ignored for `load`).
    #[arg(long, default_value = "0", value_name = "SECONDS", value_parser = seconds)]
    pub warmup: Duration,
    /// Request timeout.
    #[arg(long, default_value = "10", value_name = "SECONDS", value_parser = seconds)]
    pub timeout: Duration,
    /// Abort if no operation succeeds for this long.
    #[arg(long, default_value = "60", value_name = "SECONDS", value_parser = seconds)]
    pub abort_after: Duration,
    /// Ignore Retry-After, and back off only a few milliseconds after a rejection.
    #[arg(long)]
    pub ignore_retry_after: bool,
    /// Random seed for choosing keys and values.
    #[arg(long, default_value_t = 1, value_name = "N")]
    pub seed: u64,
    /// Print progress to standard error at this interval; 0 disables it.
    #[arg(long, default_value = "1", value_name = "SECONDS", value_parser = seconds)]
    pub interval: Duration,
    /// Write the operations, errors and maximum latency of every 100 ms to this CSV file.
    #[arg(long, value_name = "FILE")]
    pub timeline: Option<PathBuf>,
    /// Process ids of the servers; adds their CPU time and memory to the report (Linux).
    #[arg(long, value_delimiter = ',', value_name = "A,B,C")]
    pub pids: Vec<u32>,
    /// Format of the report on standard output.
    #[arg(short, long, value_enum, default_value = "text")]
    pub output: Output,
    /// The trusted CAs and the client certificate.
    #[command(flatten)]
    pub tls: TlsOptions,
    /// The credentials of the run.
    #[command(flatten)]
    pub login: LoginOptions,
}

/// The API used to reach the servers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Api {
    /// Kvorum's native API, over HTTP/1.1.
    Http,
    /// etcd's v3 API, served by Kvorum or etcd.
    Grpc,
}

impl Api {
    /// Returns the stable name used in reports.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Http => "http",
            Self::Grpc => "grpc",
        }
    }
}

/// Report format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Output {
    /// Human-readable text.
    Text,
    /// Machine-readable JSON; fields are only ever added.
    Json,
}

impl Default for Args {
    /// Returns the options of an empty command line.
    fn default() -> Self {
        let command = Self::augment_args(clap::Command::new("bench"));
        let matches = command.try_get_matches_from(["bench"]).expect("every option has a default");
        Self::from_arg_matches(&matches).expect("every option has a default")
    }
}

pub(crate) fn seconds(text: &str) -> Result<Duration, String> {
    kvorum_units::duration(text, Duration::from_secs(1))
}

/// The options conflict or are out of range.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(crate) struct InvalidOptions(pub(crate) String);

/// Validated options.
#[derive(Debug, Clone)]
pub(crate) struct Plan {
    /// The options, with derived values filled in and endpoints normalized to `host:port`.
    pub(crate) args: Args,
    pub(crate) connector: Connector,
    pub(crate) connections: usize,
    pub(crate) login: Option<Login>,
}

impl Plan {
    /// Validates the options and fills in derived values.
    pub(crate) fn new(mut args: Args) -> Result<Self, InvalidOptions> {
        let load = args.workload == Workload::Load;
        let grpc = args.api == Api::Grpc;
        let connections = args.connections.unwrap_or(args.clients);
        let needed = key_size_needed(args.keys);

        // Report the first rule that the options violate.
        let checks = [
            (args.clients > 0, "--clients must be at least 1".to_owned()),
            (args.keys > 0, "--keys must be at least 1".to_owned()),
            (args.threads > 0, "--threads must be at least 1".to_owned()),
            (
                (1..=args.clients).contains(&connections),
                format!("--connections must be from 1 to --clients, {}", args.clients),
            ),
            (
                args.key_size >= needed,
                format!("--key-size must be at least {needed} for {} distinct keys", args.keys),
            ),
            (!args.timeout.is_zero(), "--timeout must be greater than 0".to_owned()),
            (
                !(grpc && args.leader_only),
                "--leader-only requires HTTP and cannot be used with --api grpc".to_owned(),
            ),
            (
                !(grpc && matches!(args.workload, Workload::BasePut | Workload::BaseRead)),
                "the base workloads require HTTP and cannot be used with --api grpc".to_owned(),
            ),
            (
                !(grpc && args.idempotency_keys),
                "--idempotency-keys cannot be used with --api grpc".to_owned(),
            ),
            (!(load && args.ops.is_some()), "--ops cannot be used with `load`; use --keys".to_owned()),
        ];
        if let Some((_, message)) = checks.into_iter().find(|(is_valid, _)| !is_valid) {
            return Err(InvalidOptions(message));
        }

        if args.endpoints.is_empty() {
            args.endpoints.push("127.0.0.1:21001".to_owned());
        }
        let endpoints = args.endpoints.iter().map(|text| endpoint(text)).collect::<Result<_, _>>()?;
        let connector = Connector::new(&args.endpoints, &args.tls, args.api)?;
        args.endpoints = endpoints;

        // A thread without a connection would have nothing to do.
        args.threads = args.threads.min(connections);
        if load {
            // A load writes every key once, in order.
            args.ops = Some(args.keys);
            args.sequential = true;
            args.warmup = Duration::ZERO;
        }
        if args.duration.is_none() && args.ops.is_none() {
            args.duration = Some(DEFAULT_DURATION);
        }
        Ok(Self { login: args.login.login()?, args, connector, connections })
    }

    /// Returns the kinds of operation in the workload.
    pub(crate) fn operations(&self) -> &'static [Operation] {
        match self.args.workload {
            Workload::Put | Workload::Load | Workload::Failover => &[Operation::Put],
            Workload::Get => &[Operation::Get],
            Workload::GetLocal => &[Operation::GetLocal],
            Workload::Mixed => &[Operation::Put, Operation::Get],
            Workload::BasePut => &[Operation::BasePut],
            Workload::BaseRead => &[Operation::BaseRead],
        }
    }

    /// Returns the workload's command-line name.
    pub(crate) fn workload_name(&self) -> String {
        self.args.workload.to_possible_value().map_or_default(|value| value.get_name().to_owned())
    }

    /// Returns whether the workload writes.
    pub(crate) fn writes(&self) -> bool {
        self.operations().iter().any(|operation| operation.is_write())
    }
}

pub(crate) fn endpoint(text: &str) -> Result<String, InvalidOptions> {
    let text = text.trim();
    let host = ["http://", "https://"].iter().find_map(|scheme| text.strip_prefix(scheme)).unwrap_or(text);
    let host = host.trim_end_matches('/');
    let valid = host.rsplit_once(':').is_some_and(|(name, port)| {
        !name.is_empty() && port.parse::<u16>().is_ok() && name.bytes().all(|byte| byte.is_ascii_graphic())
    });
    if valid && !host.contains('/') {
        Ok(host.to_owned())
    } else {
        Err(InvalidOptions(format!("--endpoints: `{text}` is not HOST:PORT")))
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use clap::Parser as _;

    #[derive(clap::Parser)]
    struct Cli {
        #[command(flatten)]
        args: Args,
    }

    /// Parses `words` as a command line.
    pub(crate) fn args(words: &[&str]) -> Args {
        Cli::try_parse_from([&["bench"], words].concat())
            .map_or_else(|error| panic!("{error}"), |cli| cli.args)
    }

    #[test]
    fn invalid_option_error_names_the_option() {
        let error = |words: &[&str]| Plan::new(args(words)).unwrap_err().to_string();
        assert!(error(&["--clients", "0"]).contains("--clients"));
        assert!(error(&["--clients", "2", "--connections", "3"]).contains("--connections"));
        assert!(error(&["--connections", "0"]).contains("--connections"));
        assert!(error(&["--keys", "1000", "--key-size", "3"]).contains("at least 4"));
        assert!(error(&["--endpoints", "a:1,b"]).contains('b'));
        assert!(error(&["--endpoints", "a:1/x"]).contains("HOST:PORT"));
        assert!(error(&["--workload", "load", "--ops", "3"]).contains("--ops"));
        assert!(error(&["--api", "grpc", "--workload", "base-put"]).contains("--api grpc"));
        assert!(error(&["--api", "grpc", "--leader-only"]).contains("--leader-only"));
        assert!(Cli::try_parse_from(["bench", "--read-percent", "101"]).is_err());
        assert!(Cli::try_parse_from(["bench", "--duration", "-1"]).is_err());
    }

    #[test]
    fn omitted_options_are_derived() {
        let plan =
            Plan::new(args(&["--clients", "5", "--endpoints", "http://a:1/,b:2", "--threads", "9"])).unwrap();
        assert_eq!((plan.connections, plan.args.threads, plan.args.duration), (5, 5, Some(DEFAULT_DURATION)));
        assert_eq!(plan.args.endpoints, ["a:1", "b:2"]);
        let load = Plan::new(args(&["--workload", "load", "--keys", "7", "--warmup", "3"])).unwrap();
        assert_eq!(
            (load.args.ops, load.args.duration, load.args.warmup, load.args.sequential),
            (Some(7), None, Duration::ZERO, true)
        );
        assert_eq!(Plan::new(args(&["--ops", "9"])).unwrap().args.duration, None);
        assert_eq!(
            Plan::new(args(&["--duration", "0.5"])).unwrap().args.duration,
            Some(Duration::from_millis(500))
        );
    }
}
