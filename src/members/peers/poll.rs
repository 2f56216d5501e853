//! Periodically calls every other member.
//!
//! Followers rarely contact each other. These calls keep a connection open for the next election, measure the
//! round trip, notice when a peer becomes unreachable or recovers, and fetch its leader priority.

use std::sync::Weak;
use std::time::Duration;

use futures_util::future::join_all;
use serde_json::json;
use tokio::sync::watch;

use super::Peers;
use super::status::STATUS_TIMEOUT;
use crate::consensus::raft_status::RaftStatus;
use crate::openraft_network::Transport;
use crate::openraft_network::transport::Purpose;

const INTERVAL: Duration = Duration::from_secs(5);

/// Calls the members until Raft stops.
pub(super) async fn run(
    peers: Weak<Peers>,
    transport: Transport,
    mut raft_status: watch::Receiver<RaftStatus>,
) {
    // This wait completes only when Raft stops.
    while tokio::time::timeout(INTERVAL, raft_status.wait_for(|_| false)).await.is_err() {
        let membership = raft_status.borrow().membership.clone();
        for peer in transport.peer_status().unreachable() {
            if membership.get_node(&peer).is_none() {
                transport.peer_status().forget(peer);
            }
        }
        let (others, request) = (membership.nodes().filter(|(id, _)| **id != transport.node_id()), json!({}));
        // The transport records and logs the results.
        let responses = join_all(others.map(|(id, member)| {
            transport.call_json(
                Purpose::Heartbeat,
                *id,
                &member.addr,
                "/peer-status",
                &request,
                STATUS_TIMEOUT,
            )
        }))
        .await;
        let Some(peers) = peers.upgrade() else { return };
        for status in responses.iter().flatten().flat_map(|body| serde_json::from_slice(body)) {
            peers.client_addrs.record(&status);
        }
    }
}
