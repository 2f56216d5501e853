//! Catch-up of unsynced watchers: those that started at an old revision, and those whose session's queue was
//! full.
//!
//! Sessions wait in a fair queue, the backlog. Each batch reads a bounded range of history, and serves all waiting watchers
//! whose next revision is in it. Only the events of their keys are built. A session whose queue is full is parked
//! until its client has read.
//!
//! Two kinds of batch alternate. One starts at the oldest revision that a watcher needs, and so collects the others
//! on its way: clients that reconnect together cause at most two reads of the history, wherever each resumes. The
//! other serves the sessions, and the watchers of each, round-robin, so that none waits for another's long history.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use kvorum_core::keyspace::KeySet;
use kvorum_mvcc::{MAX_SKIPPED_CHANGES, ReadError, RevisionEvents};

use super::hub::{Hub, Registry, read_history, retry_later, unsynced_key};
use super::index::Index;
use super::metrics::count;
use super::queue::Queue;
use super::watcher::{Watcher, WatcherState};
use crate::store::event_cache::retained_bytes;

/// Maximum number of sessions from the front of the backlog that share a batch.
const SESSIONS_PER_BATCH: usize = 1_024;
/// Maximum number of watchers served per batch.
const WATCHERS_PER_BATCH: usize = 16_384;
/// Maximum number of deliveries per batch, which limits how long the hub's lock is held.
const DELIVERIES_PER_BATCH: usize = 32_768;
/// Maximum number of revisions taken from the event cache at once.
const REVISIONS_PER_STEP: usize = 128;
/// Minimum and maximum number of changes per disk read.
const MIN_CHANGES: usize = 16;
const MAX_CHANGES: usize = 256;
/// Maximum number of revisions that one read covers.
const MAX_REVISIONS: usize = MAX_CHANGES + MAX_SKIPPED_CHANGES;
/// Target size of one disk read.
const READ_BYTES: usize = 4 << 20;

/// A range of history to read, and the watchers that may need it.
pub(super) struct CatchUpBatch {
    /// The session that needs the first revision.
    queue: Arc<Queue>,
    /// Whether this is that session's round-robin turn.
    is_its_turn: bool,
    pub(super) from: i64,
    pub(super) changes: usize,
    watchers: Vec<Arc<Watcher>>,
}

impl CatchUpBatch {
    /// Returns the keys whose events must be read.
    pub(super) fn keys(&self) -> KeySet {
        let mut keys = KeySet::default();
        for watcher in &self.watchers {
            keys.add(&watcher.keys);
        }
        keys
    }
}

/// The number of changes per disk read, adapted to the size of recent changes.
pub(super) struct ReadSize(AtomicUsize);

impl ReadSize {
    pub(super) fn new() -> Self {
        Self(AtomicUsize::new(MIN_CHANGES))
    }

    pub(super) fn get(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    /// Adapts to the result of a read of `requested` changes.
    pub(super) fn adapt(&self, requested: usize, read: &[Arc<RevisionEvents>]) {
        let bytes: usize = read.iter().map(|events| retained_bytes(events)).sum();
        let changes: usize = read.iter().map(|events| events.events.len()).sum();
        if changes < requested {
            return;
        }
        let fitting = changes.saturating_mul(READ_BYTES) / bytes.max(1);
        let next = fitting.min(requested * 2).clamp(MIN_CHANGES, MAX_CHANGES);
        self.0.store(next, Ordering::Relaxed);
    }
}

impl Hub {
    /// Chooses the history to read next. Returns `None` if no session is waiting.
    pub(super) fn begin_batch(&self) -> Option<CatchUpBatch> {
        let mut registry = self.registry.lock();

        // Alternate between the oldest revision that a watcher needs and the session whose turn it is.
        let is_oldest_next = std::mem::take(&mut registry.is_oldest_next);
        let oldest = if is_oldest_next { self.oldest_waiting(&registry) } else { None };
        let is_its_turn = oldest.is_none();
        let (queue, from) = oldest.or_else(|| self.next_in_turn(&registry))?;
        registry.is_oldest_next = is_its_turn;

        // The more watchers wait at the first revision, the fewer changes one batch can deliver.
        let at_start = registry.unsynced_of(queue.number, from, from).take(WATCHERS_PER_BATCH).count();
        let changes = (DELIVERIES_PER_BATCH / at_start.max(1)).clamp(MIN_CHANGES, self.read_size.get());

        // Other sessions share the read if it may cover their next revision.
        let last = from.saturating_add_unsigned(MAX_REVISIONS as u64);
        let backlog = self.backlog.lock();
        let others = backlog.iter().take(SESSIONS_PER_BATCH).filter(|other| other.number != queue.number);
        let sessions = std::iter::once(&queue).chain(others);
        let watchers = sessions.flat_map(|queue| registry.unsynced_of(queue.number, from, last));
        let watchers = watchers.take(WATCHERS_PER_BATCH).cloned().collect();
        count(&self.counters.catch_up_batches, 1);
        Some(CatchUpBatch { queue, is_its_turn, from, changes, watchers })
    }

    /// Pops the next session, and returns it with the revision that its next watcher needs.
    fn next_in_turn(&self, registry: &Registry) -> Option<(Arc<Queue>, i64)> {
        loop {
            let queue = self.backlog.lock().pop_front()?;
            let Some(cursor) = queue.begin_batch(&self.options, &self.counters) else { continue };
            let next = |from| registry.unsynced_of(queue.number, from, i64::MAX).next();
            // Wrap around after the last watcher.
            if let Some(first) = next(cursor).or_else(|| next(i64::MIN)) {
                return Some((queue, first.next()));
            }
        }
    }

    /// Returns the waiting session that needs the oldest revision, and that revision. It keeps its place in the
    /// backlog.
    fn oldest_waiting(&self, registry: &Registry) -> Option<(Arc<Queue>, i64)> {
        let waiting: Vec<_> = self.backlog.lock().iter().take(SESSIONS_PER_BATCH).cloned().collect();
        let needs = waiting.into_iter().filter_map(|queue| {
            let from = registry.unsynced_of(queue.number, i64::MIN, i64::MAX).next()?.next();
            queue.has_capacity(&self.options, &self.counters).then_some((queue, from))
        });
        needs.min_by_key(|(_, from)| *from)
    }

    /// Delivers `read` to the batch's watchers, and moves those that have caught up to dispatch. `read` covers the
    /// revisions from the batch's first to its own last, and is not empty.
    pub(super) fn finish_batch(&self, batch: &CatchUpBatch, mut read: Vec<Arc<RevisionEvents>>) {
        let last = read.last().map_or(batch.from, |events| events.revision);
        let mut registry = self.registry.lock();

        // The lock was not held during the read, so serve only the watchers that still need what it covers.
        let is_served =
            |watcher: &&Arc<Watcher>| watcher.is(WatcherState::Unsynced) && watcher.next() <= last;
        let served: Vec<_> = batch.watchers.iter().filter(is_served).cloned().collect();
        let mut queues: Vec<_> = served.iter().map(|watcher| Arc::clone(&watcher.queue)).collect();
        queues.dedup_by_key(|queue| queue.number);
        let mut index = Index::default();
        for watcher in &served {
            registry.unsynced.remove(&unsynced_key(watcher));
            index.insert(Arc::clone(watcher));
        }

        // Suspend reads during the delivery, so that a client does not get the batch in many small messages.
        for queue in &queues {
            queue.suspend_reads();
        }
        let delivered_up_to = self.deliver_history(&registry, &index, served.len(), batch.from, &mut read);
        for queue in &queues {
            queue.resume_reads();
        }

        // A blocked watcher waits at the revision that its queue rejected. The others continue after the batch.
        for watcher in served {
            if watcher.is(WatcherState::Blocked) {
                watcher.set_state(WatcherState::Unsynced);
                registry.unsynced.insert(unsynced_key(&watcher), watcher);
            } else {
                watcher.set_next(watcher.next().max(delivered_up_to.saturating_add(1)));
                registry.insert(watcher);
            }
        }

        if batch.is_its_turn {
            batch.queue.finish_batch(delivered_up_to.saturating_add(2));
        }
        // The other sessions are still in the backlog.
        if registry.has_unsynced(batch.queue.number) {
            self.request_catch_up(&batch.queue);
        }
        registry.respond_to_progress_requests();
    }

    /// Delivers `read`, which starts at `from`, and then cached revisions to `index`, which has `watchers` entries.
    /// Stops when it reaches dispatch, runs out of revisions or deliveries, or all watchers are blocked. Returns the
    /// last delivered revision.
    fn deliver_history(
        &self,
        registry: &Registry,
        index: &Index,
        watchers: usize,
        from: i64,
        read: &mut Vec<Arc<RevisionEvents>>,
    ) -> i64 {
        let mut delivered_up_to = from - 1;
        let mut budget = DELIVERIES_PER_BATCH;
        let mut unblocked = watchers;
        loop {
            for events in &*read {
                if budget == 0 || unblocked == 0 {
                    return delivered_up_to;
                }
                let (delivered, blocked) = self.deliver(index, events);
                budget = budget.saturating_sub(1 + delivered);
                unblocked = unblocked.saturating_sub(blocked);
                delivered_up_to = events.revision;
            }

            if delivered_up_to >= registry.cursor {
                break;
            }
            // Dispatch is blocked by the lock, so the remaining gap is small and cannot grow.
            match self.read_cached(delivered_up_to.saturating_add(1), REVISIONS_PER_STEP) {
                Some(events) if !events.is_empty() => *read = events,
                Some(_) | None => break,
            }
        }
        delivered_up_to
    }

    /// Offers one revision to the watchers in `index`. Returns how many it was offered to, and how many of
    /// those have a full queue and get nothing more in this batch.
    fn deliver(&self, index: &Index, events: &Arc<RevisionEvents>) -> (usize, usize) {
        let size = retained_bytes(events);
        let mut delivered = 0;
        let mut blocked = 0;
        index.matching(events, |watcher| {
            if watcher.next() > events.revision || watcher.is(WatcherState::Blocked) {
                return;
            }
            delivered += 1;
            if !watcher.queue.offer(watcher, events, size, &self.options, &self.counters) {
                watcher.set_next(events.revision);
                watcher.set_state(WatcherState::Blocked);
                blocked += 1;
            }
        });
        (delivered, blocked)
    }

    /// Cancels the watchers of the batch's session that need a compacted revision.
    pub(super) fn finish_compacted_batch(&self, batch: &CatchUpBatch, oldest: i64) {
        let mut registry = self.registry.lock();
        // Compacted revisions may still be in the event cache.
        let lost_before = oldest.min(self.history.recent().first());
        let lost = registry.unsynced_of(batch.queue.number, i64::MIN, lost_before.saturating_sub(1));
        let lost: Vec<_> = lost.cloned().collect();
        for watcher in lost {
            self.cancel_compacted(&mut registry, &watcher, oldest);
        }
        if registry.has_unsynced(batch.queue.number) {
            self.request_catch_up(&batch.queue);
        }
        registry.respond_to_progress_requests();
    }
}

/// Serves the catch-up backlog until the hub is closed.
pub(super) async fn run(hub: Arc<Hub>) {
    let work = async {
        loop {
            while let Some(batch) = hub.begin_batch() {
                serve(&hub, batch).await;
                tokio::task::yield_now().await;
            }
            hub.backlog_ready.notified().await;
        }
    };
    tokio::select! {
        () = hub.closed() => {}
        () = work => {}
    }
}

async fn serve(hub: &Arc<Hub>, batch: CatchUpBatch) {
    let read = match hub.read_cached(batch.from, REVISIONS_PER_STEP) {
        Some(events) => Ok(events),
        None => read_history(hub, batch.from, batch.changes, Some(batch.keys())).await,
    };
    match read {
        Ok(read) if !read.is_empty() => hub.finish_batch(&batch, read),
        Err(ReadError::Compacted { oldest, .. }) if oldest > batch.from => {
            hub.finish_compacted_batch(&batch, oldest);
        }
        other => {
            retry_later(batch.from, other).await;
            hub.request_catch_up(&batch.queue);
        }
    }
}
