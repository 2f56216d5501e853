//! Findings about peers: who can't be reached, who belongs to no cluster, and who has left this one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::inbound::Refusal;
use super::log_loss_detector::Followers;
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
    /// Told when a peer has ended its stream of appends.
    hangup: Notify,
    /// When this node last took its leader for gone.
    doubted: Mutex<Option<Instant>>,
    /// Peers that have left the cluster and gone on as another one, each with its words.
    departed: Mutex<BTreeMap<NodeId, String>>,
    /// What followers have acknowledged, and which of them have lost it.
    pub followers: Followers,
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

    /// Takes note that a peer has ended its stream of appends, as a leader does whose process is gone.
    pub(super) fn note_hangup(&self) {
        self.hangup.notify_one();
    }

    /// Waits until a peer has ended its stream of appends since the last call.
    ///
    /// # Cancel safety
    /// May be dropped and called again, by one task.
    pub async fn hangup(&self) {
        self.hangup.notified().await;
    }

    /// Takes note that this node takes its leader for gone.
    pub fn note_doubt(&self) {
        *self.doubted.lock() = Some(Instant::now());
    }

    /// The time since it last did, if ever.
    pub(super) fn since_doubt(&self) -> Option<Duration> {
        self.doubted.lock().map(|at| at.elapsed())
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
