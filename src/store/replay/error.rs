//! The reasons for which a replay makes no state, each with the object of the archive that is to blame.

use std::fmt;

use kvorum_archive::{Archive, ArchiveError, Position, Window};
use tokio::task::JoinError;

use crate::error::StorageError;

/// An object of an archive, by the position at which it begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Object {
    /// A copy of the state.
    Base(Position),
    /// A segment of the log.
    Segment(Position),
}

impl fmt::Display for Object {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (folder, Position { index, revision, time_ms }) = match self {
            Self::Base(begin) => ("base", begin),
            Self::Segment(begin) => ("log", begin),
        };
        write!(f, "{folder}/{index:020}-{revision:019}-{time_ms:013}")
    }
}

/// Why a state was not made.
#[derive(Debug, thiserror::Error)]
pub enum ReplayError {
    /// The target can't be read.
    #[error(transparent)]
    Archive(#[from] ArchiveError),
    /// An object of the archive is missing, damaged, or does not lead to the state that it names.
    #[error("{object} in the archive of cluster {cluster_id} can't be used: {reason}")]
    Spoiled {
        /// The cluster.
        cluster_id: String,
        /// The object.
        object: Object,
        /// How it shows.
        reason: String,
    },
    /// There is no copy of the state yet.
    #[error("the archive of cluster {0} is empty: its first copy of the state is not there yet")]
    Empty(String),
    /// The archive does not have the moment.
    #[error("the archive of cluster {cluster_id} does not have that moment: {}", revisions_in(windows))]
    Outside {
        /// The cluster.
        cluster_id: String,
        /// The moments that it has.
        windows: Vec<Window>,
    },
    /// There never was such a revision.
    #[error("there never was a revision {revision}: revisions went on at {next}, as after a restore")]
    Skipped {
        /// The revision.
        revision: i64,
        /// The next one that there was.
        next: i64,
    },
    /// A copy of the state can't be written.
    #[error(transparent)]
    Unpack(#[from] kvorum_backup_format::ReadError),
    /// The state can't be written or read.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

impl ReplayError {
    /// The same for an error that has come with an object.
    pub(super) fn at(archive: &Archive, object: Object, error: ArchiveError) -> Self {
        if error.is_of_one_object() {
            Self::spoiled(archive.cluster_id(), object, error)
        } else {
            Self::Archive(error)
        }
    }

    pub(super) fn spoiled(cluster_id: &str, object: Object, reason: impl fmt::Display) -> Self {
        Self::Spoiled { cluster_id: cluster_id.to_owned(), object, reason: reason.to_string() }
    }
}

impl From<JoinError> for ReplayError {
    /// A task has not ended as it should.
    fn from(error: JoinError) -> Self {
        StorageError::Database { action: "replaying an archive", reason: error.to_string() }.into()
    }
}

/// The revisions that can be restored.
fn revisions_in(windows: &[Window]) -> String {
    let spans = windows.iter().map(|window| format!("{} to {}", window.from.revision, window.to.revision));
    let spans: Vec<_> = spans.collect();
    if spans.is_empty() {
        return "it has none yet".to_owned();
    }
    format!("it has the revisions {}, and earlier ones that were not compacted", spans.join(", "))
}
