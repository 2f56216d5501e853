//! Batches lease keep-alives into Raft commands.
//!
//! An idle node proposes a keep-alive immediately. Keep-alives that arrive during a proposal, or shortly
//! after it started, are batched into the next one. A hundred thousand leases therefore cost a few commands
//! per second, and need no task per lease.

use std::future::Future;
use std::time::Duration;

use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use crate::admission::overload::OverloadReporter;
use crate::error::Error;
use crate::overload_limit::LimitKind;
use crate::tasks::Handle;

/// Maximum number of queued keep-alives. Further ones are rejected.
const QUEUE_CAPACITY: usize = 16_384;
/// Maximum number of leases per command, so that applying it does not delay other writes.
const MAX_BATCH: usize = 1_024;
/// Batching intervals. Clients with very many leases renew them concurrently and gain nothing from low
/// latency, whereas a client that renews sequentially waits for every response.
const BATCH_INTERVALS: BatchIntervals =
    BatchIntervals { small_batch: Duration::from_millis(20), large_batch: Duration::from_millis(100) };
/// Batch size from which the longer interval applies.
const LARGE_BATCH: usize = 64;

/// Minimum time from one proposal to the next, unless the next batch is full.
#[derive(Debug, Clone, Copy)]
struct BatchIntervals {
    small_batch: Duration,
    /// The interval after a large batch.
    large_batch: Duration,
}

impl BatchIntervals {
    fn after(self, leases: usize) -> Duration {
        if leases < LARGE_BATCH { self.small_batch } else { self.large_batch }
    }
}

/// The result of a keep-alive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeaseRenewed {
    /// The store's revision.
    pub revision: i64,
    /// The renewed TTL in seconds, or 0 if the lease does not exist.
    pub ttl: i64,
}

/// Executes a batch of renewals.
pub(super) trait Renew: Send + 'static {
    /// Renews all of `ids`. Some of the leases may no longer exist.
    fn renew(&self, ids: Vec<i64>) -> impl Future<Output = Result<Renewed, Error>> + Send;
}

/// The result of a batch of renewals.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Renewed {
    /// The store's revision.
    pub(super) revision: i64,
    /// Each lease's TTL in seconds, in request order; 0 if the lease does not exist.
    pub(super) ttls: Vec<i64>,
}

struct Job {
    id: i64,
    reply: oneshot::Sender<Result<LeaseRenewed, Error>>,
}

/// The sending half of the keep-alive queue.
#[derive(Debug, Clone)]
pub(crate) struct Renewals {
    overload: OverloadReporter,
    jobs: mpsc::Sender<Job>,
}

/// The receiving half of the queue, until it is [started](Self::start).
pub(super) struct RenewalQueue {
    jobs: mpsc::Receiver<Job>,
}

impl Renewals {
    /// Creates both halves of the queue.
    pub(super) fn new(overload: OverloadReporter) -> (Self, RenewalQueue) {
        let (sender, receiver) = mpsc::channel(QUEUE_CAPACITY);
        (Self { overload, jobs: sender }, RenewalQueue { jobs: receiver })
    }

    /// Renews the leases `ids`, batched with other renewals. Returns the results in the same order.
    ///
    /// Waits for queue capacity, so a client with many leases gets backpressure instead of errors.
    pub(crate) async fn renew_all(&self, ids: &[i64]) -> Vec<Result<LeaseRenewed, Error>> {
        let mut replies = Vec::with_capacity(ids.len());
        for ids in ids.chunks(MAX_BATCH) {
            let Ok(permits) = self.jobs.reserve_many(ids.len()).await else { break };
            for (permit, id) in permits.zip(ids) {
                let (reply, renewed) = oneshot::channel();
                permit.send(Job { id: *id, reply });
                replies.push(renewed);
            }
        }
        let mut renewed = Vec::with_capacity(ids.len());
        for reply in replies {
            renewed.push(reply.await.unwrap_or_else(|_| Err(self.shutdown_error())));
        }
        renewed.resize_with(ids.len(), || Err(self.shutdown_error()));
        renewed
    }

    /// Renews the lease `id`, batched with other renewals.
    pub(crate) async fn renew(&self, id: i64) -> Result<LeaseRenewed, Error> {
        let (reply, renewed) = oneshot::channel();
        self.jobs.try_send(Job { id, reply }).map_err(|error| match error {
            TrySendError::Full(_) => self.overload.reject(LimitKind::LeaseKeepalives),
            TrySendError::Closed(_) => self.shutdown_error(),
        })?;
        renewed.await.unwrap_or_else(|_| Err(self.shutdown_error()))
    }

    fn shutdown_error(&self) -> Error {
        Error::Unknown { reason: format!("node {} is stopping", self.overload.node) }
    }
}

impl RenewalQueue {
    /// Processes the queue on `runtime` until all senders are dropped.
    pub(super) fn start(self, renew: impl Renew + Sync, runtime: &Handle) {
        runtime.spawn(serve(self.jobs, renew, BATCH_INTERVALS));
    }
}

async fn serve(mut queue: mpsc::Receiver<Job>, renew: impl Renew + Sync, intervals: BatchIntervals) {
    let mut jobs = Vec::new();
    let mut earliest = Instant::now();
    while queue.recv_many(&mut jobs, MAX_BATCH).await > 0 {
        if jobs.len() < MAX_BATCH && Instant::now() < earliest {
            tokio::time::sleep_until(earliest).await;
            while jobs.len() < MAX_BATCH
                && let Ok(job) = queue.try_recv()
            {
                jobs.push(job);
            }
        }
        earliest = Instant::now() + intervals.after(jobs.len());
        let renewed = renew.renew(jobs.iter().map(|job| job.id).collect()).await;
        match renewed {
            Ok(Renewed { revision, ttls }) => {
                for (job, ttl) in jobs.drain(..).zip(ttls) {
                    let _ = job.reply.send(Ok(LeaseRenewed { revision, ttl }));
                }
            }
            Err(error) => {
                for job in jobs.drain(..) {
                    let _ = job.reply.send(Err(error.clone()));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parking_lot::Mutex;
    use tokio::sync::Semaphore;

    use super::*;

    /// Renews even ids. Each call waits for a permit from `gate`.
    #[derive(Clone)]
    struct Fake {
        batches: Arc<Mutex<Vec<Vec<i64>>>>,
        gate: Arc<Semaphore>,
        failure: Option<Error>,
    }

    impl Fake {
        fn new(permits: usize) -> Self {
            Self { batches: Arc::default(), gate: Arc::new(Semaphore::new(permits)), failure: None }
        }

        fn start(&self, interval: Duration) -> Renewals {
            let (renewals, queue) = Renewals::new(OverloadReporter::new(1));
            tokio::spawn(serve(
                queue.jobs,
                self.clone(),
                BatchIntervals { small_batch: interval, large_batch: interval },
            ));
            renewals
        }

        fn sizes(&self) -> Vec<usize> {
            self.batches.lock().iter().map(Vec::len).collect()
        }
    }

    impl Renew for Fake {
        async fn renew(&self, ids: Vec<i64>) -> Result<Renewed, Error> {
            self.batches.lock().push(ids.clone());
            self.gate.acquire().await.unwrap().forget();
            if let Some(error) = &self.failure {
                return Err(error.clone());
            }
            Ok(Renewed {
                revision: 7,
                ttls: ids.iter().map(|id| if id % 2 == 0 { *id } else { 0 }).collect(),
            })
        }
    }

    /// Runs `test` on a single thread, where a task runs until it yields.
    fn run(test: impl Future<Output = ()>) {
        tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap().block_on(test);
    }

    async fn many(renewals: Renewals, ids: std::ops::Range<i64>) -> Vec<Result<LeaseRenewed, Error>> {
        futures_util::future::join_all(ids.map(|id| renewals.renew(id))).await
    }

    /// Lets all other tasks run until they block.
    async fn settle() {
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
    }

    const NO_INTERVAL: Duration = Duration::ZERO;
    const LONG_INTERVAL: Duration = Duration::from_millis(300);

    #[test]
    fn idle_node_renews_immediately_then_waits_for_interval() {
        run(async {
            let fake = Fake::new(9);
            let renewals = fake.start(LONG_INTERVAL);
            let started = Instant::now();
            assert_eq!(renewals.renew(4).await.unwrap(), LeaseRenewed { revision: 7, ttl: 4 });
            assert!(started.elapsed() < LONG_INTERVAL);
            assert_eq!(renewals.renew(3).await.unwrap().ttl, 0);
            assert!(started.elapsed() >= LONG_INTERVAL);
            tokio::time::sleep(LONG_INTERVAL).await;
            let started = Instant::now();
            renewals.renew(4).await.unwrap();
            assert!(started.elapsed() < LONG_INTERVAL);
        });
    }

    #[test]
    fn renewals_during_proposal_are_batched_with_individual_results() {
        run(async {
            let fake = Fake::new(0);
            let renewals = fake.start(NO_INTERVAL);
            let first = tokio::spawn(many(renewals.clone(), 2..3));
            settle().await;
            let rest = tokio::spawn(many(renewals.clone(), 10..110));
            settle().await;
            assert_eq!(fake.sizes(), [1]);
            fake.gate.add_permits(9);
            assert_eq!(first.await.unwrap()[0].as_ref().unwrap().ttl, 2);
            for (id, renewed) in (10..110).zip(rest.await.unwrap()) {
                assert_eq!(renewed.unwrap().ttl, if id % 2 == 0 { id } else { 0 });
            }
            assert_eq!(fake.sizes(), [1, 100]);
        });
    }

    #[test]
    fn renewals_within_interval_are_batched() {
        run(async {
            let fake = Fake::new(99);
            let renewals = fake.start(LONG_INTERVAL);
            renewals.renew(0).await.unwrap();
            let staggered = (0..10).map(|at| {
                let renewals = renewals.clone();
                async move {
                    tokio::time::sleep(Duration::from_millis(at)).await;
                    renewals.renew(2).await.unwrap();
                }
            });
            futures_util::future::join_all(staggered).await;
            assert_eq!(fake.sizes(), [1, 10]);
        });
    }

    #[test]
    fn large_batch_uses_longer_interval() {
        run(async {
            let fake = Fake::new(99);
            let (renewals, queue) = Renewals::new(OverloadReporter::new(1));
            tokio::spawn(serve(
                queue.jobs,
                fake.clone(),
                BatchIntervals { small_batch: Duration::ZERO, large_batch: LONG_INTERVAL },
            ));
            many(renewals.clone(), 0..LARGE_BATCH as i64).await;
            let started = Instant::now();
            renewals.renew(2).await.unwrap();
            assert!(started.elapsed() >= LONG_INTERVAL / 2);
            let before = fake.sizes().len();
            for _ in 0..3 {
                renewals.renew(2).await.unwrap();
            }
            assert_eq!(fake.sizes().len(), before + 3);
        });
    }

    #[test]
    fn full_batch_does_not_wait_and_full_queue_rejects() {
        run(async {
            let fake = Fake::new(0);
            // Long enough that even a loaded machine executes the commands in less time.
            let interval = Duration::from_secs(2);
            let renewals = fake.start(interval);
            let flood = tokio::spawn(many(renewals, 0..40_000));
            settle().await;
            fake.gate.add_permits(99);
            let started = Instant::now();
            let replies = flood.await.unwrap();
            let rejected = replies
                .iter()
                .filter(|reply| {
                    matches!(reply, Err(Error::Overloaded { limit: LimitKind::LeaseKeepalives, .. }))
                })
                .count();
            let renewed = replies.iter().filter(|reply| reply.is_ok()).count();
            assert_eq!(renewed + rejected, 40_000);
            assert!(
                (QUEUE_CAPACITY..=QUEUE_CAPACITY + MAX_BATCH).contains(&renewed),
                "{renewed} were renewed"
            );
            assert!(fake.sizes().iter().all(|size| *size <= MAX_BATCH));
            // At least 16 batches complete within a few intervals.
            assert!(fake.sizes().len() >= 16 && started.elapsed() < 8 * interval);
        });
    }

    #[test]
    fn failure_reaches_all_waiters_and_queue_keeps_running() {
        run(async {
            let fake = Fake { failure: Some(Error::Unknown { reason: "x".to_owned() }), ..Fake::new(9) };
            let renewals = fake.start(NO_INTERVAL);
            for reply in many(renewals.clone(), 0..3).await {
                assert!(matches!(reply, Err(Error::Unknown { .. })));
            }
            assert!(renewals.renew(1).await.is_err());
            assert_eq!(fake.sizes().iter().sum::<usize>(), 4);
        });
    }
}
