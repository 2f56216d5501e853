//! A line for few places, in which callers take turns.
//!
//! Somebody with a hundred scans that wait is served as often as somebody with one. A place that is given
//! back goes to the next in line, so that nobody comes in between.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::memory_budget::Holder;

/// The places, and who waits for them.
pub(crate) struct Line {
    state: Mutex<State>,
}

struct State {
    free: usize,
    /// The callers who wait, the next one first, each with its calls in their order. Calls that have given
    /// up go when their turn comes, which a scan can't hold up for longer than its own time.
    callers: VecDeque<(Holder, VecDeque<oneshot::Sender<Turn>>)>,
}

/// A place, given on when dropped.
pub(crate) struct Turn(Arc<Line>);

impl Drop for Turn {
    fn drop(&mut self) {
        let next = self.0.state.lock().next();
        if let Some(next) = next {
            // A call that gives up just now drops its turn, which so goes on to the next.
            drop(next.send(Self(Arc::clone(&self.0))));
        }
    }
}

impl State {
    /// The call whose turn it is; without one the place is free.
    fn next(&mut self) -> Option<oneshot::Sender<Turn>> {
        while let Some((caller, mut calls)) = self.callers.pop_front() {
            let next = std::iter::from_fn(|| calls.pop_front()).find(|call| !call.is_closed());
            if !calls.is_empty() {
                self.callers.push_back((caller, calls));
            }
            if next.is_some() {
                return next;
            }
        }
        self.free += 1;
        None
    }

    fn wait(&mut self, caller: Holder) -> oneshot::Receiver<Turn> {
        let (call, turn) = oneshot::channel();
        match self.callers.iter_mut().find(|(other, _)| *other == caller) {
            Some((_, calls)) => calls.push_back(call),
            None => self.callers.push_back((caller, VecDeque::from([call]))),
        }
        turn
    }
}

impl Line {
    /// A line for so many places, which are all free.
    pub(crate) fn new(places: usize) -> Arc<Self> {
        Arc::new(Self { state: Mutex::new(State { free: places, callers: VecDeque::new() }) })
    }

    /// Takes a place if one is free.
    pub(crate) fn try_take(self: &Arc<Self>) -> Option<Turn> {
        let mut state = self.state.lock();
        state.free = state.free.checked_sub(1)?;
        Some(Turn(Arc::clone(self)))
    }

    /// Takes a place once it is the turn of `caller`.
    ///
    /// # Cancel safety
    /// A call that is dropped leaves the line.
    pub(crate) async fn take(self: &Arc<Self>, caller: Holder) -> Turn {
        let turn = {
            let mut state = self.state.lock();
            match state.free.checked_sub(1) {
                Some(free) => {
                    state.free = free;
                    None
                }
                None => Some(state.wait(caller)),
            }
        };
        match turn {
            None => Turn(Arc::clone(self)),
            Some(turn) => turn.await.expect("a line lasts as long as somebody waits in it"),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn callers_take_turns_however_many_calls_each_has() {
        let line = Line::new(1);
        let [greedy, modest] = [1, 2].map(|last| Holder::at([10, 0, 0, last].into()));
        let held = line.take(greedy).await;
        let mut calls = [greedy, greedy, greedy, modest].map(|caller| Box::pin(line.take(caller)));
        for call in &mut calls {
            assert!(call.as_mut().now_or_never().is_none());
        }
        let [first, given_up, mut last, modest] = calls;
        drop(given_up);
        drop(held);
        drop(first.await);
        let turn = modest.await;
        assert!(last.as_mut().now_or_never().is_none() && line.try_take().is_none());
        drop(turn);
        drop(last.await);
        assert!(line.try_take().is_some());
    }
}
