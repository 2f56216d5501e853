//! Proposes writes on the leader, in batches.

use std::cell::OnceCell;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{Stream, StreamExt as _};
use kvorum_core::NodeId;
use kvorum_core::command::{OutcomeResult, Proposal, Rejection};
use openraft::errors::{ClientWriteError, Fatal};
use openraft::raft::{WriteOption, WriteResult};
use tokio::time::Instant;

use super::idempotency_clock::IdempotencyClock;
use super::raft_status::{describe_fatal, leader_of};
use super::space_limits::SpaceLimits;
use super::write_queue::{BatchLimits, Responders, WriteQueue};
use crate::admission::stages::CommitTimes;
use crate::openraft_network::forward::ForwardError;
use crate::store::log::timeline::Timeline;
use crate::tasks::Handle;
use crate::{Raft, TypeConfig};

/// While one batch is fsynced and replicated, the next accumulates from this node's clients and from
/// forwarding nodes.
const BATCH_LIMITS: BatchLimits = BatchLimits { eager_writes: 1_024, writes: 4_096, bytes: 4 << 20 };

/// Starts the queue that appends writes to the leader's log. On any other node they are rejected.
pub(super) fn start(
    raft: Raft,
    clock: IdempotencyClock,
    space_limits: Arc<SpaceLimits>,
    timeline: Arc<Timeline>,
    runtime: &Handle,
    timeout: Duration,
) -> WriteQueue {
    WriteQueue::start(runtime, BATCH_LIMITS, move |proposals, waiters| {
        // Read the clock as late as possible: a write may have been queued under a previous leader.
        let now = clock.read();
        let limits = OnceCell::new();
        let limit =
            |proposal: &Proposal| space_limits.select(*limits.get_or_init(|| space_limits.get()), proposal);
        let complete = |proposal: Proposal| proposal.proposed_at(now).with_space_limit(limit);
        let proposals: Vec<_> = proposals.into_iter().map(complete).collect();
        let entries = Proposal::batch_entries(proposals);
        let fullest = limits.get().map_or(0, |it| it.fullest);
        write_entries(raft.clone(), Arc::clone(&timeline), entries, waiters, fullest, timeout)
    })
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
    for count in counts {
        match tokio::time::timeout_at(until, written.next()).await {
            Ok(Some(Ok(Ok(response)))) => {
                let times = times(response.log_id.index);
                debug_assert_eq!(
                    response.response.0.len(),
                    *count,
                    "each write of an entry gets its own outcome"
                );
                let mut outcomes = response.response.0.into_iter().map(|mut outcome| {
                    if let OutcomeResult::Rejected(Rejection::InsufficientSpace { member, .. }) =
                        &mut outcome.result
                    {
                        *member = fullest;
                    }
                    outcome
                });
                for _ in 0..*count {
                    let lost =
                        || ForwardError::Unknown("the log entry had no outcome for the write".to_owned());
                    waiters.respond(outcomes.next().ok_or_else(lost), times);
                }
            }
            Ok(Some(Ok(Err(error)))) => {
                let failure = classify_error(error);
                (0..*count).for_each(|_| waiters.respond(Err(failure.clone()), CommitTimes::default()));
            }
            // The stream has ended in both cases, and must not be polled again.
            Ok(Some(Err(fatal))) => return waiters.fail(&ForwardError::Unknown(describe_fatal(&fatal))),
            Ok(None) => return waiters.fail(&ForwardError::Unknown("the leader is stopping".to_owned())),
            // Stop waiting, so that this batch does not block later ones forever.
            Err(_) => {
                return waiters.fail(&ForwardError::Unknown(format!("no response within {timeout:?}")));
            }
        }
    }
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
            let queue = WriteQueue::start(&Handle::current(), BATCH_LIMITS, move |_, waiters| {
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
