//! The progress of members: how much of the log each has, as the leader sees it, and whether
//! this one is to ask for a vote.

use std::collections::BTreeSet;
use std::time::Duration;

use super::Members;
use crate::error::Error;
use crate::openraft_network::forward::ManageResponse;
use crate::{NodeId, StoredMembership};

/// Pause between looks at a node's progress.
pub(crate) const POLL: Duration = Duration::from_millis(20);
/// A learner this many entries behind counts as caught up: it receives new
/// entries as they come, and a busy leader's last index never stands still.
const CAUGHT_UP_LAG: u64 = 1_000;

impl Members {
    /// The leader's last log index and how far node `id` matches it.
    pub(crate) fn progress_of(&self, id: NodeId) -> (Option<u64>, Option<u64>) {
        let metrics = self.node.metrics();
        let matched = metrics.replication.as_ref().and_then(|all| all.get(&id).copied().flatten());
        (metrics.last_log_index, matched.map(|log_id| log_id.index))
    }

    pub(crate) fn replication(&self) -> ManageResponse {
        let metrics = self.node.metrics();
        let matched = metrics.replication.unwrap_or_default();
        ManageResponse::Replication {
            last_log_index: metrics.last_log_index,
            matched: matched.into_iter().map(|(id, log_id)| (id, log_id.map(|it| it.index))).collect(),
        }
    }

    /// Notes whether this node is to ask for a vote once it has everything.
    pub(crate) fn seek_vote(&self, seeks: bool) -> Result<(), Error> {
        if seeks == self.promotion.is_set() {
            return Ok(());
        }
        self.promotion.set(seeks).map_err(|error| self.node.internal(error))
    }
}

/// The voters, or those that are to be while a change is under way.
pub(crate) fn coming_voters(membership: &StoredMembership) -> BTreeSet<NodeId> {
    membership.membership().get_joint_config().last().cloned().unwrap_or_default()
}

/// True if a node that matches the leader's log up to `matched` has as good as all of it. One that
/// never answered the leader has nothing.
pub(crate) fn lacks_little(matched: Option<u64>, last: Option<u64>) -> bool {
    matched.zip(last).is_some_and(|(matched, last)| matched.saturating_add(CAUGHT_UP_LAG) >= last)
}
