//! Lease scenarios: the cost of keeping many leases alive, and whether expiry or revocation stalls writes.

use std::collections::VecDeque;
use std::hash::{BuildHasher as _, Hasher as _, RandomState};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use hdrhistogram::Histogram;
use kvorum_etcd_proto::etcdserverpb as pb;
use pb::lease_client::LeaseClient;
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, sleep_until, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;

use super::concurrent_requests::spread;
use super::{Results, ScenarioError, Servers, at_least_one, invalid};
use crate::plan::seconds;
use crate::process::ProcessMonitor;
use crate::run::{Outcome, execute_until};
use crate::stats::{latency_histogram, nanos};
use crate::workload::{Operation, Workload};

/// Default number of keep-alive streams, and of the connections that carry them.
const STREAMS: usize = 48;
const CONNECTIONS: usize = 12;
/// How often a stream checks which keep-alives are due.
const TICK: Duration = Duration::from_millis(20);
/// How long the writers run before the event, so that they reach a steady rate.
const LEAD_TIME: Duration = Duration::from_secs(2);
/// Number of leases to sample when waiting for all of them to expire.
const SAMPLES: u64 = 200;
/// How long to wait for expired or revoked leases to disappear before failing.
const EXPIRY_TIMEOUT: Duration = Duration::from_secs(600);

/// Options of `lease-keep-alive`.
#[derive(Debug, Clone, clap::Args)]
pub struct KeepAlive {
    #[command(flatten)]
    pub(super) servers: Servers,
    /// Number of leases.
    #[arg(long, default_value_t = 100_000, value_name = "N")]
    leases: u64,
    /// TTL of each lease.
    #[arg(long, default_value_t = 60, value_name = "SECONDS", value_parser = kvorum_units::seconds::<u32>)]
    ttl: u32,
    /// Keep-alive interval of each lease.
    #[arg(long, default_value = "10", value_name = "SECONDS", value_parser = seconds)]
    every: Duration,
    /// How long to measure.
    #[arg(long, default_value = "60", value_name = "SECONDS", value_parser = seconds)]
    duration: Duration,
    /// Number of keep-alive streams.
    #[arg(long, default_value_t = STREAMS, value_name = "N")]
    streams: usize,
    /// Number of connections to spread the streams over.
    #[arg(long, default_value_t = CONNECTIONS, value_name = "N")]
    connections: usize,
}

/// Options of `lease-expiry`.
#[derive(Debug, Clone, clap::Args)]
pub struct Expiry {
    #[command(flatten)]
    pub(super) servers: Servers,
    /// Number of leases.
    #[arg(long, default_value_t = 100_000, value_name = "N")]
    leases: u64,
    /// Number of keys attached to each lease.
    #[arg(long, default_value_t = 1, value_name = "N")]
    keys_per_lease: u64,
    /// TTL of each lease; must be long enough to grant them all.
    #[arg(long, default_value_t = 60, value_name = "SECONDS", value_parser = kvorum_units::seconds::<u32>)]
    ttl: u32,
    #[command(flatten)]
    writers: Writers,
}

/// Options of `lease-revoke`.
#[derive(Debug, Clone, clap::Args)]
pub struct Revoke {
    #[command(flatten)]
    pub(super) servers: Servers,
    /// Number of keys attached to the lease.
    #[arg(long, default_value_t = 1_000_000, value_name = "N")]
    keys: u64,
    /// Bytes per value.
    #[arg(long, default_value_t = 256, value_name = "BYTES", value_parser = kvorum_units::size::<usize>)]
    value_size: usize,
    #[command(flatten)]
    writers: Writers,
}

/// Background writers that run during the measured event.
#[derive(Debug, Clone, clap::Args)]
struct Writers {
    /// Number of closed-loop clients that put during the event.
    #[arg(long, default_value_t = 16, value_name = "N")]
    clients: usize,
    /// How long they run before the event, as a baseline.
    #[arg(long, default_value = "5", value_name = "SECONDS", value_parser = seconds)]
    baseline: Duration,
}

/// A run's lease ids: consecutive, from a random start.
#[derive(Debug, Clone, Copy)]
struct LeaseIds(i64);

impl LeaseIds {
    fn random() -> Self {
        let random = RandomState::new().build_hasher().finish();
        Self(i64::try_from(random >> 8).expect("56 bits fit in a positive i64"))
    }

    fn id(self, number: u64) -> i64 {
        self.0.saturating_add_unsigned(number)
    }
}

async fn grant(servers: &Servers, ids: LeaseIds, count: u64, ttl: u32) -> Result<Duration, ScenarioError> {
    let began = Instant::now();
    spread(servers, count, move |number| pb::LeaseGrantRequest { id: ids.id(number), ttl: i64::from(ttl) })
        .await?;
    Ok(began.elapsed())
}

/// A keep-alive stream, with the send times of its outstanding requests.
struct KeepAliveStream {
    requests: mpsc::Sender<pb::LeaseKeepAliveRequest>,
    sent: Arc<Mutex<VecDeque<Instant>>>,
}

/// Statistics shared by all keep-alive streams.
#[derive(Debug)]
struct KeepAliveStats {
    /// Keep-alive latencies in nanoseconds.
    latencies: Mutex<Histogram<u64>>,
    /// Number of responses that reported the lease as expired.
    gone: AtomicU64,
}

impl KeepAliveStats {
    fn new() -> Self {
        Self { latencies: Mutex::new(latency_histogram()), gone: 0.into() }
    }

    fn latencies(&self) -> MutexGuard<'_, Histogram<u64>> {
        self.latencies.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl KeepAliveStream {
    /// Opens a stream, and spawns a reader that records its responses in `stats`. The reader exits with an
    /// error if the stream closes.
    fn open(channel: Channel, stats: Arc<KeepAliveStats>, readers: &mut JoinSet<ScenarioError>) -> Self {
        let (requests, queue) = mpsc::channel(256);
        let sent = Arc::new(Mutex::new(VecDeque::<Instant>::new()));
        let send_times = Arc::clone(&sent);
        let mut client = LeaseClient::new(channel);
        // A server may wait for the first request before it sends response headers.
        readers.spawn(async move {
            let mut responses = match client.lease_keep_alive(ReceiverStream::new(queue)).await {
                Ok(responses) => responses.into_inner(),
                Err(error) => return error.into(),
            };
            loop {
                match responses.message().await {
                    Ok(Some(response)) => {
                        let since = send_times.lock().unwrap_or_else(PoisonError::into_inner).pop_front();
                        let Some(since) = since else {
                            return ScenarioError::Wrong("a keep-alive got two responses".to_owned());
                        };
                        stats.latencies().saturating_record(nanos(since.elapsed()));
                        if response.ttl <= 0 {
                            stats.gone.fetch_add(1, Relaxed);
                        }
                    }
                    Ok(None) => return ScenarioError::Wrong("a keep-alive stream closed".to_owned()),
                    Err(error) => return error.into(),
                }
            }
        });
        Self { requests, sent }
    }

    /// Sends a keep-alive for lease `id`. Waits if the server applies backpressure.
    async fn send(&self, id: i64) -> Result<(), ScenarioError> {
        let lost = |_| ScenarioError::TaskLost;
        let permit = self.requests.reserve().await.map_err(lost)?;
        self.sent.lock().unwrap_or_else(PoisonError::into_inner).push_back(Instant::now());
        permit.send(pb::LeaseKeepAliveRequest { id });
        Ok(())
    }

    /// Renews each lease in `ids` once per `every`, evenly spaced, starting at `began`.
    async fn renew_forever(self, ids: Vec<i64>, began: Instant, every: Duration) -> ScenarioError {
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let rate = ids.len() as f64 / every.as_secs_f64();
        let mut done = 0_u64;
        let mut order = ids.iter().cycle();
        loop {
            ticks.tick().await;
            let due = (began.elapsed().as_secs_f64() * rate) as u64;
            while done < due {
                let Some(id) = order.next() else { return ScenarioError::TaskLost };
                if let Err(error) = self.send(*id).await {
                    return error;
                }
                done = done.saturating_add(1);
            }
        }
    }
}

impl KeepAlive {
    pub(super) async fn execute(&self) -> Result<Results, ScenarioError> {
        let streams = self.streams.min(usize::try_from(self.leases).unwrap_or(usize::MAX));
        at_least_one(&[("--leases", self.leases), ("--streams", streams as u64)])?;
        at_least_one(&[("--connections", self.connections as u64), ("--ttl", u64::from(self.ttl))])?;
        if self.every.is_zero() || self.every >= Duration::from_secs(u64::from(self.ttl)) {
            return Err(invalid("--every must be greater than 0 and less than --ttl"));
        }
        let ids = LeaseIds::random();
        let granting = grant(&self.servers, ids, self.leases, self.ttl).await?;
        if granting.saturating_add(self.every) >= Duration::from_secs(u64::from(self.ttl)) {
            return Err(invalid("the first leases expire before the last are granted; use a longer --ttl"));
        }
        let channels = self.servers.channels(self.connections, streams).await?;
        let stats = Arc::new(KeepAliveStats::new());
        let mut tasks = JoinSet::new();
        let began = Instant::now();
        for (number, channel) in channels.into_iter().enumerate() {
            let stream = KeepAliveStream::open(channel, Arc::clone(&stats), &mut tasks);
            let assigned =
                (number as u64..self.leases).step_by(streams).map(|number| ids.id(number)).collect();
            tasks.spawn(stream.renew_forever(assigned, began, self.every));
        }
        // Wait one full interval, so that every lease has been renewed since its grant.
        sleep_or_fail(&mut tasks, self.every).await?;
        let mut processes = self.servers.processes()?;
        stats.latencies().reset();
        let measuring = Instant::now();
        sleep_or_fail(&mut tasks, self.duration).await?;
        processes.iter_mut().for_each(ProcessMonitor::sample);
        let (measured, responded) = (measuring.elapsed(), stats.latencies().len());

        let mut results = Results::new("lease-keep-alive");
        results.add("leases", self.leases);
        results.add("streams", streams);
        results.add("granted_per_second", (self.leases as f64 / granting.as_secs_f64()).round());
        results.add("keep_alives_per_second", (responded as f64 / measured.as_secs_f64()).round());
        results.add("leases_lost", stats.gone.load(Relaxed));
        let latencies = stats.latencies();
        let at = |quantile| Duration::from_nanos(latencies.value_at_quantile(quantile));
        results.add_ms("keep_alive_ms_p50", at(0.5));
        results.add_ms("keep_alive_ms_p99", at(0.99));
        results.add_ms("keep_alive_ms_max", at(1.0));
        results.add_cores("servers_cpu_cores", &processes, measured);
        for process in &processes {
            results.add(&format!("resident_bytes_{}", process.pid), process.last.resident_bytes);
        }
        Ok(results)
    }
}

/// Sleeps for `time`, or returns the error of a task that exits first.
async fn sleep_or_fail(tasks: &mut JoinSet<ScenarioError>, time: Duration) -> Result<(), ScenarioError> {
    tokio::select! {
        () = sleep(time) => Ok(()),
        Some(joined) = tasks.join_next() => Err(joined.unwrap_or(ScenarioError::TaskLost)),
    }
}

impl Writers {
    /// Runs puts until `stop_signal` completes.
    async fn put_until(
        &self,
        servers: &Servers,
        stop_signal: impl Future<Output = ()>,
    ) -> Result<Outcome, ScenarioError> {
        let mut plan = servers.plan(Workload::Failover, self.clients, 100_000)?;
        plan.args.duration = Some(Duration::from_secs(24 * 3600));
        Ok(execute_until(plan, stop_signal).await?)
    }

    /// Runs puts as a baseline, then again during `event` and shortly after it. Returns both outcomes and the
    /// event's result.
    async fn run_around<T>(
        &self,
        servers: &Servers,
        event: impl Future<Output = Result<T, ScenarioError>>,
    ) -> Result<(Outcome, Outcome, T), ScenarioError> {
        let baseline = self.put_until(servers, async { sleep(self.baseline).await }).await?;
        let over = Notify::new();
        let event = async {
            sleep(LEAD_TIME).await;
            let result = event.await;
            sleep(LEAD_TIME / 2).await;
            over.notify_one();
            result
        };
        let (during, result) = tokio::join!(self.put_until(servers, over.notified()), event);
        Ok((baseline, during?, result?))
    }
}

/// Adds the writers' throughput, latency and errors, with `when` as the name suffix.
fn add_writer_results(results: &mut Results, when: &str, outcome: &Outcome) {
    let puts = outcome.stats.operations();
    results.add(&format!("puts_per_second_{when}"), (puts as f64 / outcome.elapsed.as_secs_f64()).round());
    results.add_ms(&format!("longest_write_gap_ms_{when}"), outcome.stats.longest_gap.length);
    for (operation, latencies) in outcome.stats.latencies() {
        if operation == Operation::Put {
            let p99 = Duration::from_nanos(latencies.value_at_quantile(0.99));
            results.add_ms(&format!("put_ms_p99_{when}"), p99);
        }
    }
    results.add(&format!("errors_{when}"), outcome.stats.error_count());
}

impl Expiry {
    pub(super) async fn execute(&self) -> Result<Results, ScenarioError> {
        at_least_one(&[("--leases", self.leases), ("--clients", self.writers.clients as u64)])?;
        let ttl = Duration::from_secs(u64::from(self.ttl));
        let ids = LeaseIds::random();
        let began = Instant::now();
        grant(&self.servers, ids, self.leases, self.ttl).await?;
        let keys = self.keys_per_lease;
        spread(&self.servers, self.leases.saturating_mul(keys), move |number| {
            let lease = ids.id(number.checked_div(keys).unwrap_or_default());
            pb::PutRequest { key: leased_key(number), value: leased_key(number), lease, ..Default::default() }
        })
        .await?;
        if began.elapsed() >= ttl.saturating_sub(Duration::from_secs(1)) {
            return Err(invalid("the first leases expire before the last is ready; use a longer --ttl"));
        }
        let refreshing = self.refresh(ids).await?;
        let due = Instant::now() + ttl.saturating_sub(refreshing);

        sleep_until(due - self.writers.baseline.saturating_add(LEAD_TIME).min(ttl)).await;
        let (baseline, during, (first, gone)) =
            self.writers.run_around(&self.servers, self.wait_for_expiry(ids)).await?;

        let mut results = Results::new("lease-expiry");
        results.add("leases", self.leases);
        results.add("keys", self.leases.saturating_mul(keys));
        results.add("due_within_seconds", refreshing.as_secs_f64());
        results.add(
            "seconds_from_first_due_to_first_seen_gone",
            first.saturating_duration_since(due).as_secs_f64(),
        );
        results.add("seconds_from_first_due_to_all_gone", gone.saturating_duration_since(due).as_secs_f64());
        add_writer_results(&mut results, "before", &baseline);
        add_writer_results(&mut results, "during", &during);
        Ok(results)
    }

    /// Renews every lease once, as fast as possible, so that all expire at nearly the same time. Returns how
    /// long that took.
    async fn refresh(&self, ids: LeaseIds) -> Result<Duration, ScenarioError> {
        let streams = STREAMS.min(usize::try_from(self.leases).unwrap_or(usize::MAX));
        let channels = self.servers.channels(CONNECTIONS, streams).await?;
        let stats = Arc::new(KeepAliveStats::new());
        let mut readers = JoinSet::new();
        let mut senders = JoinSet::new();
        let began = Instant::now();
        for (number, channel) in channels.into_iter().enumerate() {
            let stream = KeepAliveStream::open(channel, Arc::clone(&stats), &mut readers);
            let assigned: Vec<_> = (number as u64..self.leases).step_by(streams).collect();
            senders.spawn(async move {
                for number in assigned {
                    stream.send(ids.id(number)).await?;
                }
                Ok::<_, ScenarioError>(stream)
            });
        }
        let all = async {
            while stats.latencies().len() < self.leases {
                sleep_or_fail(&mut readers, TICK).await?;
            }
            Ok(began.elapsed())
        };
        let refreshing = timeout(self.servers.timeout, all).await;
        let refreshing = refreshing.map_err(|_| ScenarioError::Timeout("for keep-alives"))?;
        if stats.gone.load(Relaxed) > 0 {
            return Err(invalid("leases expired before all were renewed; use a longer --ttl"));
        }
        refreshing
    }

    /// Waits until all leases have expired. Returns when the first and the last were seen to be gone.
    async fn wait_for_expiry(&self, ids: LeaseIds) -> Result<(Instant, Instant), ScenarioError> {
        let mut connection = self.servers.connection(0).await?;
        let deadline = Instant::now() + EXPIRY_TIMEOUT;
        let step = (self.leases / SAMPLES).max(1);
        let last = self.leases.saturating_sub(1);
        let mut first = None;
        for number in (0..self.leases).step_by(usize::try_from(step).unwrap_or(usize::MAX)).chain([last]) {
            let request = pb::LeaseTimeToLiveRequest { id: ids.id(number), keys: false };
            while connection.call(&request).await?.ttl >= 0 {
                if Instant::now() >= deadline {
                    return Err(ScenarioError::Timeout("for the leases to expire"));
                }
                sleep(TICK).await;
            }
            first.get_or_insert_with(Instant::now);
        }
        // The samples are gone. Check the rest by listing all leases, which is more expensive for the
        // servers.
        let our_ids = ids.id(0)..ids.id(self.leases);
        loop {
            let all = connection.call(&pb::LeaseLeasesRequest {}).await?;
            let gone = Instant::now();
            if !all.leases.iter().any(|lease| our_ids.contains(&lease.id)) {
                return Ok((first.unwrap_or(gone), gone));
            }
            if gone >= deadline {
                return Err(ScenarioError::Timeout("for the leases to expire"));
            }
            sleep(Duration::from_millis(200)).await;
        }
    }
}

fn leased_key(number: u64) -> Bytes {
    format!("l{number:015}").into()
}

impl Revoke {
    pub(super) async fn execute(&self) -> Result<Results, ScenarioError> {
        at_least_one(&[("--keys", self.keys), ("--clients", self.writers.clients as u64)])?;
        let ids = LeaseIds::random();
        grant(&self.servers, ids, 1, 24 * 3600).await?;
        let value = Bytes::from(vec![b'v'; self.value_size]);
        spread(&self.servers, self.keys, move |number| pb::PutRequest {
            key: leased_key(number),
            value: value.clone(),
            lease: ids.id(0),
            ..Default::default()
        })
        .await?;

        let mut processes = self.servers.processes()?;
        let (baseline, during, (responded, gone)) =
            self.writers.run_around(&self.servers, self.revoke(ids)).await?;
        processes.iter_mut().for_each(ProcessMonitor::sample);

        let mut results = Results::new("lease-revoke");
        results.add("keys", self.keys);
        if let Some(responded) = responded {
            results.add_ms("revoke_response_ms", responded);
        }
        results.add_ms("keys_gone_ms", gone);
        add_writer_results(&mut results, "before", &baseline);
        add_writer_results(&mut results, "during", &during);
        for process in &processes {
            results.add(&format!("resident_bytes_before_{}", process.pid), process.before.resident_bytes);
            results.add(&format!("resident_bytes_after_{}", process.pid), process.last.resident_bytes);
        }
        Ok(results)
    }

    /// Revokes the lease. Returns the time until the response, if the request succeeded, and the time until
    /// the keys were deleted.
    async fn revoke(&self, ids: LeaseIds) -> Result<(Option<Duration>, Duration), ScenarioError> {
        let mut connection = self.servers.connection(0).await?;
        let began = Instant::now();
        // Revocation continues even if the request times out on the server; what matters is when the keys are
        // gone.
        let response = connection.call(&pb::LeaseRevokeRequest { id: ids.id(0) }).await;
        let responded = response.is_ok().then(|| began.elapsed());
        let request = pb::RangeRequest {
            key: Bytes::from_static(b"l"),
            range_end: Bytes::from_static(b"m"),
            limit: 1,
            keys_only: true,
            ..Default::default()
        };
        while began.elapsed() < EXPIRY_TIMEOUT {
            // Busy servers may reject the read, so retry.
            match connection.call(&request).await {
                Ok(response) if response.kvs.is_empty() => return Ok((responded, began.elapsed())),
                Ok(_) | Err(_) => sleep(TICK).await,
            }
        }
        Err(ScenarioError::Timeout("for the keys to be deleted"))
    }
}
