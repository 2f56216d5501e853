//! Periodically fetches the status of every other member.
//!
//! The statuses provide the members' client addresses, leader priorities and settings. Followers rarely contact each
//! other, so these calls also keep a connection open for the next election, measure the round trip, and notice when a
//! peer becomes unreachable or recovers.

use std::sync::Weak;
use std::time::Duration;

use tokio::sync::watch;

use super::Peers;
use crate::consensus::raft_status::RaftStatus;
use crate::openraft_network::transport::Purpose;

/// Interval between polls. None follows a leader change, because a new leader needs the connections for its heartbeats.
const INTERVAL: Duration = Duration::from_secs(5);

/// Polls the members until Raft stops.
pub(super) async fn run(peers: Weak<Peers>, mut raft_status: watch::Receiver<RaftStatus>) {
    // This wait completes only when Raft stops.
    while tokio::time::timeout(INTERVAL, raft_status.wait_for(|_| false)).await.is_err() {
        let Some(peers) = peers.upgrade() else { return };
        let status = peers.node.transport.peer_status();
        for removed in status.unreachable().into_iter().filter(|id| peers.addr_of(*id).is_none()) {
            status.forget(removed);
        }
        peers.statuses.send_replace(peers.fetch_statuses(Purpose::Heartbeat).await);
    }
}
