//! Watch scenarios: fan-out latency, and the cost of idle watchers.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed, Ordering::SeqCst};
use std::time::Duration;

use bytes::Bytes;
use kvorum_etcd_proto::etcdserverpb as pb;
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::Channel;

use super::{Results, ScenarioError, Servers, at_least_one};
use crate::plan::seconds;
use crate::process::ProcessMonitor;
use crate::run::clients_on_connection;
use crate::stats::nanos;

/// Default number of streams per connection.
const STREAMS_PER_CONNECTION: usize = 100;
/// The key that all fan-out watchers watch.
const KEY: &[u8] = b"watched";
/// Number of idle watchers to test at the end.
const SAMPLED_WATCHERS: usize = 100;

/// Options of `watch-fanout`.
#[derive(Debug, Clone, clap::Args)]
pub struct Fanout {
    #[command(flatten)]
    pub(super) servers: Servers,
    /// Number of watchers on the key.
    #[arg(long, default_value_t = 10_000, value_name = "N")]
    watchers: usize,
    /// Number of streams to spread the watchers over.
    #[arg(long, default_value_t = 1, value_name = "N")]
    streams: usize,
    /// Number of connections to spread the streams over [default: one per 100 streams].
    #[arg(long, value_name = "N")]
    connections: Option<usize>,
    /// Number of sequential puts; each waits until every watcher has received the previous one.
    #[arg(long, default_value_t = 21, value_name = "N")]
    rounds: u64,
    /// Bytes per value, at least 8.
    #[arg(long, default_value_t = 256, value_name = "BYTES", value_parser = kvorum_units::size::<usize>)]
    value_size: usize,
}

/// Options of `watch-idle`.
#[derive(Debug, Clone, clap::Args)]
pub struct Idle {
    #[command(flatten)]
    pub(super) servers: Servers,
    /// Number of watchers, each on its own key.
    #[arg(long, default_value_t = 100_000, value_name = "N")]
    watchers: usize,
    /// Number of streams to spread the watchers over.
    #[arg(long, default_value_t = 100, value_name = "N")]
    streams: usize,
    /// Number of connections to spread the streams over [default: one per 100 streams].
    #[arg(long, value_name = "N")]
    connections: Option<usize>,
    /// How long to let the servers settle before reading their memory usage.
    #[arg(long, default_value = "5", value_name = "SECONDS", value_parser = seconds)]
    settle: Duration,
}

/// A watch stream whose watchers have all been created.
pub(super) struct Watchers {
    responses: Streaming<pb::WatchResponse>,
    /// Keeps the stream open.
    _requests: mpsc::Sender<pb::WatchRequest>,
    count: usize,
}

impl Watchers {
    /// Opens a stream and creates a watcher for each key range. An empty range end means a single key.
    pub(super) async fn open(
        channel: Channel,
        keys: impl ExactSizeIterator<Item = Range<Bytes>> + Send + 'static,
        create_timeout: Duration,
    ) -> Result<Self, ScenarioError> {
        let count = keys.len();
        let (requests, queue) = mpsc::channel(64);
        let mut client = WatchClient::new(channel);
        let request_sender = requests.clone();
        let sender_task = tokio::spawn(async move {
            for Range { start: key, end: range_end } in keys {
                let create = pb::WatchCreateRequest { key, range_end, ..Default::default() };
                let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
                // If the stream is closed, reading the responses reports it.
                if request_sender.send(request).await.is_err() {
                    return;
                }
            }
        });
        let created = async {
            let mut responses = client.watch(ReceiverStream::new(queue)).await?.into_inner();
            let mut left = count;
            while left > 0 {
                left -= usize::from(next_response(&mut responses).await?.created);
            }
            Ok::<_, ScenarioError>(responses)
        };
        let responses = timeout(create_timeout, created)
            .await
            .map_err(|_| ScenarioError::Timeout("for watchers to be created"))??;
        sender_task.await.map_err(|_| ScenarioError::TaskLost)?;
        Ok(Self { responses, _requests: requests, count })
    }

    /// Returns the next response that has events.
    pub(super) async fn next(&mut self) -> Result<pb::WatchResponse, ScenarioError> {
        loop {
            let response = next_response(&mut self.responses).await?;
            if !response.events.is_empty() {
                return Ok(response);
            }
        }
    }
}

fn stream_closed() -> ScenarioError {
    ScenarioError::Wrong("a watch stream closed".to_owned())
}

/// Returns the next response, and fails if the stream closes or a watcher is cancelled.
async fn next_response(
    responses: &mut Streaming<pb::WatchResponse>,
) -> Result<pb::WatchResponse, ScenarioError> {
    let response = responses.message().await?.ok_or_else(stream_closed)?;
    if response.canceled {
        let message = format!("watcher {} was cancelled: {}", response.watch_id, response.cancel_reason);
        return Err(ScenarioError::Wrong(message));
    }
    Ok(response)
}

/// Delivery progress of the current round, shared by all streams.
#[derive(Debug)]
struct Round {
    began: Instant,
    watchers: usize,
    delivered: AtomicUsize,
    /// Nanoseconds from `began` to the first and the last delivery of the round.
    first: AtomicU64,
    last: AtomicU64,
    complete: Notify,
}

impl Round {
    fn start(&self) {
        self.delivered.store(0, SeqCst);
        self.first.store(u64::MAX, SeqCst);
        self.last.store(0, SeqCst);
    }

    fn deliver(&self) {
        let at = nanos(self.began.elapsed());
        self.first.fetch_min(at, Relaxed);
        self.last.fetch_max(at, Relaxed);
        if self.delivered.fetch_add(1, SeqCst).saturating_add(1) == self.watchers {
            self.complete.notify_one();
        }
    }

    /// Returns the time from `sent` to the first and to the last delivery.
    fn times(&self, sent: Instant) -> (Duration, Duration) {
        let since = |at: &AtomicU64| {
            (self.began + Duration::from_nanos(at.load(SeqCst))).saturating_duration_since(sent)
        };
        (since(&self.first), since(&self.last))
    }
}

impl Fanout {
    pub(super) async fn execute(&self) -> Result<Results, ScenarioError> {
        let streams = self.streams.min(self.watchers);
        at_least_one(&[("--watchers", self.watchers as u64), ("--streams", streams as u64)])?;
        at_least_one(&[("--rounds", self.rounds)])?;
        let connections = connections(self.connections, streams)?;
        let channels = self.servers.channels(connections, streams).await?;
        let round = Arc::new(Round {
            began: Instant::now(),
            watchers: self.watchers,
            delivered: AtomicUsize::new(0),
            first: AtomicU64::new(u64::MAX),
            last: AtomicU64::new(0),
            complete: Notify::new(),
        });
        let mut putter = self.servers.connection(0).await?;
        let mut processes = self.servers.processes()?;
        let mut readers: JoinSet<Result<(), ScenarioError>> = JoinSet::new();
        for (number, channel) in channels.into_iter().enumerate() {
            let keys = std::iter::repeat_n(
                Bytes::from_static(KEY),
                clients_on_connection(self.watchers, streams, number),
            );
            let watchers =
                Watchers::open(channel, keys.map(|key| key..Bytes::new()), self.servers.timeout).await?;
            readers.spawn(read_rounds(watchers, Arc::clone(&round)));
        }
        processes.iter_mut().for_each(ProcessMonitor::reset_baseline);

        let (mut first, mut last, mut acknowledged) = (Vec::new(), Vec::new(), Vec::new());
        for number in 1..=self.rounds {
            let mut value = vec![b'v'; self.value_size.max(8)];
            value.iter_mut().zip(number.to_be_bytes()).for_each(|(slot, byte)| *slot = byte);
            let request =
                pb::PutRequest { key: Bytes::from_static(KEY), value: value.into(), ..Default::default() };
            round.start();
            let sent = Instant::now();
            let put = async {
                putter.call(&request).await?;
                Ok::<_, ScenarioError>(sent.elapsed())
            };
            let waiting = async { tokio::join!(put, round.complete.notified()) };
            let all = tokio::select! {
                all = timeout(self.servers.timeout, waiting) => all,
                Some(reader) = readers.join_next() => {
                    return Err(reader.map_err(|_| ScenarioError::TaskLost)?.err().unwrap_or_else(stream_closed));
                }
            };
            let (put, ()) =
                all.map_err(|_| ScenarioError::Timeout("for every watcher to receive the change"))?;
            acknowledged.push(put?);
            let (first_at, last_at) = round.times(sent);
            first.push(first_at);
            last.push(last_at);
        }
        processes.iter_mut().for_each(ProcessMonitor::sample);

        let mut results = Results::new("watch-fanout");
        results.add("watchers", self.watchers);
        results.add("streams", streams);
        results.add("connections", connections);
        results.add("rounds", self.rounds);
        results.add_times("last_watcher", last);
        results.add_times("first_watcher", first);
        results.add_times("put_acknowledged", acknowledged);
        if !processes.is_empty() {
            let cpu: Duration = processes.iter().map(ProcessMonitor::cpu).sum();
            results.add("servers_cpu_ms_per_round", cpu.as_secs_f64() * 1e3 / self.rounds as f64);
        }
        Ok(results)
    }
}

/// Records every watcher's delivery in each round. Fails on an event that is skipped, duplicated or out of
/// order.
async fn read_rounds(mut watchers: Watchers, round: Arc<Round>) -> Result<(), ScenarioError> {
    let mut seen = vec![0_u64; watchers.count];
    loop {
        let response = watchers.next().await?;
        let id = response.watch_id;
        for event in &response.events {
            let value = event.kv.as_ref().map(|kv| &kv.value[..]).unwrap_or_default();
            let number = value.first_chunk().map(|bytes| u64::from_be_bytes(*bytes));
            let slot = usize::try_from(id).ok().and_then(|at| seen.get_mut(at));
            match (slot, number) {
                (Some(before), Some(number)) if number == before.saturating_add(1) => *before = number,
                _ => {
                    return Err(ScenarioError::Wrong(format!(
                        "watcher {id} received {number:?} out of order"
                    )));
                }
            }
            round.deliver();
        }
    }
}

impl Idle {
    pub(super) async fn execute(&self) -> Result<Results, ScenarioError> {
        let streams = self.streams.min(self.watchers);
        at_least_one(&[("--watchers", self.watchers as u64), ("--streams", streams as u64)])?;
        let connections = connections(self.connections, streams)?;
        let channels = self.servers.channels(connections, streams).await?;
        let mut putter = self.servers.connection(0).await?;
        let mut processes = self.servers.processes()?;
        let began = Instant::now();
        let mut open = Vec::with_capacity(streams);
        for (number, channel) in channels.into_iter().enumerate() {
            let keys = (0..clients_on_connection(self.watchers, streams, number))
                .map(move |at| idle_key(number, at));
            open.push(
                Watchers::open(channel, keys.map(|key| key..Bytes::new()), self.servers.timeout).await?,
            );
        }
        let creating = began.elapsed();
        sleep(self.settle / 2).await;
        let before: Vec<_> = processes.iter().map(|process| process.before.resident_bytes).collect();
        processes.iter_mut().for_each(ProcessMonitor::reset_baseline);
        let idle_time = Instant::now();
        sleep(self.settle / 2).await;
        processes.iter_mut().for_each(ProcessMonitor::sample);
        let idle_time = idle_time.elapsed();

        // Check that the watchers work, or the memory measurement means nothing.
        let step = (streams / SAMPLED_WATCHERS).max(1);
        for (number, watchers) in open.iter_mut().enumerate().step_by(step) {
            let key = idle_key(number, watchers.count.saturating_sub(1));
            putter.call(&pb::PutRequest { key: key.clone(), ..Default::default() }).await?;
            let received = timeout(self.servers.timeout, watchers.next()).await;
            let received =
                received.map_err(|_| ScenarioError::Timeout("for a watcher to receive its change"))??;
            if received.events.iter().filter_map(|event| event.kv.as_ref()).any(|kv| kv.key != key) {
                return Err(ScenarioError::Wrong(
                    "a watcher received an event for a different key".to_owned(),
                ));
            }
        }

        let mut results = Results::new("watch-idle");
        results.add("watchers", self.watchers);
        results.add("streams", streams);
        results.add("connections", connections);
        results.add("watchers_made_per_second", (self.watchers as f64 / creating.as_secs_f64()).round());
        let mut grown = 0_u64;
        for (process, before) in processes.iter().zip(before) {
            let pid = process.pid;
            results.add(&format!("resident_bytes_before_{pid}"), before);
            results.add(&format!("resident_bytes_after_{pid}"), process.last.resident_bytes);
            grown = grown.saturating_add(process.last.resident_bytes.saturating_sub(before));
        }
        if !processes.is_empty() {
            results.add("resident_bytes_grown", grown);
            results.add("resident_bytes_per_watcher", (grown as f64 / self.watchers as f64).round());
            results.add_cores("servers_cpu_cores_idle", &processes, idle_time);
        }
        Ok(results)
    }
}

fn idle_key(stream: usize, at: usize) -> Bytes {
    format!("idle/{stream:05}/{at:07}").into()
}

fn connections(requested: Option<usize>, streams: usize) -> Result<usize, ScenarioError> {
    let connections = requested.unwrap_or_else(|| streams.div_ceil(STREAMS_PER_CONNECTION));
    at_least_one(&[("--connections", connections as u64)])?;
    Ok(connections.min(streams))
}
