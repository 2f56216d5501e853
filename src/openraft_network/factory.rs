//! Openraft's network factory: creates one peer connection per purpose.

use std::sync::Arc;

use kvorum_core::NodeId;
use openraft::network::RaftNetworkFactory;

use super::connection::Peer;
use super::snapshot_sender::SnapshotRate;
use super::transport::{Purpose, Transport};
use crate::store::log::timeline::Timeline;
use crate::{Member, TypeConfig};

/// Creates Openraft's connections to peers.
#[derive(Debug, Clone)]
pub struct Network {
    transport: Transport,
    timeline: Arc<Timeline>,
    rate: SnapshotRate,
}

impl Network {
    /// Creates a network over `transport` that limits snapshot transfers to `rate`. It records in `timeline` which
    /// entries wait for a follower's flow control.
    pub fn new(transport: Transport, timeline: Arc<Timeline>, rate: SnapshotRate) -> Self {
        Self { transport, timeline, rate }
    }

    fn peer(&self, target: NodeId, node: &Member, append_purpose: Purpose) -> Peer {
        let timeline = Arc::clone(&self.timeline);
        Peer::new(self.transport.clone(), timeline, target, node.addr.clone(), append_purpose, self.rate)
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Peer;

    async fn new_client(&mut self, target: NodeId, node: &Member) -> Peer {
        self.peer(target, node, Purpose::Append)
    }

    async fn new_heartbeat_client(&mut self, target: NodeId, node: &Member) -> Peer {
        // Openraft asks for this client when it starts to lead, for a new member, and for a member's new address.
        // A member that has moved must still have what it acknowledged.
        if !self.transport.is_member(target) {
            self.transport.peer_status().followers.forget(target);
        }
        self.peer(target, node, Purpose::Heartbeat)
    }

    async fn new_snapshot_client(&mut self, target: NodeId, node: &Member) -> Peer {
        self.peer(target, node, Purpose::Snapshot)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::replica::testing::{NOWHERE, Node};
    use crate::{LogId, Vote};

    #[test]
    fn acknowledgements_are_kept_for_a_moved_member_and_forgotten_for_a_new_one() {
        let node = Node::start_single_voter(NOWHERE, |_| {});
        let (transport, vote) = (&node.replica.members.node.transport, Vote::new_committed(1, 1));
        let mut network =
            Network::new(transport.clone(), Arc::default(), SnapshotRate { bytes_per_second: 0 });
        for (id, kept) in [(1, Some(7)), (2, None)] {
            let track = || transport.peer_status().followers.track(id, vote);
            track().record_acknowledged(Some(LogId::new(vote.leader_id, 7)));
            node.run(network.new_heartbeat_client(id, &Member::default()));
            assert_eq!(track().acknowledged(), kept, "node {id}");
        }
    }
}
