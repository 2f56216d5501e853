//! Benchmark scenarios for what put and get throughput does not show: watches, large responses and leases.
//!
//! Each scenario prepares servers through etcd's API, exercises one feature, and reports a few results. Run
//! them against dedicated servers, because they leave keys and leases behind.

mod concurrent_requests;
mod lease;
mod lists;
mod range;
mod requests;
mod results;
mod watch;

use std::time::Duration;

use hyper_util::rt::TokioIo;
use kvorum_client_tls::Options as TlsOptions;
use kvorum_etcd_proto::etcdserverpb as pb;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

use crate::connect::Connector;
use crate::exchange::Failure;
use crate::grpc::{Connection, RpcError};
use crate::login::LoginOptions;
use crate::plan::{Api, Args, InvalidOptions, Output, Plan, endpoint, seconds};
use crate::process::ProcessMonitor;
use crate::run::{RunError, execute};
use crate::workload::Workload;

pub(crate) use results::Results;

/// A benchmark scenario.
#[derive(Debug, Clone, clap::Subcommand)]
pub enum Scenario {
    /// Throughput of transactions, paginated reads, watched puts, lease renewals or locks.
    Requests(requests::Requests),
    /// Many watchers on one key: latency from a put until the last watcher receives it.
    WatchFanout(watch::Fanout),
    /// Many watchers on keys that never change: server memory.
    WatchIdle(watch::Idle),
    /// One response that contains every key: server memory.
    RangeStream(range::Stream),
    /// Listing many keys with large values: latency, and bytes on disk.
    Lists(lists::Lists),
    /// Many leases kept alive: server CPU time.
    LeaseKeepAlive(lease::KeepAlive),
    /// Many leases that expire at once, under concurrent puts.
    LeaseExpiry(lease::Expiry),
    /// Revoking one lease with many keys, under concurrent puts.
    LeaseRevoke(lease::Revoke),
}

/// The servers that a scenario runs against.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct Servers {
    /// Servers with etcd's API, as HOST:PORT; connections are distributed round-robin.
    #[arg(long, value_delimiter = ',', default_value = "127.0.0.1:2379", value_name = "A,B,C")]
    pub(crate) endpoints: Vec<String>,
    /// Process ids of the servers; adds their CPU time and memory (Linux).
    #[arg(long, value_delimiter = ',', value_name = "A,B,C")]
    pub(crate) pids: Vec<u32>,
    /// Timeout for each request or step.
    #[arg(long, default_value = "60", value_name = "SECONDS", value_parser = seconds)]
    pub(crate) timeout: Duration,
    /// Format of the results on standard output.
    #[arg(short, long, value_enum, default_value = "text")]
    pub(crate) output: Output,
    #[command(flatten)]
    pub(crate) tls: TlsOptions,
}

/// Why a scenario produced no results.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ScenarioError {
    #[error("{0}")]
    Invalid(String),
    #[error("cannot connect to {endpoint}: {source}")]
    Connect { endpoint: String, source: tonic::transport::Error },
    #[error("stream failed: {:?}: {}", .0.code(), .0.message())]
    Stream(#[from] Status),
    #[error("request failed: {0}")]
    Rpc(#[from] RpcError),
    #[error("timed out waiting {0}")]
    Timeout(&'static str),
    #[error("unexpected server behavior: {0}")]
    Wrong(String),
    #[error("cannot read the memory usage of process {0}, or reset its peak")]
    Memory(u32),
    #[error(transparent)]
    Run(#[from] RunError),
    #[error("a load generator task exited unexpectedly")]
    TaskLost,
}

impl From<Failure> for ScenarioError {
    fn from(failure: Failure) -> Self {
        Self::Rpc(failure.into())
    }
}

impl From<InvalidOptions> for ScenarioError {
    fn from(invalid: InvalidOptions) -> Self {
        Self::Invalid(invalid.to_string())
    }
}

impl Scenario {
    pub(crate) fn servers(&self) -> &Servers {
        match self {
            Self::Requests(requests::Requests { servers, .. })
            | Self::WatchFanout(watch::Fanout { servers, .. })
            | Self::WatchIdle(watch::Idle { servers, .. })
            | Self::RangeStream(range::Stream { servers, .. })
            | Self::Lists(lists::Lists { servers, .. })
            | Self::LeaseKeepAlive(lease::KeepAlive { servers, .. })
            | Self::LeaseExpiry(lease::Expiry { servers, .. })
            | Self::LeaseRevoke(lease::Revoke { servers, .. }) => servers,
        }
    }

    /// Runs the scenario.
    ///
    /// # Errors
    /// [`ScenarioError`] if the options are invalid, or a server is unreachable, rejects a request, times out
    /// or sends a wrong response.
    pub(crate) async fn execute(&self) -> Result<Results, ScenarioError> {
        match self {
            Self::Requests(calls) => calls.execute().await,
            Self::WatchFanout(fanout) => fanout.execute().await,
            Self::WatchIdle(idle) => idle.execute().await,
            Self::RangeStream(stream) => stream.execute().await,
            Self::Lists(lists) => lists.execute().await,
            Self::LeaseKeepAlive(keep_alive) => keep_alive.execute().await,
            Self::LeaseExpiry(expiry) => expiry.execute().await,
            Self::LeaseRevoke(revoke) => revoke.execute().await,
        }
    }
}

impl Servers {
    /// Returns the `host:port` for connection `number`.
    fn endpoint(&self, number: usize) -> Result<String, ScenarioError> {
        let at = number.checked_rem(self.endpoints.len()).unwrap_or_default();
        let text = self.endpoints.get(at).ok_or_else(|| invalid("--endpoints must name a server"))?;
        Ok(endpoint(text)?)
    }

    fn connector(&self) -> Result<Connector, ScenarioError> {
        Ok(Connector::new(&self.endpoints, &self.tls, Api::Grpc)?)
    }

    /// Opens connection `number`, for unary RPCs.
    async fn connection(&self, number: usize) -> Result<Connection, ScenarioError> {
        Ok(Connection::open(&self.connector()?, &self.endpoint(number)?, None).await?)
    }

    /// Opens connection `number` as a channel, for streaming RPCs.
    async fn channel(&self, number: usize) -> Result<Channel, ScenarioError> {
        let (endpoint, connector) = (self.endpoint(number)?, self.connector()?);
        let connect_error = |source| ScenarioError::Connect { endpoint: endpoint.clone(), source };
        let address = format!("{}://{endpoint}", connector.scheme());
        let address = Endpoint::from_shared(address).map_err(connect_error)?.connect_timeout(self.timeout);
        let server = endpoint.clone();
        let connector = tower::service_fn(move |_| {
            let (connector, server) = (connector.clone(), server.clone());
            async move { connector.connect(&server).await.map(TokioIo::new) }
        });
        address.connect_with_connector(connector).await.map_err(connect_error)
    }

    /// Returns a channel for each of `streams`, spread evenly over `connections`.
    async fn channels(&self, connections: usize, streams: usize) -> Result<Vec<Channel>, ScenarioError> {
        let mut channels = Vec::with_capacity(connections);
        for number in 0..connections.min(streams) {
            channels.push(self.channel(number).await?);
        }
        Ok(channels.into_iter().cycle().take(streams).collect())
    }

    /// Writes each of the load generator's first `keys` keys once.
    async fn fill(&self, keys: u64, value_size: usize) -> Result<(), ScenarioError> {
        let mut plan = self.plan(Workload::Load, 64, keys)?;
        plan.args.value_size = value_size;
        let filled = execute(plan).await?.stats.operations();
        if filled < keys {
            return Err(ScenarioError::Wrong(format!("only {filled} keys were written")));
        }
        Ok(())
    }

    /// Starts monitoring the servers' processes.
    fn processes(&self) -> Result<Vec<ProcessMonitor>, ScenarioError> {
        let watched = |&pid| ProcessMonitor::start(pid).ok_or(ScenarioError::Run(RunError::NoProcess(pid)));
        self.pids.iter().map(watched).collect()
    }

    /// Builds a load generator plan for these servers.
    fn plan(&self, workload: Workload, clients: usize, keys: u64) -> Result<Plan, ScenarioError> {
        let args = Args {
            endpoints: self.endpoints.clone(),
            api: Api::Grpc,
            workload,
            clients,
            keys,
            timeout: self.timeout,
            abort_after: self.timeout.saturating_mul(2),
            interval: Duration::ZERO,
            tls: self.tls.clone(),
            login: LoginOptions::default(),
            ..Args::default()
        };
        Ok(Plan::new(args)?)
    }
}

fn invalid(message: &str) -> ScenarioError {
    ScenarioError::Invalid(message.to_owned())
}

/// Rejects any of the named options whose value is 0.
fn at_least_one(values: &[(&str, u64)]) -> Result<(), ScenarioError> {
    match values.iter().find(|(_, value)| *value == 0) {
        Some((option, _)) => Err(invalid(&format!("{option} must be at least 1"))),
        None => Ok(()),
    }
}

/// Builds a range request for all of the load generator's keys, which start with `b`.
fn all_keys() -> pb::RangeRequest {
    pb::RangeRequest { key: "b".into(), range_end: "c".into(), ..Default::default() }
}

#[cfg(test)]
mod tests;
