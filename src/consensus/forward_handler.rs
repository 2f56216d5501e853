//! The leader's end of forwarding: writes and questions that other nodes bring to this one.
//!
//! A node that is no member is refused, for it would never apply what is done for it.

use std::sync::atomic::Ordering;

use openraft::ServerState;

use super::{Consensus, unanswered};
use crate::LogId;
use crate::command::{OpOutcome, Outcome, OutcomeResult, Proposal, Rejection, TxnOutcome};
use crate::openraft_network::forward::{ForwardError, ForwardRequest, ForwardResponse};
use crate::openraft_network::inbound::Sender;

/// Most bytes of answers to transactions that go back to another node in one
/// message; the rest of what it may hold is for all other outcomes.
const MAX_FORWARDED_ANSWERS: usize = 56 << 20;

impl Consensus {
    /// Carries out what a peer forwarded. Never forwards again.
    pub async fn handle_forwarded(&self, sender: Sender, request: ForwardRequest) -> ForwardResponse {
        match request {
            ForwardRequest::Write(proposals) => {
                let results = if let Some(reason) = self.node.soundness.trouble() {
                    // The outcomes would come from its own data.
                    vec![Err(ForwardError::Unavailable(reason)); proposals.len()]
                } else if self.is_stranger(sender) {
                    vec![Err(ForwardError::NotMember); proposals.len()]
                } else {
                    self.propose_forwarded(proposals).await
                };
                // Read when all of them have their outcome, which they get once applied.
                let applied_index = self.node.store.applied_index().load(Ordering::Acquire);
                ForwardResponse::Write { results, applied_index }
            }
            ForwardRequest::ReadLogId => ForwardResponse::ReadLogId(self.confirm_for(sender).await),
            ForwardRequest::Committed => {
                let committed = self.read_index.committed_lately();
                let is_stranger = committed.is_ok() && self.is_stranger(sender);
                ForwardResponse::Committed(if is_stranger { Err(ForwardError::NotMember) } else { committed })
            }
        }
    }

    /// Confirms a read index for a peer.
    async fn confirm_for(&self, sender: Sender) -> Result<LogId, ForwardError> {
        let confirmed = self.read_index.get_for_peer().await?;
        // Only a leader that was confirmed knows who is a member.
        if self.is_stranger(sender) { Err(ForwardError::NotMember) } else { Ok(confirmed) }
    }

    /// True if a node that calls this one, the leader, is no member. It is sent nothing, and would
    /// wait in vain until it has applied what is done for it.
    fn is_stranger(&self, sender: Sender) -> bool {
        let view = self.view.borrow();
        view.state == ServerState::Leader
            && sender.node.is_some_and(|node| view.membership.get_node(&node).is_none())
    }

    async fn propose_forwarded(&self, proposals: Vec<Proposal>) -> Vec<Result<Outcome, ForwardError>> {
        let count = proposals.len();
        // A newer node may forward what this one could not apply.
        if let Some(error) = proposals.iter().find_map(|proposal| proposal.decode().err()) {
            let reason = format!("node {} can't propose it: {error}", self.node.id());
            return vec![Err(ForwardError::Unavailable(reason)); count];
        }
        let _permit = match self.backlog.add_forwarded(count) {
            Ok(permit) => permit,
            Err(refusal) => return vec![Err(ForwardError::Unavailable(refusal.to_string())); count],
        };
        let deadline = self.node.deadline();
        let mut pending = Vec::with_capacity(count);
        for proposal in proposals {
            pending.push(self.proposer.put(proposal));
        }
        let mut results = Vec::with_capacity(count);
        let mut room = MAX_FORWARDED_ANSWERS;
        for pending in pending {
            let answer = match pending {
                Ok(pending) => tokio::time::timeout_at(deadline.at, pending.answer())
                    .await
                    .unwrap_or_else(|_| Err(unanswered(deadline))),
                Err(stopping) => Err(stopping),
            };
            results.push(answer.map(|outcome| fit_in(outcome, &mut room)));
        }
        self.backlog.count_answered(results.iter().filter(|result| result.is_ok()).count());
        results
    }
}

/// The outcome, or that it is too large for what is left of one message.
fn fit_in(outcome: Outcome, room: &mut usize) -> Outcome {
    let OutcomeResult::Txn(done) = &outcome.result else { return outcome };
    let size = answer_bytes(done);
    if let Some(left) = room.checked_sub(size) {
        *room = left;
        return outcome;
    }
    let revision = outcome.revision;
    Outcome { revision, result: OutcomeResult::Rejected(Rejection::ResponseUnavailable { revision }) }
}

/// Bytes of an operation's answer in a message, and of a key's record, besides
/// keys and values.
const PER_ANSWER: usize = 32;
const PER_ITEM: usize = 40;

/// About how many bytes a message takes that carries the answer.
fn answer_bytes(done: &TxnOutcome) -> usize {
    fn answers(done: &TxnOutcome) -> usize {
        let nested = |response: &OpOutcome| match response {
            OpOutcome::Txn(nested) => answers(nested),
            OpOutcome::Put { .. } | OpOutcome::Deleted { .. } | OpOutcome::Range { .. } => 0,
        };
        done.responses.iter().map(|response| 1 + nested(response)).sum()
    }
    PER_ANSWER * answers(done) + done.item_bytes(PER_ITEM)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::keyspace::{KeyValue, RangeResult, Record};

    #[test]
    fn an_answer_is_weighed_as_it_is_sent() {
        let record =
            Record { value: Bytes::new(), create_revision: 3, mod_revision: 7, version: 2, lease: 0 };
        let item = |size: usize| {
            let record = Record { value: vec![7; size].into(), ..record.clone() };
            KeyValue { key: Bytes::from_static(b"key"), record }
        };
        let found = RangeResult { items: vec![item(100), item(0)], count: 2, ..RangeResult::default() };
        let outcome = |responses| TxnOutcome { succeeded: true, responses, ..TxnOutcome::default() };
        let inner = outcome(vec![OpOutcome::Range { revision: 1, found }]);
        let done = outcome(vec![
            OpOutcome::Put { revision: 1, previous: Some(item(1_000)) },
            OpOutcome::Put { revision: 1, previous: None },
            OpOutcome::Deleted { revision: 1, count: 1, previous: vec![item(10_000)] },
            OpOutcome::Txn(inner),
        ]);
        let weighed = answer_bytes(&done);
        let sent = Outcome { revision: 1, result: OutcomeResult::Txn(done) }.encode().len();
        assert!((sent..sent + 200).contains(&(weighed + 64)), "{weighed} for {sent}");
    }
}
