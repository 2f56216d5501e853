//! The event source of the watch hub.

use crate::mvcc::{ReadError, RevisionEvents};
use crate::store::{RecentEvents, StateMachineStore};

/// The changes that the hub delivers: recent ones from the event cache, older ones from storage.
pub trait History: Send + Sync + 'static {
    /// Returns the latest revision visible to readers. It never decreases.
    fn revision(&self) -> i64;

    /// Returns the compact revision, or zero if nothing has been compacted.
    fn compacted(&self) -> i64;

    /// Returns the event cache, which announces a revision only once [`Self::events`] can read it.
    fn recent(&self) -> &RecentEvents;

    /// Reads whole revisions in order, starting at `from`, until it has `limit` changes or `max_bytes` bytes,
    /// and at least one revision. May block.
    ///
    /// # Errors
    /// [`ReadError::Compacted`] if `from` has been compacted, [`ReadError::Storage`] if the read fails.
    fn events(&self, from: i64, limit: usize, max_bytes: usize) -> Result<Vec<RevisionEvents>, ReadError>;
}

impl History for StateMachineStore {
    fn revision(&self) -> i64 {
        self.store().revision()
    }

    fn compacted(&self) -> i64 {
        self.store().compacted_revision()
    }

    fn recent(&self) -> &RecentEvents {
        self.recent()
    }

    fn events(&self, from: i64, limit: usize, max_bytes: usize) -> Result<Vec<RevisionEvents>, ReadError> {
        let events = self.store().events(from, limit, max_bytes);
        if let Err(ReadError::Storage(error)) = &events {
            self.record_corruption(error);
        }
        events
    }
}
