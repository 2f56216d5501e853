//! Cluster membership: bootstrap, membership changes and leadership transfer.
//!
//! After a cluster is bootstrapped, nodes join as learners and can be promoted, given a new address, replaced
//! and removed. Each layer depends only on the earlier ones:
//!
//! 1. `peers`: queries between members.
//! 2. `leadership`: when a leader gives way, and to which voter.
//! 3. `changes`: membership changes, from whichever node receives the request.
//! 4. `bootstrap`: how a node without a cluster creates or joins one.
//! 5. `fencing`: what a node does about another cluster at the addresses of its peers.
//!
//! `config_check` compares the members' settings.

pub(crate) mod bootstrap;
pub mod changes;
pub mod config_check;
pub(crate) mod leadership;
pub mod peers;

mod fencing;

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use tokio::time::Instant;

use self::peers::client_addrs::ClientAddrs;
use crate::Vote;
use crate::consensus::Consensus;
use crate::context::NodeContext;
use crate::store::data_dir::ClusterId;

/// This node's membership service.
pub struct Members {
    pub(crate) node: Arc<NodeContext>,
    pub(crate) consensus: Arc<Consensus>,
    /// The id of the cluster that this node has started to bootstrap.
    bootstrap_id: OnceLock<ClusterId>,
    /// Serializes membership changes on the leader.
    change_lock: tokio::sync::Mutex<()>,
    /// Keeps membership changes from overlapping with the leader's own work: an admission, a promotion, a check of
    /// the members' feature levels, or a transfer to a preferred node.
    join_lock: tokio::sync::Mutex<()>,
    client_addrs: ClientAddrs,
    /// Returns the seconds until this node's peer certificate expires. Unset if it has no expiring
    /// certificate.
    cert_expires_in_seconds: OnceLock<Box<dyn Fn() -> i64 + Send + Sync>>,
    /// Set once this node has waited so long for its promotion that it serves as a learner.
    is_promotion_deferred: AtomicBool,
    /// Set once this node, which has etcd's flags, has confirmed that it is a member.
    pub(crate) has_served: AtomicBool,
    /// When an operator last chose this node as the leader, and its vote at that time.
    chosen_manually: Mutex<Option<(Instant, Vote)>>,
    /// Why this leader has not transferred to a voter of higher priority.
    priority_blocker: Mutex<Option<String>>,
    /// Set to the reason once this node is fenced.
    fenced: tokio::sync::watch::Sender<Option<String>>,
}

impl Members {
    /// Starts the membership tasks. They exit when Raft stops, and hold only weak references while idle.
    pub(crate) fn start(consensus: &Arc<Consensus>) -> Arc<Self> {
        let (node, status) = (&consensus.node, || consensus.raft_status.clone());
        let members = Arc::new(Self {
            node: Arc::clone(node),
            consensus: Arc::clone(consensus),
            bootstrap_id: OnceLock::new(),
            change_lock: tokio::sync::Mutex::new(()),
            join_lock: tokio::sync::Mutex::new(()),
            client_addrs: ClientAddrs::default(),
            cert_expires_in_seconds: OnceLock::new(),
            is_promotion_deferred: AtomicBool::new(false),
            has_served: AtomicBool::new(false),
            chosen_manually: Mutex::default(),
            priority_blocker: Mutex::default(),
            fenced: tokio::sync::watch::Sender::new(None),
        });
        let weak = || Arc::downgrade(&members);
        node.runtime.spawn(changes::feature_level::run(weak(), status()));
        node.runtime.spawn(changes::pending::run(weak(), status()));
        node.runtime.spawn(changes::attributes::run(weak(), status()));
        node.runtime.spawn(changes::update_address::run(weak(), status()));
        node.runtime.spawn(changes::promotion::run(weak(), node.id(), status()));
        node.runtime.spawn(changes::rejoin::run(weak(), node.transport.clone(), status()));
        node.runtime.spawn(changes::joint_consensus::run(node.raft.clone(), status()));
        node.runtime.spawn(peers::poll::run(weak(), node.transport.clone(), status()));
        node.runtime.spawn(fencing::run(weak(), node.transport.clone(), status()));
        node.runtime.spawn(leadership::priority::run(weak(), status()));
        node.runtime.spawn(changes::switchover::run(weak(), node.id(), status()));
        if node.config.raft.auto_leader_transfer {
            node.runtime.spawn(leadership::gray_failure::run(weak(), status()));
        }
        members
    }
}
