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
//!
//! # Lock order
//!
//! A task that needs several of these locks takes them in this order. Each is held across awaits, and excludes only
//! the tasks of this node.
//!
//! 1. `Changes::change_lock` admits one requested change. Nothing waits for it: a second request is rejected.
//! 2. `Leadership::membership_lock` keeps the membership stable between a check and its action. Requests, promotions
//!    and admissions wait for it. Periodic checks only try it, and skip a round if it is taken. The completion of a
//!    joint configuration or of an address update does not take it, and a proposed change may outlive it.
//! 3. `Leadership::transfer_lock` is held while a successor takes over. A shutdown or a fault takes it without the
//!    other two, so that it does not wait for a slow membership change.
//!
//! `Bootstrap::lock` is never held together with those. The synchronous mutexes in this module are never held across
//! an await, or while another of them is taken.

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
        let node = Arc::clone(&consensus.node);
        let consensus = Arc::clone(consensus);
        let is_stopping = AtomicBool::new(false);
        Arc::new(Self { node, consensus, peers, leadership, changes, bootstrap, fencing, is_stopping })
    }

    /// Begins a shutdown: makes the node unready, and transfers leadership if this node leads and another voter can take over.
    pub async fn resign(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
        self.leadership.resign(leadership::policy::Reason::Resignation).await;
    }
}
