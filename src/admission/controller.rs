//! The admission controller, which every client request passes through on either API.
//!
//! Admission has two stages, because little is known about a request at first:
//!
//! 1. [`AdmissionController::admit_headers`], before the body is read, applies the API's limit on requests in
//!    flight. From then on the request's bytes count against its caller's [`AdmissionController::memory_of`].
//! 2. `AdmissionController::acquire`, once the user and the request are known, applies the concurrency limit,
//!    with reserved permits per request class and a fair share per caller (`concurrency`), and the configured
//!    rate limits (`rate_limit`). A write that would complete after its deadline is rejected
//!    (`deadline_error`).
//!
//! A request waits only for memory, and only while it holds none: a large body before it is read
//! ([`AdmissionController::reserve_body`]), and a read before it runs (`service/caller/memory.rs`). No check takes a
//! global lock. Every rejection names its [`LimitKind`].
//!
//! Some capacity is always left for requests that other clients depend on: lease renewals have their own
//! queue, health checks and metrics need no permit, and `EXEMPT_ROUTES` may use spare permits. Peer RPCs
//! bypass admission entirely (`service/peers.rs`). A stream that has started responding can no longer be
//! rejected (`Caller::for_stream`).

use std::fmt;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

pub(crate) use super::concurrency::ConcurrencyPermit;
use super::concurrency::{AcquireError, ConcurrencyLimiter};
pub(crate) use super::fair_queue::{FairQueue, FairQueuePermit};
use super::overload::OverloadReporter;
use super::rate_limit::{RateLimited, RateLimiter};
use super::request_tracker::{RequestTracker, TrackerOptions};
use super::semaphore::{Permit, TrySemaphore};
use crate::NodeId;
use crate::auth::Principal;
use crate::config::{Limits, RequestClass};
use crate::error::{Error, RETRY_AFTER, StorageError};
use crate::memory_budget::{FairShareBudget, FlowKey, MemoryBudget, Reservation};
use crate::metrics::MetricSet;
use crate::overload_limit::LimitKind;

/// Upper bound on the retry delay suggested to a rejected client, since the load may have changed by then.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(60);

/// Number of exempt requests that each API admits above its limit.
const SPARE_REQUESTS: usize = 64;

/// Requests admitted above the limit, because they renew or release leases and locks, free disk space, or
/// repair the cluster. Each is matched by path prefix and suffix. Every `DELETE` is exempt too.
pub(crate) const EXEMPT_ROUTES: [(&str, &str); 19] = [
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

/// A request body above this size waits for memory if there is none.
pub const LARGE_BODY_BYTES: usize = 32 << 10;

/// Maximum number of bodies that wait. Each may fill its HTTP/2 stream's flow-control window, and together they must
/// leave some of a connection's window for the requests that they wait for.
pub const MAX_WAITING_BODIES: usize = 96;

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
}

impl fmt::Display for Requester<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.principal, self.from) {
            (Principal::User { name, at: _ }, _) => write!(f, "user {name:?}"),
            (Principal::Operator | Principal::Anonymous, Some(from)) => write!(f, "client {from}"),
            (Principal::Operator | Principal::Anonymous, None) => f.write_str("this caller"),
        }
    }
}

/// A node's admission controller.
pub struct AdmissionController {
    http: Arc<TrySemaphore>,
    etcd: Arc<TrySemaphore>,
    /// Permits for requests that block on other clients, and do not count as in flight meanwhile.
    pub waiting: Arc<TrySemaphore>,
    memory: FairShareBudget,
    /// Memory budget for streamed request messages. A client can leave one incomplete indefinitely, so they
    /// must not count against the main budget.
    pub streamed: Arc<MemoryBudget>,
    /// Memory budget for long messages of JSON streams, which a client can leave unread indefinitely.
    pub json_lines: Arc<MemoryBudget>,
    /// Permits for requests that wait for the memory of their body.
    waiting_bodies: Arc<TrySemaphore>,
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
        let [http, etcd, waiting] = [limits.max_inflight_requests; 3].map(TrySemaphore::new);
        Ok(Arc::new(Self {
            http,
            etcd,
            waiting,
            memory: FairShareBudget::new(memory),
            // Fit at least one message together with its compressed form.
            streamed: MemoryBudget::new((memory.max() / STREAMED_BUDGET_DIVISOR).max(2 * MAX_STREAMED_BYTES)),
            json_lines: MemoryBudget::new(memory.max() / STREAMED_BUDGET_DIVISOR),
            waiting_bodies: TrySemaphore::new(MAX_WAITING_BODIES),
            concurrency: ConcurrencyLimiter::new(limits.max_inflight_requests),
            rate_limiter: RateLimiter::new(&limits.rates, Instant::now()),
            tracker: RequestTracker::open(&options, memory, &overload)?,
            overload,
        }))
    }

    /// Returns the permits for requests in flight on `api`.
    pub fn requests(&self, api: Api) -> &Arc<TrySemaphore> {
        match api {
            Api::Http => &self.http,
            Api::Etcd => &self.etcd,
        }
    }

    /// Admits a request of which only the headers are known.
    ///
    /// # Errors
    /// [`Error::Overloaded`] if no permit is available.
    pub fn admit_headers(&self, api: Api, method: &str, path: &str) -> Result<Permit, Error> {
        let requests = self.requests(api);
        let spare = || {
            let is_exempt = EXEMPT_ROUTES
                .iter()
                .any(|(prefix, suffix)| path.starts_with(prefix) && path.ends_with(suffix));
            (method == "DELETE" || is_exempt).then(|| requests.try_acquire_with_spare(SPARE_REQUESTS))?
        };
        requests.try_acquire().or_else(spare).ok_or_else(|| self.overload.reject(LimitKind::InflightRequests))
    }

    /// Returns the memory budget shared by all callers.
    pub fn memory(&self) -> &Arc<MemoryBudget> {
        self.memory.total()
    }

    /// Returns the budget that `caller`'s requests and responses count against.
    pub fn memory_of(&self, caller: FlowKey) -> &Arc<MemoryBudget> {
        self.memory.share_of(caller)
    }

    /// Reserves `bytes` in `budget` for a large request body that has not been read yet. If they do not fit, waits
    /// for up to `timeout`, so that the client slows down.
    ///
    /// # Errors
    /// [`Error::Overloaded`] if they still do not fit, or too many bodies are waiting.
    pub async fn reserve_body(
        &self,
        budget: &Arc<MemoryBudget>,
        bytes: usize,
        timeout: Duration,
    ) -> Result<Reservation, Error> {
        let at_once = || {
            Some(budget.reserve()).and_then(|mut reservation| reservation.grow(bytes).then_some(reservation))
        };
        let mut reserved = at_once();
        if reserved.is_none()
            && bytes <= budget.capacity()
            && let Some(_permit) = self.waiting_bodies.try_acquire()
        {
            reserved = tokio::time::timeout(timeout, budget.acquire_for_body(bytes)).await.ok();
        }
        reserved.or_else(at_once).ok_or_else(|| self.overload.reject(LimitKind::InflightBytes))
    }

    /// Acquires a concurrency permit, to be held while the request executes.
    ///
    /// # Errors
    /// [`Error::Overloaded`] if no permit is available, or the caller exceeds its fair share or a rate limit.
    pub(crate) fn acquire(
        &self,
        class: RequestClass,
        requester: Requester<'_>,
    ) -> Result<ConcurrencyPermit<'_>, Error> {
        let node = self.overload.node;
        let permit = self.concurrency.try_acquire(class, requester.flow_key).map_err(|reason| match reason {
            AcquireError::Exhausted => {
                self.overload.record(LimitKind::Concurrency, Some(class));
                Error::overloaded(node, LimitKind::Concurrency)
            }
            AcquireError::OverFairShare(held) => {
                let reason = format!(
                    "{requester} exceeds its fair share on node {node}, with {held} requests of class \"{}\" in flight",
                    class.name()
                );
                self.overload.reject_with(LimitKind::FairShare, Some(class), reason, RETRY_AFTER)
            }
        })?;
        if self.rate_limiter.is_enabled() {
            self.rate_limiter.try_acquire(class, requester, Instant::now()).map_err(
                |RateLimited { limit, wait }| {
                    let reason = format!("{requester} exceeds its rate limit on node {node} ({limit})");
                    self.overload.reject_with(LimitKind::Rate, Some(class), reason, wait)
                },
            )?;
        }
        Ok(permit)
    }

    /// Acquires a permit regardless of the limit, for a request that continues earlier work and must not be
    /// interrupted.
    pub(crate) fn acquire_exempt(&self, class: RequestClass) -> ConcurrencyPermit<'_> {
        self.concurrency.force_acquire(class).0
    }

    /// Returns the rejection for a write whose `expected` latency exceeds the caller's `timeout`.
    pub(crate) fn deadline_error(&self, expected: Duration, timeout: Duration) -> Error {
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

#[cfg(test)]
mod tests {
    use super::*;

    fn open(limits: &Limits) -> Arc<AdmissionController> {
        AdmissionController::open(7, limits, &MemoryBudget::new(1), None).unwrap()
    }

    #[test]
    fn requests_above_limit_are_rejected_unless_exempt() {
        let admission = open(&Limits { max_inflight_requests: 2, ..Limits::default() });
        let put = || admission.admit_headers(Api::Http, "PUT", "/v1/kv/k");
        let (first, _second) = (put().unwrap(), put().unwrap());
        assert!(matches!(put(), Err(Error::Overloaded { limit: LimitKind::InflightRequests, .. })));
        admission.admit_headers(Api::Http, "GET", "/v1/leases/7").unwrap_err();
        admission
            .admit_headers(Api::Etcd, "POST", "/etcdserverpb.KV/Put")
            .expect("each API has its own permits");
        for (method, path) in [("DELETE", "/v1/kv/k"), ("POST", "/v1/leases/7/keep-alive")] {
            let spare: Vec<_> =
                std::iter::from_fn(|| admission.admit_headers(Api::Http, method, path).ok()).collect();
            assert_eq!(spare.len(), SPARE_REQUESTS);
        }
        drop(first);
        put().unwrap();
    }

    #[tokio::test]
    async fn large_bodies_wait_for_memory_up_to_a_limit() {
        use futures_util::FutureExt as _;
        let (admission, budget) = (open(&Limits::default()), MemoryBudget::new(10));
        let reserve = |timeout| Box::pin(admission.reserve_body(&budget, 10, timeout));
        let first = reserve(Duration::ZERO).await.unwrap();
        reserve(Duration::from_millis(1)).await.unwrap_err();
        let mut waiting: Vec<_> =
            (0..MAX_WAITING_BODIES).map(|_| reserve(Duration::from_secs(3_600))).collect();
        assert!(waiting.iter_mut().all(|body| tokio::task::unconstrained(body).now_or_never().is_none()));
        let rejected = reserve(Duration::from_secs(3_600)).await;
        assert!(matches!(rejected, Err(Error::Overloaded { limit: LimitKind::InflightBytes, .. })));
        drop(first);
        for body in waiting {
            body.await.unwrap();
        }
    }

    #[test]
    fn rejection_names_caller_limit_and_retry_delay() {
        let rates = vec!["user=ci,class=writes,per_second=2".parse().unwrap()];
        let admission = open(&Limits { max_inflight_requests: 256, rates, ..Limits::default() });
        let ci = Principal::User { name: "ci".to_owned(), at: 1 };
        let user = Requester { principal: &ci, from: None, flow_key: FlowKey::user("ci") };
        let from = [10, 0, 0, 1].into();
        let client = Requester {
            principal: &Principal::Anonymous,
            from: Some(from),
            flow_key: FlowKey::from_addr(from),
        };
        let message = |rejected: Result<ConcurrencyPermit<'_>, Error>| rejected.err().unwrap().to_string();

        let _two = [
            admission.acquire(RequestClass::Writes, user).unwrap(),
            admission.acquire(RequestClass::Writes, user).unwrap(),
        ];
        let rejected = message(admission.acquire(RequestClass::Writes, user));
        assert!(rejected.starts_with("user \"ci\" exceeds its rate limit on node 7"), "{rejected}");
        assert!(rejected.contains("(user=ci,class=writes,per_second=2)"), "{rejected}");
        assert!(rejected.ends_with("not executed, retry in 1 s"), "{rejected}");

        let mut held = Vec::new();
        let rejected = loop {
            match admission.acquire(RequestClass::Ranges, client) {
                Ok(permit) => held.push(permit),
                rejected @ Err(_) => break message(rejected),
            }
        };
        let expected =
            "client 10.0.0.1 exceeds its fair share on node 7, with 180 requests of class \"ranges\"";
        assert!(rejected.starts_with(expected), "{rejected}");
        assert!(admission.acquire(RequestClass::Ranges, user).is_ok());

        let late = admission.deadline_error(Duration::from_millis(12_300), Duration::from_secs(5));
        assert_eq!(
            late.to_string(),
            "estimated write latency on node 7 is 12.3 s, which exceeds the 5.0 s deadline (limit: deadline); not executed, retry in 8 s"
        );
        assert_eq!(late.code(), "overloaded");
        let mut metrics = MetricSet::default();
        admission.collect_metrics(&mut metrics);
        let text = metrics.encode(crate::metrics::ExpositionFormat::Classic);
        for labels in
            [r#""writes",reason="deadline""#, r#""writes",reason="rate""#, r#""ranges",reason="fair_share""#]
        {
            assert!(
                text.contains(&format!("kvorum_requests_rejected_total{{class={labels}}} 1\n")),
                "{text}"
            );
        }
    }
}
