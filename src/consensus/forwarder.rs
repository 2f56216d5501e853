//! Forwards writes to the leader in batches.
//!
//! A write completes only once it is also applied locally, so a client that wrote through this node reads its
//! write from this node's state (I1). Lease renewals have a queue of their own that does not wait for that: the leader's
//! lease clock keeps running while this node is behind.
//!
//! A request holds up to 512 writes or 1 MiB. The leader batches them with its own. While a request waits in line for a
//! connection, further writes accumulate, because a pool may grow much more slowly than batches are due
//! (`http_client/dial.rs`).

use std::future::Future;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kvorum_core::NodeId;
use kvorum_core::command::Proposal;
use kvorum_core::memory_budget::MemoryBudget;
use tokio::sync::watch;

use super::raft_status::RaftStatus;
use super::write_queue::{BatchLimits, ProposalResult, Responders, Turn, WriteQueue};
use crate::admission::stages::CommitTimes;
use crate::context::NodeContext;
use crate::openraft_network::forward::{
    FORWARD, ForwardError, ForwardRequest, ForwardResponse, LeaderCommit,
};
use crate::openraft_network::http_client::OnDispatch;
use crate::openraft_network::transport::{PeerError, Purpose, post};
use crate::openraft_network::{Inbound, Transport};
use crate::store::log::timeline::Timeline;
use crate::tasks::spawn;

/// Limits a request to what the leader should read and propose at once.
const BATCH_LIMITS: BatchLimits =
    BatchLimits { eager_writes: 512, writes: 512, bytes: 1 << 20, lingers: false };

/// How long a deposed leader still has to send its outstanding responses.
const DEPOSED_LEADER_GRACE: Duration = Duration::from_millis(500);

/// The progress of this node's own copy of the log.
#[derive(Clone)]
pub(super) struct LocalProgress {
    /// The applied index.
    pub(super) applied: watch::Receiver<u64>,
    pub(super) timeline: Arc<Timeline>,
    /// Takes the commit from the leader's response, since the append that announces it may be deferred.
    pub(super) inbound: Inbound,
}

impl LocalProgress {
    /// Waits until this node has applied `index`, and meanwhile passes the `commit` from `leader` on to Raft. Returns
    /// `false` if the state machine has stopped.
    async fn wait_applied(&mut self, index: u64, leader: NodeId, commit: Option<LeaderCommit>) -> bool {
        let Self { applied, inbound, .. } = self;

        // Raft may be too busy to respond, although it has the commit already. Only the applied index ends the wait.
        let learn = async {
            if let Some(commit) = commit {
                inbound.learn_commit(leader, commit).await;
            }
            std::future::pending().await
        };
        tokio::select! {
            biased;
            reached = applied.wait_for(|applied| *applied >= index) => reached.is_ok(),
            never = learn => never,
        }
    }
}

/// Starts a queue that forwards this node's writes to the leader. With `local`, it responds once they are applied here.
pub(super) fn start(
    node: &NodeContext,
    raft_status: watch::Receiver<RaftStatus>,
    local: Option<LocalProgress>,
    budget: Arc<MemoryBudget>,
) -> WriteQueue {
    let transport = node.transport.clone();
    let timeout = node.request_timeout();
    WriteQueue::start(&node.runtime, BATCH_LIMITS, move |proposals, waiters, turn| {
        let response = send_to_leader(proposals, turn, raft_status.clone(), transport.clone(), timeout);
        respond(response, waiters, local.clone(), timeout, Arc::clone(&budget))
    })
}

/// Awaits the leader's `response` to one batch, and responds to its writes.
async fn respond(
    response: impl Future<Output = Result<LeaderResponse, ForwardError>>,
    mut waiters: Responders,
    local: Option<LocalProgress>,
    timeout: Duration,
    budget: Arc<MemoryBudget>,
) {
    let mut response = match response.await {
        Ok(response) => response,
        Err(error) => return waiters.fail(&error),
    };

    // Reserve memory now that this node holds the responses instead of the leader.
    let results = response.results.into_iter().map(|result| result.map(|it| it.reserve_in(&budget)));

    if let Some(local) = local {
        // Use a separate task, so that the next batch does not wait for this node to catch up.
        response.results = results.collect();
        drop(spawn(respond_once_applied(response, waiters, local, timeout)));
    } else {
        for result in results {
            waiters.respond(result, response.times);
        }
    }
}

/// Sends `proposals` to the current leader, and waits for its response unless it is replaced.
async fn send_to_leader(
    proposals: Vec<Proposal>,
    turn: Turn,
    mut raft_status: watch::Receiver<RaftStatus>,
    transport: Transport,
    timeout: Duration,
) -> Result<LeaderResponse, ForwardError> {
    let leader = raft_status.borrow().leader_addr();
    let Some((id, addr)) = leader else { return Err(ForwardError::NotLeader { leader: None }) };
    if id == transport.node_id() {
        // This node has been elected meanwhile; the caller retries and proposes locally.
        return Err(ForwardError::NotLeader { leader: None });
    }

    // The next batch must not wait for a connection to a former leader.
    let exchange = exchange(proposals, turn.clone(), id, &addr, &transport, timeout);
    let exchange = unless_deposed(raft_status.clone(), id, exchange);
    let pass_turn_if_deposed = async {
        let _ = raft_status.wait_for(|raft_status| raft_status.leader != Some(id)).await;
        turn.pass();
        std::future::pending().await
    };
    let response = tokio::select! {
        biased;
        response = exchange => response,
        never = pass_turn_if_deposed => never,
    };
    turn.pass();

    // A leader that is replaced may have appended the writes, so their outcome is unknown.
    response.unwrap_or_else(|| {
        Err(ForwardError::Unknown(format!("node {id} was replaced as the leader before it responded")))
    })
}

/// A [`ForwardResponse::Write`] and its sender.
struct LeaderResponse {
    leader: NodeId,
    results: Vec<ProposalResult>,
    applied_index: u64,
    times: CommitTimes,
    commit: Option<LeaderCommit>,
}

/// Delivers the leader's results once this node has applied the writes too (I1).
async fn respond_once_applied(
    response: LeaderResponse,
    mut waiters: Responders,
    mut local: LocalProgress,
    timeout: Duration,
) {
    let LeaderResponse { leader, results, applied_index: index, times: on_leader, commit } = response;
    let since = Instant::now();

    // If all writes have failed, there is nothing to wait for.
    let is_applied = results.iter().all(Result::is_err)
        || matches!(tokio::time::timeout(timeout, local.wait_applied(index, leader, commit)).await, Ok(true));

    let times = on_leader + local.timeline.commit_times(index, since, Instant::now());
    for result in results {
        let result = if is_applied { result } else { result.and(Err(apply_timeout_error(timeout))) };
        waiters.respond(result, times);
    }
}

fn apply_timeout_error(timeout: Duration) -> ForwardError {
    ForwardError::Unknown(format!(
        "the leader executed the write, but this node did not apply it within {timeout:?}"
    ))
}

/// Sends one request with `proposals` to `leader`, and decodes the response. Passes `turn` once the request no
/// longer waits in line for a connection.
async fn exchange(
    proposals: Vec<Proposal>,
    turn: Turn,
    leader: NodeId,
    addr: &str,
    transport: &Transport,
    timeout: Duration,
) -> Result<LeaderResponse, ForwardError> {
    let expected = proposals.len();
    let body = ForwardRequest::Write(proposals).encode();
    let on_dispatch = OnDispatch(Arc::new(move || turn.pass()));
    let request = || post(FORWARD).extension(on_dispatch.clone());
    let response = transport
        .call_as(Purpose::Forward, leader, addr, "/forward", request, body, timeout)
        .await
        .map_err(|error| to_forward_error(&error))?;

    // The leader has received the writes, so an unusable response leaves their outcome unknown.
    match ForwardResponse::decode(response) {
        Ok(ForwardResponse::Write { results, applied_index, times, commit }) if results.len() == expected => {
            Ok(LeaderResponse { leader, results, applied_index, times, commit })
        }
        Ok(_) => Err(ForwardError::Unknown(format!("node {leader} sent an unexpected response"))),
        Err(error) => Err(ForwardError::Unknown(format!("node {leader} sent a malformed response: {error}"))),
    }
}

/// Awaits `call` to `leader`, but returns `None` shortly after another leader is known. A leader that lost
/// power leaves its connections open but silent, and the timeout is much longer than a failover.
pub(super) async fn unless_deposed<T>(
    mut raft_status: watch::Receiver<RaftStatus>,
    leader: NodeId,
    call: impl Future<Output = T>,
) -> Option<T> {
    let deposed = async {
        let replaced = raft_status
            .wait_for(|raft_status| raft_status.leader.is_some_and(|id| id != leader))
            .await
            .is_ok();
        if !replaced {
            // Raft has stopped, so no new leader will be reported.
            std::future::pending::<()>().await;
        }
        tokio::time::sleep(DEPOSED_LEADER_GRACE).await;
    };

    tokio::select! {
        biased;
        response = call => Some(response),
        () = deposed => None,
    }
}

/// Classifies a failed RPC as definitely not executed or of unknown outcome.
pub(super) fn to_forward_error(error: &PeerError) -> ForwardError {
    match error {
        PeerError::Unreachable { .. } => ForwardError::Unavailable(format!(
            "no leader is reachable; a majority of the voters must be running and reachable ({error})"
        )),
        PeerError::Rejected { .. } => ForwardError::Unavailable(error.to_string()),
        PeerError::Broken { .. } | PeerError::Timeout { .. } => ForwardError::Unknown(error.to_string()),
    }
}
