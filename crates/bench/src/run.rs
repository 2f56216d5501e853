//! Execution of one run: threads, phases, progress output and sampling.
//!
//! Connections run on dedicated threads, each with a single-threaded runtime, so that no response crosses
//! threads. All of them share [`Shared`], which uses only atomics on the hot path.

use std::io;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::thread;
use std::time::Duration;

use http::HeaderValue;
use rand::RngExt as _;
use rand::rngs::StdRng;
use tokio::sync::{Barrier, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval};

use crate::client::Driver;
use crate::grpc_client::{GrpcRequester, SharedConnection};
use crate::http_client::HttpRequester;
use crate::login::log_in;
use crate::plan::{Api, Plan};
use crate::process::ProcessMonitor;
use crate::route::Route;
use crate::stats::{Gap, Stats, nanos};
use crate::workload::{Operation, Values, Workload};

/// Interval for sampling processes and checking the stop conditions.
const TICK: Duration = Duration::from_millis(100);

/// Why a run produced no result.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RunError {
    #[error("none of the endpoints {0} reports being the leader")]
    NoLeader(String),
    #[error("login failed: {0}")]
    NoLogin(String),
    #[error("process {0} does not exist, or this system has no /proc")]
    NoProcess(u32),
    #[error("failed to start the load generator's threads: {0}")]
    Threads(#[from] io::Error),
    #[error("a load generator thread exited unexpectedly")]
    ThreadLost,
}

/// Live counters for progress output.
#[derive(Debug, Default)]
pub(crate) struct LiveCounters {
    succeeded: AtomicU64,
    failed: AtomicU64,
    /// When the last write was acknowledged, in nanoseconds since the start.
    last_acknowledged: AtomicU64,
    /// The longest gap between acknowledged writes since the last progress line.
    longest_gap: AtomicU64,
}

impl LiveCounters {
    pub(crate) fn record(&self, succeeded: bool) {
        let counter = if succeeded { &self.succeeded } else { &self.failed };
        counter.fetch_add(1, Relaxed);
    }

    /// Records a write acknowledged at `at`, relative to the start. Returns the time of the previous
    /// acknowledgement.
    pub(crate) fn record_ack(&self, at: Duration) -> Duration {
        let at = nanos(at);
        let before = self.last_acknowledged.fetch_max(at, Relaxed);
        self.longest_gap.fetch_max(at.saturating_sub(before), Relaxed);
        Duration::from_nanos(before)
    }

    fn last_acknowledged(&self) -> Duration {
        Duration::from_nanos(self.last_acknowledged.load(Relaxed))
    }
}

/// A client's next operation.
#[derive(Debug, Clone, Copy)]
pub(crate) struct NextOp {
    pub(crate) operation: Operation,
    /// The key's index.
    pub(crate) key: u64,
    /// Whether to retry until it succeeds.
    pub(crate) retry_until_success: bool,
}

/// State that all connections share.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) plan: Plan,
    pub(crate) route: Route,
    /// The auth token for all requests.
    pub(crate) token: Option<HeaderValue>,
    pub(crate) values: Values,
    pub(crate) live: LiveCounters,
    ready: Barrier,
    /// When the warm-up began.
    began: OnceLock<Instant>,
    stop: AtomicBool,
    /// Number of operations handed out, in a run limited by `--ops`.
    claimed: AtomicU64,
    /// Number of keys handed out, in a sequential run.
    sequence: AtomicU64,
}

impl Shared {
    fn new(plan: Plan, token: Option<HeaderValue>) -> Self {
        Self {
            route: Route::new(&plan, token.clone()),
            token,
            values: Values::new(plan.args.value_size, plan.args.seed),
            live: LiveCounters::default(),
            ready: Barrier::new(match plan.args.api {
                Api::Http => plan.connections,
                Api::Grpc => plan.args.clients,
            }),
            began: OnceLock::new(),
            stop: AtomicBool::new(false),
            claimed: AtomicU64::new(0),
            sequence: AtomicU64::new(0),
            plan,
        }
    }

    /// Waits until every driver is ready, and returns the same start time to all.
    pub(crate) async fn begin(&self) -> Instant {
        self.ready.wait().await;
        *self.began.get_or_init(Instant::now)
    }

    /// Returns when measurement starts; `None` while drivers are still connecting.
    fn start(&self) -> Option<Instant> {
        self.began.get().map(|began| *began + self.plan.args.warmup)
    }

    /// Returns whether an operation that starts at `now` is measured.
    pub(crate) fn is_measured(&self, now: Instant) -> bool {
        self.start().is_some_and(|start| now >= start)
    }

    /// Returns the time since measurement started; zero before that.
    pub(crate) fn since_start(&self, now: Instant) -> Duration {
        self.start().map_or(Duration::ZERO, |start| now.saturating_duration_since(start))
    }

    /// Returns whether the run is over, so that no more operations may start.
    pub(crate) fn is_over(&self, now: Instant) -> bool {
        let is_past = |duration| self.is_measured(now) && self.since_start(now) >= duration;
        self.plan.args.duration.is_some_and(is_past) || self.stop.load(Relaxed)
    }

    /// Returns the next operation, or `None` if the run is over.
    pub(crate) fn next(&self, now: Instant, rng: &mut StdRng) -> Option<NextOp> {
        if self.is_over(now) {
            return None;
        }
        let plan = &self.plan;
        if let Some(ops) = plan.args.ops
            && self.is_measured(now)
            && self.claimed.fetch_add(1, Relaxed) >= ops
        {
            return None;
        }
        let operation = match plan.operations() {
            [only] => *only,
            _ if rng.random_range(0..100) < plan.args.read_percent => Operation::Get,
            _ => Operation::Put,
        };
        let key = if plan.args.sequential {
            self.sequence.fetch_add(1, Relaxed) % plan.args.keys
        } else {
            rng.random_range(0..plan.args.keys)
        };
        Some(NextOp { operation, key, retry_until_success: plan.args.workload == Workload::Load })
    }
}

/// The results of a run.
#[derive(Debug)]
pub(crate) struct Outcome {
    pub(crate) plan: Plan,
    pub(crate) stats: Stats,
    pub(crate) elapsed: Duration,
    /// The load generator itself.
    pub(crate) client: Option<ProcessMonitor>,
    pub(crate) servers: Vec<ProcessMonitor>,
    /// Whether the run was aborted because operations stopped succeeding.
    pub(crate) aborted: bool,
}

/// Executes the plan. Ctrl-C stops it early, keeping the results so far.
pub(crate) async fn execute(plan: Plan) -> Result<Outcome, RunError> {
    execute_until(plan, std::future::pending()).await
}

/// Executes the plan, stopping early when `stop_signal` completes.
pub(crate) async fn execute_until(
    plan: Plan,
    stop_signal: impl Future<Output = ()>,
) -> Result<Outcome, RunError> {
    let token = log_in(&plan).await?;
    let shared = Arc::new(Shared::new(plan, token));
    let plan = &shared.plan;
    if plan.args.leader_only && shared.route.leader().await.is_none() {
        return Err(RunError::NoLeader(plan.args.endpoints.join(", ")));
    }

    // Start observing the servers before any load reaches them.
    let servers =
        plan.args.pids.iter().map(|&pid| ProcessMonitor::start(pid).ok_or(RunError::NoProcess(pid)));
    let mut observer = Observer::new(Arc::clone(&shared), servers.collect::<Result<_, _>>()?);
    let mut threads = (0..plan.args.threads)
        .map(|thread| spawn(Arc::clone(&shared), thread))
        .collect::<io::Result<JoinSet<_>>>()?;

    // Collect each thread's statistics as it ends. A signal only asks the threads to stop, so the run is still
    // reported.
    let mut ticks = interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut interrupt = pin!(tokio::signal::ctrl_c());
    let mut interrupted = false;
    let mut stop_signal = pin!(stop_signal);
    let mut stop_requested = false;
    let mut stats = Stats::default();
    loop {
        tokio::select! {
            part = threads.join_next() => match part {
                Some(part) => stats.merge(&part.ok().flatten().ok_or(RunError::ThreadLost)?),
                None => break,
            },
            _ = ticks.tick() => observer.tick(Instant::now()),
            // Do not stop while still connecting, or a busy machine would measure nothing.
            () = &mut stop_signal, if !stop_requested && shared.since_start(Instant::now()) > Duration::ZERO => {
                stop_requested = true;
                shared.stop.store(true, Relaxed);
            }
            outcome = &mut interrupt, if !interrupted => {
                interrupted = true;
                // If the handler could not be installed, the signal terminates the process.
                if outcome.is_ok() {
                    shared.stop.store(true, Relaxed);
                }
            }
        }
    }
    observer.sample();

    // A timed run counts its full duration, even if no responses arrived near the end.
    let early = plan.args.ops.is_some() || shared.stop.load(Relaxed);
    let min_elapsed = if early { Duration::ZERO } else { plan.args.duration.unwrap_or_default() };
    let elapsed = stats.last_end.max(min_elapsed);
    if plan.writes() {
        // Count a gap that is still open, so that a run in which writes never resumed does not look better
        // than one in which they did.
        let began = shared.live.last_acknowledged();
        stats.record_gap(Gap { length: elapsed.saturating_sub(began), began });
    }
    let Observer { client, servers, aborted, .. } = observer;
    Ok(Outcome { plan: plan.clone(), stats, elapsed, client, servers, aborted })
}

/// Spawns a thread that drives every `threads`-th connection. The returned future yields its statistics.
fn spawn(
    shared: Arc<Shared>,
    thread: usize,
) -> io::Result<impl Future<Output = Option<Stats>> + Send + 'static> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (done, result) = oneshot::channel();
    thread::Builder::new().name(format!("bench-{thread}")).spawn(move || {
        let stats = Arc::new(Mutex::new(Stats::default()));
        let connections = shared.plan.connections;
        let threads = shared.plan.args.threads;
        runtime.block_on(async {
            let mut drivers = JoinSet::new();
            for number in (thread..connections).step_by(threads) {
                let clients = clients_on_connection(shared.plan.args.clients, connections, number);
                start(&mut drivers, &shared, &stats, number, clients);
            }
            drivers.join_all().await;
        });
        let stats = std::mem::take(&mut *stats.lock().unwrap_or_else(PoisonError::into_inner));
        // The receiver is gone if the run was abandoned.
        let _ = done.send(stats);
    })?;
    Ok(async move { result.await.ok() })
}

/// Spawns the drivers for connection `number`, which carries `clients` clients.
fn start(
    drivers: &mut JoinSet<()>,
    shared: &Arc<Shared>,
    stats: &Arc<Mutex<Stats>>,
    number: usize,
    clients: usize,
) {
    match shared.plan.args.api {
        Api::Http => {
            let requester = HttpRequester::new(Arc::clone(shared), number);
            drivers.spawn(
                Driver::new(Arc::clone(shared), Arc::clone(stats), number, requester, clients).drive(),
            );
        }
        Api::Grpc => {
            let connection = Arc::new(SharedConnection::new(number));
            for client in 0..clients {
                let number = number.saturating_add(client.saturating_mul(shared.plan.connections));
                let requester = GrpcRequester::new(Arc::clone(shared), Arc::clone(&connection));
                drivers
                    .spawn(Driver::new(Arc::clone(shared), Arc::clone(stats), number, requester, 1).drive());
            }
        }
    }
}

/// Returns how many of `clients` run on connection `number` of `connections`.
pub(crate) fn clients_on_connection(clients: usize, connections: usize, number: usize) -> usize {
    let each = clients.checked_div(connections).unwrap_or_default();
    let left_over = clients.checked_rem(connections).unwrap_or_default();
    each.saturating_add(usize::from(number < left_over))
}

/// Monitors the run: prints progress, samples processes and checks the stop conditions.
struct Observer {
    shared: Arc<Shared>,
    client: Option<ProcessMonitor>,
    servers: Vec<ProcessMonitor>,
    measuring: bool,
    aborted: bool,
    last_line: Instant,
    seen: (u64, u64),
    last_success: (u64, Instant),
}

impl Observer {
    fn new(shared: Arc<Shared>, servers: Vec<ProcessMonitor>) -> Self {
        let now = Instant::now();
        Self {
            shared,
            client: ProcessMonitor::start(std::process::id()),
            servers,
            measuring: false,
            aborted: false,
            last_line: now,
            seen: (0, 0),
            last_success: (0, now),
        }
    }

    fn sample(&mut self) {
        for process in self.client.iter_mut().chain(&mut self.servers) {
            process.sample();
        }
    }

    fn tick(&mut self, now: Instant) {
        self.sample();
        if !self.measuring && self.shared.is_measured(now) {
            self.measuring = true;
            for process in self.client.iter_mut().chain(&mut self.servers) {
                process.reset_baseline();
            }
        }
        let succeeded = self.shared.live.succeeded.load(Relaxed);
        if succeeded > self.last_success.0 {
            self.last_success = (succeeded, now);
        } else if now.saturating_duration_since(self.last_success.1) >= self.shared.plan.args.abort_after {
            self.aborted = true;
            self.shared.stop.store(true, Relaxed);
        }
        let every = self.shared.plan.args.interval;
        if !every.is_zero() && now.saturating_duration_since(self.last_line) >= every {
            self.print_progress(now, succeeded);
        }
    }

    fn print_progress(&mut self, now: Instant, succeeded: u64) {
        let live = &self.shared.live;
        let failed = live.failed.load(Relaxed);
        let (succeeded_before, failed_before) = self.seen;
        let elapsed = now.saturating_duration_since(self.last_line);
        let rate = succeeded.saturating_sub(succeeded_before) as f64 / elapsed.as_secs_f64();
        let errors = failed.saturating_sub(failed_before);
        let at = self.shared.since_start(now);
        let phase =
            if self.measuring { format!("{:6.1} s", at.as_secs_f64()) } else { " warm-up".to_owned() };
        let gap = if self.measuring && self.shared.plan.writes() {
            let closed = Duration::from_nanos(live.longest_gap.swap(0, Relaxed));
            let open = at.saturating_sub(live.last_acknowledged());
            let ms = closed.max(open).as_secs_f64() * 1e3;
            format!("  longest gap between acknowledged writes {ms:.1} ms")
        } else {
            String::new()
        };
        eprintln!("{phase}  {rate:9.0} ops/s  {errors} errors{gap}");
        self.last_line = now;
        self.seen = (succeeded, failed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_are_spread_evenly_over_connections() {
        for (clients, connections) in [(1, 1), (10, 3), (1000, 1000), (7, 5)] {
            let shares: Vec<usize> =
                (0..connections).map(|number| clients_on_connection(clients, connections, number)).collect();
            assert_eq!(shares.iter().sum::<usize>(), clients);
            assert!(shares.iter().max().unwrap() - shares.iter().min().unwrap() <= 1);
        }
    }

    #[test]
    fn write_gap_counts_from_latest_ack() {
        let live = LiveCounters::default();
        let ms = Duration::from_millis;
        assert_eq!(live.record_ack(ms(5)), Duration::ZERO);
        assert_eq!(live.record_ack(ms(3)), ms(5), "a late, older acknowledgement opens no gap");
        assert_eq!(live.record_ack(ms(9)), ms(5));
        assert_eq!(live.longest_gap.load(Relaxed), 5_000_000);
    }
}
