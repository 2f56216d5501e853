//! Membership: who belongs to the cluster, who votes, and who leads on purpose.
//!
//! A cluster is founded, nodes join it as learners, are promoted, moved, replaced and removed. A node id is
//! never given to another node. Each file stands on those before it:
//!
//! 1. `greeting`, `calls`, `status`, `progress` and `quorum`: the questions that members ask each other.
//! 2. `leader_transfer`, `invitation`, `voters` and `learners`: the steps that a leader takes.
//! 3. `changes`: a change as a whole, wherever it is asked for.
//! 4. `census`, `founding`, `join_request`, `promotion`, `cards`, `moves`, `certificate`, `feature_level`,
//!    `config_check` and `list`: the users of all that.

pub(crate) mod admin_rpc;
pub(crate) mod bootstrap;
pub mod changes;
pub mod config_check;
pub mod handshake;
pub mod list;
pub(crate) mod progress;
pub mod status;
pub(crate) mod voters;

mod attributes;
mod cert_expiry;
mod client_addrs;
mod feature_level;
mod joint_consensus;
mod leader_transfer;
mod learners;
mod promotion;
mod quorum;
mod reconnect;
mod update_address;

use std::sync::{Arc, OnceLock};

use self::client_addrs::ClientAddrs;
use crate::consensus::Consensus;
use crate::context::LocalNode;
use crate::store::data_dir::{ClusterId, Marker};

/// This node's part in the membership.
pub struct Members {
    pub(crate) node: Arc<LocalNode>,
    pub(crate) consensus: Arc<Consensus>,
    /// The cluster that this node began to found.
    founding: OnceLock<ClusterId>,
    /// One change of the membership at a time on the leader.
    changing: tokio::sync::Mutex<()>,
    /// Held while the members are asked for their releases, and while there may be another one.
    joining: tokio::sync::Mutex<()>,
    client_addrs: ClientAddrs,
    /// Tells the seconds until the certificate ends that this node shows to members, if it has one that does.
    cert_expires_in_seconds: OnceLock<Box<dyn Fn() -> i64 + Send + Sync>>,
    /// Set as long as this node is to ask for a vote once it has everything.
    promotion: Marker,
}

impl Members {
    /// Begins to look after the members, in tasks that end with Raft and keep nothing open while they wait.
    pub(crate) fn start(consensus: &Arc<Consensus>) -> Arc<Self> {
        let (node, view) = (&consensus.node, || consensus.view.clone());
        let members = Arc::new(Self {
            node: Arc::clone(node),
            consensus: Arc::clone(consensus),
            founding: OnceLock::new(),
            changing: tokio::sync::Mutex::new(()),
            joining: tokio::sync::Mutex::new(()),
            client_addrs: ClientAddrs::default(),
            cert_expires_in_seconds: OnceLock::new(),
            promotion: Marker::of(&node.data, "promote-pending"),
        });
        let weak = || Arc::downgrade(&members);
        node.runtime.spawn(feature_level::run(weak(), view()));
        node.runtime.spawn(attributes::run(weak(), view()));
        node.runtime.spawn(update_address::run(weak(), view()));
        node.runtime.spawn(promotion::run(weak(), members.promotion.watch()));
        node.runtime.spawn(bootstrap::rejoin::run(weak(), node.transport.clone(), view()));
        node.runtime.spawn(joint_consensus::run(node.raft.clone(), view()));
        node.runtime.spawn(reconnect::run(node.transport.clone(), view()));
        members
    }
}
