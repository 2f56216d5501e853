//! The leader's side of forwarding: handles writes and read index requests from other nodes.
//!
//! Requests from non-members are rejected, because such a node would never apply the result.

use kvorum_core::NodeId;
use kvorum_core::command::{OpOutcome, Outcome, OutcomeResult, Proposal, Rejection, TxnOutcome, Write};
use kvorum_core::memory_budget::FlowKey;
use openraft::ServerState;
use tokio::time::Instant;

use super::quorum_check::FollowerVote;
use super::write_queue::{Pending, ProposalResult};
use super::{Consensus, timeout_error};
use crate::admission::stages::CommitTimes;
use crate::deadline::Deadline;
use crate::openraft_network::forward::{ForwardError, ForwardResponse, LeaderCommit};
use crate::openraft_network::inbound::Sender;
use crate::store::SpaceReport;
use crate::{LogId, Vote};

/// Maximum bytes of transaction responses in one reply to a forwarding node. The rest of the message limit is
/// left for all other outcomes.
const MAX_FORWARDED_RESPONSE_BYTES: usize = 56 << 20;

impl Consensus {
    /// Executes a peer's writes. Never forwards them again.
    pub(crate) async fn write_for(&self, sender: Sender, proposals: Vec<Proposal>) -> ForwardResponse {
        let mut times = CommitTimes::default();
        let results = if let Some(reason) = self.node.health.quarantine_reason() {
            // The outcomes would be computed from this node's untrusted data.
            vec![Err(ForwardError::Unavailable(reason)); proposals.len()]
        } else if self.is_non_member(sender) {
            vec![Err(ForwardError::NotMember); proposals.len()]
        } else {
            self.propose_forwarded(sender, proposals, &mut times).await
        };

        // Read it after all outcomes are in, so that it covers all of these writes.
        let applied = self.node.state_machine.applied_log_id();
        let applied_index = applied.map_or(0, |log_id| log_id.index);
        let commit = applied.and_then(|committed| self.leader_commit(committed));
        ForwardResponse::Write { results, applied_index, times, commit }
    }

    /// Returns this leader's statement that `committed` is committed, unless that entry is of another term or leader.
    /// The sender treats the statement like an append, which only the holder of the vote may send.
    fn leader_commit(&self, committed: LogId) -> Option<LeaderCommit> {
        let vote = self.node.log.vote()?;
        let is_own_vote = vote.leader_id.node_id == self.node.id();
        let is_own_entry = vote.leader_id == committed.leader_id;
        (is_own_vote && is_own_entry).then_some(LeaderCommit { vote, committed })
    }

    /// Serves a peer's readiness probe, which also reports its free disk `space`.
    pub(crate) fn commit_index_for(&self, sender: Sender, space: SpaceReport) -> Result<u64, ForwardError> {
        // Its last acknowledgement by a quorum would never age, because that time counts as a pause.
        if self.node.transport.peer_status().pauses.is_raft_hung() {
            return Err(ForwardError::Unavailable(format!(
                "the Raft thread of node {} hangs",
                self.node.id()
            )));
        }

        let mut committed = self.read_index.unconfirmed_commit_index();
        // A leader without a quorum may have an outdated membership, and must not tell a node that it was removed.
        if committed.is_ok() && self.is_non_member(sender) {
            committed = Err(ForwardError::NotMember);
        }
        let Some(node) = sender.node else { return committed };

        self.record_space(node, space);
        if committed.is_ok() {
            self.probed_at.lock().insert(node, Instant::now());
        }
        committed
    }

    /// Records the free disk `space` of `node` if it is a voter. A learner's disk does not limit writes.
    fn record_space(&self, node: NodeId, space: SpaceReport) {
        let is_voter = self.raft_status.borrow().membership.voter_ids().any(|voter| voter == node);
        if !is_voter {
            return;
        }

        let metrics = self.node.metrics();
        let matched = metrics.replication.and_then(|followers| *followers.get(&node)?);
        // A new leader has no match index yet, but the node's log reaches at least what it has applied.
        let log_end = matched.map_or(0, |log_id| log_id.index).max(space.applied);
        let needs_snapshot = metrics.purged.is_some_and(|purged| purged.index > log_end);
        self.space_limits.record(node, space, needs_snapshot);
    }

    /// Serves a peer's read index request, with the `vote` that it has sent.
    pub(crate) async fn read_index_for(
        &self,
        sender: Sender,
        vote: Option<Vote>,
    ) -> Result<LogId, ForwardError> {
        if let Some(node) = sender.node {
            self.node.transport.peer_status().coalescer.record_read(node);
        }
        self.confirm_for(sender, vote).await
    }

    /// Confirms this node's leadership for a peer's request with `vote`, and returns the read index.
    pub(crate) async fn confirm_for(
        &self,
        sender: Sender,
        vote: Option<Vote>,
    ) -> Result<LogId, ForwardError> {
        let follower = sender.node.zip(vote).map(|(follower, vote)| FollowerVote { follower, vote });
        let confirmed = self.read_index.get_for_peer(follower).await?;
        // Only a confirmed leader's membership is known to be current.
        if self.is_non_member(sender) { Err(ForwardError::NotMember) } else { Ok(confirmed) }
    }

    /// Returns whether this node is the leader and the sender is not a member. A non-member receives no
    /// entries, so it would wait forever to apply the result.
    fn is_non_member(&self, sender: Sender) -> bool {
        let status = self.raft_status.borrow();
        status.state == ServerState::Leader
            && sender.node.is_some_and(|node| status.membership.get_node(&node).is_none())
    }

    /// Proposes `proposals`, and sets `times` to those of the last that was applied.
    async fn propose_forwarded(
        &self,
        sender: Sender,
        proposals: Vec<Proposal>,
        times: &mut CommitTimes,
    ) -> Vec<Result<Outcome, ForwardError>> {
        let count = proposals.len();
        let flow_key = match self.check_forwarded(sender, &proposals) {
            Ok(flow_key) => flow_key,
            Err(error) => return vec![Err(error); count],
        };
        let _pending = match self.backlog.add_forwarded(flow_key, count) {
            Ok(pending) => pending,
            Err(error) => return vec![Err(ForwardError::Unavailable(error.to_string())); count],
        };

        // The sender waits to apply its writes, so their entries must reach it at once. It does not wait for renewals.
        let _expedited = if let Some(node) = sender.node
            && flow_key != FlowKey::default()
        {
            self.node.transport.peer_status().coalescer.thrifty.expedite(node)
        } else {
            None
        };

        // Enqueue all writes before waiting for any, so that they can share a batch.
        let deadline = self.node.deadline();
        let pending =
            proposals.into_iter().map(|proposal| self.proposer.enqueue(flow_key, proposal)).collect();
        let results = self.unless_cut_off(collect_results(pending, deadline, times)).await;
        let stopping = || vec![Err(ForwardError::Unknown("the leader is stopping".to_owned())); count];
        let results = results.unwrap_or_else(stopping);

        self.backlog.record_completed(results.iter().filter(|result| result.is_ok()).count());
        results
    }

    /// Checks that this node can decode all `proposals`, and returns the fair-share key under which they are queued.
    fn check_forwarded(&self, sender: Sender, proposals: &[Proposal]) -> Result<FlowKey, ForwardError> {
        // The sender has queued its clients fairly, and they get one response, so they count as one caller here.
        let mut flow_key = sender.node.map_or_default(FlowKey::peer);
        for proposal in proposals {
            match proposal.decode().map(|command| command.write) {
                // Renewals are forwarded separately, and must not wait for any client's writes.
                Ok(Write::LeaseRenew { .. }) => flow_key = FlowKey::default(),
                Ok(_) => {}
                // A node of a newer release may forward a command that this one cannot apply.
                Err(error) => {
                    let reason = format!("node {} cannot propose the command: {error}", self.node.id());
                    return Err(ForwardError::Unavailable(reason));
                }
            }
        }
        Ok(flow_key)
    }
}

/// Waits for the results of `writes` in order, and limits them to what fits in one response. Sets `times` to those of
/// the last write that was applied.
async fn collect_results(
    writes: Vec<Result<Pending, ForwardError>>,
    deadline: Deadline,
    times: &mut CommitTimes,
) -> Vec<ProposalResult> {
    let mut results = Vec::with_capacity(writes.len());
    let mut remaining = MAX_FORWARDED_RESPONSE_BYTES;
    for write in writes {
        let result = match write {
            Ok(pending) => match tokio::time::timeout_at(deadline.at, pending.result()).await {
                Ok((result, own)) => result.inspect(|_| *times = own),
                Err(_) => Err(timeout_error(deadline)),
            },
            Err(stopping) => Err(stopping),
        };
        results.push(result.map(|outcome| limit_size(outcome, &mut remaining)));
    }
    results
}

/// Returns the outcome if it fits in the message's `remaining` bytes, else [`Rejection::ResponseUnavailable`].
fn limit_size(outcome: Outcome, remaining: &mut usize) -> Outcome {
    let OutcomeResult::Txn(txn) = &outcome.result else { return outcome };
    let size = response_bytes(txn);
    if let Some(left) = remaining.checked_sub(size) {
        *remaining = left;
        return outcome;
    }
    let revision = outcome.revision;
    Outcome { revision, result: OutcomeResult::Rejected(Rejection::ResponseUnavailable { revision }) }
}

/// Encoded overhead in bytes of an operation's response and of a key's record, excluding keys and values.
const RESPONSE_OVERHEAD: usize = 32;
const ITEM_OVERHEAD: usize = 40;

/// Estimates the encoded size of a transaction's response.
fn response_bytes(txn: &TxnOutcome) -> usize {
    fn count_responses(txn: &TxnOutcome) -> usize {
        let nested = |response: &OpOutcome| match response {
            OpOutcome::Txn(nested) => count_responses(nested),
            OpOutcome::Put { .. } | OpOutcome::Deleted { .. } | OpOutcome::Range { .. } => 0,
        };
        txn.responses.iter().map(|response| 1 + nested(response)).sum()
    }
    RESPONSE_OVERHEAD * count_responses(txn) + txn.item_bytes(ITEM_OVERHEAD)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kvorum_core::keyspace::{KeyValue, RangeResult, Record};

    use super::*;

    #[test]
    fn response_size_estimate_matches_encoding() {
        let record =
            Record { value: Bytes::new(), create_revision: 3, mod_revision: 7, version: 2, lease: 0 };
        let item = |size: usize| {
            let record = Record { value: vec![7; size].into(), ..record.clone() };
            KeyValue { key: Bytes::from_static(b"key"), record }
        };
        let found = RangeResult { items: vec![item(100), item(0)], count: 2, ..RangeResult::default() };
        let outcome = |responses| TxnOutcome { succeeded: true, responses, ..TxnOutcome::default() };
        let inner = outcome(vec![OpOutcome::Range { revision: 1, found }]);
        let txn = outcome(vec![
            OpOutcome::Put { revision: 1, previous: Some(item(1_000)) },
            OpOutcome::Put { revision: 1, previous: None },
            OpOutcome::Deleted { revision: 1, count: 1, previous: vec![item(10_000)] },
            OpOutcome::Txn(inner),
        ]);
        let estimated = response_bytes(&txn);
        let sent = Outcome { revision: 1, result: OutcomeResult::Txn(txn) }.encode().len();
        assert!((sent..sent + 200).contains(&(estimated + 64)), "{estimated} for {sent}");
    }
}
