//! Keeps the notes of who the members are (`store/roster.rs`), and of their key.

use std::sync::{Arc, Weak};

use tokio::sync::watch;

use crate::consensus::raft_status::View;
use crate::context::LocalNode;
use crate::openraft_network::peer_key;
use crate::store::data_dir::membership_cache::Roster;
use crate::tasks;

/// Notes who the members are whenever that changes in `view`. Ends when Raft does, or when the node has gone.
pub(super) async fn keep(node: Weak<LocalNode>, mut view: watch::Receiver<View>) {
    let mut noted = Roster::default();
    loop {
        let now = Roster::of(&view.borrow_and_update().membership);
        // A node that joins knows nobody at first.
        if now != noted && !now.addrs.is_empty() {
            let Some(node) = node.upgrade() else { return };
            let (data, roster) = (Arc::clone(&node.data), now.clone());
            drop(node);
            match tasks::spawn_blocking(move || roster.store(&data)).await {
                Ok(Ok(())) => noted = now,
                Ok(Err(error)) => tracing::warn!(%error, "the list of members can't be saved"),
                Err(_) => return,
            }
        }
        if view.changed().await.is_err() {
            return;
        }
    }
}

/// Notes the key of the members once the `rules` have one. Ends then, or when the node has gone.
pub(super) async fn keep_key(node: Weak<LocalNode>, mut rules: watch::Receiver<u64>) {
    while let Some(node) = node.upgrade() {
        let (data, key) = (Arc::clone(&node.data), node.store.rules().members_key().map(str::to_owned));
        drop(node);
        if let Some(key) = key {
            match tasks::spawn_blocking(move || peer_key::note(&data, &key)).await {
                Ok(Err(error)) => tracing::warn!(%error, "the members' key can't be saved"),
                Ok(Ok(())) | Err(_) => return,
            }
        }
        if rules.changed().await.is_err() {
            return;
        }
    }
}
