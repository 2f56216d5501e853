//! The event source of the watch hub.

use std::time::Duration;

use kvorum_core::error::StorageError;
use kvorum_core::keyspace::KeySet;
use kvorum_mvcc::{PinnedView, ReadError, RevisionEvents};

use crate::store::{RecentEvents, StateMachineStore};

/// The changes that the hub delivers: recent ones from the event cache, older ones from storage.
pub trait History: Send + Sync + 'static {
    /// Returns the latest revision visible to readers. It never decreases.
    fn revision(&self) -> i64;

    /// Returns the compact revision, or zero if nothing has been compacted.
    fn compacted(&self) -> i64;

    /// See [`Store::gap_seen_by_watcher`](kvorum_mvcc::Store::gap_seen_by_watcher).
    fn gap_seen_by_watcher(&self, _next: i64) -> Option<i64> {
        None
    }

    /// Returns the event cache, which announces a revision only once [`Self::events`] can read it.
    fn recent(&self) -> &RecentEvents;

    /// Reads whole revisions in order, starting at `from`, until it has `limit` changes or `max_bytes` bytes,
    /// and at least one revision. With `keys`, it leaves out the events of other keys, and the revisions that have
    /// none but the last. May block.
    ///
    /// # Errors
    /// [`ReadError::Compacted`] if `from` has been compacted, [`ReadError::Storage`] if the read fails.
    fn events(
        &self,
        from: i64,
        limit: usize,
        max_bytes: usize,
        keys: Option<&KeySet>,
    ) -> Result<Vec<RevisionEvents>, ReadError>;

    /// Records that a page of a large revision could not be read.
    fn record_failure(&self, _: &StorageError) {}

    /// See [`StateMachineStore::must_unpin`].
    fn must_unpin(&self, _revision: i64, _age: Duration) -> bool {
        false
    }
}

impl History for StateMachineStore {
    fn revision(&self) -> i64 {
        self.mvcc().revision()
    }

    fn compacted(&self) -> i64 {
        self.mvcc().compacted_revision()
    }

    fn gap_seen_by_watcher(&self, next: i64) -> Option<i64> {
        self.mvcc().gap_seen_by_watcher(next)
    }

    fn recent(&self) -> &RecentEvents {
        self.recent()
    }

    fn events(
        &self,
        from: i64,
        limit: usize,
        max_bytes: usize,
        keys: Option<&KeySet>,
    ) -> Result<Vec<RevisionEvents>, ReadError> {
        let read = || {
            let latest = PinnedView::new(self.pinned_store())?;
            let is_compacted = from <= *latest.revisions().start();
            let retained = if is_compacted { self.recent().retained_view(from) } else { None };
            retained.unwrap_or(latest).events(from, limit, max_bytes, keys)
        };
        read().inspect_err(|error| {
            if let ReadError::Storage(error) = error {
                self.record_failure(error);
            }
        })
    }

    fn record_failure(&self, error: &StorageError) {
        self.record_corruption(error);
    }

    fn must_unpin(&self, revision: i64, age: Duration) -> bool {
        self.must_unpin(revision, age)
    }
}
