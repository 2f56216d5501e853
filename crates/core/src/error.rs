//! What can go wrong, in two kinds that must never be mixed up.
//!
//! A [`StorageError`] is this node's own trouble with its disk: it is never
//! answered as a result and stops the node, because a node that goes on after a
//! failed write may acknowledge what it does not have. An [`Error`] is an answer
//! to a caller. (A refusal that every replica agrees on is neither: it is a
//! [`crate::command::Rejection`] inside an outcome.)

use std::path::{Path, PathBuf};
use std::time::Duration;

use kvorum_rocksdb_manifest::Fault;

use crate::NodeId;
use crate::auth::AccessRefusal;
use crate::codec::DecodeError;
use crate::limit::Bound;

/// Trouble with this node's own storage. The node stops.
#[derive(Debug, Clone, thiserror::Error)]
pub enum StorageError {
    /// RocksDB reported an error.
    #[error("{action} failed: {reason}")]
    Database {
        /// What was being done.
        action: &'static str,
        /// RocksDB's message.
        reason: String,
    },
    /// The operating system reported an error.
    #[error("{action} {path} failed: {reason}", path = path.display())]
    File {
        /// What was being done.
        action: &'static str,
        /// The file or folder.
        path: PathBuf,
        /// The system's message.
        reason: String,
    },
    /// The Raft log lost something that was synced, and what came after it is there.
    #[error(
        "the log is damaged: {path} at byte {at}: {why}; starting without what is lost could lose acknowledged writes; see docs/how-to/disaster-recovery.md, \"A damaged log or state\"",
        path = path.display()
    )]
    DamagedLog {
        /// The file.
        path: PathBuf,
        /// Where in the file the damage begins.
        at: u64,
        /// How it shows.
        why: String,
    },
    /// The Raft log ends before what was applied from it.
    #[error(
        "the log lost its end: it ends at {last}, and entries up to {applied} were applied; starting with it could lose acknowledged writes; see docs/how-to/disaster-recovery.md, \"A damaged log or state\""
    )]
    LogBehindState {
        /// Where the log ends.
        last: String,
        /// The last entry that the state holds.
        applied: String,
    },
    /// A file holds something else than what was written to it, or is gone.
    #[error("{path} is damaged: {why}", path = path.display())]
    DamagedFile {
        /// The file.
        path: PathBuf,
        /// How it shows.
        why: String,
    },
    /// Stored bytes do not decode.
    #[error("{what} is corrupt: {source}")]
    Corrupt {
        /// What was being read.
        what: &'static str,
        /// Why it does not decode.
        #[source]
        source: DecodeError,
    },
    /// The stored bytes decode, and parts of them are missing or don't belong together.
    #[error("{action} failed: {reason}")]
    Inconsistent {
        /// The action that failed.
        action: &'static str,
        /// The part that does not fit.
        reason: String,
    },
    /// The store refuses to work after an earlier failure.
    #[error("an earlier write failed, so nothing more is written: {0}")]
    Poisoned(Box<Self>),
}

/// The first word of RocksDB's messages about bytes that are not those that it has written.
const CORRUPTION: &str = "Corruption";
/// Parts of such messages that speak of something else: of a file that can't be opened, for want of
/// descriptors, room or a disk that is mounted, or of what a newer release has written.
const NO_DAMAGE: [&str; 5] = ["IO error", "nknown", "nsupported", "not supported", "newer"];

/// Parts of its messages about heads and footers that name a form which no release has ever written. No checksum
/// covers these fields.
const NO_FORM: [&str; 2] = ["unsupported checksum type", "blob log header"];
/// The words before the version of a table's format, and the highest one that a newer release may have written. They
/// have come to 7 in a dozen years.
const TABLE_FORMAT: (&str, u64) = ("unsupported format_version ", 14);

/// Parts of its message if the file `CURRENT` names another one that was never there.
const MISLED: [&str; 2] = ["/MANIFEST-", "No such file or directory"];

/// Whether a message of RocksDB leaves no doubt that a file is damaged.
fn tells_of_damage(message: &str) -> bool {
    let (words, highest) = TABLE_FORMAT;
    let format = message.split_once(words).and_then(|(_, rest)| rest.split(' ').next()?.parse().ok());
    MISLED.iter().all(|part| message.contains(part))
        || NO_FORM.iter().any(|part| message.contains(part))
        || format > Some(highest)
        || message.starts_with(CORRUPTION) && !NO_DAMAGE.iter().any(|part| message.contains(part))
}

impl StorageError {
    /// True if the files certainly hold something else than what was written to them. Another try changes
    /// nothing of that, and other replicas have what is lost here.
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Database { reason, .. } => tells_of_damage(reason),
            Self::Poisoned(first) => first.is_damage(),
            // A newer release wrote what only that one understands.
            Self::Corrupt { source: DecodeError::Version { found, known, .. }, .. } => found <= known,
            Self::Corrupt { source: DecodeError::UnknownTag { .. }, .. } | Self::File { .. } => false,
            Self::Corrupt { .. }
            | Self::Inconsistent { .. }
            | Self::DamagedLog { .. }
            | Self::DamagedFile { .. }
            | Self::LogBehindState { .. } => true,
        }
    }

    /// The error for a fault among the files of the database in `dir`.
    pub fn faulty(dir: &Path, fault: &Fault) -> Self {
        match fault {
            Fault::Damaged { file, why } => Self::DamagedFile { path: dir.join(file), why: why.clone() },
            Fault::Unknown { .. } => {
                Self::Database { action: "reading the list of files", reason: fault.to_string() }
            }
        }
    }

    /// Wraps a file system error.
    pub fn file(action: &'static str, path: impl Into<PathBuf>, error: &std::io::Error) -> Self {
        Self::File { action, path: path.into(), reason: error.to_string() }
    }
}

impl From<StorageError> for std::io::Error {
    fn from(error: StorageError) -> Self {
        Self::other(error)
    }
}

/// An answer to a caller whose request could not be carried out.
///
/// Every front maps it with one exhaustive `match`; [`Error::code`] is stable.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Error {
    /// The request is malformed or asks for what can't be.
    #[error("{0}")]
    Invalid(String),
    /// A stated limit is exceeded.
    #[error("{what} is {size} bytes, and the limit is {limit} ({option})")]
    TooLarge {
        /// What is too large.
        what: &'static str,
        /// Its size in bytes.
        size: usize,
        /// The limit in bytes.
        limit: usize,
        /// The configuration option that sets the limit.
        option: &'static str,
    },
    /// The named thing does not exist.
    #[error("{0}")]
    NotFound(String),
    /// Credentials are missing or wrong.
    #[error("{0}")]
    Unauthorized(String),
    /// A web page that a node serves may only read. Not carried out.
    #[error(
        "the web pages of node {node} may only read; start it with `--console full` if they are to write as well"
    )]
    ReadOnly {
        /// The node.
        node: NodeId,
    },
    /// The caller may not do it, or a change of users and roles can't be.
    #[error(transparent)]
    Access(#[from] AccessRefusal),
    /// The write's condition did not hold.
    #[error("the condition does not hold: the key's modification revision is {mod_revision}")]
    ConditionFailed {
        /// The key's modification revision; zero if absent.
        mod_revision: i64,
        /// The store's revision at that time.
        revision: i64,
    },
    /// A lease that the request names does not exist, or has ended.
    #[error("lease {id} does not exist")]
    LeaseNotFound {
        /// The lease.
        id: i64,
    },
    /// The lease to be granted exists already.
    #[error("lease {id} exists already; choose another id, or none to be given one")]
    LeaseExists {
        /// The lease.
        id: i64,
    },
    /// The time to live that is asked for is longer than a lease may live.
    #[error("a time to live of {ttl} s is too long; the limit is {limit} s")]
    LeaseTtlTooLarge {
        /// What was asked for, in seconds.
        ttl: i64,
        /// The longest, in seconds.
        limit: i64,
    },
    /// A put that keeps a key's value or lease met no key.
    #[error("the key whose value or lease should be kept does not exist")]
    KeyNotFound,
    /// A transaction would change a key more than once.
    #[error(
        "the transaction changes a key more than once; a key may be set once, and not be deleted as well"
    )]
    DuplicateKey,
    /// A transaction has more operations than allowed.
    #[error("the transaction has {count} operations, and the limit is {limit} (max_txn_ops)")]
    TooManyOperations {
        /// How many it has.
        count: usize,
        /// The limit.
        limit: usize,
    },
    /// A write would remove more than one may. Not carried out.
    #[error(
        "it would delete more than {max_keys} keys, or {max_bytes} bytes of keys and values, at once; delete smaller ranges"
    )]
    DeletionTooLarge {
        /// The most keys.
        max_keys: u64,
        /// The most bytes of keys and values.
        max_bytes: u64,
    },
    /// The compares and reads of a write would look at more than they may. Not carried out.
    #[error(
        "its compares and reads would look at more than {max_keys} keys, or {max_bytes} bytes of keys and values, while other writes wait; read in a request of its own"
    )]
    ScanTooLarge {
        /// The most keys.
        max_keys: u64,
        /// The most bytes of keys and values.
        max_bytes: u64,
    },
    /// A read found more than one answer may hold.
    #[error(
        "the answer would be larger than {limit} bytes; ask for fewer keys at a time, or read the range as a stream"
    )]
    AnswerTooLarge {
        /// The limit in bytes.
        limit: usize,
    },
    /// A write was carried out, but its answer is too large to be sent, or is no
    /// longer known.
    #[error("the write was carried out at revision {revision}, but its answer is not available: {reason}")]
    AnswerLost {
        /// The store's revision after it.
        revision: i64,
        /// Why.
        reason: &'static str,
    },
    /// An alarm says that there is no room for more. Not carried out.
    #[error(
        "the NOSPACE alarm is raised on member {member}: nothing more is stored; delete what is not needed and compact (`kvorum compact REVISION`), enlarge the disk, or raise `quota_bytes`. It ends by itself once there is room, or by `etcdctl alarm disarm` if somebody raised it"
    )]
    NoSpace {
        /// The first member that it is raised on.
        member: u64,
    },
    /// The keys with a prefix would take more bytes together than their quota permits. Not carried out.
    #[error(
        "the quota of {prefix:?} is {limit} bytes, and with this write its keys would take {bytes}; delete some of them, or have an administrator raise it (`kvorum quota set`)"
    )]
    QuotaExceeded {
        /// The prefix that has the quota, as text.
        prefix: String,
        /// The most bytes of keys and values.
        limit: u64,
        /// The bytes that they would take.
        bytes: u64,
    },
    /// An alarm says that the data may be damaged. Not carried out.
    #[error(
        "the CORRUPT alarm is raised on member {member}: keys are neither read nor changed; replace damaged members, and disarm it (`etcdctl alarm disarm`)"
    )]
    Corrupt {
        /// The first member that it is raised on.
        member: u64,
    },
    /// The idempotency key was used by another write.
    #[error("the idempotency key was already used for a different write; use a new one")]
    IdempotencyMismatch,
    /// The write's stamp is too old or from another cluster. This attempt was not executed, but an earlier
    /// one may have been.
    #[error(
        "the request's stamp is too old or from another cluster, and this attempt was not executed; retry with a new stamp only if no earlier attempt can have been executed"
    )]
    StaleStamp,
    /// The node or cluster is in a state in which the call makes no sense.
    #[error("{message}")]
    Conflict {
        /// A stable code: `already_initialized`, `membership_change_in_progress`, …
        code: &'static str,
        /// What to do.
        message: String,
    },
    /// The revision asked for was compacted.
    #[error("revision {requested} has been compacted; the oldest that can be read is {oldest}")]
    Compacted {
        /// The revision asked for.
        requested: i64,
        /// The oldest readable revision.
        oldest: i64,
    },
    /// The revision asked for is not written yet.
    #[error("revision {requested} is in the future; the current one is {current}")]
    FutureRevision {
        /// The revision asked for.
        requested: i64,
        /// The current revision.
        current: i64,
    },
    /// This node is not the leader, and the call may not be forwarded again.
    /// The request was certainly not carried out.
    #[error("node {node} is not the leader{}", leader.as_ref().map(|(id, addr)| format!("; node {id} at {addr} is")).unwrap_or_default())]
    NotLeader {
        /// The node that answers.
        node: NodeId,
        /// The leader it knows of, with its peer address.
        leader: Option<(NodeId, String)>,
    },
    /// The cluster has no leader or no majority. Not carried out.
    #[error("{reason}")]
    Unavailable {
        /// Why, and what to do.
        reason: String,
        /// When a retry makes sense.
        retry_after: Duration,
        /// True if the node has no cluster and is not about to get one, so that waiting does not help.
        has_no_cluster: bool,
    },
    /// Refused for the sake of others. Not carried out.
    #[error("{reason} (limit: {}); it was not carried out, try again in {} s", bound.name(), whole_seconds(*retry_after))]
    Overloaded {
        /// The bound that refused it.
        bound: Bound,
        /// The node, and the caller if that alone is held back.
        reason: String,
        /// When a retry makes sense.
        retry_after: Duration,
    },
    /// A read took too long. Nothing was changed.
    #[error("no answer within {0:?}; nothing was changed, retry")]
    ReadTimeout(Duration),
    /// A write's outcome is unknown: it may still commit.
    #[error(
        "the outcome is unknown ({reason}); the write may still commit: read the key, or retry with the same Idempotency-Key"
    )]
    Unknown {
        /// What happened to the request.
        reason: String,
    },
    /// The operation works but did not end in time; it goes on.
    #[error("{0}")]
    StillRunning(String),
    /// A node has not caught up with the log within the time limit; it goes on.
    #[error("{message}")]
    CatchUp {
        /// What to do.
        message: String,
        /// The learner's last matching log index, if it answered at all.
        matched_index: Option<u64>,
        /// The leader's last log index.
        last_log_index: Option<u64>,
    },
    /// The node can't read what was asked for, as its files are damaged there. Others may.
    #[error("node {node} can't read it, as its data is damaged there: {reason}")]
    Damaged {
        /// The node.
        node: NodeId,
        /// How the damage shows.
        reason: String,
    },
    /// The node is stopping because of an internal failure.
    #[error("node {node} failed: {reason}")]
    Internal {
        /// The node.
        node: NodeId,
        /// What failed.
        reason: String,
    },
}

/// The pause that a client is told to make before it tries an unavailable cluster again.
pub const RETRY_AFTER: Duration = Duration::from_secs(1);

/// The whole seconds to wait before a retry. A client that waited for zero seconds would spin.
pub fn whole_seconds(retry_after: Duration) -> u64 {
    retry_after.as_millis().div_ceil(1_000).max(1) as u64
}

impl Error {
    /// [`Self::Unavailable`] with the usual pause.
    pub fn unavailable(reason: impl Into<String>) -> Self {
        Self::Unavailable { reason: reason.into(), retry_after: RETRY_AFTER, has_no_cluster: false }
    }

    /// The same [`Self::Unavailable`], which says whether the node `lacks` a cluster.
    #[must_use]
    pub fn without_cluster(mut self, lacks: bool) -> Self {
        if let Self::Unavailable { has_no_cluster, .. } = &mut self {
            *has_no_cluster = lacks;
        }
        self
    }

    /// [`Self::Overloaded`] in the usual words of `bound`, with the usual pause.
    pub fn overloaded(node: NodeId, bound: Bound) -> Self {
        Self::Overloaded {
            bound,
            reason: format!("node {node} has {}", bound.words().1),
            retry_after: RETRY_AFTER,
        }
    }

    /// The stable machine-readable code.
    pub fn code(&self) -> &'static str {
        match self {
            Self::Invalid(_) => "invalid_request",
            Self::TooLarge { .. } => "too_large",
            Self::NotFound(_) => "not_found",
            Self::Unauthorized(_) => "invalid_cluster_secret",
            Self::ReadOnly { .. } => "read_only",
            Self::Access(refusal) => refusal.code(),
            Self::ConditionFailed { .. } => "condition_failed",
            Self::LeaseNotFound { .. } => "lease_not_found",
            Self::LeaseExists { .. } => "lease_exists",
            Self::LeaseTtlTooLarge { .. } => "lease_ttl_too_large",
            Self::KeyNotFound => "key_not_found",
            Self::DuplicateKey => "duplicate_key",
            Self::TooManyOperations { .. } => "too_many_operations",
            Self::DeletionTooLarge { .. } => "deletion_too_large",
            Self::ScanTooLarge { .. } => "scan_too_large",
            Self::AnswerTooLarge { .. } => "response_too_large",
            Self::AnswerLost { .. } => "response_unavailable",
            Self::NoSpace { .. } => "no_space",
            Self::QuotaExceeded { .. } => "quota_exceeded",
            Self::Corrupt { .. } => "corrupt_alarm",
            Self::IdempotencyMismatch => "idempotency_mismatch",
            Self::StaleStamp => "stale_stamp",
            Self::Conflict { code, .. } => code,
            Self::Compacted { .. } => "compacted",
            Self::FutureRevision { .. } => "future_revision",
            Self::NotLeader { .. } => "not_leader",
            Self::Unavailable { .. } => "unavailable",
            Self::Overloaded { bound, .. } if bound.is_one_callers() => "throttled",
            Self::Overloaded { .. } => "overloaded",
            Self::ReadTimeout(_) | Self::StillRunning(_) | Self::CatchUp { .. } => "timeout",
            Self::Unknown { .. } => "outcome_unknown",
            Self::Damaged { .. } => "storage_corrupt",
            Self::Internal { .. } => "internal",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_that_names_no_known_checksum_is_damaged_and_one_of_a_newer_format_is_not() {
        let is_damage = |reason: &str| {
            StorageError::Database { action: "opening the database", reason: reason.to_owned() }.is_damage()
        };
        assert!(is_damage("Corruption: Corrupt or unsupported checksum type: 12 in /data/000018.sst"));
        assert!(!is_damage(
            "Corruption: Corrupt or unsupported format_version 8 for magic 7 in /data/000018.sst"
        ));
    }
}
