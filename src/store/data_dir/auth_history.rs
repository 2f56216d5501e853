//! Remembers outside the state that the cluster has had authentication enabled, and so is not closed by default (I19).
//!
//! A repair empties the state. The node would then take its cluster for a closed one, and reject the peers that refill it.

use kvorum_core::error::StorageError;

use super::{DataDir, Marker};

const MARKER: &str = "auth-was-enabled";

impl DataDir {
    /// Returns whether this node has ever seen authentication enabled.
    pub fn was_auth_enabled(&self) -> bool {
        Marker::load(self, MARKER).is_set()
    }

    /// Durably records that authentication has been enabled.
    ///
    /// # Errors
    /// [`StorageError`] on I/O errors.
    pub fn record_auth_enabled(&self) -> Result<(), StorageError> {
        if self.was_auth_enabled() { Ok(()) } else { Marker::load(self, MARKER).set(true) }
    }
}
