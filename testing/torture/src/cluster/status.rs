//! Status and membership as reported by the nodes.

use std::collections::BTreeMap;

use serde::Deserialize;

use crate::history::NodeId;

/// The fields of `GET /v1/status` that the harness needs.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct Status {
    /// The node's id.
    pub node_id: NodeId,
    /// `leader`, `follower`, `candidate`, `learner` or `uninitialized`.
    pub role: String,
    /// The current term.
    pub term: u64,
    /// The leader known to this node.
    pub leader_id: Option<NodeId>,
    /// Index of the last entry in its log.
    pub last_log_index: Option<u64>,
    /// Index of the last applied entry.
    pub applied_index: Option<u64>,
    /// The store's current revision.
    pub revision: i64,
    /// The newest compacted revision.
    pub compacted_revision: i64,
    /// Hash over all changes up to the revision.
    pub state_hash: String,
    /// Description of any corruption that the node has detected.
    #[serde(default)]
    pub corruption: Option<String>,
}

/// The membership as one node sees it.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct Members {
    pub(crate) members: Vec<Member>,
}

#[derive(Debug, Clone, Deserialize)]
pub(crate) struct Member {
    pub(crate) id: NodeId,
    pub(crate) role: String,
}

/// Returns the leader according to statuses fetched at about the same time. If several nodes claim
/// leadership, the highest term wins.
pub(crate) fn find_leader(statuses: &BTreeMap<NodeId, Result<Status, String>>) -> Option<NodeId> {
    let known = statuses.values().flatten();
    known
        .filter(|status| status.role == "leader")
        .max_by_key(|status| status.term)
        .map(|status| status.node_id)
}

/// The log index that all nodes must apply: the leader's last index when it was first seen. The target is
/// fixed because under load the log keeps growing, and nodes are never all at its end at once.
#[derive(Debug, Default)]
pub(crate) struct CatchUpTarget {
    /// The leader's id, term and last log index.
    end: Option<(NodeId, u64, u64)>,
}

impl CatchUpTarget {
    /// Checks that all nodes follow one leader and have applied up to the target.
    pub(crate) fn reached(
        &mut self,
        statuses: &BTreeMap<NodeId, Result<Status, String>>,
    ) -> Result<(), String> {
        let leader = find_leader(statuses).and_then(|id| statuses.get(&id)?.as_ref().ok());
        let Some(leader) = leader else { return Err(summary(statuses)) };
        // A new leader's log may be shorter, so reset the target.
        let (_, _, end) = *match &mut self.end {
            Some(seen) if (seen.0, seen.1) == (leader.node_id, leader.term) => seen,
            other => other.insert((leader.node_id, leader.term, leader.last_log_index.unwrap_or(0))),
        };
        let is_reached = statuses.values().all(|result| {
            result.as_ref().is_ok_and(|status| {
                (status.leader_id, status.term) == (Some(leader.node_id), leader.term)
                    && status.applied_index >= Some(end)
            })
        });
        if is_reached { Ok(()) } else { Err(format!("target index {end}: {}", summary(statuses))) }
    }
}

fn summary(statuses: &BTreeMap<NodeId, Result<Status, String>>) -> String {
    let lines = statuses.iter().map(|(id, result)| match result {
        Ok(status) => format!(
            "node {id}: {} in term {} with leader {:?}, last log index {:?}, applied index {:?}",
            status.role, status.term, status.leader_id, status.last_log_index, status.applied_index
        ),
        Err(error) => format!("node {id}: {error}"),
    });
    lines.collect::<Vec<_>>().join("; ")
}
