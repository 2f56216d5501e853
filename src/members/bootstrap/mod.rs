//! Bootstrap: how a node with an empty data directory discovers its peers, and then creates a cluster or
//! joins one.

pub(crate) mod discovery;
pub(crate) mod join;
mod new_cluster;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use kvorum_core::throttle::Throttle;
use tokio::time::Instant;

use super::peers::Peers;
use crate::context::NodeContext;
use crate::store::data_dir::ClusterId;

/// Interval between discovery rounds.
pub(crate) const ROUND_INTERVAL: Duration = Duration::from_millis(200);
/// How long a blocker must persist before it is logged, and the interval between repeats.
const FIRST_WARNING_DELAY: Duration = Duration::from_secs(5);
pub(crate) const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Returns the throttle for the warning about what has blocked bootstrap from `since` on.
pub(crate) fn blocker_throttle(since: Instant) -> Throttle {
    Throttle::new(1, WARNING_INTERVAL).starting_at((since + FIRST_WARNING_DELAY).into())
}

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
