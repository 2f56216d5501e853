//! Why an archive can't be used.

/// Why an archive, or something in it, can't be written or read. Each message names the target and the
/// object, says what failed, and what to do.
#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    /// The text names no folder or bucket that can be used.
    #[error("{location:?} can't hold archives: {reason}")]
    Location {
        /// The text.
        location: String,
        /// Why not, and what to do.
        reason: String,
    },
    /// There is no such object.
    #[error("{object} is not in {target}: it was removed, or never there; look at what else the archive has")]
    Missing {
        /// The target.
        target: String,
        /// The name of the object in it.
        object: String,
    },
    /// An object is not as it was written, or could not be read again if it were written.
    #[error(
        "{object} in {target} is damaged: {reason}; bring it back from another copy of the archive, or do \
         without it"
    )]
    Damaged {
        /// The target.
        target: String,
        /// The name of the object in it.
        object: String,
        /// How it shows.
        reason: String,
    },
    /// An object is sealed, and not with the key that is given.
    #[error("{object} in {target} can't be opened: {reason}")]
    Sealed {
        /// The target.
        target: String,
        /// The name of the object in it.
        object: String,
        /// Whether there is no key or another one, and what to do.
        reason: &'static str,
    },
    /// An object is not sealed, although a key is given.
    #[error(
        "{object} in {target} is not sealed, so anybody who can write there may have made it; if it is from \
         before the archive had a key and you trust it, read it with --unencrypted-until TIME, the time at \
         which the key came"
    )]
    Unsealed {
        /// The target.
        target: String,
        /// The name of the object in it.
        object: String,
    },
    /// The target did not do as it was asked, or can't be reached.
    #[error("{action} {object} in {target} failed: {reason}; {remedy}")]
    Store {
        /// The target.
        target: String,
        /// The thing that was to be done.
        action: &'static str,
        /// The name of the object in it.
        object: String,
        /// Its answer, or the system's.
        reason: String,
        /// The way out.
        remedy: &'static str,
    },
}

impl ArchiveError {
    /// Whether one object is to blame, so that the others may still be of use: it is missing, damaged or
    /// not sealed.
    pub fn is_of_one_object(&self) -> bool {
        matches!(self, Self::Missing { .. } | Self::Damaged { .. } | Self::Unsealed { .. })
    }
}
