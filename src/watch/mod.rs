//! Watches: deliver every change to a key range exactly once and in order, from any revision that has not
//! been compacted.
//!
//! A client opens a [`WatchSession`] and creates watchers in it. The store's `changes` on disk are the source
//! of truth; this module only advances a cursor over them for each watcher. Two tasks do all the work,
//! regardless of the number of watchers:
//!
//! ```text
//!             push                 dispatch                     next()
//!  apply ───────────▶ RecentEvents ───────▶ synced watchers ──▶ session's queue ──▶ client
//!                          │                    ▲    │ queue full
//!                          ▼          caught up │    ▼
//!  store (disk) ───────────┴──── catch up ──▶ unsynced watchers
//! ```
//!
//! - **Dispatch** (`hub`) follows the latest revisions. It looks up the watchers of the changed keys
//!   (`index`) and appends a pointer to the shared revision to the queue of each of their sessions. All
//!   synced watchers share its cursor.
//! - **Catch-up** (`catch_up`) serves watchers that started at an old revision or whose session's queue was
//!   full, one bounded batch of history at a time, which they share. A watcher that has caught up moves to
//!   dispatch under the hub's lock, so that no revision is missed or delivered twice.
//!
//! This module knows nothing of wire protocols, Raft or the cluster's clock. It guarantees:
//!
//! - A watcher receives exactly the changes to its range from its start revision on, each once, in revision
//!   order, with the changes of one revision in one message (unless it requested fragments). Otherwise it is
//!   canceled with the compact revision.
//! - A progress message with revision R comes after every change up to R.
//! - Complete event messages, progress messages, and `Created` for a watcher without a start revision are
//!   resume points: a client that watches again after their revision, on any node, misses and repeats
//!   nothing.
//! - Apply never waits for a watcher. A session that is not read holds a bounded queue and nothing else; its
//!   watchers resume where they left off once the queue drains.
//! - Installing a peer's snapshot is not an event: revisions only grow, and the changes up to the snapshot's
//!   revision are read from the new state.
//!
//! The frontends pull messages (`etcd_api/services/watch.rs`, `network/v1/watch.rs`) and encode large ones
//! incrementally, so that a revision is in memory only once however many slow clients receive it. A large
//! deletion is not in memory at all: each watcher reads it from disk (`event_pages`). At shutdown, the hub closes the sessions first, with a status that makes clients fail over.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kvorum_core::auth::AuthError;
use kvorum_core::keyspace::{KeyRange, Record};
use kvorum_mvcc::{ChangeKind, Event, RevisionEvents};

mod account;
mod catch_up;
mod event_pages;
mod history;
mod hub;
mod index;
mod interval_tree;
mod metrics;
mod queue;
mod session;
mod watcher;

pub use event_pages::EventPages;
pub use history::History;
pub use hub::WatchHub;
pub use metrics::WatchCounters;
pub use session::WatchSession;

/// The watch ID in messages that concern all watchers of a session. No watcher has this ID.
pub const ALL_WATCHERS: i64 = -1;

/// The key range and options of a new watcher.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "independent options, as in the client's request")]
pub struct WatchRequest {
    /// The keys to watch.
    pub keys: KeyRange,
    /// The start revision, inclusive. `None` watches future changes only.
    pub from: Option<i64>,
    /// Include the previous record in each event.
    pub with_previous: bool,
    /// Filter out put events.
    pub no_put: bool,
    /// Filter out delete events.
    pub no_delete: bool,
    /// Send periodic progress notifications while the watcher is idle.
    pub progress: bool,
    /// Split a large revision over several messages.
    pub fragment: bool,
    /// The watch ID. `None` lets the server assign one.
    pub id: Option<i64>,
}

impl WatchRequest {
    /// Returns a request for all future changes to `keys`.
    pub fn new(keys: KeyRange) -> Self {
        Self {
            keys,
            from: None,
            with_previous: false,
            no_put: false,
            no_delete: false,
            progress: false,
            fragment: false,
            id: None,
        }
    }
}

/// The reason why a watcher could not be created.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CreateWatchError {
    /// The ID is in use in this session, or is [`ALL_WATCHERS`].
    #[error("the watch ID is already in use on this stream; choose another, or let the server assign one")]
    DuplicateId,
    /// A watcher limit of the session or the node has been reached.
    #[error("the limit of {limit} watchers has been reached; cancel some, or read the pending responses")]
    TooMany {
        /// The limit that was reached.
        limit: usize,
    },
    /// The memory for long keys of watchers is used up.
    #[error("the keys of the watchers take too much memory; cancel some, or watch shorter prefixes")]
    KeysTooLarge,
}

/// The reason why a watcher was canceled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CancelReason {
    /// The client canceled it.
    ByClient,
    /// The next revision that it needs has been compacted.
    Compacted {
        /// The oldest revision from which a new watcher can start.
        compacted: i64,
    },
    /// The client has lost read permission on the keys.
    Forbidden(AuthError),
}

/// A message from a session to its client.
#[derive(Debug, Clone)]
pub enum WatchMessage {
    /// The watcher was created. Always its first message.
    Created {
        /// The watch ID.
        id: i64,
        /// The store's revision at creation.
        revision: i64,
    },
    /// Events in revision order. Those of one revision are in one message, unless `more` is set.
    Events {
        /// The watch ID.
        id: i64,
        /// The revision of the last event. A client may resume after it, unless `more` is set.
        revision: i64,
        /// The events; never empty.
        events: Vec<WatchEvent>,
        /// Whether the last revision continues in the next message.
        more: bool,
    },
    /// The events of one revision that is too large for memory. They must be read before the next message, and
    /// there may turn out to be none.
    LargeRevision {
        /// The watch ID.
        id: i64,
        /// The revision.
        revision: i64,
        /// The events.
        events: EventPages,
    },
    /// All events up to `revision` have been delivered.
    Progress {
        /// The watch ID, or [`ALL_WATCHERS`] in response to a progress request.
        id: i64,
        /// The revision up to which events have been delivered.
        revision: i64,
    },
    /// The watcher was canceled. Its last message, unless the client then cancels a compacted watcher.
    Canceled {
        /// The watch ID.
        id: i64,
        /// The store's current revision.
        revision: i64,
        /// The reason for the cancellation.
        reason: CancelReason,
    },
    /// The node is shutting down. No message follows, and the client can resume on another node.
    Closed,
}

/// A change as delivered to a watcher. The underlying data is shared between all watchers.
#[derive(Clone)]
pub struct WatchEvent {
    source: Arc<RevisionEvents>,
    index: usize,
    with_previous: bool,
}

impl WatchEvent {
    /// Returns all events of a revision, with their previous records.
    #[cfg(test)]
    pub(crate) fn from_revision(revision: &Arc<RevisionEvents>) -> Vec<Self> {
        let event_at = |at| Self { source: Arc::clone(revision), index: at, with_previous: true };
        (0..revision.events.len()).map(event_at).collect()
    }

    /// Returns the revision of the change.
    pub fn revision(&self) -> i64 {
        self.source.revision
    }

    /// Returns whether the key was put or deleted.
    pub fn kind(&self) -> ChangeKind {
        self.event().kind
    }

    /// Returns the key.
    pub fn key(&self) -> &Bytes {
        &self.event().key
    }

    /// Returns the new record, or `None` for a delete.
    pub fn record(&self) -> Option<&Record> {
        self.event().record.as_ref()
    }

    /// Returns the previous record, if it was requested, existed and has not been compacted.
    pub fn previous(&self) -> Option<&Record> {
        if self.with_previous { self.event().previous.as_ref() } else { None }
    }

    /// Returns the size of the key and of the included values, in bytes.
    pub fn bytes(&self) -> usize {
        let value = |record: Option<&Record>| record.map_or(0, |record| record.value.len());
        self.key().len() + value(self.record()) + value(self.previous())
    }

    fn event(&self) -> &Event {
        self.source.events.get(self.index).expect("the index refers to an event of this revision")
    }
}

impl fmt::Debug for WatchEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WatchEvent")
            .field("revision", &self.revision())
            .field("kind", &self.kind())
            .field("key", self.key())
            .field("record", &self.record())
            .field("previous", &self.previous())
            .finish()
    }
}

/// Limits and intervals of a [`WatchHub`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WatchOptions {
    /// Interval between progress notifications to an idle watcher that requested them.
    pub progress_interval: Duration,
    /// Maximum number of watchers of a sole caller. Like the next two limits, it has a reserve for other callers.
    pub max_watchers: usize,
    /// Maximum bytes of their keys, beyond an allowance for each watcher.
    pub key_bytes: usize,
    /// Maximum bytes of the revisions that are queued for them or being sent.
    pub retained_bytes: usize,
    /// Maximum number of watchers per session.
    pub max_session_watchers: usize,
    /// Maximum number of unread create and cancel responses before a session rejects new watchers.
    pub max_unread_responses: usize,
    /// Maximum number of queued revisions per session, each counted once per watcher.
    pub queue_messages: usize,
    /// Maximum queued bytes per session. An empty queue accepts a revision of any size.
    pub queue_bytes: usize,
    /// Queued bytes across all sessions above which each is limited to an equal share, so that slow clients
    /// cannot starve the others.
    pub total_queue_bytes: usize,
    /// Size of keys and values at which a message takes no further revision, and at which a single revision
    /// is split for watchers that requested fragments.
    pub message_bytes: usize,
}

impl Default for WatchOptions {
    fn default() -> Self {
        Self {
            progress_interval: Duration::from_secs(600),
            max_watchers: 1_000_000,
            key_bytes: 128 << 20,
            retained_bytes: usize::MAX,
            max_session_watchers: 100_000,
            max_unread_responses: 16_384,
            queue_messages: 32_768,
            queue_bytes: 4 << 20,
            total_queue_bytes: 256 << 20,
            message_bytes: 3 << 19,
        }
    }
}

#[cfg(test)]
mod tests;
