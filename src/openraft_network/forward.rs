//! Client calls that one node carries to the leader for another.
//!
//! One hop: the receiver carries the call out if it leads and says so if it does
//! not; it never forwards again. Writes travel as the proposals that go into the
//! log, many in one request. Management calls are rare and travel as JSON.

use std::collections::BTreeSet;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::wire::WIRE_VERSION;
use crate::codec::{DecodeError, Encode, Reader, Writer as _, put_bytes, read_versioned};
use crate::command::{Outcome, OutcomeResult, Proposal};
use crate::error::Error;
use crate::memory_budget::{AnswerBytes, UNCOUNTED_ANSWER_BYTES};
use crate::store::log::codec::read_log_id;
use crate::{LogId, NodeId};

/// `Content-Type` of forwarded writes and read-index requests.
pub const FORWARD: &str = "application/vnd.kvorum.forward";

/// A question to the leader on the hot path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ForwardRequest {
    /// Propose these, in this order.
    Write(Vec<Proposal>),
    /// Confirm that you lead, and tell your leader id and the index that a read must wait for.
    ReadLogId,
    /// Tell what is committed, if a majority has followed you lately. Asks nobody, and is no
    /// ground for a read.
    Committed,
}

/// Why the leader did not carry a forwarded call out.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ForwardError {
    /// Certainly not carried out: the receiver does not lead.
    #[error("the node that was asked does not lead")]
    NotLeader {
        /// The node that it knows as leader, with the peer address.
        leader: Option<(NodeId, String)>,
    },
    /// Certainly not carried out: the sender is no member of the cluster.
    #[error("the leader does not count this node among the members of the cluster")]
    NotMember,
    /// Certainly not carried out: no majority, or too busy.
    #[error("{0}")]
    Unavailable(String),
    /// It may still be carried out.
    #[error("{0}")]
    Unknown(String),
}

/// The leader's answer to a [`ForwardRequest`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ForwardResponse {
    /// The fate of the proposals.
    Write {
        /// One result for each proposal, in order.
        results: Vec<Result<Outcome, ForwardError>>,
        /// The log index up to which the leader has applied, all these included.
        applied_index: u64,
    },
    /// The leader's commit index.
    Committed(Result<u64, ForwardError>),
    /// The log index that a linearizable read must have applied, with the id of the leader that confirmed it.
    ReadLogId(Result<LogId, ForwardError>),
}

impl ForwardRequest {
    /// The binary form.
    pub fn encode(&self) -> Bytes {
        let mut out = vec![WIRE_VERSION];
        match self {
            Self::Write(proposals) => {
                out.reserve(8 + proposals.iter().map(|it| 4 + it.as_bytes().len()).sum::<usize>());
                out.tag(1).list(proposals)
            }
            Self::ReadLogId => out.tag(2),
            Self::Committed => out.tag(3),
        };
        out.into()
    }

    /// Reads what [`Self::encode`] wrote.
    pub fn decode(input: Bytes) -> Result<Self, DecodeError> {
        read_versioned(input, "forwarded request", WIRE_VERSION, |r| match r.u8("forwarded request")? {
            1 => r.list("proposal count", |r| r.bytes("proposal").map(Proposal::from_bytes)).map(Self::Write),
            2 => Ok(Self::ReadLogId),
            3 => Ok(Self::Committed),
            tag => Err(DecodeError::UnknownTag { field: "forwarded request", tag }),
        })
    }
}

impl ForwardResponse {
    /// The binary form.
    pub fn encode(&self) -> Bytes {
        let mut out = vec![WIRE_VERSION];
        match self {
            Self::Write { results, applied_index } => out.tag(1).list(results).field(applied_index),
            Self::Committed(result) => out.tag(2).field(result),
            Self::ReadLogId(result) => out.tag(3).field(result),
        };
        out.into()
    }

    /// The bytes that the answers in it count on this node.
    pub fn counted(&self) -> Vec<AnswerBytes> {
        let Self::Write { results, .. } = self else { return Vec::new() };
        let of_result = |result: &Result<Outcome, ForwardError>| match result {
            Ok(Outcome { result: OutcomeResult::Txn(done), .. }) if done.counted.count() > 0 => {
                Some(done.counted.clone())
            }
            Ok(_) | Err(_) => None,
        };
        results.iter().filter_map(of_result).collect()
    }

    /// Reads what [`Self::encode`] wrote.
    pub fn decode(input: Bytes) -> Result<Self, DecodeError> {
        // A part that is kept must not keep all of a large answer.
        let apart = input.len() > UNCOUNTED_ANSWER_BYTES;
        let own = |bytes: Bytes| if apart { Bytes::copy_from_slice(&bytes) } else { bytes };
        let outcome = |r: &mut Reader| Outcome::decode(own(r.bytes("outcome")?));
        read_versioned(input, "forwarded answer", WIRE_VERSION, |r| match r.u8("forwarded answer")? {
            1 => {
                let results = r.list("result count", |r| read_result(r, outcome))?;
                Ok(Self::Write { results, applied_index: r.u64("applied index")? })
            }
            2 => read_result(r, |r| r.u64("commit index")).map(Self::Committed),
            3 => read_result(r, read_log_id).map(Self::ReadLogId),
            tag => Err(DecodeError::UnknownTag { field: "forwarded answer", tag }),
        })
    }
}

/// Marks the implementations of [`Encode`] for foreign types in forwarded responses. `K` is the marker of
/// the type that they contain.
#[derive(Debug)]
pub struct InResponse<K = ()>(std::marker::PhantomData<K>);

impl Encode<InResponse> for Outcome {
    /// As one byte string, so that it can be kept apart from the rest of an answer.
    fn encode_to(&self, out: &mut Vec<u8>) {
        put_bytes(out, &self.encode());
    }
}

impl Encode<InResponse> for (NodeId, String) {
    /// A leader and its address.
    fn encode_to(&self, out: &mut Vec<u8>) {
        out.field(&self.0).field(&self.1);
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

/// A management call, for the leader unless it says otherwise.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ManageRequest {
    /// Add a learner and wait until it has caught up.
    AddLearner {
        /// The new node.
        id: NodeId,
        /// Its peer address.
        addr: String,
        /// Set to make it a voter then.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        votes: bool,
    },
    /// Add a node as a learner that has asked for it, and do not wait.
    Admit {
        /// The node.
        id: NodeId,
        /// Its peer address.
        addr: String,
        /// Whether it is to become a voter once it has caught up.
        votes: bool,
    },
    /// Make exactly these the voters.
    ChangeMembership {
        /// The new voters.
        voters: BTreeSet<NodeId>,
        /// Set to go on without a reachable majority of them.
        force: bool,
    },
    /// Make a learner a voter.
    Promote {
        /// The learner.
        id: NodeId,
    },
    /// Remove a voter or learner.
    RemoveMember {
        /// The member.
        id: NodeId,
        /// A learner that gets its vote in the same change.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        successor: Option<NodeId>,
        /// Set to go on without a reachable majority of the rest.
        force: bool,
    },
    /// Hand leadership over.
    TransferLeader {
        /// To whom; the most up-to-date voter when absent.
        to: Option<NodeId>,
    },
    /// Tell how far each member's log matches.
    Replication,
    /// Ask for a vote once you have everything, or ask for none. It is for the node that is called,
    /// whichever leads.
    SetWantsPromotion {
        /// Whether it is to.
        wanted: bool,
    },
    /// Tell how far your data is, and what it is there. It is for the node that is called, whichever
    /// leads.
    Fingerprint {
        /// The revision whose hash is asked for, if any is.
        at: Option<i64>,
    },
    /// Send your state to a member whose own is damaged. It is for the node that is called, whichever leads.
    SendState {
        /// The member.
        to: NodeId,
        /// Index of the last entry that its log has purged, and that the state must have.
        past: u64,
    },
    /// Form a new cluster, as a person has told the node that calls. It is for the one with the lowest id.
    Init {
        /// The first voters; those of its list if there are none.
        members: Vec<(NodeId, String)>,
    },
}

/// A member's account of its data, by which copies are compared.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fingerprint {
    /// The revision of the data.
    pub revision: i64,
    /// The state hash at the revision that was asked for; absent if it can't be read there.
    pub hash: Option<u64>,
    /// True if the node knows of no damage, and lacks nothing of what it once confirmed.
    pub is_healthy: bool,
    /// True if the data came from another member, and nobody has confirmed it yet.
    pub is_unverified: bool,
    /// Index of the last entry of its log.
    pub log_end: u64,
    /// The release that the node runs.
    pub release: String,
}

/// The leader's answer to a [`ManageRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ManageResponse {
    /// Carried out.
    Done,
    /// Leadership was handed over to this node.
    Leader(NodeId),
    /// How far the members' logs match the leader's.
    Replication {
        /// The leader's last log index.
        last_log_index: Option<u64>,
        /// Matching index by member; absent for those that never answered.
        matched: Vec<(NodeId, Option<u64>)>,
    },
    /// The data of the node that answers.
    Fingerprint(Fingerprint),
    /// Not carried out, or not in time.
    Failed(ManageError),
}

/// An [`Error`] of a management call, as it travels.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ManageError {
    /// See [`Error::Invalid`].
    Invalid(String),
    /// See [`Error::NotFound`].
    NotFound(String),
    /// See [`Error::Conflict`].
    Conflict {
        /// The stable code.
        code: String,
        /// The advice to the caller.
        message: String,
    },
    /// See [`Error::NotLeader`].
    NotLeader {
        /// The node that answers.
        node: NodeId,
        /// The node that it knows as leader.
        leader: Option<(NodeId, String)>,
    },
    /// See [`Error::Unavailable`].
    Unavailable(String),
    /// See [`Error::StillRunning`].
    StillRunning(String),
    /// See [`Error::CatchUp`].
    CatchUp {
        /// The advice to the caller.
        message: String,
        /// The learner's matching log index.
        matched_index: Option<u64>,
        /// The leader's last log index.
        last_log_index: Option<u64>,
    },
    /// See [`Error::Unknown`].
    Unknown(String),
    /// Anything else, with the node that met it.
    Internal {
        /// The node.
        node: NodeId,
        /// The failure.
        reason: String,
    },
}

/// The codes that an [`Error::Conflict`] may carry, so that one that travelled
/// keeps its place in the documented list.
const CONFLICT_CODES: [&str; 8] = [
    "already_initialized",
    "membership_change_in_progress",
    "no_quorum",
    "unreachable_successor",
    "node_id_in_use",
    "wrong_node",
    "wrong_port",
    "not_a_voter",
];

impl ManageError {
    /// The travelling form of `error`, met at `node`.
    pub fn from_error(node: NodeId, error: Error) -> Self {
        match error {
            Error::Invalid(message) => Self::Invalid(message),
            Error::NotFound(message) => Self::NotFound(message),
            Error::Conflict { code, message } => Self::Conflict { code: code.to_owned(), message },
            Error::NotLeader { node, leader } => Self::NotLeader { node, leader },
            Error::Unavailable { reason, .. } => Self::Unavailable(reason),
            Error::StillRunning(message) => Self::StillRunning(message),
            Error::CatchUp { message, matched_index, last_log_index } => {
                Self::CatchUp { message, matched_index, last_log_index }
            }
            Error::Unknown { reason } => Self::Unknown(reason),
            other @ (Error::TooLarge { .. }
            | Error::Unauthorized(_)
            | Error::ReadOnly { .. }
            | Error::Access(_)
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
            | Error::AnswerTooLarge { .. }
            | Error::AnswerLost { .. }
            | Error::NoSpace { .. }
            | Error::QuotaExceeded { .. }
            | Error::Corrupt { .. }
            | Error::Compacted { .. }
            | Error::FutureRevision { .. }
            | Error::Overloaded { .. }
            | Error::ReadTimeout(_)
            | Error::Damaged { .. }
            | Error::Internal { .. }) => Self::Internal { node, reason: other.to_string() },
        }
    }

    /// The error as the caller sees it.
    pub fn into_error(self) -> Error {
        match self {
            Self::Invalid(message) => Error::Invalid(message),
            Self::NotFound(message) => Error::NotFound(message),
            Self::Conflict { code, message } => {
                let code = CONFLICT_CODES.into_iter().find(|known| *known == code).unwrap_or("conflict");
                Error::Conflict { code, message }
            }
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
    use super::*;
    use crate::command::Command;
    use proptest::prelude::*;

    fn errors() -> impl Strategy<Value = ForwardError> {
        prop_oneof![
            proptest::option::of((any::<u64>(), ".{0,20}"))
                .prop_map(|leader| ForwardError::NotLeader { leader }),
            ".{0,20}".prop_map(ForwardError::Unavailable),
            ".{0,20}".prop_map(ForwardError::Unknown),
            Just(ForwardError::NotMember),
        ]
    }

    proptest! {
        #[test]
        fn requests_round_trip(keys in proptest::collection::vec("[a-z]{1,9}", 0..9)) {
            let request = ForwardRequest::Write(keys.into_iter().map(|key| Command::delete(key).encode()).collect());
            prop_assert_eq!(ForwardRequest::decode(request.encode()), Ok(request));
            for request in [ForwardRequest::Committed, ForwardRequest::ReadLogId] {
                prop_assert_eq!(ForwardRequest::decode(request.encode()), Ok(request));
            }
        }

        #[test]
        fn responses_round_trip(results in proptest::collection::vec(proptest::result::maybe_err(any::<i64>(), errors()), 0..9), applied_index: u64, index in proptest::result::maybe_err(any::<u64>(), errors())) {
            let results = results
                .into_iter()
                .map(|result| result.map(|revision| Outcome { revision, result: OutcomeResult::Nothing }))
                .collect();
            let response = ForwardResponse::Write { results, applied_index };
            prop_assert_eq!(ForwardResponse::decode(response.encode()), Ok(response));
            let leader = crate::store::log::codec::LeaderId { term: 7, node_id: 2 };
            let response = ForwardResponse::ReadLogId(index.clone().map(|index| LogId::new(leader, index)));
            prop_assert_eq!(ForwardResponse::decode(response.encode()), Ok(response));
            let response = ForwardResponse::Committed(index);
            prop_assert_eq!(ForwardResponse::decode(response.encode()), Ok(response));
        }

        #[test]
        fn any_bytes_decode_or_are_refused(input in any::<Vec<u8>>()) {
            let _ = ForwardRequest::decode(input.clone().into());
            let _ = ForwardResponse::decode(input.into());
        }
    }
}
