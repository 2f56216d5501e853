//! A watch session: the watchers of one client stream.

use std::collections::{BTreeSet, HashMap};
use std::fmt;
use std::sync::Arc;

use kvorum_core::keyspace::KeyRange;
use kvorum_core::memory_budget::FlowKey;

use super::hub::Hub;
use super::metrics::count;
use super::queue::{Popped, Queue};
use super::watcher::Watcher;
use super::{ALL_WATCHERS, CreateWatchError, WatchMessage, WatchRequest};

/// Maximum number of compacted watchers' IDs that a session keeps reserved. Some clients never cancel them.
const MAX_COMPACTED_IDS: usize = 1_024;

/// The watchers of one stream or connection, and their pending messages. Dropping it cancels them.
///
/// The owner reads messages only as fast as the client accepts them; the queue behind it is bounded.
pub struct WatchSession {
    hub: Arc<Hub>,
    queue: Arc<Queue>,
    watchers: HashMap<i64, Arc<Watcher>>,
    /// IDs of watchers canceled by compaction. As in etcd, they stay in use until the client cancels them.
    compacted: BTreeSet<i64>,
    next_id: i64,
    /// Approximate maximum size of the events in a message.
    message_bytes: usize,
}

impl WatchSession {
    pub(super) fn new(hub: Arc<Hub>) -> Self {
        let queue = hub.open_session();
        let message_bytes = hub.options.message_bytes;
        Self { hub, queue, watchers: HashMap::new(), compacted: BTreeSet::new(), next_id: 0, message_bytes }
    }

    /// Sets the size at which a message takes no further revision, and at which a revision is split for
    /// watchers that requested fragments.
    #[must_use]
    pub fn with_message_bytes(mut self, bytes: usize) -> Self {
        self.message_bytes = bytes;
        self
    }

    /// Charges the session's further watchers and events to `caller`.
    pub fn charge_to(&mut self, caller: FlowKey) {
        self.queue.set_account(self.hub.budgets.account_of(caller));
    }

    /// Creates a watcher and returns its ID. Its first message is [`WatchMessage::Created`]. A watcher with a
    /// compacted start revision is canceled immediately.
    ///
    /// # Errors
    /// [`CreateWatchError`] if the ID is in use or a limit has been reached.
    pub fn create(&mut self, request: WatchRequest) -> Result<i64, CreateWatchError> {
        let options = &self.hub.options;
        if self.watchers.len() >= options.max_session_watchers {
            return Err(CreateWatchError::TooMany { limit: options.max_session_watchers });
        }
        if self.queue.responses() >= options.max_unread_responses {
            return Err(CreateWatchError::TooMany { limit: options.max_unread_responses });
        }
        let id = match request.id {
            Some(ALL_WATCHERS) => return Err(CreateWatchError::DuplicateId),
            Some(id) => id,
            None => self.unused_id(),
        };
        if self.is_in_use(id) {
            return Err(CreateWatchError::DuplicateId);
        }
        let watcher = self.hub.create(id, request, &self.queue)?;
        self.watchers.insert(id, watcher);
        Ok(id)
    }

    /// Cancels a watcher. Its queued messages are still delivered, followed by [`WatchMessage::Canceled`],
    /// even if compaction had already canceled it. Returns `false` if the ID is not in use.
    pub fn cancel(&mut self, id: i64) -> bool {
        let was_in_use = self.is_in_use(id);
        self.compacted.remove(&id);
        let was_running = self.watchers.remove(&id).is_some_and(|watcher| self.hub.cancel(&watcher));
        if was_in_use && !was_running {
            self.queue.released(id, self.hub.history.revision());
        }
        was_in_use
    }

    /// Cancels a watcher on the server's behalf. Exactly one [`WatchMessage::Canceled`] follows for each ID
    /// that [`Self::watched`] lists.
    pub fn revoke(&mut self, id: i64) {
        if let Some(watcher) = self.watchers.remove(&id) {
            self.hub.cancel(&watcher);
        }
    }

    /// Requests a [`WatchMessage::Progress`] for [`ALL_WATCHERS`]. It is sent once everything applied on this
    /// node before the call has been delivered to all watchers of the session, and the node has reached the
    /// start revision of each. Pending requests are coalesced into one message. A session without watchers
    /// gets none.
    pub fn request_progress(&mut self) {
        self.hub.request_progress(&self.queue);
    }

    /// Waits for the next message.
    ///
    /// # Cancel safety
    /// Cancel safe: no message is lost if the future is dropped.
    pub async fn next(&mut self) -> WatchMessage {
        loop {
            if let Some(message) = self.try_next() {
                return message;
            }
            self.queue.readable().await;
        }
    }

    /// Returns the next message, if one is queued.
    pub fn try_next(&mut self) -> Option<WatchMessage> {
        let hub = &self.hub;
        let popped = self.queue.pop(self.message_bytes, hub);
        if self.queue.try_unpark(&hub.options, &hub.counters) {
            hub.enqueue_for_catch_up(&self.queue);
        }
        let Popped { message, canceled } = popped?;
        if let Some(canceled) = canceled
            && self.watchers.get(&canceled.id).is_some_and(|watcher| Arc::ptr_eq(watcher, &canceled))
        {
            self.watchers.remove(&canceled.id);
            if self.compacted.len() >= MAX_COMPACTED_IDS {
                self.compacted.pop_first();
            }
            self.compacted.insert(canceled.id);
        }
        if let WatchMessage::Events { events, .. } = &message {
            count(&hub.counters.events, events.len());
        }
        Some(message)
    }

    /// Waits until a message may be available.
    pub async fn readable(&self) {
        self.queue.readable().await;
    }

    /// Returns the ID and key range of each watcher.
    pub fn watched(&self) -> impl Iterator<Item = (i64, &KeyRange)> {
        self.watchers.iter().map(|(id, watcher)| (*id, &watcher.keys))
    }

    /// Returns whether [`Self::watched`] lists `id`.
    pub fn has_watcher(&self, id: i64) -> bool {
        self.watchers.contains_key(&id)
    }

    /// Returns the number of watchers.
    pub fn len(&self) -> usize {
        self.watchers.len()
    }

    /// Returns whether the session has no watchers.
    pub fn is_empty(&self) -> bool {
        self.watchers.is_empty()
    }

    fn is_in_use(&self, id: i64) -> bool {
        self.watchers.contains_key(&id) || self.compacted.contains(&id)
    }

    fn unused_id(&mut self) -> i64 {
        while self.is_in_use(self.next_id) || self.next_id == ALL_WATCHERS {
            self.next_id = self.next_id.wrapping_add(1);
        }
        let id = self.next_id;
        self.next_id = self.next_id.wrapping_add(1);
        id
    }
}

impl Drop for WatchSession {
    fn drop(&mut self) {
        self.hub.close_session(&self.queue, self.watchers.values());
    }
}

impl fmt::Debug for WatchSession {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WatchSession").field("watchers", &self.watchers.len()).finish_non_exhaustive()
    }
}
