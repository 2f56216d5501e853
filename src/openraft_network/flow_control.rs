//! Flow control: a follower that lags in applying entries acknowledges new ones late.
//!
//! Raft commits what a quorum has on disk, so a leader can run ahead of followers that apply more slowly, until their
//! clients time out. A late acknowledgement delays a commit only if the quorum needs that follower. Clients that wait for
//! their responses then slow down to its speed, while a follower that is not needed slows nobody (I14).
//!
//! To Raft this is only network delay. Heartbeats, votes and leadership checks are single requests, and are never held.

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
use crate::store::StateMachineStore;
use crate::store::log::timeline::Timeline;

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
    catch_up: Mutex<CatchUp>,
}

impl FlowControl {
    /// Creates the flow control of a `node` that has just started.
    pub(super) fn new(node: NodeId, timeline: Arc<Timeline>, state_machine: StateMachineStore) -> Self {
        Self { node, timeline, state_machine, catch_up: Mutex::new(CatchUp::Pending) }
    }

    /// Records the commit index in an append from the leader.
    pub(super) fn record_leader_commit(&self, committed: u64) {
        self.catch_up.lock().advance(committed, self.applied(), Instant::now());
    }

    /// Records that a snapshot has been installed, after which the node catches up again.
    pub(super) fn record_snapshot(&self) {
        *self.catch_up.lock() = CatchUp::Pending;
    }

    /// Returns how long after its arrival an append may be acknowledged now.
    pub(super) fn hold(&self) -> Duration {
        let lag = self.timeline.time_since_commit(self.applied() + 1);
        if lag <= TOLERATED_LAG || !self.would_help() {
            return Duration::ZERO;
        }
        lag.saturating_sub(TOLERATED_LAG).min(MAX_HOLD)
    }

    /// Returns whether the lag comes from the rate of writes, and this node could lower that rate.
    fn would_help(&self) -> bool {
        let has_caught_up = *self.catch_up.lock() == CatchUp::Done;
        let is_applying =
            !self.state_machine.apply_halted() && self.state_machine.time_since_apply() < STANDSTILL;
        has_caught_up && is_applying && self.state_machine.has_voter(self.node)
    }

    fn applied(&self) -> u64 {
        self.state_machine.applied_index().load(Ordering::Acquire)
    }
}

/// The progress of a node through what it has missed, which is no sign that writes are too fast for it.
///
/// It is counted in rounds, as in section 4.2.1 of Ongaro's dissertation. Each applies what the leader had committed at
/// its start. The node has caught up after a short round. After one that is no shorter than the last, it never will.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CatchUp {
    /// The node does not know the leader's commit index yet.
    Pending,
    Round {
        end_index: u64,
        started_at: Instant,
        previous_round: Duration,
    },
    Done,
}

impl CatchUp {
    /// Starts or ends a round, given the leader's `committed` index and this node's `applied` index.
    fn advance(&mut self, committed: u64, applied: u64, now: Instant) {
        let next_round =
            |previous_round| Self::Round { end_index: committed, started_at: now, previous_round };
        match *self {
            Self::Pending => *self = next_round(Duration::MAX),
            Self::Round { end_index, started_at, previous_round } if applied >= end_index => {
                let took = now - started_at;
                let is_last = took <= TOLERATED_LAG || took >= previous_round;
                *self = if is_last { Self::Done } else { next_round(took) };
            }
            Self::Round { .. } | Self::Done => {}
        }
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
    use crate::LogId;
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

    /// Returns after how many of the rounds with these durations in milliseconds a node has finished catching up.
    fn rounds_until_done(rounds: &[u64]) -> Option<usize> {
        let mut now = Instant::now();
        let mut committed = 1_000;
        let mut catch_up = CatchUp::Pending;
        catch_up.advance(committed, 0, now);
        for (finished, millis) in (1..).zip(rounds) {
            let end_index = committed;
            committed += 1_000;
            catch_up.advance(committed, end_index - 1, now);
            assert_ne!(catch_up, CatchUp::Done);

            now += Duration::from_millis(*millis);
            catch_up.advance(committed, end_index, now);
            if catch_up == CatchUp::Done {
                return Some(finished);
            }
        }
        None
    }

    #[test]
    fn catch_up_lasts_while_the_node_gains_on_the_leader() {
        assert_eq!(rounds_until_done(&[10]), Some(1));
        assert_eq!(rounds_until_done(&[60_000, 9_000, 1_000]), None);
        assert_eq!(rounds_until_done(&[60_000, 9_000, 1_000, 200]), Some(4));
        assert_eq!(rounds_until_done(&[2_000, 3_000, 4_500]), Some(2));
    }
}
