//! The transport between workload clients and nodes. Requests and their recording do not depend on it.
//!
//! The torture test talks to real processes over the network, and the simulation calls its nodes' services
//! directly. Both share the workloads and the checkers.

use std::time::Duration;

use kvorum_harness::rng::SeededRng;

use super::Endpoint;
use crate::history::{ClientApi, ClientRequest, Outcome, WatchLogEntry};
use crate::record::Clock;

/// A watch on one node, which is not resumed.
#[derive(Debug, Clone, Copy)]
pub struct BriefWatch<'a> {
    /// The watched prefix.
    pub prefix: &'a str,
    /// The start revision; 0 means future events only.
    pub from_revision: i64,
    /// How long it lasts at most.
    pub time: Duration,
    /// The clock for its timestamps.
    pub clock: Clock,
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

    /// Acquires the lock `name` from etcd's lock service and returns the ownership key. Returns `None` unless
    /// the lock was definitely acquired, or if the service is unavailable on this transport.
    async fn acquire(&mut self, endpoint: &Endpoint, name: &str, lease: i64) -> Option<String>;

    /// Runs a watch, and returns what it has received.
    async fn watch(
        &mut self,
        endpoint: &Endpoint,
        watch: BriefWatch<'_>,
        rng: &mut SeededRng,
    ) -> Vec<WatchLogEntry>;

    /// Releases the lock owned by `key`, ignoring the outcome.
    async fn release(&mut self, endpoint: &Endpoint, key: &str);
}
