//! Openraft's network factory: creates one peer connection per purpose.

use openraft::network::RaftNetworkFactory;

use super::connection::Peer;
use super::snapshot_sender::SnapshotRate;
use super::transport::{Purpose, Transport};
use crate::{Member, NodeId, TypeConfig};

/// Creates Openraft's connections to peers.
#[derive(Debug, Clone)]
pub struct Network {
    transport: Transport,
    rate: SnapshotRate,
}

impl Network {
    /// Creates a network over `transport` that limits snapshot transfers to `rate`.
    pub fn new(transport: Transport, rate: SnapshotRate) -> Self {
        Self { transport, rate }
    }

    fn peer(&self, target: NodeId, node: &Member, append_purpose: Purpose) -> Peer {
        Peer::new(self.transport.clone(), target, node.addr.clone(), append_purpose, self.rate)
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Peer;

    async fn new_client(&mut self, target: NodeId, node: &Member) -> Peer {
        self.peer(target, node, Purpose::Append)
    }

    async fn new_heartbeat_client(&mut self, target: NodeId, node: &Member) -> Peer {
        // Openraft asks for this client exactly when it starts to track a follower's progress.
        self.transport.peer_status().followers.forget(target);
        self.peer(target, node, Purpose::Heartbeat)
    }

    async fn new_snapshot_client(&mut self, target: NodeId, node: &Member) -> Peer {
        self.peer(target, node, Purpose::Snapshot)
    }
}
