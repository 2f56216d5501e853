//! A client session: sends one request at a time and records each outcome.
//!
//! After an unknown outcome it continues under a new client ID, because the request may still be in flight
//! and a client has at most one outstanding request.

use std::sync::atomic::{AtomicI64, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use kvorum_harness::dial::Dialer;
use kvorum_harness::rng::SeededRng;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::external::Exemptions;
use super::permissions::{AdminTransport, AuthChangeOutcome, RbacChange};
use super::readers::Readers;
use super::transport::{BriefWatch, ClientTransport};
use super::users::User;
use super::{Endpoint, outcome};
use crate::history::{
    ClientApi, ClientRequest, NodeId, Operation, Outcome, Reply, Rpc, WatchLog, WatchLogEntry,
};
use crate::record::Clock;

/// Percentage of clients that never avoid an unresponsive node.
const STICKY_PERCENT: usize = 30;
/// How long clients try to avoid an unresponsive node.
const AVOID_DURATION: Duration = Duration::from_secs(2);

/// The phase of a run, as broadcast to clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// Clients keep sending requests.
    Work,
    /// Clients stop sending requests.
    Halt,
    /// Full-keyspace watchers continue until they reach the revision or the deadline.
    Finish {
        /// The last revision they must observe.
        revision: i64,
        /// When they stop waiting for it.
        deadline: tokio::time::Instant,
    },
}

/// The outcome of a keep-alive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Renewal {
    /// The lease was renewed with this TTL.
    Renewed(Duration),
    /// The lease does not exist.
    NotFound,
    /// The outcome is unknown.
    Unknown,
}

/// A granted lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct GrantedLease {
    /// The lease ID.
    pub(super) id: i64,
    /// The granted TTL.
    pub(super) ttl: Duration,
}

/// State shared by all clients of a run.
#[derive(Debug)]
pub struct Shared {
    pub(super) clock: Clock,
    pub(super) request_timeout: Duration,
    pub(super) endpoints: watch::Receiver<Arc<[Endpoint]>>,
    pub(super) phase: watch::Receiver<Phase>,
    /// The highest revision observed by any client.
    pub(super) max_revision: AtomicI64,
    /// For each full-keyspace watcher, the revision up to which it has received every event.
    pub watched_revisions: Vec<Arc<AtomicI64>>,
    /// The nodes that get watchers and linearizable reads.
    pub readers: Readers,
    /// The compactions of faults and probes.
    pub(super) compactions: Mutex<Vec<Operation>>,
    pub(super) next_client: AtomicU32,
    pub(super) next_value: AtomicU64,
    pub(super) auth_enabled: bool,
    /// Opens connections to the nodes.
    pub(super) dialer: Dialer,
    /// Set if the cluster is external, which is reached over gRPC only.
    pub(super) external: Option<Exemptions>,
}

impl Shared {
    /// Creates the state for a run with request timeout `request_timeout`. Clients subscribe to `endpoints` and
    /// `phase`.
    pub fn new(
        clock: Clock,
        request_timeout: Duration,
        endpoints: watch::Receiver<Arc<[Endpoint]>>,
        phase: watch::Receiver<Phase>,
    ) -> Self {
        Self {
            clock,
            request_timeout,
            endpoints,
            phase,
            max_revision: AtomicI64::new(0),
            watched_revisions: Vec::new(),
            readers: Readers::ALL,
            compactions: Mutex::default(),
            next_client: AtomicU32::new(0),
            next_value: AtomicU64::new(0),
            auth_enabled: false,
            dialer: Dialer::default(),
            external: None,
        }
    }

    /// Returns the highest revision that is safe to compact, if any. Full-keyspace watchers still need
    /// everything above it.
    pub(crate) fn safe_revision(&self) -> Option<i64> {
        let watched = self.watched_revisions.iter().map(|watched| watched.load(Ordering::Relaxed)).min();
        Some(watched.unwrap_or_else(|| self.max_revision.load(Ordering::Relaxed)))
            .filter(|revision| *revision > 1)
    }

    /// Records a compaction that is about to be sent outside any session.
    pub(crate) fn announce_compaction(&self, node: NodeId, revision: i64) {
        let operation = Operation::unobserved_compaction(node, self.clock.now(), revision);
        self.compactions.lock().expect("no client panics").push(operation);
    }

    /// Returns `user` if authentication is enabled.
    pub(super) fn user(&self, user: User) -> Option<User> {
        self.auth_enabled.then_some(user)
    }

    pub(super) fn is_running(&self) -> bool {
        *self.phase.borrow() == Phase::Work
    }

    /// Allocates a unique client or watcher ID.
    pub(super) fn new_client_id(&self) -> u32 {
        self.next_client.fetch_add(1, Ordering::Relaxed)
    }

    /// Allocates a unique number for a value.
    pub fn new_value(&self) -> u64 {
        self.next_value.fetch_add(1, Ordering::Relaxed)
    }

    /// Picks a random node, if there is one.
    pub(super) fn random_endpoint(&self, rng: &mut SeededRng) -> Option<Endpoint> {
        let endpoints = self.endpoints.borrow();
        if endpoints.is_empty() { None } else { Some(rng.pick(&endpoints).clone()) }
    }

    /// Picks a node for a watch, if there is one.
    pub(super) fn watch_endpoint(&self, rng: &mut SeededRng) -> Option<Endpoint> {
        self.readers.for_watch(&self.endpoints.borrow(), rng).cloned()
    }

    /// Backs off after a failed request.
    pub(super) async fn back_off(&self, rng: &mut SeededRng) {
        self.sleep(rng.millis(30, 150)).await;
    }

    /// Sleeps for `time`, or until the workload stops.
    pub(super) async fn sleep(&self, time: Duration) {
        let mut phase = self.phase.clone();
        tokio::select! {
            () = sleep(time) => {}
            // A closed channel also means that the run is over.
            _ = phase.wait_for(|phase| *phase != Phase::Work) => {}
        }
    }
}

/// A client session.
pub(super) struct Session<W> {
    pub(super) shared: Arc<Shared>,
    pub(super) rng: SeededRng,
    /// The current client ID.
    pub(super) client: u32,
    transport: W,
    operations: Vec<Operation>,
    /// An unresponsive node, and until when to avoid it.
    avoided: Option<(NodeId, Instant)>,
    /// Whether to keep using an unresponsive node. A node that resumes after a pause can only serve stale
    /// data to clients that are still waiting on it.
    is_sticky: bool,
}

impl<W: ClientTransport> Session<W> {
    /// Creates a client that sends its requests over `transport`.
    pub(super) fn new(shared: Arc<Shared>, mut rng: SeededRng, transport: W) -> Self {
        let client = shared.new_client_id();
        let is_sticky = rng.chance(STICKY_PERCENT);
        Self { shared, rng, client, transport, operations: Vec::new(), avoided: None, is_sticky }
    }

    /// Sleeps for a random `from..to` milliseconds, or until the workload stops.
    pub(super) async fn sleep(&mut self, from: usize, to: usize) {
        self.shared.sleep(self.rng.millis(from, to)).await;
    }

    /// Returns the recorded operations.
    pub(super) fn into_operations(self) -> Vec<Operation> {
        self.operations
    }

    /// Sends a request to a random node over any API that supports it, and records the outcome.
    pub(super) async fn call(&mut self, request: ClientRequest) -> Outcome {
        let Some(endpoint) = self.choose_node(&request) else {
            self.shared.sleep(Duration::from_millis(100)).await;
            return Outcome::Failed { reason: "not sent: no node available".to_owned() };
        };
        self.call_at(&endpoint, request).await
    }

    /// Sends a request to `endpoint` and records the outcome.
    pub(super) async fn call_at(&mut self, endpoint: &Endpoint, request: ClientRequest) -> Outcome {
        let api = self.transport.choose_api(&request, &mut self.rng);
        let start = self.shared.clock.now();
        let outcome = self.transport.call(api, endpoint, &request, &mut self.rng).await;
        let end = self.shared.clock.now();
        let (client, node) = (self.client, endpoint.node);
        self.operations.push(Operation { client, node, api, start, end, request, outcome: outcome.clone() });
        self.shared.max_revision.fetch_max(outcome.revision().unwrap_or(0), Ordering::Relaxed);
        match &outcome {
            Outcome::Done { .. } | Outcome::BaseWritten | Outcome::BaseFound { .. } | Outcome::Replied(_) => {
            }
            // Back off, or fast rejections would flood the history.
            Outcome::Failed { reason } => {
                if reason.starts_with(outcome::NOT_SENT) {
                    self.avoid(node);
                }
                self.shared.back_off(&mut self.rng).await;
            }
            Outcome::Unknown { .. } => {
                self.client = self.shared.new_client_id();
                self.avoid(node);
                self.shared.back_off(&mut self.rng).await;
            }
        }
        outcome
    }

    /// Sends `rpc` like [`Self::call`], and returns its response, if any.
    pub(super) async fn rpc(&mut self, rpc: Rpc) -> Option<Reply> {
        let Outcome::Replied(reply) = self.call(ClientRequest::Rpc(rpc)).await else { return None };
        Some(reply)
    }

    /// Requests a lease of `ttl` seconds. Returns `None` unless the grant was acknowledged.
    pub(super) async fn grant(&mut self, ttl: i64) -> Option<GrantedLease> {
        let Reply::Lease { id, ttl } = self.rpc(Rpc::Grant(ttl)).await? else { return None };
        Some(GrantedLease { id, ttl: Duration::from_secs(ttl) })
    }

    /// Renews a lease.
    pub(super) async fn keep_alive(&mut self, id: i64) -> Renewal {
        match self.rpc(Rpc::Renew(id)).await {
            Some(Reply::Lease { ttl, .. }) => Renewal::Renewed(Duration::from_secs(ttl)),
            Some(Reply::LeaseNotFound) => Renewal::NotFound,
            _ => Renewal::Unknown,
        }
    }

    /// Revokes a lease. If the request is lost, the lease expires anyway.
    pub(super) async fn revoke(&mut self, id: i64) {
        self.rpc(Rpc::Revoke(id)).await;
    }

    /// Watches a prefix on one node for `time`. A `from_revision` of 0 means future events only.
    pub(super) async fn watch(&mut self, prefix: &str, from_revision: i64, time: Duration) -> WatchLog {
        let (mut entries, clock) = (Vec::new(), self.shared.clock);
        if let Some(endpoint) = self.shared.watch_endpoint(&mut self.rng) {
            entries.push(WatchLogEntry::Opened { at: clock.now(), node: endpoint.node, from_revision });
            let watch = BriefWatch { prefix, from_revision, time, clock };
            entries.extend(self.transport.watch(&endpoint, watch, &mut self.rng).await);
        }
        WatchLog::new(self.shared.new_client_id(), ClientApi::Grpc, prefix.to_owned(), entries)
    }

    /// Sends an auth change to a random node.
    pub(super) async fn change(&mut self, change: &RbacChange) -> AuthChangeOutcome
    where
        W: AdminTransport,
    {
        let Some(endpoint) = self.shared.random_endpoint(&mut self.rng) else {
            return AuthChangeOutcome::NotApplied;
        };
        self.transport.change(&endpoint, change, &mut self.rng).await
    }

    /// Acquires a lock from etcd's lock service through a random node.
    pub(super) async fn acquire(&mut self, name: &str, lease: i64) -> Option<String> {
        let endpoint = self.shared.random_endpoint(&mut self.rng)?;
        self.transport.acquire(&endpoint, name, lease).await
    }

    /// Releases a lock of etcd's lock service through a random node.
    pub(super) async fn release(&mut self, key: &str) {
        if let Some(endpoint) = self.shared.random_endpoint(&mut self.rng) {
            self.transport.release(&endpoint, key).await;
        }
    }

    fn avoid(&mut self, node: NodeId) {
        self.avoided = Some((node, Instant::now() + AVOID_DURATION));
    }

    /// Picks a random node, usually avoiding one that was just unresponsive: requests without a response
    /// verify nothing.
    fn choose_node(&mut self, request: &ClientRequest) -> Option<Endpoint> {
        let readers =
            if request.is_read_only() && !request.is_local() { self.shared.readers } else { Readers::ALL };
        let endpoint = readers.for_read(&self.shared.endpoints.borrow(), &mut self.rng)?.clone();
        let (node, until) = self.avoided.unwrap_or_else(|| (endpoint.node, Instant::now()));
        if !self.is_sticky && endpoint.node == node && Instant::now() < until && self.rng.chance(90) {
            return self.shared.random_endpoint(&mut self.rng);
        }
        Some(endpoint)
    }
}
