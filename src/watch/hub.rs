//! The watcher registry, and the dispatch task whose cursor all synced watchers share.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use kvorum_core::error::StorageError;
use kvorum_core::keyspace::KeySet;
use kvorum_core::memory_budget::FlowKey;
use kvorum_core::mutants::Mutant;
use kvorum_mvcc::{OLDEST_REVISION, ReadError, RevisionEvents};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;

use super::account::Budgets;
use super::catch_up::{self, ReadSize};
use super::index::Index;
use super::metrics::{Counters, WatchCounters, count, get};
use super::queue::Queue;
use super::watcher::{Watcher, WatcherState};
use super::{CancelReason, CreateWatchError, History, WatchOptions, WatchRequest, WatchSession};
use crate::admission::fair_queue::{FairPool, FairQueue};
use crate::store::event_cache::retained_bytes;
use crate::store::{MAX_PINNED_TIME, Since};
use crate::tasks::{self, Handle};

/// Maximum number of revisions that dispatch takes from the event cache at once.
const DISPATCH_REVISIONS: usize = 128;
/// Number of deliveries after which dispatch yields to other tasks.
const DELIVERIES_PER_SLICE: usize = 8_192;
/// Number of watchers from which one revision may take over a millisecond. With fewer, moving to another thread would
/// cost more than the work.
const MANY_WATCHERS: usize = 4_096;
/// How long dispatch pauses for each session that one revision has gone to, and at most. Sending a message costs
/// about 20 µs, and another event in it little. So the revisions that follow share messages, and a popular key leaves
/// most of a core to the writes. A revision that follows none closely is never delayed.
const PAUSE_PER_SESSION: Duration = Duration::from_micros(100);
pub(super) const MAX_PAUSE: Duration = Duration::from_millis(10);
/// Number of sessions from which the pause is worth its latency.
const MIN_PAUSED_SESSIONS: u32 = 32;
/// Maximum number of pages of large revisions that are read at a time.
const MAX_PAGE_READS: usize = 4;
/// Interval at which the view of a large revision is checked for having been held too long.
const UNPIN_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Backoff after a failed history read.
pub(super) const RETRY_BACKOFF: Duration = Duration::from_millis(500);
/// Number of checks for idle watchers per progress interval, which spreads out their notifications.
const PROGRESS_SLICES: u32 = 32;
const MIN_TICK: Duration = Duration::from_millis(1);

/// A cloneable handle to the node's watchers.
#[derive(Clone)]
pub struct WatchHub {
    hub: Arc<Hub>,
    tasks: Arc<Mutex<Vec<JoinHandle<()>>>>,
}

impl WatchHub {
    /// Starts a hub over `history`. Its tasks run on `runtime` until it is [stopped](Self::stop) or the
    /// runtime shuts down.
    pub fn start(history: impl History, options: WatchOptions, runtime: &Handle) -> Self {
        let hub = Arc::new(Hub::new(Arc::new(history), options));
        let tasks = vec![
            runtime.spawn(offloaded(Arc::clone(&hub), run_dispatch(Arc::clone(&hub)))),
            runtime.spawn(offloaded(Arc::clone(&hub), catch_up::run(Arc::clone(&hub)))),
        ];
        Self { hub, tasks: Arc::new(Mutex::new(tasks)) }
    }

    /// Opens a watch session for one client stream.
    pub fn session(&self) -> WatchSession {
        WatchSession::new(Arc::clone(&self.hub))
    }

    /// Returns the current metrics.
    pub fn counters(&self) -> WatchCounters {
        self.hub.collect_metrics()
    }

    /// Returns the number of queued revisions, each counted once per watcher. Iterates over all sessions.
    pub fn queued_revisions(&self) -> usize {
        let queues: Vec<_> =
            self.hub.registry.lock().sessions.values().map(|session| Arc::clone(&session.queue)).collect();
        queues.iter().map(|queue| queue.revisions()).sum()
    }

    /// Closes all sessions with [`super::WatchMessage::Closed`], then waits for the tasks to exit.
    ///
    /// # Cancel safety
    /// The first poll closes the sessions; canceling only skips waiting for the tasks.
    pub async fn stop(&self) {
        self.hub.close();
        let tasks = std::mem::take(&mut *self.tasks.lock());
        for task in tasks {
            if let Err(error) = task.await
                && error.is_panic()
            {
                tracing::error!(code = "task_panicked", %error, "watch hub task panicked");
            }
        }
    }
}

impl fmt::Debug for WatchHub {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WatchHub").field("counters", &self.counters()).finish_non_exhaustive()
    }
}

/// State shared by the tasks and all sessions.
pub(super) struct Hub {
    pub(super) history: Arc<dyn History>,
    pub(super) options: WatchOptions,
    pub(super) counters: Counters,
    /// Lock order: before a queue's lock, never while holding one.
    pub(super) registry: Mutex<Registry>,
    /// Sessions waiting for catch-up. Lock order: last.
    pub(super) backlog: Mutex<FairQueue<Arc<Queue>>>,
    pub(super) backlog_ready: Notify,
    pub(super) read_size: ReadSize,
    /// Permits for reading a page of a large revision, which takes a thread.
    pub(super) page_reads: Arc<FairPool>,
    pub(super) budgets: Budgets,
    has_many_watchers: AtomicBool,
    closed: watch::Sender<bool>,
    started: Instant,
}

/// An open session.
struct Session {
    queue: Arc<Queue>,
    /// Number of its active watchers.
    watchers: usize,
}

/// All watchers, each either synced or unsynced.
pub(super) struct Registry {
    /// The dispatch cursor: synced watchers have been given everything up to this revision, and unsynced ones
    /// have not.
    pub(super) cursor: i64,
    /// Synced watchers, including those with a future start revision.
    synced: Index,
    /// Synced watchers that were ahead of dispatch when they were inserted, ordered by session,
    /// [`Watcher::min_progress`] and number.
    ahead: BTreeSet<(u64, i64, u64)>,
    /// Unsynced watchers, ordered by session, next revision and number.
    pub(super) unsynced: BTreeMap<(u64, i64, u64), Arc<Watcher>>,
    /// Whether the next catch-up batch starts at the oldest revision that any session needs.
    pub(super) is_oldest_next: bool,
    /// Open sessions by number.
    sessions: HashMap<u64, Session>,
    /// Sessions with a pending progress request, and the revision that they must reach first.
    progress_requests: HashMap<u64, (Arc<Queue>, i64)>,
    /// Watchers that requested progress notifications, ordered by due time and number.
    due: BTreeMap<(u64, u64), Arc<Watcher>>,
    watchers: usize,
    last_number: u64,
    is_closed: bool,
}

impl Registry {
    fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    /// Inserts a watcher as synced or unsynced. For an unsynced one, the caller must request catch-up.
    pub(super) fn insert(&mut self, watcher: Arc<Watcher>) {
        if watcher.next() > self.cursor {
            watcher.set_state(WatcherState::Synced);
            if watcher.min_progress() > self.cursor {
                self.ahead.insert(ahead_key(&watcher));
            }
            self.synced.insert(watcher);
        } else {
            self.insert_unsynced(watcher);
        }
    }

    /// Inserts a watcher as unsynced.
    fn insert_unsynced(&mut self, watcher: Arc<Watcher>) {
        watcher.set_state(WatcherState::Unsynced);
        self.unsynced.insert(unsynced_key(&watcher), watcher);
    }

    /// Removes a synced watcher from dispatch.
    fn remove_synced(&mut self, watcher: &Arc<Watcher>) {
        self.synced.remove(watcher);
        self.ahead.remove(&ahead_key(watcher));
    }

    /// Removes a watcher permanently. Returns `false` if it was already removed.
    fn remove(&mut self, watcher: &Arc<Watcher>) -> bool {
        if watcher.is(WatcherState::Canceled) {
            return false;
        }
        if watcher.is(WatcherState::Synced) {
            self.remove_synced(watcher);
        } else {
            self.unsynced.remove(&unsynced_key(watcher));
        }
        self.due.remove(&(watcher.progress_due(), watcher.number));
        watcher.set_state(WatcherState::Canceled);
        self.watchers -= 1;
        if let Some(session) = self.sessions.get_mut(&watcher.queue.number) {
            session.watchers -= 1;
            if session.watchers == 0 {
                self.progress_requests.remove(&watcher.queue.number);
            }
        }
        true
    }

    /// Returns the unsynced watchers of a session whose next revision is in `from..=to`.
    pub(super) fn unsynced_of(
        &self,
        session: u64,
        from: i64,
        to: i64,
    ) -> impl Iterator<Item = &Arc<Watcher>> {
        self.unsynced.range((session, from, 0)..=(session, to, u64::MAX)).map(|(_, watcher)| watcher)
    }

    pub(super) fn has_unsynced(&self, session: u64) -> bool {
        self.unsynced_of(session, i64::MIN, i64::MAX).next().is_some()
    }

    /// Returns whether the dispatch cursor is too old to be a resume point for some watcher of the session.
    fn has_ahead(&self, session: u64) -> bool {
        let beyond = (session, self.cursor.saturating_add(1), 0)..=(session, i64::MAX, u64::MAX);
        self.ahead.range(beyond).next().is_some()
    }

    /// Responds to the progress requests of sessions whose watchers can all resume after the dispatch cursor.
    pub(super) fn respond_to_progress_requests(&mut self) {
        for session in self.progress_requests.keys().copied().collect::<Vec<_>>() {
            self.respond_to_progress_request(session);
        }
    }

    /// Does so for one session, so that a client's request does not visit those of all others.
    fn respond_to_progress_request(&mut self, session: u64) {
        if let Some((queue, wanted)) = self.progress_requests.get(&session)
            && self.cursor >= *wanted
            && !self.has_unsynced(session)
            && !self.has_ahead(session)
        {
            queue.push_session_progress(self.cursor);
            self.progress_requests.remove(&session);
        }
    }
}

#[cfg(test)]
impl Registry {
    pub(super) fn due_len(&self) -> usize {
        self.due.len()
    }

    pub(super) fn any_session(&self) -> Arc<Queue> {
        Arc::clone(&self.sessions.values().next().expect("a session is open").queue)
    }

    /// Returns the size of each collection.
    pub(super) fn sizes(&self) -> [usize; 7] {
        let Self { synced, ahead, unsynced, sessions, progress_requests, due, watchers, .. } = self;
        [
            synced.len(),
            ahead.len(),
            unsynced.len(),
            sessions.len(),
            progress_requests.len(),
            due.len(),
            *watchers,
        ]
    }
}

pub(super) fn unsynced_key(watcher: &Watcher) -> (u64, i64, u64) {
    (watcher.queue.number, watcher.next(), watcher.number)
}

fn ahead_key(watcher: &Watcher) -> (u64, i64, u64) {
    (watcher.queue.number, watcher.min_progress(), watcher.number)
}

impl Hub {
    pub(super) fn new(history: Arc<dyn History>, options: WatchOptions) -> Self {
        let registry = Registry {
            cursor: history.recent().revision(),
            synced: Index::default(),
            ahead: BTreeSet::new(),
            unsynced: BTreeMap::new(),
            is_oldest_next: false,
            sessions: HashMap::new(),
            progress_requests: HashMap::new(),
            due: BTreeMap::new(),
            watchers: 0,
            last_number: 0,
            is_closed: false,
        };
        Self {
            history,
            budgets: Budgets::new(&options),
            options,
            counters: Counters::default(),
            registry: Mutex::new(registry),
            backlog: Mutex::default(),
            backlog_ready: Notify::new(),
            read_size: ReadSize::new(),
            page_reads: FairPool::new(MAX_PAGE_READS),
            has_many_watchers: AtomicBool::new(false),
            closed: watch::Sender::new(false),
            started: Instant::now(),
        }
    }

    pub(super) fn open_session(&self) -> Arc<Queue> {
        let mut registry = self.registry.lock();
        let queue = Arc::new(Queue::new(registry.next_number(), self.budgets.account_of(FlowKey::default())));
        registry.sessions.insert(queue.number, Session { queue: Arc::clone(&queue), watchers: 0 });
        self.counters.sessions.store(registry.sessions.len(), Ordering::Relaxed);
        if registry.is_closed {
            queue.close(&self.counters);
        }
        queue
    }

    pub(super) fn close_session<'a>(
        &self,
        queue: &Arc<Queue>,
        watchers: impl Iterator<Item = &'a Arc<Watcher>>,
    ) {
        let mut registry = self.registry.lock();
        let before = registry.watchers;
        for watcher in watchers {
            registry.remove(watcher);
        }
        registry.sessions.remove(&queue.number);
        self.counters.sessions.store(registry.sessions.len(), Ordering::Relaxed);
        self.record_watcher_count(&registry, before);
        queue.abandon(&self.counters);
    }

    pub(super) fn create(
        &self,
        id: i64,
        request: WatchRequest,
        queue: &Arc<Queue>,
    ) -> Result<Arc<Watcher>, CreateWatchError> {
        let charges = self.budgets.charge_watcher(queue.caller(), &request.keys)?;
        let mut registry = self.registry.lock();
        let before = registry.watchers;
        registry.watchers += 1;
        if let Some(session) = registry.sessions.get_mut(&queue.number) {
            session.watchers += 1;
        }
        self.record_watcher_count(&registry, before);
        self.fast_forward_if_idle(&mut registry);

        // Read after enabling the event cache, and under the lock: dispatch must not pass a revision between
        // this read and the watcher's insertion.
        let revision = self.history.revision();
        let compacted = self.history.compacted();

        let progress = request.progress;
        let from = request.from.map(|from| from.max(OLDEST_REVISION));
        let from = if Mutant::WatchGap.is_active() { from.map(|from| from.max(compacted)) } else { from };
        // The oldest revision is that of the empty store, and has no events.
        let next = from.map_or(revision.saturating_add(1), |from| from.max(OLDEST_REVISION + 1));
        let watcher = Arc::new(Watcher::new(
            registry.next_number(),
            id,
            request,
            Arc::clone(queue),
            next,
            compacted,
            charges,
        ));

        // Queue the confirmation first, so that it precedes every other message for the watcher.
        queue.created(id, revision);
        if progress {
            self.schedule_progress(&mut registry, &watcher, self.now_ms());
        }

        // A recovery may have lost the state that the client has.
        let oldest = compacted.max(self.history.gap_seen_by_watcher(next).unwrap_or(0));
        if from.is_some_and(|from| from < oldest) {
            self.cancel_compacted(&mut registry, &watcher, oldest);
            return Ok(watcher);
        }

        // Dispatch delivers one revision at a time. A start revision that is already committed is served by
        // catch-up, in one message, even if dispatch has not reached it yet.
        if next <= self.history.recent().revision() {
            registry.insert_unsynced(Arc::clone(&watcher));
            self.request_catch_up(queue);
        } else {
            registry.insert(Arc::clone(&watcher));
        }
        Ok(watcher)
    }

    pub(super) fn cancel(&self, watcher: &Arc<Watcher>) -> bool {
        let mut registry = self.registry.lock();
        let before = registry.watchers;
        let was_active = registry.remove(watcher);
        if was_active {
            self.record_watcher_count(&registry, before);
            watcher.queue.canceled(Arc::clone(watcher), self.history.revision(), CancelReason::ByClient);
            registry.respond_to_progress_request(watcher.queue.number);
        }
        was_active
    }

    pub(super) fn request_progress(&self, queue: &Arc<Queue>) {
        let mut registry = self.registry.lock();
        if registry.sessions.get(&queue.number).is_none_or(|session| session.watchers == 0) {
            return;
        }
        let revision = self.history.revision();
        self.fast_forward_if_idle(&mut registry);
        registry.progress_requests.insert(queue.number, (Arc::clone(queue), revision));
        registry.respond_to_progress_request(queue.number);
    }

    /// Cancels a watcher whose next revision has been compacted.
    pub(super) fn cancel_compacted(&self, registry: &mut Registry, watcher: &Arc<Watcher>, compacted: i64) {
        let before = registry.watchers;
        if registry.remove(watcher) {
            self.record_watcher_count(registry, before);
            count(&self.counters.compacted, 1);
            let reason = CancelReason::Compacted { compacted };
            watcher.queue.canceled(Arc::clone(watcher), self.history.revision(), reason);
        }
    }

    /// Records a change in the number of watchers. The event cache is enabled only while there are any.
    fn record_watcher_count(&self, registry: &Registry, before: usize) {
        self.has_many_watchers.store(registry.watchers >= MANY_WATCHERS, Ordering::Relaxed);
        let is_watched = registry.watchers > 0;
        if is_watched != (before > 0) {
            self.history.recent().set_enabled(is_watched);
        }
    }

    /// Advances the dispatch cursor to the latest revision while there are no synced watchers.
    fn fast_forward_if_idle(&self, registry: &mut Registry) {
        if registry.synced.len() == 0 {
            registry.cursor = registry.cursor.max(self.history.recent().revision());
        }
    }

    /// Enqueues a session for catch-up, or parks it until its queue has capacity.
    pub(super) fn request_catch_up(&self, queue: &Arc<Queue>) {
        if queue.request_catch_up(&self.options, &self.counters) {
            self.enqueue_for_catch_up(queue);
        }
    }

    pub(super) fn enqueue_for_catch_up(&self, queue: &Arc<Queue>) {
        let caller = queue.caller();
        self.backlog.lock().push_back(caller, Arc::clone(queue));
        self.backlog_ready.notify_one();
    }

    /// Returns the next revision to dispatch, if it has been applied.
    pub(super) fn next_to_dispatch(&self) -> Option<i64> {
        let mut registry = self.registry.lock();
        // Read first: a revision applied after the fast-forward would be read from disk, for no watcher.
        let applied = self.history.recent().revision();
        self.fast_forward_if_idle(&mut registry);
        registry.respond_to_progress_requests();
        self.history.recent().release_views(registry.cursor);
        (registry.cursor < applied).then(|| registry.cursor.saturating_add(1))
    }

    /// Offers a revision to all matching synced watchers, and returns their number and roughly that of their sessions.
    /// Those whose session's queue is full become unsynced.
    pub(super) fn dispatch(&self, events: &Arc<RevisionEvents>) -> (usize, u32) {
        let size = retained_bytes(events);
        let mut registry = self.registry.lock();
        if events.revision <= registry.cursor {
            return (0, 0);
        }

        let mut delivered = 0;
        let mut sessions = 0;
        let mut last_session = 0;
        let mut behind = Vec::new();
        registry.synced.matching(events, |watcher| {
            if watcher.next() > events.revision {
                return;
            }
            delivered += 1;
            if watcher.queue.number != last_session {
                last_session = watcher.queue.number;
                sessions += 1;
            }
            if !watcher.queue.offer(watcher, events, size, &self.options, &self.counters) {
                behind.push(Arc::clone(watcher));
            }
        });
        registry.cursor = events.revision;

        // A slow client must not hold up dispatch. Catch-up serves its watchers from this revision on.
        count(&self.counters.fell_behind, behind.len());
        for watcher in behind {
            registry.remove_synced(&watcher);
            watcher.set_next(events.revision);
            let queue = Arc::clone(&watcher.queue);
            registry.insert(watcher);
            self.request_catch_up(&queue);
        }
        (delivered, sessions)
    }

    /// Cancels the synced watchers that need a compacted revision, one before `oldest`, and continues
    /// dispatch from `oldest`.
    pub(super) fn skip_compacted(&self, oldest: i64) {
        let mut registry = self.registry.lock();
        let lost: Vec<_> =
            registry.synced.all().into_iter().filter(|watcher| watcher.next() < oldest).cloned().collect();
        for watcher in lost {
            self.cancel_compacted(&mut registry, &watcher, oldest);
        }
        registry.cursor = registry.cursor.max(oldest - 1);
        registry.respond_to_progress_requests();
    }

    /// Reads changes starting at `from` from the event cache. Returns `None` on a cache miss.
    pub(super) fn read_cached(&self, from: i64, revisions: usize) -> Option<Vec<Arc<RevisionEvents>>> {
        match self.history.recent().since(from, revisions) {
            Since::Events(events) => Some(events),
            Since::Evicted => None,
        }
    }

    /// Reads changes starting at `from` from disk, only those of `keys` if given. Blocks.
    pub(super) fn read_from_disk(
        &self,
        from: i64,
        changes: usize,
        keys: Option<&KeySet>,
    ) -> Result<Vec<Arc<RevisionEvents>>, ReadError> {
        count(&self.counters.disk_reads, 1);
        let read: Vec<_> = self
            .history
            .events(from, changes, self.options.queue_bytes, keys)?
            .into_iter()
            .map(Arc::new)
            .collect();
        self.read_size.adapt(changes, &read);
        Ok(read)
    }

    fn schedule_progress(&self, registry: &mut Registry, watcher: &Arc<Watcher>, now_ms: u64) {
        let interval = u64::try_from(self.options.progress_interval.as_millis()).unwrap_or(u64::MAX);
        let due = now_ms.saturating_add(interval);
        watcher.set_progress_due(due);
        registry.due.insert((due, watcher.number), Arc::clone(watcher));
    }

    /// Sends a progress notification to each watcher that is due for one and has received no events since it
    /// was last due.
    pub(super) fn notify_progress(&self, now_ms: u64) {
        let mut registry = self.registry.lock();
        self.fast_forward_if_idle(&mut registry);
        while let Some(entry) = registry.due.first_entry()
            && entry.key().0 <= now_ms
        {
            let watcher = entry.remove();
            let was_active = watcher.take_activity();
            if !was_active
                && watcher.is(WatcherState::Synced)
                && watcher.next() <= registry.cursor.saturating_add(1)
            {
                watcher.queue.push_progress_if_idle(&watcher, registry.cursor);
            }
            self.schedule_progress(&mut registry, &watcher, now_ms);
        }
    }

    pub(super) fn now_ms(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    pub(super) fn close(&self) {
        let mut registry = self.registry.lock();
        registry.is_closed = true;
        for session in registry.sessions.values() {
            session.queue.close(&self.counters);
        }
        self.closed.send_replace(true);
    }

    /// Completes when the hub is closed.
    pub(super) async fn closed(&self) {
        let mut closed = self.closed.subscribe();
        // Cannot fail, because `self` holds the sender.
        if closed.wait_for(|closed| *closed).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    fn collect_metrics(&self) -> WatchCounters {
        let registry = self.registry.lock();
        WatchCounters {
            sessions: registry.sessions.len() as u64,
            watchers: registry.watchers as u64,
            unsynced: registry.unsynced.len() as u64,
            queue_bytes: self.counters.queue_bytes.load(Ordering::Relaxed) as u64,
            charged_bytes: self.budgets.charged_bytes() as u64,
            cache_bytes: self.history.recent().bytes() as u64,
            events: get(&self.counters.events),
            fell_behind: get(&self.counters.fell_behind),
            catch_up_batches: get(&self.counters.catch_up_batches),
            disk_reads: get(&self.counters.disk_reads),
            compacted: get(&self.counters.compacted),
        }
    }
}

/// Reads history on a blocking thread.
pub(super) async fn read_history(
    hub: &Arc<Hub>,
    from: i64,
    changes: usize,
    keys: Option<KeySet>,
) -> Result<Vec<Arc<RevisionEvents>>, ReadError> {
    let reader = Arc::clone(hub);
    let read = tasks::spawn_blocking(move || reader.read_from_disk(from, changes, keys.as_ref())).await;
    let read = read.map_err(|error| StorageError::Database {
        action: "reading watch history",
        reason: error.to_string(),
    })??;

    // A large revision pins a view of the store, which a slow client must not hold indefinitely.
    for large in read.iter().filter_map(|events| events.large.as_ref()).map(Arc::downgrade) {
        let history = Arc::downgrade(&hub.history);
        let pinned_at = tokio::time::Instant::now();
        tasks::spawn(async move {
            loop {
                tokio::time::sleep(UNPIN_CHECK_INTERVAL).await;
                let Some((large, history)) = large.upgrade().zip(history.upgrade()) else { return };
                let age = pinned_at.elapsed();
                if age >= MAX_PINNED_TIME || history.must_unpin(large.revision(), age) {
                    return large.release();
                }
            }
        });
    }
    Ok(read)
}

/// Runs `task`, but outside the runtime's workers while there are many watchers, so that it cannot block Raft (I10).
async fn offloaded(hub: Arc<Hub>, task: impl Future<Output = ()>) {
    let mut task = std::pin::pin!(task);
    std::future::poll_fn(|context| {
        tasks::run_blocking(hub.has_many_watchers.load(Ordering::Relaxed), || task.as_mut().poll(context))
    })
    .await;
}

/// Dispatches new revisions until the hub is closed.
async fn run_dispatch(hub: Arc<Hub>) {
    let mut new_revisions = hub.history.recent().subscribe();
    let mut progress = tokio::time::interval((hub.options.progress_interval / PROGRESS_SLICES).max(MIN_TICK));
    progress.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        new_revisions.borrow_and_update();
        let work = async {
            dispatch_all(&hub).await;
            tokio::select! {
                _ = new_revisions.changed() => {}
                _ = progress.tick() => hub.notify_progress(hub.now_ms()),
            }
        };
        tokio::select! {
            () = hub.closed() => return,
            () = work => {}
        }
    }
}

/// Dispatches all applied revisions.
async fn dispatch_all(hub: &Arc<Hub>) {
    while let Some(from) = hub.next_to_dispatch() {
        let events = match hub.read_cached(from, DISPATCH_REVISIONS) {
            Some(events) => Ok(events),
            // A watcher of any key may be added during the read.
            None => read_history(hub, from, hub.read_size.get(), None).await,
        };

        match events {
            Ok(events) if !events.is_empty() => {
                let is_caught_up =
                    events.last().is_some_and(|last| last.revision >= hub.history.recent().revision());

                let mut delivered = 0;
                let mut fan_out = 0;
                for events in &events {
                    let (watchers, sessions) = hub.dispatch(events);
                    delivered += watchers;
                    fan_out = fan_out.max(sessions);
                    if delivered >= DELIVERIES_PER_SLICE {
                        delivered = 0;
                        tokio::task::yield_now().await;
                    }
                }

                // After a delivery to many sessions, pause so that the revisions that follow share messages.
                if is_caught_up && fan_out >= MIN_PAUSED_SESSIONS {
                    tokio::time::sleep((PAUSE_PER_SESSION * fan_out).min(MAX_PAUSE)).await;
                } else {
                    tokio::task::yield_now().await;
                }

                // While writes keep coming, this loop does not end.
                hub.notify_progress(hub.now_ms());
            }
            Err(ReadError::Compacted { oldest, .. }) if oldest > from => hub.skip_compacted(oldest),
            other => retry_later(from, other).await,
        }
    }
}

/// Logs a history read that failed or was unexpectedly empty, and backs off.
pub(super) async fn retry_later(from: i64, read: Result<Vec<Arc<RevisionEvents>>, ReadError>) {
    if let Err(error) = read {
        tracing::warn!(code = "watch_read_failed", %error, from, "failed to read watch history; retrying");
    } else {
        tracing::warn!(code = "watch_read_failed", from, "watch history read returned no events; retrying");
    }
    tokio::time::sleep(RETRY_BACKOFF).await;
}
