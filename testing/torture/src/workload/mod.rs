//! Workload clients: they run against a cluster under any faults and record every response.
//!
//! Each request is sent once, to one node, with a short timeout; no client library retries it. Responses are
//! classified conservatively. Only [`probes`] knows which faults are active or decides whether a response
//! was correct.

mod cold_data;
mod deferrals;
pub mod external;
mod grpc_client;
mod http_client;
mod key_rotation;
mod kubernetes;
mod locks;
mod network;
mod outcome;
mod permissions;
pub mod probes;
mod readers;
mod registers;
mod session;
mod tasks;
mod transport;
mod txns;
mod users;
mod watch;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicI64;
use std::time::Duration;

use kvorum_harness::dial::Dialer;
use kvorum_harness::rng::SeededRng;
use tokio::task::JoinHandle;

pub use self::cold_data::write_cold_data;
pub(crate) use self::grpc_client::prefix_range;
pub(crate) use self::http_client::parse_record;
pub use self::kubernetes::ApiServerOptions;
use self::network::Network;
pub use self::permissions::{
    AdminTransport, AuthChangeOutcome, RbacChange, run_rbac_workload, wrongful_denials,
};
pub use self::readers::Readers;
pub use self::session::{Phase, Shared};
pub use self::tasks::ClientWorkload;
pub use self::transport::{BriefWatch, ClientTransport};
pub use self::users::User;
pub use crate::cluster::Endpoint;
use crate::history::{ClientApi, History, LockHold, NodeState, Operation, WatchLog, WatchLogEntry};
use crate::record::Clock;

/// Relative frequencies of the workloads.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Weights {
    /// Registers.
    pub registers: usize,
    /// Base API requests.
    pub base_api: usize,
    /// Lists that transactions read and append to.
    pub lists: usize,
    /// Counters.
    pub counters: usize,
    /// The bank.
    pub bank: usize,
}

impl Default for Weights {
    fn default() -> Self {
        Self { registers: 40, base_api: 15, lists: 18, counters: 12, bank: 15 }
    }
}

/// Number and request rate of the clients.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Options {
    /// Number of clients that read and write.
    pub clients: usize,
    /// Number of clients that take locks.
    pub lockers: usize,
    /// Number of clients that behave like kube-apiserver.
    pub api_servers: usize,
    /// Number of watchers of all keys.
    pub complete_watchers: usize,
    /// Number of short-lived watchers.
    pub casual_watchers: usize,
    /// The nodes that get watchers and linearizable reads.
    pub readers: Readers,
    /// The workload mix.
    pub weights: Weights,
    /// Number of registers in use at a time.
    pub registers: usize,
    /// A client's mean think time after a request.
    pub think_time: Duration,
    /// Timeout of a request.
    pub request_timeout: Duration,
    /// Time allowed for the watchers of all keys to reach the last revision.
    pub watcher_timeout: Duration,
    /// Whether authentication is enabled.
    pub auth_enabled: bool,
    /// The dialer that connects to the nodes.
    pub dialer: Dialer,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            clients: 24,
            lockers: 4,
            api_servers: 3,
            complete_watchers: 3,
            casual_watchers: 4,
            readers: Readers::ALL,
            weights: Weights::default(),
            registers: 12,
            think_time: Duration::from_millis(12),
            request_timeout: Duration::from_millis(2_500),
            watcher_timeout: Duration::from_secs(60),
            auth_enabled: false,
            dialer: Dialer::default(),
        }
    }
}

/// What the clients recorded.
#[derive(Debug, Default)]
pub struct Recorded {
    /// All operations.
    pub operations: Vec<Operation>,
    /// All watchers.
    pub watches: Vec<WatchLog>,
    /// All intervals during which a lock was held.
    pub lock_holds: Vec<LockHold>,
    /// The sum of all accounts of the bank, if there is one.
    pub bank_total: Option<i64>,
    /// Descriptions of violations that no checker covers, such as a malformed response. Each is a problem.
    pub violations: Vec<String>,
    /// Coverage counters for the report, named like those of a checker.
    pub counts: BTreeMap<String, u64>,
}

impl Recorded {
    /// Appends another client's records.
    pub fn merge(&mut self, mut other: Self) {
        self.operations.append(&mut other.operations);
        self.watches.append(&mut other.watches);
        self.lock_holds.append(&mut other.lock_holds);
        self.bank_total = self.bank_total.or(other.bank_total);
        self.violations.append(&mut other.violations);
        self.counts.append(&mut other.counts);
    }

    /// Converts the records to a history for the checkers, without the violations and counters.
    pub fn into_history(self, final_states: Vec<NodeState>) -> History {
        let Self { operations, watches, lock_holds, bank_total, .. } = self;
        History { operations, watches, lock_holds, bank_total, final_states, restored: Vec::new() }
    }
}

/// The running clients.
pub struct Clients {
    shared: Arc<Shared>,
    endpoints: tokio::sync::watch::Sender<Arc<[Endpoint]>>,
    phase: tokio::sync::watch::Sender<Phase>,
    workers: Vec<JoinHandle<Recorded>>,
    watchers: Vec<JoinHandle<WatchLog>>,
    watcher_timeout: Duration,
    recorded: Recorded,
}

impl Clients {
    /// Starts clients against these nodes. All their choices derive from `rng`; their interleaving is up to
    /// the scheduler.
    ///
    /// Must be called within a Tokio runtime.
    pub fn start(endpoints: Vec<Endpoint>, options: &Options, clock: Clock, mut rng: SeededRng) -> Self {
        let (endpoints, endpoints_rx) = tokio::sync::watch::channel(Arc::from(endpoints));
        let (phase, phase_rx) = tokio::sync::watch::channel(Phase::Work);
        let seen = (0..options.complete_watchers).map(|_| Arc::new(AtomicI64::new(1))).collect();
        let (auth_enabled, dialer) = (options.auth_enabled, options.dialer.clone());
        let shared = Shared {
            watched_revisions: seen,
            readers: options.readers,
            auth_enabled,
            dialer,
            ..Shared::new(clock, options.request_timeout, endpoints_rx, phase_rx)
        };
        let shared = Arc::new(shared);
        let workload = ClientWorkload::new(
            Arc::clone(&shared),
            options.registers,
            options.weights.clone(),
            options.think_time,
        );
        let workload = Arc::new(workload);

        let mut watchers = Vec::new();
        for (number, seen) in shared.watched_revisions.iter().enumerate() {
            let api = if number % 2 == 0 { ClientApi::Grpc } else { ClientApi::Http };
            let watcher = watch::watch_all(Arc::clone(&shared), rng.fork(), api, Arc::clone(seen));
            watchers.push(tokio::spawn(watcher));
        }
        let mut workers = vec![tokio::spawn(deferrals::count(Arc::clone(&shared)))];
        let compaction_interval = Duration::from_secs(*rng.pick(&[1, 5, 20]));
        for number in 0..options.api_servers {
            let (workload, transport) =
                (Arc::clone(&workload), Network::for_user(Arc::clone(&shared), User::Root));
            let (rng, options) =
                (rng.fork(), ApiServerOptions { compaction_interval, has_large_objects: number == 0 });
            workers.push(tokio::spawn(async move { workload.run_api_server(rng, transport, options).await }));
        }
        for number in 0..options.clients + options.lockers {
            let (workload, transport) = (Arc::clone(&workload), Network::new(Arc::clone(&shared)));
            let (rng, takes_locks) = (rng.fork(), number >= options.clients);
            workers.push(tokio::spawn(async move {
                if takes_locks {
                    workload.run_lock_client(rng, transport).await
                } else {
                    workload.run_client(rng, transport).await
                }
            }));
        }
        for _ in 0..options.casual_watchers {
            let watching = watch::watch_short_lived(Arc::clone(&shared), rng.fork());
            workers.push(tokio::spawn(
                async move { Recorded { watches: watching.await, ..Recorded::default() } },
            ));
        }
        let bank_total = workload.bank_total().filter(|_| options.clients > 0);
        let recorded = Recorded { bank_total, ..Recorded::default() };
        let watcher_timeout = options.watcher_timeout;
        Self { shared, endpoints, phase, workers, watchers, watcher_timeout, recorded }
    }

    /// Runs `work` while forwarding endpoint changes to the clients.
    pub async fn follow<T>(
        &self,
        mut endpoints: tokio::sync::watch::Receiver<Vec<Endpoint>>,
        work: impl Future<Output = T>,
    ) -> T {
        let mut work = std::pin::pin!(work);
        loop {
            tokio::select! {
                done = &mut work => return done,
                Ok(()) = endpoints.changed() => {
                    self.endpoints.send_replace(Arc::from(endpoints.borrow_and_update().clone()));
                }
            }
        }
    }

    /// Returns the state that the clients share, for additional clients such as probes.
    pub fn shared(&self) -> Arc<Shared> {
        Arc::clone(&self.shared)
    }

    /// Appends the records of such additional clients.
    pub fn merge(&mut self, recorded: Recorded) {
        self.recorded.merge(recorded);
    }

    /// Stops all clients except the watchers of all keys. Returns when the last request has completed, which
    /// takes at most a few timeouts.
    ///
    /// # Panics
    /// If a client panicked.
    pub async fn halt(&mut self) {
        self.phase.send_if_modified(|phase| std::mem::replace(phase, Phase::Halt) != Phase::Halt);
        for worker in self.workers.drain(..) {
            self.recorded.merge(worker.await.expect("a client does not panic"));
        }
    }

    /// Stops all clients once the watchers of all keys have reached `final_revision` or timed out, and
    /// returns the records.
    ///
    /// # Panics
    /// If a client panicked.
    pub async fn stop(mut self, final_revision: i64) -> Recorded {
        self.halt().await;
        let deadline = tokio::time::Instant::now() + self.watcher_timeout;
        self.phase.send_replace(Phase::Finish { revision: final_revision, deadline });
        for watcher in self.watchers.drain(..) {
            let log = watcher.await.expect("a watcher does not panic");
            self.recorded.watches.push(log);
        }
        self.recorded.operations.append(&mut self.shared.compactions.lock().expect("no client panics"));
        let unexpected = unexpected_responses(&self.recorded);
        self.recorded.violations.extend(unexpected);
        let denied = wrongful_denials(&self.recorded.operations);
        self.recorded.violations.extend(denied);
        self.recorded
    }
}

/// Reports responses that these workloads must never get, once per kind.
fn unexpected_responses(recorded: &Recorded) -> Vec<String> {
    let responses = recorded.operations.iter().filter_map(|operation| operation.outcome.reason());
    let entries = recorded.watches.iter().flat_map(|watch| &watch.entries);
    let entries = entries
        .filter_map(|entry| if let WatchLogEntry::Lost { reason, .. } = entry { Some(reason) } else { None });
    // The clients never send malformed requests, so such an error is unexpected too.
    let is_unexpected = |reason: &&String| {
        [outcome::MALFORMED, "400 ", "InvalidArgument "].iter().any(|prefix| reason.starts_with(prefix))
    };
    let mut counts = BTreeMap::<&String, u64>::new();
    for reason in responses.chain(entries).filter(is_unexpected) {
        *counts.entry(reason).or_default() += 1;
    }
    counts
        .into_iter()
        .map(|(reason, count)| format!("received an invalid response {count} times: {reason}"))
        .collect()
}

#[cfg(test)]
mod tests;
