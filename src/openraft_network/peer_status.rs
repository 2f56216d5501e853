//! Peer status: which peers are unreachable, uninitialized, or belong to another cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use kvorum_api::ErrorCode;
use kvorum_core::NodeId;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::coalescing::Coalescer;
use super::log_loss_detector::Followers;
use super::pause_detector::PauseDetector;
use super::transport::ANY_NODE;
use super::vote_hold::VoteHold;

/// How long a peer counts as blocked after the last evidence. Members call each other every five to seven seconds.
const BLOCKED_TTL: Duration = Duration::from_secs(15);

/// What is known of a peer since connections to it started to fail.
#[derive(Debug, Default)]
struct Outage {
    /// Whether the peer has called this node since the last failure.
    has_called: bool,
    /// The last two failures that followed a call, the latest first. One is no evidence of a blocked port: the
    /// attempt may have started before the peer did.
    failed_after_call: [Option<Instant>; 2],
}

/// The last sign that the leader of `term` is alive.
#[derive(Debug, Clone, Copy)]
struct LeaderContact {
    term: u64,
    at: Instant,
    lease: Duration,
}

/// Another cluster that serves at the address of a member or a listed peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SplitBrain {
    /// Names both clusters and the address, and says what to do.
    pub description: String,
    /// Whether this node must report that it is not ready.
    pub makes_unready: bool,
}

/// Tracks the peers that do not respond like healthy members.
#[derive(Debug, Default)]
pub struct PeerStatus {
    /// Peers that were unreachable at the last attempt.
    down: Mutex<BTreeMap<NodeId, Outage>>,
    /// Peers that reported belonging to no cluster.
    uninitialized: Mutex<BTreeSet<NodeId>>,
    /// Notified when a peer reports that it is uninitialized.
    uninitialized_changed: Notify,
    /// Notified when a peer closes its append stream.
    hangup: Notify,
    /// Notified when an unreachable peer responds again.
    recovery: Notify,
    /// For each follower, notified when it acknowledges a heartbeat.
    heartbeat_acks: Mutex<BTreeMap<NodeId, Arc<Notify>>>,
    /// `None` while this node suspects that its leader has failed.
    leader_contact: Mutex<Option<LeaderContact>>,
    /// Notified when a message to or from a peer is rejected, because the peer may belong to another cluster.
    other_cluster: Notify,
    split_brain: Mutex<Option<SplitBrain>>,
    /// What followers have acknowledged, and which of them have lost it.
    pub followers: Followers,
    /// Which followers need their appends at once.
    pub coalescer: Coalescer,
    /// When this node could not have heard from any peer.
    pub pauses: PauseDetector,
    /// Which voters are ahead, until this node first hears from a leader.
    pub(crate) vote_hold: VoteHold,
    /// Whether this leader suppresses its heartbeats (`consensus/heartbeat_suppression.rs`).
    pub(crate) is_suppressed: watch::Sender<bool>,
}

impl PeerStatus {
    /// Records that a peer has rejected a message with this `code`.
    pub(super) fn record_rejection(&self, target: NodeId, code: Option<&ErrorCode>) {
        if code == Some(&ErrorCode::Uninitialized) && target != ANY_NODE {
            self.uninitialized.lock().insert(target);
            self.uninitialized_changed.notify_one();
        }
        // A peer checks the sender's credentials and its own id before the cluster.
        if target != ANY_NODE
            && matches!(
                code,
                Some(ErrorCode::WrongCluster | ErrorCode::WrongNode | ErrorCode::InvalidClusterSecret)
            )
        {
            self.record_other_cluster();
        }
    }

    /// Records that a peer may belong to another cluster.
    pub(super) fn record_other_cluster(&self) {
        self.other_cluster.notify_one();
    }

    /// Waits for a sign, since the last call, that a peer belongs to another cluster.
    ///
    /// # Cancel safety
    /// Cancel safe, with a single waiting task.
    pub async fn other_cluster(&self) {
        self.other_cluster.notified().await;
    }

    /// Records that a peer has closed its append stream, as happens when a leader's process dies.
    pub(super) fn record_hangup(&self) {
        self.hangup.notify_one();
    }

    /// Waits until a peer has closed its append stream since the last call.
    ///
    /// # Cancel safety
    /// Cancel safe, with a single waiting task.
    pub async fn hangup(&self) {
        self.hangup.notified().await;
    }

    /// Waits until an unreachable peer has responded again since the last call.
    ///
    /// # Cancel safety
    /// Cancel safe, with a single waiting task.
    pub async fn recovery(&self) {
        self.recovery.notified().await;
    }

    /// Returns the signal that wakes all waiters when `follower` acknowledges a heartbeat.
    pub(super) fn heartbeat_acks(&self, follower: NodeId) -> Arc<Notify> {
        Arc::clone(self.heartbeat_acks.lock().entry(follower).or_default())
    }

    /// Records that this node suspects its leader has failed.
    pub fn record_leader_suspected(&self) {
        *self.leader_contact.lock() = None;
    }

    /// Records that this node has heard from the leader of `term`, or as that leader from a quorum. The leader then counts
    /// as alive for the duration of its `lease`.
    pub(crate) fn record_leader_contact(&self, term: u64, lease: Duration) {
        let mut contact = self.leader_contact.lock();
        if contact.is_none() {
            self.vote_hold.record_leader();
        }
        if contact.is_none_or(|it| it.term <= term) {
            *contact = Some(LeaderContact { term, at: Instant::now(), lease });
        }
    }

    /// Returns whether the leader of `term` counts as alive, so that this node neither requests nor grants a pre-vote.
    ///
    /// Openraft's leader lease still applies, but is not enough. It expires during a pause of this node, and is never
    /// renewed once the failure detector has expired it by mistake.
    pub(crate) fn is_leader_alive(&self, term: u64) -> bool {
        let contact = *self.leader_contact.lock();
        contact.is_some_and(|it| it.term == term && self.pauses.running_time(it.at) < it.lease)
    }

    /// Returns the split brain that the last check found, if any.
    pub fn split_brain(&self) -> Option<SplitBrain> {
        self.split_brain.lock().clone()
    }

    /// Records the result of a check for split brain, and logs a change.
    pub fn set_split_brain(&self, found: Option<SplitBrain>) {
        if std::mem::replace(&mut *self.split_brain.lock(), found.clone()) == found {
            return;
        }
        if let Some(SplitBrain { description: detail, makes_unready }) = found {
            tracing::error!(code = "split_brain", detail, makes_unready, "a peer serves another cluster");
        } else {
            tracing::info!("the split brain has ended");
        }
    }

    /// Waits for peers that reported belonging to no cluster, and returns them. Repeated reports between two
    /// calls are merged.
    ///
    /// # Cancel safety
    /// Cancel safe, with a single waiting task.
    pub async fn uninitialized(&self) -> BTreeSet<NodeId> {
        loop {
            let uninitialized = std::mem::take(&mut *self.uninitialized.lock());
            if !uninitialized.is_empty() {
                return uninitialized;
            }
            self.uninitialized_changed.notified().await;
        }
    }

    /// Records whether a peer is reachable. Logs only transitions, because callers retry many times a second.
    pub(super) fn record_reachable(&self, target: NodeId, addr: &str, reachable: Result<(), &str>) {
        if target == ANY_NODE {
            return;
        }

        let mut down = self.down.lock();
        match reachable {
            Ok(()) if down.remove(&target).is_some() => {
                tracing::info!(node = target, addr, "peer is reachable again");
                self.recovery.notify_one();
            }
            Ok(()) => {}
            Err(reason) => {
                let outage = down.entry(target).or_insert_with(|| {
                    tracing::warn!(
                        code = "peer_unreachable",
                        node = target,
                        addr,
                        reason,
                        "peer is unreachable"
                    );
                    Outage::default()
                });

                // A peer that calls this node, but cannot be called, may be behind a blocked port.
                if std::mem::take(&mut outage.has_called) {
                    let [latest, _] = outage.failed_after_call;
                    outage.failed_after_call = [Some(Instant::now()), latest];
                }
            }
        }
    }

    /// Records that a request from `peer` has arrived.
    pub fn record_call_from(&self, peer: NodeId) {
        if let Some(outage) = self.down.lock().get_mut(&peer) {
            outage.has_called = true;
        }
    }

    /// Returns the peers that are running and call this node, but to which it cannot connect.
    pub fn blocked(&self) -> Vec<NodeId> {
        let is_blocked = |outage: &Outage| {
            outage.failed_after_call.iter().all(|at| at.is_some_and(|at| at.elapsed() < BLOCKED_TTL))
        };
        self.down.lock().iter().filter(|(_, outage)| is_blocked(outage)).map(|(peer, _)| *peer).collect()
    }

    /// Returns the peers that were unreachable at the last attempt.
    pub fn unreachable(&self) -> Vec<NodeId> {
        self.down.lock().keys().copied().collect()
    }

    /// Stops tracking `peer`.
    pub fn forget(&self, peer: NodeId) {
        self.down.lock().remove(&peer);
    }

    /// Returns whether the peer was reachable at the last attempt.
    pub(super) fn is_reachable(&self, target: NodeId) -> bool {
        !self.down.lock().contains_key(&target)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_is_blocked_only_if_it_keeps_calling_while_connections_to_it_fail() {
        let status = PeerStatus::default();
        let fail = || status.record_reachable(2, "kv2:1", Err("connect timed out"));
        // A restart: it is down, and calls while an earlier attempt is still waiting.
        fail();
        fail();
        status.record_call_from(2);
        fail();
        fail();
        assert_eq!((status.unreachable(), status.blocked()), (vec![2], vec![]));
        status.record_call_from(2);
        fail();
        assert_eq!(status.blocked(), [2]);
        status.record_reachable(2, "kv2:1", Ok(()));
        assert_eq!((status.unreachable(), status.blocked()), (vec![], vec![]));
    }
}
