//! Flow control: a follower that lags in applying entries acknowledges new ones late.
//!
//! Raft commits what a quorum has on disk, so a leader can run ahead of followers that apply more slowly, until their
//! clients time out. A late acknowledgement delays a commit only if the quorum needs that follower. Clients that wait for
//! their responses then slow down to its speed, while a follower that is not needed slows nobody (I14).
//!
//! To Raft this is only network delay. Heartbeats, votes and leadership checks are single requests, and are never held.
//!
//! The *apply lag* is the time for which the oldest unapplied entry has been committed. A voter holds each response for
//! the part of that lag that it does not tolerate. It holds nothing where fewer writes would not help: while apply
//! stands still, or while writes arrive less than half as fast as it applies them, as after a bulk load or a restart.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::stream::{self, Fuse};
use futures_util::{Stream, StreamExt as _};
use kvorum_core::NodeId;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

use super::wire::StreamResponse;
use crate::raft_types::proposal_bytes;
use crate::store::StateMachineStore;
use crate::store::log::timeline::Timeline;
use crate::store::recent_bytes::RecentBytes;
use crate::{Entry, LogId};

/// The apply lag up to which nothing is held. It covers a flush or a large batch.
const TOLERATED_LAG: Duration = Duration::from_millis(250);
/// The longest hold: half of the time after which the leader gives up on the stream.
const MAX_HOLD: Duration = Duration::from_secs(1);
/// Apply stands still if it has finished no entry for this long, as in a large deletion. Fewer writes would not end that.
const STANDSTILL: Duration = Duration::from_secs(1);
/// Interval at which a hold is reconsidered, so that it ends with the lag.
const RECHECK_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum number of held responses on one stream (I10).
const MAX_HELD_RESPONSES: usize = 16_384;

/// Decides how long this node holds its acknowledgements.
pub(super) struct FlowControl {
    node: NodeId,
    timeline: Arc<Timeline>,
    state_machine: StateMachineStore,
    /// The entries that have arrived recently, and were not committed yet.
    new_writes: Mutex<RecentBytes>,
}

impl FlowControl {
    pub(super) fn new(node: NodeId, timeline: Arc<Timeline>, state_machine: StateMachineStore) -> Self {
        Self { node, timeline, state_machine, new_writes: Mutex::new(RecentBytes::new(Instant::now())) }
    }

    /// Records the `entries` of an append. Those up to `leader_commit` are ones that this node has missed: however fast they
    /// arrive, no writer waits for them.
    pub(super) fn record_append(&self, entries: &[Entry], leader_commit: Option<LogId>) {
        let uncommitted = entries.iter().filter(|entry| Some(entry.log_id) > leader_commit);
        self.new_writes.lock().add(uncommitted.map(proposal_bytes).sum(), Instant::now());
    }

    /// Returns how long after its arrival an append may be acknowledged now.
    pub(super) fn hold(&self) -> Duration {
        let lag = self.timeline.time_since_commit(self.applied() + 1);
        if lag <= TOLERATED_LAG || !self.would_help() {
            return Duration::ZERO;
        }
        lag.saturating_sub(TOLERATED_LAG).min(MAX_HOLD)
    }

    /// Returns whether this node could lower the rate of writes, and that would shorten its lag much. Below half of the
    /// rate at which it applies them, the lag shrinks anyway, whatever has caused it.
    fn would_help(&self) -> bool {
        let now = Instant::now();
        let executed = self.state_machine.recently_executed();
        let is_applying = !self.state_machine.apply_halted() && now - executed.updated_at < STANDSTILL;
        let are_writes_fast = self.new_writes.lock().get(now) >= executed.get(now) / 2.0;
        is_applying && are_writes_fast && self.state_machine.has_voter(self.node)
    }

    fn applied(&self) -> u64 {
        self.state_machine.applied_index().load(Ordering::Acquire)
    }
}

/// The response to an append, once it may be sent.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Released {
    pub(super) response: StreamResponse,
    /// How much earlier it was ready.
    pub(super) held_for: Duration,
}

/// Delays each of `responses` until `hold()` has passed since its append arrived, at the time that comes with it.
///
/// Later appends are processed meanwhile, so holds do not add up. Once `responses` ends, as it does after a rejection,
/// nothing is held any longer.
pub(super) fn hold_responses(
    responses: impl Stream<Item = (Instant, StreamResponse)> + Unpin,
    hold: impl Fn() -> Duration,
) -> impl Stream<Item = Released> {
    let queue = HoldQueue { responses: responses.fuse(), hold, held: VecDeque::new() };
    stream::unfold(queue, |mut queue| async move { Some((queue.next().await?, queue)) })
}

struct HoldQueue<S, F> {
    responses: Fuse<S>,
    hold: F,
    /// Oldest first.
    held: VecDeque<Held>,
}

struct Held {
    response: StreamResponse,
    arrived_at: Instant,
    ready_at: Instant,
}

impl<S: Stream<Item = (Instant, StreamResponse)> + Unpin, F: Fn() -> Duration> HoldQueue<S, F> {
    async fn next(&mut self) -> Option<Released> {
        if self.held.is_empty() {
            let next = self.responses.next().await?;
            self.push(next);
        }

        while let Some(wake_at) = self.next_check() {
            tokio::select! {
                biased;
                next = self.responses.next() => if let Some(next) = next { self.push(next) },
                () = sleep_until(wake_at) => {}
            }
        }

        let Held { response, ready_at, .. } = self.held.pop_front()?;
        Some(Released { response, held_for: ready_at.elapsed() })
    }

    fn push(&mut self, (arrived_at, response): (Instant, StreamResponse)) {
        self.held.push_back(Held { response, arrived_at, ready_at: Instant::now() });
    }

    /// Returns when to look at the oldest response again, or `None` if it is due.
    fn next_check(&self) -> Option<Instant> {
        if self.responses.is_done() || self.held.len() >= MAX_HELD_RESPONSES {
            return None;
        }
        let due_at = self.held.front()?.arrived_at + (self.hold)();
        let now = Instant::now();
        if due_at <= now {
            return None;
        }
        Some(due_at.min(now + RECHECK_INTERVAL))
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::pin::pin;

    use futures_util::FutureExt as _;

    use super::*;
    use crate::store::log::codec::LeaderId;

    const HOUR: Duration = Duration::from_secs(3_600);

    #[expect(clippy::unnecessary_wraps, reason = "it is compared with responses")]
    fn matched(index: u64) -> StreamResponse {
        Ok(Some(LogId::new(LeaderId { term: 1, node_id: 1 }, index)))
    }

    /// Returns the responses to `count` appends that have just arrived.
    fn responses(count: usize) -> impl Stream<Item = (Instant, StreamResponse)> + Unpin {
        let arrived_at = Instant::now();
        stream::iter((0..count as u64).map(move |index| (arrived_at, matched(index))))
    }

    fn held(
        responses: impl Stream<Item = (Instant, StreamResponse)> + Unpin,
        hold: impl Fn() -> Duration,
    ) -> impl Stream<Item = StreamResponse> {
        hold_responses(responses, hold).map(|released| released.response)
    }

    #[tokio::test]
    async fn hold_counts_from_the_arrival_and_does_not_stop_later_appends() {
        const HOLD: Duration = Duration::from_millis(50);
        let started = Instant::now();
        let processed = Cell::new(0);
        let responses = responses(100).inspect(|_| processed.update(|count| count + 1));
        let mut released = pin!(held(responses.chain(stream::pending()), || HOLD));

        assert_eq!(released.next().await, Some(matched(0)));
        assert!(started.elapsed() >= HOLD);
        for index in 1..100 {
            assert_eq!(released.next().now_or_never(), Some(Some(matched(index))));
        }
        assert_eq!(processed.get(), 100);
    }

    #[tokio::test]
    async fn hold_ends_with_the_lag() {
        let hold = Cell::new(HOUR);
        let mut released = pin!(held(responses(1).chain(stream::pending()), || hold.get()));
        assert_eq!(released.next().now_or_never(), None);

        hold.set(Duration::ZERO);
        assert_eq!(tokio::time::timeout(HOUR / 60, released.next()).await, Ok(Some(matched(0))));
    }

    #[tokio::test]
    async fn hold_ends_with_the_stream_and_when_the_queue_is_full() {
        let all = hold_responses(responses(3), || HOUR).count();
        assert_eq!(all.now_or_never(), Some(3));

        let endless = responses(MAX_HELD_RESPONSES).chain(stream::pending());
        let mut released = pin!(held(endless, || HOUR));
        assert_eq!(released.next().now_or_never(), Some(Some(matched(0))));
        assert_eq!(released.next().now_or_never(), None);
    }
}
