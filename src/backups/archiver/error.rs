//! Archiver errors and retry backoff.

use std::time::{Duration, Instant};

use kvorum_archive::ArchiveError;
use kvorum_core::error::StorageError;
use kvorum_units::shell_quote;

/// Why an archiving attempt failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum ArchiverError {
    /// An operation on the target failed.
    #[error(transparent)]
    Target(#[from] ArchiveError),
    /// The log after the end of the archive can no longer be shipped.
    #[error("the log does not continue from the end of the archive: {0}")]
    Gap(&'static str),
    /// The target path may now refer to a different directory, without the archive.
    #[error(
        "{target} no longer has the archive of cluster {cluster}: mount the share or disk that holds it. Only if the archive is gone for good, start a new one there, on this node's machine: kvorum backup confirm {cluster} --from {from} --new", from = shell_quote(target)
    )]
    Moved {
        /// Cluster id.
        cluster: String,
        /// The directory.
        target: String,
    },
    /// The disk is too full for the files that a base backup pins.
    #[error("base backup not archived: this node's disk is nearly full; free some space")]
    LowDisk,
    /// This node cannot read its own log or state.
    #[error("failed to read the data to archive: {0}")]
    Node(#[from] StorageError),
    /// This node lost leadership or is shutting down.
    #[error("this node is not the leader")]
    NotLeader,
}

/// Backoff state of a failed operation: when to retry, and the last error.
#[derive(Debug, Default)]
pub(super) struct Retry {
    pub(super) not_before: Option<Instant>,
    pub(super) backoff: Duration,
    pub(super) failure: Option<String>,
}

impl Retry {
    pub(super) fn is_due(&self) -> bool {
        self.not_before.is_none_or(|at| at <= Instant::now())
    }

    /// Records a failure and doubles the backoff, clamped to `min..=max`.
    pub(super) fn back_off(&mut self, (min, max): (Duration, Duration), failure: String) {
        let backoff = (self.backoff * 2).clamp(min, max);
        *self = Self { not_before: Some(Instant::now() + backoff), backoff, failure: Some(failure) };
    }
}
