//! The refusal of options by which no node can be started.

/// Why no node can be started.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub(crate) struct Refusal {
    /// The exit code of the process: 2 for flags that can't be read, 1 for all else.
    pub code: u8,
    /// The fault. Programs compare these texts, so they are etcd's where etcd has one.
    pub message: String,
}

impl Refusal {
    pub(super) fn usage(message: impl Into<String>) -> Self {
        Self { code: 2, message: message.into() }
    }

    pub(super) fn failure(message: impl Into<String>) -> Self {
        Self { code: 1, message: message.into() }
    }
}
