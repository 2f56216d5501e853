//! Connection limits for all listeners, and the resource budget for unauthenticated clients.
//!
//! A connection starts out unauthenticated. It becomes authenticated with its first valid login, token or
//! certificate, or immediately if authentication is disabled. A request without valid credentials counts as
//! unauthenticated on any connection, because a proxy multiplexes all of its clients. Unauthenticated
//! connections and requests have separate pre-auth pools (`preauth_pool`), each of which evicts only its own
//! entries. A flood of streams therefore cannot abort a handshake, and a flood on the client ports cannot
//! abort one on the peer port.
//!
//! The HTTP libraries buffer bytes that no request has consumed yet. An unauthenticated connection is
//! therefore also charged at the socket, for the most it has sent between two instants at which it had no
//! open request.
//!
//! Authenticated clients share a limited number of slots, and the longest-idle connection is evicted when
//! these run out. If none is idle, the caller with the most connections gives one up to a caller with less than half
//! as many. The remaining file descriptors are reserved for peers, which are never evicted, and for new
//! connections, so a peer can always connect.

use std::collections::{BTreeMap, HashMap};
use std::ops::Deref;
use std::pin::pin;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::unconstrained;
use tokio_util::sync::CancellationToken;

use super::client_info::Client;
use super::overload::OverloadReporter;
use super::preauth_pool::{PreAuthPool, PreAuthSlot};
use super::request_tracker::TrackedRequest;
use crate::auth::Principal;
use crate::error::Error;
use crate::fd_limit::{self, FdBudget};
use crate::memory_budget::{AtomicFlowKey, FlowKey};
use crate::metrics::MetricSet;
use crate::overload_limit::LimitKind;

/// Maximum number of unauthenticated connections. Three quarters of it exceeds the capacity of the login
/// queue.
const MAX_PREAUTH_CONNECTIONS: usize = 1_500;
/// Additional unauthenticated connections allowed on a peer-only port.
const MAX_PEER_HANDSHAKES: usize = 256;
/// Memory budget for all unauthenticated requests, including headers and bodies.
const MAX_PREAUTH_REQUEST_BYTES: usize = 16 << 20;
/// Budget for bytes that the HTTP libraries buffer for all unauthenticated connections, and the allowance per
/// connection that is not counted.
const MAX_PREAUTH_BUFFERED_BYTES: usize = 32 << 20;
const UNCOUNTED_BYTES: usize = 16 << 10;
/// The most that the libraries buffer for an HTTP/1.1 connection before they stop reading.
const READ_AHEAD_BYTES: usize = 192 << 10;
/// Fixed memory overhead per request, and per header.
const REQUEST_OVERHEAD_BYTES: usize = 10 << 10;
const HEADER_OVERHEAD_BYTES: usize = 128;

/// Minimum idle time before a connection can be evicted. An active client sends its next request sooner.
const MIN_IDLE_TIME: Duration = Duration::from_millis(100);
/// How long, from the start of a descriptor shortage, new connections wait for others to authenticate.
const SHORTAGE_WAIT_TIMEOUT: Duration = Duration::from_secs(2);
/// Time without a shortage after which the next one counts as new.
const SHORTAGE_RESET_INTERVAL: Duration = Duration::from_secs(10);
/// Minimum interval between warnings about rejected connections.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// The headers that may carry credentials, in order of precedence.
const CREDENTIAL_HEADERS: [&str; 4] =
    ["authorization", "token", "grpc-metadata-authorization", "grpc-metadata-token"];

/// Returns the credentials from the headers that `header` looks up. A value that is not UTF-8 counts as
/// invalid credentials.
fn presented_credentials<'a>(header: impl Fn(&'static str) -> Option<&'a [u8]>) -> Option<&'a str> {
    CREDENTIAL_HEADERS.into_iter().find_map(header).map(|value| str::from_utf8(value).unwrap_or_default())
}

/// A credential check, which starts when awaited and fails if the credentials are rejected.
pub type AuthFuture = BoxFuture<'static, Result<(), Error>>;

/// Authenticates callers on behalf of the connection layer.
pub trait Authenticator: Send + Sync {
    /// Returns whether authentication is enabled.
    fn auth_enabled(&self) -> bool;

    /// Returns the principal for `authorization` or the client certificate, or `None` if that cannot be
    /// determined immediately.
    fn authenticate_cached(
        self: Arc<Self>,
        authorization: Option<&str>,
        client: &Client,
    ) -> Option<Principal>;

    /// Verifies `authorization`, which may require a password check or a round trip to the leader. On success
    /// the request holding `permit` is marked authenticated. A failed login is recorded on `tracked`.
    fn authenticate(
        self: Arc<Self>,
        authorization: Option<&str>,
        client: Client,
        permit: Arc<PreAuthPermit>,
        tracked: Option<Arc<TrackedRequest>>,
    ) -> AuthFuture;
}

/// Properties of the listener that accepted a connection.
#[derive(Debug, Clone, Copy)]
pub struct Port {
    /// Whether the port serves clients rather than only peers.
    pub serves_clients: bool,
    /// Whether clients can connect without a certificate.
    pub allows_anonymous: bool,
    /// Whether a new connection may wait for a descriptor: the listener accepts nothing else meanwhile, and
    /// no peer can be queued behind it.
    pub may_wait: bool,
}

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
    last_warning: Mutex<Option<Instant>>,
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

/// The connections of authenticated clients.
#[derive(Debug, Default)]
struct Clients {
    by_id: HashMap<u64, Arc<ConnectionState>>,
    /// Connections that were idle at the last scan, as (last use, id), with the longest idle last. One scan
    /// can thus serve many evictions.
    idle: Vec<(u64, u64)>,
}

impl Clients {
    /// Returns the connection that must make way for one of `caller`, if any: the newest of the greediest caller.
    fn preemptible_for(&self, caller: FlowKey) -> Option<u64> {
        let mut held = BTreeMap::<_, (usize, u64)>::new();
        for (id, connection) in &self.by_id {
            let (count, newest) = held.entry(connection.caller()).or_default();
            (*count, *newest) = (*count + 1, *id.max(newest));
        }
        let own = held.get(&caller).map_or(0, |(count, _)| *count);
        held.into_values().max().filter(|(count, _)| *count > 2 * (own + 1)).map(|(_, newest)| newest)
    }

    /// Closes that connection. Returns `false` if there is none.
    fn preempt_for(&mut self, caller: FlowKey) -> bool {
        let preempted = self.preemptible_for(caller).and_then(|id| self.by_id.remove(&id));
        preempted.inspect(|connection| connection.close()).is_some()
    }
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
            last_warning: Mutex::new(None),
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

    /// Admits a new connection from `address` to `port`. Returns `None`, and counts a rejection, if there is
    /// no free slot and nothing to evict.
    pub async fn admit(self: &Arc<Self>, address: FlowKey, port: Port) -> Option<ConnectionPermit> {
        let is_unsecured = port.allows_anonymous && self.active_authenticator().is_none();
        let Some(descriptor_permit) = self.acquire_descriptor(is_unsecured, port.may_wait).await else {
            self.record_rejection();
            return None;
        };
        let close = CancellationToken::new();
        let PreAuthPools { client_port, peer_port, .. } = &self.preauth;
        let pool = if port.serves_clients { client_port } else { peer_port };
        let connection = Arc::new(ConnectionState {
            limiter: Arc::clone(self),
            id: self.next_id.fetch_add(1, Relaxed),
            address,
            owner: AtomicFlowKey::default(),
            slot: pool.enter((address, 0), 1, self.eviction_callback(&close)),
            buffered: Mutex::default(),
            close,
            is_authenticated: AtomicBool::new(false),
            is_peer: AtomicBool::new(false),
            requests: AtomicUsize::new(0),
            is_blocked: AtomicBool::new(false),
            last_used: AtomicU64::new(0),
        });
        // The connection may stay silent for a long time before its first byte reveals the protocol. No
        // client is evicted for it until then, because it may be a peer's.
        if is_unsecured && self.clients.lock().by_id.len() < self.fd_budget.clients {
            connection.mark_authenticated();
        }
        Some(ConnectionPermit { connection, _descriptor: descriptor_permit })
    }

    /// Acquires a free descriptor, evicting a connection if necessary.
    ///
    /// If the port `is_unsecured`, new connections are clients too, so an idle client is evicted first. A
    /// connection that has just arrived, or whose login is being checked, is likely to authenticate soon, and
    /// is waited for if `may_wait` is set.
    async fn acquire_descriptor(&self, is_unsecured: bool, may_wait: bool) -> Option<OwnedSemaphorePermit> {
        loop {
            {
                // Join the semaphore's queue before evicting, or another listener could take the freed
                // descriptor.
                let mut freed = pin!(unconstrained(Arc::clone(&self.descriptors).acquire_owned()));
                if let Some(free) = freed.as_mut().now_or_never() {
                    return free.ok();
                }
                let should_wait = may_wait && self.is_shortage_new();
                let (pool, evict_idle) =
                    (self.pool_to_evict_from(), || self.evict_idle_client(&mut self.clients.lock()));
                if ((is_unsecured || pool.weight() == 0) && evict_idle())
                    || if should_wait { pool.evict_one_older_than(MIN_IDLE_TIME) } else { pool.evict_one() }
                {
                    // Wait until the evicted connection is closed, or a flood could use up the descriptors
                    // reserved for files.
                    return freed.await.ok();
                }
                if !should_wait {
                    return None;
                }
            }
            tokio::time::sleep(MIN_IDLE_TIME / 10).await;
        }
    }

    /// Records a descriptor shortage, and returns `true` during its first [`SHORTAGE_WAIT_TIMEOUT`]. A flood
    /// thus delays the connections queued behind it only once, however long it lasts.
    fn is_shortage_new(&self) -> bool {
        let (now, mut shortage) = (Instant::now(), self.shortage.lock());
        let began = shortage
            .filter(|(_, last)| now - *last < SHORTAGE_RESET_INTERVAL)
            .map_or(now, |(began, _)| began);
        *shortage = Some((began, now));
        now - began < SHORTAGE_WAIT_TIMEOUT
    }

    /// Returns the pool to evict from. Connections on the peer port may keep half of the spare descriptors.
    fn pool_to_evict_from(&self) -> &PreAuthPool {
        let PreAuthPools { client_port, peer_port, .. } = &self.preauth;
        let is_over = peer_port.weight() > self.fd_budget.spare / 2 || client_port.weight() == 0;
        if is_over { peer_port } else { client_port }
    }

    /// Counts a rejected connection and logs a rate-limited warning.
    pub fn record_rejection(&self) {
        let rejected = self.rejected.fetch_add(1, Relaxed) + 1;
        let mut last_warning = self.last_warning.lock();
        if last_warning.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            *last_warning = Some(Instant::now());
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
        let (cancel, overload) =
            (cancel.clone(), self.authenticator.get().map(|(_, overload)| overload.clone()));
        move || {
            cancel.cancel();
            if let Some(overload) = overload {
                overload.record(LimitKind::Unauthenticated, None);
            }
        }
    }

    /// Closes the client connection that has been idle longest. Returns `false` if none is idle.
    fn evict_idle_client(&self, Clients { by_id, idle }: &mut Clients) -> bool {
        let now = self.now();
        let idle_since = |connection: &Arc<ConnectionState>| {
            let last_used = connection.last_used.load(Relaxed);
            let is_active = connection.requests.load(Relaxed) > 0 || connection.is_blocked();
            (!is_active && last_used + MIN_IDLE_TIME.as_micros() as u64 <= now)
                .then_some((last_used, connection.id))
        };
        while idle.pop_if(|seen| by_id.get(&seen.1).and_then(idle_since) != Some(*seen)).is_some() {}
        if idle.is_empty() {
            idle.extend(by_id.values().filter_map(idle_since));
            idle.sort_unstable_by(|one, other| other.cmp(one));
        }
        idle.pop().and_then(|(_, id)| by_id.remove(&id)).inspect(|connection| connection.close()).is_some()
    }

    /// Closes the busy connections that carry requests of no other caller than `user`.
    pub fn close_busy_of(&self, user: FlowKey) {
        let clients = self.clients.lock();
        for connection in
            clients.by_id.values().filter(|it| it.owner.get() == user && it.requests.load(Relaxed) > 0)
        {
            connection.close();
        }
    }

    /// Returns the microseconds elapsed since this limiter was created.
    fn now(&self) -> u64 {
        self.started.elapsed().as_micros() as u64
    }
}

/// A connection's descriptor permit. Drop it when the connection is closed.
#[derive(Debug)]
pub struct ConnectionPermit {
    connection: Arc<ConnectionState>,
    _descriptor: OwnedSemaphorePermit,
}

impl Deref for ConnectionPermit {
    type Target = Arc<ConnectionState>;

    fn deref(&self) -> &Arc<ConnectionState> {
        &self.connection
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.close();
        self.leave_preauth();
        self.limiter.clients.lock().by_id.remove(&self.id);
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

/// Accounts for the bytes that an HTTP library may have buffered for an unauthenticated connection.
#[derive(Default)]
struct BufferedBytes {
    /// Bytes received since the connection last had no open request.
    bytes: usize,
    /// High-water mark of `bytes`, since buffers do not shrink.
    counted: usize,
    slot: Option<PreAuthSlot>,
    /// Number of live [`OpenRequest`] guards.
    open: usize,
}

/// Guard for a request on an unauthenticated connection. An HTTP library may buffer the request's bytes until
/// it is dropped.
#[derive(Debug)]
pub struct OpenRequest(Arc<ConnectionState>);

impl Drop for OpenRequest {
    fn drop(&mut self) {
        let mut buffered = self.0.buffered.lock();
        buffered.open -= 1;
        if buffered.open == 0 {
            buffered.bytes = 0;
        }
    }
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

    /// Records that the handshake has finished, with or without a client certificate. Returns `false` if the
    /// connection needs a client slot right away and none is available.
    pub async fn finish_handshake(self: &Arc<Self>, has_certificate: bool, is_for_clients: bool) -> bool {
        if has_certificate && !is_for_clients {
            self.mark_peer_authenticated();
        }
        let is_client = is_for_clients && (has_certificate || self.limiter.active_authenticator().is_none());
        if !is_client || self.mark_authenticated() {
            return true;
        }
        // By then, connections that have only just become idle can be evicted.
        tokio::time::sleep(MIN_IDLE_TIME).await;
        // Whether another connection must make way is decided at the first request, which names the caller.
        self.mark_authenticated()
            || self.limiter.active_authenticator().is_some()
            || self.limiter.clients.lock().preemptible_for(self.address).is_some()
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

    /// Marks the connection as belonging to an authenticated peer.
    pub fn mark_peer_authenticated(&self) {
        if !self.is_peer.load(Relaxed) {
            self.is_peer.store(true, Relaxed);
            self.is_authenticated.store(true, Relaxed);
            self.leave_preauth();
            self.limiter.clients.lock().by_id.remove(&self.id);
        }
    }

    /// Moves the connection to a client slot, unless it is already authenticated. Returns `false` if no slot
    /// is available.
    fn mark_authenticated(self: &Arc<Self>) -> bool {
        if self.is_authenticated() {
            return true;
        }
        let mut clients = self.limiter.clients.lock();
        if self.is_authenticated() {
            return true;
        }
        if self.close.is_cancelled()
            || (clients.by_id.len() >= self.limiter.fd_budget.clients
                && !self.limiter.evict_idle_client(&mut clients)
                && (self.owner.get() == FlowKey::default() || !clients.preempt_for(self.caller())))
        {
            return false;
        }
        self.last_used.store(self.limiter.now(), Relaxed);
        self.is_authenticated.store(true, Relaxed);
        self.leave_preauth();
        clients.by_id.insert(self.id, Arc::clone(self));
        true
    }

    fn leave_preauth(&self) {
        self.slot.leave();
        self.buffered.lock().slot = None;
    }

    /// Charges `bytes` read from the socket while the connection is unauthenticated. The connection is closed
    /// if it is evicted from that budget. If requests are `sequential`, as with HTTP/1.1, read-ahead is
    /// bounded and so is the charge.
    pub fn record_read(&self, bytes: usize, sequential: bool) {
        if bytes == 0 || self.is_authenticated() {
            return;
        }
        let mut buffered = self.buffered.lock();
        let max = if sequential { READ_AHEAD_BYTES } else { usize::MAX };
        buffered.bytes = buffered.bytes.saturating_add(bytes).min(max);
        // Another thread may have authenticated the connection in the meantime.
        if buffered.bytes > buffered.counted.max(UNCOUNTED_BYTES) && !self.is_authenticated() {
            let more = buffered.bytes - buffered.counted;
            buffered.counted = buffered.bytes;
            let enter = || {
                self.limiter.preauth.buffered.enter(
                    (self.address, 0),
                    0,
                    self.limiter.eviction_callback(&self.close),
                )
            };
            buffered.slot.get_or_insert_with(enter).grow(more, usize::MAX);
        }
    }

    /// Records that a request's headers have arrived. Returns `None` on an authenticated connection.
    pub fn open(self: &Arc<Self>) -> Option<OpenRequest> {
        (!self.is_authenticated()).then(|| {
            self.buffered.lock().open += 1;
            OpenRequest(Arc::clone(self))
        })
    }

    /// Returns whether writes are blocked because the remote side is not reading.
    pub fn is_blocked(&self) -> bool {
        self.is_blocked.load(Relaxed)
    }

    /// Records whether writes are blocked.
    pub fn set_blocked(&self, is_blocked: bool) {
        self.is_blocked.store(is_blocked, Relaxed);
    }

    /// Returns a guard that keeps the connection from counting as idle during a request.
    pub fn busy(self: &Arc<Self>) -> ActiveRequest {
        self.requests.fetch_add(1, Relaxed);
        ActiveRequest(Arc::clone(self))
    }

    /// Classifies a request from `client` by its headers. Returns `None` if the connection needs a client
    /// slot and none is available.
    ///
    /// `header` looks up a header, and `sizes` yields the size of each header in bytes. If the request
    /// `is_exclusive` on its connection, as with HTTP/1.1, evicting it also closes the connection.
    pub fn receive<'a>(
        self: &Arc<Self>,
        client: &Client,
        header: impl Fn(&'static str) -> Option<&'a [u8]>,
        sizes: impl Iterator<Item = usize>,
        is_exclusive: bool,
    ) -> Option<AuthState> {
        let principal =
            self.limiter.active_authenticator().map_or(Some(Principal::Anonymous), |authenticator| {
                // The APIs differ in the header that they prefer. No request that one of them accepts may pass as
                // unauthenticated, or it would escape its user's share.
                let check = |credentials| Arc::clone(&authenticator).authenticate_cached(credentials, client);
                let mut others =
                    CREDENTIAL_HEADERS.into_iter().filter_map(&header).skip(1).flat_map(str::from_utf8);
                check(presented_credentials(&header)).or_else(|| others.find_map(|other| check(Some(other))))
            });
        if let Some(principal) = principal {
            self.charge_to(self.address.or_user(&principal), is_exclusive);
            return self
                .mark_authenticated()
                .then(|| AuthState::Authenticated { principal, _busy: self.busy() });
        }
        if is_exclusive {
            self.charge_to(FlowKey::default(), true);
        }
        let cancel = if is_exclusive { self.close.clone() } else { CancellationToken::new() };
        let weight = REQUEST_OVERHEAD_BYTES + sizes.map(|bytes| bytes + HEADER_OVERHEAD_BYTES).sum::<usize>();
        let slot = self.limiter.preauth.requests.enter(
            (self.address, self.id),
            weight,
            self.limiter.eviction_callback(&cancel),
        );
        Some(AuthState::Pending(Arc::new(PreAuthPermit {
            connection: Arc::clone(self),
            slot,
            cancel,
            busy: OnceLock::new(),
        })))
    }

    /// Counts the connection as rejected.
    pub fn record_rejection(&self) {
        self.limiter.record_rejection();
    }
}

/// Guard that protects a connection from eviction until its last clone is dropped.
#[derive(Debug)]
pub struct ActiveRequest(Arc<ConnectionState>);

impl Clone for ActiveRequest {
    fn clone(&self) -> Self {
        self.0.busy()
    }
}

impl Drop for ActiveRequest {
    fn drop(&mut self) {
        self.0.last_used.store(self.0.limiter.now(), Relaxed);
        self.0.requests.fetch_sub(1, Relaxed);
    }
}

/// The authentication state of a request, based on its headers. The API server holds it until the response is
/// sent.
#[derive(Debug, Clone)]
pub enum AuthState {
    /// The caller is authenticated, or authentication is disabled.
    Authenticated {
        /// The caller's identity.
        principal: Principal,
        /// Protects the connection from eviction.
        _busy: ActiveRequest,
    },
    /// The caller has not authenticated yet.
    Pending(Arc<PreAuthPermit>),
}

impl AuthState {
    /// Returns the request's pre-auth permit, if it has one.
    pub fn permit(&self) -> Option<&Arc<PreAuthPermit>> {
        match self {
            Self::Authenticated { .. } => None,
            Self::Pending(permit) => Some(permit),
        }
    }
}

/// An unauthenticated request's slot in the pre-auth pool, held until it is dropped or the caller
/// authenticates.
#[derive(Debug)]
pub struct PreAuthPermit {
    connection: Arc<ConnectionState>,
    slot: PreAuthSlot,
    cancel: CancellationToken,
    busy: OnceLock<ActiveRequest>,
}

impl PreAuthPermit {
    /// Waits until the request is evicted.
    pub async fn evicted(&self) {
        self.cancel.cancelled().await;
    }

    /// Charges `bytes` more of the request or response, up to a quarter of the pool: a single large request
    /// is not a flood.
    pub fn grow(&self, bytes: usize) {
        if self.busy.get().is_none() {
            self.slot.grow(bytes, MAX_PREAUTH_REQUEST_BYTES / 4);
        }
    }

    /// Returns the check for the client's certificate and the headers that `header` looks up, or `None` if
    /// authentication is disabled. It passes if the caller has authenticated by the time that it is run.
    pub fn auth_future<'a>(
        self: &Arc<Self>,
        client: &Client,
        header: impl Fn(&'static str) -> Option<&'a [u8]>,
        tracked: Option<Arc<TrackedRequest>>,
    ) -> Option<AuthFuture> {
        let authenticator = self.connection.limiter.active_authenticator()?;
        let check = authenticator.authenticate(
            presented_credentials(header),
            client.clone(),
            Arc::clone(self),
            tracked,
        );
        let permit = Arc::clone(self);
        // A stream outlives its token.
        Some(Box::pin(async move { if permit.busy.get().is_some() { Ok(()) } else { check.await } }))
    }

    /// Protects the request and its connection from eviction while `check` verifies a login. Marks both as
    /// authenticated on success.
    ///
    /// # Errors
    /// Any error returned by `check`.
    pub async fn log_in<T, E>(
        permit: Option<&Self>,
        check: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let guard = permit.map(LoginGuard::begin);
        let found = check.await?;
        if let Some(LoginGuard { permit, .. }) = &guard {
            permit.mark_authenticated();
        }
        Ok(found)
    }

    /// Records that the request has turned out to be `caller`'s.
    pub fn charge_to(&self, caller: FlowKey) {
        self.connection.charge_to(caller, false);
    }

    /// Marks the caller as authenticated. If no client slot is available, the connection stays in the
    /// pre-auth pool and its next request is rejected.
    pub fn mark_authenticated(&self) {
        self.busy.get_or_init(|| {
            self.slot.leave();
            let busy = self.connection.busy();
            self.connection.mark_authenticated();
            busy
        });
    }
}

/// Guard held while a login is being verified.
struct LoginGuard<'a> {
    permit: &'a PreAuthPermit,
    _busy: ActiveRequest,
}

impl<'a> LoginGuard<'a> {
    fn begin(permit: &'a PreAuthPermit) -> Self {
        permit.slot.set_verifying(true);
        permit.connection.slot.set_verifying(true);
        Self { permit, _busy: permit.connection.busy() }
    }
}

impl Drop for LoginGuard<'_> {
    fn drop(&mut self) {
        self.permit.slot.set_verifying(false);
        self.permit.connection.slot.set_verifying(false);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLIENTS: Port = Port { serves_clients: true, allows_anonymous: true, may_wait: true };

    /// Accepts only the credential "right".
    struct FakeAuthenticator;

    impl Authenticator for FakeAuthenticator {
        fn auth_enabled(&self) -> bool {
            true
        }

        fn authenticate_cached(
            self: Arc<Self>,
            authorization: Option<&str>,
            _: &Client,
        ) -> Option<Principal> {
            (authorization == Some("right")).then_some(Principal::Operator)
        }

        fn authenticate(
            self: Arc<Self>,
            _: Option<&str>,
            _: Client,
            _: Arc<PreAuthPermit>,
            _: Option<Arc<TrackedRequest>>,
        ) -> AuthFuture {
            Box::pin(std::future::pending())
        }
    }

    fn limiter(clients: usize, spare: usize) -> Arc<Connections> {
        Connections::new(FdBudget { state: 0, log: 0, clients, spare })
    }

    fn admit(connections: &Arc<Connections>) -> ConnectionPermit {
        connections.admit(FlowKey::default(), CLIENTS).now_or_never().unwrap().unwrap()
    }

    /// Returns a limiter that requires authentication for as long as the returned authenticator lives.
    fn secured_limiter(clients: usize, spare: usize) -> (Arc<Connections>, Arc<FakeAuthenticator>) {
        let (connections, authenticator) = (limiter(clients, spare), Arc::new(FakeAuthenticator));
        connections.set_authenticator(&authenticator, OverloadReporter::new(1));
        (connections, authenticator)
    }

    fn request(connection: &Arc<ConnectionState>, credential: &str, is_exclusive: bool) -> Option<AuthState> {
        connection.receive(&Client::default(), |_| Some(credential.as_bytes()), [].into_iter(), is_exclusive)
    }

    fn is_closed(connection: &ConnectionState) -> bool {
        connection.until_closed(async {}).now_or_never().unwrap().is_none()
    }

    #[tokio::test]
    async fn eviction_spares_authenticated_connections_and_waits_for_close() {
        let (connections, _authenticator) = secured_limiter(2, 4);
        let all @ [peer, certified, user, logging_in, ..] = &[(); 4].map(|()| admit(&connections));
        let [oldest, other] = [(); 2].map(|()| admit(&connections));
        assert!(peer.finish_handshake(true, false).await && certified.finish_handshake(true, true).await);
        assert!(oldest.finish_handshake(false, true).await);
        let _active = [certified, user].map(|connection| request(connection, "right", true).unwrap());
        assert!(request(&other, "right", true).is_none(), "no client slot is left");
        let login = request(logging_in, "", true).unwrap();
        let check = std::future::pending::<Result<(), ()>>();
        let mut check = Box::pin(PreAuthPermit::log_in(login.permit().map(Arc::as_ref), check));
        assert!((&mut check).now_or_never().is_none());

        tokio::time::sleep(MIN_IDLE_TIME).await;
        let mut next_connection = Box::pin(connections.admit(FlowKey::default(), CLIENTS));
        assert!((&mut next_connection).now_or_never().is_none() && is_closed(&oldest));
        drop(oldest);
        assert!(
            next_connection.await.is_some()
                && !is_closed(&other)
                && !all.iter().any(|connection| is_closed(connection))
        );
    }

    #[tokio::test]
    async fn unsecured_port_evicts_longest_idle_connection() {
        let connections = limiter(3, 1);
        let [active, idle, later, new] = [(); 4].map(|()| admit(&connections));
        let _request = request(&active, "", true).unwrap();
        for connection in [&idle, &later, &new] {
            assert!(connection.finish_handshake(false, true).await);
        }
        assert_eq!([&active, &idle, &later].map(|connection| is_closed(connection)), [false, true, false]);
    }

    #[test]
    fn greedy_caller_gives_up_its_newest_busy_connections_only_to_others() {
        let connections = limiter(6, 6);
        let connect = |host| {
            let address = FlowKey::from_addr([10, 0, 0, host].into());
            let connection = connections.admit(address, CLIENTS).now_or_never()??;
            Some((request(&connection, "", true)?, connection))
        };
        let [greedy, modest] = [1, 2].map(|host| std::iter::from_fn(|| connect(host)).collect::<Vec<_>>());
        let closed: Vec<_> = greedy.iter().map(|(_, connection)| is_closed(connection)).collect();
        assert_eq!((closed, modest.len()), (vec![false, false, false, false, true, true], 2));
    }

    #[test]
    fn connection_that_multiplexes_users_outlives_each() {
        let (connections, [deleted, other]) = (limiter(2, 0), ["deleted", "other"].map(FlowKey::user));
        for is_exclusive in [false, true] {
            let connection = admit(&connections);
            let _request = connection.busy();
            for user in [other, deleted, deleted] {
                connection.charge_to(user, is_exclusive);
            }
            connections.close_busy_of(deleted);
            assert_eq!(is_closed(&connection), is_exclusive);
        }
    }

    #[test]
    fn preauth_connections_are_limited_despite_free_descriptors() {
        let (connections, _authenticator) = secured_limiter(2 * MAX_PREAUTH_CONNECTIONS, 0);
        let all: Vec<_> = (0..MAX_PREAUTH_CONNECTIONS + 2).map(|_| admit(&connections)).collect();
        assert_eq!(all.iter().position(|connection| !is_closed(connection)), Some(2));
    }

    #[test]
    fn preauth_requests_are_limited_on_authenticated_connections() {
        let (connections, _authenticator) = secured_limiter(2, 0);
        let [single, shared] = [(); 2].map(|()| admit(&connections));
        let _known = [&single, &shared].map(|connection| request(connection, "right", false));
        let _alone = request(&single, "wrong", true);
        let requests: Vec<_> = (0..MAX_PREAUTH_REQUEST_BYTES / REQUEST_OVERHEAD_BYTES)
            .map(|_| request(&shared, "wrong", false))
            .collect();
        let permits: Vec<_> = requests.iter().flatten().filter_map(AuthState::permit).collect();
        permits[1].mark_authenticated();
        permits[9].grow(2 * REQUEST_OVERHEAD_BYTES);
        let evicted = permits[..4].iter().map(|permit| permit.evicted().now_or_never().is_some());
        assert_eq!(evicted.collect::<Vec<_>>(), [true, false, true, false]);
        assert!(!is_closed(&single) && !is_closed(&shared));
    }

    #[tokio::test]
    async fn reused_connection_is_not_evicted() {
        let connections = limiter(3, 2);
        let [first, last_used, third, new, newer] = [(); 5].map(|()| admit(&connections));
        for connection in [&first, &last_used, &third] {
            drop(request(connection, "", true));
        }
        tokio::time::sleep(MIN_IDLE_TIME).await;
        assert!(new.finish_handshake(false, true).await);
        drop(request(&last_used, "", true));
        assert!(newer.finish_handshake(false, true).await);
        assert_eq!([&first, &last_used, &third].map(|connection| is_closed(connection)), [true, false, true]);
    }

    #[tokio::test]
    async fn client_port_flood_does_not_evict_peer_handshake() {
        let peer_port = Port { serves_clients: false, allows_anonymous: false, may_wait: false };
        // First the pool runs out of slots, then the process runs out of descriptors.
        for (clients, flood) in [(2 * MAX_PREAUTH_CONNECTIONS, MAX_PREAUTH_CONNECTIONS), (0, 3)] {
            let (connections, _authenticator) = secured_limiter(clients, 4);
            let peer = connections.admit(FlowKey::default(), peer_port).await.unwrap();
            let flood: Vec<_> = (0..flood).map(|_| admit(&connections)).collect();
            tokio::time::sleep(MIN_IDLE_TIME).await;
            drop(connections.admit(FlowKey::default(), CLIENTS).now_or_never());
            assert!(is_closed(&flood[0]) && !is_closed(&peer));
        }
    }

    #[test]
    fn unsecured_port_keeps_silent_connections_out_of_preauth_pool() {
        let connections = limiter(2 * MAX_PREAUTH_CONNECTIONS, 0);
        let all: Vec<_> = (0..MAX_PREAUTH_CONNECTIONS + 2).map(|_| admit(&connections)).collect();
        assert!(!all.iter().any(|connection| is_closed(connection)));
    }

    #[tokio::test]
    async fn unsecured_port_evicts_idle_client_before_new_connection() {
        let connections = limiter(1, 1);
        let [idle, new_connection] = [(); 2].map(|()| admit(&connections));
        tokio::time::sleep(MIN_IDLE_TIME).await;
        assert!(connections.admit(FlowKey::default(), CLIENTS).now_or_never().is_none());
        assert!(is_closed(&idle) && !is_closed(&new_connection));
    }

    #[tokio::test]
    async fn login_in_progress_is_awaited_early_in_shortage() {
        let (connections, _authenticator) = secured_limiter(0, 1);
        let logging_in = admit(&connections);
        let login = request(&logging_in, "", true).unwrap();
        let _guard = LoginGuard::begin(login.permit().unwrap());
        let mut next_connection = pin!(connections.admit(FlowKey::default(), CLIENTS));
        assert!(next_connection.as_mut().now_or_never().is_none() && !is_closed(&logging_in));
        connections.shortage.lock().as_mut().unwrap().0 -= SHORTAGE_WAIT_TIMEOUT;
        tokio::select! {
            _ = next_connection => panic!("the login still holds its descriptor"),
            () = logging_in.close.cancelled() => {}
        }
    }

    #[test]
    fn preauth_buffers_are_limited_and_reset_between_requests() {
        let (connections, _authenticator) = secured_limiter(5, 0);
        let all @ [probe, user, upload, older, newer] = &[(); 5].map(|()| admit(&connections));
        for _ in 0..=MAX_PREAUTH_BUFFERED_BYTES / UNCOUNTED_BYTES {
            probe.record_read(UNCOUNTED_BYTES, false);
            drop(probe.open());
        }
        user.record_read(MAX_PREAUTH_BUFFERED_BYTES, false);
        drop(request(user, "right", false));
        older.record_read(MAX_PREAUTH_BUFFERED_BYTES / 2, false);
        upload.record_read(MAX_PREAUTH_BUFFERED_BYTES, true);
        assert!(!all.iter().any(|connection| is_closed(connection)));
        let _open = newer.open();
        for _ in 0..2 {
            newer.record_read(MAX_PREAUTH_BUFFERED_BYTES / 4, false);
            drop(newer.open());
        }
        assert_eq!(
            all.each_ref().map(|connection| is_closed(connection)),
            [false, false, false, true, false]
        );
        newer.record_read(MAX_PREAUTH_BUFFERED_BYTES, false);
        assert!(is_closed(newer) && !is_closed(probe));
    }
}
