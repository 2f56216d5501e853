//! Fair queue for a small number of permits.
//!
//! Callers are served round-robin, so one with a hundred queued scans is served as often as one with a single
//! scan. A released permit goes directly to the next waiter, so new arrivals cannot barge in.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::memory_budget::FlowKey;

/// A semaphore that serves waiting callers round-robin.
pub(crate) struct FairQueue {
    state: Mutex<State>,
}

struct State {
    free: usize,
    /// Waiting callers, next first, each with its requests in FIFO order. Cancelled requests are removed when
    /// they reach the front, which a scan can delay by no more than its own timeout.
    waiters: VecDeque<(FlowKey, VecDeque<oneshot::Sender<FairQueuePermit>>)>,
}

/// A permit, passed to the next waiter on drop.
pub(crate) struct FairQueuePermit(Arc<FairQueue>);

impl Drop for FairQueuePermit {
    fn drop(&mut self) {
        let next = self.0.state.lock().next();
        if let Some(next) = next {
            // If the waiter has just cancelled, the permit is dropped again and so passes to the next one.
            drop(next.send(Self(Arc::clone(&self.0))));
        }
    }
}

impl State {
    /// Returns the next waiter, or frees the permit if there is none.
    fn next(&mut self) -> Option<oneshot::Sender<FairQueuePermit>> {
        while let Some((caller, mut requests)) = self.waiters.pop_front() {
            let next = std::iter::from_fn(|| requests.pop_front()).find(|request| !request.is_closed());
            if !requests.is_empty() {
                self.waiters.push_back((caller, requests));
            }
            if next.is_some() {
                return next;
            }
        }
        self.free += 1;
        None
    }

    fn wait(&mut self, caller: FlowKey) -> oneshot::Receiver<FairQueuePermit> {
        let (request, permit) = oneshot::channel();
        match self.waiters.iter_mut().find(|(other, _)| *other == caller) {
            Some((_, requests)) => requests.push_back(request),
            None => self.waiters.push_back((caller, VecDeque::from([request]))),
        }
        permit
    }
}

impl FairQueue {
    /// Creates a queue with `permits` free permits.
    pub(crate) fn new(permits: usize) -> Arc<Self> {
        Arc::new(Self { state: Mutex::new(State { free: permits, waiters: VecDeque::new() }) })
    }

    /// Acquires a permit if one is free.
    pub(crate) fn try_acquire(self: &Arc<Self>) -> Option<FairQueuePermit> {
        let mut state = self.state.lock();
        state.free = state.free.checked_sub(1)?;
        Some(FairQueuePermit(Arc::clone(self)))
    }

    /// Acquires a permit, waiting in round-robin order with other callers.
    ///
    /// # Cancel safety
    /// Cancel safe: dropping the future leaves the queue.
    pub(crate) async fn acquire(self: &Arc<Self>, caller: FlowKey) -> FairQueuePermit {
        let permit = {
            let mut state = self.state.lock();
            match state.free.checked_sub(1) {
                Some(free) => {
                    state.free = free;
                    None
                }
                None => Some(state.wait(caller)),
            }
        };
        match permit {
            None => FairQueuePermit(Arc::clone(self)),
            Some(permit) => permit.await.expect("the queue outlives its waiters"),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn callers_are_served_round_robin() {
        let queue = FairQueue::new(1);
        let [greedy, modest] = [1, 2].map(|last| FlowKey::from_addr([10, 0, 0, last].into()));
        let held = queue.acquire(greedy).await;
        let mut requests = [greedy, greedy, greedy, modest].map(|caller| Box::pin(queue.acquire(caller)));
        for request in &mut requests {
            assert!(request.as_mut().now_or_never().is_none());
        }
        let [first, cancelled, mut last, modest] = requests;
        drop(cancelled);
        drop(held);
        drop(first.await);
        let permit = modest.await;
        assert!(last.as_mut().now_or_never().is_none() && queue.try_acquire().is_none());
        drop(permit);
        drop(last.await);
        assert!(queue.try_acquire().is_some());
    }
}
