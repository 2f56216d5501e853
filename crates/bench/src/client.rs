//! Closed-loop clients: send a request, wait for the response, repeat.
//!
//! A driver runs one client, or several round-robin if the protocol allows only one request at a time per
//! connection. Their order is fixed, so the driver tracks only when each began waiting. Latency is measured
//! from when a client is ready to send. [`Requester`] implements the protocol; this module decides, for every
//! protocol, which operations to send, which to measure, and how to back off after a failure.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::{Instant, sleep_until};

use crate::run::Shared;
use crate::stats::{Gap, Stats};
use crate::workload::Operation;

/// Initial backoff after a failure. It doubles up to `MAX_BACKOFF`.
const INITIAL_BACKOFF: Duration = Duration::from_millis(5);
const MAX_BACKOFF: Duration = Duration::from_millis(80);
/// A connection that is idle for this long is reopened, because the server may have closed it.
const MAX_IDLE: Duration = Duration::from_secs(1);
/// How often a client that is backing off checks whether the run is over.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The outcome of an operation. Failures carry a short `kind` to count them by, and a `detail` that the
/// report shows as an example.
#[derive(Debug)]
pub(crate) enum OpOutcome {
    Succeeded { absent: bool },
    Rejected { kind: String, detail: String, retry_after: Option<Duration> },
    Wrong { detail: String },
    Failed { kind: String, detail: String },
}

/// A protocol-specific client that talks to one server at a time.
pub(crate) trait Requester: Send + 'static {
    /// Chooses a server and connects. If the server is down, that shows as failed operations once the run
    /// starts.
    fn prepare(&mut self) -> impl Future<Output = ()> + Send;

    /// Executes an operation within the plan's timeout.
    fn execute(
        &mut self,
        operation: Operation,
        key: u64,
        rng: &mut StdRng,
    ) -> impl Future<Output = OpOutcome> + Send;

    /// Signals that the connection will be idle for a while.
    fn on_idle(&mut self);

    /// Chooses the server for the next operation after a rejection.
    fn on_rejection(&mut self) -> impl Future<Output = ()> + Send;

    /// Chooses the server for the next operation after a transport failure.
    fn on_failure(&mut self) -> impl Future<Output = ()> + Send;

    /// Returns the `host:port` of the current server.
    fn server(&self) -> &str;
}

/// Runs one client, or several round-robin.
pub(crate) struct Driver<A> {
    shared: Arc<Shared>,
    stats: Arc<Mutex<Stats>>,
    requester: A,
    clients: usize,
    rng: StdRng,
    backoff: Duration,
}

impl<A: Requester> Driver<A> {
    /// Creates driver `number` of a run, whose `clients` share `requester`.
    pub(crate) fn new(
        shared: Arc<Shared>,
        stats: Arc<Mutex<Stats>>,
        number: usize,
        requester: A,
        clients: usize,
    ) -> Self {
        let rng = StdRng::seed_from_u64(shared.plan.args.seed.wrapping_add(number as u64).wrapping_add(1));
        Self { shared, stats, requester, clients, rng, backoff: INITIAL_BACKOFF }
    }

    /// Connects, waits until all other drivers have connected, and sends operations until the run is over.
    pub(crate) async fn drive(mut self) {
        let shared = Arc::clone(&self.shared);
        self.requester.prepare().await;
        let began = shared.begin().await;

        // Clients that share a connection take turns. A client's latency includes the wait for its turn.
        let mut waiting: VecDeque<Instant> = std::iter::repeat_n(began, self.clients).collect();
        let mut now = began;
        while let Some(since) = waiting.pop_front() {
            let Some(ticket) = shared.next(now, &mut self.rng) else { break };
            let measured = shared.is_measured(now);

            loop {
                let outcome = self.requester.execute(ticket.operation, ticket.key, &mut self.rng).await;
                now = Instant::now();
                self.record(ticket.operation, ticket.key, &outcome, measured, since, now);

                match outcome {
                    OpOutcome::Succeeded { .. } => break self.backoff = INITIAL_BACKOFF,
                    // Do not retry: the server considers the operation executed.
                    OpOutcome::Wrong { .. } => break,
                    OpOutcome::Rejected { retry_after, .. } => {
                        let wait = if let Some(requested) = retry_after
                            && !shared.plan.args.ignore_retry_after
                        {
                            requested
                        } else {
                            self.next_backoff()
                        };
                        self.wait(wait).await;
                        self.requester.on_rejection().await;
                    }
                    OpOutcome::Failed { .. } => {
                        let wait = self.next_backoff();
                        self.wait(wait).await;
                        self.requester.on_failure().await;
                    }
                }

                now = Instant::now();
                if !ticket.retry_until_success || shared.is_over(now) {
                    break;
                }
            }
            waiting.push_back(now);
        }
    }

    fn record(
        &self,
        operation: Operation,
        key: u64,
        outcome: &OpOutcome,
        measured: bool,
        since: Instant,
        now: Instant,
    ) {
        let shared = &self.shared;
        shared.live.record(matches!(outcome, OpOutcome::Succeeded { .. }));
        if !measured {
            return;
        }

        let at = shared.since_start(now);
        // Nothing here panics midway, so the counts behind a poisoned lock are consistent.
        let mut stats = self.stats.lock().unwrap_or_else(PoisonError::into_inner);
        let (kind, what) = match outcome {
            OpOutcome::Succeeded { absent } => {
                stats.absent = stats.absent.saturating_add(u64::from(*absent));
                stats.record_success(operation, at, now.saturating_duration_since(since));
                if operation.is_write() {
                    let before = shared.live.record_ack(at);
                    stats.record_gap(Gap { length: at.saturating_sub(before), began: before });
                }
                return;
            }
            OpOutcome::Wrong { detail } => {
                stats.wrong = stats.wrong.saturating_add(1);
                ("wrong response", detail)
            }
            OpOutcome::Rejected { kind, detail, .. } | OpOutcome::Failed { kind, detail } => {
                (kind.as_str(), detail)
            }
        };

        let server = self.requester.server();
        stats.record_failure(kind, &format!("{} of key {key} at {server}: {what}", operation.name()), at);
    }

    fn next_backoff(&mut self) -> Duration {
        let max_delay = self.backoff;
        self.backoff = max_delay.saturating_mul(2).min(MAX_BACKOFF);
        // Add jitter, so that a recovering server is not hit by all clients at once.
        max_delay.mul_f64(self.rng.random_range(0.5..1.0))
    }

    async fn wait(&mut self, wait: Duration) {
        if wait >= MAX_IDLE {
            self.requester.on_idle();
        }
        let until = Instant::now() + wait;
        loop {
            let now = Instant::now();
            if now >= until || self.shared.is_over(now) {
                return;
            }
            sleep_until(until.min(now + POLL_INTERVAL)).await;
        }
    }
}
