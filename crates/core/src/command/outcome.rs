//! What applying a log entry answered, and its stored and sent form.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::json_bytes;
use super::txn::MAX_TXN_DEPTH;
use crate::auth::AccessRefusal;
use crate::codec::{DecodeError, Encode, Reader, Writer as _, read_versioned};
use crate::keyspace::{KeyValue, RangeResult};
use crate::memory_budget::{AnswerBytes, InflightBytes};

const OUTCOME_VERSION: u8 = 1;

/// Why the state machine refused a command. Deterministic: every replica refuses
/// the same command for the same reason.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum Rejection {
    /// The condition did not hold.
    #[error("the condition does not hold: the key's modification revision is {mod_revision}")]
    ConditionFailed {
        /// The key's modification revision when the command was applied; zero if absent.
        mod_revision: i64,
    },
    /// The idempotency token was used by a different write.
    #[error("the idempotency key was used for a different write")]
    IdempotencyMismatch,
    /// The idempotency token is unknown, and its stamp does not rule out that it was forgotten.
    #[error("the stamp is older than a forgotten idempotency key, or was never issued")]
    StaleStamp,
    /// The command does not decode on this release.
    #[error("the command cannot be decoded: {0}")]
    Undecodable(String),
    /// A lease that is named does not exist, or has ended.
    #[error("lease {id} does not exist")]
    LeaseNotFound {
        /// The lease.
        id: i64,
    },
    /// The lease to be granted exists already.
    #[error("lease {id} exists already")]
    LeaseExists {
        /// The lease.
        id: i64,
    },
    /// A put that keeps a key's value or lease met no key.
    #[error("the key whose value or lease should be kept does not exist")]
    KeyNotFound,
    /// The revision that is named was compacted.
    #[error("revision {requested} has been compacted; the oldest that can be read is {oldest}")]
    Compacted {
        /// The revision asked for.
        requested: i64,
        /// The oldest readable revision.
        oldest: i64,
    },
    /// The revision that is named is not written yet.
    #[error("revision {requested} is in the future; the current one is {current}")]
    FutureRevision {
        /// The revision asked for.
        requested: i64,
        /// The store's revision.
        current: i64,
    },
    /// The command was carried out, now or when its idempotency token was new, but
    /// its answer was too large to be kept.
    #[error("the write was carried out at revision {revision}; its answer was too large to be kept")]
    ResponseUnavailable {
        /// The store's revision after it.
        revision: i64,
    },
    /// An alarm says that there is no room for more.
    #[error("the NOSPACE alarm is raised on member {member}")]
    NoSpace {
        /// The first member that it is raised on.
        member: u64,
    },
    /// An alarm says that the data may be damaged.
    #[error("the CORRUPT alarm is raised on member {member}")]
    Corrupt {
        /// The first member that it is raised on.
        member: u64,
    },
    /// The command would remove more than one may.
    #[error("it would remove more than {max_keys} keys, or {max_bytes} bytes of keys and values")]
    DeletionTooLarge {
        /// The most keys.
        max_keys: u64,
        /// The most bytes of keys and values.
        max_bytes: u64,
    },
    /// The compares and reads of the command would look at more than one may.
    #[error(
        "its compares and reads would look at more than {max_keys} keys, or {max_bytes} bytes of keys and values"
    )]
    ScanTooLarge {
        /// The most keys.
        max_keys: u64,
        /// The most bytes of keys and values.
        max_bytes: u64,
    },
    /// The caller may not do it, or the change of users and roles can't be.
    #[error(transparent)]
    Access(AccessRefusal),
    /// The keys with a prefix would take more bytes together than their quota permits.
    #[error(
        "the quota of {prefix} is {limit} bytes, and its keys would take {bytes}",
        prefix = String::from_utf8_lossy(prefix)
    )]
    QuotaExceeded {
        /// The prefix that has the quota.
        #[serde(with = "json_bytes")]
        prefix: Bytes,
        /// The most bytes.
        limit: u64,
        /// The bytes that they would take.
        bytes: u64,
    },
}

/// The answer to a command that was applied.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outcome {
    /// The store's revision after it.
    pub revision: i64,
    /// What happened.
    pub result: OutcomeResult,
}

impl Outcome {
    /// The outcome as it is answered: without a long answer, if that does not fit among
    /// what is in `inflight`. Those who ask for long answers must not use up the memory of
    /// the node, and what is applied can't be refused any more.
    #[must_use]
    pub fn counted_in(self, inflight: &Arc<InflightBytes>) -> Self {
        let Self { revision, result: OutcomeResult::Txn(done) } = self else { return self };
        let result = match inflight.hold_answer(done.item_bytes(size_of::<KeyValue>())) {
            Some(counted) => OutcomeResult::Txn(TxnOutcome { counted, ..done }),
            None => OutcomeResult::Rejected(Rejection::ResponseUnavailable { revision }),
        };
        Self { revision, result }
    }
}

/// The answer to a log entry: an outcome for each of its commands, in their order.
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
    /// Nothing to tell: a new leader's blank entry, a membership, or a command
    /// that has no answer.
    Nothing,
    /// The key was set.
    Put {
        /// Whether the key was absent before.
        created: bool,
        /// How many times the key was set since it was created.
        version: i64,
    },
    /// The deletion was carried out.
    Deleted {
        /// How many keys were removed: none or one.
        count: u64,
    },
    /// The command was refused and changed nothing, unless the reason says that it
    /// was carried out.
    Rejected(Rejection),
    /// The transaction was carried out.
    Txn(TxnOutcome),
    /// What was asked to be compacted is no longer readable.
    Compacted,
    /// The lease was granted.
    LeaseGranted {
        /// The lease.
        id: i64,
        /// Its time to live in seconds, which may be more than was asked for.
        ttl: i64,
    },
    /// The lease has ended.
    LeaseRevoked {
        /// Whether keys of it are still to be removed, by revoking it again.
        more: bool,
    },
    /// The leases were renewed.
    LeasesRenewed {
        /// For each lease in the order asked, its time to live in seconds; zero if
        /// there is no such lease.
        ttls: Vec<i64>,
    },
    /// The alarm is raised or disarmed, as was asked.
    Alarm {
        /// Whether it was raised before.
        was_raised: bool,
    },
}

/// What a transaction did.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TxnOutcome {
    /// Whether all compares held.
    pub succeeded: bool,
    /// One answer for each operation of the branch that was taken. Empty on
    /// replicas that nobody waits for.
    pub responses: Vec<OpOutcome>,
    /// What it counts among all that is in flight.
    #[serde(skip)]
    pub counted: AnswerBytes,
}

impl TxnOutcome {
    /// The bytes of all keys and values of it, and `per_item` for each key besides.
    pub fn item_bytes(&self, per_item: usize) -> usize {
        let sum = |items: &[KeyValue]| -> usize {
            items.iter().map(|item| per_item + item.key.len() + item.record.value.len()).sum()
        };
        let of_response = |response: &OpOutcome| match response {
            OpOutcome::Put { revision: _, previous } => sum(previous.as_slice()),
            OpOutcome::Deleted { revision: _, count: _, previous } => sum(previous),
            OpOutcome::Range { revision: _, found } => sum(&found.items),
            OpOutcome::Txn(nested) => nested.item_bytes(per_item),
        };
        self.responses.iter().map(of_response).sum()
    }
}

/// What one operation of a transaction did.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OpOutcome {
    /// A key was set.
    Put {
        /// The transaction's revision.
        revision: i64,
        /// What the key held, if it was asked for and there was something.
        previous: Option<KeyValue>,
    },
    /// A range was removed.
    Deleted {
        /// The revision after the operation: the transaction's if anything was
        /// changed up to here, else the one before it.
        revision: i64,
        /// How many keys were removed.
        count: u64,
        /// What they held, if it was asked for.
        previous: Vec<KeyValue>,
    },
    /// A range was read.
    Range {
        /// The revision as of the operation.
        revision: i64,
        /// What was found.
        found: RangeResult,
    },
    /// A nested transaction was carried out.
    Txn(TxnOutcome),
}

impl Outcome {
    /// The bytes that are stored for idempotency and sent to a forwarding node.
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

    /// Reads what [`Self::encode`] wrote.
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
            Self::Undecodable(why) => out.tag(5).field(why),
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
            Self::Access(refusal) => out.tag(22).tag(refusal.number()),
            Self::QuotaExceeded { prefix, limit, bytes } => {
                out.tag(23).field(prefix).field(limit).field(bytes)
            }
            Self::StaleStamp => out.tag(24),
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
        20 => Rejection::DeletionTooLarge { max_keys: r.u64("most keys")?, max_bytes: r.u64("most bytes")? },
        21 => Rejection::ScanTooLarge { max_keys: r.u64("most keys")?, max_bytes: r.u64("most bytes")? },
        22 => {
            let number = r.u8("refusal")?;
            let refusal = AccessRefusal::of_number(number);
            Rejection::Access(refusal.ok_or(DecodeError::UnknownTag { field: "refusal", tag: number })?)
        }
        23 => Rejection::QuotaExceeded {
            prefix: r.bytes("prefix")?,
            limit: r.u64("limit")?,
            bytes: r.u64("bytes")?,
        },
        24 => Rejection::StaleStamp,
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
        return Err(DecodeError::TooDeep { field: "nested answer", limit: MAX_TXN_DEPTH });
    };
    let succeeded = r.bool("succeeded")?;
    let responses = r.list("answers", |r| match r.u8("answer")? {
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
                counted: AnswerBytes::default(),
            },
        }),
        4 => Ok(OpOutcome::Txn(read_txn(r, depth)?)),
        tag => Err(DecodeError::UnknownTag { field: "answer", tag }),
    })?;
    Ok(TxnOutcome { succeeded, responses, counted: AnswerBytes::default() })
}

impl fmt::Display for Outcome {
    /// Leaves keys and values out: they are the user's and stay out of logs.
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
