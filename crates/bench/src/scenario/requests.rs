//! Closed-loop benchmarks of requests other than single puts and gets: transactions, paginated reads, watched
//! puts, lease renewals and locks.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use hdrhistogram::Histogram;
use kvorum_etcd_proto::{etcdserverpb as pb, v3lockpb};
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::lease_client::LeaseClient;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout_at};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::Channel;

use super::watch::Watchers;
use super::{Results, ScenarioError, Servers, all_keys, at_least_one};
use crate::grpc::Connection;
use crate::plan::{KEY_SIZE, seconds};
use crate::process::ProcessMonitor;
use crate::stats::{latency_histogram, nanos};
use crate::workload::{Values, write_key};

/// Keys per page, matching Kubernetes' page size.
const PAGE_SIZE: i64 = 500;
/// TTL of the renewed leases, in seconds.
const TTL: i64 = 600;

/// Options of `requests`.
#[derive(Debug, Clone, clap::Args)]
pub struct Requests {
    /// The request that each client repeats.
    #[arg(value_enum)]
    kind: Kind,
    #[command(flatten)]
    pub(crate) servers: Servers,
    /// Number of closed-loop clients.
    #[arg(long, default_value_t = 64, value_name = "N")]
    clients: usize,
    /// Number of connections to spread clients and watchers over.
    #[arg(long, default_value_t = 16, value_name = "N")]
    connections: usize,
    /// Bytes per value.
    #[arg(long, default_value_t = 256, value_name = "BYTES", value_parser = kvorum_units::size::<usize>)]
    value_size: usize,
    /// Number of keys that `page` can start at; write them first with `--workload load`.
    #[arg(long, default_value_t = 100_000, value_name = "N")]
    keys: u64,
    /// Number of watchers for `watched-put`, each on its own stream.
    #[arg(long, default_value_t = 200, value_name = "N")]
    watchers: usize,
    /// How long to measure.
    #[arg(long, default_value = "10", value_name = "SECONDS", value_parser = seconds)]
    duration: Duration,
    /// How long to run before measuring.
    #[arg(long, default_value = "0", value_name = "SECONDS", value_parser = seconds)]
    warmup: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Kind {
    /// A transaction that writes a new key if it is absent.
    Create,
    /// A transaction that writes the client's key if its revision is unchanged.
    Update,
    /// A linearizable read of 500 keys, starting at a random key.
    Page,
    /// A put that is delivered to all watchers.
    WatchedPut,
    /// A keep-alive for the client's lease, on its own stream.
    Renew,
    /// Acquiring and releasing the client's own lock, without a lease.
    Lock,
}

struct Client {
    options: Arc<Requests>,
    connection: Connection,
    /// A key that is unique to this client and run.
    name: String,
    values: Arc<Values>,
    rng: StdRng,
    /// The revision of this client's last transaction.
    revision: i64,
    keep_alive: Option<KeepAliveStream>,
}

/// A lease and its keep-alive stream.
struct KeepAliveStream {
    id: i64,
    requests: mpsc::Sender<pb::LeaseKeepAliveRequest>,
    responses: Streaming<pb::LeaseKeepAliveResponse>,
}

impl Requests {
    pub(crate) async fn execute(&self) -> Result<Results, ScenarioError> {
        let clients = self.clients as u64;
        let connections = self.connections as u64;
        at_least_one(&[("--clients", clients), ("--connections", connections), ("--keys", self.keys)])?;

        // The store's revision distinguishes this run's keys from those of earlier runs.
        let one_key = pb::RangeRequest { key: "calls".into(), ..Default::default() };
        let header = self.servers.connection(0).await?.call(&one_key).await?.header;
        let prefix = format!("calls/{}/", header.unwrap_or_default().revision);
        let events = Arc::new(AtomicU64::new(0));
        let mut watchers = self.watchers(&prefix, &events).await?;
        let clients = self.clients(&prefix).await?;

        let from = Instant::now() + self.warmup;
        let until = from + self.duration;
        let mut running: JoinSet<_> = clients.into_iter().map(|client| client.run(from, until)).collect();

        // Measure the servers and the events only after the warmup.
        sleep_until(from).await;
        let mut processes = self.servers.processes()?;
        let events_before = events.load(Relaxed);
        sleep_until(until).await;
        for process in &mut processes {
            process.sample();
        }
        let events = events.load(Relaxed) - events_before;

        // A failed client or watcher invalidates the measurement.
        let mut latencies = latency_histogram();
        while let Some(joined) = running.join_next().await {
            latencies += joined.map_err(|_| ScenarioError::TaskLost)??;
        }
        if let Some(joined) = watchers.try_join_next() {
            return Err(joined.unwrap_or(ScenarioError::TaskLost));
        }
        if latencies.is_empty() {
            return Err(ScenarioError::Timeout("for the first response"));
        }

        let mut results = Results::new("requests");
        let per_second = |count: u64| (count as f64 / self.duration.as_secs_f64()).round();
        results.add("operations_per_second", per_second(latencies.len()));
        if self.kind == Kind::WatchedPut {
            results.add("events_per_second", per_second(events));
        }
        results.add_ms("ms_p50", Duration::from_nanos(latencies.value_at_quantile(0.5)));
        results.add_ms("ms_p99", Duration::from_nanos(latencies.value_at_quantile(0.99)));
        if !processes.is_empty() {
            let cpu: Duration = processes.iter().map(ProcessMonitor::cpu).sum();
            results.add(
                "servers_cpu_us_per_operation",
                (cpu.as_secs_f64() * 1e6 / latencies.len() as f64).round(),
            );
        }
        Ok(results)
    }

    /// Spawns watchers that count the changes under `prefix` in `events`. They finish only on error.
    async fn watchers(
        &self,
        prefix: &str,
        events: &Arc<AtomicU64>,
    ) -> Result<JoinSet<ScenarioError>, ScenarioError> {
        let mut tasks = JoinSet::new();
        let count = if self.kind == Kind::WatchedPut { self.watchers } else { 0 };
        for channel in self.servers.channels(self.connections, count).await? {
            // Key suffixes under the prefix are digits, which sort before `:`.
            let keys = std::iter::once(Bytes::from(prefix.to_owned())..Bytes::from(format!("{prefix}:")));
            let mut watchers = Watchers::open(channel, keys, self.servers.timeout).await?;
            let events = Arc::clone(events);
            tasks.spawn(async move {
                loop {
                    match watchers.next().await {
                        Ok(response) => events.fetch_add(response.events.len() as u64, Relaxed),
                        Err(error) => return error,
                    };
                }
            });
        }
        Ok(tasks)
    }

    async fn clients(&self, prefix: &str) -> Result<Vec<Client>, ScenarioError> {
        let options = Arc::new(self.clone());
        let values = Arc::new(Values::new(self.value_size, 1));
        let mut connections = Vec::new();
        for number in 0..self.connections.min(self.clients) {
            connections.push(self.servers.connection(number).await?);
        }

        // Only lease renewals need a stream for each client.
        let streams = if self.kind == Kind::Renew { self.clients } else { 0 };
        let mut channels = self.servers.channels(self.connections, streams).await?.into_iter();

        // The clients share the connections round-robin.
        let mut clients = Vec::with_capacity(self.clients);
        for (number, mut connection) in connections.into_iter().cycle().take(self.clients).enumerate() {
            let keep_alive = match channels.next() {
                Some(channel) => Some(KeepAliveStream::open(&mut connection, channel).await?),
                None => None,
            };
            clients.push(Client {
                options: Arc::clone(&options),
                connection,
                name: format!("{prefix}{number}"),
                values: Arc::clone(&values),
                rng: StdRng::seed_from_u64(number as u64),
                revision: 0,
                keep_alive,
            });
        }
        Ok(clients)
    }
}

impl Client {
    /// Sends requests until `until`. Returns the latencies, in nanoseconds, of those that completed in
    /// `from..until`.
    async fn run(mut self, from: Instant, until: Instant) -> Result<Histogram<u64>, ScenarioError> {
        let mut latencies = latency_histogram();
        let deadline = until + self.options.servers.timeout;
        let request_loop = async {
            let mut began = Instant::now();
            while began < until {
                self.send_request().await?;
                let now = Instant::now();
                if (from..until).contains(&now) {
                    latencies.saturating_record(nanos(now - began));
                }
                began = now;
            }
            Ok(latencies)
        };
        timeout_at(deadline, request_loop).await.map_err(|_| ScenarioError::Timeout("for a response"))?
    }

    async fn send_request(&mut self) -> Result<(), ScenarioError> {
        let name = Bytes::from(self.name.clone());
        match self.options.kind {
            Kind::Create => self.write_if(format!("{}/{}", self.name, self.revision).into(), 0).await,
            Kind::Update => self.write_if(name, self.revision).await,
            Kind::Page => {
                let mut key = vec![0; KEY_SIZE];
                write_key(&mut key, self.rng.random_range(0..self.options.keys));
                let request = pb::RangeRequest { key: key.into(), limit: PAGE_SIZE, ..all_keys() };
                let page = self.connection.call(&request).await?;
                ensure(!page.kvs.is_empty(), "a page is empty; are the keys loaded?")
            }
            Kind::WatchedPut => {
                let put = self.put(name);
                Ok(self.connection.call(&put).await.map(drop)?)
            }
            Kind::Renew => self.keep_alive.as_mut().ok_or(ScenarioError::TaskLost)?.renew().await,
            Kind::Lock => {
                let key = self.connection.call(&v3lockpb::LockRequest { name, lease: 0 }).await?.key;
                Ok(self.connection.call(&v3lockpb::UnlockRequest { key }).await.map(drop)?)
            }
        }
    }

    fn put(&mut self, key: Bytes) -> pb::PutRequest {
        pb::PutRequest { key, value: self.values.pick_shared(&mut self.rng), ..Default::default() }
    }

    /// Writes `key` if its `mod_revision` is `revision`, and reads it otherwise, as Kubernetes does.
    async fn write_if(&mut self, key: Bytes, revision: i64) -> Result<(), ScenarioError> {
        use pb::request_op::Request::{RequestPut, RequestRange};
        let compare = pb::Compare {
            key: key.clone(),
            target: CompareTarget::Mod.into(),
            result: CompareResult::Equal.into(),
            target_union: Some(TargetUnion::ModRevision(revision)),
            ..Default::default()
        };
        let only = |request| vec![pb::RequestOp { request: Some(request) }];
        let success = only(RequestPut(self.put(key.clone())));
        let failure = only(RequestRange(pb::RangeRequest { key, ..Default::default() }));
        let response =
            self.connection.call(&pb::TxnRequest { compare: vec![compare], success, failure }).await?;
        self.revision = response.header.unwrap_or_default().revision;
        ensure(response.succeeded, "a key changed although only one client writes it")
    }
}

impl KeepAliveStream {
    async fn open(connection: &mut Connection, channel: Channel) -> Result<Self, ScenarioError> {
        let id = connection.call(&pb::LeaseGrantRequest { ttl: TTL, id: 0 }).await?.id;
        let (requests, queue) = mpsc::channel(1);
        // A server may wait for the first request before it sends response headers.
        requests.send(pb::LeaseKeepAliveRequest { id }).await.map_err(|_| ScenarioError::TaskLost)?;
        let mut responses =
            LeaseClient::new(channel).lease_keep_alive(ReceiverStream::new(queue)).await?.into_inner();
        responses.message().await?;
        Ok(Self { id, requests, responses })
    }

    async fn renew(&mut self) -> Result<(), ScenarioError> {
        // If the stream is closed, reading the response reports it.
        let _ = self.requests.send(pb::LeaseKeepAliveRequest { id: self.id }).await;
        let response = self.responses.message().await?;
        ensure(
            response.is_some_and(|response| response.ttl > 0),
            "a lease expired or its keep-alive stream closed",
        )
    }
}

fn ensure(condition: bool, message: &str) -> Result<(), ScenarioError> {
    if condition { Ok(()) } else { Err(ScenarioError::Wrong(message.to_owned())) }
}
