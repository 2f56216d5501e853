//! Membership changes: nodes join as learners, and can be promoted, given a new address, replaced and removed.
//!
//! `requests` takes a change to the leader, whose steps are in `learners`, `voters` and `switchover`. The tasks in the
//! other files do what no request waits for.

pub(crate) mod learners;
pub mod list;

mod attributes;
mod feature_level;
mod joint_consensus;
mod pending;
mod promotion;
mod rejoin;
mod requests;
mod switchover;
mod update_address;
mod voters;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use super::leadership::Leadership;
use super::peers::Peers;
use crate::consensus::Consensus;
use crate::context::NodeContext;

/// Changes the membership and the members' attributes.
pub struct Changes {
    node: Arc<NodeContext>,
    consensus: Arc<Consensus>,
    peers: Arc<Peers>,
    leadership: Arc<Leadership>,
    /// Serializes requested changes on the leader.
    change_lock: tokio::sync::Mutex<()>,
    /// Set once this node has waited so long for its promotion that it serves as a learner.
    is_promotion_deferred: AtomicBool,
}

impl Changes {
    pub(super) fn start(peers: &Arc<Peers>, leadership: &Arc<Leadership>) -> Arc<Self> {
        let node = &peers.node;
        let status = || peers.consensus.raft_status.clone();
        let changes = Arc::new(Self {
            node: Arc::clone(&peers.node),
            consensus: Arc::clone(&peers.consensus),
            peers: Arc::clone(peers),
            leadership: Arc::clone(leadership),
            change_lock: tokio::sync::Mutex::new(()),
            is_promotion_deferred: AtomicBool::new(false),
        });
        let weak = || Arc::downgrade(&changes);
        node.runtime.spawn(feature_level::run(weak(), status()));
        node.runtime.spawn(pending::run(weak(), status()));
        node.runtime.spawn(attributes::run(weak(), status()));
        node.runtime.spawn(update_address::run(weak(), status()));
        node.runtime.spawn(promotion::run(weak(), node.id(), status()));
        node.runtime.spawn(rejoin::run(weak(), node.transport.clone(), status()));
        node.runtime.spawn(joint_consensus::run(node.raft.clone(), status()));
        changes
    }
}
