//! Cluster membership: bootstrap, membership changes and leadership transfer.
//!
//! Each directory has one type, which depends only on the earlier ones:
//!
//! 1. `peers`: queries between members.
//! 2. `leadership`: when a leader gives way, and to which voter.
//! 3. `changes`: membership changes, from whichever node receives the request.
//! 4. `bootstrap`: how a node without a cluster creates or joins one.
//! 5. `fencing`: what a node does about another cluster at the addresses of its peers.
//!
//! `state` combines what they know into the node's state, and `config_check` compares the members' settings.

#[cfg_attr(feature = "simulation", expect(dead_code, reason = "only a real node has a peer list"))]
pub(crate) mod bootstrap;
pub mod changes;
pub mod config_check;
pub(crate) mod leadership;
pub mod peers;
pub(crate) mod state;

mod fencing;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::consensus::Consensus;
use crate::context::NodeContext;

/// This node's membership service.
pub struct Members {
    pub(crate) node: Arc<NodeContext>,
    pub(crate) consensus: Arc<Consensus>,
    pub(crate) peers: Arc<peers::Peers>,
    pub(crate) leadership: Arc<leadership::Leadership>,
    pub(crate) changes: Arc<changes::Changes>,
    pub(crate) bootstrap: bootstrap::Bootstrap,
    pub(crate) fencing: Arc<fencing::Fencing>,
    is_stopping: AtomicBool,
}

impl Members {
    /// Starts the membership tasks. They exit when Raft stops or the node is dropped, and hold only weak references while idle.
    pub(crate) fn start(consensus: &Arc<Consensus>) -> Arc<Self> {
        let peers = peers::Peers::start(consensus);
        let leadership = leadership::Leadership::start(&peers);
        let changes = changes::Changes::start(&peers, &leadership);
        let bootstrap = bootstrap::Bootstrap::new(Arc::clone(&peers));
        let fencing = fencing::Fencing::start(Arc::clone(&peers), bootstrap.listed_addrs());
        let (node, consensus) = (Arc::clone(&consensus.node), Arc::clone(consensus));
        let is_stopping = AtomicBool::new(false);
        Arc::new(Self { node, consensus, peers, leadership, changes, bootstrap, fencing, is_stopping })
    }

    /// Begins a shutdown: makes the node unready, and transfers leadership if this node leads and another voter can take over.
    pub async fn resign(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
        self.leadership.resign(leadership::policy::Reason::Resignation).await;
    }
}
