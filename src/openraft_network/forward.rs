//! Messages for forwarding client requests to the leader.
//!
//! Forwarding is a single hop: the receiver executes the request if it is the leader and rejects it
//! otherwise. Writes are sent in batches, already encoded as log proposals. Management requests are rare and
//! are sent as JSON.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use kvorum_api::ErrorCode;
use kvorum_core::NodeId;
use kvorum_core::codec::{DecodeError, Encode, Reader, Writer as _, put_bytes, read_versioned};
use kvorum_core::command::{Outcome, OutcomeResult, Proposal};
use kvorum_core::error::Error;
use kvorum_core::memory_budget::{ResponseReservation, UNCOUNTED_RESPONSE_BYTES};
use serde::{Deserialize, Serialize};

use super::wire::WIRE_VERSION;
use crate::admission::stages::CommitTimes;
use crate::store::SpaceReport;
use crate::store::log::codec::{read_log_id, read_vote};
use crate::{LogId, Vote};

/// `Content-Type` of forwarded writes and read-index requests.
pub const FORWARD: &str = "application/vnd.kvorum.forward";

/// A hot-path request to the leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ForwardRequest {
    /// Propose these commands, in order.
    Write(Vec<Proposal>),
    /// Confirm leadership, and return the leader ID and the read index. The sender's vote counts towards the quorum;
    /// it sends none if it may not vote.
    ReadLogId(Option<Vote>),
    /// Return the commit index if a quorum has recently acknowledged the leader. Contacts no peer, so the
    /// result must not be used for a linearizable read. It reports the sender's free disk space.
    Committed(SpaceReport),
    /// Confirm leadership as for [`Self::ReadLogId`], and acknowledge these `LeaseRenew` commands if they need not be
    /// logged first.
    Renew(Option<Vote>, Vec<Proposal>),
    /// Confirm leadership likewise, and return the remaining TTLs of these leases.
    TimeToLive(Option<Vote>, Vec<i64>),
}

/// The result of a batch of renewals.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Renewed {
    /// The store's revision.
    pub revision: i64,
    /// Each lease's TTL in seconds, in request order; 0 if the lease does not exist, and negative if permission is
    /// denied.
    pub ttls: Vec<i64>,
}

impl Encode for Renewed {
    fn encode_to(&self, out: &mut Vec<u8>) {
        out.field(&self.revision).list(&self.ttls);
    }
}

/// Why a forwarded request failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ForwardError {
    /// Not executed: the receiver is not the leader.
    #[error("the contacted node is not the leader")]
    NotLeader {
        /// ID and peer address of the leader that the receiver knows.
        leader: Option<(NodeId, String)>,
    },
    /// Not executed: the sender is not a member of the cluster.
    #[error("the leader does not list this node as a member of the cluster")]
    NotMember,
    /// Not executed: there is no quorum, or the leader is overloaded.
    #[error("{0}")]
    Unavailable(String),
    /// Outcome unknown: the write may still commit.
    #[error("{0}")]
    Unknown(String),
}

/// A leader's statement of how far its log is committed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeaderCommit {
    /// The leader's vote.
    pub vote: Vote,
    /// A committed entry that it has appended under that vote.
    pub committed: LogId,
}

impl Encode for LeaderCommit {
    fn encode_to(&self, out: &mut Vec<u8>) {
        out.field(&self.vote).field(&self.committed);
    }
}

/// The leader's response to a [`ForwardRequest`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ForwardResponse {
    /// The outcomes of the proposals.
    Write {
        /// One result for each proposal, in order.
        results: Vec<Result<Outcome, ForwardError>>,
        /// The leader's applied index, which covers all of these proposals.
        applied_index: u64,
        /// How long the last of them took on the leader, in whole microseconds.
        times: CommitTimes,
        /// The commit of `applied_index`, unless the sender has been deposed.
        commit: Option<LeaderCommit>,
    },
    /// The leader's commit index.
    Committed(Result<u64, ForwardError>),
    /// The read index, with the ID of the leader that confirmed it.
    ReadLogId(Result<LogId, ForwardError>),
    /// The result of each command, in order; `None` for one that must be logged.
    Renewed(Result<Vec<Option<Renewed>>, ForwardError>),
    /// Each lease's remaining TTL in seconds, in order; 0 if it does not exist.
    TimeToLive(Result<Vec<i64>, ForwardError>),
}

impl ForwardRequest {
    /// Encodes the request in the binary wire format.
    pub fn encode(&self) -> Bytes {
        let mut out = vec![WIRE_VERSION];
        match self {
            Self::Write(proposals) => {
                out.reserve(8 + proposals.iter().map(|it| 4 + it.as_bytes().len()).sum::<usize>());
                out.tag(1).list(proposals)
            }
            Self::ReadLogId(vote) => out.tag(2).field(vote),
            Self::Committed(SpaceReport { applied, limit, background_limit, free, reserve }) => {
                out.tag(3).field(applied).field(limit).field(background_limit).field(free).field(reserve)
            }
            Self::Renew(vote, renewals) => out.tag(4).field(vote).list(renewals),
            Self::TimeToLive(vote, ids) => out.tag(5).field(vote).list(ids),
        };
        out.into()
    }

    /// Decodes the output of [`Self::encode`].
    pub fn decode(input: Bytes) -> Result<Self, DecodeError> {
        read_versioned(input, "forwarded request", WIRE_VERSION, |r| match r.u8("forwarded request")? {
            1 => read_proposals(r).map(Self::Write),
            2 => r.option("vote", read_vote).map(Self::ReadLogId),
            3 => Ok(Self::Committed(SpaceReport {
                applied: r.u64("applied index")?,
                limit: r.u64("space limit")?,
                background_limit: r.u64("background space limit")?,
                free: r.u64("free space")?,
                reserve: r.u64("disk reserve")?,
            })),
            4 => Ok(Self::Renew(r.option("vote", read_vote)?, read_proposals(r)?)),
            5 => Ok(Self::TimeToLive(r.option("vote", read_vote)?, r.list("leases", |r| r.i64("lease"))?)),
            tag => Err(DecodeError::UnknownTag { field: "forwarded request", tag }),
        })
    }
}

fn read_proposals(r: &mut Reader) -> Result<Vec<Proposal>, DecodeError> {
    r.list("proposal count", |r| r.bytes("proposal").map(Proposal::from_bytes))
}

fn read_ttls(r: &mut Reader) -> Result<Vec<i64>, DecodeError> {
    r.list("leases", |r| r.i64("time to live"))
}

fn read_renewed(r: &mut Reader) -> Result<Option<Renewed>, DecodeError> {
    r.option("renewal", |r| Ok(Renewed { revision: r.i64("revision")?, ttls: read_ttls(r)? }))
}

impl ForwardResponse {
    /// Encodes the response in the binary wire format.
    pub fn encode(&self) -> Bytes {
        let mut out = vec![WIRE_VERSION];
        match self {
            Self::Write { results, applied_index, times, commit } => {
                let [fsync, replication, flow_control, apply] =
                    [times.fsync, times.replication, times.flow_control, times.apply]
                        .map(|time| time.as_micros() as u64);
                out.tag(1)
                    .list(results)
                    .field(applied_index)
                    .field(&fsync)
                    .field(&replication)
                    .field(&flow_control)
                    .field(&apply)
                    .field(commit)
            }
            Self::Committed(result) => out.tag(2).field(result),
            Self::ReadLogId(result) => out.tag(3).field(result),
            Self::Renewed(result) => out.tag(4).field(result),
            Self::TimeToLive(result) => out.tag(5).field(result),
        };
        out.into()
    }

    /// Returns the memory reservations that its results hold on this node.
    pub fn reservations(&self) -> Vec<ResponseReservation> {
        let Self::Write { results, .. } = self else { return Vec::new() };
        let reservation = |result: &Result<Outcome, ForwardError>| match result {
            Ok(Outcome { result: OutcomeResult::Txn(outcome), .. }) if outcome.counted.count() > 0 => {
                Some(outcome.counted.clone())
            }
            Ok(_) | Err(_) => None,
        };
        results.iter().filter_map(reservation).collect()
    }

    /// Decodes the output of [`Self::encode`].
    pub fn decode(input: Bytes) -> Result<Self, DecodeError> {
        // Copy out of a large response, so that one retained outcome does not pin the whole buffer.
        let should_copy = input.len() > UNCOUNTED_RESPONSE_BYTES;
        let detach = |bytes: Bytes| if should_copy { Bytes::copy_from_slice(&bytes) } else { bytes };
        let outcome = |r: &mut Reader| Outcome::decode(detach(r.bytes("outcome")?));
        read_versioned(input, "forwarded response", WIRE_VERSION, |r| match r.u8("forwarded response")? {
            1 => {
                let results = r.list("result count", |r| read_result(r, outcome))?;
                let applied_index = r.u64("applied index")?;
                let mut time = |field| r.u64(field).map(Duration::from_micros);
                let times = CommitTimes {
                    fsync: time("fsync time")?,
                    replication: time("replication time")?,
                    flow_control: time("flow control time")?,
                    apply: time("apply time")?,
                };
                let commit = r.option("commit", |r| {
                    Ok(LeaderCommit { vote: read_vote(r)?, committed: read_log_id(r)? })
                })?;
                Ok(Self::Write { results, applied_index, times, commit })
            }
            2 => read_result(r, |r| r.u64("commit index")).map(Self::Committed),
            3 => read_result(r, read_log_id).map(Self::ReadLogId),
            4 => read_result(r, |r| r.list("renewals", read_renewed)).map(Self::Renewed),
            5 => read_result(r, read_ttls).map(Self::TimeToLive),
            tag => Err(DecodeError::UnknownTag { field: "forwarded response", tag }),
        })
    }
}

/// Marks the implementations of [`Encode`] for foreign types in forwarded responses. `K` is the marker of
/// the type that they contain.
#[derive(Debug)]
pub struct InResponse<K = ()>(std::marker::PhantomData<K>);

impl Encode<InResponse> for Outcome {
    /// Encodes the outcome as one byte string, so that it can be copied out of the response.
    fn encode_to(&self, out: &mut Vec<u8>) {
        put_bytes(out, &self.encode());
    }
}

impl Encode<InResponse> for (NodeId, String) {
    /// Encodes a leader's ID and address.
    fn encode_to(&self, out: &mut Vec<u8>) {
        out.field(&self.0).field(&self.1);
    }
}

impl<K, T: Encode<K>> Encode<InResponse<K>> for Vec<T> {
    fn encode_to(&self, out: &mut Vec<u8>) {
        out.list(self);
    }
}

impl<K, T: Encode<K>> Encode<InResponse<K>> for Result<T, ForwardError> {
    fn encode_to(&self, out: &mut Vec<u8>) {
        match self {
            Ok(value) => out.tag(0).field(value),
            Err(ForwardError::NotLeader { leader }) => out.tag(1).field(leader),
            Err(ForwardError::Unavailable(reason)) => out.tag(2).field(reason),
            Err(ForwardError::Unknown(reason)) => out.tag(3).field(reason),
            Err(ForwardError::NotMember) => out.tag(4),
        };
    }
}

fn read_result<T>(
    r: &mut Reader,
    read: impl FnOnce(&mut Reader) -> Result<T, DecodeError>,
) -> Result<Result<T, ForwardError>, DecodeError> {
    match r.u8("result")? {
        0 => Ok(Ok(read(r)?)),
        1 => {
            let leader = r.option("leader", |r| Ok((r.u64("leader id")?, r.string("leader address")?)))?;
            Ok(Err(ForwardError::NotLeader { leader }))
        }
        2 => Ok(Err(ForwardError::Unavailable(r.string("reason")?))),
        3 => Ok(Err(ForwardError::Unknown(r.string("reason")?))),
        4 => Ok(Err(ForwardError::NotMember)),
        tag => Err(DecodeError::UnknownTag { field: "result", tag }),
    }
}

/// A management request. It is addressed to the leader unless documented otherwise.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ManageRequest {
    /// Add a learner and wait until it has caught up.
    AddLearner {
        /// The new node.
        id: NodeId,
        /// Its peer address.
        addr: String,
        /// Promote it to voter once it has caught up.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        votes: bool,
    },
    /// Add a node that has asked to join as a learner, without waiting for it to catch up.
    #[serde(rename = "admit")]
    Join {
        /// The node.
        id: NodeId,
        /// Its peer address.
        addr: String,
        /// Whether to promote it once it has caught up.
        votes: bool,
    },
    /// Replace the set of voters.
    ChangeMembership {
        /// The new voters.
        voters: BTreeSet<NodeId>,
        /// Proceed even if no quorum of them is reachable.
        force: bool,
    },
    /// Make learners the voters, and the voters learners.
    Switchover {
        /// The new voters.
        voters: BTreeSet<NodeId>,
    },
    /// Promote a learner to voter.
    Promote {
        /// The learner.
        id: NodeId,
    },
    /// Remove a voter or learner.
    RemoveMember {
        /// The member.
        id: NodeId,
        /// A learner to promote in the same change.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        successor: Option<NodeId>,
        /// Proceed even if no quorum of the remaining voters is reachable.
        force: bool,
    },
    /// Transfer leadership.
    TransferLeader {
        /// The target; the leader chooses one if absent.
        to: Option<NodeId>,
    },
    /// Raise the feature level to the highest that all members support.
    FinalizeUpgrade,
    /// Return each member's matched index.
    Replication,
    /// Return the receiver's revision and state hash. Addressed to any node, not only the leader.
    Fingerprint {
        /// The revision to hash, if any.
        at: Option<i64>,
    },
    /// Send the receiver's state to a member whose state is corrupt. Addressed to any node, not only the
    /// leader.
    SendState {
        /// The member.
        to: NodeId,
        /// The member's last purged log index, which the state must include.
        past: u64,
    },
    /// Bootstrap a new cluster, as an operator has asked the sender to. Addressed to the node with the lowest
    /// ID.
    Init {
        /// The initial voters; if empty, the nodes of the receiver's join list.
        members: Vec<(NodeId, String)>,
    },
}

/// Summary of a member's data, used to compare replicas.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fingerprint {
    /// The revision of the data.
    pub revision: i64,
    /// The state hash at the requested revision; absent if that revision is not readable.
    pub hash: Option<u64>,
    /// Whether the node knows of no corruption and has lost nothing that it acknowledged.
    pub is_healthy: bool,
    /// Whether the state was copied from another member and has not been verified yet.
    pub is_unverified: bool,
    /// Index of its last log entry.
    pub log_end: u64,
    /// The release that the node runs.
    pub release: String,
}

/// The response to a [`ManageRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ManageResponse {
    /// The request was executed.
    Done,
    /// Leadership was transferred to this node.
    Leader(NodeId),
    /// The cluster's feature level.
    FeatureLevel(u8),
    /// Replication progress of the members.
    Replication {
        /// The leader's last log index.
        last_log_index: Option<u64>,
        /// Matched index by member; absent for members that have never responded.
        matched: Vec<(NodeId, Option<u64>)>,
    },
    /// Summary of the responding node's data.
    Fingerprint(Fingerprint),
    /// The request failed or timed out.
    Failed(ManageError),
}

/// Wire form of an [`Error`] from a management request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ManageError {
    /// See [`Error::Invalid`].
    Invalid(String),
    /// See [`Error::NotFound`].
    NotFound(String),
    /// See [`Error::Conflict`].
    Conflict {
        /// The stable error code.
        code: ErrorCode,
        /// The error message.
        message: String,
    },
    /// See [`Error::NotLeader`].
    NotLeader {
        /// The responding node.
        node: NodeId,
        /// The leader that it knows.
        leader: Option<(NodeId, String)>,
    },
    /// See [`Error::Unavailable`].
    Unavailable(String),
    /// See [`Error::StillRunning`].
    StillRunning(String),
    /// See [`Error::CatchUp`].
    CatchUp {
        /// The error message.
        message: String,
        /// The learner's matched index.
        matched_index: Option<u64>,
        /// The leader's last log index.
        last_log_index: Option<u64>,
    },
    /// See [`Error::Unknown`].
    Unknown(String),
    /// Any other error, with the node where it occurred.
    Internal {
        /// The node.
        node: NodeId,
        /// The error message.
        reason: String,
    },
}

impl ManageError {
    /// Converts an `error` that occurred on `node` to its wire form.
    pub fn from_error(node: NodeId, error: Error) -> Self {
        match error {
            Error::Invalid(message) => Self::Invalid(message),
            Error::NotFound(message) => Self::NotFound(message),
            Error::Conflict { code, message } => Self::Conflict { code, message },
            Error::NotLeader { node, leader } => Self::NotLeader { node, leader },
            Error::Unavailable { reason, .. } => Self::Unavailable(reason),
            Error::StillRunning(message) => Self::StillRunning(message),
            Error::CatchUp { message, matched_index, last_log_index } => {
                Self::CatchUp { message, matched_index, last_log_index }
            }
            Error::Unknown { reason } => Self::Unknown(reason),
            other @ (Error::TooLarge { .. }
            | Error::Unauthorized(_)
            | Error::RemoteAccessDenied(_)
            | Error::ReadOnly { .. }
            | Error::Auth(_)
            | Error::PermissionDenied(_)
            | Error::ConditionFailed { .. }
            | Error::IdempotencyMismatch
            | Error::StaleStamp
            | Error::LeaseNotFound { .. }
            | Error::LeaseExists { .. }
            | Error::LeaseTtlTooLarge { .. }
            | Error::KeyNotFound
            | Error::DuplicateKey
            | Error::TooManyOperations { .. }
            | Error::DeletionTooLarge { .. }
            | Error::ScanTooLarge { .. }
            | Error::RewriteTooLarge { .. }
            | Error::ResponseTooLarge { .. }
            | Error::ResponseUnavailable { .. }
            | Error::NoSpace { .. }
            | Error::InsufficientSpace { .. }
            | Error::QuotaExceeded { .. }
            | Error::CorruptAlarm { .. }
            | Error::Compacted { .. }
            | Error::FutureRevision { .. }
            | Error::Overloaded { .. }
            | Error::ReadTimeout(_)
            | Error::StorageCorrupt { .. }
            | Error::Internal { .. }) => Self::Internal { node, reason: other.to_string() },
        }
    }

    /// Converts the wire form back to an [`Error`].
    pub fn into_error(self) -> Error {
        match self {
            Self::Invalid(message) => Error::Invalid(message),
            Self::NotFound(message) => Error::NotFound(message),
            // This node's logs and metrics name only the codes that it knows.
            Self::Conflict { code: ErrorCode::Other(_), message } => {
                Error::Conflict { code: ErrorCode::Conflict, message }
            }
            Self::Conflict { code, message } => Error::Conflict { code, message },
            Self::NotLeader { node, leader } => Error::NotLeader { node, leader },
            Self::Unavailable(reason) => Error::unavailable(reason),
            Self::StillRunning(message) => Error::StillRunning(message),
            Self::CatchUp { message, matched_index, last_log_index } => {
                Error::CatchUp { message, matched_index, last_log_index }
            }
            Self::Unknown(reason) => Error::Unknown { reason },
            Self::Internal { node, reason } => Error::Internal { node, reason },
        }
    }
}

#[cfg(test)]
mod tests {
    use kvorum_core::command::Command;

    use super::*;
    use kvorum_test_support::check_decoder;
    use proptest::prelude::*;
    use proptest::result::maybe_err;

    fn errors() -> impl Strategy<Value = ForwardError> {
        prop_oneof![
            proptest::option::of((any::<u64>(), ".{0,20}"))
                .prop_map(|leader| ForwardError::NotLeader { leader }),
            ".{0,20}".prop_map(ForwardError::Unavailable),
            ".{0,20}".prop_map(ForwardError::Unknown),
            Just(ForwardError::NotMember),
        ]
    }

    fn requests() -> impl Strategy<Value = ForwardRequest> {
        let proposals =
            || proptest::collection::vec("[a-z]{1,9}".prop_map(|key| Command::delete(key).encode()), 0..9);
        let votes = || proptest::option::of(Just(Vote::new_committed(7, 2)));
        prop_oneof![
            4 => proposals().prop_map(ForwardRequest::Write),
            1 => Just(ForwardRequest::Committed(SpaceReport::UNLIMITED)),
            1 => votes().prop_map(ForwardRequest::ReadLogId),
            1 => (votes(), proposals()).prop_map(|(vote, renewals)| ForwardRequest::Renew(vote, renewals)),
            1 => (votes(), any::<Vec<i64>>()).prop_map(|(vote, ids)| ForwardRequest::TimeToLive(vote, ids)),
        ]
    }

    fn responses() -> impl Strategy<Value = ForwardResponse> {
        let vote = Vote::new_committed(7, 2);
        let log_ids = || any::<u64>().prop_map(move |index| LogId::new(vote.leader_id, index));
        let outcomes = any::<i64>().prop_map(|revision| Outcome { revision, result: OutcomeResult::Nothing });
        let results = proptest::collection::vec(maybe_err(outcomes, errors()), 0..9);
        let commits =
            proptest::option::of(log_ids().prop_map(move |committed| LeaderCommit { vote, committed }));
        let writes = (results, any::<u64>(), commits).prop_map(|(results, applied_index, commit)| {
            let [fsync, replication, flow_control, apply] =
                [1, 2, 3, applied_index].map(Duration::from_micros);
            let times = CommitTimes { fsync, replication, flow_control, apply };
            ForwardResponse::Write { results, applied_index, times, commit }
        });
        let renewed = any::<(i64, Vec<i64>)>().prop_map(|(revision, ttls)| Renewed { revision, ttls });
        let renewals = proptest::collection::vec(proptest::option::of(renewed), 0..4);
        prop_oneof![
            4 => writes,
            1 => maybe_err(renewals, errors()).prop_map(ForwardResponse::Renewed),
            1 => maybe_err(any::<Vec<i64>>(), errors()).prop_map(ForwardResponse::TimeToLive),
            1 => maybe_err(log_ids(), errors()).prop_map(ForwardResponse::ReadLogId),
            1 => maybe_err(any::<u64>(), errors()).prop_map(ForwardResponse::Committed),
        ]
    }

    proptest! {
        #[test]
        fn requests_round_trip(request in requests()) {
            prop_assert_eq!(ForwardRequest::decode(request.encode()), Ok(request));
        }

        #[test]
        fn responses_round_trip(response in responses()) {
            prop_assert_eq!(ForwardResponse::decode(response.encode()), Ok(response));
        }
    }

    #[test]
    fn decode_never_panics() {
        let requests = requests().prop_map(|request| request.encode());
        check_decoder(requests, |input| ForwardRequest::decode(input.into()).is_ok());
        let responses = responses().prop_map(|response| response.encode());
        check_decoder(responses, |input| ForwardResponse::decode(input.into()).is_ok());
    }
}
