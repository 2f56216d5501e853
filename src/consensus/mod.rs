//! The consensus layer: commits proposals, confirms reads and tracks the leader. It knows nothing about
//! callers.
//!
//! Its users need not know which node leads. A proposal is appended locally on the leader, and forwarded to
//! the leader otherwise. One that was definitely not executed is retried until its deadline, on whichever
//! node then leads. One whose outcome is unknown is never retried, because it could be applied twice.
//!
//! A follower waits for the leader that it forwarded to only until half a second after it learns of a new
//! one, because a leader that lost power leaves its connections open but silent.

pub(crate) mod consistency;
pub(crate) mod metrics;
pub(crate) mod raft_status;
pub mod read_index;
pub(crate) mod readiness;
pub(crate) mod rounds;
pub(crate) mod space_limits;

mod backlog;
mod catch_up_guard;
mod failure_detector;
mod forward_handler;
mod forwarder;
mod heartbeat_suppression;
mod idempotency_clock;
mod latency_estimate;
mod log_poll;
mod proposer;
mod quorum_check;
mod reads;
mod write_queue;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use kvorum_core::NodeId;
use kvorum_core::auth::Principal;
use kvorum_core::command::{Command, Outcome, Proposal, Write};
use kvorum_core::error::Error;
use kvorum_core::memory_budget::FlowKey;
use openraft::ServerState;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use self::backlog::Backlog;
use self::failure_detector::LeaderFailureDetector;
use self::idempotency_clock::IdempotencyClock;
use self::metrics::ConsensusCounters;
use self::raft_status::{RaftStatus, no_leader_reason};
use self::read_index::ReadIndex;
use self::readiness::{Readiness, ReadinessProbe};
use self::space_limits::SpaceLimits;
use self::write_queue::{Pending, ProposalResult, WriteQueue};
use crate::admission::controller::AdmissionController;
use crate::admission::stages::{Stage, StageTimer};
use crate::context::NodeContext;
use crate::deadline::Deadline;
use crate::openraft_network::forward::ForwardError;
use crate::openraft_network::{Inbound, Transport};

/// Initial backoff before retrying while the Raft status is unchanged. It is short because a new leader
/// rejects writes until a quorum has acknowledged it once, which the status does not show.
const MIN_RETRY_BACKOFF: Duration = Duration::from_millis(1);
/// Maximum retry backoff.
const MAX_RETRY_BACKOFF: Duration = Duration::from_millis(320);
/// Backoff before proposing an internal write again after an unknown outcome.
const INTERNAL_RETRY_BACKOFF: Duration = Duration::from_millis(20);
/// Interval at which a leader that is stopping checks whether it still has a quorum.
const STOPPING_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Hint on how a node without a join list gets a cluster.
const INIT_HINT: &str =
    "`kvorum init` (POST /init) bootstraps a cluster on it, and `kvorum member add` adds it to one";

/// This node's handle on consensus.
pub struct Consensus {
    pub(crate) node: Arc<NodeContext>,
    /// This node's Raft status. The channel closes when Raft stops, which ends the tasks that watch it.
    pub(crate) raft_status: watch::Receiver<RaftStatus>,
    /// Queue of writes to append while this node is the leader.
    proposer: WriteQueue,
    /// Queue of writes to forward while it is not.
    forwarder: WriteQueue,
    /// The same for lease renewals.
    renewal_forwarder: WriteQueue,
    pub(crate) read_index: ReadIndex,
    pub(crate) readiness: Readiness,
    pub(crate) backlog: Backlog,
    pub(crate) space_limits: Arc<SpaceLimits>,
    pub(crate) counters: Arc<ConsensusCounters>,
    /// Why this node cannot bootstrap or join a cluster, and what to do. Only relevant while it has none.
    blocker: Mutex<Option<String>>,
    /// When each member last sent a readiness probe to this node as its leader.
    probed_at: Mutex<BTreeMap<NodeId, Instant>>,
    /// The end of the log when this node started, and that time.
    startup_tail: (Option<crate::LogId>, Instant),
    /// Becomes `true` when this node is stopping, and accepts no more appends.
    inbound_closed: watch::Receiver<bool>,
}

impl Consensus {
    /// Returns the counters of deferred commits and of deferred appends, which outlive the node.
    #[cfg(feature = "simulation")]
    pub fn deferrals(&self) -> [Arc<kvorum_core::metrics::Counter>; 2] {
        let coalescer = &self.node.transport.peer_status().coalescer;
        [&coalescer.deferred_commits, &coalescer.deferred_appends].map(Arc::clone)
    }

    /// Starts the consensus tasks of `node`. Responses from the leader count against the memory budget of
    /// `admission`.
    pub(crate) fn start(
        node: &Arc<NodeContext>,
        inbound: Inbound,
        admission: &AdmissionController,
    ) -> Arc<Self> {
        let NodeContext { config, raft, log, state_machine, runtime, .. } = &**node;
        let counters = Arc::new(ConsensusCounters::default());
        let status = raft_status::watch_raft_status(raft, runtime, Arc::clone(&counters));

        // While this node leads, writes go through the proposer.
        let clock = IdempotencyClock::new(state_machine.clone(), status.clone());
        let space_limits = Arc::new(SpaceLimits::new(node, status.clone()));
        let proposer = proposer::start(node, clock, Arc::clone(&space_limits));

        // Otherwise they are forwarded, and all but lease renewals wait until this node has applied them.
        let inbound_closed = inbound.closed();
        let local = forwarder::LocalProgress {
            applied: state_machine.watch_applied(),
            timeline: log.timeline(),
            inbound,
        };
        let forwarder = forwarder::start(node, status.clone(), Some(local), Arc::clone(admission.memory()));
        let renewal_forwarder = forwarder::start(node, status.clone(), None, Arc::clone(admission.memory()));

        let read_index = ReadIndex::new(node, status.clone(), Arc::clone(&counters));
        let readiness = start_readiness_probe(node, &read_index, &status);
        start_monitors(node, &status);

        let backlog = Backlog::new(node.id(), config.limits.max_inflight_requests);
        let has_join_list = config.etcd.is_some() || !config.network.join.is_empty();
        let blocker = Mutex::new((!has_join_list).then(|| INIT_HINT.to_owned()));
        Arc::new(Self {
            node: Arc::clone(node),
            raft_status: status,
            proposer,
            forwarder,
            renewal_forwarder,
            read_index,
            readiness,
            backlog,
            space_limits,
            counters,
            blocker,
            probed_at: Mutex::default(),
            startup_tail: (log.end(), Instant::now()),
            inbound_closed,
        })
    }

    /// Sets or clears the reason why this node cannot bootstrap or join a cluster.
    pub fn set_bootstrap_blocker(&self, blocker: Option<String>) {
        *self.blocker.lock() = blocker;
    }

    /// Returns why this node has no cluster, and what to do; `None` if it has one or is about to.
    pub(crate) fn bootstrap_blocker(&self) -> Option<String> {
        let is_outside = self.raft_status.borrow().leader.is_none()
            && self.node.data.cluster_state().is_none()
            && self.node.vote_guard.claimed_by().is_none();
        let is_taking_over = self.node.data.etcd_files().is_taking_over();
        if !is_outside && !is_taking_over {
            return None;
        }

        let blocker = self.blocker.lock().clone()?;
        Some(format!("node {} is not initialized: {blocker}", self.node.id()))
    }

    pub(crate) fn raft_status(&self) -> RaftStatus {
        self.raft_status.borrow().clone()
    }

    /// Returns whether this node believes it is the leader, without confirming that with a quorum.
    pub fn is_leader(&self) -> bool {
        self.raft_status.borrow().state == ServerState::Leader
    }

    /// Returns whether this node is the leader, and a quorum has acknowledged it recently.
    pub(crate) fn has_quorum(&self) -> bool {
        self.read_index.unconfirmed_commit_index().is_ok()
    }

    /// Returns the members whose readiness probes have reached this leader within the last `window`.
    pub(crate) fn recent_probers(&self, window: Duration) -> BTreeSet<NodeId> {
        let pauses = &self.node.transport.peer_status().pauses;
        self.probed_at
            .lock()
            .iter()
            .filter(|(_, at)| pauses.running_time(**at) <= window)
            .map(|(id, _)| *id)
            .collect()
    }

    /// Sends this node's free disk space to the leader now, instead of with the next readiness probe.
    pub(crate) async fn report_space(&self) {
        if let Some((leader, addr)) = self.raft_status().leader_addr()
            && leader != self.node.id()
        {
            let sent = self.read_index.request_commit_index(leader, &addr);
            // The next probe repeats it.
            let _ = tokio::time::timeout(readiness::PROBE_TIMEOUT, sent).await;
        }
    }

    /// Returns whether this node is a non-voting member.
    pub fn is_learner(&self) -> bool {
        let membership = &self.raft_status.borrow().membership;
        let node = self.node.id();
        membership.get_node(&node).is_some() && !membership.voter_ids().any(|voter| voter == node)
    }

    pub(crate) fn require_leadership(&self) -> Result<(), Error> {
        let status = self.raft_status.borrow();
        if status.state == ServerState::Leader {
            return Ok(());
        }
        Err(Error::NotLeader { node: self.node.id(), leader: status.leader_addr() })
    }

    /// Estimates how long a new write would wait behind the backlog; `None` if unknown. Without a leader
    /// there is no estimate, since the next one may be elected at any time.
    pub(crate) fn expected_wait(&self) -> Option<Duration> {
        let expected = self.backlog.expected_wait(self.counters.leader_changes.get())?;
        let has_leader = self.raft_status.borrow().leader.is_some();
        has_leader.then_some(expected)
    }

    /// Rejects new writes and waits up to `timeout` for all pending ones to complete.
    pub async fn drain_writes(&self, timeout: Duration) {
        self.backlog.drain(timeout).await;
    }

    /// Returns whether this node is stopping, and can learn of no more commits. Only a leader with a quorum still does.
    pub(crate) fn is_cut_off(&self) -> bool {
        *self.inbound_closed.borrow() && !self.has_quorum()
    }

    /// Awaits `work`, but returns `None` once this node [is cut off](Self::is_cut_off) by its shutdown (I17).
    pub(crate) async fn unless_cut_off<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let cut_off = async {
            let _ = self.inbound_closed.clone().wait_for(|is_closed| *is_closed).await;
            while self.has_quorum() {
                tokio::time::sleep(STOPPING_POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            output = work => Some(output),
            () = cut_off => None,
        }
    }

    /// Waits until `condition` holds, which is checked whenever entries have been applied. The caller sets the timeout.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if the node is stopping, and [`Error::Internal`] if its state machine has failed.
    pub(crate) async fn wait_for_state(&self, condition: impl Fn() -> bool) -> Result<(), Error> {
        let mut applied = self.node.state_machine.watch_applied();
        let reached = async { applied.wait_for(|_| condition()).await.map(drop) };
        let reached = self.unless_cut_off(reached).await.ok_or_else(stopping_error)?;
        reached.map_err(|_| self.node.state_machine_stopped())
    }

    /// Commits and applies `proposal` for `flow_key`, forwarding it if another node is the leader.
    pub(crate) async fn commit(
        &self,
        flow_key: FlowKey,
        proposal: &Proposal,
        deadline: Deadline,
        timer: &StageTimer,
    ) -> Result<Outcome, Error> {
        self.commit_through(&self.forwarder, flow_key, proposal, deadline, timer).await
    }

    async fn commit_through(
        &self,
        forwarder: &WriteQueue,
        flow_key: FlowKey,
        proposal: &Proposal,
        deadline: Deadline,
        timer: &StageTimer,
    ) -> Result<Outcome, Error> {
        timer.enter(Stage::Forwarding);
        let attempt = || {
            // The leader may change between attempts, so each chooses its queue anew.
            let forwarder = if self.is_leader() { None } else { Some(forwarder) };
            self.enqueue(forwarder, flow_key, proposal.clone(), deadline, timer)
        };
        self.on_leader(deadline, attempt).await
    }

    /// Commits and applies an internal write, which bypasses the limits on client writes.
    pub(crate) async fn commit_internal(&self, write: Write) -> Result<Outcome, Error> {
        self.commit(
            FlowKey::default(),
            &Command::new(write).encode(),
            self.node.deadline(),
            &StageTimer::start(),
        )
        .await
    }

    /// Renews the leases `ids` for `principal`, and returns once the leader has applied that. Renewing twice is harmless,
    /// so an unknown outcome is retried.
    pub(crate) async fn commit_renewals(
        &self,
        ids: Vec<i64>,
        principal: Principal,
    ) -> Result<Outcome, Error> {
        let proposal = Command::new(Write::LeaseRenew { ids }).with_principal(principal).encode();
        let timer = StageTimer::start();
        let progress = || self.node.state_machine.mvcc().deletion_progress();
        let attempt = |deadline| {
            self.commit_through(&self.renewal_forwarder, FlowKey::default(), &proposal, deadline, &timer)
        };
        retry(|| self.node.deadline(), progress, attempt).await
    }

    /// Calls `attempt` until it succeeds, its outcome is unknown, or the deadline passes. An attempt that
    /// definitely had no effect is retried: immediately if a new leader is known, else after a backoff.
    async fn on_leader<T, F>(&self, deadline: Deadline, mut attempt: impl FnMut() -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, ForwardError>>,
    {
        let mut status = self.raft_status.clone();
        let mut last_failure: Option<String> = None;
        // A new leader briefly rejects writes, and no status change marks the end of that
        // (`testing/upstream/openraft-new-leader-refuses-writes.sh`).
        let mut backoff = MIN_RETRY_BACKOFF;
        loop {
            // Fail fast, so that the client can try another node.
            self.node.ensure_not_diverged()?;
            self.readiness.ensure_not_isolated()?;
            if self.is_cut_off() {
                return Err(stopping_error());
            }

            // Marked before the leader is read, so that any later change ends the backoff below.
            status.borrow_and_update();
            let has_leader = self.check_leader()?;

            // An attempt that starts too late to get a response could only turn "not executed" into
            // "unknown".
            if deadline.has_passed() {
                return Err(self.deadline_error(last_failure, has_leader));
            }

            let failure = if has_leader {
                match attempt().await {
                    Ok(value) => return Ok(value),
                    Err(error) => self.retryable_failure(error)?,
                }
            } else {
                self.describe_missing_leader()
            };
            last_failure = Some(failure);

            let Some(next_backoff) = wait_to_retry(&mut status, backoff, deadline.at).await else {
                return Err(stopping_error());
            };
            backoff = next_backoff;
        }
    }

    /// Returns whether there is a leader that may be sent requests.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if there is none because this node has no cluster, so that waiting would not help.
    fn check_leader(&self) -> Result<bool, Error> {
        // Until a takeover is complete, an operator may still return to etcd's data.
        let is_taking_over = self.node.data.etcd_files().is_taking_over();
        let has_leader = self.raft_status.borrow().leader.is_some() && !is_taking_over;
        if !has_leader && let Some(reason) = self.bootstrap_blocker() {
            return Err(Error::unavailable(reason).without_cluster(true));
        }
        Ok(has_leader)
    }

    /// Returns the error for a request that reached its deadline without being executed.
    fn deadline_error(&self, last_failure: Option<String>, has_leader: bool) -> Error {
        let reason = match last_failure {
            Some(failure) => failure,
            None if has_leader => "the deadline passed before the first attempt".to_owned(),
            None => self.describe_missing_leader(),
        };
        Error::unavailable(reason)
    }

    /// Describes why an attempt was not executed.
    ///
    /// # Errors
    /// [`Error::Unknown`] if it may have been, in which case a retry could apply a write twice (I8).
    fn retryable_failure(&self, error: ForwardError) -> Result<String, Error> {
        match error {
            ForwardError::Unknown(reason) => Err(Error::Unknown { reason }),
            ForwardError::NotLeader { .. } if self.is_leader() => Ok(format!(
                "node {} is the leader but has lost its quorum; a majority of the voters must be running and reachable",
                self.node.id()
            )),
            ForwardError::NotLeader { .. } => Ok("the leader is changing".to_owned()),
            ForwardError::NotMember => Ok(error.to_string()),
            ForwardError::Unavailable(reason) => Ok(reason),
        }
    }

    fn describe_missing_leader(&self) -> String {
        let Some(cluster) = self.node.vote_guard.claimed_by() else {
            return no_leader_reason(&self.raft_status.borrow(), self.node.id());
        };
        format!(
            "node {} has lost its data directory; a leader of cluster {cluster} readmits it once a quorum of the other members is running",
            self.node.id()
        )
    }

    /// Proposes as the leader and waits until the proposal is applied locally.
    pub(crate) async fn propose(
        &self,
        proposal: Proposal,
        deadline: Deadline,
    ) -> Result<Outcome, ForwardError> {
        self.enqueue(None, FlowKey::default(), proposal, deadline, &StageTimer::start()).await
    }

    /// Makes one attempt to commit `proposal`: through `forwarder`, or without one in this node's log.
    async fn enqueue(
        &self,
        forwarder: Option<&WriteQueue>,
        flow_key: FlowKey,
        proposal: Proposal,
        deadline: Deadline,
        timer: &StageTimer,
    ) -> ProposalResult {
        let pending = match forwarder {
            Some(forwarder) => self.enqueue_forwarded(forwarder, flow_key, proposal, timer)?,
            None => self.enqueue_local(flow_key, proposal, timer)?,
        };

        // If the write times out or is cancelled, the guard attributes its wait to a stage.
        let mut unfinished =
            UnfinishedWrite { node: &self.node, is_leader: forwarder.is_none(), timer: Some(timer) };
        let waited = tokio::time::timeout_at(deadline.at, self.unless_cut_off(pending.result())).await;
        let waited = waited.map_err(|_| timeout_error(deadline))?;
        let (result, commit) =
            waited.ok_or_else(|| ForwardError::Unknown("the node is stopping".to_owned()))?;

        // Only an applied write has commit times. An attempt that was not executed counts as forwarding time.
        match &result {
            Ok(_) => timer.record_commit(commit),
            Err(ForwardError::Unknown(_)) => return result,
            Err(_) => timer.reassign(|_| Stage::Forwarding),
        }
        unfinished.timer = None;
        result
    }

    /// Queues `proposal` to be sent to the leader.
    fn enqueue_forwarded(
        &self,
        forwarder: &WriteQueue,
        flow_key: FlowKey,
        proposal: Proposal,
        timer: &StageTimer,
    ) -> Result<Pending, ForwardError> {
        self.counters.writes_forwarded.increment();
        timer.enter(Stage::Forwarding);
        forwarder.enqueue(flow_key, proposal)
    }

    /// Queues `proposal` to be appended to this leader's log.
    fn enqueue_local(
        &self,
        flow_key: FlowKey,
        proposal: Proposal,
        timer: &StageTimer,
    ) -> Result<Pending, ForwardError> {
        // Nothing may be proposed on top of a lost state, not even by this node's own tasks.
        if self.node.state_machine.has_no_state() {
            return Err(ForwardError::Unavailable(
                "the leader has lost its state and is transferring leadership".to_owned(),
            ));
        }

        timer.enter(Stage::Admission);
        self.proposer.enqueue(flow_key, proposal)
    }
}

/// Starts the task that probes whether `node` has a leader and has caught up with it.
fn start_readiness_probe(
    node: &NodeContext,
    read_index: &ReadIndex,
    status: &watch::Receiver<RaftStatus>,
) -> Readiness {
    let probe = ReadinessProbe {
        node: node.id(),
        advertised: node.addrs.advertise.clone(),
        raft: node.raft.clone(),
        log: node.log.clone(),
        state_machine: node.state_machine.clone(),
        read_index: read_index.clone(),
        transport: node.transport.clone(),
        vote_guard: node.vote_guard.clone(),
        applied: node.state_machine.watch_applied(),
        status: status.clone(),
        heartbeat_interval: node.config.raft.heartbeat_interval,
        campaign_delay: node.config.raft.campaign_delay(),
        started: Instant::now(),
    };
    Readiness::start(probe, &node.runtime)
}

/// Starts the tasks that react to a failed leader, a lost quorum, a pause of this process and a membership change.
fn start_monitors(node: &NodeContext, status: &watch::Receiver<RaftStatus>) {
    let NodeContext { config, raft, transport, runtime, .. } = node;
    let failure_detector = LeaderFailureDetector {
        raft: raft.clone(),
        transport: transport.clone(),
        vote_guard: node.vote_guard.clone(),
        status: status.clone(),
        timeout: config.raft.election_timeout_max,
    };
    runtime.spawn(failure_detector.run());
    runtime.spawn(heartbeat_suppression::run(raft.clone(), transport.clone(), status.clone()));
    runtime.spawn(detect_pauses(transport.clone(), config.raft.heartbeat_interval, status.clone()));
    runtime.spawn(track_membership(transport.clone(), status.clone()));
    log_poll::start(node, status.clone());
}

/// Runs the pause detector until Raft stops.
async fn detect_pauses(
    transport: Transport,
    heartbeat_interval: Duration,
    mut status: watch::Receiver<RaftStatus>,
) {
    transport.peer_status().pauses.run(heartbeat_interval, status.wait_for(|_| false)).await;
}

/// Keeps the transport informed of the effective membership, until Raft stops.
async fn track_membership(transport: Transport, mut status: watch::Receiver<RaftStatus>) {
    status.mark_changed();
    while status.changed().await.is_ok() {
        let thrifty = &transport.peer_status().coalescer.thrifty;
        thrifty.set_membership(transport.node_id(), &status.borrow_and_update().membership);
    }
}

/// A write without an outcome, whose log index is unknown. If it is dropped with its `timer`, the wait counts as the
/// stage in which the node's writes are held up at that moment.
struct UnfinishedWrite<'a> {
    node: &'a NodeContext,
    is_leader: bool,
    timer: Option<&'a StageTimer>,
}

impl Drop for UnfinishedWrite<'_> {
    fn drop(&mut self) {
        let Some(timer) = self.timer else { return };
        let NodeContext { log, state_machine, .. } = self.node;
        timer.reassign(|waited| {
            if log.fsync_age() > waited / 2 {
                Stage::Fsync
            } else if log.committed() > state_machine.applied_log_id() {
                Stage::Apply
            } else if self.is_leader {
                Stage::Replication
            } else {
                Stage::Forwarding
            }
        });
    }
}

/// Repeats an idempotent `attempt` whose outcome is unknown, until its deadline.
///
/// The deadline starts again if `deletion_progress` has advanced, which means that the write waits behind a large deletion
/// and not behind a fault. An error would end the keep-alive streams of all clients, and not all of them reconnect.
async fn retry<T, F: Future<Output = Result<T, Error>>>(
    new_deadline: impl Fn() -> Deadline,
    deletion_progress: impl Fn() -> u64,
    attempt: impl Fn(Deadline) -> F,
) -> Result<T, Error> {
    let mut deadline = new_deadline();
    let mut seen = deletion_progress();
    loop {
        match attempt(deadline).await {
            Err(Error::Unknown { .. } | Error::Unavailable { .. }) if deletion_progress() != seen => {
                deadline = new_deadline();
                seen = deletion_progress();
            }
            Err(Error::Unknown { .. }) if Instant::now() + INTERNAL_RETRY_BACKOFF < deadline.at => {
                tokio::time::sleep(INTERNAL_RETRY_BACKOFF).await;
            }
            result => return result,
        }
    }
}

/// Sleeps for `backoff`, waking early at `deadline` or when the Raft status changes. Returns the next
/// backoff, or `None` if Raft has stopped.
///
/// The backoff grows exponentially while the status is unchanged. Otherwise thousands of writes retrying
/// every few milliseconds would slow a leader that is trying to regain its quorum.
pub(crate) async fn wait_to_retry(
    status: &mut watch::Receiver<RaftStatus>,
    backoff: Duration,
    deadline: Instant,
) -> Option<Duration> {
    let until = deadline.min(Instant::now() + backoff);
    match tokio::time::timeout_at(until, status.changed()).await {
        Ok(Ok(())) => Some(MIN_RETRY_BACKOFF),
        Ok(Err(_)) => None,
        Err(_) => Some(MAX_RETRY_BACKOFF.min(backoff * 2)),
    }
}

fn stopping_error() -> Error {
    Error::unavailable("the node is stopping")
}

/// Returns the error for a write that got no response by its deadline.
fn timeout_error(deadline: Deadline) -> ForwardError {
    ForwardError::Unknown(format!("no response within {:?}", deadline.timeout))
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::sync::Arc;

    use super::*;
    use crate::consensus::raft_status::RaftStatus;
    use crate::node::replica::testing::{NOWHERE, Node};
    use crate::{StoredMembership, Vote};
    use openraft::ServerState;
    use std::time::Duration;
    use tokio::sync::watch;

    #[tokio::test]
    async fn retry_backoff_grows_until_status_changes() {
        let vote = Vote::new_committed(1, 1);
        let membership = Arc::new(StoredMembership::default());
        let first = RaftStatus { state: ServerState::Leader, vote, leader: Some(1), membership };
        let (sender, mut status) = watch::channel(first.clone());
        let forever = Duration::from_secs(86_400);
        let deadline = Instant::now() + forever;
        let mut backoff = MIN_RETRY_BACKOFF;
        let mut backoffs = Vec::new();
        for _ in 0..11 {
            backoffs.push(backoff.as_millis());
            backoff = wait_to_retry(&mut status, backoff, deadline).await.unwrap();
        }
        assert_eq!(backoffs, [1, 2, 4, 8, 16, 32, 64, 128, 256, 320, 320]);
        sender.send(RaftStatus { leader: Some(2), ..first }).unwrap();
        assert_eq!(wait_to_retry(&mut status, forever, deadline).await, Some(MIN_RETRY_BACKOFF));
        // It also returns at the deadline, and when Raft has stopped.
        let soon = Instant::now() + Duration::from_millis(10);
        wait_to_retry(&mut status, forever, soon).await.unwrap();
        drop(sender);
        assert_eq!(wait_to_retry(&mut status, forever, deadline).await, None);
    }

    #[tokio::test]
    async fn renewal_outlasts_its_deadline_only_while_large_deletion_advances() {
        for batches in [0, 3] {
            let attempts = Cell::new(0);
            let time_out = |_| {
                attempts.set(attempts.get() + 1);
                std::future::ready(Err::<(), _>(Error::Unknown { reason: String::new() }))
            };
            let deletion_progress = || attempts.get().min(batches);
            retry(|| Deadline::after(Duration::ZERO), deletion_progress, time_out).await.unwrap_err();
            assert_eq!(attempts.get(), batches + 1);
        }
    }

    #[test]
    fn shutdown_ends_what_can_no_longer_finish() {
        let node = Node::start_single_voter(NOWHERE, |config| {
            config.limits.request_timeout = Duration::from_secs(3_600);
        });
        let consensus = &node.replica.consensus;
        let caller = node.anonymous();
        node.run(caller.write(Command::put("k", "v"))).unwrap();
        let applied = node.replica.state_machine.applied_log_id().unwrap();
        let future_index = crate::LogId { index: applied.index + 9, ..applied };

        // While it has a quorum, a leader still serves.
        node.replica.inbound.close();
        node.run(consensus.wait_for(consistency::Consistency::Linearizable, consensus.node.deadline()))
            .unwrap();

        let requests = async {
            let put = Command::put("k", "v").encode();
            let lose_quorum = async {
                node.replica
                    .raft
                    .add_learner(2, crate::Member { addr: NOWHERE.to_string() }, false)
                    .await
                    .unwrap();
                let raft = node.replica.raft.clone();
                tokio::spawn(async move { raft.change_membership(BTreeSet::from([1, 2]), false).await });
                let mut status = consensus.raft_status.clone();
                status.wait_for(|status| status.membership.voter_ids().count() == 2).await.unwrap();
                consensus.propose(put, consensus.node.deadline()).await
            };
            tokio::join!(consensus.wait_applied(future_index, consensus.node.deadline()), lose_quorum)
        };
        let (waiting, write) =
            node.run(async { tokio::time::timeout(Duration::from_secs(60), requests).await }).unwrap();
        assert!(matches!(waiting, Err(Error::Unavailable { .. })), "{waiting:?}");
        assert!(matches!(write, Err(ForwardError::Unknown(_) | ForwardError::NotLeader { .. })), "{write:?}");
    }

    #[test]
    fn write_without_cluster_fails_fast_unless_bootstrap_is_pending() {
        let write_error = |node: &Node, timeout| {
            let error =
                node.run(node.anonymous().with_timeout(timeout).write(Command::put("k", "v"))).unwrap_err();
            let Error::Unavailable { reason, has_no_cluster, .. } = error else { panic!("{error}") };
            (reason, has_no_cluster)
        };
        let alone = Node::start(NOWHERE, |_| {});
        assert_eq!(
            write_error(&alone, Duration::MAX),
            (format!("node 1 is not initialized: {INIT_HINT}"), true)
        );

        let listed = Node::start(NOWHERE, |config| config.network.join = vec!["kv2:1".to_owned()]);
        assert_eq!(write_error(&listed, Duration::ZERO), ("node 1 is not initialized yet".to_owned(), false));
        listed.replica.members.consensus.set_bootstrap_blocker(Some("start kv2".to_owned()));
        assert_eq!(
            write_error(&listed, Duration::MAX),
            ("node 1 is not initialized: start kv2".to_owned(), true)
        );
    }
}
