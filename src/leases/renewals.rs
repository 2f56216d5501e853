//! Batches lease keep-alives into Raft commands.
//!
//! A client may renew its leases one after another, waiting for each response, so any delay limits the number
//! of leases that it can keep alive. Keep-alives are therefore proposed as soon as the previous proposal has
//! completed. Only when many arrive concurrently do they wait for an interval, so that a hundred thousand
//! leases cost a few commands per second and need no task per lease. A lease that is close to expiry ends that
//! wait. A batch takes one command for each principal.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use kvorum_core::auth::{AuthError, Principal};
use kvorum_core::error::Error;
use kvorum_core::memory_budget::{FlowKey, PerFlow};
use kvorum_core::overload_limit::LimitKind;
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::{Instant, timeout, timeout_at};

use crate::admission::fair_queue::FairQueue;
use crate::admission::overload::OverloadReporter;
use crate::openraft_network::forward::Renewed;
use crate::tasks::{self, Handle};

/// Maximum number of queued keep-alives per caller. Further ones are rejected.
const QUEUE_CAPACITY: usize = 16_384;
/// Maximum number of leases per command, so that applying it does not delay other writes.
const MAX_BATCH: usize = 1_024;
/// Maximum number of proposals in flight.
const MAX_INFLIGHT_PROPOSALS: usize = 16;
/// Batch size from which the longer interval applies.
const LARGE_BATCH: usize = 64;
/// Keep-alives do not wait for an interval while they are this far apart on average: 400 per second.
const UNBATCHED_SPACING: Duration = Duration::from_micros(2_500);
/// How far keep-alives may run ahead of that rate.
const UNBATCHED_BURST: Duration = Duration::from_millis(100);

const BATCH_DELAYS: BatchDelays = BatchDelays {
    small_batch: Duration::from_millis(20),
    large_batch: Duration::from_millis(100),
    pipelining: Duration::from_millis(20),
};

/// The times that separate one proposal from the next.
#[derive(Debug, Clone, Copy)]
struct BatchDelays {
    /// The interval after a small batch, at a high rate.
    small_batch: Duration,
    /// The interval after a large batch.
    large_batch: Duration,
    /// How long a proposal in flight holds back the next one. It takes longer only on a long link, a slow disk
    /// or a dead connection.
    pipelining: Duration,
}

/// Decides how long keep-alives wait for a batch. It meters their rate with the generic cell rate algorithm.
struct Pacer {
    delays: BatchDelays,
    /// When the keep-alives so far would have been proposed at [`UNBATCHED_SPACING`].
    drained_at: Instant,
}

impl Pacer {
    /// Records a batch of `leases` that is proposed `now`, and returns the minimum time until the next.
    fn interval_after(&mut self, leases: usize, now: Instant) -> Duration {
        let cost = UNBATCHED_SPACING.saturating_mul(u32::try_from(leases).unwrap_or(u32::MAX));
        self.drained_at = (self.drained_at.max(now) + cost).min(now + 2 * UNBATCHED_BURST);
        if leases >= LARGE_BATCH {
            self.delays.large_batch
        } else if leases > 1 && self.drained_at > now + UNBATCHED_BURST {
            self.delays.small_batch
        } else {
            Duration::ZERO
        }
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
pub(super) trait Renew: Clone + Send + Sync + 'static {
    /// Renews all of `ids` for `principal`. Some of the leases may no longer exist.
    fn renew(
        &self,
        ids: Vec<i64>,
        principal: Principal,
    ) -> impl Future<Output = Result<Renewed, Error>> + Send;
}

struct Job {
    id: i64,
    principal: Arc<Principal>,
    reply: oneshot::Sender<Result<LeaseRenewed, Error>>,
}

/// The queued jobs, each with its part of its caller's capacity.
type Jobs = Mutex<FairQueue<(Job, OwnedSemaphorePermit)>>;

/// The sending half of the keep-alive queue.
#[derive(Debug, Clone)]
pub(crate) struct Renewals {
    overload: OverloadReporter,
    jobs: Weak<Jobs>,
    capacity: Arc<PerFlow<Semaphore>>,
    added: mpsc::Sender<()>,
    expedited: Arc<Notify>,
}

/// The receiving half of the queue, until it is [started](Self::start).
pub(super) struct RenewalQueue {
    jobs: Arc<Jobs>,
    added: mpsc::Receiver<()>,
    expedited: Arc<Notify>,
}

impl Renewals {
    /// Creates both halves of the queue.
    pub(super) fn new(overload: OverloadReporter) -> (Self, RenewalQueue) {
        let (added, receiver) = mpsc::channel(1);
        let queue = RenewalQueue { jobs: Arc::default(), added: receiver, expedited: Arc::default() };
        let jobs = Arc::downgrade(&queue.jobs);
        let expedited = Arc::clone(&queue.expedited);
        (Self { overload, jobs, capacity: Arc::default(), added, expedited }, queue)
    }

    /// Ends the current wait for a batching interval, or else the next one.
    pub(super) fn expedite(&self) {
        self.expedited.notify_one();
    }

    /// Renews the leases `ids`, batched with other renewals. Returns the results in the same order.
    ///
    /// Waits for queue capacity, so a client with many leases gets backpressure instead of errors.
    pub(crate) async fn renew_all(
        &self,
        ids: &[i64],
        principal: Principal,
        caller: FlowKey,
    ) -> Vec<Result<LeaseRenewed, Error>> {
        let principal = Arc::new(principal);
        let mut replies = Vec::with_capacity(ids.len());
        for ids in ids.chunks(MAX_BATCH) {
            let Ok(permits) = self.capacity_of(caller).acquire_many_owned(ids.len() as u32).await else {
                break;
            };
            replies.extend(self.enqueue(ids, &principal, caller, permits));
        }

        // A renewal that was not queued or got no reply fails, because the node is stopping.
        let mut renewed = Vec::with_capacity(ids.len());
        for reply in replies {
            renewed.push(reply.await.unwrap_or_else(|_| Err(self.shutdown_error())));
        }
        renewed.resize_with(ids.len(), || Err(self.shutdown_error()));
        renewed
    }

    /// Renews the lease `id`, batched with other renewals.
    pub(crate) async fn renew(
        &self,
        id: i64,
        principal: Principal,
        caller: FlowKey,
    ) -> Result<LeaseRenewed, Error> {
        let permit = self.capacity_of(caller).try_acquire_owned();
        let permit = permit.map_err(|_| self.overload.reject(LimitKind::LeaseKeepalives))?;
        let reply = self.enqueue(&[id], &Arc::new(principal), caller, permit).pop();
        reply.ok_or_else(|| self.shutdown_error())?.await.unwrap_or_else(|_| Err(self.shutdown_error()))
    }

    fn capacity_of(&self, caller: FlowKey) -> Arc<Semaphore> {
        self.capacity.get(caller, || Arc::new(Semaphore::new(QUEUE_CAPACITY)))
    }

    /// Queues a job for each of `ids`, and returns their replies, or none if the node is stopping.
    fn enqueue(
        &self,
        ids: &[i64],
        principal: &Arc<Principal>,
        caller: FlowKey,
        mut permits: OwnedSemaphorePermit,
    ) -> Vec<oneshot::Receiver<Result<LeaseRenewed, Error>>> {
        let Some(jobs) = self.jobs.upgrade() else { return Vec::new() };
        let mut jobs = jobs.lock();
        let mut replies = Vec::with_capacity(ids.len());
        for (id, permit) in ids.iter().zip(std::iter::from_fn(|| permits.split(1))) {
            let (reply, renewed) = oneshot::channel();
            jobs.push_back(caller, (Job { id: *id, principal: Arc::clone(principal), reply }, permit));
            replies.push(renewed);
        }
        drop(jobs);

        // It fails only if a wakeup is pending, or the node is stopping.
        let _ = self.added.try_send(());
        replies
    }

    fn shutdown_error(&self) -> Error {
        Error::Unknown { reason: format!("node {} is stopping", self.overload.node) }
    }
}

impl RenewalQueue {
    /// Processes the queue on `runtime` until all senders are dropped.
    pub(super) fn start(self, renew: impl Renew, runtime: &Handle) {
        runtime.spawn(self.serve(renew, BATCH_DELAYS));
    }

    async fn serve(mut self, renew: impl Renew, delays: BatchDelays) {
        let mut earliest = Instant::now();
        let mut pacer = Pacer { delays, drained_at: earliest };
        let inflight = Arc::new(Semaphore::new(MAX_INFLIGHT_PROPOSALS));

        while let Ok(permit) = Arc::clone(&inflight).acquire_owned().await {
            // Wait for a renewal, then let more accumulate unless the batch is full, due or expedited.
            while self.jobs.lock().is_empty() {
                let Some(()) = self.added.recv().await else { return };
            }
            if self.jobs.lock().len() < MAX_BATCH && Instant::now() < earliest {
                let _ = timeout_at(earliest, self.expedited.notified()).await;
            }

            let jobs: Vec<_> = {
                let mut queued = self.jobs.lock();
                std::iter::from_fn(|| queued.pop_front()).take(MAX_BATCH).map(|(job, _)| job).collect()
            };
            let now = Instant::now();
            earliest = now + pacer.interval_after(jobs.len(), now);

            // The next batch waits for this one, but no longer than the pipelining delay.
            let renew = renew.clone();
            let proposal = tasks::spawn(async move {
                renew_batch(&renew, jobs).await;
                drop(permit);
            });
            let _ = timeout(delays.pipelining, proposal).await;
        }
    }
}

async fn renew_batch(renew: &impl Renew, jobs: Vec<Job>) {
    let mut by_principal = BTreeMap::<_, Vec<_>>::new();
    for job in jobs {
        by_principal.entry(Arc::clone(&job.principal)).or_default().push(job);
    }
    join_all(
        by_principal
            .into_iter()
            .map(|(principal, jobs)| renew_as(renew, Arc::unwrap_or_clone(principal), jobs)),
    )
    .await;
}

async fn renew_as(renew: &impl Renew, principal: Principal, jobs: Vec<Job>) {
    match renew.renew(jobs.iter().map(|job| job.id).collect(), principal).await {
        Ok(Renewed { revision, ttls }) => {
            for (job, ttl) in jobs.into_iter().zip(ttls) {
                let renewed =
                    if ttl < 0 { Err(AuthError::Denied.into()) } else { Ok(LeaseRenewed { revision, ttl }) };
                let _ = job.reply.send(renewed);
            }
        }
        Err(error) => {
            for job in jobs {
                let _ = job.reply.send(Err(error.clone()));
            }
        }
    }
}

#[cfg(test)]
mod tests {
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

        /// Starts a queue whose interval after a large batch never ends.
        fn start(&self, pipelining: Duration) -> Renewals {
            let (renewals, queue) = Renewals::new(OverloadReporter::new(1));
            let delays = BatchDelays { small_batch: Duration::ZERO, large_batch: NEVER, pipelining };
            tokio::spawn(queue.serve(self.clone(), delays));
            renewals
        }

        fn sizes(&self) -> Vec<usize> {
            self.batches.lock().iter().map(Vec::len).collect()
        }
    }

    impl Renew for Fake {
        async fn renew(&self, ids: Vec<i64>, _: Principal) -> Result<Renewed, Error> {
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
        join_all(ids.map(|id| renewals.renew(id, Principal::Anonymous, FlowKey::default()))).await
    }

    /// Lets all other tasks run until they block.
    async fn settle() {
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
    }

    const NEVER: Duration = Duration::from_secs(24 * 3_600);

    /// Returns the intervals, in milliseconds, after batches of `leases` that are `spacing_us` apart.
    fn intervals(leases: usize, spacing_us: u64) -> Vec<u128> {
        let start = Instant::now();
        let mut pacer = Pacer { delays: BATCH_DELAYS, drained_at: start };
        let at = |batch| start + Duration::from_micros(batch * spacing_us);
        (0..1_000).map(|batch| pacer.interval_after(leases, at(batch)).as_millis()).collect()
    }

    #[test]
    fn lone_renewals_never_wait_at_any_rate() {
        assert_eq!(intervals(1, 0), [0; 1_000]);
    }

    #[test]
    fn concurrent_renewals_wait_only_at_a_high_rate() {
        assert_eq!(intervals(4, 10_000), [0; 1_000]);
        assert_eq!(intervals(20, 20_000)[2..], [20; 998]);
        assert_eq!(intervals(LARGE_BATCH, 100_000), [100; 1_000]);
    }

    #[test]
    fn pacer_forgets_a_flood() {
        let start = Instant::now();
        let mut pacer = Pacer { delays: BATCH_DELAYS, drained_at: start };
        pacer.interval_after(1_000_000, start);
        assert_eq!(pacer.interval_after(2, start + 2 * UNBATCHED_BURST), Duration::ZERO);
    }

    #[test]
    fn renewals_during_proposal_are_batched_with_individual_results() {
        run(async {
            let fake = Fake::new(0);
            let renewals = fake.start(NEVER);
            let first = tokio::spawn(many(renewals.clone(), 2..3));
            settle().await;
            let rest = tokio::spawn(many(renewals.clone(), 10..110));
            settle().await;
            assert_eq!(fake.sizes(), [1]);
            fake.gate.add_permits(9);
            assert_eq!(first.await.unwrap()[0].as_ref().unwrap(), &LeaseRenewed { revision: 7, ttl: 2 });
            for (id, renewed) in (10..110).zip(rest.await.unwrap()) {
                assert_eq!(renewed.unwrap().ttl, if id % 2 == 0 { id } else { 0 });
            }
            assert_eq!(fake.sizes(), [1, 100]);
        });
    }

    #[test]
    fn principals_do_not_share_a_command() {
        run(async {
            let fake = Fake::new(9);
            let (renewals, by) = (fake.start(NEVER), [Principal::Anonymous, Principal::Operator]);
            let renewed = join_all(
                [0, 1, 0]
                    .into_iter()
                    .zip([2, -4, 6])
                    .map(|(nth, id)| renewals.renew(id, by[nth].clone(), FlowKey::default())),
            )
            .await;
            assert_eq!(*fake.batches.lock(), [vec![2, 6], vec![-4]]);
            assert!(matches!(renewed[..], [Ok(_), Err(Error::Auth(AuthError::Denied)), Ok(_)]));
        });
    }

    #[test]
    fn renewals_wait_for_the_interval_unless_expedited() {
        run(async {
            let fake = Fake::new(9);
            let renewals = fake.start(NEVER);
            many(renewals.clone(), 0..i64::try_from(LARGE_BATCH).unwrap()).await;
            let mut waiting = Vec::new();
            for id in 0..3 {
                waiting.push(tokio::spawn(many(renewals.clone(), id..id + 1)));
                settle().await;
            }
            assert_eq!(fake.sizes(), [LARGE_BATCH]);
            renewals.expedite();
            join_all(waiting).await;
            assert_eq!(fake.sizes(), [LARGE_BATCH, 3]);
        });
    }

    #[test]
    fn slow_proposals_are_pipelined_up_to_a_limit() {
        run(async {
            let fake = Fake::new(0);
            let renewals = fake.start(Duration::ZERO);
            for started in 1..=MAX_INFLIGHT_PROPOSALS {
                tokio::spawn(many(renewals.clone(), 0..1));
                while fake.sizes().len() < started {
                    tokio::task::yield_now().await;
                }
            }
            let last = tokio::spawn(many(renewals, 0..1));
            tokio::time::sleep(Duration::from_millis(20)).await;
            assert_eq!(fake.sizes().len(), MAX_INFLIGHT_PROPOSALS);
            fake.gate.add_permits(99);
            assert!(last.await.unwrap()[0].is_ok());
        });
    }

    #[test]
    fn full_batch_does_not_wait_and_full_queue_rejects() {
        run(async {
            let fake = Fake::new(99);
            // Nothing else runs until all are queued or rejected.
            let replies = tokio::task::unconstrained(many(fake.start(NEVER), 0..20_000)).await;
            let (queued, rejected) = replies.split_at(QUEUE_CAPACITY);
            assert!(queued.iter().all(Result::is_ok));
            assert!(rejected.iter().all(|reply| {
                matches!(reply, Err(Error::Overloaded { limit: LimitKind::LeaseKeepalives, .. }))
            }));
            assert_eq!(fake.sizes(), [MAX_BATCH; QUEUE_CAPACITY / MAX_BATCH]);
        });
    }

    #[test]
    fn renewal_overtakes_the_full_queue_of_another_caller() {
        run(async {
            let fake = Fake::new(99);
            let (renewals, ids) = (fake.start(NEVER), vec![1; 2 * QUEUE_CAPACITY]);
            let flood = renewals.renew_all(&ids, Principal::Anonymous, FlowKey::user("greedy"));
            let single = renewals.renew(2, Principal::Anonymous, FlowKey::user("modest"));
            tokio::select! {
                biased;
                _ = flood => panic!("the flood was served first"),
                renewed = single => assert_eq!(renewed.unwrap().ttl, 2),
            }
            assert_eq!(fake.batches.lock()[0][..3], [1, 2, 1]);
        });
    }

    #[test]
    fn failure_reaches_all_waiters_and_queue_keeps_running() {
        run(async {
            let fake = Fake { failure: Some(Error::Unknown { reason: "x".to_owned() }), ..Fake::new(9) };
            let renewals = fake.start(NEVER);
            for reply in many(renewals.clone(), 0..3).await {
                assert!(matches!(reply, Err(Error::Unknown { .. })));
            }
            assert!(renewals.renew(1, Principal::Anonymous, FlowKey::default()).await.is_err());
            assert_eq!(fake.sizes().iter().sum::<usize>(), 4);
        });
    }
}
