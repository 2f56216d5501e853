//! Keeps the cached membership (`store/data_dir/membership_cache.rs`) on disk up to date, and what a node
//! without its state must know of authentication.

use std::sync::{Arc, Weak};

use tokio::sync::watch;

use crate::consensus::raft_status::RaftStatus;
use crate::context::NodeContext;
use crate::openraft_network::peer_key;
use crate::store::data_dir::membership_cache::CachedMembership;
use crate::tasks;

/// Saves the membership whenever it changes. Exits when Raft stops or the node is dropped.
pub(super) async fn persist_membership(
    node: Weak<NodeContext>,
    mut raft_status: watch::Receiver<RaftStatus>,
) {
    let mut saved = CachedMembership::default();
    loop {
        let current = CachedMembership::from_membership(&raft_status.borrow_and_update().membership);
        // A joining node knows no members at first.
        if current != saved && !current.addrs.is_empty() {
            let Some(node) = node.upgrade() else { return };
            let data = Arc::clone(&node.data);
            let cached_membership = current.clone();
            drop(node);
            match tasks::spawn_blocking(move || cached_membership.save(&data)).await {
                Ok(Ok(())) => saved = current,
                Ok(Err(error)) => tracing::warn!(
                    code = "metadata_write_failed",
                    %error,
                    "failed to save the cached membership"
                ),
                Err(_) => return,
            }
        }

        if raft_status.changed().await.is_err() {
            return;
        }
    }
}

/// Saves the peer key once the auth store has one, then exits. Also exits when the node is dropped.
pub(super) async fn persist_peer_key(node: Weak<NodeContext>, mut auth_changes: watch::Receiver<u64>) {
    while let Some(node) = node.upgrade() {
        let data = Arc::clone(&node.data);
        let key = node.state_machine.auth_store().peer_key().map(str::to_owned);
        drop(node);
        if let Some(key) = key {
            match tasks::spawn_blocking(move || peer_key::save(&data, &key)).await {
                Ok(Err(error)) => tracing::warn!(
                    code = "metadata_write_failed",
                    %error,
                    "failed to save the peer key"
                ),
                Ok(Ok(())) | Err(_) => return,
            }
        }
        if auth_changes.changed().await.is_err() {
            return;
        }
    }
}

/// Records that authentication has been enabled once it is, then exits. Also exits when the node is dropped.
pub(super) async fn persist_auth_history(node: Weak<NodeContext>, mut auth_changes: watch::Receiver<u64>) {
    while node.upgrade().is_some_and(|node| node.state_machine.auth_store().was_never_enabled()) {
        if auth_changes.changed().await.is_err() {
            return;
        }
    }

    let Some(data) = node.upgrade().map(|node| Arc::clone(&node.data)) else { return };
    if let Ok(Err(error)) = tasks::spawn_blocking(move || data.record_auth_enabled()).await {
        tracing::warn!(code = "metadata_write_failed", %error, "failed to record that authentication was enabled");
    }
}
