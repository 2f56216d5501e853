//! Group commit: batches writes on their way to the Raft log.
//!
//! While one batch is in flight, new writes accumulate for the next. The fixed cost of a batch (a message, an
//! fsync, a round of responses) is thus amortized over more writes as load grows, while an idle node sends
//! each write immediately. The next batch normally starts when the previous one completes. It starts earlier
//! if enough writes have accumulated, or if peer latency makes each batch slow.
//!
//! After a batch of many writes, the leader's next one lingers for up to a timer tick. The clients that have just got
//! their responses, and the writes that followers have held back meanwhile, would otherwise miss it narrowly.
//!
//! A write waits at most 20 ms for its batch, unless 16 batches are in flight or the last waits for a connection. It
//! wakes no thread meanwhile.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use kvorum_core::command::{Outcome, Proposal};
use kvorum_core::memory_budget::FlowKey;
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::Instant;

use crate::admission::fair_queue::FairQueue;
use crate::admission::stages::CommitTimes;
use crate::openraft_network::forward::ForwardError;
use crate::tasks::{self, Handle};

/// Maximum time for which writes accumulate. Longer than a batch takes with nearby peers, and small compared
/// with the round trip to peers for which it takes longer.
const MAX_BATCH_DELAY: Duration = Duration::from_millis(20);
/// Maximum time for which a batch lingers. Timers fire up to a millisecond late. If the previous batch took less than
/// this, another costs too little to wait for.
const MAX_LINGER: Duration = Duration::from_millis(1);
/// Number of writes in a batch from which the next one lingers. Under a lighter load, latency matters more than CPU.
const MIN_WRITES_TO_LINGER: usize = 8;
/// Queue size in bytes above which cancelled writes are purged.
const PURGE_THRESHOLD_BYTES: usize = 64 << 20;
/// Approximate memory overhead of a queued write, excluding its proposal.
const JOB_OVERHEAD_BYTES: usize = 256;
/// Maximum number of batches in flight.
const MAX_INFLIGHT_BATCHES: usize = 16;

/// The result of a proposed write.
pub(super) type ProposalResult = Result<Outcome, ForwardError>;

/// Delivers the result of a write, and the time that its log entry took.
type Responder = oneshot::Sender<(ProposalResult, CommitTimes)>;

/// Size limits of a batch.
#[derive(Debug, Clone, Copy)]
pub(super) struct BatchLimits {
    /// Number of writes at which a batch starts without waiting for the one in flight. A full batch does not
    /// wait either.
    pub(super) eager_writes: usize,
    /// Maximum number of writes.
    pub(super) writes: usize,
    /// Maximum total proposal bytes, not counting the last write.
    pub(super) bytes: usize,
    /// Whether a batch under load waits briefly for more writes.
    pub(super) lingers: bool,
}

/// Keeps the next batch from starting, until it is passed on or all clones are dropped. Writes thus accumulate in the
/// queue while a batch waits for a connection, and not as many small batches behind it.
#[derive(Debug, Clone)]
pub(super) struct Turn(Arc<Mutex<Option<OwnedSemaphorePermit>>>);

impl Turn {
    /// Lets the next batch start.
    pub(super) fn pass(&self) {
        self.0.lock().take();
    }
}

/// Fair queue that passes writes to a consumer in batches. Admission control and the `Backlog` bound its length.
/// They do not count cancelled writes, which are purged once they take much memory.
#[derive(Debug, Clone)]
pub(super) struct WriteQueue {
    shared: Arc<CloseOnDrop>,
}

/// Closes the queue when the last producer is dropped.
#[derive(Debug)]
struct CloseOnDrop(Arc<PendingBatch>);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        self.0.state.lock().is_closed = true;
        self.0.notify.notify_one();
    }
}

/// The writes waiting to be batched.
#[derive(Debug)]
struct PendingBatch {
    limits: BatchLimits,
    state: Mutex<State>,
    /// Wakes the batching task, but only when it has work to do: waking a thread costs more than a write.
    notify: Notify,
}

#[derive(Debug, Default)]
struct State {
    jobs: FairQueue<Job>,
    /// Total size of the queued proposals.
    bytes: usize,
    /// Memory used by the queue after the last purge of cancelled writes.
    memory_after_purge: usize,
    /// The number of writes that the batching task is waiting for.
    awaited: usize,
    /// All producers were dropped.
    is_closed: bool,
    /// The batching task has exited.
    is_stopped: bool,
}

#[derive(Debug)]
struct Job {
    proposal: Proposal,
    responder: Responder,
}

/// A write that has been enqueued.
#[derive(Debug)]
pub(super) struct Pending(oneshot::Receiver<(ProposalResult, CommitTimes)>);

impl Pending {
    /// Waits for the result of the write, and the time that its log entry took.
    pub(super) async fn result(self) -> (ProposalResult, CommitTimes) {
        let stopping = || ForwardError::Unknown("the node is stopping".to_owned());
        self.0.await.unwrap_or_else(|_| (Err(stopping()), CommitTimes::default()))
    }
}

/// The response channels for the writes of a batch, in batch order.
#[derive(Debug)]
pub(super) struct Responders(std::vec::IntoIter<Responder>);

impl Responders {
    /// Sends the result of the next write. Its caller may have cancelled.
    pub(super) fn respond(&mut self, result: ProposalResult, times: CommitTimes) {
        if let Some(next) = self.0.next() {
            let _ = next.send((result, times));
        }
    }

    /// Fails all remaining writes with `error`.
    pub(super) fn fail(self, error: &ForwardError) {
        for responder in self.0 {
            let _ = responder.send((Err(error.clone()), CommitTimes::default()));
        }
    }
}

impl State {
    /// Appends `job`, and returns whether the batching task must be woken: the queue now has as many writes as that
    /// waits for, or a full batch.
    fn push(&mut self, flow_key: FlowKey, job: Job, limits: &BatchLimits) -> bool {
        self.purge_cancelled();
        self.bytes += job.proposal.as_bytes().len();
        self.jobs.push_back(flow_key, job);
        self.jobs.len() == self.awaited || self.bytes >= limits.bytes
    }

    /// Removes the next job, taking the callers in turn.
    fn pop(&mut self) -> Option<Job> {
        let job = self.jobs.pop_front()?;
        self.bytes -= job.proposal.as_bytes().len();
        Some(job)
    }

    /// Removes cancelled writes, once the queue's memory use has doubled since the last purge.
    fn purge_cancelled(&mut self) {
        let memory = |state: &Self| state.bytes + state.jobs.len() * JOB_OVERHEAD_BYTES;
        if memory(self) < PURGE_THRESHOLD_BYTES.max(2 * self.memory_after_purge) {
            return;
        }
        self.jobs.retain(|job| !job.responder.is_closed());
        self.bytes = self.jobs.iter().map(|job| job.proposal.as_bytes().len()).sum();
        self.memory_after_purge = memory(self);
    }
}

impl WriteQueue {
    /// Starts a queue that passes its batches to `submit`. Its task exits when the last producer is dropped.
    pub(super) fn start<F>(
        runtime: &Handle,
        limits: BatchLimits,
        submit: impl Fn(Vec<Proposal>, Responders, Turn) -> F + Send + 'static,
    ) -> Self
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let pending = Arc::new(PendingBatch { limits, state: Mutex::default(), notify: Notify::new() });
        runtime.spawn(run(Batches(Arc::clone(&pending)), submit));
        Self { shared: Arc::new(CloseOnDrop(pending)) }
    }

    /// Enqueues `proposal` behind the other writes of `flow_key`.
    ///
    /// # Errors
    /// [`ForwardError::Unavailable`] if the node is stopping.
    pub(super) fn enqueue(&self, flow_key: FlowKey, proposal: Proposal) -> Result<Pending, ForwardError> {
        let (responder, outcome) = oneshot::channel();
        let PendingBatch { limits, state, notify } = &*self.shared.0;
        let is_awaited = {
            let mut state = state.lock();
            if state.is_stopped {
                return Err(ForwardError::Unavailable("the node is stopping".to_owned()));
            }
            state.push(flow_key, Job { proposal, responder }, limits)
        };

        if is_awaited {
            notify.notify_one();
        }
        Ok(Pending(outcome))
    }
}

/// The consumer side of the queue. Writes still queued when it is dropped are not executed.
struct Batches(Arc<PendingBatch>);

impl Drop for Batches {
    fn drop(&mut self) {
        let jobs = {
            let mut state = self.0.state.lock();
            state.is_stopped = true;
            std::mem::take(&mut state.jobs)
        };
        drop(jobs);
    }
}

impl Batches {
    /// Lets writes accumulate until no small batch is in flight, and then returns the permit for the next. Returns
    /// earlier, without a permit, once there are enough writes for a large batch or the time `latest` has come.
    async fn accumulate(
        &self,
        small_batch_permits: &Arc<Semaphore>,
        latest: Instant,
    ) -> Option<OwnedSemaphorePermit> {
        tokio::select! {
            biased;
            permit = Arc::clone(small_batch_permits).acquire_owned() => permit.ok(),
            _ = self.wait_for_writes(self.0.limits.eager_writes) => None,
            () = tokio::time::sleep_until(latest) => None,
        }
    }

    /// Waits for `count` writes beyond those that are queued, a large batch, or the time `latest`.
    async fn linger(&self, count: usize, latest: Instant) {
        let queued = self.0.state.lock().jobs.len();
        let wanted = (queued + count).min(self.0.limits.eager_writes);
        let _ = tokio::time::timeout_at(latest, self.wait_for_writes(wanted)).await;
    }

    /// Waits for `count` writes or a full batch. Returns `false` if the queue is closed and empty.
    async fn wait_for_writes(&self, count: usize) -> bool {
        loop {
            {
                let mut state = self.0.state.lock();
                if state.jobs.len() >= count || state.bytes >= self.0.limits.bytes {
                    return true;
                }
                if state.is_closed {
                    return !state.jobs.is_empty();
                }
                state.awaited = count;
            }
            self.0.notify.notified().await;
        }
    }

    /// Dequeues the oldest writes of each caller in turn, up to the batch limits.
    fn next(&self) -> (Vec<Proposal>, Vec<Responder>) {
        let PendingBatch { limits, state, .. } = &*self.0;
        let mut state = state.lock();
        let expected = state.jobs.len().min(limits.writes);
        let mut proposals = Vec::with_capacity(expected);
        let mut responders = Vec::with_capacity(expected);

        let mut bytes = 0;
        while proposals.len() < limits.writes
            && bytes < limits.bytes
            && let Some(Job { proposal, responder }) = state.pop()
        {
            // A write that was cancelled while queued must not take effect later.
            if !responder.is_closed() {
                bytes += proposal.as_bytes().len();
                proposals.push(proposal);
                responders.push(responder);
            }
        }

        debug_assert!(!state.jobs.is_empty() || state.bytes == 0, "the size of the queue is exact (I10)");
        (proposals, responders)
    }
}

/// Passes one batch after another to `submit`, until the queue is closed and empty.
async fn run<F>(batches: Batches, submit: impl Fn(Vec<Proposal>, Responders, Turn) -> F)
where
    F: Future<Output = ()> + Send + 'static,
{
    let permits = Arc::new(Semaphore::new(MAX_INFLIGHT_BATCHES));
    // Small batches run one at a time.
    let small_batch_permits = Arc::new(Semaphore::new(1));
    let turns = Arc::new(Semaphore::new(1));
    let mut last_started = Instant::now();
    let mut last_writes = 0;

    loop {
        let Ok(permit) = Arc::clone(&permits).acquire_owned().await else { return };
        let latest = last_started + MAX_BATCH_DELAY;
        let small_batch_permit = batches.accumulate(&small_batch_permits, latest).await;

        // Under load, expect as many new writes as have just completed.
        let is_busy = last_writes >= MIN_WRITES_TO_LINGER && last_started.elapsed() >= MAX_LINGER;
        if batches.0.limits.lingers && is_busy && small_batch_permit.is_some() {
            batches.linger(last_writes, latest.min(Instant::now() + MAX_LINGER)).await;
        }

        if !batches.wait_for_writes(1).await {
            return;
        }
        let Ok(turn) = Arc::clone(&turns).acquire_owned().await else { return };

        // The batch is empty if all of its writes were cancelled.
        let (proposals, responders) = batches.next();
        last_writes = proposals.len();
        if proposals.is_empty() {
            continue;
        }

        // The batch runs in a task of its own, which holds the permits until it completes.
        last_started = Instant::now();
        let submitted =
            submit(proposals, Responders(responders.into_iter()), Turn(Arc::new(Mutex::new(Some(turn)))));
        tasks::spawn(async move {
            submitted.await;
            drop((small_batch_permit, permit));
        });
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt as _;
    use kvorum_core::command::{Command, OutcomeResult};
    use tokio::sync::mpsc;

    use super::*;

    const WIDE: BatchLimits = BatchLimits { eager_writes: 100, writes: 100, bytes: 1 << 20, lingers: true };

    type Submitted = mpsc::Receiver<(Vec<Proposal>, Responders, oneshot::Sender<()>)>;

    /// Returns a queue whose batches the test receives and completes by hand.
    fn queue(limits: BatchLimits) -> (WriteQueue, Submitted) {
        let (sender, batches) = mpsc::channel(100);
        let queue = WriteQueue::start(&Handle::current(), limits, move |proposals, responders, _| {
            let sender = sender.clone();
            async move {
                let (end, ended) = oneshot::channel();
                let _ = sender.send((proposals, responders, end)).await;
                let _ = ended.await;
            }
        });
        (queue, batches)
    }

    fn write(key: &str) -> Proposal {
        Command::put(key.to_owned(), "v").encode()
    }

    fn done(revision: i64) -> Outcome {
        Outcome { revision, result: OutcomeResult::Nothing }
    }

    #[tokio::test]
    async fn writes_batch_in_order_behind_inflight_batch() {
        let (queue, mut batches) = queue(WIDE);
        let first = queue.enqueue(FlowKey::default(), write("a")).unwrap();
        let (proposals, mut responders, end) = batches.recv().await.unwrap();
        assert_eq!(proposals, [write("a")]);
        let second = queue.enqueue(FlowKey::default(), write("b")).unwrap();
        let third = queue.enqueue(FlowKey::default(), write("c")).unwrap();
        responders.respond(Ok(done(1)), CommitTimes::default());
        assert_eq!(first.result().await.0, Ok(done(1)));
        end.send(()).unwrap();
        let (proposals, mut responders, _end) = batches.recv().await.unwrap();
        assert_eq!(proposals, [write("b"), write("c")]);
        responders.respond(Ok(done(2)), CommitTimes::default());
        responders.respond(Ok(done(3)), CommitTimes::default());
        assert_eq!((second.result().await.0, third.result().await.0), (Ok(done(2)), Ok(done(3))));
    }

    #[tokio::test]
    async fn write_overtakes_the_backlog_of_another_caller() {
        let (queue, mut batches) = queue(BatchLimits { writes: 2, ..WIDE });
        let _pending = ["a", "a", "a", "b"].map(|user| queue.enqueue(FlowKey::user(user), write(user)));
        assert_eq!(batches.recv().await.unwrap().0, [write("a"), write("b")]);
    }

    #[tokio::test]
    async fn slow_batch_does_not_block_next_batch() {
        let (queue, mut batches) = queue(WIDE);
        let _first = queue.enqueue(FlowKey::default(), write("a")).unwrap();
        let in_flight = batches.recv().await.unwrap();
        let _second = queue.enqueue(FlowKey::default(), write("b")).unwrap();
        assert_eq!(batches.recv().await.unwrap().0, [write("b")]);
        drop(in_flight);
    }

    #[tokio::test]
    async fn writes_accumulate_until_the_last_batch_has_passed_its_turn() {
        let (sender, mut batches) = mpsc::channel(100);
        let queue = WriteQueue::start(&Handle::current(), WIDE, move |proposals, _, turn| {
            sender.try_send((proposals, turn)).unwrap();
            std::future::pending()
        });
        let _first = queue.enqueue(FlowKey::default(), write("a")).unwrap();
        let (_, turn) = batches.recv().await.unwrap();
        let _second = queue.enqueue(FlowKey::default(), write("b")).unwrap();
        tokio::time::sleep(3 * MAX_BATCH_DELAY).await;
        let _third = queue.enqueue(FlowKey::default(), write("c")).unwrap();
        turn.pass();
        assert_eq!(batches.recv().await.unwrap().0, [write("b"), write("c")]);
    }

    #[tokio::test]
    async fn large_batch_does_not_wait_for_inflight_batch() {
        let (queue, mut batches) = queue(BatchLimits { eager_writes: 2, ..WIDE });
        let _first = queue.enqueue(FlowKey::default(), write("a")).unwrap();
        let _in_flight = batches.recv().await.unwrap();
        let (_second, _third) =
            (queue.enqueue(FlowKey::default(), write("b")), queue.enqueue(FlowKey::default(), write("c")));
        assert_eq!(batches.recv().await.unwrap().0, [write("b"), write("c")]);
    }

    #[tokio::test]
    async fn linger_ends_with_the_expected_writes_or_a_large_batch() {
        for (eager_writes, awaited) in [(100, 3), (3, 2)] {
            let limits = BatchLimits { eager_writes, ..WIDE };
            let pending = Arc::new(PendingBatch { limits, state: Mutex::default(), notify: Notify::new() });
            let batches = Batches(Arc::clone(&pending));
            let queue = WriteQueue { shared: Arc::new(CloseOnDrop(pending)) };
            let mut writes = vec![queue.enqueue(FlowKey::default(), write("queued")).unwrap()];

            let mut linger = pin!(batches.linger(3, Instant::now() + Duration::from_secs(3_600)));
            for _ in 0..awaited {
                assert!(linger.as_mut().now_or_never().is_none());
                writes.push(queue.enqueue(FlowKey::default(), write("new")).unwrap());
            }
            assert!(linger.now_or_never().is_some());
            assert_eq!(batches.next().0.len(), writes.len());
        }
    }

    #[tokio::test]
    async fn lone_write_after_a_busy_batch_is_submitted() {
        let (queue, mut batches) = queue(WIDE);
        let _busy = ["a"; MIN_WRITES_TO_LINGER].map(|key| queue.enqueue(FlowKey::default(), write(key)));
        let in_flight = batches.recv().await.unwrap();
        assert_eq!(in_flight.0.len(), MIN_WRITES_TO_LINGER);
        tokio::time::sleep(MAX_LINGER).await;

        let _lone = queue.enqueue(FlowKey::default(), write("b")).unwrap();
        drop(in_flight);
        assert_eq!(batches.recv().await.unwrap().0, [write("b")]);
    }

    #[tokio::test]
    async fn cancelled_write_is_not_submitted() {
        let (queue, mut batches) = queue(WIDE);
        let _first = queue.enqueue(FlowKey::default(), write("a")).unwrap();
        let in_flight = batches.recv().await.unwrap();
        drop(queue.enqueue(FlowKey::default(), write("cancelled")).unwrap());
        let _third = queue.enqueue(FlowKey::default(), write("c")).unwrap();
        drop(in_flight);
        assert_eq!(batches.recv().await.unwrap().0, [write("c")]);
    }

    #[tokio::test]
    async fn cancelled_writes_do_not_accumulate_memory() {
        let (queue, mut batches) = queue(WIDE);
        // Reach the limit on batches in flight.
        let mut in_flight = Vec::new();
        for _ in 0..MAX_INFLIGHT_BATCHES {
            let _first = queue.enqueue(FlowKey::default(), write("a")).unwrap();
            in_flight.push(batches.recv().await.unwrap());
        }
        let large = Command::put("k", vec![0; 1 << 20]).encode();
        let pending = queue.enqueue(FlowKey::default(), write("b")).unwrap();
        for _ in 0..300 {
            drop(queue.enqueue(FlowKey::default(), large.clone()).unwrap());
            assert!(queue.shared.0.state.lock().bytes <= PURGE_THRESHOLD_BYTES + (2 << 20));
        }
        drop(in_flight);
        assert_eq!(batches.recv().await.unwrap().0, [write("b")]);
        drop(pending);
    }

    #[tokio::test]
    async fn batch_respects_limits() {
        let size = write("a").as_bytes().len();
        for limits in [BatchLimits { writes: 2, ..WIDE }, BatchLimits { bytes: size + 1, ..WIDE }] {
            let (queue, mut batches) = queue(limits);
            let _first = queue.enqueue(FlowKey::default(), write("a")).unwrap();
            let in_flight = batches.recv().await.unwrap();
            let mut pending = Vec::new();
            for key in ["b", "c", "d"] {
                pending.push(queue.enqueue(FlowKey::default(), write(key)).unwrap());
            }
            drop(in_flight);
            assert_eq!(batches.recv().await.unwrap().0, [write("b"), write("c")]);
            assert_eq!(batches.recv().await.unwrap().0, [write("d")]);
        }
    }

    #[tokio::test]
    async fn failed_batch_fails_all_its_writes() {
        let (queue, mut batches) = queue(WIDE);
        let first = queue.enqueue(FlowKey::default(), write("a")).unwrap();
        let (_, responders, _end) = batches.recv().await.unwrap();
        let error = ForwardError::Unavailable("no quorum".to_owned());
        responders.fail(&error);
        assert_eq!(first.result().await.0, Err(error));
    }

    #[tokio::test]
    async fn dropped_batch_reports_unknown_outcome() {
        let (queue, mut batches) = queue(WIDE);
        let first = queue.enqueue(FlowKey::default(), write("a")).unwrap();
        drop(batches.recv().await.unwrap());
        assert!(matches!(first.result().await.0, Err(ForwardError::Unknown(_))));
    }
}
