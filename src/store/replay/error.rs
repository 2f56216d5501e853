//! Replay errors, each naming the archive object that caused it.

use std::fmt;

use kvorum_archive::{Archive, ArchiveError, Position, Window};
use kvorum_core::error::StorageError;
use tokio::task::JoinError;

/// An archive object, identified by its start position.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Object {
    /// A base backup.
    Base(Position),
    /// A log segment.
    Segment(Position),
}

impl fmt::Display for Object {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (dir, Position { index, revision, time_ms }) = match self {
            Self::Base(begin) => ("base", begin),
            Self::Segment(begin) => ("log", begin),
        };
        write!(f, "{dir}/{index:020}-{revision:019}-{time_ms:013}")
    }
}

/// Why a replay failed.
#[derive(Debug, thiserror::Error)]
pub enum ReplayError {
    /// The archive cannot be read.
    #[error(transparent)]
    Archive(#[from] ArchiveError),
    /// An archive object is missing or corrupt, or does not produce the state that it records.
    #[error("{object} in the archive of cluster {cluster_id} is unusable: {reason}")]
    BadObject {
        /// The cluster.
        cluster_id: String,
        /// The object.
        object: Object,
        /// What is wrong with it.
        reason: String,
        /// The position up to which the log before it can be restored, if it is known.
        intact_until: Option<Position>,
    },
    /// There is no base backup yet.
    #[error("the archive of cluster {0} is empty: it has no base backup yet")]
    Empty(String),
    /// The archive does not cover the recovery target.
    #[error(
        "the archive of cluster {cluster_id} does not cover that point in time: {}",
        describe_windows(windows)
    )]
    OutOfRange {
        /// The cluster.
        cluster_id: String,
        /// The recovery windows that it covers.
        windows: Vec<Window>,
    },
    /// The revision never existed.
    #[error(
        "revision {revision} never existed: the revision was bumped to {next}, as happens after a restore"
    )]
    Skipped {
        /// The revision.
        revision: i64,
        /// The next revision that existed.
        next: i64,
    },
    /// A base backup cannot be extracted.
    #[error(transparent)]
    Unpack(#[from] kvorum_backup_format::ReadError),
    /// The state cannot be written or read.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

impl ReplayError {
    /// Attributes `error` to `object` if it concerns only that object.
    pub(super) fn at(archive: &Archive, object: Object, error: ArchiveError) -> Self {
        if error.is_object_error() {
            Self::bad_object(archive.cluster_id(), object, error)
        } else {
            Self::Archive(error)
        }
    }

    pub(super) fn bad_object(cluster_id: &str, object: Object, reason: impl fmt::Display) -> Self {
        let intact_until = match object {
            Object::Base(_) => None,
            Object::Segment(begin) => Some(begin),
        };
        Self::BadObject {
            cluster_id: cluster_id.to_owned(),
            object,
            reason: reason.to_string(),
            intact_until,
        }
    }
}

impl From<JoinError> for ReplayError {
    /// Converts the error of a panicked or canceled task.
    fn from(error: JoinError) -> Self {
        StorageError::Database { action: "replaying an archive", reason: error.to_string() }.into()
    }
}

/// Describes the restorable revisions.
fn describe_windows(windows: &[Window]) -> String {
    let spans = windows.iter().map(|window| format!("{} to {}", window.from.revision, window.to.revision));
    let spans: Vec<_> = spans.collect();
    if spans.is_empty() {
        return "it has no recovery window yet".to_owned();
    }
    format!("it covers revisions {}, and earlier ones that were not compacted", spans.join(", "))
}
