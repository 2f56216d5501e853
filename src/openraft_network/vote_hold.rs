//! Vote hold: just after its start, a node votes for no candidate that a responding voter is ahead of.
//!
//! The node may have been rolled back to an older copy of its directory, and only a leader can detect that
//! (`log_loss_detector.rs`). Until one calls, a longer log on another voter is the only trace of the entries that this
//! node has lost. `consensus/log_poll.rs` reports those logs.
//!
//! Votes are delayed, not rejected: that voter may be unable to lead, and a rejected candidate would wait for its next
//! timeout. As a candidate, the node delays the votes that it receives. The hold ends with the poll, or when a leader
//! calls, so it never affects the failover of a leader that this node has heard from.

use std::collections::BTreeMap;

use kvorum_core::NodeId;
use openraft::raft::VoteRequest;
use tokio::sync::futures::Notified;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::{LogId, TypeConfig};

/// What the poll has found out about another voter.
#[derive(Debug, Default)]
struct Voter {
    /// The end of its log, if it responded to the last probe.
    log_end: Option<LogId>,
    /// When that probe succeeded or failed.
    probed_at: Option<Instant>,
    /// Whether it takes so long to respond that no vote waits for it.
    is_silent: bool,
}

#[derive(Debug, Default)]
enum State {
    /// The poll has not begun, or has ended.
    #[default]
    Open,
    Polling(BTreeMap<NodeId, Voter>),
    /// This node has heard from a leader, or has led.
    Led,
}

impl State {
    /// Returns whether any polled voter other than `peer` fulfills `condition`.
    fn any_voter_except(&self, peer: NodeId, condition: impl Fn(&Voter) -> bool) -> bool {
        let Self::Polling(voters) = self else { return false };
        voters.iter().any(|(id, voter)| *id != peer && condition(voter))
    }
}

/// Delays this node's votes while its peers are polled.
#[derive(Debug, Default)]
pub(crate) struct VoteHold {
    state: watch::Sender<State>,
    /// Notified when a vote waits for new probes.
    demand: Notify,
}

impl VoteHold {
    /// Waits until no responding voter is ahead of the candidate of `request`, or the poll has ended. Returns `false`
    /// if a leader has called meanwhile, so that the vote must be dropped.
    ///
    /// `peer` is the other party to the vote: the candidate, or the voter that has granted it.
    pub(super) async fn release(&self, request: &VoteRequest<TypeConfig>, peer: NodeId) -> bool {
        let mut state = self.state.subscribe();
        // The target of a transfer has its leader's whole log.
        if request.leadership_transfer_from.is_some() || !matches!(*state.borrow(), State::Polling(_)) {
            return true;
        }

        // A voter may have started since its last probe.
        let arrived_at = Some(Instant::now());
        let is_ahead = |voter: &Voter| voter.log_end > request.last_log_id;
        let is_awaited = |voter: &Voter| !voter.is_silent && voter.probed_at < arrived_at;
        if !state.borrow().any_voter_except(peer, is_ahead) {
            self.demand.notify_waiters();
        }

        let released =
            state.wait_for(|state| !state.any_voter_except(peer, |it| is_ahead(it) || is_awaited(it))).await;
        released.is_ok_and(|state| !matches!(*state, State::Led))
    }

    /// Begins to hold votes for the logs of the other `voters`, unless a leader has called.
    pub(crate) fn begin(&self, voters: impl Iterator<Item = NodeId>) {
        self.state.send_modify(|state| {
            if matches!(state, State::Open) {
                *state = State::Polling(voters.map(|id| (id, Voter::default())).collect());
            }
        });
    }

    /// Releases all votes, because the poll has ended.
    pub(crate) fn end(&self) {
        self.state.send_modify(|state| {
            if matches!(state, State::Polling(_)) {
                *state = State::Open;
            }
        });
    }

    /// Ends the hold for good, because this node has heard from a leader.
    pub(super) fn record_leader(&self) {
        self.state.send_replace(State::Led);
    }

    /// Waits until this node has heard from a leader.
    pub(crate) async fn led(&self) {
        let mut state = self.state.subscribe();
        let _ = state.wait_for(|state| matches!(state, State::Led)).await;
    }

    /// Returns a future that completes once a vote waits for new probes, even if that is before its first poll.
    pub(crate) fn demand(&self) -> Notified<'_> {
        self.demand.notified()
    }

    /// Records the result of a probe of `voter`: the end of its log, or `None` if the probe has failed.
    pub(crate) fn record_probe(&self, voter: NodeId, log_end: Option<LogId>) {
        self.update(voter, |voter| {
            voter.log_end = log_end;
            voter.probed_at = Some(Instant::now());
        });
    }

    /// Records whether `voter` has left its last probe unanswered for too long.
    pub(crate) fn set_silent(&self, voter: NodeId, is_silent: bool) {
        self.update(voter, |voter| voter.is_silent = is_silent);
    }

    fn update(&self, voter: NodeId, change: impl FnOnce(&mut Voter)) {
        self.state.send_modify(|state| {
            if let State::Polling(voters) = state
                && let Some(voter) = voters.get_mut(&voter)
            {
                change(voter);
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt as _;

    use super::*;
    use crate::Vote;

    const WITNESS: NodeId = 1;
    const CANDIDATE: NodeId = 2;

    fn log_id(term: u64, index: u64) -> LogId {
        LogId::new(Vote::new(term, WITNESS).leader_id, index)
    }

    /// Returns the hold of a third node that has just started, and a candidate's request.
    fn started() -> (VoteHold, VoteRequest<TypeConfig>) {
        let hold = VoteHold::default();
        hold.begin([WITNESS, CANDIDATE].into_iter());
        (hold, VoteRequest::new(Vote::new(6, CANDIDATE), Some(log_id(5, 10))))
    }

    #[test]
    fn vote_waits_for_a_new_probe_and_then_only_for_a_voter_that_is_ahead() {
        for (log_end, expected) in [
            (None, Some(true)),
            (Some(log_id(5, 10)), Some(true)),
            (Some(log_id(4, 99)), Some(true)),
            (Some(log_id(5, 11)), None),
            (Some(log_id(6, 9)), None),
        ] {
            let (hold, request) = started();
            let demand = hold.demand();
            let mut vote = pin!(hold.release(&request, CANDIDATE));
            assert_eq!((vote.as_mut().now_or_never(), demand.now_or_never()), (None, Some(())));
            hold.record_probe(WITNESS, log_end);
            assert_eq!(vote.now_or_never(), expected, "{log_end:?}");
        }
    }

    #[test]
    fn vote_does_not_wait_for_a_silent_voter_or_in_a_transfer() {
        let (hold, mut request) = started();
        hold.set_silent(WITNESS, true);
        assert_eq!(hold.release(&request, CANDIDATE).now_or_never(), Some(true));

        hold.record_probe(WITNESS, Some(log_id(5, 11)));
        assert_eq!(hold.release(&request, CANDIDATE).now_or_never(), None, "a late response counts");
        request.leadership_transfer_from = Some(Vote::new_committed(5, WITNESS));
        assert_eq!(hold.release(&request, CANDIDATE).now_or_never(), Some(true));
    }

    #[test]
    fn held_vote_is_cast_when_the_poll_ends_and_dropped_when_a_leader_calls() {
        for leader_calls in [false, true] {
            let (hold, request) = started();
            hold.record_probe(WITNESS, Some(log_id(5, 11)));
            let mut vote = pin!(hold.release(&request, CANDIDATE));
            assert_eq!(vote.as_mut().now_or_never(), None);
            if leader_calls {
                hold.record_leader();
            }
            hold.end();
            assert_eq!(vote.now_or_never(), Some(!leader_calls));
            assert_eq!(hold.release(&request, CANDIDATE).now_or_never(), Some(true), "a later election");
        }
    }
}
