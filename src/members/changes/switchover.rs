//! Switchover: learners become the voters, and the voters become learners. Runs on the leader.
//!
//! It is one change by joint consensus, so the new voters have every committed entry before they can act alone.
//! Openraft lets a demoted leader keep leading, so a transfer follows. If the request is interrupted, `joint_consensus.rs`
//! completes the change, and [`run`] the transfer.

use std::collections::BTreeSet;
use std::sync::Weak;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::{ChangeMembers, ServerState};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::Changes;
use super::voters::in_progress;
use crate::NodeId;
use crate::consensus::raft_status::RaftStatus;
use crate::error::Error;
use crate::members::leadership::transfer::check_successor;
use crate::members::peers::progress::{POLL_INTERVAL, is_switchover, target_voters};

/// How far behind the new voters may be. Writes wait for them from the start of the change.
const MAX_LAG: Duration = Duration::from_secs(2);
/// Delay before each attempt of a demoted leader to transfer leadership by itself.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Transfers leadership whenever this node leads as a learner, until Raft stops.
pub(super) async fn run(changes: Weak<Changes>, id: NodeId, mut raft_status: watch::Receiver<RaftStatus>) {
    let is_demoted = |status: &RaftStatus| {
        status.state == ServerState::Leader
            && status.membership.membership().non_write_voter_ids().any(|it| it == id)
    };
    while raft_status.wait_for(is_demoted).await.is_ok() {
        sleep(RETRY_INTERVAL).await;
        let Some(changes) = changes.upgrade() else { return };
        let _guard = changes.leadership.membership_lock.lock().await;
        if is_demoted(&changes.consensus.raft_status())
            && let Err(error) = changes.leadership.transfer_local(None).await
        {
            tracing::warn!(code = "leader_transfer_failed", %error, "failed to transfer leadership; retrying");
        }
    }
}

impl Changes {
    /// Performs the remaining steps of a switchover to `voters`, and returns the one that leads.
    pub(super) async fn switchover_local(
        &self,
        voters: &BTreeSet<NodeId>,
        timeout: Duration,
    ) -> Result<NodeId, Error> {
        let membership = self.consensus.raft_status().membership;
        if membership.membership().get_joint_config().len() > 1 {
            if !is_switchover(&membership) || target_voters(&membership) != *voters {
                return Err(in_progress());
            }
        } else if target_voters(&membership) != *voters {
            self.prepare_switchover(voters).await?;
        }
        // If nothing is left to change, this still confirms that the membership is current and committed.
        let propose = || {
            let (raft, change) = (self.node.raft.clone(), ChangeMembers::ReplaceAllVoters(voters.clone()));
            async move { raft.change_membership(change, true).await }
        };
        self.commit_change(propose, "the switchover", timeout).await?;
        if voters.contains(&self.node.id()) {
            return Ok(self.node.id());
        }
        self.leadership.transfer_local(Some(self.leadership.successor_among(voters).await?)).await
    }

    /// Checks that `standby` can take over.
    async fn prepare_switchover(&self, standby: &BTreeSet<NodeId>) -> Result<(), Error> {
        let membership = self.consensus.raft_status().membership;
        let learners: BTreeSet<_> = membership.membership().non_write_voter_ids().collect();
        if standby.is_empty() || !standby.is_subset(&learners) {
            return Err(Error::Invalid(format!(
                "cannot switch over to the nodes {:?}; choose one or more of the learners, which are {:?}",
                Vec::from_iter(standby),
                Vec::from_iter(learners)
            )));
        }
        self.peers.require_current_quorum().await?;
        let applied = self.node.state_machine.applied_index().load(Ordering::Acquire);
        let deadline = Instant::now() + MAX_LAG;
        loop {
            let nodes = self.peers.survey(standby.iter().copied()).await;
            let blocker = standby.iter().find_map(|id| match check_successor(*id, &nodes, applied) {
                Ok(node) if node.unreachable.contains(&self.node.id()) => {
                    Some(format!("node {id} cannot connect to the leader"))
                }
                Ok(_) => None,
                Err(reason) => Some(format!("node {id} {reason}")),
            });
            let Some(blocker) = blocker else { return Ok(()) };
            if Instant::now() >= deadline {
                return Err(Error::Conflict {
                    code: "unreachable_successor",
                    message: format!(
                        "the switchover was not started, because {blocker}; see `kvorum status`, and try again"
                    ),
                });
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}
