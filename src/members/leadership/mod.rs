//! Leadership transfer.

pub(super) mod transfer;

mod cert_expiry;
mod gray_failure;
mod priority;
mod slow_disk;

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::peers::Peers;
use crate::Vote;
use crate::consensus::Consensus;
use crate::context::NodeContext;

/// Transfers this node's leadership to another voter.
pub struct Leadership {
    node: Arc<NodeContext>,
    consensus: Arc<Consensus>,
    peers: Arc<Peers>,
    /// Held by whatever changes the membership, or relies on it: a check of the members' feature levels, or a
    /// transfer that can wait.
    pub(super) membership_lock: tokio::sync::Mutex<()>,
    /// When an operator last chose this node as the leader, and its vote at that time.
    chosen_manually: Mutex<Option<(Instant, Vote)>>,
    /// Why this leader has not transferred to a voter of higher priority.
    priority_blocker: Mutex<Option<String>>,
}

impl Leadership {
    pub(super) fn start(peers: &Arc<Peers>) -> Arc<Self> {
        let leadership = Arc::new(Self {
            node: Arc::clone(&peers.node),
            consensus: Arc::clone(&peers.consensus),
            peers: Arc::clone(peers),
            membership_lock: tokio::sync::Mutex::new(()),
            chosen_manually: Mutex::default(),
            priority_blocker: Mutex::default(),
        });
        let (weak, status) = (|| Arc::downgrade(&leadership), || peers.consensus.raft_status.clone());
        peers.node.runtime.spawn(priority::run(weak(), status()));
        if peers.node.config.raft.auto_leader_transfer {
            peers.node.runtime.spawn(gray_failure::run(weak(), status()));
        }
        leadership
    }
}
