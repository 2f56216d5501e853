//! Completes voter changes that were interrupted in joint consensus.
//!
//! A voter change first commits a joint configuration of the old and new voters, and then the new voters
//! alone (section 4.3 of Ongaro's dissertation). Openraft leaves the second step to the caller, which may
//! have crashed or lost leadership by then. The cluster would then silently keep requiring both quorums, so
//! every leader completes such changes.
//!
//! The log does not say whether the old voters were to be removed or demoted. They are demoted if the change
//! replaces all of them, because a switchover must not lose a region, and learners can still be removed.

use std::collections::BTreeSet;
use std::time::Duration;

use openraft::errors::RaftError;
use openraft::{ChangeMembers, ServerState};
use tokio::sync::watch;

use crate::Raft;
use crate::consensus::raft_status::RaftStatus;
use crate::members::peers::progress::is_switchover;

/// How long the initiator of a change has to perform its second step.
const SECOND_STEP_TIMEOUT: Duration = Duration::from_secs(2);

/// Completes interrupted changes until Raft stops.
pub(super) async fn run(raft: Raft, mut status: watch::Receiver<RaftStatus>) {
    loop {
        let Ok((joint, demotes)) = status
            .wait_for(leads_joint)
            .await
            .map(|status| (*status.membership.log_id(), is_switchover(&status.membership)))
        else {
            return;
        };

        // Leave time for the change to take its second step by itself.
        let changed = status.wait_for(|status| !leads_joint(status) || *status.membership.log_id() != joint);
        match tokio::time::timeout(SECOND_STEP_TIMEOUT, changed).await {
            Ok(Ok(_)) => continue,
            Ok(Err(_)) => return,
            Err(_) => {}
        }

        // An empty change performs just the second step, which leaves only the new voters.
        match raft.change_membership(ChangeMembers::AddVoterIds(BTreeSet::new()), demotes).await {
            Ok(_) => tracing::info!("completed an interrupted membership change"),
            Err(RaftError::Fatal(_)) => return,
            // The first step is not committed yet, or this node is no longer the leader.
            Err(RaftError::APIError(error)) => {
                tracing::debug!(%error, "cannot complete the interrupted membership change yet");
            }
        }
    }
}

/// Returns whether this node is the leader of a joint configuration.
fn leads_joint(status: &RaftStatus) -> bool {
    status.state == ServerState::Leader && status.membership.membership().get_joint_config().len() > 1
}
