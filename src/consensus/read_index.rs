//! Read index: the log index that must be applied before a linearizable read is served.
//!
//! The leader takes its commit index, confirms its leadership with a quorum (`quorum_check.rs`), and returns
//! the index together with its leader id as one log id. Concurrent reads share a round (`rounds.rs`).
//!
//! A follower sends its vote with its request, which proves as much as its response to a heartbeat would. Where it and
//! the leader are a quorum, as two of three voters are, the leader therefore contacts nobody.

use std::sync::Arc;
use std::time::Duration;

use kvorum_core::NodeId;
use openraft::async_runtime::Instant as _;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{LinearizableReadError, RaftError};
use openraft::{LinearizerOption, ServerState};
use tokio::sync::watch;
use tokio::time::Instant;

use super::forwarder::{to_forward_error, unless_deposed};
use super::metrics::ConsensusCounters;
use super::quorum_check::{FollowerVote, QuorumCheck, QuorumCheckError};
use super::raft_status::{RaftStatus, describe_fatal};
use super::rounds::{self, Reader, Round, RoundQueue};
use crate::context::NodeContext;
use crate::openraft_network::forward::{FORWARD, ForwardError, ForwardRequest, ForwardResponse};
use crate::openraft_network::transport::{Purpose, post};
use crate::openraft_network::{Transport, VoteGuard};
use crate::store::{DiskSpace, RocksLogStore};
use crate::tasks::Handle;
use crate::{LogId, Raft, Vote};

/// Interval at which a new leader polls for its first quorum acknowledgement.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Rounds that take longer than this are counted as slow.
const SLOW_THRESHOLD: Duration = Duration::from_millis(500);

/// Minimum window within which a quorum acknowledgement counts as recent.
const MIN_QUORUM_ACK_WINDOW: Duration = Duration::from_secs(1);
/// Minimum length of that window in heartbeat intervals: an idle leader receives no acknowledgements between
/// heartbeats.
const QUORUM_ACK_HEARTBEATS: u32 = 3;

/// A read index, with the id of the leader that confirmed it.
type Confirmation = Result<LogId, ForwardError>;
/// A commit index that has not been confirmed by a quorum.
type Committed = Result<u64, ForwardError>;

/// Batches and confirms read-index requests. Clones share the same state.
#[derive(Clone)]
pub(crate) struct ReadIndex {
    inner: Arc<Inner>,
}

struct Inner {
    raft: Raft,
    log: RocksLogStore,
    space: Arc<DiskSpace>,
    transport: Transport,
    vote_guard: VoteGuard,
    leadership: QuorumCheck,
    status: watch::Receiver<RaftStatus>,
    runtime: Handle,
    timeout: Duration,
    /// Window within which a quorum acknowledgement counts as recent.
    quorum_ack_window: Duration,
    counters: Arc<ConsensusCounters>,
    /// Local readers whose read index has to be requested from the leader.
    local_queue: RoundQueue<(), LogId>,
    /// Readers whose read index this node confirms as the leader.
    leader_queue: RoundQueue<(), LogId>,
}

/// A round that confirms one read index for all its readers.
#[derive(Clone)]
struct ReadRound(ReadIndex, QueueKind);

impl Round for ReadRound {
    type Request = ();
    type Response = LogId;

    fn queue(&self) -> &RoundQueue<(), LogId> {
        let Self(ReadIndex { inner }, kind) = self;
        match kind {
            QueueKind::Local => &inner.local_queue,
            QueueKind::Leader => &inner.leader_queue,
        }
    }

    async fn run(&self, readers: Vec<()>) -> Result<Vec<LogId>, ForwardError> {
        let Self(read_index, kind) = self;
        let read = match kind {
            QueueKind::Local => read_index.count_round(read_index.request_from_leader()).await?,
            QueueKind::Leader => read_index.count_round(read_index.confirm(None)).await?,
        };
        Ok(vec![read; readers.len()])
    }
}

impl ReadIndex {
    pub(super) fn new(
        node: &NodeContext,
        status: watch::Receiver<RaftStatus>,
        counters: Arc<ConsensusCounters>,
    ) -> Self {
        let NodeContext { raft, log, transport, runtime, config, .. } = node;
        let inner = Inner {
            space: Arc::clone(&node.space),
            raft: raft.clone(),
            log: log.clone(),
            vote_guard: node.vote_guard.clone(),
            leadership: QuorumCheck::new(transport.clone(), runtime.clone()),
            transport: transport.clone(),
            status,
            runtime: runtime.clone(),
            timeout: node.request_timeout(),
            quorum_ack_window: quorum_ack_window(config.raft.heartbeat_interval),
            counters,
            local_queue: RoundQueue::new(runtime),
            leader_queue: RoundQueue::new(runtime),
        };
        Self { inner: Arc::new(inner) }
    }

    /// Returns the index that must be applied before serving a read that starts now.
    pub(crate) async fn get(&self, reader: Reader) -> Confirmation {
        let committed = self.inner.log.committed();
        let is_leader = self.inner.status.borrow().leader == Some(self.inner.transport.node_id());
        let read = self.join(if is_leader { QueueKind::Leader } else { QueueKind::Local }, reader).await?;
        // Once a later leader has committed an entry, only a quorum with a rolled-back node confirms this
        // one.
        if committed.is_some_and(|committed| committed.leader_id > read.leader_id) {
            return Err(ForwardError::Unavailable(format!(
                "this node has committed entries from a later term than that of leader {}; a node was rolled back",
                read.leader_id.node_id
            )));
        }
        Ok(read)
    }

    /// Returns the read index, or fails if this node is not the leader.
    pub(crate) async fn get_as_leader(&self) -> Confirmation {
        self.get_as_leader_on(Reader::Other).await
    }

    /// Like [`Self::get_as_leader`], but lets an API worker thread identify itself through `reader`.
    pub(crate) async fn get_as_leader_on(&self, reader: Reader) -> Confirmation {
        self.join(QueueKind::Leader, reader).await
    }

    /// Returns the read index for a peer's request, or fails if this node is not the leader. `follower` is the vote in
    /// that request.
    pub(super) async fn get_for_peer(&self, follower: Option<FollowerVote>) -> Confirmation {
        let is_quorum = follower.is_some_and(|follower| {
            let status = self.inner.status.borrow();
            follower.confirms(status.vote, status.membership.membership())
        });
        if !is_quorum {
            return self.join(QueueKind::Leader, Reader::ApiWorker).await;
        }

        // This round is not shared, because the vote may be older than the reads of other nodes.
        self.count_round(self.confirm(follower)).await
    }

    /// Returns the vote with which this node confirms its leader, for requests that have already arrived. There is none
    /// while the node may not vote, since it may have lost a later one.
    pub(crate) fn confirming_vote(&self) -> Option<Vote> {
        self.inner.vote_guard.may_vote().ok()?;
        self.inner.log.vote()
    }

    async fn join(&self, kind: QueueKind, reader: Reader) -> Confirmation {
        rounds::join(&ReadRound(self.clone(), kind), (), reader).await
    }

    /// Awaits `round`, and counts it in the metrics.
    async fn count_round(&self, round: impl Future<Output = Confirmation>) -> Confirmation {
        let counters = &self.inner.counters;
        let started = Instant::now();
        counters.read_index_rounds.increment();
        let result = round.await;

        if started.elapsed() > SLOW_THRESHOLD {
            counters.read_index_slow.increment();
        }
        if result.is_err() {
            counters.read_index_failed.increment();
        }
        result
    }

    /// Returns the commit index, once a quorum has confirmed that this node was the leader when it was taken. With
    /// a `follower`, it may only have been the leader when that sent its request, which suffices for its reads.
    async fn confirm(&self, follower: Option<FollowerVote>) -> Confirmation {
        let deadline = Instant::now() + self.inner.timeout;
        let before = self.inner.raft.metrics().borrow_watched().vote;

        // Take the index before the heartbeats are sent, so that they prove this node still led at that point.
        let known = if cfg!(debug_assertions) { self.inner.log.committed() } else { None };
        let index = self.committed(deadline).await?;
        debug_assert!(
            known.is_none_or(|known| known.index <= index),
            "a read index covers all that was committed before its round (I7)"
        );

        let (vote, membership) = {
            let metrics = self.inner.raft.metrics();
            let metrics = metrics.borrow_watched();
            (metrics.vote, Arc::clone(&metrics.membership_config))
        };
        let transport = &self.inner.transport;
        // If this node was just deposed, the vote is the new leader's, on whose behalf it must not confirm.
        // Nor may a later vote of its own confirm an index taken under an earlier one.
        if vote != before || !vote.is_committed() || vote.leader_id().node_id != transport.node_id() {
            return Err(ForwardError::NotLeader { leader: None });
        }

        // The vote or the voters may have changed while this waited for the index.
        if follower.is_some_and(|follower| follower.confirms(vote, membership.membership())) {
            return Ok(LogId::new(vote.leader_id, index));
        }

        let remaining = deadline.saturating_duration_since(Instant::now());
        match self.inner.leadership.confirm(vote, membership.membership(), remaining).await {
            Ok(()) => Ok(LogId::new(vote.leader_id, index)),
            Err(QuorumCheckError::Deposed) => Err(ForwardError::NotLeader { leader: None }),
            Err(QuorumCheckError::NoQuorum { confirmed }) => {
                Err(no_quorum_error(transport.node_id(), confirmed))
            }
        }
    }

    /// Returns the leader's commit index, which covers all entries of earlier terms.
    ///
    /// Openraft returns at once if a quorum acknowledged recently, and otherwise waits for one. That does not
    /// prove leadership, but it avoids a round that would fail.
    async fn committed(&self, deadline: Instant) -> Committed {
        if let Some(index) = self.idle_last_index() {
            return Ok(index);
        }

        // Reads must not trigger heartbeats, which may be suppressed (`heartbeat_suppression.rs`).
        let options = LinearizerOption::new(None, false);
        let linearizer_future = self.inner.raft.get_read_linearizer(options);
        match tokio::time::timeout_at(deadline, linearizer_future).await {
            Ok(Ok(linearizer)) => Ok(linearizer.read_log_id().index()),
            Ok(Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward)))) => {
                let addr = forward.leader_node.map(|node| node.addr);
                Err(ForwardError::NotLeader { leader: forward.leader_id.zip(addr) })
            }
            Ok(Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(missing)))) => {
                Err(no_quorum_error(self.inner.transport.node_id(), missing.got))
            }
            Ok(Err(RaftError::Fatal(fatal))) => Err(ForwardError::Unavailable(describe_fatal(&fatal))),
            Err(_) => Err(ForwardError::Unavailable(format!(
                "no quorum confirmed the leader within {:?}",
                self.inner.timeout
            ))),
        }
    }

    /// Returns the last log index if this node is the leader, has a recent quorum acknowledgement, and has
    /// applied its whole log. A leader's log holds every committed entry, so there is no need to wake Raft
    /// for the commit index.
    fn idle_last_index(&self) -> Option<u64> {
        self.unconfirmed_commit_index().ok()?;
        let last_index = self.inner.log.end()?.index;
        let voted = self.inner.log.vote()?.leader_id;
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        // The round reads its vote and voters from the metrics, so these must not lag behind the log.
        (metrics.vote.leader_id == voted && metrics.last_applied?.index == last_index).then_some(last_index)
    }

    async fn request_from_leader(&self) -> Confirmation {
        let leader = self.inner.status.borrow().leader_addr();
        let Some((id, addr)) = leader else {
            return Err(ForwardError::NotLeader { leader: None });
        };
        if id == self.inner.transport.node_id() {
            // This node was elected after the readers queued.
            return self.confirm(None).await;
        }
        self.request_read_index(id, &addr).await
    }

    /// Returns the commit index if this node is the leader and has a recent quorum acknowledgement. Sends no
    /// messages, so a leader that was deposed just now, or while it was paused, may succeed too: never serve a read
    /// based on the result.
    pub(super) fn unconfirmed_commit_index(&self) -> Committed {
        let me = self.inner.transport.node_id();
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        if metrics.state != ServerState::Leader {
            // Release this lock before taking another, so that Raft is not blocked on it meanwhile.
            drop(metrics);
            let leader = self.inner.status.borrow().leader_addr().filter(|(id, _)| *id != me);
            return Err(ForwardError::NotLeader { leader });
        }

        // A sole voter is a quorum by itself.
        let is_sole_voter = metrics.membership_config.voter_ids().all(|voter| voter == me);
        let since_ack = metrics.last_quorum_acked.as_ref().map(|acked| acked.elapsed());
        let pauses = &self.inner.transport.peer_status().pauses;
        if !is_sole_voter && since_ack.is_none_or(|it| pauses.exceeds(it, self.inner.quorum_ack_window)) {
            return Err(ForwardError::Unavailable(format!(
                "leader {me} has no quorum; a majority of the voters must be running and reachable"
            )));
        }
        Ok(metrics.local_committed.map_or(0, |committed| committed.index))
    }

    /// Like [`Self::unconfirmed_commit_index`], but gives a newly elected leader time to hear from its
    /// followers.
    pub(super) async fn wait_unconfirmed_commit_index(&self) -> Committed {
        let is_established = || {
            let metrics = self.inner.raft.metrics();
            let metrics = metrics.borrow_watched();
            metrics.state != ServerState::Leader || metrics.last_quorum_acked.is_some()
        };
        let deadline = Instant::now() + self.inner.quorum_ack_window;
        loop {
            let result = self.unconfirmed_commit_index();
            if result.is_ok() || is_established() || Instant::now() >= deadline {
                return result;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Requests the unconfirmed commit index from `leader`.
    ///
    /// The request continues if the caller gives up. Cancelling it would close its connection, and on a long link
    /// every readiness probe would time out while it reconnects.
    pub(super) async fn request_commit_index(&self, leader: NodeId, addr: &str) -> Committed {
        let this = self.clone();
        let addr = addr.to_owned();
        let request = ForwardRequest::Committed(self.inner.space.report());
        let request = async move { this.send_request(&request, leader, &addr).await };
        let response = self.inner.runtime.spawn(request).await;
        match response.map_err(|_| ForwardError::Unavailable("the node is stopping".to_owned()))?? {
            ForwardResponse::Committed(index) => index,
            ForwardResponse::ReadLogId(_)
            | ForwardResponse::Write { .. }
            | ForwardResponse::Renewed(_)
            | ForwardResponse::TimeToLive(_) => Err(unexpected_response(leader)),
        }
    }

    async fn request_read_index(&self, leader: NodeId, addr: &str) -> Confirmation {
        match self.send_request(&ForwardRequest::ReadLogId(self.confirming_vote()), leader, addr).await? {
            ForwardResponse::ReadLogId(read) => read,
            ForwardResponse::Committed(_)
            | ForwardResponse::Write { .. }
            | ForwardResponse::Renewed(_)
            | ForwardResponse::TimeToLive(_) => Err(unexpected_response(leader)),
        }
    }

    /// Sends `request` to `leader` and decodes the response.
    pub(crate) async fn send_request(
        &self,
        request: &ForwardRequest,
        leader: NodeId,
        addr: &str,
    ) -> Result<ForwardResponse, ForwardError> {
        let body = request.encode();
        let transport = &self.inner.transport;
        let call = transport.call_as(
            Purpose::Confirmation,
            leader,
            addr,
            "/forward",
            || post(FORWARD),
            body,
            self.inner.timeout,
        );

        let Some(result) = unless_deposed(self.inner.status.clone(), leader, call).await else {
            return Err(ForwardError::NotLeader { leader: None });
        };
        let result = result.map_err(|error| to_forward_error(&error))?;
        ForwardResponse::decode(result).map_err(|_| unexpected_response(leader))
    }
}

/// Returns the error for a response of `leader` that does not match its request.
pub(crate) fn unexpected_response(leader: NodeId) -> ForwardError {
    ForwardError::Unavailable(format!("unexpected response from node {leader}"))
}

#[derive(Debug, Clone, Copy)]
enum QueueKind {
    Local,
    Leader,
}

/// Returns the window within which a quorum acknowledgement counts as recent, for this heartbeat interval.
fn quorum_ack_window(heartbeat_interval: Duration) -> Duration {
    MIN_QUORUM_ACK_WINDOW.max(QUORUM_ACK_HEARTBEATS * heartbeat_interval)
}

/// Returns the error for a `leader` that heard only from the nodes in `responded`.
fn no_quorum_error(leader: NodeId, responded: impl IntoIterator<Item = NodeId>) -> ForwardError {
    let others: Vec<_> = responded.into_iter().filter(|id| *id != leader).map(|id| id.to_string()).collect();
    let detail = match others.as_slice() {
        [] => "no other node responded".to_owned(),
        [one] => format!("only node {one} responded"),
        [first @ .., last] => format!("only nodes {} and {last} responded", first.join(", ")),
    };
    ForwardError::Unavailable(format!("no quorum confirmed node {leader} as leader: {detail}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quorum_ack_window_spans_two_heartbeats() {
        for heartbeat in [10, 100, 1_000, 60_000].map(Duration::from_millis) {
            assert!(quorum_ack_window(heartbeat) >= 2 * heartbeat, "{heartbeat:?}");
        }
        assert_eq!(quorum_ack_window(Duration::from_millis(100)), MIN_QUORUM_ACK_WINDOW);
    }

    #[test]
    fn no_quorum_error_lists_responding_nodes() {
        for (responded, suffix) in [
            (&[1][..], "leader: no other node responded"),
            (&[1, 2], "leader: only node 2 responded"),
            (&[1, 2, 4, 7], "leader: only nodes 2, 4 and 7 responded"),
        ] {
            let error = no_quorum_error(1, responded.iter().copied());
            assert!(
                matches!(&error, ForwardError::Unavailable(detail) if detail.ends_with(suffix)),
                "{error:?}"
            );
        }
    }
}
