//! Tries peers again that could not be reached.
//!
//! Followers seldom call each other. Without this the log would say for as long as nobody asks
//! that a peer can't be reached, although it is back.

use std::time::Duration;

use serde_json::json;
use tokio::sync::watch;

use crate::consensus::raft_status::View;
use crate::openraft_network::Transport;
use crate::openraft_network::transport::Purpose;

const PAUSE: Duration = Duration::from_secs(5);
const PATIENCE: Duration = Duration::from_secs(1);

/// Looks after the members of `view`; ends with Raft.
pub(super) async fn run(transport: Transport, mut view: watch::Receiver<View>) {
    // Nothing but the end of Raft ends this wait.
    while tokio::time::timeout(PAUSE, view.wait_for(|_| false)).await.is_err() {
        for peer in transport.contacts().unreachable() {
            let addr = view.borrow().membership.get_node(&peer).map(|member| member.addr.clone());
            let Some(addr) = addr else {
                transport.contacts().forget(peer);
                continue;
            };
            // The transport notes and tells how it went.
            let _ =
                transport.ask(Purpose::Heartbeat, peer, &addr, "/peer-status", &json!({}), PATIENCE).await;
        }
    }
}
