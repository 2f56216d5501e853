//! How a node stands to its cluster at one moment, and in words.

use crate::NodeId;

/// The finding of a look.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Standing {
    /// A linearizable read is answered here.
    Ready,
    /// There is a leader, and this node has still to apply what is committed.
    Behind {
        applied: u64,
        /// Unknown while the node learns who the members are.
        committed: Option<u64>,
    },
    /// No leader confirms with a majority that it leads.
    NoLeader(String),
    /// The leader leads, and nothing of it arrives here.
    Unreached(NodeId),
    /// The leader does not count this node among the members.
    Removed,
}

impl Standing {
    pub(super) fn has_leader(&self) -> bool {
        matches!(self, Self::Ready | Self::Behind { .. })
    }

    /// True if it is the same, whatever the details.
    pub(super) fn is_like(&self, other: &Self) -> bool {
        std::mem::discriminant(self) == std::mem::discriminant(other)
    }

    /// Why the node is not ready; `None` if it is.
    pub(crate) fn trouble(&self, node: NodeId) -> Option<String> {
        Some(match self {
            Self::Ready => return None,
            Self::Behind { applied, committed } => {
                let committed = committed.map_or_else(|| "more".to_owned(), |index| index.to_string());
                format!("node {node} is catching up: it has applied log index {applied} of {committed}")
            }
            Self::NoLeader(reason) => format!("no leader confirms that it leads: {reason}"),
            Self::Unreached(leader) => format!(
                "node {leader} is the leader, but its messages don't reach node {node}; check the address at which node {node} is a member, and the network"
            ),
            Self::Removed => format!(
                "node {node} was removed from the cluster; stop it, or add it again with its data folder"
            ),
        })
    }
}
