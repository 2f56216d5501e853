//! Validates Raft messages, rejecting those that no correct peer sends.
//!
//! Openraft trusts its peers and asserts the protocol's invariants, so a message that violates one would
//! crash the node. Any client that can reach a node can send such a message, so the invariants are checked
//! here first. This does not make forged messages harmless; only the cluster secret does.

use openraft::raft::{AppendEntriesRequest, TransferLeaderRequest, VoteRequest, VoteResponse};

use super::wire::{AppendRejection, StreamResponse};
use crate::{LogId, SnapshotMeta, TypeConfig, Vote};

/// The highest accepted term. Terms increase by one, so no cluster gets near it; accepting `u64::MAX` would
/// leave no term for the next election.
const MAX_TERM: u64 = u64::MAX - (1 << 32);
/// The highest accepted log index. A million entries a second would take 146,000 years to reach it.
const MAX_INDEX: u64 = 1 << 62;

/// The invariant that a message violates.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvalidMessage {
    /// The term is too high to result from elections.
    #[error("the sender's term is implausibly high")]
    TermTooHigh,
    /// A log index is too high to result from appends.
    #[error("a log index is implausibly high")]
    IndexTooHigh,
    /// A response is about another entry than its append.
    #[error("the follower's response names an entry that the append did not")]
    NotSent,
    /// Only an elected leader may append or send a snapshot.
    #[error("the sender is not an elected leader")]
    NotLeader,
    /// A log id's leader is newer than the sender itself.
    #[error("a log id is newer than the sender's vote")]
    NewerThanVote,
    /// The entries do not form a contiguous part of a log.
    #[error("the entries are not consecutive or do not follow the previous log id")]
    NotConsecutive,
    /// A snapshot must cover at least one entry.
    #[error("the snapshot covers no log entries")]
    EmptySnapshot,
    /// The snapshot conflicts with entries that this node has committed.
    #[error("the snapshot conflicts with this node's committed log")]
    ContradictsCommitted,
}

fn check_not_newer(vote: &Vote, log_id: Option<&LogId>) -> Result<(), InvalidMessage> {
    match log_id {
        Some(log_id) if log_id.committed_leader_id() > vote.leader_id() => Err(InvalidMessage::NewerThanVote),
        Some(_) | None => check_index(log_id),
    }
}

fn check_index(log_id: Option<&LogId>) -> Result<(), InvalidMessage> {
    if log_id.is_none_or(|it| it.index <= MAX_INDEX) { Ok(()) } else { Err(InvalidMessage::IndexTooHigh) }
}

pub(super) fn check_term(vote: &Vote) -> Result<(), InvalidMessage> {
    if vote.leader_id().term <= MAX_TERM { Ok(()) } else { Err(InvalidMessage::TermTooHigh) }
}

fn check_from_leader(vote: &Vote) -> Result<(), InvalidMessage> {
    check_term(vote)?;
    if vote.is_committed() { Ok(()) } else { Err(InvalidMessage::NotLeader) }
}

/// Checks that an append comes from a leader, is contiguous, and has no log id newer than the leader's vote.
pub(super) fn check_append(request: &AppendEntriesRequest<TypeConfig>) -> Result<(), InvalidMessage> {
    check_from_leader(&request.vote)?;
    check_not_newer(&request.vote, request.prev_log_id.as_ref())?;
    check_not_newer(&request.vote, request.leader_commit.as_ref())?;
    let mut previous = request.prev_log_id;
    for entry in &request.entries {
        check_not_newer(&request.vote, Some(&entry.log_id))?;
        let expected = previous.map_or(Some(0), |previous| previous.index.checked_add(1));
        if expected != Some(entry.log_id.index) || previous > Some(entry.log_id) {
            return Err(InvalidMessage::NotConsecutive);
        }
        previous = Some(entry.log_id);
    }
    Ok(())
}

/// Limits a commit index from an earlier term to the end of the append, as in Figure 2 of the Raft paper. The leader
/// only repeats what it was told, and Openraft requires the entry to be in its log.
pub(super) fn limit_commit(
    mut request: AppendEntriesRequest<TypeConfig>,
) -> AppendEntriesRequest<TypeConfig> {
    let last = request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id);
    if let Some(commit) = request.leader_commit
        && commit.leader_id != request.vote.leader_id
        && last.is_none_or(|last| last.index <= commit.index)
    {
        request.leader_commit = last.filter(|last| *last <= commit);
    }
    request
}

/// Checks the response to an append that follows `prev` and ends at `last`.
pub(super) fn check_append_response(
    response: &StreamResponse,
    (prev, last): (Option<LogId>, Option<LogId>),
) -> Result<(), InvalidMessage> {
    match response {
        Ok(matched) if *matched == last => Ok(()),
        Err(AppendRejection::Conflict { log_id, .. }) if Some(*log_id) == prev => Ok(()),
        Err(AppendRejection::HigherVote(vote)) => check_term(vote),
        Ok(_) | Err(AppendRejection::Conflict { .. }) => Err(InvalidMessage::NotSent),
    }
}

/// Checks the bounds of a voter's response.
pub(super) fn check_vote_response(response: &VoteResponse<TypeConfig>) -> Result<(), InvalidMessage> {
    check_term(&response.vote)?;
    check_index(response.last_log_id.as_ref())
}

/// Checks that a candidate's log is not newer than its vote.
pub(super) fn check_vote(request: &VoteRequest<TypeConfig>) -> Result<(), InvalidMessage> {
    check_term(&request.vote)?;
    check_not_newer(&request.vote, request.last_log_id.as_ref())
}

/// Checks that a leadership transfer request comes from a leader.
pub(super) fn check_transfer(request: &TransferLeaderRequest<TypeConfig>) -> Result<(), InvalidMessage> {
    check_from_leader(request.from_leader())?;
    check_not_newer(request.from_leader(), request.last_log_id())
}

/// Checks a snapshot's metadata against the sender's vote and this node's committed log.
pub(super) fn check_snapshot(
    vote: &Vote,
    meta: &SnapshotMeta,
    committed: Option<LogId>,
) -> Result<(), InvalidMessage> {
    check_from_leader(vote)?;
    let Some(covered) = meta.last_log_id else { return Err(InvalidMessage::EmptySnapshot) };
    check_not_newer(vote, Some(&covered))?;
    check_index(meta.last_membership.log_id().as_ref())?;
    match committed {
        Some(committed) if covered > committed && covered.index <= committed.index => {
            Err(InvalidMessage::ContradictsCommitted)
        }
        Some(_) | None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Entry;
    use openraft::EntryPayload;
    use openraft::impls::leader_id_adv::LeaderId;

    fn log_id(term: u64, index: u64) -> LogId {
        LogId::new(LeaderId { term, node_id: 1 }, index)
    }

    fn append(prev: Option<LogId>, ids: &[LogId]) -> AppendEntriesRequest<TypeConfig> {
        let entries = ids.iter().map(|id| Entry { log_id: *id, payload: EntryPayload::Blank }).collect();
        AppendEntriesRequest {
            vote: Vote::new_committed(3, 1),
            prev_log_id: prev,
            entries,
            leader_commit: prev,
        }
    }

    #[test]
    fn valid_appends_are_accepted() {
        assert_eq!(check_append(&append(None, &[])), Ok(()));
        assert_eq!(check_append(&append(None, &[log_id(1, 0), log_id(3, 1)])), Ok(()));
        assert_eq!(check_append(&append(Some(log_id(2, 7)), &[log_id(3, 8)])), Ok(()));
    }

    #[test]
    fn invalid_appends_are_rejected() {
        let mut candidate = append(None, &[]);
        candidate.vote = Vote::new(3, 1);
        assert_eq!(check_append(&candidate), Err(InvalidMessage::NotLeader));
        for (prev, ids) in [
            (None, vec![log_id(1, 5)]),
            (Some(log_id(1, 5)), vec![log_id(1, 7)]),
            (Some(log_id(1, 5)), vec![log_id(1, 6), log_id(1, 6)]),
            (Some(log_id(2, 5)), vec![log_id(1, 6)]),
            (Some(log_id(1, MAX_INDEX)), vec![log_id(1, 0)]),
        ] {
            assert_eq!(check_append(&append(prev, &ids)), Err(InvalidMessage::NotConsecutive), "{ids:?}");
        }
        assert_eq!(check_append(&append(None, &[log_id(4, 0)])), Err(InvalidMessage::NewerThanVote));
    }

    #[test]
    fn snapshot_must_match_vote_and_committed_log() {
        let vote = Vote::new_committed(3, 1);
        let meta = |last_log_id| SnapshotMeta { last_log_id, ..SnapshotMeta::default() };
        assert_eq!(check_snapshot(&vote, &meta(Some(log_id(3, 9))), Some(log_id(2, 4))), Ok(()));
        assert_eq!(check_snapshot(&vote, &meta(None), None), Err(InvalidMessage::EmptySnapshot));
        assert_eq!(
            check_snapshot(&vote, &meta(Some(log_id(4, 9))), None),
            Err(InvalidMessage::NewerThanVote)
        );
        assert_eq!(
            check_snapshot(&vote, &meta(Some(log_id(3, 4))), Some(log_id(2, 4))),
            Err(InvalidMessage::ContradictsCommitted)
        );
    }

    #[test]
    fn candidate_log_must_not_be_newer_than_vote() {
        assert_eq!(check_vote(&VoteRequest::new(Vote::new(3, 2), Some(log_id(2, 9)))), Ok(()));
        assert_eq!(
            check_vote(&VoteRequest::new(Vote::new(3, 2), Some(log_id(9, 9)))),
            Err(InvalidMessage::NewerThanVote)
        );
    }

    #[test]
    fn index_above_the_bound_is_rejected() {
        let (vote, high) = (Vote::new_committed(3, 1), Some(log_id(3, MAX_INDEX + 1)));
        for checked in [
            check_append(&append(high, &[])),
            check_vote(&VoteRequest::new(vote, high)),
            check_vote_response(&VoteResponse::new(vote, high, false)),
            check_transfer(&TransferLeaderRequest::new(vote, 2, high)),
            check_snapshot(&vote, &SnapshotMeta { last_log_id: high, ..SnapshotMeta::default() }, None),
        ] {
            assert_eq!(checked, Err(InvalidMessage::IndexTooHigh));
        }
    }

    #[test]
    fn only_a_commit_index_of_the_current_term_may_exceed_the_append() {
        for (commit, limited) in
            [(log_id(2, 4), log_id(2, 4)), (log_id(2, 9), log_id(2, 5)), (log_id(3, 9), log_id(3, 9))]
        {
            let request =
                AppendEntriesRequest { leader_commit: Some(commit), ..append(Some(log_id(2, 5)), &[]) };
            assert_eq!(limit_commit(request).leader_commit, Some(limited));
        }
    }

    #[test]
    fn append_response_must_name_what_was_sent() {
        let check =
            |response| check_append_response(&response, (Some(log_id(3, 5)), Some(log_id(3, 7)))).is_ok();
        let conflict = |index| Err(AppendRejection::Conflict { log_id: log_id(3, index), hint: None });
        assert_eq!([6, 7].map(|index| check(Ok(Some(log_id(3, index))))), [false, true]);
        assert_eq!([5, 6].map(conflict).map(check), [true, false]);
    }

    #[test]
    fn maximum_term_is_rejected() {
        assert_eq!(
            check_vote(&VoteRequest::new(Vote::new(u64::MAX, 2), None)),
            Err(InvalidMessage::TermTooHigh)
        );
        let transfer = TransferLeaderRequest::new(Vote::new_committed(u64::MAX, 2), 1, None);
        assert_eq!(check_transfer(&transfer), Err(InvalidMessage::TermTooHigh));
    }
}
