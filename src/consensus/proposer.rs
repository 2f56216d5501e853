//! Proposes writes on the leader, in batches.

use std::cell::OnceCell;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{Stream, StreamExt as _};
use kvorum_core::NodeId;
use kvorum_core::command::{Outcome, OutcomeResult, Outcomes, Proposal, Rejection};
use openraft::errors::{ClientWriteError, Fatal};
use openraft::raft::{WriteOption, WriteResult};
use tokio::time::Instant;

use super::idempotency_clock::IdempotencyClock;
use super::raft_status::{describe_fatal, leader_of};
use super::space_limits::SpaceLimits;
use super::write_queue::{BatchLimits, Responders, WriteQueue};
use crate::admission::stages::CommitTimes;
use crate::context::NodeContext;
use crate::openraft_network::forward::ForwardError;
use crate::store::log::timeline::Timeline;
use crate::{Raft, TypeConfig};

/// While one batch is fsynced and replicated, the next accumulates from this node's clients and from
/// forwarding nodes.
const BATCH_LIMITS: BatchLimits =
    BatchLimits { eager_writes: 1_024, writes: 4_096, bytes: 4 << 20, lingers: true };

/// Starts the queue that appends writes to the leader's log. On any other node they are rejected.
pub(super) fn start(
    node: &NodeContext,
    clock: IdempotencyClock,
    space_limits: Arc<SpaceLimits>,
) -> WriteQueue {
    let raft = node.raft.clone();
    let timeline = node.log.timeline();
    let timeout = node.request_timeout();
    WriteQueue::start(&node.runtime, BATCH_LIMITS, move |proposals, waiters, _| {
        let (proposals, fullest) = complete_proposals(proposals, &clock, &space_limits);
        let entries = Proposal::batch_entries(proposals);
        write_entries(raft.clone(), Arc::clone(&timeline), entries, waiters, fullest, timeout)
    })
}

/// Adds the leader's time and space limit to `proposals`, so that all replicas apply them alike. Also returns the
/// voter that set the space limit, or zero if no proposal has one.
fn complete_proposals(
    proposals: Vec<Proposal>,
    clock: &IdempotencyClock,
    space_limits: &SpaceLimits,
) -> (Vec<Proposal>, NodeId) {
    // Read the clock as late as possible: a write may have been queued under a previous leader.
    let now = clock.read();

    // The limits are computed once per batch, and only if a proposal needs them.
    let limits = OnceCell::new();
    let limit =
        |proposal: &Proposal| space_limits.select(*limits.get_or_init(|| space_limits.get()), proposal);

    let proposals =
        proposals.into_iter().map(|proposal| proposal.proposed_at(now).with_space_limit(limit)).collect();
    (proposals, limits.get().map_or(0, |it| it.fullest))
}

/// Hands `entries` to Raft, and responds to each of their writes once it is applied.
async fn write_entries(
    raft: Raft,
    timeline: Arc<Timeline>,
    entries: Vec<(Proposal, usize)>,
    waiters: Responders,
    fullest: NodeId,
    timeout: Duration,
) {
    let started = std::time::Instant::now();
    let until = Instant::now() + timeout;
    let times = |index| timeline.commit_times(index, started, std::time::Instant::now());

    let (entries, counts): (Vec<_>, Vec<_>) = entries.into_iter().unzip();
    match raft.client_write_many(entries, WriteOption::default()).await {
        Ok(written) => respond_all(written, &counts, waiters, fullest, times, until, timeout).await,
        Err(fatal) => waiters.fail(&ForwardError::Unknown(describe_fatal(&fatal))),
    }
}

/// Delivers each write's outcome, until all are delivered or Raft stops. `counts` gives the number of writes
/// in each entry, and `times` how long the entry at an index took. `fullest` is the voter that set the space limit.
async fn respond_all(
    mut written: impl Stream<Item = Result<WriteResult<TypeConfig>, Fatal<TypeConfig>>> + Unpin,
    counts: &[usize],
    mut waiters: Responders,
    fullest: NodeId,
    times: impl Fn(u64) -> CommitTimes,
    until: Instant,
    timeout: Duration,
) {
    for &count in counts {
        // Stop waiting at the timeout, so that this batch does not block later ones forever.
        let Ok(next) = tokio::time::timeout_at(until, written.next()).await else {
            return waiters.fail(&ForwardError::Unknown(format!("no response within {timeout:?}")));
        };

        match next {
            Some(Ok(Ok(applied))) => {
                let times = times(applied.log_id.index);
                respond_applied(&mut waiters, count, applied.response, fullest, times);
            }
            Some(Ok(Err(error))) => respond_failed(&mut waiters, count, &classify_error(error)),
            // The stream has ended in both cases, and must not be polled again.
            Some(Err(fatal)) => return waiters.fail(&ForwardError::Unknown(describe_fatal(&fatal))),
            None => return waiters.fail(&ForwardError::Unknown("the leader is stopping".to_owned())),
        }
    }
}

/// Delivers the `outcomes` of an applied entry to its `count` writes.
fn respond_applied(
    waiters: &mut Responders,
    count: usize,
    outcomes: Outcomes,
    fullest: NodeId,
    times: CommitTimes,
) {
    debug_assert_eq!(outcomes.0.len(), count, "each write of an entry gets its own outcome");
    let mut outcomes = outcomes.0.into_iter();
    for _ in 0..count {
        let result = match outcomes.next() {
            Some(outcome) => Ok(name_fullest_voter(outcome, fullest)),
            None => Err(ForwardError::Unknown("the log entry had no outcome for the write".to_owned())),
        };
        waiters.respond(result, times);
    }
}

/// Fails the `count` writes of an entry with `error`.
fn respond_failed(waiters: &mut Responders, count: usize, error: &ForwardError) {
    for _ in 0..count {
        waiters.respond(Err(error.clone()), CommitTimes::default());
    }
}

/// Names `fullest` in a rejection for lack of space. Apply knows the limit, but not which voter set it.
fn name_fullest_voter(mut outcome: Outcome, fullest: NodeId) -> Outcome {
    if let OutcomeResult::Rejected(Rejection::InsufficientSpace { member, .. }) = &mut outcome.result {
        *member = fullest;
    }
    outcome
}

/// Classifies an error from Openraft. Only a redirect means that the write was definitely not executed; a
/// discarded entry may survive on another node.
fn classify_error(error: ClientWriteError<TypeConfig>) -> ForwardError {
    match error {
        ClientWriteError::ForwardToLeader(forward) => ForwardError::NotLeader { leader: leader_of(forward) },
        other @ (ClientWriteError::LogEntryDiscarded(_)
        | ClientWriteError::ChangeMembershipError(_)
        | ClientWriteError::PreconditionFailed(_)) => ForwardError::Unknown(other.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use kvorum_core::command::Command;
    use kvorum_core::memory_budget::FlowKey;

    use super::*;
    use crate::tasks::Handle;

    /// Returns a stream that, like Raft's, panics if polled after its end.
    fn finite_stream(
        first: Option<Fatal<TypeConfig>>,
    ) -> impl Stream<Item = Result<WriteResult<TypeConfig>, Fatal<TypeConfig>>> + Unpin {
        let next = |left: Option<_>| async move { left.map(|fatal| (Err(fatal), None)) };
        Box::pin(futures_util::stream::unfold(first, next))
    }

    #[tokio::test]
    async fn outcome_is_unknown_when_raft_stops() {
        for first in [None, Some(Fatal::Stopped)] {
            let first = std::sync::Mutex::new(Some(finite_stream(first)));
            let queue = WriteQueue::start(&Handle::current(), BATCH_LIMITS, move |_, waiters, _| {
                let written = first.lock().unwrap().take();
                async move {
                    let until = Instant::now() + Duration::from_secs(60);
                    respond_all(
                        written.unwrap(),
                        &[2],
                        waiters,
                        0,
                        |_| CommitTimes::default(),
                        until,
                        Duration::from_secs(60),
                    )
                    .await;
                }
            });
            let key = |key: &str| Command::delete(key.to_owned()).encode();
            let [one, other] = ["a", "b"].map(|name| queue.enqueue(FlowKey::default(), key(name)));
            for pending in [one.unwrap(), other.unwrap()] {
                let (result, _) = pending.result().await;
                assert!(
                    matches!(&result, Err(ForwardError::Unknown(reason)) if reason != "the node is stopping"),
                    "{result:?}"
                );
            }
        }
    }
}
