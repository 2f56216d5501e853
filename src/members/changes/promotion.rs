//! Automatic promotion: the leader promotes a learner that was added as a voter, once it has caught up.
//!
//! The intent to vote is replicated state (`store/apply/members.rs`). It survives the loss of the leader, of the
//! operator's request and of the learner's data directory.
//!
//! The state machine ends the intent when it applies the membership entry of a promotion, a removal or a switchover. It
//! also checks the condition of every change to a member's attributes.

use std::collections::BTreeSet;
use std::sync::Weak;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kvorum_api::ErrorCode;
use kvorum_core::NodeId;
use kvorum_core::error::Error;
use openraft::{ChangeMembers, ServerState};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::Changes;
use crate::consensus::raft_status::RaftStatus;
use crate::deadline::Deadline;
use crate::members::peers::progress::{POLL_INTERVAL, target_voters};
use crate::members::peers::quorum::Unavailable;

/// Interval between checks of the learners' progress.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Additional delay after a check that has probed the voters in vain.
const RETRY_BACKOFF: Duration = Duration::from_millis(400);
/// How long a learner that waits only for a voter delays its readiness. The repair of that voter may be waiting for
/// this node.
const MAX_READINESS_DELAY: Duration = Duration::from_secs(10);

/// Promotes learners while node `id` leads, and times its own wait while it is one. Runs until Raft stops.
pub(super) async fn run(changes: Weak<Changes>, id: NodeId, mut raft_status: watch::Receiver<RaftStatus>) {
    let mut own_wait = OwnWait::default();
    let mut promoter = Promoter::default();
    loop {
        // A wait that has begun needs another check to end it, even if no learner is left.
        let is_waiting = own_wait.has_begun();
        if raft_status.wait_for(|status| is_waiting || has_work(status, id)).await.is_err() {
            return;
        }
        sleep(CHECK_INTERVAL + promoter.backoff).await;

        let Some(changes) = changes.upgrade() else { return };
        own_wait.count_check(&changes);
        promoter.promote_next(&changes).await;
    }
}

/// Returns whether node `id` is a learner, or leads a cluster that has one.
fn has_work(status: &RaftStatus, id: NodeId) -> bool {
    let is_leader = status.state == ServerState::Leader;
    let mut learners = status.membership.membership().non_write_voter_ids();
    learners.any(|learner| is_leader || learner == id)
}

/// The learner's side: how long this node has waited for a promotion that only another voter can be delaying.
#[derive(Default)]
struct OwnWait {
    /// Counted in checks, so that a pause of the process does not count.
    waited: Duration,
}

impl OwnWait {
    fn has_begun(&self) -> bool {
        !self.waited.is_zero()
    }

    /// Counts one check, and defers the promotion once the wait has reached [`MAX_READINESS_DELAY`].
    fn count_check(&mut self, changes: &Changes) {
        let voters = target_voters(&changes.consensus.raft_status().membership);
        // A sole voter is the leader, which is not missing. See `check_promotion` for the other condition.
        let needs_other_voters = voters.len() > 1 && raises_quorum(&voters);
        let has_caught_up = changes.consensus.probe_failure().is_none() && changes.node.is_healthy();
        if !changes.has_intent() {
            self.waited = Duration::ZERO;
        } else if needs_other_voters && has_caught_up {
            self.waited += CHECK_INTERVAL;
        }
        changes.is_promotion_deferred.store(self.waited >= MAX_READINESS_DELAY, Ordering::Relaxed);
    }
}

/// The leader's side: attempts promotions, and logs what blocks them.
#[derive(Default)]
struct Promoter {
    /// Additional delay before the next attempt.
    backoff: Duration,
    /// Why the last attempt failed, so that a lasting blocker is logged once.
    last_blocker: Option<String>,
}

impl Promoter {
    async fn promote_next(&mut self, changes: &Changes) {
        let Err(error) = changes.promote_next().await else {
            *self = Self::default();
            return;
        };
        let reason = error.to_string();
        if self.last_blocker.as_ref() != Some(&reason) {
            tracing::info!(reason, "learner not promoted yet; retrying");
        }
        self.last_blocker = Some(reason);
        self.backoff = RETRY_BACKOFF;
    }
}

/// Returns whether a majority of `voters` and one more node is larger than a majority of `voters`.
fn raises_quorum(voters: &BTreeSet<NodeId>) -> bool {
    !voters.len().is_multiple_of(2)
}

impl Changes {
    /// Returns whether this node was added as a voter and does not vote yet.
    fn has_intent(&self) -> bool {
        // Every linearizable read gets here, so a voter does not read the store.
        !self.node.state_machine.has_voter(self.node.id())
            && self.peers.awaiting_promotion().contains(&self.node.id())
    }

    /// Returns whether this node serves as a learner, because its promotion has been waiting for another voter.
    pub(crate) fn is_promotion_deferred(&self) -> bool {
        self.is_promotion_deferred.load(Ordering::Relaxed)
    }

    /// Returns whether this node must not pass a health check yet, although it may be able to serve.
    ///
    /// In etcd, a member that was added as a voter votes by the time it serves a read. A rolling replacement then stops
    /// the next member, which would lose quorum if this one were still a learner.
    pub(crate) fn awaits_promotion(&self) -> bool {
        self.has_intent() && !self.is_promotion_deferred()
    }

    /// Waits until this node votes or its promotion is deferred, if it was added as a voter.
    ///
    /// # Errors
    /// [`Error::ReadTimeout`] at the deadline.
    pub(crate) async fn wait_for_promotion(&self, deadline: Deadline) -> Result<(), Error> {
        while self.awaits_promotion() {
            if deadline.has_passed() {
                return Err(Error::ReadTimeout(deadline.timeout));
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Waits on the leader until learner `id`, which has caught up, votes.
    ///
    /// # Errors
    /// [`Error::Conflict`] with `no_quorum` if it waits for a voter, and [`Error::StillRunning`] on timeout.
    pub(super) async fn wait_until_promoted(&self, id: NodeId) -> Result<(), Error> {
        let started = Instant::now();
        let timeout = self.node.request_timeout();
        while !self.node.state_machine.has_voter(id) {
            self.require_addition(id, true)?;
            let voters = target_voters(&self.consensus.raft_status().membership);
            if started.elapsed() >= 2 * RETRY_BACKOFF && !voters.contains(&id) {
                self.check_promotion(id, voters).await?;
            }
            if started.elapsed() >= timeout {
                return Err(Error::StillRunning(format!(
                    "learner {id} has caught up, but was not promoted within {timeout:?}; see `kvorum status` or `etcdctl member list`"
                )));
            }
            sleep(CHECK_INTERVAL).await;
        }
        Ok(())
    }

    /// Promotes a learner that awaits it and has caught up, if there is one and this node leads.
    async fn promote_next(&self) -> Result<(), Error> {
        let RaftStatus { state, membership, .. } = self.consensus.raft_status();
        if state != ServerState::Leader || membership.membership().get_joint_config().len() > 1 {
            return Ok(());
        }
        let Some(id) = self.promotable().await else { return Ok(()) };
        // The probe of a dead voter must not hold the lock, which its removal needs. If an operator's change comes in
        // between, the precondition fails.
        self.check_promotion(id, target_voters(&membership)).await?;
        let _membership_guard = self.leadership.membership_lock.lock().await;
        if self.consensus.raft_status().membership != membership {
            return Ok(());
        }
        self.change_if(&membership, ChangeMembers::AddVoterIds([id].into()), "promoting the learner").await?;
        tracing::info!(node = id, "promoted a learner that has caught up");
        Ok(())
    }

    /// Checks that learner `id` may join `voters` now. With three voters of which one is dead, every quorum would
    /// need it.
    async fn check_promotion(&self, id: NodeId, voters: BTreeSet<NodeId>) -> Result<(), Error> {
        if !raises_quorum(&voters) {
            return self.peers.require_current_quorum().await;
        }
        let Unavailable { cannot_vote, unreachable } = self.peers.unavailable_among(&voters).await;
        let missing = Vec::from_iter(&cannot_vote | &unreachable);
        if missing.is_empty() {
            return Ok(());
        }
        let message = format!(
            "node {id} was added, but stays a learner while the voters {missing:?} are unreachable or cannot vote yet, because another voter would raise the quorum; it is promoted when they return, or when one of them is removed"
        );
        Err(Error::Conflict { code: ErrorCode::NoQuorum, message })
    }
}
