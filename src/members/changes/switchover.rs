//! Switchover: learners become the voters, and the voters become learners. Runs on the leader.
//!
//! It is one change by joint consensus, so the new voters have every committed entry before they can act alone.
//! Openraft lets a demoted leader keep leading, so a transfer follows. If the request is interrupted, `joint_consensus.rs`
//! completes the change, and `leadership/` the transfer.
//!
//! Nothing changes unless all named nodes are learners that are reachable, connected to each other, neither low on disk
//! space nor over `quota_bytes`, and catch up in time.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kvorum_api::ErrorCode;
use kvorum_core::NodeId;
use kvorum_core::error::Error;
use openraft::ChangeMembers;
use tokio::time::{Instant, sleep};

use super::Changes;
use super::voters::in_progress;
use crate::Raft;
use crate::members::leadership::policy::Reason;
use crate::members::leadership::transfer::unfit;
use crate::members::peers::progress::{POLL_INTERVAL, is_switchover, target_voters};

/// How far behind the new voters may be. Writes wait for them from the start of the change.
const MAX_LAG: Duration = Duration::from_secs(2);

impl Changes {
    /// Performs the remaining steps of a switchover to `voters`, and returns the one that leads.
    pub(super) async fn switchover_local(&self, voters: &BTreeSet<NodeId>) -> Result<NodeId, Error> {
        // A joint configuration must be that of this very switchover, which is then resumed.
        let membership = self.consensus.raft_status().membership;
        if membership.membership().get_joint_config().len() > 1 {
            if !is_switchover(&membership) || target_voters(&membership) != *voters {
                return Err(in_progress());
            }
        } else if target_voters(&membership) != *voters {
            self.prepare_switchover(voters).await?;
        }

        // If nothing is left to change, this still confirms that the membership is current and committed.
        let change = ChangeMembers::ReplaceAllVoters(voters.clone());
        let propose = |raft: Raft| async move { raft.change_membership(change, true).await };
        self.commit_change(propose, "the switchover").await?;
        if voters.contains(&self.node.id()) {
            return Ok(self.node.id());
        }

        // This node is now a learner, and must hand over to a new voter.
        let transfer = self.leadership.transfer(voters.clone()).await;
        let Err(error) = &transfer else { return transfer };

        // The new voters may be electing a leader already.
        sleep(MAX_LAG).await;
        let message = format!(
            "the voters are now {voters:?}, but none of them is known to lead yet ({error}); the cluster keeps trying, see `kvorum status`"
        );
        let elected = self.consensus.raft_status().leader.filter(|leader| voters.contains(leader));
        elected.ok_or(Error::Conflict { code: ErrorCode::LeaderTransferFailed, message })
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

        // Give every standby node a moment to become fit to take over.
        let applied = self.node.state_machine.applied_index().load(Ordering::Acquire);
        let deadline = Instant::now() + MAX_LAG;
        loop {
            let view = self.leadership.view(standby.clone()).await;
            let check = |id: &NodeId| Some((*id, view.check(*id, Reason::Switchover(applied)).err()?));
            let Some((id, blocker)) = standby.iter().find_map(check) else { return Ok(()) };
            if Instant::now() >= deadline {
                return Err(unfit(format!(
                    "the switchover was not started, because node {id} {blocker}; see `kvorum status`, and try again"
                )));
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}
