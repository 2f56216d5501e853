//! Detects, on the leader, a follower that has lost log entries which it had acknowledged.
//!
//! A follower acknowledges only what is on its disk, and a leader never truncates its own log. So a conflict at
//! or below an entry that the follower had acknowledged *before the request was sent* proves a loss, as after the
//! rollback of a virtual machine. A heartbeat names the last acknowledged entry, so an idle leader notices too.
//!
//! Openraft then resets its progress and refills the follower (`allow_log_reversion`). Until the follower has
//! acknowledged everything that this leader had sent it before the loss, each append carries that position in
//! a header, and the follower does not vote until it has reached it (`vote_guard.rs`).
//!
//! Unlike the admission of an empty node, the refill waits for no quorum without the follower: with two voters,
//! or with three of which one is down, there would be none.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kvorum_core::NodeId;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::store::data_dir::LogPosition;
use crate::{LogId, Vote};

/// What each follower was sent and has acknowledged while this node leads.
#[derive(Debug, Default)]
pub struct Followers(Mutex<BTreeMap<NodeId, (Vote, SharedProgress)>>);

type SharedProgress = Arc<Mutex<Progress>>;

/// Replication progress of one follower under one vote.
#[derive(Debug, Default)]
struct Progress {
    /// The leader's term and the highest index sent. The follower can have acknowledged nothing beyond it.
    sent: Option<LogPosition>,
    /// The highest index acknowledged since the last loss.
    acknowledged: Option<u64>,
    /// Counts losses, so that responses to requests sent before a loss are ignored.
    losses: u64,
    /// The position that the follower must reach before it votes again.
    refill_to: Option<LogPosition>,
    /// When the last response arrived that accepts the vote.
    responded_at: Option<Instant>,
}

impl Progress {
    fn record_loss(&mut self) {
        (self.acknowledged, self.refill_to) = (None, self.sent);
        self.losses += 1;
    }
}

impl Followers {
    /// Starts to track requests to `follower` under `vote`. Call it before the first one is sent.
    pub(super) fn track(&self, follower: NodeId, vote: Vote) -> Tracker {
        let mut all = self.0.lock();
        let known = all.entry(follower).or_insert_with(|| (vote, Arc::default()));
        if known.0 < vote {
            *known = (vote, Arc::default());
        }
        // A late request from an earlier term says nothing about this one.
        let progress = if known.0 == vote { Arc::clone(&known.1) } else { Arc::default() };
        drop(all);
        let (acknowledged, losses) = {
            let progress = progress.lock();
            (progress.acknowledged, progress.losses)
        };
        Tracker { follower, vote, progress, acknowledged, losses }
    }

    /// Forgets `follower` when it is added, because a re-added member may be a different node.
    pub(super) fn forget(&self, follower: NodeId) {
        self.0.lock().remove(&follower);
    }

    /// Records that `follower` has rejoined with an empty log. This clears its acknowledged index, so that
    /// the log conflicts it is about to return are not detected as a second loss.
    pub fn record_empty(&self, follower: NodeId) {
        if let Some((_, progress)) = self.0.lock().get(&follower) {
            progress.lock().record_loss();
        }
    }

    /// Returns the followers from which a response that accepts `vote` has arrived `since` an instant, however late.
    pub(crate) fn responders(&self, vote: Vote, since: Instant) -> BTreeSet<NodeId> {
        let all = self.0.lock();
        let active = all
            .iter()
            .filter(|(_, (it, progress))| *it == vote && progress.lock().responded_at >= Some(since));
        active.map(|(follower, _)| *follower).collect()
    }

    /// Returns the position that `follower` must reach before it votes again, while it is being refilled.
    pub fn refill_to(&self, follower: NodeId) -> Option<LogPosition> {
        self.0.lock().get(&follower)?.1.lock().refill_to
    }
}

/// A conflict superseded by later acknowledgements from the follower. Openraft would mistake it for a loss.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the follower has acknowledged the entry since it reported this conflict")]
pub(super) struct StaleConflict;

/// A follower has accepted this node as the leader of a later term than the request's.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the follower knows this node as the leader of the later term {0}; if that persists, this node was rolled back"
)]
pub(super) struct OwnLaterTerm(u64);

/// Returns whether a follower's vote `theirs` names the sender of `ours` as the leader of a later term. The
/// sender has either forgotten that term in a rollback or won it since, so no other node has deposed it.
pub(crate) fn is_own_later_term(ours: &Vote, theirs: &Vote) -> bool {
    let sender = ours.leader_id;
    let leader = theirs.leader_id;
    theirs.is_committed() && leader.node_id == sender.node_id && leader.term > sender.term
}

/// Tracks one request, or one stream of requests whose responses arrive in order.
#[derive(Debug, Clone)]
pub(super) struct Tracker {
    follower: NodeId,
    vote: Vote,
    progress: SharedProgress,
    /// The highest index that the follower had acknowledged before it handled the next request.
    acknowledged: Option<u64>,
    losses: u64,
}

impl Tracker {
    /// Returns the highest index that the follower is known to have.
    pub(super) fn acknowledged(&self) -> Option<u64> {
        self.acknowledged
    }

    /// Records that the log up to `last` is about to be sent.
    pub(super) fn record_sent(&self, last: Option<LogId>) {
        let sent = last.map(|last| LogPosition { term: self.vote.leader_id.term, index: last.index });
        let mut progress = self.progress.lock();
        progress.sent = progress.sent.max(sent);
    }

    /// Records that the follower has the log up to `matched` on disk.
    pub(super) fn record_acknowledged(&mut self, matched: Option<LogId>) {
        let mut progress = self.progress.lock();
        progress.responded_at = Some(Instant::now());
        if progress.losses != self.losses {
            return;
        }
        self.acknowledged = self.acknowledged.max(matched.map(|matched| matched.index));
        progress.acknowledged = progress.acknowledged.max(self.acknowledged);
        if progress.refill_to.take_if(|end| matched.map(LogPosition::from) >= Some(*end)).is_some() {
            tracing::info!(node = self.follower, "follower is refilled and may vote again");
        }
    }

    /// Checks the follower's vote in a response.
    ///
    /// # Errors
    /// [`OwnLaterTerm`] when Openraft must not see the vote. It would lead that term again without an election,
    /// and a node that was rolled back would reuse the log ids of entries that it has lost.
    pub(super) fn check_vote(&self, theirs: &Vote) -> Result<(), OwnLaterTerm> {
        if is_own_later_term(&self.vote, theirs) { Err(OwnLaterTerm(theirs.leader_id.term)) } else { Ok(()) }
    }

    /// Records that the follower lacks the entry `at`, and starts a refill if it had acknowledged that entry.
    ///
    /// # Errors
    /// [`StaleConflict`] when Openraft must not see the conflict.
    pub(super) fn record_conflict(&self, at: LogId) -> Result<(), StaleConflict> {
        let mut progress = self.progress.lock();
        progress.responded_at = Some(Instant::now());
        if progress.losses == self.losses && Some(at.index) <= self.acknowledged {
            tracing::error!(
                code = "log_entries_lost",
                node = self.follower,
                acknowledged_index = progress.acknowledged,
                missing_index = at.index,
                "a follower has lost log entries that it had acknowledged; it does not vote until it is refilled"
            );
            progress.record_loss();
        }
        if Some(at.index) <= progress.acknowledged { Err(StaleConflict) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::log::codec::LeaderId;

    fn entry(index: u64) -> LogId {
        LogId::new(LeaderId { term: 5, node_id: 1 }, index)
    }

    fn track(followers: &Followers) -> Tracker {
        followers.track(2, Vote::new_committed(5, 1))
    }

    /// Follower 2 was sent the log up to entry 30 and has acknowledged it up to entry 20.
    fn followers() -> Followers {
        let followers = Followers::default();
        let mut stream = track(&followers);
        stream.record_sent(Some(entry(30)));
        stream.record_acknowledged(Some(entry(20)));
        followers
    }

    #[test]
    fn conflict_at_acknowledged_entry_starts_refill_to_last_sent_entry() {
        let followers = followers();
        assert_eq!(track(&followers).record_conflict(entry(21)), Ok(()));
        assert_eq!(followers.refill_to(2), None, "entry 21 was never acknowledged");
        assert_eq!(track(&followers).record_conflict(entry(20)), Ok(()));
        let end = Some(LogPosition { term: 5, index: 30 });
        assert_eq!(followers.refill_to(2), end, "an acknowledgement of entry 30 may be in flight");

        let mut refill = track(&followers);
        refill.record_sent(Some(entry(40)));
        assert_eq!(refill.record_conflict(entry(8)), Ok(()));
        refill.record_acknowledged(Some(entry(29)));
        assert_eq!(followers.refill_to(2), end, "the search for the matching entry is no second loss");
        refill.record_acknowledged(Some(entry(30)));
        assert_eq!(followers.refill_to(2), None);
    }

    #[test]
    fn conflict_overtaken_by_acknowledgement_is_no_loss() {
        let followers = followers();
        let slow = track(&followers);
        track(&followers).record_acknowledged(Some(entry(30)));
        assert_eq!(slow.record_conflict(entry(25)), Err(StaleConflict));
        assert_eq!(followers.refill_to(2), None);
    }

    #[test]
    fn responses_from_before_a_loss_neither_end_nor_restart_the_refill() {
        let followers = followers();
        let (mut stream, heartbeat) = (track(&followers), track(&followers));
        assert_eq!(track(&followers).record_conflict(entry(20)), Ok(()));
        stream.record_acknowledged(Some(entry(30)));
        assert!(followers.refill_to(2).is_some());
        track(&followers).record_acknowledged(Some(entry(30)));
        assert_eq!(heartbeat.record_conflict(entry(20)), Err(StaleConflict));
        assert_eq!(followers.refill_to(2), None);
    }

    #[test]
    fn acknowledgements_count_only_for_their_leadership_and_member() {
        let followers = followers();
        let next = || followers.track(2, Vote::new_committed(7, 1));
        next().record_sent(Some(entry(30)));
        track(&followers).record_acknowledged(Some(entry(30)));
        assert_eq!((next().record_conflict(entry(20)), followers.refill_to(2)), (Ok(()), None));
        next().record_acknowledged(Some(entry(30)));
        followers.forget(2);
        next().record_sent(Some(entry(30)));
        assert_eq!((next().record_conflict(entry(20)), followers.refill_to(2)), (Ok(()), None));
    }
}
