//! Replication progress of members as the leader sees it, and the learners that await promotion.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kvorum_core::NodeId;

use super::Peers;
use crate::StoredMembership;
use crate::openraft_network::forward::ManageResponse;
use crate::store::apply::stored_intents;

/// Interval for polling a node's progress.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A learner within this many entries counts as caught up, because a busy leader's last index keeps
/// advancing.
pub(crate) const CAUGHT_UP_LAG: u64 = 1_000;

impl Peers {
    /// Returns whether this node believes that it is the leader, and has applied its whole log.
    pub(crate) fn is_up_to_date_leader(&self) -> bool {
        let metrics = self.node.metrics();
        self.consensus.is_leader()
            && metrics.last_applied.map(|applied| applied.index) == metrics.last_log_index
    }

    /// Returns the leader's last log index and the match index of node `id`.
    pub(crate) fn progress_of(&self, id: NodeId) -> (Option<u64>, Option<u64>) {
        (self.node.metrics().last_log_index, self.matched().remove(&id))
    }

    /// Returns the match index of each member that has responded to this leader.
    pub(crate) fn matched(&self) -> BTreeMap<NodeId, u64> {
        let all = self.node.metrics().replication.unwrap_or_default();
        all.into_iter().filter_map(|(id, log_id)| Some((id, log_id?.index))).collect()
    }

    pub(crate) fn replication(&self) -> ManageResponse {
        let metrics = self.node.metrics();
        let matched = metrics.replication.unwrap_or_default();
        ManageResponse::Replication {
            last_log_index: metrics.last_log_index,
            matched: matched.into_iter().map(|(id, log_id)| (id, log_id.map(|it| it.index))).collect(),
        }
    }

    /// Returns the nodes that were added as voters and do not vote yet, as of the last applied entry.
    pub(crate) fn awaiting_promotion(&self) -> BTreeSet<NodeId> {
        stored_intents(&self.node.state_machine.mvcc()).unwrap_or_else(|error| {
            self.node.state_machine.record_corruption(&error);
            BTreeSet::new()
        })
    }
}

/// Returns the voters, or the new voters during joint consensus.
pub(crate) fn target_voters(membership: &StoredMembership) -> BTreeSet<NodeId> {
    membership.membership().get_joint_config().last().cloned().unwrap_or_default()
}

/// Returns whether `membership` is a joint configuration that replaces all voters, as a switchover does.
pub(crate) fn is_switchover(membership: &StoredMembership) -> bool {
    matches!(&membership.membership().get_joint_config()[..], [old, new] if old.is_disjoint(new))
}

/// Returns whether a node with match index `matched` has caught up with `last`. A node that has never
/// responded to the leader has not.
pub(crate) fn is_caught_up(matched: Option<u64>, last: Option<u64>) -> bool {
    matched.zip(last).is_some_and(|(matched, last)| matched.saturating_add(CAUGHT_UP_LAG) >= last)
}
