//! The readiness states of a node, and the reason reported for each.

use kvorum_core::NodeId;

/// The result of a readiness probe.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ReadinessState {
    /// The node can serve linearizable reads.
    Ready,
    /// There is a leader, but this node has not yet applied all committed entries.
    Behind {
        applied: u64,
        /// `None` while the node is still learning the membership.
        committed: Option<u64>,
    },
    /// There is a leader, but for a long time none of the entries that this node lacks has reached its log, which ends at
    /// this index.
    LogStalled(u64),
    /// There is a leader, but for a long time apply has made no progress with the entries after this index.
    ApplyStalled(u64),
    /// No leader can confirm its leadership with a quorum.
    NoLeader(String),
    /// There is a leader, but its messages do not reach this node.
    Isolated(NodeId),
    /// This node is not in the leader's membership.
    Removed,
}

impl ReadinessState {
    pub(super) fn has_leader(&self) -> bool {
        matches!(self, Self::Ready | Self::Behind { .. } | Self::LogStalled(_) | Self::ApplyStalled(_))
    }

    /// Returns whether both are the same variant, ignoring their fields.
    pub(super) fn is_same_kind(&self, other: &Self) -> bool {
        std::mem::discriminant(self) == std::mem::discriminant(other)
    }

    /// Returns why the node is not ready, or `None` if it is.
    pub(crate) fn not_ready_reason(&self, node: NodeId) -> Option<String> {
        Some(match self {
            Self::Ready => return None,
            Self::Behind { applied, committed } => {
                let committed = committed.map_or_else(|| "more".to_owned(), |index| index.to_string());
                format!("node {node} is catching up: it has applied log index {applied} of {committed}")
            }
            Self::LogStalled(logged) => format!(
                "node {node} hears from the leader, but receives no entries after log index {logged}; unless it is receiving a snapshot, check its disk, and that large packets reach it (MTU)"
            ),
            Self::ApplyStalled(applied) => format!(
                "node {node} has committed entries after log index {applied}, but makes no progress in applying them; check its data disk"
            ),
            Self::NoLeader(reason) => format!("no confirmed leader: {reason}"),
            Self::Isolated(leader) => format!(
                "node {leader} is the leader, but its messages don't reach node {node}; check the address of node {node} in the membership, and the network"
            ),
            Self::Removed => format!(
                "node {node} was removed from the cluster; stop it, or add it again with its data directory"
            ),
        })
    }
}
