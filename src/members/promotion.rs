//! Has a learner ask for its vote by itself, once it has everything.
//!
//! An operator who adds a node says whether it is to vote, and the node notes that in its folder.
//! From then on nobody has to wait for it: it asks the leader of the time, who checks what is checked of
//! every promotion (`changes.rs`).
//!
//! The learner itself keeps the note, and no log entry does. It is needed for as long as the node runs and
//! catches up, so nobody can miss it who could use it. A leader that is lost takes nothing along, nor does
//! an operator who waited for the learner. As a part of the membership it would be one more thing that all
//! releases have to write and read alike.

use std::sync::Weak;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::watch;

use super::Members;
use super::progress::{coming_voters, lacks_little};
use super::quorum::Unavailable;
use crate::error::Error;
use crate::openraft_network::forward::{ManageRequest, ManageResponse};

/// Pause between two looks at how far the learner is.
const PAUSE: Duration = Duration::from_secs(1);

/// Asks for as long as the node is to, and ends when the node has gone.
pub(super) async fn run(members: Weak<Members>, mut seeking: watch::Receiver<bool>) {
    // The obstacle that the log has told of last.
    let mut told = String::new();
    while seeking.wait_for(|seeks| *seeks).await.is_ok() {
        let Some(members) = members.upgrade() else { return };
        if let Err(error) = members.ask_for_vote().await {
            let obstacle = error.to_string();
            if obstacle != told {
                tracing::info!("this learner has no vote yet and keeps asking: {obstacle}");
                told = obstacle;
            }
        }
        drop(members);
        tokio::time::sleep(PAUSE).await;
    }
}

impl Members {
    /// Asks for a vote if this is a learner that has everything, and for no more once it has one.
    async fn ask_for_vote(&self) -> Result<(), Error> {
        let id = self.node.id();
        let membership = self.consensus.view().membership;
        let applied = self.node.store.applied_index().load(Ordering::Acquire);
        // A membership that is not committed may be taken back.
        let is_settled = membership.log_id().is_some_and(|set| set.index <= applied);
        if !is_settled || membership.get_node(&id).is_none() {
            return Ok(());
        }
        let voters = coming_voters(&membership);
        if voters.contains(&id) {
            self.seek_vote(false)?;
            tracing::info!("this node has caught up and is a voter from now on");
            return Ok(());
        }
        // It would count among the voters and elect nobody.
        if self.node.suffrage.may_vote().is_err() {
            return Ok(());
        }
        // A question that keeps no change of the members waiting, unlike the request below.
        let progress = self.manage(ManageRequest::Replication, self.node.patience()).await?;
        let ManageResponse::Replication { last_log_index, matched } = progress else { return Ok(()) };
        let matched = matched.into_iter().find(|(node, _)| *node == id).and_then(|(_, index)| index);
        if !lacks_little(matched, last_log_index) {
            return Ok(());
        }
        // With three voters of which one is dead, this one would be needed for every majority.
        let Unavailable { cannot_vote, unreachable } = self.unavailable_among(&voters).await;
        if !cannot_vote.is_empty() {
            return Err(Error::Conflict {
                code: "no_quorum",
                message: format!(
                    "the voters {:?} may not vote yet, and with one more voter the cluster would need more of the others; wait until they are refilled",
                    Vec::from_iter(cannot_vote)
                ),
            });
        }
        let silent = Vec::from_iter(unreachable);
        if !silent.is_empty() {
            return Err(Error::Conflict {
                code: "no_quorum",
                message: format!(
                    "the voters {silent:?} do not answer, and with one more voter the cluster would need more of the others; start them, or have this node take the place of one with `kvorum member replace`"
                ),
            });
        }
        self.promote(id, self.node.patience()).await
    }
}
