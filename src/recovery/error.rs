//! The error of a restore or a recovery.

use std::fmt;

use kvorum_core::error::StorageError;
use kvorum_mvcc::ReadError;

use crate::store::data_dir::DataDirError;

/// Why a restore or a recovery failed, or was refused.
#[derive(Debug)]
pub struct RecoveryError {
    /// Stable, machine-readable error code.
    pub code: &'static str,
    /// What failed.
    pub message: String,
    /// What to do about it.
    pub hint: Option<String>,
    /// Whether the line ends in the message are meant, and not part of a name.
    pub is_multiline: bool,
}

impl RecoveryError {
    /// Creates an error without a hint.
    pub fn new(code: &'static str, message: impl fmt::Display) -> Self {
        Self { code, message: message.to_string(), hint: None, is_multiline: false }
    }

    /// Adds a hint on what to do.
    #[must_use]
    pub fn hint(self, hint: impl Into<String>) -> Self {
        Self { hint: Some(hint.into()), ..self }
    }
}

impl fmt::Display for RecoveryError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.hint {
            Some(hint) => write!(f, "{}; {hint}", self.message),
            None => f.write_str(&self.message),
        }
    }
}

impl std::error::Error for RecoveryError {}

impl From<DataDirError> for RecoveryError {
    fn from(error: DataDirError) -> Self {
        Self::new("data_dir", error)
    }
}

impl From<StorageError> for RecoveryError {
    fn from(error: StorageError) -> Self {
        Self::new("storage", error)
    }
}

impl From<ReadError> for RecoveryError {
    fn from(error: ReadError) -> Self {
        Self::new("storage", error)
    }
}

/// Wraps an error about the restore source.
pub(super) fn source_error(error: impl fmt::Display) -> RecoveryError {
    RecoveryError::new("backup", error)
}
