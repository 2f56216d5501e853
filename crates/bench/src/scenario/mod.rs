//! Measurements that a rate of puts and gets does not show: watches, long answers,
//! leases.
//!
//! Each scenario sets servers of etcd's API up, does one thing to them, and
//! gives a few figures. They are meant for servers that were started for it:
//! keys and leases are left behind.

mod lease;
mod lists;
mod range;
mod requests;
mod results;
mod spread;
mod watch;

use std::time::Duration;

use hyper_util::rt::TokioIo;
use kvorum_client_tls::Options as TlsOptions;
use kvorum_etcd_proto::etcdserverpb as pb;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

use crate::connect::Connector;
use crate::exchange::Failure;
use crate::grpc::{CallError, Connection};
use crate::login::LoginOptions;
use crate::plan::{Api, Args, Invalid, Output, Plan, endpoint, seconds};
use crate::process::Watched;
use crate::run::{RunError, carry_out};
use crate::workload::Workload;

pub(crate) use results::Figures;

/// What is measured besides rates.
#[derive(Debug, Clone, clap::Subcommand)]
pub enum Scenario {
    /// Transactions, pages, watched puts, renewals or locks, as fast as they are answered.
    Requests(requests::Calls),
    /// Many watchers of one key: time from a put until the last of them has it.
    WatchFanout(watch::Fanout),
    /// Many watchers of keys that do not change: memory of the servers.
    WatchIdle(watch::Idle),
    /// An answer with every key in it: memory of the server that gives it.
    RangeStream(range::Stream),
    /// Lists of many keys with large values: how long they take, and the bytes on disk for them.
    Lists(lists::Lists),
    /// Many leases that are kept alive: CPU time of the servers.
    LeaseKeepAlive(lease::KeepAlive),
    /// Many leases that expire at once while puts go on.
    LeaseExpiry(lease::Expiry),
    /// One lease with many keys that is revoked while puts go on.
    LeaseRevoke(lease::Revoke),
}

/// The servers of a scenario.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct Servers {
    /// Servers of etcd's API, as HOST:PORT; connections are spread over them in turn.
    #[arg(long, value_delimiter = ',', default_value = "127.0.0.1:2379", value_name = "A,B,C")]
    pub(crate) endpoints: Vec<String>,
    /// The servers' process ids; adds their CPU time and memory (Linux).
    #[arg(long, value_delimiter = ',', value_name = "A,B,C")]
    pub(crate) pids: Vec<u32>,
    /// How long to wait for any single thing.
    #[arg(long, default_value = "60", value_name = "SECONDS", value_parser = seconds)]
    pub(crate) timeout: Duration,
    /// Form of the figures on standard output.
    #[arg(short, long, value_enum, default_value = "text")]
    pub(crate) output: Output,
    #[command(flatten)]
    pub(crate) tls: TlsOptions,
}

/// Why there are no figures.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ScenarioError {
    #[error("{0}")]
    Invalid(String),
    #[error("cannot connect to {endpoint}: {source}")]
    Connect { endpoint: String, source: tonic::transport::Error },
    #[error("a stream ended: {:?}: {}", .0.code(), .0.message())]
    Stream(#[from] Status),
    #[error("a call failed: {0}")]
    Call(#[from] CallError),
    #[error("waited too long {0}")]
    TooLate(&'static str),
    #[error("a server does not keep its promise: {0}")]
    Wrong(String),
    #[error("the memory of process {0} cannot be read, or its peak not be reset")]
    Memory(u32),
    #[error(transparent)]
    Run(#[from] RunError),
    #[error("a task of the load generator ended before its work")]
    TaskLost,
}

impl From<Failure> for ScenarioError {
    fn from(failure: Failure) -> Self {
        Self::Call(failure.into())
    }
}

impl From<Invalid> for ScenarioError {
    fn from(invalid: Invalid) -> Self {
        Self::Invalid(invalid.to_string())
    }
}

impl Scenario {
    pub(crate) fn servers(&self) -> &Servers {
        match self {
            Self::Requests(requests::Calls { servers, .. })
            | Self::WatchFanout(watch::Fanout { servers, .. })
            | Self::WatchIdle(watch::Idle { servers, .. })
            | Self::RangeStream(range::Stream { servers, .. })
            | Self::Lists(lists::Lists { servers, .. })
            | Self::LeaseKeepAlive(lease::KeepAlive { servers, .. })
            | Self::LeaseExpiry(lease::Expiry { servers, .. })
            | Self::LeaseRevoke(lease::Revoke { servers, .. }) => servers,
        }
    }

    /// Carries the scenario out.
    ///
    /// # Errors
    /// When a server cannot be reached, refuses, or gives a wrong answer.
    pub(crate) async fn carry_out(&self) -> Result<Figures, ScenarioError> {
        match self {
            Self::Requests(calls) => calls.carry_out().await,
            Self::WatchFanout(fanout) => fanout.carry_out().await,
            Self::WatchIdle(idle) => idle.carry_out().await,
            Self::RangeStream(stream) => stream.carry_out().await,
            Self::Lists(lists) => lists.carry_out().await,
            Self::LeaseKeepAlive(keep_alive) => keep_alive.carry_out().await,
            Self::LeaseExpiry(expiry) => expiry.carry_out().await,
            Self::LeaseRevoke(revoke) => revoke.carry_out().await,
        }
    }
}

impl Servers {
    /// The `host:port` of the connection `number`.
    fn endpoint(&self, number: usize) -> Result<String, ScenarioError> {
        let at = number.checked_rem(self.endpoints.len()).unwrap_or_default();
        let text = self.endpoints.get(at).ok_or_else(|| refused("--endpoints must name a server"))?;
        Ok(endpoint(text)?)
    }

    fn connector(&self) -> Result<Connector, ScenarioError> {
        Ok(Connector::new(&self.endpoints, &self.tls, Api::Grpc)?)
    }

    /// The connection `number`, for single calls.
    async fn connection(&self, number: usize) -> Result<Connection, ScenarioError> {
        Ok(Connection::open(&self.connector()?, &self.endpoint(number)?, None).await?)
    }

    /// A channel for streams: the connection `number`.
    async fn channel(&self, number: usize) -> Result<Channel, ScenarioError> {
        let (endpoint, connector) = (self.endpoint(number)?, self.connector()?);
        let connecting = |source| ScenarioError::Connect { endpoint: endpoint.clone(), source };
        let address = format!("{}://{endpoint}", connector.scheme());
        let address = Endpoint::from_shared(address).map_err(connecting)?.connect_timeout(self.timeout);
        let server = endpoint.clone();
        let connector = tower::service_fn(move |_| {
            let (connector, server) = (connector.clone(), server.clone());
            async move { connector.connect(&server).await.map(TokioIo::new) }
        });
        address.connect_with_connector(connector).await.map_err(connecting)
    }

    /// A channel for each of `streams`, which are spread over `connections` as evenly as they go.
    async fn channels(&self, connections: usize, streams: usize) -> Result<Vec<Channel>, ScenarioError> {
        let mut channels = Vec::with_capacity(connections);
        for number in 0..connections.min(streams) {
            channels.push(self.channel(number).await?);
        }
        Ok(channels.into_iter().cycle().take(streams).collect())
    }

    /// Writes each of the load generator's first `keys` once.
    async fn fill(&self, keys: u64, value_size: usize) -> Result<(), ScenarioError> {
        let mut plan = self.plan(Workload::Load, 64, keys)?;
        plan.args.value_size = value_size;
        let filled = carry_out(plan).await?.stats.operations();
        if filled < keys {
            return Err(ScenarioError::Wrong(format!("only {filled} keys were written")));
        }
        Ok(())
    }

    /// The servers' processes, watched from now on.
    fn processes(&self) -> Result<Vec<Watched>, ScenarioError> {
        let watched = |&pid| Watched::start(pid).ok_or(ScenarioError::Run(RunError::NoProcess(pid)));
        self.pids.iter().map(watched).collect()
    }

    /// A run of the load generator against these servers.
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

fn refused(message: &str) -> ScenarioError {
    ScenarioError::Invalid(message.to_owned())
}

/// Refuses the value 0 of an option.
fn at_least_one(values: &[(&str, u64)]) -> Result<(), ScenarioError> {
    match values.iter().find(|(_, value)| *value == 0) {
        Some((option, _)) => Err(refused(&format!("{option} must be at least 1"))),
        None => Ok(()),
    }
}

/// Asks for all keys of the load generator: they begin with `b`.
fn all_keys() -> pb::RangeRequest {
    pb::RangeRequest { key: "b".into(), range_end: "c".into(), ..Default::default() }
}

#[cfg(test)]
mod tests;
