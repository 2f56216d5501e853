//! Fair queuing: callers are served round-robin, so one with a hundred queued requests is served as often as one with
//! a single request. With only one caller, the order is FIFO.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use kvorum_core::memory_budget::FlowKey;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::task::JoinError;
use tokio_util::sync::CancellationToken;

use crate::tasks::Handle;

/// How long a job keeps its permit while another caller waits.
const TIME_SLICE: Duration = Duration::from_millis(5);
/// Maximum number of preempted jobs per pool, each of which blocks a thread. The simulation has only one thread.
const MAX_PREEMPTED: usize = if cfg!(feature = "simulation") { 0 } else { 128 };

/// A FIFO queue for each caller, served round-robin.
#[derive(Debug)]
pub(crate) struct FairQueue<T> {
    /// The callers that have items, next first.
    order: VecDeque<FlowKey>,
    items: BTreeMap<FlowKey, VecDeque<T>>,
    len: usize,
}

impl<T> Default for FairQueue<T> {
    fn default() -> Self {
        Self { order: VecDeque::new(), items: BTreeMap::new(), len: 0 }
    }
}

impl<T> FairQueue<T> {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Adds `item` after the others of `caller`.
    pub(crate) fn push_back(&mut self, caller: FlowKey, item: T) {
        self.push(caller, item, VecDeque::push_back);
    }

    fn push(&mut self, caller: FlowKey, item: T, push: impl FnOnce(&mut VecDeque<T>, T)) {
        let items = self.items.entry(caller).or_default();
        if items.is_empty() {
            self.order.push_back(caller);
        }
        push(items, item);
        self.len += 1;
    }

    /// Removes the first item of the next caller.
    pub(crate) fn pop_front(&mut self) -> Option<T> {
        let caller = self.order.pop_front()?;
        let items = self.items.get_mut(&caller)?;
        let item = items.pop_front();
        if items.is_empty() {
            self.items.remove(&caller);
        } else {
            self.order.push_back(caller);
        }
        self.len -= 1;
        item
    }

    /// Returns all items, caller by caller.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        self.order.iter().filter_map(|caller| self.items.get(caller)).flatten()
    }

    /// Removes the items for which `keep` returns `false`.
    pub(crate) fn retain(&mut self, mut keep: impl FnMut(&T) -> bool) {
        self.items.retain(|_, items| {
            items.retain(&mut keep);
            !items.is_empty()
        });
        self.order.retain(|caller| self.items.contains_key(caller));
        self.len = self.items.values().map(VecDeque::len).sum();
    }
}

/// Runs a limited number of blocking jobs at a time. Further ones wait in a [`FairQueue`].
pub(crate) struct FairPool(Mutex<State>);

struct State {
    free: usize,
    preempted: usize,
    waiters: FairQueue<oneshot::Sender<Permit>>,
}

/// A permit. It goes directly to the next waiter on drop, so new arrivals cannot barge in.
struct Permit(Arc<FairPool>);

impl Drop for Permit {
    fn drop(&mut self) {
        let mut state = self.0.0.lock();
        let next = std::iter::from_fn(|| state.waiters.pop_front()).find(|waiter| !waiter.is_closed());
        state.free += usize::from(next.is_none());
        drop(state);
        if let Some(next) = next {
            // If the waiter has just cancelled, the permit is dropped again and so passes to the next one.
            drop(next.send(Self(Arc::clone(&self.0))));
        }
    }
}

impl FairPool {
    /// Creates a pool that runs up to `permits` jobs at a time.
    pub(crate) fn new(permits: usize) -> Arc<Self> {
        Arc::new(Self(Mutex::new(State { free: permits, preempted: 0, waiters: FairQueue::default() })))
    }

    /// Runs `work` for `caller` on a blocking thread.
    ///
    /// # Errors
    /// [`JoinError`] if `work` panicked, or the runtime is shutting down.
    ///
    /// # Cancel safety
    /// If the future is dropped, the job leaves the queue, or stops at its next [`Job::may_continue`].
    pub(crate) async fn run<T: Send + 'static>(
        self: &Arc<Self>,
        runtime: &Handle,
        caller: FlowKey,
        work: impl FnOnce(&mut Job) -> T + Send + 'static,
    ) -> Result<T, JoinError> {
        let cancelled = CancellationToken::new();
        let _cancel = cancelled.clone().drop_guard();
        let token = cancelled.clone();
        let threads = runtime.clone();
        let start = move |permit| {
            threads
                .spawn_blocking(move || work(&mut Job { permit, caller, since: Instant::now(), cancelled }))
        };

        let granted = match self.acquire(caller) {
            Ok(permit) => return start(Some(permit)).await,
            Err(granted) => granted,
        };

        // A response stream is polled only while its client reads, and must not sit on a permit meanwhile.
        let queued = token.run_until_cancelled_owned(async move { start(granted.await.ok()).await });
        runtime.spawn(queued).await?.expect("only dropping this future cancels the job")
    }

    /// Takes a free permit, or joins the queue.
    fn acquire(self: &Arc<Self>, caller: FlowKey) -> Result<Permit, oneshot::Receiver<Permit>> {
        let mut state = self.0.lock();
        self.take_free(&mut state).ok_or_else(|| {
            // Cancelled waiters would otherwise pile up behind long jobs.
            if state.waiters.len() % 1_024 == 1_023 {
                state.waiters.retain(|waiter| !waiter.is_closed());
            }
            let (waiter, granted) = oneshot::channel();
            state.waiters.push_back(caller, waiter);
            granted
        })
    }

    fn take_free(self: &Arc<Self>, state: &mut State) -> Option<Permit> {
        state.free = state.free.checked_sub(1)?;
        Some(Permit(Arc::clone(self)))
    }
}

/// A job that a [`FairPool`] has started.
pub(crate) struct Job {
    /// `None` if the job was cancelled while it was preempted.
    permit: Option<Permit>,
    caller: FlowKey,
    /// The start of its time slice.
    since: Instant,
    cancelled: CancellationToken,
}

impl Job {
    /// Returns `false` if the job has been cancelled. If its time slice is over and another caller waits, it first
    /// gives up its permit, and blocks until it gets one again.
    pub(crate) fn may_continue(&mut self) -> bool {
        if let Some(Permit(pool)) = &self.permit
            && self.since.elapsed() >= TIME_SLICE
        {
            self.yield_to_others(&Arc::clone(pool));
            self.since = Instant::now();
        }
        !self.cancelled.is_cancelled()
    }

    fn yield_to_others(&mut self, pool: &FairPool) {
        let mut state = pool.0.lock();
        if state.preempted == MAX_PREEMPTED || state.waiters.order.iter().all(|caller| *caller == self.caller)
        {
            return;
        }
        let (waiter, granted) = oneshot::channel();
        // It resumes before its caller starts another job, so a caller blocks no more threads than there are permits.
        state.waiters.push(self.caller, waiter, VecDeque::push_front);
        state.preempted += 1;
        drop(state);
        self.permit = None;
        let granted = tokio::runtime::Handle::current().block_on(self.cancelled.run_until_cancelled(granted));
        self.permit = granted.and_then(Result::ok);
        pool.0.lock().preempted -= 1;
    }

    /// Takes the job's permit, so that it can be held after the job has returned.
    pub(crate) fn take_permit(&mut self) -> impl Send + use<> {
        self.permit.take()
    }

    /// Continues in `pool`. Returns `false` if the job is not there yet, and no permit is free.
    pub(crate) fn try_move_to(&mut self, pool: &Arc<FairPool>) -> bool {
        if self.permit.as_ref().is_some_and(|permit| Arc::ptr_eq(&permit.0, pool)) {
            return true;
        }
        let Some(permit) = pool.take_free(&mut pool.0.lock()) else { return false };
        self.permit = Some(permit);
        true
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn callers_are_served_round_robin() {
        let mut queue = FairQueue::default();
        for item in ["a1", "a2", "a3", "a4", "c2", "b1", "b3"] {
            queue.push_back(FlowKey::user(item.split_at(1).0), item);
        }
        queue.retain(|item| !item.ends_with('2'));
        assert_eq!(queue.len(), 5);
        let served: Vec<_> = std::iter::from_fn(|| queue.pop_front()).collect();
        assert_eq!(served, ["a1", "b1", "a3", "b3", "a4"]);
        assert!(queue.is_empty() && queue.items.is_empty());
    }

    #[tokio::test]
    async fn endless_job_yields_only_to_another_caller() {
        let (pool, runtime) = (FairPool::new(1), Handle::current());
        let [greedy, modest] = ["greedy", "modest"].map(FlowKey::user);
        let (end, ended) = oneshot::channel();
        let mut endless = Box::pin(pool.run(&runtime, greedy, |job| {
            while job.may_continue() {}
            end.send(()).unwrap();
        }));
        let mut next = Box::pin(pool.run(&runtime, greedy, |_| ()));
        for _ in 0..5 {
            assert!(endless.as_mut().now_or_never().is_none() && next.as_mut().now_or_never().is_none());
            pool.run(&runtime, modest, |_| ()).await.unwrap();
        }
        drop(endless);
        // The permit reaches this job through `next`, although that is not polled.
        pool.run(&runtime, greedy, |_| ()).await.unwrap();
        next.await.unwrap();
        // A job that is cancelled while it is preempted passes its permit on before its thread has returned.
        ended.await.unwrap();
        let state = pool.0.lock();
        assert_eq!((state.free, state.preempted), (1, 0));
    }
}
