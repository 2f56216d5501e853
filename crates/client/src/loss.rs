//! The reasons for which a session or a lock is lost.

use crate::Error;

/// Why a lock or leadership was lost. Another client may hold it now.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
#[non_exhaustive]
pub struct Loss {
    /// The kind of loss.
    pub cause: LossCause,
    /// The known details.
    pub message: String,
}

/// The cause of a [`Loss`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum LossCause {
    /// The owner's key no longer exists. The end of its lease also deletes it.
    KeyDeleted,
    /// The cluster reported that the lease has expired or was revoked.
    LeaseEnded,
    /// The cluster rejected the credentials or permissions of the renewals until the lease may have expired.
    Denied,
    /// No renewal was acknowledged within the TTL, for any other reason.
    NotRenewed,
}

impl From<Loss> for Error {
    fn from(loss: Loss) -> Self {
        Self::LeaseLost { message: loss.message }
    }
}
