//! Findings about peers: who can't be reached, who belongs to no cluster, and who has left this one.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::inbound::Refusal;
use super::transport::ANY_NODE;
use crate::NodeId;

/// The peers that did not answer as members do.
#[derive(Debug, Default)]
pub struct Contacts {
    /// Peers that could not be reached when last tried.
    down: Mutex<BTreeSet<NodeId>>,
    /// Peers that said that they belong to no cluster.
    strangers: Mutex<BTreeSet<NodeId>>,
    /// Told when there is another of them.
    stranger: Notify,
    /// Peers that have left the cluster and gone on as another one, each with its words.
    departed: Mutex<BTreeMap<NodeId, String>>,
}

impl Contacts {
    /// Takes note that a peer has taken a message.
    pub(super) fn note_answer(&self, target: NodeId) {
        self.departed.lock().remove(&target);
    }

    /// Takes note that a peer has refused one, with this `code` and `message`.
    pub(super) fn note_refusal(&self, target: NodeId, addr: &str, code: Option<&str>, message: &str) {
        if code == Some(Refusal::NO_CLUSTER) && target != ANY_NODE {
            self.strangers.lock().insert(target);
            self.stranger.notify_one();
        }
        if code == Some(Refusal::LEFT) && self.departed.lock().insert(target, message.to_owned()).is_none() {
            tracing::error!(node = target, addr, "{message}");
        }
    }

    /// The words of a peer that has left the cluster and gone on as another one, if there is one.
    pub fn departed(&self) -> Option<String> {
        self.departed.lock().values().next().cloned()
    }

    /// Waits for peers that said that they belong to no cluster; each is named once for
    /// each time that it did, or for several.
    ///
    /// # Cancel safety
    /// May be dropped and called again, by one task.
    pub async fn strangers(&self) -> BTreeSet<NodeId> {
        loop {
            let strangers = std::mem::take(&mut *self.strangers.lock());
            if !strangers.is_empty() {
                return strangers;
            }
            self.stranger.notified().await;
        }
    }

    /// Logs a peer's going and coming, once each: who retries many times a second
    /// must not fill the log.
    pub(super) fn note_reachable(&self, target: NodeId, addr: &str, reachable: Result<(), &str>) {
        if target == ANY_NODE {
            return;
        }
        let mut down = self.down.lock();
        match reachable {
            Ok(()) if down.remove(&target) => {
                tracing::info!(node = target, addr, "a peer is reachable again");
            }
            Err(reason) if down.insert(target) => {
                tracing::warn!(node = target, addr, reason, "a peer can't be reached");
            }
            Ok(()) | Err(_) => {}
        }
    }

    /// The peers that could not be reached when last tried.
    pub fn unreachable(&self) -> Vec<NodeId> {
        self.down.lock().iter().copied().collect()
    }

    /// Takes no interest any more in whether `peer` can be reached.
    pub fn forget(&self, peer: NodeId) {
        self.down.lock().remove(&peer);
        self.departed.lock().remove(&peer);
    }

    /// True if the peer could be reached when last tried.
    pub(super) fn reaches(&self, target: NodeId) -> bool {
        !self.down.lock().contains(&target)
    }
}
