//! Readiness: whether this node could serve a linearizable read right now.
//!
//! A single background task runs the probe for all consumers. It requests the commit index from the leader,
//! which responds only if it has a recent quorum acknowledgement, waits until that index is applied locally,
//! and checks that the leader's heartbeats arrive, since a partition may be asymmetric. Metrics, the status
//! and streams use the latest result. Health checks trigger a fresh probe and then take the same path as a
//! read.
//!
//! Openraft keeps reporting the last leader even after it has lost its quorum. In this module, a node has a
//! leader only while one is confirmed.
//!
//! The task probes about once a second, without a round of messages to the voters. Its timeouts do not count the
//! pauses of this process. If it stops while the process runs, `watchdog.rs` notices.

mod lag;
mod logging;
mod state;
mod watchdog;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join, join_all};
use kvorum_core::NodeId;
use kvorum_core::error::Error;
use openraft::async_runtime::Instant as _;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use self::lag::{LagTracker, StallTracker};
use self::logging::LeaderChangeLogger;
use self::state::ReadinessState;
use self::watchdog::Watchdog;
use super::raft_status::{RaftStatus, no_leader_reason};
use super::read_index::ReadIndex;
use crate::openraft_network::forward::ForwardError;
use crate::openraft_network::pause_detector::PauseDetector;
use crate::openraft_network::{Transport, VoteGuard};
use crate::raft_types::with_raft_state;
use crate::store::{RocksLogStore, StateMachineStore};
use crate::tasks::{Handle, housekeeping, repeat_apart};
use crate::{LogId, Raft, Vote};

/// Timeout of one probe. A node whose reads take longer is not considered ready.
pub(crate) const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval between probes while the node is ready.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between probes while the node is not ready.
const NOT_READY_PROBE_INTERVAL: Duration = Duration::from_millis(200);
/// Number of consecutive heartbeats that may be missed.
const MAX_MISSED_HEARTBEATS: u32 = 10;
/// Interval at which the time of the last heartbeat is polled.
const HEARTBEAT_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long a node may be leaderless before its streams are closed: this many campaign delays, as in etcd, but at
/// least the minimum. Elections take less.
const LEADER_LOSS_CAMPAIGNS: u32 = 3;
const MIN_LEADER_LOSS_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the log, apply or Raft's thread may stand still, before the streams that require a leader are closed.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// A node's sustained connectivity to its cluster, ordered from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Connectivity {
    /// The node has a leader.
    Connected,
    /// No leader is confirmed, or its entries do not arrive or cannot be applied.
    Leaderless,
    /// The cluster is making progress without this node.
    Isolated,
}

/// What a node can learn of the leader from its peers. A later variant overrides an earlier one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum PeersReport {
    NoLeader,
    /// A quorum has recently acknowledged this leader.
    Leader(NodeId),
    /// There is a leader whose membership excludes this node.
    Removed,
}

#[derive(Debug, Clone)]
struct ProbeReport {
    state: ReadinessState,
    /// The node's vote during the probe.
    vote: Vote,
    started_at: Instant,
    /// The latest moment whose committed entries are known to be applied.
    current_at: Instant,
}

/// Handle to the latest probe result. Clones share the same state.
#[derive(Debug, Clone)]
pub(crate) struct Readiness {
    node: NodeId,
    reports: watch::Receiver<ProbeReport>,
    /// Separate from the probe results, because it rarely changes and a large number of streams wait on it.
    pub(super) connectivity: watch::Sender<Connectivity>,
    probe_requested: Arc<Notify>,
    status: watch::Receiver<RaftStatus>,
}

/// The background task that probes readiness.
pub(super) struct ReadinessProbe {
    pub(super) node: NodeId,
    /// This node's advertised peer address.
    pub(super) advertised: String,
    pub(super) raft: Raft,
    pub(super) log: RocksLogStore,
    pub(super) state_machine: StateMachineStore,
    pub(super) read_index: ReadIndex,
    pub(super) transport: Transport,
    pub(super) vote_guard: VoteGuard,
    pub(super) applied: watch::Receiver<u64>,
    pub(super) status: watch::Receiver<RaftStatus>,
    pub(super) heartbeat_interval: Duration,
    pub(super) campaign_delay: Duration,
    pub(super) started: Instant,
}

impl Readiness {
    /// Spawns the probe task, which exits when Raft stops.
    pub(super) fn start(probe: ReadinessProbe, runtime: &Handle) -> Self {
        let node = probe.node;
        let status = probe.status.clone();
        let state = ReadinessState::NoLeader("the node has just started".to_owned());
        let first = ProbeReport {
            state,
            vote: status.borrow().vote,
            started_at: probe.started,
            current_at: probe.started,
        };
        let (sender, reports) = watch::channel(first);
        let connectivity = watch::Sender::new(Connectivity::Connected);
        let probe_requested = Arc::new(Notify::new());
        runtime.spawn(probe.run(sender, connectivity.clone(), Arc::clone(&probe_requested)));
        Self { node, reports, connectivity, probe_requested, status }
    }

    /// Starts the watchdog of the probe task, which runs on `runtime`. It exits with that task.
    ///
    /// # Errors
    /// If its thread cannot be started.
    pub(crate) fn start_watchdog(&self, runtime: &Handle) -> io::Result<()> {
        let mut watchdog = Watchdog::new(self.clone(), Instant::now());
        repeat_apart("kvorum-hangs", runtime, watchdog::CHECK_INTERVAL, move || {
            watchdog.check(Instant::now())
        })
    }

    /// Returns the leader, unless it is known to have lost its leadership or its connection to this node. A
    /// leader that was elected or first seen since the latest probe counts as confirmed.
    pub(crate) fn leader(&self) -> Option<NodeId> {
        // Take the two read locks one at a time: holding both could deadlock with a waiting writer.
        let (vote, has_leader) = {
            let report = self.reports.borrow();
            (report.vote, report.state.has_leader())
        };
        let status = self.status.borrow();
        if has_leader || status.vote != vote { status.leader } else { None }
    }

    /// Returns the seconds of writes that this node may lack, at most its uptime; zero while it is ready.
    pub(crate) fn lag_seconds(&self) -> u64 {
        let report = self.reports.borrow();
        if report.state == ReadinessState::Ready { 0 } else { report.current_at.elapsed().as_secs() }
    }

    /// Returns why the node was not ready at the latest probe.
    pub(super) fn not_ready_reason(&self) -> Option<String> {
        self.reports.borrow().state.not_ready_reason(self.node)
    }

    /// Rejects a request that other nodes can serve but this one cannot.
    pub(super) fn ensure_not_isolated(&self) -> Result<(), Error> {
        self.reject_if(|state| matches!(state, ReadinessState::Isolated(_) | ReadinessState::Removed))
    }

    /// Rejects locally served requests on a removed node, which would otherwise serve stale data forever.
    pub(super) fn ensure_not_removed(&self) -> Result<(), Error> {
        self.reject_if(|state| *state == ReadinessState::Removed)
    }

    fn reject_if(&self, is_bad: impl FnOnce(&ReadinessState) -> bool) -> Result<(), Error> {
        let vote = self.status.borrow().vote;
        let report = self.reports.borrow();
        // The result does not apply to a new leader.
        if !is_bad(&report.state) || report.vote != vote {
            return Ok(());
        }
        let reason = report.state.not_ready_reason(self.node).unwrap_or_default();
        Err(Error::unavailable(reason))
    }

    /// Triggers a probe that concurrent callers share, and returns whether it has ended in time. A probe
    /// already in flight is not used, because it may have started before the event the caller is interested in.
    pub(crate) async fn probe_now(&self) -> bool {
        let requested_at = Instant::now();
        let mut reports = self.reports.clone();
        self.probe_requested.notify_one();
        let next = reports.wait_for(|report| report.started_at >= requested_at);
        matches!(tokio::time::timeout(3 * PROBE_TIMEOUT, next).await, Ok(Ok(_)))
    }
}

impl ReadinessProbe {
    fn leader_loss_timeout(&self) -> Duration {
        MIN_LEADER_LOSS_TIMEOUT.max(LEADER_LOSS_CAMPAIGNS * self.campaign_delay)
    }

    async fn run(
        self,
        reports: watch::Sender<ProbeReport>,
        connectivity: watch::Sender<Connectivity>,
        probe_requested: Arc<Notify>,
    ) {
        let mut status = self.status.clone();
        let mut last_had_leader = self.started;
        let mut lag = LagTracker::new(self.started);
        let mut log_stall = StallTracker::default();
        let mut apply_stall = StallTracker::default();
        let mut logger = LeaderChangeLogger::new(self.node, self.advertised.clone());

        loop {
            let latest = status.borrow_and_update().clone();
            logger.log_membership(&latest.membership);
            let started_at = Instant::now();
            let was_removed = reports.borrow().state == ReadinessState::Removed;
            let state = tokio::select! {
                biased;
                changed = status.changed() => match changed {
                    // A leader change makes the result of this probe meaningless.
                    Ok(()) => continue,
                    Err(_) => return,
                },
                state = self.probe(&latest, was_removed, &mut lag) => state,
            };
            let state = self.detect_stall(state, &mut log_stall, &mut apply_stall);

            // The streams that open right after a takeover must not be closed for the time that it took.
            if state.has_leader() || self.transport.is_taking_over() {
                last_had_leader = Instant::now();
            }
            let leaderless_for = self.pauses().running_time(last_had_leader);

            // A request that has timed out during a pause says nothing about the leader, so it is repeated at once. A
            // process that is paused all the time still reports the loss of its leader in the end.
            let is_inconclusive = !state.has_leader() && self.was_paused_since(started_at);
            if is_inconclusive && leaderless_for < self.leader_loss_timeout() {
                continue;
            }

            logger.log_readiness(&state, &latest, leaderless_for);
            let current = self.connectivity(&state, leaderless_for);
            connectivity.send_if_modified(|connectivity| std::mem::replace(connectivity, current) != current);
            let next_probe = if state == ReadinessState::Ready {
                housekeeping::next_run(PROBE_INTERVAL)
            } else {
                Instant::now() + NOT_READY_PROBE_INTERVAL
            };
            let current_at = lag.current_at(*self.applied.borrow());
            reports.send_replace(ProbeReport { state, vote: latest.vote, started_at, current_at });

            // A change of the Raft status, or a request, starts the next probe early.
            tokio::select! {
                biased;
                changed = status.changed() => if changed.is_err() { return },
                () = probe_requested.notified() => {}
                () = tokio::time::sleep_until(next_probe) => {}
            }
        }
    }

    /// Returns `state`, or the stall if the node is behind because its log has stopped growing or its apply hangs.
    fn detect_stall(
        &self,
        state: ReadinessState,
        log_stall: &mut StallTracker,
        apply_stall: &mut StallTracker,
    ) -> ReadinessState {
        let ReadinessState::Behind { applied, committed } = state else { return state };

        // Entries beyond the local commit index may be those of a former leader, and apply waits for the fsync.
        let index = |log_id: Option<LogId>| log_id.map_or(0, |log_id| log_id.index);
        let durable = index(*self.log.durable().borrow());
        let local_commit = index(self.log.committed());
        let logged = local_commit.min(durable).max(applied);

        // A node that does not know its leader's address lacks at least that entry.
        let lacks_entries = committed.is_none_or(|committed| logged < committed);
        // A large deletion may stop the log too, because Raft's queue for apply is bounded.
        let waits_for_apply = applied < logged && local_commit <= durable;
        let is_waiting = lacks_entries && !waits_for_apply;
        if self.has_stalled(log_stall, is_waiting.then_some(logged)) {
            return ReadinessState::LogStalled(logged);
        }

        // One entry may take any time, on all members at once, as long as it makes progress.
        let should_apply = applied < logged && !self.state_machine.apply_halted();
        let progress = should_apply.then(|| self.state_machine.apply_progress());
        if self.has_stalled(apply_stall, progress) {
            return ReadinessState::ApplyStalled(applied);
        }
        state
    }

    /// Records the `position` of something that should advance, if it should, and returns whether it has not for too long.
    fn has_stalled(&self, stall: &mut StallTracker, position: Option<u64>) -> bool {
        let since = stall.record(position, Instant::now());
        since.is_some_and(|since| self.pauses().running_time(since) >= STALL_TIMEOUT)
    }

    /// Returns whether this process has been paused for longer than a probe may take since `start`.
    fn was_paused_since(&self, start: Instant) -> bool {
        start.elapsed() > self.pauses().running_time(start) + PROBE_TIMEOUT
    }

    /// Derives the connectivity from the latest `state`, and from how long the node has had no leader.
    fn connectivity(&self, state: &ReadinessState, leaderless_for: Duration) -> Connectivity {
        // Its watchers would receive no more events, stuck at revisions that diverge from the cluster's.
        if self.vote_guard.ensure_not_diverged().is_err() {
            return Connectivity::Isolated;
        }
        // An ordinary election must not close any stream.
        let is_recent = leaderless_for < self.leader_loss_timeout();
        match state {
            ReadinessState::LogStalled(_) | ReadinessState::ApplyStalled(_) => Connectivity::Leaderless,
            ReadinessState::Behind { .. } if self.state_machine.apply_halted() => Connectivity::Leaderless,
            _ if is_recent => Connectivity::Connected,
            ReadinessState::Isolated(_) | ReadinessState::Removed => Connectivity::Isolated,
            ReadinessState::Ready | ReadinessState::Behind { .. } | ReadinessState::NoLeader(_) => {
                Connectivity::Leaderless
            }
        }
    }

    fn pauses(&self) -> &PauseDetector {
        &self.transport.peer_status().pauses
    }

    /// Determines this node's readiness with respect to the leader in `status`.
    async fn probe(&self, status: &RaftStatus, was_removed: bool, lag: &mut LagTracker) -> ReadinessState {
        let started_at = Instant::now();
        let Some(leader) = status.leader else {
            // A removed node stays removed until a leader contacts it again.
            return if was_removed {
                ReadinessState::Removed
            } else {
                self.probe_without_leader(status).await
            };
        };

        // The node is ready if it applies the leader's commit index in time, and the leader's messages reach it.
        let behind = |committed| ReadinessState::Behind { applied: *self.applied.borrow(), committed };
        let request = self.pauses().timeout(started_at, PROBE_TIMEOUT, self.committed(status)).await;
        if let Some(Ok(index)) = request {
            lag.record(index, started_at);
            let (is_applied, hears_leader) =
                join(self.wait_applied(index, started_at), self.wait_for_heartbeat(leader)).await;
            return match (is_applied, hears_leader) {
                (_, false) => ReadinessState::Isolated(leader),
                (true, true) => ReadinessState::Ready,
                (false, true) => behind(Some(index)),
            };
        }

        // The leader gave no commit index. Tell a removal from a node that is still joining, and from a lost leader.
        let hears_leader = self.has_recent_heartbeat(leader).await;
        if !hears_leader {
            // The nodes that knew of the removal may be gone by now.
            if was_removed || request == Some(Err(ForwardError::NotMember)) {
                return ReadinessState::Removed;
            }
            // A learner never campaigns, so it keeps a dead leader until the next one reaches it. The first message of a
            // leader that has just been elected changes the status, which cancels this probe.
            match self.ask_peers(status).await {
                PeersReport::Removed => return ReadinessState::Removed,
                PeersReport::Leader(current) if !self.wait_for_heartbeat(leader).await => {
                    return ReadinessState::Isolated(current);
                }
                PeersReport::Leader(_) | PeersReport::NoLeader => {}
            }
        }
        match request {
            // A joining node learns of the members one by one.
            Some(Err(ForwardError::NotMember)) => behind(None),
            _ if hears_leader && status.leader_addr().is_none() => behind(None),
            Some(Err(ForwardError::Unavailable(reason) | ForwardError::Unknown(reason))) => {
                ReadinessState::NoLeader(reason)
            }
            Some(Ok(_) | Err(ForwardError::NotLeader { .. })) => {
                ReadinessState::NoLeader("the leader is changing".to_owned())
            }
            None => {
                ReadinessState::NoLeader(format!("node {leader} did not respond within {PROBE_TIMEOUT:?}"))
            }
        }
    }

    /// Returns the leader's commit index, following one redirect in case a new leader cannot reach this node.
    async fn committed(&self, status: &RaftStatus) -> Result<u64, ForwardError> {
        let Some((known, addr)) = status.leader_addr() else {
            return Err(ForwardError::NotLeader { leader: None });
        };
        if known == self.node {
            return self.read_index.wait_unconfirmed_commit_index().await;
        }
        match self.read_index.request_commit_index(known, &addr).await {
            Err(ForwardError::NotLeader { leader: Some((id, addr)) }) if id != known && id != self.node => {
                self.read_index.request_commit_index(id, &addr).await
            }
            result => result,
        }
    }

    /// Determines the readiness of a node that knows no leader, although there may be one that cannot reach it.
    async fn probe_without_leader(&self, status: &RaftStatus) -> ReadinessState {
        match self.ask_peers(status).await {
            PeersReport::Removed => ReadinessState::Removed,
            PeersReport::Leader(leader) => {
                // It may just have been elected. Its first message changes the status, which cancels this probe.
                tokio::time::sleep(PROBE_TIMEOUT).await;
                ReadinessState::Isolated(leader)
            }
            PeersReport::NoLeader => ReadinessState::NoLeader(no_leader_reason(status, self.node)),
        }
    }

    /// Looks for a leader through all peers. One that was elected after this node's removal never contacts it.
    async fn ask_peers(&self, status: &RaftStatus) -> PeersReport {
        let others = status.membership.nodes().filter(|(id, _)| **id != self.node);
        let requests = others.map(|(id, member)| async move {
            let report = tokio::time::timeout(PROBE_TIMEOUT / 2, self.ask_peer(*id, &member.addr)).await;
            report.unwrap_or(PeersReport::NoLeader)
        });
        join_all(requests).await.into_iter().max().unwrap_or(PeersReport::NoLeader)
    }

    /// Requests the commit index from `peer`, or from the leader that it names.
    async fn ask_peer(&self, peer: NodeId, addr: &str) -> PeersReport {
        let (asked, result) = match self.read_index.request_commit_index(peer, addr).await {
            Err(ForwardError::NotLeader { leader: Some((leader, addr)) }) if leader != self.node => {
                (leader, self.read_index.request_commit_index(leader, &addr).await)
            }
            result => (peer, result),
        };
        match result {
            Ok(_) => PeersReport::Leader(asked),
            Err(ForwardError::NotMember) => PeersReport::Removed,
            Err(_) => PeersReport::NoLeader,
        }
    }

    async fn wait_applied(&self, index: u64, started_at: Instant) -> bool {
        let mut applied = self.applied.clone();
        let reached = applied.wait_for(|applied| *applied >= index);
        matches!(self.pauses().timeout(started_at, PROBE_TIMEOUT, reached).await, Some(Ok(_)))
    }

    /// Returns whether a message from the leader arrived recently, or arrives within the probe timeout.
    async fn wait_for_heartbeat(&self, leader: NodeId) -> bool {
        let started_at = Instant::now();
        while !self.has_recent_heartbeat(leader).await {
            if self.pauses().running_time(started_at) >= PROBE_TIMEOUT {
                return false;
            }
            tokio::time::sleep(HEARTBEAT_POLL_INTERVAL).await;
        }
        true
    }

    /// Returns whether a message from the leader arrived recently.
    async fn has_recent_heartbeat(&self, leader: NodeId) -> bool {
        if leader == self.node {
            return true;
        }
        // Openraft updates the vote's timestamp on every message from the leader.
        let last_heard = with_raft_state(&self.raft, openraft::RaftState::vote_last_modified);
        match tokio::time::timeout(PROBE_TIMEOUT, last_heard).await {
            Ok(Ok(heard)) => {
                // Count silence only from this node's startup.
                let silence =
                    heard.map_or(Duration::MAX, |heard| heard.elapsed()).min(self.started.elapsed());
                !self.pauses().exceeds(silence, MAX_MISSED_HEARTBEATS * self.heartbeat_interval)
            }
            // Raft is busy or stopping, which says nothing about the leader.
            Ok(Err(_)) | Err(_) => true,
        }
    }
}
