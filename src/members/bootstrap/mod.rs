//! Bootstrap: how a node with an empty data directory discovers its peers, and then creates a cluster or
//! joins one, and how the members of an etcd cluster create one from its data.

pub(crate) mod discovery;
pub(crate) mod join;
mod new_cluster;
#[cfg(not(feature = "simulation"))]
pub(crate) mod takeover;
mod takeover_advice;

use std::sync::{Arc, OnceLock};

use super::peers::Peers;
use crate::context::NodeContext;
use crate::store::data_dir::ClusterId;

/// Finds or creates a cluster for this node.
pub(crate) struct Bootstrap {
    node: Arc<NodeContext>,
    peers: Arc<Peers>,
    /// The id of the cluster that this node has started to bootstrap.
    cluster_id: OnceLock<ClusterId>,
    /// Serializes the attempts.
    lock: tokio::sync::Mutex<()>,
}

impl Bootstrap {
    pub(super) fn new(peers: Arc<Peers>) -> Self {
        Self {
            node: Arc::clone(&peers.node),
            peers,
            cluster_id: OnceLock::new(),
            lock: tokio::sync::Mutex::new(()),
        }
    }
}
