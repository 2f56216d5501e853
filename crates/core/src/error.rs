//! The two error types, which must never be confused.
//!
//! A [`StorageError`] is a local storage failure. It is never a replicated result, and it normally stops the
//! node, because a node that continues after a failed write might acknowledge data it does not have.
//! Corruption is the exception: the node may keep running until it is repaired, and reports it as
//! [`Error::StorageCorrupt`]. An [`Error`] is returned to a client. (A deterministic rejection that all replicas
//! agree on is neither: it is a [`crate::command::Rejection`] inside an outcome.)

use std::path::{Path, PathBuf};
use std::time::Duration;

use kvorum_api::{ErrorCode, TXN_TOO_DEEP};
use kvorum_rocksdb_manifest::ManifestError;

use crate::NodeId;
use crate::auth::{AuthError, Denial};
use crate::codec::DecodeError;
use crate::overload_limit::LimitKind;

/// What is too large in [`Error::never_fits`].
pub const REQUEST_MEMORY: &str = "the memory for the request";

/// A failure of this node's own storage. It stops the node, unless it is corruption that the node can
/// tolerate or repair.
#[derive(Debug, Clone, thiserror::Error)]
pub enum StorageError {
    /// RocksDB reported an error.
    #[error("{action} failed: {reason}")]
    Database {
        /// The operation that failed.
        action: &'static str,
        /// RocksDB's message.
        reason: String,
    },
    /// The operating system reported an error.
    #[error("{action} {path} failed: {reason}", path = path.display())]
    File {
        /// The operation that failed.
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The OS error message.
        reason: String,
    },
    /// Synced data is missing from the Raft log, although later data is present.
    #[error(
        "the Raft log is corrupt: {path} at byte {at}: {why}; starting without the missing entries could lose acknowledged writes; see docs/how-to/disaster-recovery.md, \"Corrupt Raft log\"",
        path = path.display()
    )]
    CorruptLog {
        /// The corrupt file.
        path: PathBuf,
        /// The byte offset at which the corruption begins.
        at: u64,
        /// How the corruption was detected.
        why: String,
    },
    /// The Raft log ends before the last applied entry.
    #[error(
        "the Raft log is truncated: it ends at {last}, but entries up to {applied} were applied; starting with it could lose acknowledged writes; see docs/how-to/disaster-recovery.md, \"Corrupt Raft log\""
    )]
    LogBehindState {
        /// The last entry in the log.
        last: String,
        /// The last entry applied to the state machine.
        applied: String,
    },
    /// A file is corrupt or missing.
    #[error("{path} is corrupt: {why}", path = path.display())]
    CorruptFile {
        /// The corrupt file.
        path: PathBuf,
        /// How the corruption was detected.
        why: String,
    },
    /// Stored bytes cannot be decoded.
    #[error("{what} is corrupt: {source}")]
    Corrupt {
        /// What was being read.
        what: &'static str,
        /// The decoding error.
        #[source]
        source: DecodeError,
    },
    /// A committed log entry was written by a newer release.
    #[error("cannot apply a log entry from a newer release: {0}; upgrade this node")]
    NewerRelease(DecodeError),
    /// Stored data decodes, but is incomplete or inconsistent.
    #[error("{action} failed: {reason}")]
    Inconsistent {
        /// The operation that failed.
        action: &'static str,
        /// What is inconsistent.
        reason: String,
    },
    /// A cache-only read needs a block that is not cached. This says nothing about the key; repeat the read with I/O.
    #[error("the data is not in the block cache")]
    NotCached,
    /// The store rejects writes after an earlier failure.
    #[error("writes are disabled because an earlier write failed: {0}")]
    Poisoned(Box<Self>),
}

/// Prefix of RocksDB's corruption messages.
const CORRUPTION: &str = "Corruption";
/// Fragments of such messages that do not indicate corruption: a file that cannot be opened (no descriptors,
/// no space, disk not mounted), or data written by a newer release.
const NOT_CORRUPTION: [&str; 6] =
    ["IO error", "nknown", "nsupported", "not supported", "nrecognized", "Forward incompatible"];

/// Fragments of messages about header and footer fields with values that no release has ever written. No
/// checksum covers these fields.
const INVALID_FORMAT: [&str; 2] = ["unsupported checksum type", "blob log header"];
/// The text that precedes an SST format version, and the highest version that a newer release could plausibly
/// have written. It has reached 7 in a dozen years.
const TABLE_FORMAT: (&str, u64) = ("unsupported format_version ", 14);

/// The texts of `ENOENT` and `ENOSPC`. RocksDB reports the operating system's errors only as text.
const NOT_FOUND: &str = "No such file or directory";
const DISK_FULL: &str = "No space left on device";

/// Returns the part of a RocksDB message that says what has happened. It ends before the first path, which the operator has
/// chosen and which must decide nothing.
fn without_paths(message: &str) -> &str {
    // These introduce a path. It may be relative, and so begin with any word.
    const INTRODUCTIONS: [&str; 5] = [" in ", " (in ", " from ", " for file ", " The file "];
    let introduced_at = INTRODUCTIONS.into_iter().filter_map(|words| message.find(words)).min();
    let (reason, _) = message.split_at(introduced_at.unwrap_or(message.len()));

    // Any other path follows a colon.
    let Some((before_slash, _)) = reason.split_once('/') else { return reason };
    before_slash.rsplit_once(": ").map_or(before_slash, |(reason, _)| reason)
}

/// Returns whether a RocksDB message definitely indicates corruption.
fn indicates_corruption(message: &str) -> bool {
    let reason = without_paths(message);
    if reason.contains(NOT_FOUND) {
        // `CURRENT` names a MANIFEST that is missing, or the MANIFEST another file. An unmounted disk has neither.
        let (message, _checked_dir) = message.rsplit_once(" (in ").unwrap_or((message, ""));
        return message.rsplit_once('/').is_some_and(|(_, file_name)| file_name.starts_with("MANIFEST-"));
    }
    if !reason.starts_with(CORRUPTION) {
        return false;
    }

    let (prefix, highest) = TABLE_FORMAT;
    let format = reason.split_once(prefix).and_then(|(_, rest)| rest.split(' ').next()?.parse().ok());
    let is_invalid_format = format > Some(highest) || INVALID_FORMAT.iter().any(|part| reason.contains(part));
    is_invalid_format || !NOT_CORRUPTION.iter().any(|part| reason.contains(part))
}

impl StorageError {
    /// Returns whether the operation failed because its disk is full.
    pub fn is_disk_full(&self) -> bool {
        if let Self::Poisoned(first) = self {
            return first.is_disk_full();
        }
        let (Self::Database { reason, .. } | Self::File { reason, .. }) = self else { return false };
        Self::describes_full_disk(reason)
    }

    /// Like [`Self::is_disk_full`], for an error of which only the `message` is left.
    pub fn describes_full_disk(message: &str) -> bool {
        without_paths(message).contains(DISK_FULL)
    }

    /// Returns whether the files are definitely corrupt. Retrying does not help then, but other replicas have
    /// the lost data.
    pub fn is_corruption(&self) -> bool {
        match self {
            Self::Database { reason, .. } => indicates_corruption(reason),
            Self::Poisoned(first) => first.is_corruption(),
            // A higher version was written by a newer release.
            Self::Corrupt { source: DecodeError::Version { found, known, .. }, .. } => found <= known,
            Self::Corrupt { source: DecodeError::UnknownTag { .. }, .. }
            | Self::File { .. }
            | Self::NewerRelease(_)
            | Self::NotCached => false,
            Self::Corrupt { .. }
            | Self::Inconsistent { .. }
            | Self::CorruptLog { .. }
            | Self::CorruptFile { .. }
            | Self::LogBehindState { .. } => true,
        }
    }

    /// Converts a `fault` found in the files of the database in `dir`.
    pub fn from_manifest_error(dir: &Path, fault: &ManifestError) -> Self {
        match fault {
            ManifestError::Corrupt { file, reason: why } => {
                Self::CorruptFile { path: dir.join(file), why: why.clone() }
            }
            ManifestError::Unknown { .. } => {
                Self::Database { action: "reading the MANIFEST", reason: fault.to_string() }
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

/// The error returned to a client whose request failed.
///
/// Each API maps it with one exhaustive `match`. [`Error::code`] is stable.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Error {
    /// The request is malformed or invalid.
    #[error("{0}")]
    Invalid(String),
    /// A size limit is exceeded.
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
    /// The requested resource does not exist.
    #[error("{0}")]
    NotFound(String),
    /// Credentials are missing or wrong.
    #[error("{0}")]
    Unauthorized(String),
    /// The node is closed to other hosts that have no credential. Not executed.
    #[error("{0}")]
    RemoteAccessDenied(String),
    /// The console is read-only on this node. Not executed.
    #[error("the console of node {node} is read-only; start the node with `--console full` to allow writes")]
    ReadOnly {
        /// The node.
        node: NodeId,
    },
    /// Authentication or authorization failed, or a change to users or roles is invalid.
    #[error(transparent)]
    Auth(#[from] AuthError),
    /// Like [`AuthError::Denied`], with the permission that the user lacks.
    #[error("{0}")]
    PermissionDenied(Box<Denial>),
    /// The write's condition did not hold.
    #[error("precondition failed: the key's modification revision is {mod_revision}")]
    ConditionFailed {
        /// The key's modification revision; zero if absent.
        mod_revision: i64,
        /// The store's revision at that time.
        revision: i64,
    },
    /// The lease does not exist or has expired.
    #[error("lease {id} does not exist")]
    LeaseNotFound {
        /// The lease id.
        id: i64,
    },
    /// The lease to be granted already exists.
    #[error("lease {id} already exists; choose another id, or omit it to have one assigned")]
    LeaseExists {
        /// The lease id.
        id: i64,
    },
    /// The requested lease TTL exceeds the maximum.
    #[error("lease TTL of {ttl} s exceeds the limit of {limit} s")]
    LeaseTtlTooLarge {
        /// The requested TTL, in seconds.
        ttl: i64,
        /// The maximum TTL, in seconds.
        limit: i64,
    },
    /// A put that keeps the current value or lease found no key.
    #[error("cannot keep the value or lease of a key that does not exist")]
    KeyNotFound,
    /// A transaction would change a key more than once.
    #[error(
        "the transaction changes a key more than once; a key may be put only once, and not both put and deleted"
    )]
    DuplicateKey,
    /// A transaction has more operations than allowed.
    #[error("the transaction has {count} operations, and the limit is {limit}; split it, or see max_txn_ops")]
    TooManyOperations {
        /// The number of operations.
        count: usize,
        /// The limit.
        limit: usize,
    },
    /// A write would delete too much at once. Not executed.
    #[error(
        "the request would delete more than {max_keys} keys, or {max_bytes} bytes, at once; delete them in chunks with `kvorum del --prefix --chunked PREFIX` or `etcdctl del FROM TO`"
    )]
    DeletionTooLarge {
        /// The maximum number of keys.
        max_keys: u64,
        /// The maximum bytes of keys and values.
        max_bytes: u64,
    },
    /// The compares and reads of a write would scan too much. Not executed.
    #[error(
        "the transaction's compares and reads would scan more than {max_keys} keys, or {max_bytes} bytes of keys and values, while blocking other writes; read in a separate request"
    )]
    ScanTooLarge {
        /// The maximum number of keys.
        max_keys: u64,
        /// The maximum bytes of keys and values.
        max_bytes: u64,
    },
    /// The puts of a transaction would rewrite or overwrite too many bytes. Not executed.
    #[error(
        "the puts of the transaction would rewrite or overwrite more than {max_bytes} bytes; put fewer keys at a time"
    )]
    RewriteTooLarge {
        /// The maximum bytes of values.
        max_bytes: u64,
    },
    /// What a write deletes or rewrites may not fit on the disk of a member. Not executed.
    #[error(
        "the request needs more than the {available_bytes} bytes of disk space that member {member} can spare, because old versions are kept until they are compacted; delete in chunks with `kvorum del --prefix --chunked --compact PREFIX` or with `etcdctl del FROM TO` and `etcdctl compact REVISION`, or enlarge the disk"
    )]
    InsufficientSpace {
        /// The bytes that it could have used.
        available_bytes: u64,
        /// The voter that has the least room.
        member: u64,
    },
    /// The result of a read exceeds the response size limit.
    #[error(
        "the response would be larger than {limit} bytes; request fewer keys at a time, stream the range, or see max_inflight_bytes"
    )]
    ResponseTooLarge {
        /// The limit in bytes.
        limit: usize,
    },
    /// A write was executed, but its response is too large to send or is no longer stored.
    #[error("the write was executed at revision {revision}, but its response is unavailable: {reason}")]
    ResponseUnavailable {
        /// The store's revision after the write.
        revision: i64,
        /// Why the response is unavailable.
        reason: &'static str,
    },
    /// The NOSPACE alarm is active. Not executed.
    #[error(
        "the NOSPACE alarm is raised on member {member}: no more data is accepted; see what takes the space with `kvorum du`, then delete unneeded keys and compact (`kvorum compact REVISION`), enlarge the disk, or raise `quota_bytes`. The alarm clears automatically once there is space; if it was raised manually, run `etcdctl alarm disarm`"
    )]
    NoSpace {
        /// The first member with the alarm.
        member: u64,
    },
    /// The write would exceed the quota of a key prefix. Not executed.
    #[error(
        "{}; delete some keys, or ask an administrator to raise the quota (`kvorum quota set`; with etcd's flags, it needs KVORUM_HTTP_ADDR)",
        match usage {
            Some((limit, bytes)) => format!("the quota of {prefix:?} is {limit} bytes, and this write would bring its usage to {bytes}"),
            None => format!("this write would exceed the quota of {prefix:?}"),
        }
    )]
    QuotaExceeded {
        /// The prefix that has the quota, as text.
        prefix: String,
        /// The quota and the usage that the write would result in, in bytes of keys and values. `None` if the
        /// caller may not read the prefix, because the usage reveals the length of its values.
        usage: Option<(u64, u64)>,
    },
    /// The CORRUPT alarm is active. Not executed.
    #[error(
        "the CORRUPT alarm is raised on member {member}: reads and writes are rejected; replace the corrupt members, then run `etcdctl alarm disarm`"
    )]
    CorruptAlarm {
        /// The first member with the alarm.
        member: u64,
    },
    /// The idempotency key was used by another write.
    #[error("the idempotency key was already used for a different write; use a new one")]
    IdempotencyMismatch,
    /// The write's stamp, a token that dates its first attempt, is too old or from another cluster.
    ///
    /// This attempt was not executed, but an earlier one may have been.
    #[error(
        "the request's stamp is too old or from another cluster, and this attempt was not executed; retry with a new stamp only if no earlier attempt can have been executed"
    )]
    StaleStamp,
    /// The request conflicts with the current state of the node or cluster.
    #[error("{message}")]
    Conflict {
        /// The kind of conflict, such as [`ErrorCode::AlreadyInitialized`].
        code: ErrorCode,
        /// The problem and its remedy.
        message: String,
    },
    /// The requested revision has been compacted.
    #[error("revision {requested} has been compacted; the oldest available revision is {oldest}")]
    Compacted {
        /// The requested revision.
        requested: i64,
        /// The oldest readable revision.
        oldest: i64,
    },
    /// The requested revision does not exist yet.
    #[error("revision {requested} is in the future; the current revision is {current}")]
    FutureRevision {
        /// The requested revision.
        requested: i64,
        /// The current revision.
        current: i64,
    },
    /// This node is not the leader, and the request may not be forwarded again. Not executed.
    #[error("node {node} is not the leader{}", leader.as_ref().map_or_default(|(id, addr)| format!("; node {id} at {addr} is")))]
    NotLeader {
        /// The responding node.
        node: NodeId,
        /// The known leader, with its peer address.
        leader: Option<(NodeId, String)>,
    },
    /// The cluster has no leader or no quorum. Not executed.
    #[error("{reason}")]
    Unavailable {
        /// The cause and its remedy.
        reason: String,
        /// How long to wait before retrying.
        retry_after: Duration,
        /// Whether the node neither belongs to a cluster nor is joining one, so that waiting will not help.
        has_no_cluster: bool,
    },
    /// The request was shed because of overload or throttling. Not executed.
    #[error("{reason} (limit: {}); not executed, retry in {} s", limit.name(), whole_seconds(*retry_after))]
    Overloaded {
        /// The limit that was reached.
        limit: LimitKind,
        /// A description naming the node, and the caller if only that caller is throttled.
        reason: String,
        /// How long to wait before retrying.
        retry_after: Duration,
    },
    /// A read timed out. Nothing was changed.
    #[error("read timed out after {0:?}; nothing was changed, retry")]
    ReadTimeout(Duration),
    /// A write's outcome is unknown: it may still commit.
    #[error(
        "the outcome is unknown ({reason}); the write may still commit: read the key, or retry with the same Idempotency-Key"
    )]
    Unknown {
        /// What happened to the request.
        reason: String,
    },
    /// The operation did not finish in time, and continues in the background.
    #[error("{0}")]
    StillRunning(String),
    /// A node did not catch up with the log in time, and is still catching up.
    #[error("{message}")]
    CatchUp {
        /// The problem and its remedy.
        message: String,
        /// The learner's last matching log index, if it has responded at all.
        matched_index: Option<u64>,
        /// The leader's last log index.
        last_log_index: Option<u64>,
    },
    /// The requested data is corrupt on this node. Other nodes may be able to serve it.
    #[error("node {node} cannot read the requested data because its storage is corrupt: {reason}")]
    StorageCorrupt {
        /// The node.
        node: NodeId,
        /// How the corruption was detected.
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

/// The default delay that clients are asked to wait before retrying.
pub const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Rounds a retry delay up to whole seconds, and to at least one so that clients do not spin.
pub fn whole_seconds(retry_after: Duration) -> u64 {
    retry_after.as_millis().div_ceil(1_000).max(1) as u64
}

impl Error {
    /// Returns the error for a request that needs `size` bytes of memory, although `option` allows only `limit` in all.
    pub fn never_fits(size: usize, limit: usize, option: &'static str) -> Self {
        Self::TooLarge { what: REQUEST_MEMORY, size, limit, option }
    }

    /// Returns the error for a transaction that is nested too deeply.
    pub fn txn_too_deep() -> Self {
        Self::Invalid(TXN_TOO_DEEP.to_owned())
    }

    /// Returns [`Self::Unavailable`] with the default retry delay.
    pub fn unavailable(reason: impl Into<String>) -> Self {
        Self::Unavailable { reason: reason.into(), retry_after: RETRY_AFTER, has_no_cluster: false }
    }

    /// Sets `has_no_cluster` on a [`Self::Unavailable`]. Other variants are returned unchanged.
    #[must_use]
    pub fn without_cluster(mut self, value: bool) -> Self {
        if let Self::Unavailable { has_no_cluster, .. } = &mut self {
            *has_no_cluster = value;
        }
        self
    }

    /// Returns [`Self::Overloaded`] with the default message of `limit` and the default retry delay.
    pub fn overloaded(node: NodeId, limit: LimitKind) -> Self {
        Self::Overloaded {
            limit,
            reason: format!("node {node} has {}", limit.name_and_description().1),
            retry_after: RETRY_AFTER,
        }
    }

    /// Returns whether the caller is authenticated but lacks a permission.
    pub fn is_permission_denied(&self) -> bool {
        matches!(self, Self::Auth(AuthError::Denied) | Self::PermissionDenied(_))
    }

    /// Returns the stable, machine-readable error code.
    pub fn code(&self) -> ErrorCode {
        match self {
            Self::Invalid(_) => ErrorCode::InvalidRequest,
            Self::TooLarge { .. } => ErrorCode::TooLarge,
            Self::NotFound(_) => ErrorCode::NotFound,
            Self::Unauthorized(_) => ErrorCode::InvalidClusterSecret,
            Self::RemoteAccessDenied(_) => ErrorCode::RemoteAccessDenied,
            Self::ReadOnly { .. } => ErrorCode::ReadOnly,
            Self::Auth(error) => error.code(),
            Self::PermissionDenied(_) => AuthError::Denied.code(),
            Self::ConditionFailed { .. } => ErrorCode::ConditionFailed,
            Self::LeaseNotFound { .. } => ErrorCode::LeaseNotFound,
            Self::LeaseExists { .. } => ErrorCode::LeaseExists,
            Self::LeaseTtlTooLarge { .. } => ErrorCode::LeaseTtlTooLarge,
            Self::KeyNotFound => ErrorCode::KeyNotFound,
            Self::DuplicateKey => ErrorCode::DuplicateKey,
            Self::TooManyOperations { .. } => ErrorCode::TooManyOperations,
            Self::DeletionTooLarge { .. } => ErrorCode::DeletionTooLarge,
            Self::ScanTooLarge { .. } => ErrorCode::ScanTooLarge,
            Self::RewriteTooLarge { .. } => ErrorCode::RewriteTooLarge,
            Self::InsufficientSpace { .. } => ErrorCode::InsufficientSpace,
            Self::ResponseTooLarge { .. } => ErrorCode::ResponseTooLarge,
            Self::ResponseUnavailable { .. } => ErrorCode::ResponseUnavailable,
            Self::NoSpace { .. } => ErrorCode::NoSpace,
            Self::QuotaExceeded { .. } => ErrorCode::QuotaExceeded,
            Self::CorruptAlarm { .. } => ErrorCode::CorruptAlarm,
            Self::IdempotencyMismatch => ErrorCode::IdempotencyMismatch,
            Self::StaleStamp => ErrorCode::StaleStamp,
            Self::Conflict { code, .. } => code.clone(),
            Self::Compacted { .. } => ErrorCode::Compacted,
            Self::FutureRevision { .. } => ErrorCode::FutureRevision,
            Self::NotLeader { .. } => ErrorCode::NotLeader,
            Self::Unavailable { .. } => ErrorCode::Unavailable,
            Self::Overloaded { limit, .. } if limit.is_per_caller() => ErrorCode::Throttled,
            Self::Overloaded { .. } => ErrorCode::Overloaded,
            Self::ReadTimeout(_) | Self::StillRunning(_) | Self::CatchUp { .. } => ErrorCode::Timeout,
            Self::Unknown { .. } => ErrorCode::OutcomeUnknown,
            Self::StorageCorrupt { .. } => ErrorCode::StorageCorrupt,
            Self::Internal { .. } => ErrorCode::Internal,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_checksum_type_is_corruption_but_newer_format_is_not() {
        let is_corruption = |reason: &str| {
            StorageError::Database { action: "opening the database", reason: reason.to_owned() }
                .is_corruption()
        };
        assert!(is_corruption("Corruption: Corrupt or unsupported checksum type: 12 in /data/000018.sst"));
        assert!(!is_corruption(
            "Corruption: Corrupt or unsupported format_version 8 for magic 7 in /data/000018.sst"
        ));
    }

    /// The messages are those of RocksDB 11.8.
    #[test]
    fn directory_name_decides_nothing() {
        let names = [
            "data",
            "newer",
            "my unknown disk",
            "MANIFEST-1",
            "IO error",
            "blob log header",
            "unsupported format_version 99 x",
            NOT_FOUND,
            DISK_FULL,
        ];
        for (message, is_corruption, is_disk_full) in [
            (
                "Corruption: block checksum mismatch: stored = 1, computed = 2, type = 4  in DIR/8.sst offset 0",
                true,
                false,
            ),
            (
                "Corruption: truncated block read from DIR/8.sst offset 0, expected 9 bytes, got 1",
                true,
                false,
            ),
            (
                "Corruption: Sst file size mismatch: DIR/8.sst. Size recorded in manifest 9, actual size 1",
                true,
                false,
            ),
            ("Corruption: checksum mismatch  The file DIR/MANIFEST-5 may be corrupted.", true, false),
            ("Corruption: Blob CRC mismatch (in DIR)", true, false),
            ("Corruption: VersionEdit: unknown tag  The file DIR/MANIFEST-5 may be corrupted.", false, false),
            ("Corruption: Corrupt or unsupported format_version 8 for magic 7 in DIR/8.sst", false, false),
            ("Corruption: Unrecognized feature in block footer (reserved bits set)", false, false),
            (
                "IO error: No such file or directory: While opening a file: DIR/MANIFEST-5: No such file",
                true,
                false,
            ),
            ("IO error: No such file or directory: While open a file: DIR/8.sst: No such file", false, false),
            (
                "IO error: No such file or directory: While opening: DIR/MANIFEST-5: No such file (in DIR)",
                true,
                false,
            ),
            ("IO error: While open a file for random read: DIR/8.sst: Too many open files", false, false),
            (
                "IO error: No space left on device: While appending to file: DIR/8.log: No space left",
                false,
                true,
            ),
        ] {
            for dir in names.iter().flat_map(|name| [format!("/srv/{name}/state"), format!("{name}/state")]) {
                let error =
                    StorageError::Database { action: "reading", reason: message.replace("DIR", &dir) };
                assert_eq!(
                    (error.is_corruption(), error.is_disk_full()),
                    (is_corruption, is_disk_full),
                    "{error}"
                );
            }
        }
    }
}
