//! The error for options with which no node can start.

use kvorum_units::escape_controls;

/// Why the options were rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub(crate) struct FlagError {
    /// The process exit code: 2 for flags that cannot be parsed, 1 for everything else.
    pub code: u8,
    /// The error message. Programs compare these, so they match etcd's wherever etcd has one.
    pub message: String,
}

impl FlagError {
    pub(super) fn usage(message: impl Into<String>) -> Self {
        Self { code: 2, message: message.into() }
    }

    pub(super) fn failure(message: impl Into<String>) -> Self {
        let message: String = message.into();
        Self { code: 1, message: escape_controls(&message).into_owned() }
    }
}
