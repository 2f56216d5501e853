//! One client's stream of watchers.

use std::collections::{BTreeSet, HashMap};
use std::fmt;
use std::sync::Arc;

use super::hub::Hub;
use super::metrics::count;
use super::queue::{Queue, Taken};
use super::watcher::Watcher;
use super::{ALL_WATCHERS, WatchMessage, WatchRefusal, WatchRequest};
use crate::keyspace::KeyRange;

/// Most ids of compacted watchers that a session reserves; some clients never cancel them.
const MAX_COMPACTED_IDS: usize = 1_024;

/// The watchers of one stream or connection, and what they have to tell. Dropping
/// it ends them.
///
/// Its holder reads messages as fast as the client takes them and no faster; what waits
/// meanwhile is bounded.
pub struct WatchSession {
    hub: Arc<Hub>,
    queue: Arc<Queue>,
    watchers: HashMap<i64, Arc<Watcher>>,
    /// Ids of watchers that compaction has ended. As in etcd, they are in use until the client cancels them.
    compacted: BTreeSet<i64>,
    next_id: i64,
    /// Bytes of changes in a message, about.
    message_bytes: usize,
}

impl WatchSession {
    pub(super) fn new(hub: Arc<Hub>) -> Self {
        let queue = hub.open_session();
        let message_bytes = hub.options.message_bytes;
        Self { hub, queue, watchers: HashMap::new(), compacted: BTreeSet::new(), next_id: 0, message_bytes }
    }

    /// The same with messages that take no further revision after `bytes`, and are split there
    /// for watchers that ask for it.
    #[must_use]
    pub fn with_messages_of(mut self, bytes: usize) -> Self {
        self.message_bytes = bytes;
        self
    }

    /// Creates a watcher; [`WatchMessage::Created`] is the first message with its id.
    /// One that starts where changes are compacted is canceled at once.
    ///
    /// # Errors
    /// See [`WatchRefusal`].
    pub fn create(&mut self, request: WatchRequest) -> Result<i64, WatchRefusal> {
        let options = &self.hub.options;
        if self.watchers.len() >= options.max_session_watchers {
            return Err(WatchRefusal::TooMany { limit: options.max_session_watchers });
        }
        if self.queue.answers() >= options.max_unread_answers {
            return Err(WatchRefusal::TooMany { limit: options.max_unread_answers });
        }
        let id = match request.id {
            Some(ALL_WATCHERS) => return Err(WatchRefusal::DuplicateId),
            Some(id) => id,
            None => self.unused_id(),
        };
        if self.is_in_use(id) {
            return Err(WatchRefusal::DuplicateId);
        }
        let watcher = self.hub.create(id, request, &self.queue)?;
        self.watchers.insert(id, watcher);
        Ok(id)
    }

    /// Ends a watcher; what waits for it is still told, and then
    /// [`WatchMessage::Canceled`], even if compaction had already ended it. False if the id is not in use.
    pub fn cancel(&mut self, id: i64) -> bool {
        let was_in_use = self.is_in_use(id);
        self.compacted.remove(&id);
        let was_running = self.watchers.remove(&id).is_some_and(|watcher| self.hub.cancel(&watcher));
        if was_in_use && !was_running {
            self.queue.released(id, self.hub.history.revision());
        }
        was_in_use
    }

    /// Ends a watcher on the server's behalf. Exactly one [`WatchMessage::Canceled`] follows for each
    /// id that [`Self::watched`] lists.
    pub fn revoke(&mut self, id: i64) {
        if let Some(watcher) = self.watchers.remove(&id) {
            self.hub.cancel(&watcher);
        }
    }

    /// Asks for a [`WatchMessage::Progress`] for [`ALL_WATCHERS`]. It comes once
    /// everything that was committed here before this call has been told to all
    /// watchers of the session, and this node has reached the start revision of each.
    /// One message answers all calls that wait. A session without watchers gets none.
    pub fn request_progress(&mut self) {
        self.hub.request_progress(&self.queue);
    }

    /// The next message, when there is one.
    ///
    /// # Cancel safety
    /// May be dropped and called again; no message is lost.
    pub async fn next(&mut self) -> WatchMessage {
        loop {
            if let Some(message) = self.try_next() {
                return message;
            }
            self.queue.filled().await;
        }
    }

    /// The next message if one waits.
    pub fn try_next(&mut self) -> Option<WatchMessage> {
        let hub = &self.hub;
        let Taken { message, ended, wants_turn } =
            self.queue.take(self.message_bytes, &hub.options, &hub.counters)?;
        if wants_turn {
            hub.stand_in_line(&self.queue);
        }
        if let Some(ended) = ended
            && self.watchers.get(&ended.id).is_some_and(|watcher| Arc::ptr_eq(watcher, &ended))
        {
            self.watchers.remove(&ended.id);
            if self.compacted.len() >= MAX_COMPACTED_IDS {
                self.compacted.pop_first();
            }
            self.compacted.insert(ended.id);
        }
        if let WatchMessage::Events { events, .. } = &message {
            count(&hub.counters.events, events.len());
        }
        Some(message)
    }

    /// Waits until there may be a message.
    pub async fn filled(&self) {
        self.queue.filled().await;
    }

    /// The watchers with their keys.
    pub fn watched(&self) -> impl Iterator<Item = (i64, &KeyRange)> {
        self.watchers.iter().map(|(id, watcher)| (*id, &watcher.keys))
    }

    /// How many watchers the session has.
    pub fn len(&self) -> usize {
        self.watchers.len()
    }

    /// Whether it has none.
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
        self.hub.end_session(&self.queue, self.watchers.values());
    }
}

impl fmt::Debug for WatchSession {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WatchSession").field("watchers", &self.watchers.len()).finish_non_exhaustive()
    }
}
