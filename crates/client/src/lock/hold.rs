//! Holds: locks that last for a minimum time, whatever becomes of their holder.
//!
//! A key cannot be put back at the head of the queue, so a participant that wants a hold creates a second key together
//! with its own. Both have the same create revision, and so the same place. Once it has the lock, it moves the second
//! key to a lease that nobody renews. Every later participant, of any client, waits for both keys.

use std::time::Duration;

use bytes::Bytes;

use super::Ownership;
use crate::{Error, Operation, Put, Session, Txn};

/// Follows a participant's key in the name of the key of its hold.
pub const HOLD_SUFFIX: &str = ".hold";

/// Returns the key of the hold that belongs to the participant's key `owner`.
pub(super) fn key(owner: &[u8]) -> Bytes {
    [owner, HOLD_SUFFIX.as_bytes()].concat().into()
}

impl Session {
    /// Keeps the lock from its next holder for at least `time` from now, even if this session ends or is lost.
    /// `held` must have been acquired with [`LockOptions::reserves_hold`](crate::LockOptions::reserves_hold).
    ///
    /// # Errors
    /// `LeaseLost` if `held` no longer has a reserved hold; otherwise the same as [`crate::Client::lease_grant`] and
    /// [`crate::Client::txn`].
    pub async fn start_hold(&self, held: &Ownership, time: Duration) -> Result<(), Error> {
        let key = key(&held.key);
        let lease = self.client().lease_grant(time).await?.id;

        // Without a value, the put keeps the one that names the holder.
        let put = Put { key: key.clone(), lease: Some(lease), ..Put::default() };
        let txn = Txn::new()
            .when(held.has_created(&held.key))
            .when(held.has_created(&key))
            .then(Operation::Put(put));
        if self.client().retryable_txn(&txn).await?.succeeded {
            return Ok(());
        }
        let message = format!("a key of lease {} was deleted before its hold began", self.lease());
        Err(Error::LeaseLost { message })
    }

    /// Ends the hold of `held` early. The lock is then free as soon as the session ends.
    ///
    /// # Errors
    /// Same as [`crate::Client::txn`].
    pub async fn end_hold(&self, held: &Ownership) -> Result<(), Error> {
        self.delete_own(held, &key(&held.key)).await
    }
}
