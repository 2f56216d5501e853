//! A view of the store that outlives the call that created it, for responses that are read while they are sent.

pub(super) mod range_tail;

use std::fmt;
use std::ops::{Deref, RangeInclusive};
use std::sync::Arc;

use kvorum_core::error::StorageError;
use kvorum_core::keyspace::KeySet;

use crate::engine::DbView;
use crate::schema::Head;
use crate::view::View;
use crate::{LargeRevision, ReadError, RevisionEvents, Store};

type Snapshot<'a> = (Arc<DbView<'a>>, Head);

self_cell::self_cell! {
    struct Pinned {
        owner: Box<dyn Deref<Target = Store> + Send + Sync>,
        #[not_covariant]
        dependent: Snapshot,
    }
}

/// The state of a store at one batch boundary. Neither writes nor a compaction change it, and RocksDB cannot
/// reclaim what they delete until the last clone is dropped.
#[derive(Clone)]
pub struct PinnedView(Arc<Pinned>);

impl PinnedView {
    /// Pins the current state of `store`, which stays open as long as the view.
    ///
    /// # Errors
    /// [`StorageError`] if the store's head cannot be read.
    pub fn new(store: impl Deref<Target = Store> + Send + Sync + 'static) -> Result<Self, StorageError> {
        let pinned = Pinned::try_new(Box::new(store), |store| {
            View::new(&store.shared).map(|view| (view.db, view.head))
        });
        pinned.map(Arc::new).map(Self)
    }

    /// Returns the revisions whose events it has, from the compacted one to the latest.
    pub fn revisions(&self) -> RangeInclusive<i64> {
        self.with(|view| view.head.oldest()..=view.head.revision)
    }

    /// Like [`Store::events`], but returns a first revision that is too large for memory as a [`LargeRevision`].
    ///
    /// # Errors
    /// [`ReadError::Compacted`] if `from` has been compacted, and [`ReadError::Storage`] if the storage fails.
    pub fn events(
        &self,
        from: i64,
        limit: usize,
        max_bytes: usize,
        keys: Option<&KeySet>,
    ) -> Result<Vec<RevisionEvents>, ReadError> {
        let events = self.with(|view| view.events(from, limit, max_bytes, keys))?;
        if !events.is_empty() || from > *self.revisions().end() {
            return Ok(events);
        }
        Ok(LargeRevision::first_from(self, from)?.into_iter().map(RevisionEvents::from).collect())
    }

    pub(super) fn with<T>(&self, read: impl FnOnce(&mut View<'_>) -> T) -> T {
        self.0.with_dependent(|store, (db, head)| {
            read(&mut View { shared: &store.shared, db: Arc::clone(db), head: *head, gaps: None })
        })
    }
}

impl fmt::Debug for PinnedView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PinnedView").field("revision", &self.with(|view| view.head.revision)).finish()
    }
}
