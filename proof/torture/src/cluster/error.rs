//! The failures of the harness itself, or of a cluster that must come back.

use std::io;
use std::time::Duration;

/// Why the harness can't go on.
#[derive(Debug, thiserror::Error)]
pub enum HarnessError {
    /// The system refused something.
    #[error("{what}: {error}")]
    Io {
        /// The thing that was tried.
        what: String,
        /// The system's reason.
        error: io::Error,
    },
    /// A program or a node refused something.
    #[error("{0}")]
    Refused(String),
    /// Certificates can't be made.
    #[error("making certificates: {0}")]
    Certificates(#[from] kvorum_certs::Error),
    /// An event that must come about did not.
    #[error("not within {waited:?}: {goal}; {seen}")]
    TooLate {
        /// How long it was waited for.
        waited: Duration,
        /// The event that must come about.
        goal: String,
        /// The state that was seen last.
        seen: String,
    },
}

impl HarnessError {
    /// For `map_err`: says what was tried.
    pub(crate) fn io(what: impl Into<String>) -> impl FnOnce(io::Error) -> Self {
        let what = what.into();
        move |error| Self::Io { what, error }
    }
}
