//! Readiness and watchdog notifications for the process supervisor (systemd).
//!
//! The supervisor is notified while a long startup or shutdown is in progress, when the node is ready, and
//! then every ten seconds with its status. The status is sent only if Raft responds, so a node whose Raft
//! task hangs is restarted. A node counts as started once it serves reads. One that needs `kvorum init` first
//! counts as started immediately, and one without a quorum after 30 seconds.

use std::sync::Arc;
use std::time::Duration;

use crate::members::Members;
use crate::node::sd_notify::{self, Notification};

/// How long readiness is withheld from the supervisor. No node serves without a quorum, so an operator who
/// starts nodes one at a time would otherwise wait forever.
const READY_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval between readiness checks during startup.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Notifies the supervisor when the node is ready, then sends its status periodically for as long as Raft
/// responds. `auto_bootstrap` is true for a node that joins or bootstraps a cluster without an operator.
pub(super) async fn run(members: Arc<Members>, auto_bootstrap: bool) {
    if !sd_notify::is_enabled() {
        return;
    }
    let _ = tokio::time::timeout(
        READY_TIMEOUT,
        sd_notify::with_timeout_extension(wait_until_serving(&members, auto_bootstrap)),
    )
    .await;
    loop {
        let not_ready = members.ready().await.err().map(|error| error.to_string());
        // This call goes through the Raft task, so a hung Raft stops the notifications.
        if members.node.is_initialized().await.is_ok() {
            sd_notify::notify(Notification::Ready(not_ready.as_deref().unwrap_or("serving")));
        }
        tokio::time::sleep(sd_notify::ping_interval()).await;
    }
}

/// Waits until the node serves reads. Returns immediately if an operator has yet to bootstrap a cluster or
/// add the node to one, since that may require the node to be running.
async fn wait_until_serving(members: &Members, auto_bootstrap: bool) {
    loop {
        let has_cluster = auto_bootstrap || members.node.is_initialized().await.unwrap_or(false);
        if !has_cluster || members.ready().await.is_ok() {
            return;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
