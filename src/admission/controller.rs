//! The admission controller, which every client request passes through on either API.
//!
//! A request takes two permits, because little is known about it at first:
//!
//! 1. [`AdmissionController::admit_headers`], before the body is read, applies the API's limit on requests in
//!    flight. That bounds clients that send slowly. From then on the request's bytes count against its caller's
//!    [`AdmissionController::memory_of`].
//! 2. `AdmissionController::admit`, once the request is authorized, applies the concurrency limit, with reserved
//!    permits per request class and a fair share per caller, and the configured rate limits. That keeps a greedy
//!    client from starving the others.
//!
//! A request waits for memory only while it holds none: a body before it is read
//! ([`AdmissionController::reserve_body`]), and a read before it runs (`service/caller/memory.rs`).
//! Every rejection names its [`LimitKind`].
//!
//! Some capacity is always left for requests that other clients depend on: lease renewals have their own
//! queue, health checks and metrics need no permit, and `EXEMPT_ROUTES` may use spare permits. Peer RPCs
//! bypass admission entirely (`service/peers.rs`). A stream that has started responding can no longer be
//! rejected (`Caller::for_stream`).

use std::fmt;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use kvorum_config::{Limits, RequestClass};
use kvorum_core::NodeId;
use kvorum_core::auth::Principal;
use kvorum_core::error::{Error, RETRY_AFTER, StorageError};
use kvorum_core::memory_budget::{
    FairShareBudget, FlowKey, MemoryBudget, PerFlow, Reservation, may_hold_more,
};
use kvorum_core::metrics::MetricSet;
use kvorum_core::overload_limit::LimitKind;
use tokio::time::Instant;

use super::overload::OverloadReporter;
use super::rate_limit::{RateLimited, RateLimiter};
use super::request_tracker::{RequestTracker, TrackerOptions};

/// Upper bound on the retry delay suggested to a rejected client, since the load may have changed by then.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(60);

/// Number of exempt requests that each API admits above its limit.
const SPARE_REQUESTS: usize = 64;

/// Requests admitted above the limit, because they renew or release leases and locks, free disk space, or
/// repair the cluster. Each is matched by path prefix and suffix. Every `DELETE` is exempt too.
pub(crate) const EXEMPT_ROUTES: [(&str, &str); 21] = [
    ("/grpc.health.v1.Health/Check", ""),
    ("/add-learner", ""),
    ("/change-membership", ""),
    ("/v1/alarms", ""),
    ("/v1/compact", ""),
    ("/v1/leader/", ""),
    ("/v1/leases/", "/keep-alive"),
    ("/v1/members", ""),
    ("/etcdserverpb.Cluster/", "MemberAdd"),
    ("/etcdserverpb.Cluster/", "MemberList"),
    ("/etcdserverpb.Cluster/", "MemberPromote"),
    ("/etcdserverpb.Cluster/", "MemberRemove"),
    ("/etcdserverpb.KV/", "Compact"),
    ("/etcdserverpb.KV/", "DeleteRange"),
    ("/etcdserverpb.Lease/", "LeaseKeepAlive"),
    ("/etcdserverpb.Lease/", "LeaseRevoke"),
    ("/etcdserverpb.Maintenance/", "Alarm"),
    ("/etcdserverpb.Maintenance/", "MoveLeader"),
    ("/etcdserverpb.Maintenance/", "Status"),
    ("/v3electionpb.Election/", "Resign"),
    ("/v3lockpb.Lock/", "Unlock"),
];

/// Maximum size of a message on a watch or lease keep-alive request stream. Fits two keys of the maximum
/// length.
pub const MAX_STREAMED_BYTES: usize = 256 << 10;

/// Streamed requests and JSON responses each get a separate budget: the memory budget divided by this.
const STREAMED_BUDGET_DIVISOR: usize = 4;

/// One stream in this many may have full buffers, which then take about a third of the memory.
const BACKLOGGED_STREAM_DIVISOR: usize = 32;

/// Maximum number of one caller's bodies that wait. Each may fill its HTTP/2 stream's flow-control window, and
/// together they must leave some of a connection's window for the requests that they wait for.
pub const MAX_WAITING_BODIES: usize = 96;

/// Minimum number of concurrency permits. With fewer, the fair shares would reject requests that the API servers have
/// admitted.
const MIN_PERMITS: usize = 256;
/// Each class reserves one permit in this many.
const RESERVED_DIVISOR: usize = 32;

/// The API on which a request arrived. Each has its own `max_inflight_requests` permits, so that slow clients
/// of one cannot starve the other.
#[derive(Debug, Clone, Copy)]
pub enum Api {
    /// Kvorum's HTTP API.
    Http,
    /// The etcd API, over gRPC or the JSON gateway.
    Etcd,
}

/// The originator of a request, for the purposes of admission.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Requester<'a> {
    pub(crate) principal: &'a Principal,
    /// The source address, if the request came over the network.
    pub(crate) from: Option<IpAddr>,
    pub(crate) flow_key: FlowKey,
    /// Whether it continues work that was already admitted, and must not be interrupted.
    pub(crate) is_exempt: bool,
}

impl fmt::Display for Requester<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.principal, self.from) {
            (Principal::User { name, .. }, _) => write!(f, "user {name:?}"),
            (Principal::Operator | Principal::Anonymous, Some(from)) => write!(f, "client {from}"),
            (Principal::Operator | Principal::Anonymous, None) => f.write_str("this caller"),
        }
    }
}

/// The writes that await their outcome on this node.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WriteLoad {
    /// Their number, including forwarded ones.
    pub(crate) pending: usize,
    /// The estimated time until all have completed, if known.
    pub(crate) expected: Option<Duration>,
}

/// The permits for one kind of request.
#[derive(Debug, Clone)]
pub struct RequestPermits {
    regular: FairShareBudget,
    spare: FairShareBudget,
}

impl RequestPermits {
    fn new(limit: usize) -> Self {
        Self {
            regular: FairShareBudget::with_reserve(limit),
            spare: FairShareBudget::with_reserve(SPARE_REQUESTS),
        }
    }

    fn try_acquire(&self, caller: FlowKey, method: &str, path: &str) -> Option<Reservation> {
        if let Some(permit) = self.regular.try_reserve(caller, 1) {
            return Some(permit);
        }

        let is_exempt = method == "DELETE"
            || EXEMPT_ROUTES
                .iter()
                .any(|(prefix, suffix)| path.starts_with(prefix) && path.ends_with(suffix));
        if is_exempt { self.spare.try_reserve(caller, 1) } else { None }
    }

    /// Returns the number of permits in use.
    pub fn in_use(&self) -> usize {
        self.regular.total().reserved() + self.spare.total().reserved()
    }
}

/// A node's admission controller.
pub struct AdmissionController {
    http: RequestPermits,
    etcd: RequestPermits,
    streams: RequestPermits,
    /// Permits for streams whose responses wait for their client.
    pub backlogged_streams: FairShareBudget,
    /// Permits for requests that block on other clients, and do not count as in flight meanwhile.
    pub waiting: FairShareBudget,
    memory: FairShareBudget,
    /// Memory budget for streamed requests and `Observe` responses. A client can leave one incomplete indefinitely, so
    /// they must not count against the main budget.
    pub streamed: FairShareBudget,
    /// Memory budget for long messages of JSON streams, which a client can leave unread indefinitely.
    pub json_lines: FairShareBudget,
    /// Permits for requests that wait for the memory of their body.
    waiting_bodies: FairShareBudget,
    concurrency: ConcurrencyLimiter,
    rate_limiter: RateLimiter,
    /// Per-user limits and the access log, if either is configured.
    pub tracker: Option<RequestTracker>,
    /// Builds and counts overload errors, including those of downstream queues.
    pub overload: OverloadReporter,
}

impl AdmissionController {
    /// Creates the admission controller for `node`, with `memory` as its memory budget.
    ///
    /// # Errors
    /// [`StorageError`] if the access log cannot be opened.
    pub fn open(
        node: NodeId,
        limits: &Limits,
        memory: &Arc<MemoryBudget>,
        access_log: Option<&Path>,
    ) -> Result<Arc<Self>, StorageError> {
        let overload = OverloadReporter::new(node);
        let options = TrackerOptions {
            max_user_requests: limits.max_user_inflight_requests,
            max_user_bytes: limits.max_user_inflight_bytes,
            log: access_log,
        };
        let shares = FairShareBudget::new(memory);

        Ok(Arc::new(Self {
            http: RequestPermits::new(limits.max_inflight_requests),
            etcd: RequestPermits::new(limits.max_inflight_requests),
            streams: RequestPermits::new(limits.max_streams),
            backlogged_streams: FairShareBudget::with_reserve(
                limits.max_streams.div_ceil(BACKLOGGED_STREAM_DIVISOR),
            ),
            waiting: FairShareBudget::with_reserve(limits.max_inflight_requests),
            memory: shares.clone(),
            // Fit at least one message together with its compressed form, and the input that is read ahead.
            streamed: FairShareBudget::with_reserve(
                (memory.max() / STREAMED_BUDGET_DIVISOR).max(4 * MAX_STREAMED_BYTES),
            ),
            json_lines: FairShareBudget::with_reserve(memory.max() / STREAMED_BUDGET_DIVISOR),
            waiting_bodies: FairShareBudget::with_reserve(MAX_WAITING_BODIES),
            concurrency: ConcurrencyLimiter::new(limits.max_inflight_requests),
            rate_limiter: RateLimiter::new(&limits.rates, Instant::now()),
            tracker: RequestTracker::open(&options, &shares, &overload)?,
            overload,
        }))
    }

    /// Returns the permits for requests in flight on `api`.
    pub fn requests(&self, api: Api) -> &RequestPermits {
        match api {
            Api::Http => &self.http,
            Api::Etcd => &self.etcd,
        }
    }

    /// Admits a request from `caller` of which only the headers are known, and returns its permit.
    ///
    /// # Errors
    /// [`Error::Overloaded`] if no permit is available.
    pub fn admit_headers(
        &self,
        api: Api,
        caller: FlowKey,
        method: &str,
        path: &str,
    ) -> Result<Reservation, Error> {
        let permit = self.requests(api).try_acquire(caller, method, path);
        permit.ok_or_else(|| self.overload.reject(LimitKind::InflightRequests))
    }

    /// Like [`Self::admit_headers`], for the streaming RPC `path`.
    ///
    /// # Errors
    /// [`Error::Overloaded`] if no permit is available.
    pub fn admit_stream(&self, caller: FlowKey, path: &str) -> Result<Reservation, Error> {
        self.streams.try_acquire(caller, "POST", path).ok_or_else(|| self.overload.reject(LimitKind::Streams))
    }

    /// Returns the memory budget shared by all callers.
    pub fn memory(&self) -> &Arc<MemoryBudget> {
        self.memory.total()
    }

    /// Returns the budget that `caller`'s requests and responses count against.
    pub fn memory_of(&self, caller: FlowKey) -> Arc<MemoryBudget> {
        self.memory.share_of(caller)
    }

    /// Reserves `bytes` for a request body of `caller` that has not been read yet. If they do not fit, waits
    /// for up to `timeout`, so that the client slows down.
    ///
    /// # Errors
    /// [`Error::Overloaded`] if they still do not fit, or too many bodies are waiting.
    pub async fn reserve_body(
        &self,
        caller: FlowKey,
        bytes: usize,
        timeout: Duration,
    ) -> Result<Reservation, Error> {
        let budget = self.memory_of(caller);
        let mut reserved = budget.try_acquire_for_body(bytes);
        if reserved.is_none()
            && bytes <= budget.capacity()
            && let Some(_permit) = self.waiting_bodies.try_reserve(caller, 1)
        {
            reserved = Box::pin(tokio::time::timeout(timeout, budget.acquire_for_body(bytes))).await.ok();
        }
        let reserved = reserved.or_else(|| self.memory.try_reserve(caller, bytes));
        reserved.ok_or_else(|| self.overload.reject(LimitKind::InflightBytes))
    }

    /// Acquires a concurrency permit, to be held while the request executes.
    ///
    /// # Errors
    /// [`Error::Overloaded`] if no permit is available, or the caller exceeds its fair share or a rate limit.
    pub(crate) fn admit(
        &self,
        class: RequestClass,
        requester: Requester<'_>,
    ) -> Result<ConcurrencyPermit<'_>, Error> {
        if requester.is_exempt {
            return Ok(self.concurrency.force_acquire(class).0);
        }

        // If a rate limit rejects the request, the permit is dropped, and so released.
        let permit = self.acquire_permit(class, requester)?;
        if self.rate_limiter.is_enabled() {
            let acquired = self.rate_limiter.try_acquire(class, requester, Instant::now());
            acquired.map_err(|limited| self.rate_error(class, requester, &limited))?;
        }
        Ok(permit)
    }

    /// Acquires a concurrency permit within the fair share of `requester`, or counts the rejection.
    fn acquire_permit(
        &self,
        class: RequestClass,
        requester: Requester<'_>,
    ) -> Result<ConcurrencyPermit<'_>, Error> {
        let node = self.overload.node;
        match self.concurrency.try_acquire(class, requester.flow_key) {
            Ok(permit) => Ok(permit),
            Err(AcquireError::Exhausted) => {
                self.overload.record(LimitKind::Concurrency, Some(class));
                Err(Error::overloaded(node, LimitKind::Concurrency))
            }
            Err(AcquireError::OverFairShare(held)) => {
                let reason = format!(
                    "{requester} exceeds its fair share on node {node}, with {held} requests of class \"{}\" in flight",
                    class.name()
                );
                Err(self.overload.reject_with(LimitKind::FairShare, Some(class), reason, RETRY_AFTER))
            }
        }
    }

    /// Counts a write against the limits on written bytes. Calls `bytes` only if there is one for `requester`.
    ///
    /// # Errors
    /// [`Error::Overloaded`] if the caller has exceeded one.
    pub(crate) fn admit_bytes(
        &self,
        requester: Requester<'_>,
        bytes: impl FnOnce() -> usize,
    ) -> Result<(), Error> {
        if !self.rate_limiter.is_enabled() {
            return Ok(());
        }
        let written = self.rate_limiter.try_write(requester, bytes, Instant::now());
        written.map_err(|limited| self.rate_error(RequestClass::Writes, requester, &limited))
    }

    /// Like [`Self::admit_bytes`], for bytes that are already written.
    pub(crate) fn charge_bytes(&self, requester: Requester<'_>, bytes: impl FnOnce() -> usize) {
        self.rate_limiter.charge_bytes(requester, bytes, Instant::now());
    }

    /// Returns whether a caller other than `caller` has a request that may be waiting for apply.
    pub(crate) fn has_other_waiters(&self, caller: FlowKey) -> bool {
        let ConcurrencyLimiter { reads, writes, administration, .. } = &self.concurrency;
        [reads, writes, administration].into_iter().any(|usage| {
            let is_active = usage.callers.get(caller, Arc::default).load(Ordering::Relaxed) > 0;
            usage.active_callers.load(Ordering::Relaxed) > usize::from(is_active)
        })
    }

    /// Returns whether a limit of written bytes applies to `requester`.
    pub(crate) fn has_byte_limit(&self, requester: Requester<'_>) -> bool {
        self.rate_limiter.byte_buckets(requester).next().is_some()
    }

    fn rate_error(&self, class: RequestClass, requester: Requester<'_>, limited: &RateLimited<'_>) -> Error {
        let RateLimited { limit, wait } = limited;
        let node = self.overload.node;
        let reason = format!("{requester} exceeds its rate limit on node {node} ({limit})");
        self.overload.reject_with(LimitKind::Rate, Some(class), reason, *wait)
    }

    /// Like [`Self::admit`], for a write whose client waits for `timeout`. If `frees_space`,
    /// it falls back to the administration class, so that a full cluster can be repaired under overload.
    ///
    /// # Errors
    /// [`Error::Overloaded`], also if the write would miss its deadline. It would only time out with an unknown
    /// outcome, and delay the others.
    pub(crate) fn admit_write(
        &self,
        class: RequestClass,
        requester: Requester<'_>,
        load: WriteLoad,
        timeout: Duration,
        frees_space: impl FnOnce() -> bool,
    ) -> Result<ConcurrencyPermit<'_>, Error> {
        if class != RequestClass::Writes || requester.is_exempt {
            return self.admit(class, requester);
        }

        let admitted =
            self.check_deadline(requester, load, timeout).and_then(|()| self.admit(class, requester));

        // The administration class has reserved permits, which other writes cannot use up.
        if admitted.is_err() && frees_space() {
            return self.admit(RequestClass::Administration, requester);
        }
        admitted
    }

    /// Rejects a write that is expected to take longer than `timeout` under `load`.
    fn check_deadline(
        &self,
        requester: Requester<'_>,
        load: WriteLoad,
        timeout: Duration,
    ) -> Result<(), Error> {
        // The estimate is for the end of the queue, which a modest caller overtakes.
        if let Some(expected) = load.expected
            && expected > timeout
            && !self.concurrency.writes.is_modest(requester.flow_key, load.pending)
        {
            return Err(self.deadline_error(expected, timeout));
        }
        Ok(())
    }

    fn deadline_error(&self, expected: Duration, timeout: Duration) -> Error {
        let reason = format!(
            "estimated write latency on node {} is {:.1} s, which exceeds the {:.1} s deadline",
            self.overload.node,
            expected.as_secs_f64(),
            timeout.as_secs_f64()
        );
        let retry_after = expected.saturating_sub(timeout).clamp(RETRY_AFTER, MAX_RETRY_AFTER);
        self.overload.reject_with(LimitKind::Deadline, Some(RequestClass::Writes), reason, retry_after)
    }

    /// Adds the metrics for bytes in flight, requests in flight and rejections to `out`.
    pub(crate) fn collect_metrics(&self, out: &mut MetricSet) {
        let inflight = "Request and response bytes counted against max_inflight_bytes";
        out.gauge("inflight_bytes", inflight, self.memory().reserved());
        let taken = RequestClass::ALL.map(|class| {
            let label = vec![("class", class.name().to_owned())];
            (label, self.concurrency.in_use(class))
        });
        out.gauges("requests_in_flight", "Requests currently executing, by class", taken);
        self.overload.collect_metrics(out);
        if let Some(tracker) = &self.tracker {
            tracker.collect_metrics(out);
        }
    }
}

/// Why a request was denied a permit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AcquireError {
    /// All permits are in use.
    Exhausted,
    /// The caller already holds this many, which exhausts its fair share.
    OverFairShare(usize),
}

/// Tracks the concurrency permits in use, per class and per caller.
///
/// Each class has some reserved permits, and all classes share the rest. Within a class, a caller that holds many
/// permits gets no more while few are free (`memory_budget/fair_share.rs`).
struct ConcurrencyLimiter {
    reads: ClassUsage,
    ranges: ClassUsage,
    writes: ClassUsage,
    watches: ClassUsage,
    administration: ClassUsage,
    /// Number of permits reserved for each class.
    reserved: usize,
    /// Number of permits shared by all classes, and how many of those are in use.
    shared: usize,
    shared_in_use: AtomicUsize,
}

#[derive(Default)]
struct ClassUsage {
    in_use: AtomicUsize,
    callers: PerFlow<AtomicUsize>,
    /// Number of callers that hold a permit.
    active_callers: AtomicUsize,
}

impl ClassUsage {
    /// Returns whether `caller`, with one more request, has less than an eighth of an equal share of `total` requests.
    fn is_modest(&self, caller: FlowKey, total: usize) -> bool {
        let held = self.callers.get(caller, Arc::default).load(Ordering::Relaxed);
        8 * (held + 1) < total / self.active_callers.load(Ordering::Relaxed).max(1)
    }
}

/// A request's concurrency permit, released on drop.
pub(crate) struct ConcurrencyPermit<'a> {
    limiter: &'a ConcurrencyLimiter,
    usage: &'a ClassUsage,
    caller: Option<Arc<AtomicUsize>>,
}

impl Drop for ConcurrencyPermit<'_> {
    fn drop(&mut self) {
        if self.caller.as_ref().is_some_and(|caller| caller.fetch_sub(1, Ordering::Relaxed) == 1) {
            self.usage.active_callers.fetch_sub(1, Ordering::Relaxed);
        }
        // Every permit above the class's reservation also counts as a shared one, on acquire and on release.
        if self.usage.in_use.fetch_sub(1, Ordering::Relaxed) > self.limiter.reserved {
            self.limiter.shared_in_use.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

impl ConcurrencyLimiter {
    /// Creates a limiter with `max` permits across all classes.
    fn new(max: usize) -> Self {
        let all = max.max(MIN_PERMITS);
        let reserved = all / RESERVED_DIVISOR;
        Self {
            reads: ClassUsage::default(),
            ranges: ClassUsage::default(),
            writes: ClassUsage::default(),
            watches: ClassUsage::default(),
            administration: ClassUsage::default(),
            reserved,
            shared: all - reserved * RequestClass::ALL.len(),
            shared_in_use: AtomicUsize::new(0),
        }
    }

    fn usage(&self, class: RequestClass) -> &ClassUsage {
        match class {
            RequestClass::Reads => &self.reads,
            RequestClass::Ranges => &self.ranges,
            RequestClass::Writes => &self.writes,
            RequestClass::Watches => &self.watches,
            RequestClass::Administration => &self.administration,
        }
    }

    /// Returns the number of permits that `class` holds.
    fn in_use(&self, class: RequestClass) -> usize {
        self.usage(class).in_use.load(Ordering::Relaxed)
    }

    /// Acquires a permit even if none is free. Also returns how many were free beforehand.
    fn force_acquire(&self, class: RequestClass) -> (ConcurrencyPermit<'_>, usize) {
        let usage = self.usage(class);
        let in_use = usage.in_use.fetch_add(1, Ordering::Relaxed);
        let shared_in_use = if in_use < self.reserved {
            self.shared_in_use.load(Ordering::Relaxed)
        } else {
            self.shared_in_use.fetch_add(1, Ordering::Relaxed)
        };
        // A release may be counted before a concurrent acquire, making the count briefly negative.
        let shared_in_use = usize::try_from(shared_in_use.cast_signed()).unwrap_or(0);
        let free = self.reserved.saturating_sub(in_use) + self.shared.saturating_sub(shared_in_use);
        (ConcurrencyPermit { limiter: self, usage, caller: None }, free)
    }

    /// Acquires a permit for a request from `caller`.
    ///
    /// # Errors
    /// [`AcquireError::Exhausted`] if no permit is free, [`AcquireError::OverFairShare`] if the caller must
    /// leave the free ones to others.
    fn try_acquire(
        &self,
        class: RequestClass,
        caller: FlowKey,
    ) -> Result<ConcurrencyPermit<'_>, AcquireError> {
        // On rejection the permit is dropped, which undoes the accounting.
        let (mut permit, free) = self.force_acquire(class);
        if free == 0 {
            return Err(AcquireError::Exhausted);
        }

        let caller_permits = permit.caller.insert(permit.usage.callers.get(caller, Arc::default));
        let held = caller_permits.fetch_add(1, Ordering::Relaxed);
        if held == 0 {
            permit.usage.active_callers.fetch_add(1, Ordering::Relaxed);
        }

        if caller != FlowKey::default() && !may_hold_more(held, free) {
            return Err(AcquireError::OverFairShare(held));
        }
        Ok(permit)
    }
}

#[cfg(test)]
mod tests;
