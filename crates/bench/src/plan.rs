//! The options of a run, and what they come to once checked.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args as _, FromArgMatches as _, ValueEnum as _};

use kvorum_client_tls::Options as TlsOptions;

use crate::connect::Connector;
use crate::login::{Login, LoginOptions};
use crate::scenario::Scenario;
use crate::workload::{Operation, Workload, key_size_needed};

/// How long a run lasts when neither its time nor its operations are bounded.
const DEFAULT_DURATION: Duration = Duration::from_secs(10);

/// Bytes per key, unless the options say otherwise.
pub(crate) const KEY_SIZE: usize = 16;

/// Measures servers under load: throughput, latency, errors, and the longest
/// time without an acknowledged write.
#[derive(Debug, Clone, clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
#[expect(clippy::struct_excessive_bools, reason = "each is a flag of the command line")]
pub struct Args {
    /// Something else than a workload, of servers of etcd's API.
    #[command(subcommand)]
    pub scenario: Option<Scenario>,
    /// Servers, as HOST:PORT; connections are spread over them in turn [default: those of the last
    /// `kvorum login`, or 127.0.0.1:21001].
    #[arg(long, value_delimiter = ',', env = "KVORUM_ENDPOINTS", value_name = "A,B,C")]
    pub endpoints: Vec<String>,
    /// Ask /v1/status who leads, and talk to the leader only.
    #[arg(long)]
    pub leader_only: bool,
    /// What the servers speak at these endpoints.
    #[arg(long, value_enum, default_value = "http")]
    pub api: Api,
    /// What to ask of the servers.
    #[arg(long, value_enum, default_value = "put")]
    pub workload: Workload,
    /// Closed-loop clients: each has one request outstanding.
    #[arg(long, default_value_t = 64, value_name = "N")]
    pub clients: usize,
    /// Keep-alive connections [default: one per client]. Over HTTP clients that
    /// share one take turns, and their latency includes the wait; over gRPC they
    /// ask side by side.
    #[arg(long, value_name = "N")]
    pub connections: Option<usize>,
    /// Threads that the connections are spread over.
    #[arg(long, default_value_t = 1, value_name = "N")]
    pub threads: usize,
    /// Distinct keys.
    #[arg(long, default_value_t = 1_000_000, value_name = "N")]
    pub keys: u64,
    /// Bytes per key.
    #[arg(long, default_value_t = KEY_SIZE, value_name = "BYTES", value_parser = kvorum_units::size::<usize>)]
    pub key_size: usize,
    /// Bytes per value; an answer with another size counts as wrong.
    #[arg(long, default_value_t = 256, value_name = "BYTES", value_parser = kvorum_units::size::<usize>)]
    pub value_size: usize,
    /// Take the keys in order instead of at random (`load` always does).
    #[arg(long)]
    pub sequential: bool,
    /// Send each write with an Idempotency-Key of its own, as the Rust client does.
    #[arg(long)]
    pub idempotency_keys: bool,
    /// Reads among the operations of `mixed`, in percent.
    #[arg(long, default_value_t = 50, value_name = "PERCENT", value_parser = clap::value_parser!(u8).range(0..=100))]
    pub read_percent: u8,
    /// How long to measure [default: 10, unless --ops or `load` bounds the run].
    #[arg(long, value_name = "SECONDS", value_parser = seconds)]
    pub duration: Option<Duration>,
    /// How many operations to measure, failed ones included.
    #[arg(long, value_name = "N")]
    pub ops: Option<u64>,
    /// How long to run before measuring (`load` has none).
    #[arg(long, default_value = "0", value_name = "SECONDS", value_parser = seconds)]
    pub warmup: Duration,
    /// How long to wait for an answer.
    #[arg(long, default_value = "10", value_name = "SECONDS", value_parser = seconds)]
    pub timeout: Duration,
    /// Give up when nothing succeeded for so long.
    #[arg(long, default_value = "60", value_name = "SECONDS", value_parser = seconds)]
    pub abort_after: Duration,
    /// After a refusal wait a few milliseconds, whatever its Retry-After says.
    #[arg(long)]
    pub ignore_retry_after: bool,
    /// Seed of the choice of keys and values.
    #[arg(long, default_value_t = 1, value_name = "N")]
    pub seed: u64,
    /// Print progress to standard error this often; 0 for never.
    #[arg(long, default_value = "1", value_name = "SECONDS", value_parser = seconds)]
    pub interval: Duration,
    /// Write operations, errors and highest latency of every 100 ms to this CSV file.
    #[arg(long, value_name = "FILE")]
    pub timeline: Option<PathBuf>,
    /// Servers' process ids; adds their CPU time and memory to the report (Linux).
    #[arg(long, value_delimiter = ',', value_name = "A,B,C")]
    pub pids: Vec<u32>,
    /// Form of the report on standard output.
    #[arg(short, long, value_enum, default_value = "text")]
    pub output: Output,
    /// The authorities to trust and the certificate to show.
    #[command(flatten)]
    pub tls: TlsOptions,
    /// The user of the run.
    #[command(flatten)]
    pub login: LoginOptions,
}

/// The interface by which servers are asked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Api {
    /// Kvorum's own, over HTTP/1.1.
    Http,
    /// etcd's v3 API, of Kvorum or of etcd.
    Grpc,
}

impl Api {
    /// The name in reports; stable.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Http => "http",
            Self::Grpc => "grpc",
        }
    }
}

/// Form of the report.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Output {
    /// For people.
    Text,
    /// For programs; fields are only ever added.
    Json,
}

impl Default for Args {
    /// The options that an empty command line gives.
    fn default() -> Self {
        let command = Self::augment_args(clap::Command::new("bench"));
        let matches = command.try_get_matches_from(["bench"]).expect("every option has a default");
        Self::from_arg_matches(&matches).expect("every option has a default")
    }
}

pub(crate) fn seconds(text: &str) -> Result<Duration, String> {
    kvorum_units::duration(text, Duration::from_secs(1))
}

/// The options are at odds with each other or out of range.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Invalid(pub(crate) String);

/// Checked options.
#[derive(Debug, Clone)]
pub(crate) struct Plan {
    /// The options, with those filled in that follow from others, and endpoints as `host:port`.
    pub(crate) args: Args,
    pub(crate) connector: Connector,
    pub(crate) connections: usize,
    pub(crate) login: Option<Login>,
}

impl Plan {
    /// Checks the options and fills in what follows from others.
    pub(crate) fn new(mut args: Args) -> Result<Self, Invalid> {
        let load = args.workload == Workload::Load;
        let grpc = args.api == Api::Grpc;
        let connections = args.connections.unwrap_or(args.clients);
        let needed = key_size_needed(args.keys);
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
                format!("--key-size must be at least {needed} to tell {} keys apart", args.keys),
            ),
            (!args.timeout.is_zero(), "--timeout must be above 0".to_owned()),
            (!(grpc && args.leader_only), "--leader-only asks by HTTP, not by --api grpc".to_owned()),
            (
                !(grpc && matches!(args.workload, Workload::SimplePut | Workload::SimpleRead)),
                "the simple workloads are calls by HTTP, not by --api grpc".to_owned(),
            ),
            (!(grpc && args.idempotency_keys), "--api grpc has no --idempotency-keys".to_owned()),
            (!(load && args.ops.is_some()), "--ops makes no sense with `load`; use --keys".to_owned()),
        ];
        if let Some((_, message)) = checks.into_iter().find(|(holds, _)| !holds) {
            return Err(Invalid(message));
        }
        if args.endpoints.is_empty() {
            args.endpoints.push("127.0.0.1:21001".to_owned());
        }
        let endpoints = args.endpoints.iter().map(|text| endpoint(text)).collect::<Result<_, _>>()?;
        let connector = Connector::new(&args.endpoints, &args.tls, args.api)?;
        args.endpoints = endpoints;
        args.threads = args.threads.min(connections);
        if load {
            (args.ops, args.sequential, args.warmup) = (Some(args.keys), true, Duration::ZERO);
        }
        args.duration = args.duration.or(args.ops.is_none().then_some(DEFAULT_DURATION));
        Ok(Self { login: args.login.login()?, args, connector, connections })
    }

    /// The kinds of operation that the workload is made of.
    pub(crate) fn operations(&self) -> &'static [Operation] {
        match self.args.workload {
            Workload::Put | Workload::Load | Workload::Failover => &[Operation::Put],
            Workload::Get => &[Operation::Get],
            Workload::GetLocal => &[Operation::GetLocal],
            Workload::Mixed => &[Operation::Put, Operation::Get],
            Workload::SimplePut => &[Operation::SimplePut],
            Workload::SimpleRead => &[Operation::SimpleRead],
        }
    }

    /// The workload's name on the command line.
    pub(crate) fn workload_name(&self) -> String {
        self.args.workload.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
    }

    /// True if the workload writes.
    pub(crate) fn writes(&self) -> bool {
        self.operations().iter().any(|operation| operation.is_write())
    }
}

pub(crate) fn endpoint(text: &str) -> Result<String, Invalid> {
    let text = text.trim();
    let host = ["http://", "https://"].iter().find_map(|scheme| text.strip_prefix(scheme)).unwrap_or(text);
    let host = host.trim_end_matches('/');
    let valid = host.rsplit_once(':').is_some_and(|(name, port)| {
        !name.is_empty() && port.parse::<u16>().is_ok() && name.bytes().all(|byte| byte.is_ascii_graphic())
    });
    if valid && !host.contains('/') {
        Ok(host.to_owned())
    } else {
        Err(Invalid(format!("--endpoints: `{text}` is not HOST:PORT")))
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

    /// The options that the words of a command line give.
    pub(crate) fn args(words: &[&str]) -> Args {
        Cli::try_parse_from([&["bench"], words].concat())
            .map_or_else(|error| panic!("{error}"), |cli| cli.args)
    }

    #[test]
    fn options_out_of_range_are_refused_by_name() {
        let refused = |words: &[&str]| Plan::new(args(words)).unwrap_err().to_string();
        assert!(refused(&["--clients", "0"]).contains("--clients"));
        assert!(refused(&["--clients", "2", "--connections", "3"]).contains("--connections"));
        assert!(refused(&["--connections", "0"]).contains("--connections"));
        assert!(refused(&["--keys", "1000", "--key-size", "3"]).contains("at least 4"));
        assert!(refused(&["--endpoints", "a:1,b"]).contains('b'));
        assert!(refused(&["--endpoints", "a:1/x"]).contains("HOST:PORT"));
        assert!(refused(&["--workload", "load", "--ops", "3"]).contains("--ops"));
        assert!(refused(&["--api", "grpc", "--workload", "simple-put"]).contains("--api grpc"));
        assert!(refused(&["--api", "grpc", "--leader-only"]).contains("--leader-only"));
        assert!(Cli::try_parse_from(["bench", "--read-percent", "101"]).is_err());
        assert!(Cli::try_parse_from(["bench", "--duration", "-1"]).is_err());
    }

    #[test]
    fn what_is_not_said_follows_from_the_rest() {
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
