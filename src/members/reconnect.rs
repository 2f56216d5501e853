//! Periodically probes peers that are marked unreachable.
//!
//! Followers rarely contact each other. Without these probes, the log would keep showing a peer as
//! unreachable after it has recovered.

use std::time::Duration;

use serde_json::json;
use tokio::sync::watch;

use crate::consensus::raft_status::RaftStatus;
use crate::openraft_network::Transport;
use crate::openraft_network::transport::Purpose;

const PROBE_INTERVAL: Duration = Duration::from_secs(5);
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Probes unreachable members until Raft stops.
pub(super) async fn run(transport: Transport, mut raft_status: watch::Receiver<RaftStatus>) {
    // This wait completes only when Raft stops.
    while tokio::time::timeout(PROBE_INTERVAL, raft_status.wait_for(|_| false)).await.is_err() {
        for peer in transport.peer_status().unreachable() {
            let addr = raft_status.borrow().membership.get_node(&peer).map(|member| member.addr.clone());
            let Some(addr) = addr else {
                transport.peer_status().forget(peer);
                continue;
            };
            // The transport records and logs the result.
            let _ = transport
                .call_json(Purpose::Heartbeat, peer, &addr, "/peer-status", &json!({}), PROBE_TIMEOUT)
                .await;
        }
    }
}
