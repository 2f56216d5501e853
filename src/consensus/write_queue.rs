//! Gathers writes into batches on their way into the log.
//!
//! While a batch is under way the next writes gather, so that the work that each
//! batch costs (a message, a sync of the log, a round of answers) is shared by the
//! more writes the busier the node is, and an idle one sends each write at once. The
//! batches that end set the pace, unless enough writes have gathered to be worth a
//! batch of their own, or the peers are so far away that each takes long.
//!
//! Writes wait for a batch 20 ms at most, and wake no thread while they gather.

use std::collections::VecDeque;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, oneshot};
use tokio::time::Instant;

use crate::command::{Outcome, Proposal};
use crate::openraft_network::forward::ForwardError;
use crate::tasks::{self, Handle};

/// How long writes gather at most. Little beside the way to a peer that is so far away
/// that a batch takes longer, and longer than a batch takes to one that is near.
const LONGEST_GATHERING: Duration = Duration::from_millis(20);
/// Bytes of waiting writes from which on those are looked for whose callers have gone.
const MANY_BYTES: usize = 64 << 20;
/// The memory of a waiting write besides its proposal, roughly.
const JOB_BYTES: usize = 256;
/// Batches under way at once, all together.
const BATCHES: usize = 16;

/// The fate of a write.
pub(super) type Fate = Result<Outcome, ForwardError>;

/// The bounds of a batch.
#[derive(Debug, Clone, Copy)]
pub(super) struct Bounds {
    /// So many writes do not wait for the batch that is under way, nor does a batch that is full.
    pub(super) enough: usize,
    /// Most writes.
    pub(super) writes: usize,
    /// Most bytes of proposals, apart from the last write.
    pub(super) bytes: usize,
}

/// The way of writes to whoever carries them on, in the order in which they came. How many may wait
/// is bounded by those who hand them over: each has a place (`backlog/places.rs`). Writes whose callers
/// have given up, and have no place any more, go when they are many.
#[derive(Debug, Clone)]
pub(super) struct WriteQueue {
    door: Arc<Door>,
}

/// Closes the queue when nobody can write to it any more.
#[derive(Debug)]
struct Door(Arc<Gathering>);

impl Drop for Door {
    fn drop(&mut self) {
        self.0.state.lock().is_closed = true;
        self.0.arrival.notify_one();
    }
}

/// The writes that wait for a batch.
#[derive(Debug)]
struct Gathering {
    bounds: Bounds,
    state: Mutex<State>,
    /// Wakes the task that makes batches, and only if there is something to do for it: waking a thread
    /// costs more than a write.
    arrival: Notify,
}

#[derive(Debug, Default)]
struct State {
    jobs: VecDeque<Job>,
    /// Bytes of their proposals.
    bytes: usize,
    /// The memory that they took when those whose callers have gone were last removed.
    kept: usize,
    /// The number of writes that is waited for.
    awaited: usize,
    /// Nobody can write any more.
    is_closed: bool,
    /// Nobody makes batches any more.
    has_ended: bool,
}

#[derive(Debug)]
struct Job {
    proposal: Proposal,
    answer: oneshot::Sender<Fate>,
}

/// A write that was handed over.
#[derive(Debug)]
pub(super) struct Pending(oneshot::Receiver<Fate>);

impl Pending {
    /// Waits for what becomes of it.
    pub(super) async fn answer(self) -> Fate {
        self.0.await.unwrap_or_else(|_| Err(ForwardError::Unknown("the node is stopping".to_owned())))
    }
}

/// The callers that wait for the writes of a batch, in its order.
#[derive(Debug)]
pub(super) struct Waiting(std::vec::IntoIter<oneshot::Sender<Fate>>);

impl Waiting {
    /// Answers the next one. It may have given up.
    pub(super) fn answer(&mut self, answer: Fate) {
        if let Some(next) = self.0.next() {
            let _ = next.send(answer);
        }
    }

    /// Answers all that are left alike.
    pub(super) fn fail(self, error: &ForwardError) {
        for left in self.0 {
            let _ = left.send(Err(error.clone()));
        }
    }
}

impl State {
    /// Removes the writes whose callers have gone, once all take twice the memory that they took after
    /// the last time.
    fn forget_the_gone(&mut self) {
        let memory = |state: &Self| state.bytes + state.jobs.len() * JOB_BYTES;
        if memory(self) < MANY_BYTES.max(2 * self.kept) {
            return;
        }
        self.jobs.retain(|job| !job.answer.is_closed());
        self.bytes = self.jobs.iter().map(|job| job.proposal.as_bytes().len()).sum();
        self.kept = memory(self);
    }
}

impl WriteQueue {
    /// A queue whose batches go to `carry`. It ends once nobody can write to it any more.
    pub(super) fn start<F>(
        runtime: &Handle,
        bounds: Bounds,
        carry: impl Fn(Vec<Proposal>, Waiting) -> F + Send + 'static,
    ) -> Self
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let gathering = Arc::new(Gathering { bounds, state: Mutex::default(), arrival: Notify::new() });
        runtime.spawn(run(Batches(Arc::clone(&gathering)), carry));
        Self { door: Arc::new(Door(gathering)) }
    }

    /// Hands `proposal` over.
    ///
    /// # Errors
    /// The node is stopping.
    pub(super) fn put(&self, proposal: Proposal) -> Result<Pending, ForwardError> {
        let (answer, outcome) = oneshot::channel();
        let Gathering { bounds, state, arrival } = &*self.door.0;
        let is_awaited = {
            let mut state = state.lock();
            if state.has_ended {
                return Err(ForwardError::Unavailable("the node is stopping".to_owned()));
            }
            state.forget_the_gone();
            state.bytes += proposal.as_bytes().len();
            state.jobs.push_back(Job { proposal, answer });
            state.jobs.len() == state.awaited || state.bytes >= bounds.bytes
        };
        if is_awaited {
            arrival.notify_one();
        }
        Ok(Pending(outcome))
    }
}

/// The other end of a queue. What still waits when it goes is not carried out.
struct Batches(Arc<Gathering>);

impl Drop for Batches {
    fn drop(&mut self) {
        let jobs = {
            let mut state = self.0.state.lock();
            state.has_ended = true;
            std::mem::take(&mut state.jobs)
        };
        drop(jobs);
    }
}

impl Batches {
    /// Waits until `count` writes are there, or a full batch; false if there will be none any more.
    async fn gather(&self, count: usize) -> bool {
        loop {
            {
                let mut state = self.0.state.lock();
                if state.jobs.len() >= count || state.bytes >= self.0.bounds.bytes {
                    return true;
                }
                if state.is_closed {
                    return !state.jobs.is_empty();
                }
                state.awaited = count;
            }
            self.0.arrival.notified().await;
        }
    }

    /// The writes that came first, as many as a batch may have.
    fn next(&self) -> (Vec<Proposal>, Vec<oneshot::Sender<Fate>>) {
        let Gathering { bounds, state, .. } = &*self.0;
        let mut state = state.lock();
        let expected = state.jobs.len().min(bounds.writes);
        let (mut proposals, mut answers) = (Vec::with_capacity(expected), Vec::with_capacity(expected));
        let mut bytes = 0;
        while proposals.len() < bounds.writes
            && bytes < bounds.bytes
            && let Some(Job { proposal, answer }) = state.jobs.pop_front()
        {
            let size = proposal.as_bytes().len();
            state.bytes -= size;
            // A caller that gave up while it waited must not be surprised later.
            if !answer.is_closed() {
                bytes += size;
                proposals.push(proposal);
                answers.push(answer);
            }
        }
        (proposals, answers)
    }
}

async fn run<F>(batches: Batches, carry: impl Fn(Vec<Proposal>, Waiting) -> F)
where
    F: Future<Output = ()> + Send + 'static,
{
    let places = Arc::new(Semaphore::new(BATCHES));
    // A batch that is too small to go beside another one goes alone.
    let alone = Arc::new(Semaphore::new(1));
    let mut last_began = Instant::now();
    loop {
        let Ok(place) = Arc::clone(&places).acquire_owned().await else { return };
        let turn = tokio::select! {
            biased;
            turn = Arc::clone(&alone).acquire_owned() => turn.ok(),
            _ = batches.gather(batches.0.bounds.enough) => None,
            () = tokio::time::sleep_until(last_began + LONGEST_GATHERING) => None,
        };
        if !batches.gather(1).await {
            return;
        }
        let (proposals, answers) = batches.next();
        if proposals.is_empty() {
            continue;
        }
        last_began = Instant::now();
        let carried = carry(proposals, Waiting(answers.into_iter()));
        tasks::spawn(async move {
            carried.await;
            drop((turn, place));
        });
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;

    use super::*;
    use crate::command::{Command, OutcomeResult};

    const WIDE: Bounds = Bounds { enough: 100, writes: 100, bytes: 1 << 20 };

    type Carried = mpsc::Receiver<(Vec<Proposal>, Waiting, oneshot::Sender<()>)>;

    /// A queue whose batches the test receives, and ends itself.
    fn queue(bounds: Bounds) -> (WriteQueue, Carried) {
        let (sender, batches) = mpsc::channel(100);
        let queue = WriteQueue::start(&Handle::current(), bounds, move |proposals, waiting| {
            let sender = sender.clone();
            async move {
                let (end, ended) = oneshot::channel();
                let _ = sender.send((proposals, waiting, end)).await;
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
    async fn writes_gather_while_a_batch_is_under_way_and_keep_their_order() {
        let (queue, mut batches) = queue(WIDE);
        let first = queue.put(write("a")).unwrap();
        let (proposals, mut waiting, end) = batches.recv().await.unwrap();
        assert_eq!(proposals, [write("a")]);
        let second = queue.put(write("b")).unwrap();
        let third = queue.put(write("c")).unwrap();
        waiting.answer(Ok(done(1)));
        assert_eq!(first.answer().await, Ok(done(1)));
        end.send(()).unwrap();
        let (proposals, mut waiting, _end) = batches.recv().await.unwrap();
        assert_eq!(proposals, [write("b"), write("c")]);
        waiting.answer(Ok(done(2)));
        waiting.answer(Ok(done(3)));
        assert_eq!((second.answer().await, third.answer().await), (Ok(done(2)), Ok(done(3))));
    }

    #[tokio::test]
    async fn a_batch_that_takes_long_does_not_hold_up_the_next_one() {
        let (queue, mut batches) = queue(WIDE);
        let _first = queue.put(write("a")).unwrap();
        let under_way = batches.recv().await.unwrap();
        let _second = queue.put(write("b")).unwrap();
        assert_eq!(batches.recv().await.unwrap().0, [write("b")]);
        drop(under_way);
    }

    #[tokio::test]
    async fn enough_writes_do_not_wait_for_the_batch_under_way() {
        let (queue, mut batches) = queue(Bounds { enough: 2, ..WIDE });
        let _first = queue.put(write("a")).unwrap();
        let _under_way = batches.recv().await.unwrap();
        let (_second, _third) = (queue.put(write("b")), queue.put(write("c")));
        assert_eq!(batches.recv().await.unwrap().0, [write("b"), write("c")]);
    }

    #[tokio::test]
    async fn what_nobody_waits_for_any_more_is_not_carried_on() {
        let (queue, mut batches) = queue(WIDE);
        let _first = queue.put(write("a")).unwrap();
        let under_way = batches.recv().await.unwrap();
        drop(queue.put(write("given up")).unwrap());
        let _third = queue.put(write("c")).unwrap();
        drop(under_way);
        assert_eq!(batches.recv().await.unwrap().0, [write("c")]);
    }

    #[tokio::test]
    async fn many_writes_that_nobody_waits_for_take_no_memory() {
        let (queue, mut batches) = queue(WIDE);
        // As many batches as may be under way.
        let mut under_way = Vec::new();
        for _ in 0..BATCHES {
            let _first = queue.put(write("a")).unwrap();
            under_way.push(batches.recv().await.unwrap());
        }
        let large = Command::put("k", vec![0; 1 << 20]).encode();
        let waiting = queue.put(write("b")).unwrap();
        for _ in 0..300 {
            drop(queue.put(large.clone()).unwrap());
            assert!(queue.door.0.state.lock().bytes <= MANY_BYTES + (2 << 20));
        }
        drop(under_way);
        assert_eq!(batches.recv().await.unwrap().0, [write("b")]);
        drop(waiting);
    }

    #[tokio::test]
    async fn a_batch_keeps_its_bounds() {
        let size = write("a").as_bytes().len();
        for bounds in [Bounds { writes: 2, ..WIDE }, Bounds { bytes: size + 1, ..WIDE }] {
            let (queue, mut batches) = queue(bounds);
            let _first = queue.put(write("a")).unwrap();
            let under_way = batches.recv().await.unwrap();
            let mut pending = Vec::new();
            for key in ["b", "c", "d"] {
                pending.push(queue.put(write(key)).unwrap());
            }
            drop(under_way);
            assert_eq!(batches.recv().await.unwrap().0, [write("b"), write("c")]);
            assert_eq!(batches.recv().await.unwrap().0, [write("d")]);
        }
    }

    #[tokio::test]
    async fn a_batch_that_fails_answers_all_that_wait() {
        let (queue, mut batches) = queue(WIDE);
        let first = queue.put(write("a")).unwrap();
        let (_, waiting, _end) = batches.recv().await.unwrap();
        let error = ForwardError::Unavailable("no majority".to_owned());
        waiting.fail(&error);
        assert_eq!(first.answer().await, Err(error));
    }

    #[tokio::test]
    async fn a_batch_that_is_dropped_leaves_the_fate_of_its_writes_unknown() {
        let (queue, mut batches) = queue(WIDE);
        let first = queue.put(write("a")).unwrap();
        drop(batches.recv().await.unwrap());
        assert!(matches!(first.answer().await, Err(ForwardError::Unknown(_))));
    }
}
