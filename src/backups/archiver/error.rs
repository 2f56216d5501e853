//! The reasons for which nothing is archived at the moment.

use std::time::{Duration, Instant};

use kvorum_archive::ArchiveError;

use crate::error::StorageError;

/// Why something was not archived.
#[derive(Debug, thiserror::Error)]
pub(super) enum Trouble {
    /// The target did not do as it should.
    #[error(transparent)]
    Target(#[from] ArchiveError),
    /// The log behind the archive's end can't be shipped any more.
    #[error("the log does not continue from the archive: {0}")]
    Gap(&'static str),
    /// The folder of the target is another one, without the archive.
    #[error(
        "another folder has the path of the target, and the archive of cluster {cluster} is not in it: mount the disk that has it; if a new one is to begin there, restart the nodes"
    )]
    Moved {
        /// The cluster.
        cluster: String,
    },
    /// The disk has no room for what a copy of the state keeps there.
    #[error("the state is not copied to the archive: this node's disk is nearly full; make room on it")]
    Short,
    /// This node can't read its own log or state.
    #[error("this node can't read what is to be archived: {0}")]
    Node(#[from] StorageError),
    /// This node does not lead any more, or stops.
    #[error("this node does not lead")]
    NotLeading,
}

/// When something may be tried next, and why it failed the last time.
#[derive(Debug, Default)]
pub(super) struct Retry {
    pub(super) not_before: Option<Instant>,
    pub(super) pause: Duration,
    pub(super) failure: Option<String>,
}

impl Retry {
    pub(super) fn is_due(&self) -> bool {
        self.not_before.is_none_or(|at| at <= Instant::now())
    }

    /// Doubles the pause, which stays between the first and the longest one.
    pub(super) fn put_off(&mut self, (first, longest): (Duration, Duration), failure: String) {
        let pause = (self.pause * 2).clamp(first, longest);
        *self = Self { not_before: Some(Instant::now() + pause), pause, failure: Some(failure) };
    }
}
