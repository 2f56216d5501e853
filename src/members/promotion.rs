//! Automatic promotion: a learner requests promotion once it has caught up.
//!
//! An operator who adds a node says whether it should vote, and the node records that in its data directory.
//! The operator does not have to wait: the learner asks the current leader, which runs the usual promotion
//! checks (`changes.rs`).
//!
//! The marker is kept by the learner, not in the Raft log. It matters only while the learner is running and
//! catching up, so it is available whenever it is needed, and it survives the loss of the leader or of the
//! operator's request. Putting it in the membership would add a field that all releases must encode alike.

use std::collections::BTreeSet;
use std::sync::Weak;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use super::Members;
use super::progress::{POLL_INTERVAL, is_caught_up, target_voters};
use super::quorum::Unavailable;
use crate::StoredMembership;
use crate::consensus::consistency::Consistency;
use crate::deadline::Deadline;
use crate::error::Error;
use crate::openraft_network::forward::{ManageRequest, ManageResponse};
use crate::raft_types::with_raft_state;

/// Interval between checks of the learner's progress.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a learner that has caught up delays its readiness. It is not promoted while a voter is down, and the
/// repair of that voter may be waiting for this node.
const MAX_READINESS_DELAY: Duration = Duration::from_secs(10);

/// Requests promotion while the marker is set. Runs until the node is dropped.
pub(super) async fn run(members: Weak<Members>, mut wants_promotion: watch::Receiver<bool>) {
    // The last error that was logged.
    let mut logged = String::new();
    while wants_promotion.wait_for(|wanted| *wanted).await.is_ok() {
        let Some(members) = members.upgrade() else { return };
        if let Err(error) = members.request_promotion().await {
            let blocker = error.to_string();
            if blocker != logged {
                tracing::info!(reason = %blocker, "learner not promoted yet; retrying");
                logged = blocker;
            }
        }
        drop(members);
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

impl Members {
    /// Returns whether this node must not pass a health check yet. Call it only after a linearizable read: the first
    /// call starts [`MAX_READINESS_DELAY`].
    ///
    /// In etcd, a member that was added as a voter votes by the time it serves a read. A rolling replacement then stops
    /// the next member, which would lose quorum if this one were still a learner.
    fn awaits_promotion(&self) -> bool {
        self.node.config.etcd.is_some()
            && self.promotion.is_set()
            && self.caught_up_at.get_or_init(Instant::now).elapsed() < MAX_READINESS_DELAY
    }

    /// Waits while [`Self::awaits_promotion`] holds.
    ///
    /// # Errors
    /// [`Error::ReadTimeout`] at the deadline.
    pub(crate) async fn wait_for_promotion(&self, deadline: Deadline) -> Result<(), Error> {
        while self.awaits_promotion() {
            if deadline.has_passed() {
                return Err(Error::ReadTimeout(deadline.timeout));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Checks that this node can serve a linearizable read, and is not about to be promoted.
    ///
    /// # Errors
    /// [`Error::Unavailable`] with the reason.
    pub(crate) async fn ready(&self) -> Result<(), Error> {
        self.consensus.ready().await?;
        if self.awaits_promotion() {
            return Err(Error::unavailable(
                "this member has caught up, and is waiting for its promotion to voter",
            ));
        }
        Ok(())
    }

    /// Returns whether `membership` is still the latest after a linearizable read. While it catches up, a node that
    /// reuses the ID of a removed member finds that ID in old memberships.
    async fn is_current(&self, membership: &StoredMembership) -> Result<bool, Error> {
        self.consensus.wait_for(Consistency::Linearizable, self.node.deadline()).await?;
        // Unlike the Raft status, this cannot lag behind the state machine.
        let latest =
            with_raft_state(&self.node.raft, |state| *state.membership_state.effective().log_id()).await;
        Ok(latest.is_ok_and(|latest| latest == *membership.log_id()))
    }

    /// Requests promotion if this learner has caught up, and clears the marker once it is a voter.
    async fn request_promotion(&self) -> Result<(), Error> {
        let id = self.node.id();
        let membership = self.consensus.raft_status().membership;
        let applied = self.node.state_machine.applied_index().load(Ordering::Acquire);
        // An uncommitted membership may be rolled back.
        let is_committed = membership.log_id().is_some_and(|set| set.index <= applied);
        if !is_committed || membership.get_node(&id).is_none() {
            return Ok(());
        }
        let voters = target_voters(&membership);
        if voters.contains(&id) {
            // A joint configuration still needs a quorum of the old voters.
            if membership.membership().get_joint_config().len() == 1 && self.is_current(&membership).await? {
                self.set_wants_promotion(None)?;
                tracing::info!("this node has caught up and is now a voter");
            }
            return Ok(());
        }
        // The node would raise the quorum size without being able to vote.
        if self.node.vote_guard.may_vote().is_err() {
            return Ok(());
        }
        // Unlike the promotion below, this query does not take the membership change lock.
        let progress = self.manage(ManageRequest::Replication, self.node.request_timeout()).await?;
        let ManageResponse::Replication { last_log_index, matched } = progress else { return Ok(()) };
        let matched = matched.into_iter().find(|(node, _)| *node == id).and_then(|(_, index)| index);
        if !is_caught_up(matched, last_log_index) {
            return Ok(());
        }
        // After a switchover, this node is in the standby region. It may have been promoted and demoted unnoticed.
        let intended: BTreeSet<_> = serde_json::from_slice(&self.promotion.content()).unwrap_or_default();
        if !intended.is_empty() && intended.is_disjoint(&voters) {
            if !self.is_current(&membership).await? {
                return Ok(());
            }
            tracing::info!("all voters have been replaced since this node was added; it stays a learner");
            return self.set_wants_promotion(None);
        }
        // With three voters of which one is dead, every quorum would need this node.
        let Unavailable { cannot_vote, unreachable } = self.unavailable_among(&voters).await;
        if !cannot_vote.is_empty() {
            return Err(Error::Conflict {
                code: "no_quorum",
                message: format!(
                    "the voters {:?} cannot vote yet, and adding a voter could raise the quorum; wait until they are refilled",
                    Vec::from_iter(cannot_vote)
                ),
            });
        }
        let down = Vec::from_iter(unreachable);
        if !down.is_empty() {
            return Err(Error::Conflict {
                code: "no_quorum",
                message: format!(
                    "the voters {down:?} are unreachable, and adding a voter could raise the quorum; start them, or replace one of them with this node using `kvorum member replace`"
                ),
            });
        }
        self.promote(id, self.node.request_timeout()).await
    }
}
