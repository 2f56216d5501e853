//! Rounds: lets concurrent requests share one exchange with the leader or with a quorum.
//!
//! While one round is in flight, new requests queue for the next. They must not join the round in flight, because
//! it may have started before a write they have to observe was acknowledged. A round that takes long, on a distant or
//! dead connection, does not hold back the next, and its requests join later rounds too. Any round that started
//! after a request arrived may answer it, so executing a request twice must be harmless.
//!
//! If no round is in flight, a client's request runs one on its own thread, because the hop to Raft's thread and
//! back would be a fifth of its latency. All other rounds run on Raft's runtime, so a busy worker thread
//! delays other requests by at most one round.

use std::mem;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select_all;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::openraft_network::forward::ForwardError;
use crate::tasks::{self, Handle};

/// Maximum number of yields while collecting requests for a round.
const MAX_YIELDS: usize = 8;
/// How long a round in flight holds back the next one.
const PIPELINING_DELAY: Duration = Duration::from_millis(20);
/// Added to that delay for each earlier round that is still in flight. Each needs a connection, so this limits
/// them to about 40 within the default request timeout.
const DELAY_PER_SLOW_ROUND: Duration = Duration::from_millis(5);
/// Interval at which a request without a response joins another round.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// A kind of round. Clones share their queue.
pub(crate) trait Round: Clone + Send + Sync + 'static {
    /// What one caller asks for.
    type Request: Clone + Send + Sync;
    /// What it receives.
    type Response: Send;

    /// Returns the queue in which requests wait for the next round.
    fn queue(&self) -> &RoundQueue<Self::Request, Self::Response>;

    /// Runs one round, and returns a response for each of `requests`, in order.
    fn run(
        &self,
        requests: Vec<Self::Request>,
    ) -> impl Future<Output = Result<Vec<Self::Response>, ForwardError>> + Send;
}

/// The kind of thread on which a request waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reader {
    /// An API worker thread. It never blocks, so other requests can safely wait for a round that runs on it.
    ApiWorker,
    /// Any other thread.
    Other,
}

/// The requests that wait for a round. Their callers limit their number.
pub(crate) struct RoundQueue<Request, Response> {
    /// Raft's runtime.
    runtime: Handle,
    state: Mutex<QueueState<Request, Response>>,
    /// Has a clone for each round in flight that no longer holds back the next.
    slow_rounds: Arc<()>,
}

struct QueueState<Request, Response> {
    /// Whether a task is running rounds for this queue.
    busy: bool,
    waiting: Vec<Waiter<Request, Response>>,
}

type Waiter<Request, Response> = (Request, oneshot::Sender<Result<Response, ForwardError>>);

impl<Request, Response> RoundQueue<Request, Response> {
    /// Creates an empty queue for the node whose Raft runs on `runtime`.
    pub(crate) fn new(runtime: &Handle) -> Self {
        let state = Mutex::new(QueueState { busy: false, waiting: Vec::new() });
        Self { runtime: runtime.clone(), state, slow_rounds: Arc::default() }
    }

    /// Marks the queue idle if no request is waiting, and returns whether it did.
    fn try_go_idle(&self) -> bool {
        let mut state = self.state.lock();
        state.busy = !state.waiting.is_empty();
        !state.busy
    }

    /// Yields to runnable tasks for as long as each yield adds requests. A completed round wakes many callers
    /// at once, and the work they unblock produces the next requests.
    async fn collect_requests(&self) {
        let mut collected = 0;
        for _ in 0..MAX_YIELDS {
            tokio::task::yield_now().await;
            let waiting = self.state.lock().waiting.len();
            if waiting <= collected {
                return;
            }
            collected = waiting;
        }
    }
}

/// Returns the response to `request` from a round that starts after this call.
///
/// # Errors
/// The error of that round, or [`ForwardError::Unavailable`] if the node is stopping.
pub(crate) async fn join<R: Round>(
    round: &R,
    request: R::Request,
    reader: Reader,
) -> Result<R::Response, ForwardError> {
    let mut latest = enqueue(round, request.clone(), reader);
    let mut earlier = Vec::new();
    let mut response = tokio::time::timeout(RETRY_INTERVAL, &mut latest).await;
    loop {
        if let Ok(result) = response {
            return result
                .unwrap_or_else(|_| Err(ForwardError::Unavailable("the node is stopping".to_owned())));
        }
        earlier.push(mem::replace(&mut latest, enqueue(round, request.clone(), reader)));
        let any = select_all(earlier.iter_mut().chain([&mut latest]));
        response = tokio::time::timeout(RETRY_INTERVAL, any).await.map(|(result, ..)| result);
    }
}

/// Queues `request` for the next round, and starts that if no round holds it back.
fn enqueue<R: Round>(
    round: &R,
    request: R::Request,
    reader: Reader,
) -> oneshot::Receiver<Result<R::Response, ForwardError>> {
    let queue = round.queue();
    let (sender, receiver) = oneshot::channel();
    let was_busy = {
        let mut state = queue.state.lock();
        state.waiting.push((request, sender));
        mem::replace(&mut state.busy, true)
    };

    if !was_busy {
        let owner = RoundOwner(round.clone());
        match reader {
            Reader::ApiWorker => {
                tasks::nearest(&queue.runtime).spawn(async move { drop(owner.run_round().await) });
            }
            Reader::Other => drop(owner),
        }
    }
    receiver
}

/// Ownership of a queue's rounds. On drop, including when a caller's thread exits, any remaining rounds move to
/// Raft's runtime.
struct RoundOwner<R: Round>(R);

impl<R: Round> RoundOwner<R> {
    /// Runs a round, and returns the ownership unless no request was waiting or the round was slow.
    async fn run_round(self) -> Option<Self> {
        let round = self.0.clone();
        let queue = round.queue();
        queue.collect_requests().await;
        let waiting = {
            let mut state = queue.state.lock();
            debug_assert!(state.busy, "only the owner of a queue starts its rounds");
            mem::take(&mut state.waiting)
        };
        if waiting.is_empty() {
            return None;
        }

        // New requests wait for this round, but only so long. Each slow round still in flight extends that time.
        let slow_rounds = u32::try_from(Arc::strong_count(&queue.slow_rounds) - 1).unwrap_or(u32::MAX);
        let delay = PIPELINING_DELAY + DELAY_PER_SLOW_ROUND.saturating_mul(slow_rounds);
        let mut responding = pin!(respond(&round, waiting));
        if tokio::time::timeout(delay, &mut responding).await.is_ok() {
            return Some(self);
        }

        // Give up the ownership, so that the next round can start while this one finishes.
        let _slow = Arc::clone(&queue.slow_rounds);
        drop(self);
        responding.await;
        None
    }
}

impl<R: Round> Drop for RoundOwner<R> {
    fn drop(&mut self) {
        let queue = self.0.queue();
        if queue.try_go_idle() {
            return;
        }

        // The task creates its own owner, since a runtime that has stopped drops new tasks at once.
        let round = self.0.clone();
        queue.runtime.spawn(async move {
            let mut owner = Some(Self(round));
            while let Some(current) = owner {
                owner = current.run_round().await;
            }
        });
    }
}

/// Runs one round for the `waiting` requests, and delivers its responses.
async fn respond<R: Round>(round: &R, waiting: Vec<Waiter<R::Request, R::Response>>) {
    let (requests, callers): (Vec<_>, Vec<_>) = waiting.into_iter().unzip();
    match round.run(requests).await {
        Ok(responses) => {
            for (caller, response) in callers.into_iter().zip(responses) {
                let _ = caller.send(Ok(response));
            }
        }
        Err(error) => {
            for caller in callers {
                let _ = caller.send(Err(error.clone()));
            }
        }
    }
}
