//! Automatic leadership transfer, for faults that stop the cluster although heartbeats keep flowing.
//!
//! The leader responds to a write only once its own log has it, so a slow disk there delays all writes. It also
//! opens the connections for replication itself, so it keeps leading if its peer port is blocked, while the
//! followers can forward nothing. And it exits if another program fills its disk.
//!
//! It gives way only to a successor that does not share the fault, so leadership
//! cannot flap.

use std::collections::BTreeSet;
use std::sync::Weak;
use std::time::Duration;

use kvorum_api::LowDisk;
use openraft::ServerState;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::Leadership;
use super::slow_disk::SlowDiskDetector;
use crate::command::AlarmKind;
use crate::consensus::raft_status::RaftStatus;
use crate::error::Error;
use crate::members::peers::handshake::HandshakeResponse;
use crate::members::peers::quorum::Voters;
use crate::raft_types::is_quorum;
use crate::store::Level;
use crate::{LogId, Membership, NodeId};

/// Interval at which the leader checks itself.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);
/// Time until the next search for a successor, if there was none.
const RETRY_BACKOFF: Duration = Duration::from_millis(500);
/// How long a follower may send no readiness probe, which it does every second, before the leader asks why.
const PROBE_SILENCE: Duration = Duration::from_millis(1_500);
/// How long a new leader disregards reports that it is unreachable. They may date from before it started, until the
/// followers have learned of it and connected.
const NEW_LEADER_GRACE: Duration = Duration::from_secs(4);
/// Minimum time between two transfers by this node.
const COOLDOWN: Duration = Duration::from_secs(10);

/// Monitors this node whenever it leads, until Raft stops.
pub(super) async fn run(leadership: Weak<Leadership>, mut raft_status: watch::Receiver<RaftStatus>) {
    while raft_status.wait_for(|status| status.state == ServerState::Leader).await.is_ok() {
        let (vote, started) = (raft_status.borrow().vote, Instant::now());
        let (mut disk, mut retry_at) = (SlowDiskDetector::default(), started);
        loop {
            sleep(SAMPLE_INTERVAL).await;
            let Some(leadership) = leadership.upgrade() else { return };
            // A leader that has lost its quorum, or is transferring leadership, is replaced anyway.
            if raft_status.borrow().vote != vote || !leadership.consensus.has_quorum() {
                break;
            }
            let faster = leadership.sample_disk(&mut disk);
            if Instant::now() < retry_at {
                continue;
            }
            let has_transferred = if let Some(faster) = faster {
                let reason = "its Raft log fsyncs are much slower than those of a quorum";
                leadership.give_way(&leadership.peers.survey(faster).await, reason).await
            } else if started.elapsed() > NEW_LEADER_GRACE && leadership.is_quorum_silent() {
                leadership.give_way_if_unreachable().await
            } else if leadership.is_short_of_space() {
                leadership.give_way_for_space().await
            } else {
                continue;
            };
            if has_transferred {
                drop(leadership);
                sleep(COOLDOWN).await;
                break;
            }
            retry_at = Instant::now() + RETRY_BACKOFF;
        }
    }
}

impl Leadership {
    /// Takes a sample. Returns the voters with faster disks if this node's is too slow.
    fn sample_disk(&self, detector: &mut SlowDiskDetector) -> Option<BTreeSet<NodeId>> {
        let index = |log_id: Option<LogId>| log_id.map_or(0, |it| it.index);
        let (end, durable) = (index(self.node.log.end()), index(*self.node.log.durable().borrow()));
        detector.sample(end, durable, |wanted| {
            let metrics = self.node.metrics();
            let matched = metrics.replication.unwrap_or_default();
            let has_entry = |id: &NodeId| index(matched.get(id).copied().flatten()) >= wanted;
            let others = metrics.membership_config.voter_ids().filter(|id| *id != self.node.id());
            let holders = others.filter(has_entry).collect();
            is_quorum(metrics.membership_config.membership(), &holders).then_some(holders)
        })
    }

    /// Returns whether this node and the followers that have recently called it are too few for a quorum.
    fn is_quorum_silent(&self) -> bool {
        let mut callers = self.consensus.recent_probers(PROBE_SILENCE);
        callers.insert(self.node.id());
        !is_quorum(self.consensus.raft_status.borrow().membership.membership(), &callers)
    }

    /// Transfers leadership if the other voters confirm that no quorum can connect to this node. Returns whether
    /// it did.
    async fn give_way_if_unreachable(&self) -> bool {
        let (me, membership) = (self.node.id(), self.consensus.raft_status().membership);
        let voters = self.peers.survey(membership.voter_ids().filter(|id| *id != me)).await;
        let connected = voters.iter().filter(|(_, it)| !it.unreachable.contains(&me)).map(|(id, _)| *id);
        !is_quorum(membership.membership(), &connected.chain([me]).collect())
            && self.give_way(&voters, "a quorum cannot connect to its peer address").await
    }

    /// Returns whether this node's disk is nearly full, while the cluster keeps accepting writes.
    fn is_short_of_space(&self) -> bool {
        let is_filled_by_others = |disk: &LowDisk| !disk.is_mostly_own() && Level::from(*disk) <= Level::Low;
        self.node.space.low_disks().iter().any(is_filled_by_others)
            && self.node.state_machine.mvcc().alarm_of(AlarmKind::NoSpace).is_none()
    }

    /// Transfers leadership if the voters that have room are a quorum. Returns whether it did.
    async fn give_way_for_space(&self) -> bool {
        let (me, membership) = (self.node.id(), self.consensus.raft_status().membership);
        let mut voters = self.peers.survey(membership.voter_ids().filter(|id| *id != me)).await;
        voters.retain(|_, it| !it.low_on_disk);
        self.give_way(&voters, "its disk is nearly full").await
    }

    /// Transfers leadership to the best of `voters`, and logs `reason`. Returns false if none can take over.
    async fn give_way(&self, voters: &Voters, reason: &str) -> bool {
        let membership = self.consensus.raft_status().membership;
        let candidates = successors(membership.membership(), voters);
        let Ok(to) = self.successor_among(&candidates).await else { return false };
        tracing::warn!(code = "gray_failure", to, reason, "transferring leadership away from this node");
        match self.transfer_local(Some(to)).await {
            // A node with such a fault may never learn whether the transfer has succeeded. If it has not, Raft
            // campaigns again.
            Ok(_) | Err(Error::StillRunning(_)) => true,
            Err(error) => {
                tracing::warn!(
                    code = "leader_transfer_failed",
                    to,
                    %error,
                    "failed to transfer leadership; retrying"
                );
                false
            }
        }
    }
}

/// Returns those of `voters` that have intact data and are connected to a quorum of them. The current leader
/// does not count, because it may be unable to vote.
fn successors(membership: &Membership, voters: &Voters) -> BTreeSet<NodeId> {
    let can_lead = |(id, own): &(&NodeId, &HandshakeResponse)| {
        let is_connected = |(peer, theirs): &(&NodeId, &HandshakeResponse)| {
            !own.unreachable.contains(peer) && !theirs.unreachable.contains(id)
        };
        let connected = voters.iter().filter(is_connected).map(|(peer, _)| *peer).collect();
        own.log_progress.is_some() && is_quorum(membership, &connected)
    };
    voters.iter().filter(can_lead).map(|(id, _)| *id).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde_json::json;

    use super::*;
    use crate::Member;

    /// Returns the successors of node 1 among the voters 1 to 5. Each of `voters` is an id, whether its data is
    /// intact, and the peers that it cannot reach.
    fn successors_among(voters: &[(NodeId, bool, &[NodeId])]) -> Vec<NodeId> {
        let nodes: BTreeMap<_, _> = (1..=5).map(|id| (id, Member::default())).collect();
        let membership = Membership::new(vec![(1..=5).collect()], nodes).unwrap();
        let voters = voters.iter().map(|(id, is_intact, unreachable)| {
            let progress = is_intact.then(|| json!({"log_end": 9, "applied": 9, "members": 0}));
            let response = json!({
                "node_id": id, "initialized": true, "feature_level": 1, "incarnation": "",
                "log_progress": progress, "unreachable": unreachable,
            });
            (*id, serde_json::from_value(response).unwrap())
        });
        successors(&membership, &voters.collect()).into_iter().collect()
    }

    #[test]
    fn successor_has_intact_data_and_a_quorum_without_the_leader() {
        assert_eq!(successors_among(&[(2, true, &[1]), (3, false, &[1]), (4, true, &[5])]), [2, 4]);
        assert!(successors_among(&[(2, true, &[]), (3, true, &[])]).is_empty());
        // A link counts only if it works in both directions.
        assert_eq!(successors_among(&[(2, true, &[3]), (3, true, &[]), (4, true, &[])]), [4]);
    }
}
