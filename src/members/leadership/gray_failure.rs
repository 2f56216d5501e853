//! Automatic leadership transfer, for faults that stop the cluster although heartbeats keep flowing.
//!
//! The leader responds to a write only once its own log has it, so a slow disk there delays all writes. It also
//! opens the connections for replication itself, so it keeps leading if its peer port is blocked, while the
//! followers can forward nothing. And it exits if another program fills its disk.
//!
//! It gives way only to a successor that does not share the fault, so leadership
//! cannot flap.
//!
//! A full disk causes a transfer only if the voters with space are a quorum, and no other transfer chooses such a node
//! while a voter with space can take over. The successor is a caught-up voter with intact data that is connected to a
//! quorum of the others. If there is none, the leader stays, and if none takes over, it campaigns again. A leader gives
//! way even if an operator has chosen it.

use std::collections::BTreeSet;
use std::sync::Weak;
use std::time::Duration;

use kvorum_api::LowDisk;
use kvorum_core::NodeId;
use kvorum_core::command::AlarmKind;
use openraft::ServerState;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::Leadership;
use super::policy::Reason;
use super::slow_disk::SlowDiskDetector;
use crate::LogId;
use crate::consensus::raft_status::RaftStatus;
use crate::raft_types::is_quorum;
use crate::store::Level;
use crate::tasks::housekeeping;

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

/// A fault of the leader.
struct Fault {
    reason: Reason,
    /// For the log.
    description: &'static str,
    /// The voters that may take over.
    candidates: BTreeSet<NodeId>,
}

/// Why the monitoring of a term has ended.
enum TermEnd {
    GaveWay,
    /// The leader is being replaced without this task.
    Replaced,
    NodeDropped,
}

/// Monitors this node whenever it leads, until Raft stops.
pub(super) async fn run(leadership: Weak<Leadership>, mut raft_status: watch::Receiver<RaftStatus>) {
    while raft_status.wait_for(|status| status.state == ServerState::Leader).await.is_ok() {
        match monitor_term(&leadership, &raft_status).await {
            TermEnd::GaveWay => sleep(COOLDOWN).await,
            TermEnd::Replaced => {}
            TermEnd::NodeDropped => return,
        }
    }
}

async fn monitor_term(leadership: &Weak<Leadership>, raft_status: &watch::Receiver<RaftStatus>) -> TermEnd {
    let vote = raft_status.borrow().vote;
    let elected_at = Instant::now();
    let mut disk = SlowDiskDetector::default();
    let mut retry_at = elected_at;
    loop {
        // The detector counts samples to time an entry, so they must be regular only while it waits for one.
        if disk.is_waiting() {
            sleep(SAMPLE_INTERVAL).await;
        } else {
            housekeeping::sleep(SAMPLE_INTERVAL).await;
        }

        let Some(leadership) = leadership.upgrade() else { return TermEnd::NodeDropped };
        // A leader that has lost its quorum, or is transferring leadership, is replaced anyway.
        if raft_status.borrow().vote != vote || !leadership.consensus.has_quorum() {
            return TermEnd::Replaced;
        }

        // The detector counts samples, so it gets them during a backoff too.
        let faster_voters = leadership.sample_disk(&mut disk);
        if Instant::now() < retry_at {
            continue;
        }
        let Some(fault) = leadership.diagnose(faster_voters, elected_at) else { continue };

        if let Ok(to) = leadership.choose(fault.reason, fault.candidates).await {
            let reason = fault.description;
            tracing::warn!(code = "gray_failure", to, reason, "transferring leadership away from this node");
            if leadership.give_way(to).await {
                return TermEnd::GaveWay;
            }
        }
        retry_at = Instant::now() + RETRY_BACKOFF;
    }
}

impl Leadership {
    /// Returns this leader's most urgent fault, if it has any. `faster_voters` is the result of [`Self::sample_disk`].
    fn diagnose(&self, faster_voters: Option<BTreeSet<NodeId>>, elected_at: Instant) -> Option<Fault> {
        if let Some(candidates) = faster_voters {
            let description = "its Raft log fsyncs are much slower than those of a quorum";
            return Some(Fault { reason: Reason::SlowDisk, description, candidates });
        }
        if elected_at.elapsed() > NEW_LEADER_GRACE && self.is_quorum_silent() {
            let description = "a quorum cannot connect to its peer address";
            return Some(Fault { reason: Reason::BlockedPort, description, candidates: self.other_voters() });
        }
        if self.is_short_of_space() {
            let description = "its disk is nearly full";
            return Some(Fault { reason: Reason::LowDisk, description, candidates: self.other_voters() });
        }
        None
    }

    /// Takes a sample. Returns the voters with faster disks if this node's is too slow.
    fn sample_disk(&self, detector: &mut SlowDiskDetector) -> Option<BTreeSet<NodeId>> {
        let index = |log_id: Option<LogId>| log_id.map_or(0, |it| it.index);
        let end = index(self.node.log.end());
        let durable = index(*self.node.log.durable().borrow());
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

    /// Returns whether this node's disk is nearly full, while the cluster keeps accepting writes.
    fn is_short_of_space(&self) -> bool {
        let is_filled_by_others = |disk: &LowDisk| !disk.is_mostly_own() && Level::from(*disk) <= Level::Low;
        self.node.space.low_disks().iter().any(is_filled_by_others)
            && self.node.state_machine.mvcc().alarm_of(AlarmKind::NoSpace).is_none()
    }
}
