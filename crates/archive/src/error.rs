//! Archive errors.

/// An error reading or writing an archive. Each message names the target and the object, says what failed,
/// and suggests a fix.
#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    /// The location is not a usable directory or bucket.
    #[error("invalid archive location {location:?}: {reason}")]
    Location {
        /// The location as given, with credentials redacted.
        location: String,
        /// What is wrong, and how to fix it.
        reason: String,
    },
    /// The object does not exist.
    #[error(
        "{object} not found in {target}: it was removed or never existed; check what else the archive contains"
    )]
    Missing {
        /// The target's location.
        target: String,
        /// The object's name.
        object: String,
    },
    /// An object is corrupt, or could not be read back if it were written.
    #[error(
        "{object} in {target} is corrupt: {reason}; restore it from another copy of the archive, or do \
         without it"
    )]
    Corrupt {
        /// The target's location.
        target: String,
        /// The object's name.
        object: String,
        /// Which check failed.
        reason: String,
    },
    /// An object is encrypted, and the key is missing or different.
    #[error("cannot decrypt {object} in {target}: {reason}")]
    WrongKey {
        /// The target's location.
        target: String,
        /// The object's name.
        object: String,
        /// Whether the key is missing or different, and how to fix it.
        reason: &'static str,
    },
    /// An object is not encrypted, although a key is configured.
    #[error(
        "{object} in {target} is not encrypted, so anyone with write access could have forged it; if it \
         predates the archive's key and you trust it, pass --unencrypted-until TIME, with the time at \
         which the key was introduced"
    )]
    Unencrypted {
        /// The target's location.
        target: String,
        /// The object's name.
        object: String,
    },
    /// An operation on the target failed, or the target is unreachable.
    #[error("{action} {object} in {target} failed: {reason}; {remedy}")]
    Store {
        /// The target's location.
        target: String,
        /// The operation that failed.
        action: &'static str,
        /// The object's name.
        object: String,
        /// The error from the object store or the OS.
        reason: String,
        /// The suggested fix.
        remedy: &'static str,
    },
}

impl ArchiveError {
    /// Returns whether the error affects only one object (missing, corrupt or unencrypted), so that others
    /// may still be usable.
    pub fn is_object_error(&self) -> bool {
        matches!(self, Self::Missing { .. } | Self::Corrupt { .. } | Self::Unencrypted { .. })
    }
}
