//! Connection limits for all listeners, and the resource budget for unauthenticated clients.
//!
//! A connection starts out unauthenticated. It becomes authenticated with its first valid login, token or
//! certificate, or immediately if authentication is disabled. Each limited resource has its own file:
//!
//! - `descriptors`: the file descriptor of every connection.
//! - `client_slots`: the connections of authenticated clients.
//! - `authentication`: the requests whose caller has not authenticated.
//! - `buffered`: the bytes that an unauthenticated connection has sent, and no request has consumed.
//!
//! Unauthenticated connections, requests and bytes have separate pre-auth pools (`preauth_pool`), each of which evicts
//! only its own entries. A flood of streams therefore cannot abort a handshake, and a flood on the client ports cannot
//! abort one on the peer port.

mod authentication;
mod buffered;
mod client_slots;
mod descriptors;

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Instant;

use kvorum_core::fd_limit::{self, FdBudget};
use kvorum_core::memory_budget::{AtomicFlowKey, FlowKey};
use kvorum_core::metrics::MetricSet;
use kvorum_core::overload_limit::LimitKind;
use kvorum_core::throttle::Throttle;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

pub use self::authentication::{AuthFuture, AuthState, Authenticator, PreAuthPermit};
use self::buffered::BufferedBytes;
pub use self::buffered::OpenRequest;
pub use self::client_slots::ActiveRequest;
use self::client_slots::Clients;
pub use self::descriptors::{ConnectionPermit, Port};
use super::overload::OverloadReporter;
use super::preauth_pool::{PreAuthPool, PreAuthSlot};

/// Why a request is rejected if its connection finds no client slot.
pub const CONNECTION_LIMIT: &str = "this node has reached its connection limit; the request was not executed";

/// Maximum number of unauthenticated connections. Three quarters of it exceeds the capacity of the login
/// queue.
const MAX_PREAUTH_CONNECTIONS: usize = 1_500;
/// Additional unauthenticated connections allowed on a peer-only port.
const MAX_PEER_HANDSHAKES: usize = 256;
/// Memory budget for all unauthenticated requests, including headers and bodies.
const MAX_PREAUTH_REQUEST_BYTES: usize = 16 << 20;
/// Budget for bytes that the HTTP libraries buffer for all unauthenticated connections.
const MAX_PREAUTH_BUFFERED_BYTES: usize = 32 << 20;

/// Connection limiter shared by all listeners.
#[derive(Debug)]
pub struct Connections {
    fd_budget: FdBudget,
    descriptors: Arc<Semaphore>,
    clients: Mutex<Clients>,
    preauth: PreAuthPools,
    /// When the current descriptor shortage began, and when it was last observed.
    shortage: Mutex<Option<(Instant, Instant)>>,
    /// Until this is set, every caller is allowed.
    authenticator: OnceLock<(Weak<dyn Authenticator>, OverloadReporter)>,
    started: Instant,
    next_id: AtomicU64,
    rejected: AtomicU64,
    warnings: Mutex<Throttle>,
}

/// The pre-auth pools, one per resource.
#[derive(Debug)]
struct PreAuthPools {
    client_port: Arc<PreAuthPool>,
    /// New connections on a peer-only port.
    peer_port: Arc<PreAuthPool>,
    requests: Arc<PreAuthPool>,
    buffered: Arc<PreAuthPool>,
}

impl Connections {
    /// Creates a limiter with the connection slots of `fd_budget`.
    pub fn new(fd_budget: FdBudget) -> Arc<Self> {
        Arc::new(Self {
            fd_budget,
            descriptors: Arc::new(Semaphore::new(fd_budget.clients + fd_budget.spare)),
            clients: Mutex::default(),
            preauth: PreAuthPools {
                client_port: PreAuthPool::new(MAX_PREAUTH_CONNECTIONS),
                peer_port: PreAuthPool::new(MAX_PEER_HANDSHAKES),
                requests: PreAuthPool::new(MAX_PREAUTH_REQUEST_BYTES),
                buffered: PreAuthPool::new(MAX_PREAUTH_BUFFERED_BYTES),
            },
            shortage: Mutex::new(None),
            authenticator: OnceLock::new(),
            started: Instant::now(),
            next_id: AtomicU64::new(0),
            rejected: AtomicU64::new(0),
            warnings: Mutex::default(),
        })
    }

    /// Installs the authenticator. Evictions of unauthenticated clients are counted in `overload`.
    pub fn set_authenticator(
        &self,
        authenticator: &Arc<impl Authenticator + 'static>,
        overload: OverloadReporter,
    ) {
        let authenticator = Arc::downgrade(authenticator);
        self.authenticator.get_or_init(|| (authenticator, overload));
    }

    /// Counts a rejected connection and logs a rate-limited warning.
    pub fn record_rejection(&self) {
        let rejected = self.rejected.fetch_add(1, Relaxed) + 1;
        if self.warnings.lock().try_acquire(Instant::now()).is_some() {
            tracing::warn!(
                code = "too_many_connections",
                limit = self.fd_budget.clients,
                rejected = rejected,
                "rejecting connections: clients have exhausted the file descriptor limit; raise `ulimit -n`"
            );
        }
    }

    /// Returns the maximum number of open connections.
    pub fn max_connections(&self) -> usize {
        self.fd_budget.clients + self.fd_budget.spare
    }

    /// Adds the connection metrics to `out`.
    pub fn collect_metrics(&self, out: &mut MetricSet) {
        let open = self.max_connections() - self.descriptors.available_permits();
        out.gauge("connections", "Open inbound connections from clients and peers", open);
        out.gauge("connections_max", "Maximum number of inbound connections", self.max_connections());
        let rejected = "Connections rejected because of the connection limit";
        out.counter("connections_rejected", rejected, self.rejected.load(Relaxed));
        out.process_gauge("open_fds", "Number of open file descriptors", fd_limit::open_files());
        out.process_gauge("max_fds", "Maximum number of open file descriptors", fd_limit::limit());
    }

    /// Returns the authenticator if authentication is enabled.
    fn active_authenticator(&self) -> Option<Arc<dyn Authenticator>> {
        self.authenticator.get()?.0.upgrade().filter(|authenticator| authenticator.auth_enabled())
    }

    /// Returns the eviction callback for an unauthenticated connection or request, which cancels `cancel`.
    fn eviction_callback(&self, cancel: &CancellationToken) -> impl FnOnce() + Send + use<> {
        let cancel = cancel.clone();
        let overload = self.authenticator.get().map(|(_, overload)| overload.clone());
        move || {
            cancel.cancel();
            if let Some(overload) = overload {
                overload.record(LimitKind::Unauthenticated, None);
            }
        }
    }

    /// Returns the microseconds elapsed since this limiter was created.
    fn now(&self) -> u64 {
        self.started.elapsed().as_micros() as u64
    }
}

/// Admission state of one connection.
pub struct ConnectionState {
    limiter: Arc<Connections>,
    id: u64,
    address: FlowKey,
    /// The caller of its requests, [`FlowKey::SEVERAL`] if it multiplexes more than one, or the default if none is known.
    owner: AtomicFlowKey,
    /// The connection's slot in the pre-auth pool.
    slot: PreAuthSlot,
    buffered: Mutex<BufferedBytes>,
    close: CancellationToken,
    is_authenticated: AtomicBool,
    is_peer: AtomicBool,
    /// Number of requests holding an [`ActiveRequest`] guard.
    requests: AtomicUsize,
    is_blocked: AtomicBool,
    /// When the connection was authenticated or its last request completed.
    last_used: AtomicU64,
}

impl std::fmt::Debug for ConnectionState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ConnectionState").field("id", &self.id).finish_non_exhaustive()
    }
}

impl ConnectionState {
    /// Signals the API server to close the connection, even if it is in use.
    pub fn close(&self) {
        self.close.cancel();
    }

    /// Runs `work`, or returns `None` if the connection is closed first. The API server serves the connection
    /// inside this call.
    pub async fn until_closed<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            () = self.close.cancelled() => None,
            done = work => Some(done),
        }
    }

    /// Records a request of `caller`. If it `is_exclusive` on the connection, earlier callers no longer count.
    pub fn charge_to(&self, caller: FlowKey, is_exclusive: bool) {
        if is_exclusive { self.owner.set(caller) } else { self.owner.include(caller) }
    }

    /// Returns whom the connection is charged to.
    fn caller(&self) -> FlowKey {
        let owner = self.owner.get();
        if [FlowKey::default(), FlowKey::SEVERAL].contains(&owner) { self.address } else { owner }
    }

    /// Returns whether the connection has left the pre-auth pool.
    pub fn is_authenticated(&self) -> bool {
        self.is_authenticated.load(Relaxed)
    }

    fn leave_preauth(&self) {
        self.slot.leave();
        self.buffered.lock().slot = None;
    }

    /// Returns whether writes are blocked because the remote side is not reading.
    pub fn is_blocked(&self) -> bool {
        self.is_blocked.load(Relaxed)
    }

    /// Records whether writes are blocked.
    pub fn set_blocked(&self, is_blocked: bool) {
        self.is_blocked.store(is_blocked, Relaxed);
    }

    /// Counts the connection as rejected.
    pub fn record_rejection(&self) {
        self.limiter.record_rejection();
    }
}

#[cfg(test)]
mod tests;
