//! A session's queue of messages that its client has not read yet.
//!
//! Events are accepted up to the queue's limits; rejected ones are not lost, but read from history later.
//! Control messages are always accepted, because there are few: created, canceled and progress for each
//! watcher, and new watchers are rejected while too many are unread.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kvorum_core::memory_budget::{FlowKey, Reservation};
use kvorum_mvcc::{Event, RevisionEvents};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::account::Account;
use super::hub::Hub;
use super::metrics::Counters;
use super::watcher::Watcher;
use super::{ALL_WATCHERS, CancelReason, EventPages, WatchEvent, WatchMessage, WatchOptions};

/// Size of a queued item, excluding the events that it shares.
const ITEM_BYTES: usize = size_of::<Item>();
/// Upper bound on the encoded size of a record, excluding its key and value.
const EVENT_OVERHEAD: usize = 64;
/// A queue that has grown beyond this capacity frees its memory once it is empty.
const MAX_IDLE_CAPACITY: usize = 64;
/// However many sessions other callers open, those of one caller share one part in this many of the total limit.
const MIN_SHARE_DIVISOR: usize = 16;
/// An empty queue accepts a revision of this size even if its account is full, so that locks keep working.
const UNCHARGED_BYTES: usize = 4 << 10;
/// Interval at which a session checks whether the other sessions of its caller have released memory.
const ACCOUNT_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The queue of one session.
pub(super) struct Queue {
    /// Unique within the hub.
    pub(super) number: u64,
    state: Mutex<State>,
    wake: Notify,
}

struct State {
    account: Arc<Account>,
    /// The charges of the last message, which is being sent until the client asks for the next.
    sending: Vec<Arc<Reservation>>,
    items: VecDeque<Item>,
    /// Total size of the queued revisions.
    bytes: usize,
    /// Number of queued revisions.
    revisions: usize,
    /// Number of queued create and cancel responses.
    responses: usize,
    /// The size of the revision that has been rejected since the client last read one, if any. There may be capacity
    /// for a smaller revision, but retrying that one would be pointless.
    rejected: Option<usize>,
    /// Index of the first event of the front item that has not been sent in a fragment.
    fragment_offset: usize,
    /// Whether catch-up is appending a batch, during which the client cannot read.
    reads_suspended: bool,
    catch_up: CatchUpState,
    /// Round-robin cursor of catch-up, so that no watcher of the session starves another.
    cursor: i64,
    lifecycle: Lifecycle,
}

enum Item {
    Created {
        id: i64,
        revision: i64,
    },
    Events {
        watcher: Arc<Watcher>,
        events: Arc<RevisionEvents>,
        bytes: usize,
        charge: Option<Arc<Reservation>>,
    },
    Progress {
        watcher: Arc<Watcher>,
        revision: i64,
    },
    SessionProgress {
        revision: i64,
    },
    Canceled {
        watcher: Arc<Watcher>,
        revision: i64,
        reason: CancelReason,
    },
    Released {
        id: i64,
        revision: i64,
    },
}

impl Item {
    /// Returns whether this is a create or cancel response.
    fn is_response(&self) -> bool {
        matches!(self, Self::Created { .. } | Self::Canceled { .. } | Self::Released { .. })
    }
}

/// A session's state with respect to catch-up.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CatchUpState {
    /// It needs no catch-up, or is being served.
    Idle,
    /// It is in the catch-up backlog.
    Waiting,
    /// It needs catch-up, but its queue or its account is full.
    Parked,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Lifecycle {
    Open,
    /// The node is shutting down, and the client must be notified.
    Closed,
    /// The session has been dropped.
    Abandoned,
}

/// The result of popping a message from the queue.
pub(super) struct Popped {
    pub(super) message: WatchMessage,
    /// The watcher, if this is its last message.
    pub(super) canceled: Option<Arc<Watcher>>,
}

impl State {
    /// Returns whether the queue has enough capacity to make reading history worthwhile.
    fn has_capacity(&self, options: &WatchOptions, counters: &Counters) -> bool {
        let is_low = self.bytes <= options.queue_bytes / 2 && self.revisions <= options.queue_messages / 2;
        let is_within = self.within_total_limit(0, options, counters);
        match self.rejected {
            Some(size) => self.revisions == 0 && self.account.has_capacity(size),
            None => self.revisions == 0 || (is_low && is_within),
        }
    }

    /// Returns the memory cost of queuing one more item with `events`, whose size is `size`.
    fn cost(&self, events: &Arc<RevisionEvents>, size: usize) -> usize {
        // Adjacent items that share a revision hold it in memory once.
        let is_shared = matches!(self.items.back(),
            Some(Item::Events { events: last, .. }) if Arc::ptr_eq(last, events));
        if is_shared { ITEM_BYTES } else { ITEM_BYTES + size }
    }

    fn accepts(&self, cost: usize, options: &WatchOptions, counters: &Counters) -> bool {
        self.revisions == 0
            || (self.revisions < options.queue_messages
                && self.bytes.saturating_add(cost) <= options.queue_bytes
                && self.within_total_limit(cost, options, counters))
    }

    /// Returns whether the limit across all sessions allows this one to queue `more` bytes.
    fn within_total_limit(&self, more: usize, options: &WatchOptions, counters: &Counters) -> bool {
        let total = counters.queue_bytes.load(Ordering::Relaxed);
        let own_sessions = Arc::strong_count(&self.account);
        let sessions = counters.sessions.load(Ordering::Relaxed).clamp(1, MIN_SHARE_DIVISOR * own_sessions);
        total.saturating_add(more) <= options.total_queue_bytes
            || self.bytes.saturating_add(more) <= options.total_queue_bytes / sessions
    }

    /// Removes the revision at the front, which is now being sent.
    fn pop_revision(&mut self, counters: &Counters) {
        let Some(Item::Events { bytes, charge, .. }) = self.items.pop_front() else { return };
        self.sending.extend(charge);
        self.rejected = None;
        self.revisions -= 1;
        self.bytes -= bytes;
        counters.queue_bytes.fetch_sub(bytes, Ordering::Relaxed);
    }

    /// Pops the consecutive revisions for `watcher` at the front of the queue, up to `max_bytes`. Also
    /// returns whether the last revision continues in the next message.
    fn pop_events(
        &mut self,
        watcher: &Arc<Watcher>,
        max_bytes: usize,
        counters: &Counters,
    ) -> (Vec<WatchEvent>, bool) {
        let mut batch = Vec::new();
        let mut batch_bytes = 0;
        while let Some(Item::Events { watcher: next, events, .. }) = self.items.front() {
            if !Arc::ptr_eq(next, watcher) || events.large.is_some() {
                break;
            }

            let with_previous = watcher.with_previous(events.revision);
            let event_at = |at| WatchEvent { source: Arc::clone(events), index: at, with_previous };
            let wanted = events.events.iter().enumerate().skip(self.fragment_offset);
            let wanted = wanted.filter(|(_, event)| watcher.wants_event(event));

            // Only the first revision of a message may be split. A later one is added whole or not at all.
            let may_split = batch.is_empty() && watcher.fragment;
            let sizes = wanted.clone().map(|(_, event)| message_bytes(event, with_previous));
            if !batch.is_empty() && !fits(batch_bytes, sizes, max_bytes) {
                break;
            }

            for (at, event) in wanted {
                let size = message_bytes(event, with_previous);
                if may_split && !batch.is_empty() && batch_bytes + size > max_bytes {
                    self.fragment_offset = at;
                    return (batch, true);
                }
                batch_bytes += size;
                batch.push(event_at(at));
            }

            let was_fragmented = std::mem::take(&mut self.fragment_offset) > 0;
            self.pop_revision(counters);
            // Clients that merge fragments keep one header, so all fragments must have the same header.
            if was_fragmented {
                break;
            }
        }
        (batch, false)
    }
}

/// Returns whether a message of `bytes` stays within `max_bytes` with events of these `sizes`.
fn fits(mut bytes: usize, sizes: impl Iterator<Item = usize>, max_bytes: usize) -> bool {
    // Stop summing at the limit: a revision may have a million events.
    for size in sizes {
        bytes += size;
        if bytes > max_bytes {
            return false;
        }
    }
    true
}

/// Returns the bytes that `event` adds to a message.
fn message_bytes(event: &Event, with_previous: bool) -> usize {
    let value = event.record.as_ref().map_or(0, |record| record.value.len());
    let previous = match &event.previous {
        Some(record) if with_previous => EVENT_OVERHEAD + event.key.len() + record.value.len(),
        Some(_) | None => 0,
    };
    EVENT_OVERHEAD + event.key.len() + value + previous
}

impl Queue {
    pub(super) fn new(number: u64, account: Arc<Account>) -> Self {
        let state = State {
            account,
            sending: Vec::new(),
            items: VecDeque::new(),
            bytes: 0,
            revisions: 0,
            responses: 0,
            rejected: None,
            fragment_offset: 0,
            reads_suspended: false,
            catch_up: CatchUpState::Idle,
            cursor: 0,
            lifecycle: Lifecycle::Open,
        };
        Self { number, state: Mutex::new(state), wake: Notify::new() }
    }

    /// Returns whom the session is charged to.
    pub(super) fn caller(&self) -> FlowKey {
        self.state.lock().account.caller
    }

    pub(super) fn set_account(&self, account: Arc<Account>) {
        self.state.lock().account = account;
    }

    /// Queues a revision of `size` bytes for `watcher`. Returns `false` if the queue is full.
    pub(super) fn offer(
        &self,
        watcher: &Arc<Watcher>,
        events: &Arc<RevisionEvents>,
        size: usize,
        options: &WatchOptions,
        counters: &Counters,
    ) -> bool {
        let was_empty = {
            let mut state = self.state.lock();
            if state.lifecycle != Lifecycle::Open {
                return true;
            }

            // The revision must fit both the queue and the account, except that an empty queue always accepts a small
            // one.
            let bytes = state.cost(events, size);
            let is_accepted = state.accepts(bytes, options, counters);
            let charge = if is_accepted { state.account.charge(events, size) } else { None };
            if charge.is_none() && (state.revisions > 0 || size > UNCHARGED_BYTES) {
                state.rejected = Some(size);
                return false;
            }

            state.revisions += 1;
            state.bytes += bytes;
            counters.queue_bytes.fetch_add(bytes, Ordering::Relaxed);
            let was_empty = state.items.is_empty();
            let watcher = Arc::clone(watcher);
            let events = Arc::clone(events);
            state.items.push_back(Item::Events { watcher, events, bytes, charge });
            was_empty
        };

        // The reader only waits after finding the queue empty.
        if was_empty {
            self.wake.notify_one();
        }
        true
    }

    pub(super) fn created(&self, id: i64, revision: i64) {
        self.push_control(Item::Created { id, revision });
    }

    pub(super) fn canceled(&self, watcher: Arc<Watcher>, revision: i64, reason: CancelReason) {
        self.push_control(Item::Canceled { watcher, revision, reason });
    }

    /// Confirms the client's cancellation of a watcher that compaction had already canceled.
    pub(super) fn released(&self, id: i64, revision: i64) {
        self.push_control(Item::Released { id, revision });
    }

    /// Queues the response to a progress request: all events up to `revision` have been delivered.
    pub(super) fn push_session_progress(&self, revision: i64) {
        if let Some(Item::SessionProgress { revision: queued }) = self.state.lock().items.back_mut() {
            // Coalesce, so that repeated requests use no memory.
            *queued = revision;
            return;
        }
        self.push_control(Item::SessionProgress { revision });
    }

    /// Queues a progress notification for `watcher`, unless events are queued, which may be its own, or its
    /// last notification is still unread.
    pub(super) fn push_progress_if_idle(&self, watcher: &Arc<Watcher>, revision: i64) {
        let is_idle = self.state.lock().revisions == 0;
        if is_idle && watcher.try_mark_progress_queued() {
            self.push_control(Item::Progress { watcher: Arc::clone(watcher), revision });
        }
    }

    fn push_control(&self, item: Item) {
        {
            let mut state = self.state.lock();
            if state.lifecycle != Lifecycle::Open {
                return;
            }
            state.responses += usize::from(item.is_response());
            state.items.push_back(item);
        }
        self.wake.notify_one();
    }

    /// Blocks reads until [`Self::resume_reads`], so that a batch of history is delivered in one message
    /// however fast the client is.
    pub(super) fn suspend_reads(&self) {
        self.state.lock().reads_suspended = true;
    }

    /// Lets the client read what was queued since [`Self::suspend_reads`].
    pub(super) fn resume_reads(&self) {
        let has_messages = {
            let mut state = self.state.lock();
            state.reads_suspended = false;
            !state.items.is_empty()
        };
        if has_messages {
            self.wake.notify_one();
        }
    }

    /// Returns the number of queued revisions, each counted once per watcher.
    pub(super) fn revisions(&self) -> usize {
        self.state.lock().revisions
    }

    /// Returns the number of queued create and cancel responses.
    pub(super) fn responses(&self) -> usize {
        self.state.lock().responses
    }

    /// Pops the next message, with about `max_bytes` of events at most.
    pub(super) fn pop(&self, max_bytes: usize, hub: &Arc<Hub>) -> Option<Popped> {
        let counters = &hub.counters;
        let mut state = self.state.lock();
        state.sending.clear();
        state.sending.shrink_to(MAX_IDLE_CAPACITY);

        let mut popped = Popped { message: WatchMessage::Closed, canceled: None };
        if state.lifecycle != Lifecycle::Open {
            return Some(popped);
        }
        if state.reads_suspended {
            return None;
        }

        // A large revision is a message of its own, and consecutive small ones of one watcher share a message. Every
        // other item is one message.
        if let Some(Item::Events { watcher, events, .. }) = state.items.front()
            && let Some(large) = &events.large
        {
            let id = watcher.id;
            let revision = events.revision;
            let events = EventPages::new(Arc::clone(hub), Arc::clone(watcher), Arc::clone(large));
            popped.message = WatchMessage::LargeRevision { id, revision, events };
            state.pop_revision(counters);
        } else if let Some(Item::Events { watcher, .. }) = state.items.front() {
            let watcher = Arc::clone(watcher);
            let (events, more) = state.pop_events(&watcher, max_bytes, counters);
            // Clients resume after this revision, so it must not be the store's, which may be ahead.
            let revision = events.last().map_or(0, WatchEvent::revision);
            watcher.record_activity();
            popped.message = WatchMessage::Events { id: watcher.id, revision, events, more };
        } else {
            let item = state.items.pop_front()?;
            state.responses -= usize::from(item.is_response());
            popped.message = match item {
                Item::Created { id, revision } => WatchMessage::Created { id, revision },
                Item::SessionProgress { revision } => WatchMessage::Progress { id: ALL_WATCHERS, revision },
                Item::Progress { watcher, revision } => {
                    watcher.clear_progress_queued();
                    WatchMessage::Progress { id: watcher.id, revision }
                }
                Item::Canceled { watcher, revision, reason } => {
                    let id = watcher.id;
                    popped.canceled = Some(watcher);
                    WatchMessage::Canceled { id, revision, reason }
                }
                Item::Released { id, revision } => {
                    WatchMessage::Canceled { id, revision, reason: CancelReason::ByClient }
                }
                Item::Events { .. } => unreachable!("handled by the branches above"),
            };
        }

        // An idle session should not keep the memory of a burst.
        if state.items.is_empty() && state.items.capacity() > MAX_IDLE_CAPACITY {
            state.items = VecDeque::new();
        }
        Some(popped)
    }

    /// Returns whether the session was parked, and must now be enqueued for catch-up.
    pub(super) fn try_unpark(&self, options: &WatchOptions, counters: &Counters) -> bool {
        let mut state = self.state.lock();
        let is_due = state.catch_up == CatchUpState::Parked && state.has_capacity(options, counters);
        if is_due {
            state.catch_up = CatchUpState::Waiting;
        }
        is_due
    }

    fn park(&self) -> CatchUpState {
        // If the queue is empty, its reader must start polling the account.
        self.wake.notify_one();
        CatchUpState::Parked
    }

    /// Waits until a message may be available.
    pub(super) async fn readable(&self) {
        if self.state.lock().catch_up == CatchUpState::Parked {
            let _ = Box::pin(tokio::time::timeout(ACCOUNT_POLL_INTERVAL, self.wake.notified())).await;
        } else {
            self.wake.notified().await;
        }
    }

    /// Records that the session has unsynced watchers. Returns whether the caller must enqueue it for
    /// catch-up now.
    pub(super) fn request_catch_up(&self, options: &WatchOptions, counters: &Counters) -> bool {
        let mut state = self.state.lock();
        if state.catch_up != CatchUpState::Idle || state.lifecycle != Lifecycle::Open {
            return false;
        }
        let has_capacity = state.has_capacity(options, counters);
        state.catch_up = if has_capacity { CatchUpState::Waiting } else { self.park() };
        has_capacity
    }

    /// Returns whether the queue has enough capacity to make reading history worthwhile.
    pub(super) fn has_capacity(&self, options: &WatchOptions, counters: &Counters) -> bool {
        self.state.lock().has_capacity(options, counters)
    }

    /// Starts a catch-up batch. Returns the round-robin cursor, or `None` if the queue has filled up or is
    /// closed.
    pub(super) fn begin_batch(&self, options: &WatchOptions, counters: &Counters) -> Option<i64> {
        let mut state = self.state.lock();
        if state.lifecycle != Lifecycle::Open {
            return None;
        }
        let has_capacity = state.has_capacity(options, counters);
        state.catch_up = if has_capacity { CatchUpState::Idle } else { self.park() };
        has_capacity.then_some(state.cursor)
    }

    /// Finishes a batch that served the watchers before `cursor`.
    pub(super) fn finish_batch(&self, cursor: i64) {
        self.state.lock().cursor = cursor;
    }

    /// Closes the queue and notifies the client that the node is shutting down.
    pub(super) fn close(&self, counters: &Counters) {
        self.shut_down(Lifecycle::Closed, counters);
        self.wake.notify_one();
    }

    /// Drops all messages, because the session has been dropped.
    pub(super) fn abandon(&self, counters: &Counters) {
        self.shut_down(Lifecycle::Abandoned, counters);
    }

    fn shut_down(&self, lifecycle: Lifecycle, counters: &Counters) {
        let items = {
            let mut state = self.state.lock();
            state.lifecycle = lifecycle;
            counters.queue_bytes.fetch_sub(state.bytes, Ordering::Relaxed);
            state.bytes = 0;
            state.revisions = 0;
            state.responses = 0;
            state.sending.clear();
            std::mem::take(&mut state.items)
        };
        drop(items);
    }
}
