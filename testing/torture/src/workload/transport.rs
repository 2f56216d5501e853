//! The transport between workload clients and nodes. Requests and their recording do not depend on it.
//!
//! The torture test talks to real processes over the network, and the simulation calls its nodes' services
//! directly. Both share the workloads and the checkers.

use std::time::Duration;

use kvorum_harness::rng::SeededRng;

use super::Endpoint;
use crate::history::{ClientApi, ClientRequest, Outcome};

/// The outcome of a keep-alive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Renewal {
    /// The lease was renewed with this TTL.
    Renewed(Duration),
    /// The lease does not exist.
    NotFound,
    /// The outcome is unknown.
    Unknown,
}

/// A granted lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GrantedLease {
    /// The lease ID.
    pub id: i64,
    /// The granted TTL.
    pub ttl: Duration,
}

/// One client's transport to all nodes. Each request takes effect at most once and returns within a bounded
/// time.
#[expect(
    async_fn_in_trait,
    reason = "the simulation's futures are not `Send`, so callers must not require it"
)]
pub trait ClientTransport {
    /// Picks the API for a request at random.
    fn choose_api(&mut self, request: &ClientRequest, rng: &mut SeededRng) -> ClientApi;

    /// Sends a request and returns its outcome. Returns [`Outcome::Failed`] only if it was not executed and
    /// never will be.
    async fn call(
        &mut self,
        api: ClientApi,
        endpoint: &Endpoint,
        request: &ClientRequest,
        rng: &mut SeededRng,
    ) -> Outcome;

    /// Requests a lease of `ttl` seconds. Returns `None` unless the grant was acknowledged.
    async fn grant(&mut self, endpoint: &Endpoint, ttl: i64, rng: &mut SeededRng) -> Option<GrantedLease>;

    /// Renews a lease.
    async fn keep_alive(&mut self, endpoint: &Endpoint, id: i64, rng: &mut SeededRng) -> Renewal;

    /// Revokes a lease. If the request is lost, the lease expires anyway.
    async fn revoke(&mut self, endpoint: &Endpoint, id: i64, rng: &mut SeededRng);

    /// Acquires the lock `name` from etcd's lock service and returns the ownership key. Returns `None` unless
    /// the lock was definitely acquired, or if the service is unavailable on this transport.
    async fn acquire(&mut self, endpoint: &Endpoint, name: &str, lease: i64) -> Option<String>;

    /// Watches `prefix` from the current revision for at most `time`, passing each value to `on_value`.
    async fn watch(
        &mut self,
        endpoint: &Endpoint,
        prefix: &str,
        time: Duration,
        rng: &mut SeededRng,
        on_value: &mut (dyn FnMut(String) + Send),
    );

    /// Releases the lock owned by `key`, ignoring the outcome.
    async fn release(&mut self, endpoint: &Endpoint, key: &str);
}
