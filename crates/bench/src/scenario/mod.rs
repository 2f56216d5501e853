//! `kvorum bench requests`: what put and get throughput does not show, through etcd's API.
//!
//! Run it against dedicated servers, because it leaves keys and leases behind.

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
use crate::plan::{Api, InvalidOptions, Output, endpoint, seconds};
use crate::process::ProcessMonitor;
use crate::run::RunError;

pub(crate) use results::Results;

/// A benchmark scenario.
#[derive(Debug, Clone, clap::Subcommand)]
pub enum Scenario {
    /// Throughput of transactions, paginated reads, watched puts, lease renewals or locks.
    Requests(requests::Requests),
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
        let endpoint = self.endpoint(number)?;
        let connector = self.connector()?;
        let connect_error = |source| ScenarioError::Connect { endpoint: endpoint.clone(), source };
        let address = format!("{}://{endpoint}", connector.scheme());
        let address = Endpoint::from_shared(address).map_err(connect_error)?.connect_timeout(self.timeout);
        let server = endpoint.clone();
        let connector = tower::service_fn(move |_| {
            let connector = connector.clone();
            let server = server.clone();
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

    /// Starts monitoring the servers' processes.
    fn processes(&self) -> Result<Vec<ProcessMonitor>, ScenarioError> {
        let watched = |&pid| ProcessMonitor::start(pid).ok_or(ScenarioError::Run(RunError::NoProcess(pid)));
        self.pids.iter().map(watched).collect()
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
