//! The outcome of applying a log entry, and its encoding on disk and on the wire.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::json_bytes;
use super::txn::MAX_TXN_DEPTH;
use crate::auth::AuthError;
use crate::codec::{DecodeError, Encode, Reader, Writer as _, read_versioned};
use crate::keyspace::{KeyValue, RangeResult};
use crate::memory_budget::{MemoryBudget, ResponseReservation};

const OUTCOME_VERSION: u8 = 1;

/// Why the state machine rejected a command. It is deterministic: every replica rejects the same command for
/// the same reason.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum Rejection {
    /// The condition did not hold.
    #[error("precondition failed: the key's modification revision is {mod_revision}")]
    ConditionFailed {
        /// The key's `mod_revision` when the command was applied; zero if the key was absent.
        mod_revision: i64,
    },
    /// The idempotency key was used by a different write.
    #[error("the idempotency key was used for a different write")]
    IdempotencyMismatch,
    /// The idempotency key is unknown, and may have been evicted: the write's stamp, a token that dates its
    /// first attempt, is too old to rule that out.
    #[error("the stamp is older than an evicted idempotency key, or was never issued")]
    StaleStamp,
    /// This release cannot decode the command.
    #[error("the command cannot be decoded: {0}")]
    Undecodable(String),
    /// The lease does not exist or has expired.
    #[error("lease {id} does not exist")]
    LeaseNotFound {
        /// Lease id.
        id: i64,
    },
    /// The lease to be granted already exists.
    #[error("lease {id} already exists")]
    LeaseExists {
        /// Lease id.
        id: i64,
    },
    /// The cluster has reached its lease limit, or the user half of it.
    #[error(
        "too many leases: the cluster may have {limit}, and a user without the root role half as many; revoke some, or raise the limit with `kvorum quota leases` (with etcd's flags, it needs KVORUM_HTTP_ADDR)"
    )]
    TooManyLeases {
        /// The cluster's limit.
        limit: u64,
    },
    /// A put asked to keep the value or lease of a key that does not exist.
    #[error("the key whose value or lease should be kept does not exist")]
    KeyNotFound,
    /// The requested revision has been compacted.
    #[error("revision {requested} has been compacted; the oldest available revision is {oldest}")]
    Compacted {
        /// The requested revision.
        requested: i64,
        /// The oldest readable revision.
        oldest: i64,
    },
    /// The requested revision has not been written yet.
    #[error("revision {requested} is in the future; the current revision is {current}")]
    FutureRevision {
        /// The requested revision.
        requested: i64,
        /// The current revision.
        current: i64,
    },
    /// The command was executed, now or on the first use of its idempotency key, but its response was too
    /// large to keep.
    #[error("the write was executed at revision {revision}, but its response was too large to keep")]
    ResponseUnavailable {
        /// The store's revision after the write.
        revision: i64,
    },
    /// The `NOSPACE` alarm is active.
    #[error("the NOSPACE alarm is raised on member {member}")]
    NoSpace {
        /// The first member with the alarm.
        member: u64,
    },
    /// The `CORRUPT` alarm is active.
    #[error("the CORRUPT alarm is raised on member {member}")]
    Corrupt {
        /// The first member with the alarm.
        member: u64,
    },
    /// The command would exceed the deletion limit.
    #[error("it would remove more than {max_keys} keys, or {max_bytes} bytes of keys and values")]
    DeletionTooLarge {
        /// Maximum number of keys.
        max_keys: u64,
        /// Maximum bytes of keys and values.
        max_bytes: u64,
    },
    /// The command's compares and reads would exceed the scan limit.
    #[error(
        "its compares and reads would scan more than {max_keys} keys, or {max_bytes} bytes of keys and values"
    )]
    ScanTooLarge {
        /// Maximum number of keys.
        max_keys: u64,
        /// Maximum bytes of keys and values.
        max_bytes: u64,
    },
    /// The values that the command's puts keep or overwrite would exceed their limit.
    #[error("it would keep or overwrite more than {max_bytes} bytes of values")]
    RewriteTooLarge {
        /// Maximum bytes of values.
        max_bytes: u64,
    },
    /// What the command deletes or rewrites would exceed its [space limit](super::Command::space_limit).
    #[error("it would copy more than {available_bytes} bytes into the history")]
    InsufficientSpace {
        /// What remains of the limit.
        available_bytes: u64,
        /// The voter that has the least room. The leader adds it to the outcome; until then it is zero.
        member: u64,
    },
    /// Authorization failed, or the auth change is invalid.
    #[error(transparent)]
    Auth(AuthError),
    /// The write would exceed the quota of a key prefix.
    #[error(
        "the quota of {prefix} is {limit} bytes, and its usage would be {bytes}",
        prefix = String::from_utf8_lossy(prefix)
    )]
    QuotaExceeded {
        /// The prefix that has the quota.
        #[serde(with = "json_bytes")]
        prefix: Bytes,
        /// The quota in bytes.
        limit: u64,
        /// The bytes that the keys would use.
        bytes: u64,
    },
    /// The member to be changed does not exist.
    #[error("node {id} is not a member")]
    MemberNotFound {
        /// Member id.
        id: u64,
    },
    /// Another member has the ID or the address.
    #[error("the ID or address belongs to member {id}; update or remove that member first")]
    MemberExists {
        /// The id of that member.
        id: u64,
    },
}

/// The outcome of an applied command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outcome {
    /// The store's revision after the command.
    pub revision: i64,
    /// What happened.
    pub result: OutcomeResult,
}

impl Outcome {
    /// Reserves memory for the response in `budget`. If a large response does not fit, it is replaced with
    /// [`Rejection::ResponseUnavailable`]: clients must not be able to exhaust the node's memory, and an applied
    /// command can no longer be rejected.
    #[must_use]
    pub fn reserve_in(self, budget: &Arc<MemoryBudget>) -> Self {
        let Self { revision, result: OutcomeResult::Txn(txn) } = self else { return self };
        let result = match budget.reserve_response(txn.item_bytes(size_of::<KeyValue>())) {
            Some(counted) => OutcomeResult::Txn(TxnOutcome { counted, ..txn }),
            None => OutcomeResult::Rejected(Rejection::ResponseUnavailable { revision }),
        };
        Self { revision, result }
    }

    /// Moves that reservation to the caller's `share`, with the same result if it does not fit.
    #[must_use]
    pub fn charged_to(mut self, share: impl FnOnce() -> Arc<MemoryBudget>) -> Self {
        if let OutcomeResult::Txn(txn) = &mut self.result
            && txn.counted.count() > 0
            && !txn.counted.move_to(share())
        {
            self.result = OutcomeResult::Rejected(Rejection::ResponseUnavailable { revision: self.revision });
        }
        self
    }
}

/// The result of a log entry: one outcome per command, in order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outcomes(pub Vec<Outcome>);

impl fmt::Display for Outcomes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0.as_slice() {
            [only] => only.fmt(f),
            several => write!(f, "{} outcomes", several.len()),
        }
    }
}

/// The result part of an [`Outcome`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OutcomeResult {
    /// No result: a new leader's blank entry, a membership entry, or a command without a response.
    Nothing,
    /// The key was set.
    Put {
        /// Whether the put created the key.
        created: bool,
        /// Number of times the key has been set since it was created.
        version: i64,
    },
    /// The delete was executed.
    Deleted {
        /// Number of keys deleted: zero or one.
        count: u64,
    },
    /// The command was rejected and changed nothing, unless the reason says that it was executed.
    Rejected(Rejection),
    /// The transaction was executed.
    Txn(TxnOutcome),
    /// The compaction took effect.
    Compacted,
    /// The lease was granted.
    LeaseGranted {
        /// Lease id.
        id: i64,
        /// The granted TTL in seconds, which may exceed the requested one.
        ttl: i64,
    },
    /// The lease was revoked.
    LeaseRevoked {
        /// Whether keys remain that another revoke must delete.
        more: bool,
    },
    /// The leases were renewed.
    LeasesRenewed {
        /// The TTL of each lease in seconds, in request order; zero if the lease does not exist, and negative if
        /// the principal may not renew it.
        ttls: Vec<i64>,
    },
    /// The alarm was raised or disarmed as requested.
    Alarm {
        /// Whether it was already active.
        was_raised: bool,
    },
}

/// The result of a transaction.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TxnOutcome {
    /// Whether all compares held.
    pub succeeded: bool,
    /// One response per operation of the branch taken. Empty on replicas where no client is waiting.
    pub responses: Vec<OpOutcome>,
    /// Its reservation in the memory budget.
    #[serde(skip)]
    pub counted: ResponseReservation,
}

impl TxnOutcome {
    /// Returns the total size of its keys and values, plus `per_item` bytes for each key.
    pub fn item_bytes(&self, per_item: usize) -> usize {
        let sum = |items: &[KeyValue]| -> usize {
            items.iter().map(|item| per_item + item.key.len() + item.record.value.len()).sum()
        };
        let response_bytes = |response: &OpOutcome| match response {
            OpOutcome::Put { revision: _, previous } => sum(previous.as_slice()),
            OpOutcome::Deleted { revision: _, count: _, previous } => sum(previous),
            OpOutcome::Range { revision: _, found } => sum(&found.items),
            OpOutcome::Txn(nested) => nested.item_bytes(per_item),
        };
        self.responses.iter().map(response_bytes).sum()
    }
}

/// The result of one operation of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OpOutcome {
    /// A key was set.
    Put {
        /// The transaction's revision.
        revision: i64,
        /// The previous key-value, if it was requested and the key existed.
        previous: Option<KeyValue>,
    },
    /// A range was deleted.
    Deleted {
        /// The revision after the operation: the transaction's if anything has changed so far, else the
        /// previous one.
        revision: i64,
        /// Number of keys deleted.
        count: u64,
        /// The deleted key-values, if requested.
        previous: Vec<KeyValue>,
    },
    /// A range was read.
    Range {
        /// The revision as of the operation.
        revision: i64,
        /// The result of the read.
        found: RangeResult,
    },
    /// A nested transaction was executed.
    Txn(TxnOutcome),
}

impl Outcome {
    /// Encodes the outcome, to be stored for idempotency or sent to a forwarding node.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(32);
        out.tag(OUTCOME_VERSION).field(&self.revision);
        match &self.result {
            OutcomeResult::Nothing => out.tag(0),
            OutcomeResult::Put { created, version } => out.tag(1).field(created).field(version),
            OutcomeResult::Deleted { count } => out.tag(2).field(count),
            OutcomeResult::Rejected(rejection) => out.field(rejection),
            OutcomeResult::Txn(txn) => out.tag(6).field(txn),
            OutcomeResult::Compacted => out.tag(7),
            OutcomeResult::LeaseGranted { id, ttl } => out.tag(8).field(id).field(ttl),
            OutcomeResult::LeaseRevoked { more } => out.tag(9).field(more),
            OutcomeResult::LeasesRenewed { ttls } => out.tag(10).list(ttls),
            OutcomeResult::Alarm { was_raised } => out.tag(17).field(was_raised),
        };
        out
    }

    /// Decodes the output of [`Self::encode`].
    pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        read_versioned(bytes, "outcome", OUTCOME_VERSION, |r| {
            let revision = r.i64("revision")?;
            let result = match r.u8("outcome")? {
                0 => OutcomeResult::Nothing,
                1 => OutcomeResult::Put { created: r.bool("created")?, version: r.i64("version")? },
                2 => OutcomeResult::Deleted { count: r.u64("count")? },
                6 => OutcomeResult::Txn(read_txn(r, MAX_TXN_DEPTH)?),
                7 => OutcomeResult::Compacted,
                8 => OutcomeResult::LeaseGranted { id: r.i64("lease")?, ttl: r.i64("time to live")? },
                9 => OutcomeResult::LeaseRevoked { more: r.bool("more keys")? },
                10 => {
                    OutcomeResult::LeasesRenewed { ttls: r.list("times to live", |r| r.i64("time to live"))? }
                }
                17 => OutcomeResult::Alarm { was_raised: r.bool("was raised")? },
                tag => OutcomeResult::Rejected(read_rejection(r, tag)?),
            };
            Ok(Self { revision, result })
        })
    }
}

impl Encode for Rejection {
    fn encode_to(&self, out: &mut Vec<u8>) {
        match self {
            Self::ConditionFailed { mod_revision } => out.tag(3).field(mod_revision),
            Self::IdempotencyMismatch => out.tag(4),
            Self::Undecodable(reason) => out.tag(5).field(reason),
            Self::LeaseNotFound { id } => out.tag(11).field(id),
            Self::LeaseExists { id } => out.tag(12).field(id),
            Self::KeyNotFound => out.tag(13),
            Self::Compacted { requested, oldest } => out.tag(14).field(requested).field(oldest),
            Self::FutureRevision { requested, current } => out.tag(15).field(requested).field(current),
            Self::ResponseUnavailable { revision } => out.tag(16).field(revision),
            Self::NoSpace { member } => out.tag(18).field(member),
            Self::Corrupt { member } => out.tag(19).field(member),
            Self::DeletionTooLarge { max_keys, max_bytes } => out.tag(20).field(max_keys).field(max_bytes),
            Self::ScanTooLarge { max_keys, max_bytes } => out.tag(21).field(max_keys).field(max_bytes),
            Self::Auth(error) => out.tag(22).tag(error.tag()),
            Self::QuotaExceeded { prefix, limit, bytes } => {
                out.tag(23).field(prefix).field(limit).field(bytes)
            }
            Self::StaleStamp => out.tag(24),
            Self::RewriteTooLarge { max_bytes } => out.tag(25).field(max_bytes),
            Self::InsufficientSpace { available_bytes, member } => {
                out.tag(26).field(available_bytes).field(member)
            }
            Self::MemberNotFound { id } => out.tag(27).field(id),
            Self::MemberExists { id } => out.tag(28).field(id),
            Self::TooManyLeases { limit } => out.tag(29).field(limit),
        };
    }
}

fn read_rejection(r: &mut Reader, tag: u8) -> Result<Rejection, DecodeError> {
    Ok(match tag {
        3 => Rejection::ConditionFailed { mod_revision: r.i64("revision")? },
        4 => Rejection::IdempotencyMismatch,
        5 => Rejection::Undecodable(r.string("reason")?),
        11 => Rejection::LeaseNotFound { id: r.i64("lease")? },
        12 => Rejection::LeaseExists { id: r.i64("lease")? },
        13 => Rejection::KeyNotFound,
        14 => Rejection::Compacted { requested: r.i64("revision")?, oldest: r.i64("oldest revision")? },
        15 => Rejection::FutureRevision { requested: r.i64("revision")?, current: r.i64("revision")? },
        16 => Rejection::ResponseUnavailable { revision: r.i64("revision")? },
        18 => Rejection::NoSpace { member: r.u64("member")? },
        19 => Rejection::Corrupt { member: r.u64("member")? },
        20 => Rejection::DeletionTooLarge { max_keys: r.u64("max keys")?, max_bytes: r.u64("max bytes")? },
        21 => Rejection::ScanTooLarge { max_keys: r.u64("max keys")?, max_bytes: r.u64("max bytes")? },
        22 => {
            let number = r.u8("auth error")?;
            let error = AuthError::from_tag(number);
            Rejection::Auth(error.ok_or(DecodeError::UnknownTag { field: "auth error", tag: number })?)
        }
        23 => Rejection::QuotaExceeded {
            prefix: r.bytes("prefix")?,
            limit: r.u64("limit")?,
            bytes: r.u64("bytes")?,
        },
        24 => Rejection::StaleStamp,
        25 => Rejection::RewriteTooLarge { max_bytes: r.u64("max bytes")? },
        26 => Rejection::InsufficientSpace {
            available_bytes: r.u64("available bytes")?,
            member: r.u64("member")?,
        },
        27 => Rejection::MemberNotFound { id: r.u64("member")? },
        28 => Rejection::MemberExists { id: r.u64("member")? },
        29 => Rejection::TooManyLeases { limit: r.u64("lease limit")? },
        tag => return Err(DecodeError::UnknownTag { field: "outcome", tag }),
    })
}

impl Encode for TxnOutcome {
    fn encode_to(&self, out: &mut Vec<u8>) {
        out.field(&self.succeeded).list(&self.responses);
    }
}

impl Encode for OpOutcome {
    fn encode_to(&self, out: &mut Vec<u8>) {
        match self {
            Self::Put { revision, previous } => out.tag(1).field(revision).field(previous),
            Self::Deleted { revision, count, previous } => {
                out.tag(2).field(revision).field(count).list(previous)
            }
            Self::Range { revision, found: RangeResult { items, more, count, truncated, counted: _ } } => {
                out.tag(3).field(revision).list(items).field(more).field(count).field(truncated)
            }
            Self::Txn(txn) => out.tag(4).field(txn),
        };
    }
}

fn read_txn(r: &mut Reader, depth: usize) -> Result<TxnOutcome, DecodeError> {
    let Some(depth) = depth.checked_sub(1) else {
        return Err(DecodeError::TooDeep { field: "nested response", limit: MAX_TXN_DEPTH });
    };

    let succeeded = r.bool("succeeded")?;
    let responses = r.list("responses", |r| match r.u8("response")? {
        1 => Ok(OpOutcome::Put {
            revision: r.i64("revision")?,
            previous: r.option("previous", KeyValue::decode_from)?,
        }),
        2 => Ok(OpOutcome::Deleted {
            revision: r.i64("revision")?,
            count: r.u64("count")?,
            previous: r.list("previous", KeyValue::decode_from)?,
        }),
        3 => Ok(OpOutcome::Range {
            revision: r.i64("revision")?,
            found: RangeResult {
                items: r.list("items", KeyValue::decode_from)?,
                more: r.bool("more")?,
                count: r.u64("count")?,
                truncated: r.bool("truncated")?,
                counted: ResponseReservation::default(),
            },
        }),
        4 => Ok(OpOutcome::Txn(read_txn(r, depth)?)),
        tag => Err(DecodeError::UnknownTag { field: "response", tag }),
    })?;
    Ok(TxnOutcome { succeeded, responses, counted: ResponseReservation::default() })
}

impl fmt::Display for Outcome {
    /// Omits keys and values, to keep user data out of logs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let what = match &self.result {
            OutcomeResult::Nothing => "nothing",
            OutcomeResult::Put { .. } => "put",
            OutcomeResult::Deleted { .. } => "deleted",
            OutcomeResult::Rejected(rejection) => {
                return write!(f, "{rejection} at revision {}", self.revision);
            }
            OutcomeResult::Txn(_) => "transaction done",
            OutcomeResult::Compacted => "compacted",
            OutcomeResult::LeaseGranted { .. } => "lease granted",
            OutcomeResult::LeaseRevoked { .. } => "lease revoked",
            OutcomeResult::LeasesRenewed { .. } => "leases renewed",
            OutcomeResult::Alarm { .. } => "alarm set",
        };
        write!(f, "{what} at revision {}", self.revision)
    }
}
