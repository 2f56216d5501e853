//! Catch-up of unsynced watchers: those that started at an old revision, and those whose session's queue was
//! full.
//!
//! Sessions wait in a FIFO backlog. Each batch reads a bounded range of history for the session at its front.
//! Other waiting sessions that need the same range are served with it, so that a thousand clients that
//! reconnect at once cause one read. The watchers of a session are served round-robin. A session whose queue
//! is full is parked until its client has read.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::hub::{Hub, read_history, retry_later, unsynced_key};
use super::index::Index;
use super::metrics::count;
use super::queue::Queue;
use super::watcher::{Watcher, WatcherState};
use crate::mvcc::{ReadError, RevisionEvents};
use crate::store::event_cache::retained_bytes;

/// Maximum number of sessions served along with the one at the front of the backlog.
const SESSIONS_PER_BATCH: usize = 128;
/// Maximum number of watchers served per batch.
const WATCHERS_PER_BATCH: usize = 16_384;
/// Maximum number of deliveries per batch, which limits how long the hub's lock is held.
const DELIVERIES_PER_BATCH: usize = 32_768;
/// Maximum number of revisions taken from the event cache at once.
const REVISIONS_PER_STEP: usize = 128;
/// Minimum and maximum number of changes per disk read.
const MIN_CHANGES: usize = 16;
const MAX_CHANGES: usize = 256;
/// Target size of one disk read.
const READ_BYTES: usize = 4 << 20;

/// A range of history to read for the session at the front of the backlog.
pub(super) struct CatchUpBatch {
    pub(super) queue: Arc<Queue>,
    pub(super) from: i64,
    pub(super) changes: usize,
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
    /// Pops the next session and determines the history it needs. Returns `None` if no session is waiting.
    pub(super) fn begin_batch(&self) -> Option<CatchUpBatch> {
        loop {
            let queue = self.backlog.lock().pop_front()?;
            let registry = self.registry.lock();
            let Some(cursor) = queue.begin_batch(&self.options, &self.counters) else { continue };
            let next = |from| registry.unsynced_of(queue.number, from, i64::MAX).next();
            // Round-robin: wrap around after the last watcher.
            let Some(first) = next(cursor).or_else(|| next(i64::MIN)) else { continue };
            let from = first.next();
            let watchers = registry.unsynced_of(queue.number, from, from).take(WATCHERS_PER_BATCH).count();
            let changes = (DELIVERIES_PER_BATCH / watchers.max(1)).clamp(MIN_CHANGES, self.read_size.get());
            drop(registry);
            count(&self.counters.catch_up_batches, 1);
            return Some(CatchUpBatch { queue, from, changes });
        }
    }

    /// Delivers `read` to the watchers, and moves those that have caught up to dispatch. `read` starts at the
    /// batch's first revision and is not empty.
    pub(super) fn finish_batch(&self, batch: &CatchUpBatch, mut read: Vec<Arc<RevisionEvents>>) {
        let mut queues = vec![Arc::clone(&batch.queue)];
        {
            // The session may already have been enqueued again.
            let backlog = self.backlog.lock();
            let others = backlog.iter().filter(|other| other.number != batch.queue.number);
            queues.extend(others.take(SESSIONS_PER_BATCH).cloned());
        }
        let last = read.last().map_or(batch.from, |events| events.revision);

        let mut registry = self.registry.lock();
        let served = queues.iter().flat_map(|queue| registry.unsynced_of(queue.number, batch.from, last));
        let served: Vec<Arc<Watcher>> = served.take(WATCHERS_PER_BATCH).cloned().collect();
        let mut index = Index::default();
        for watcher in &served {
            registry.unsynced.remove(&unsynced_key(watcher));
            index.insert(Arc::clone(watcher));
        }

        for queue in &queues {
            queue.suspend_reads();
        }
        let mut delivered_up_to = batch.from - 1;
        let mut budget = DELIVERIES_PER_BATCH;
        let mut unblocked = served.len();
        'serving: loop {
            for events in &read {
                if budget == 0 || unblocked == 0 {
                    break 'serving;
                }
                let (delivered, blocked) = self.deliver(&index, events);
                budget = budget.saturating_sub(1 + delivered);
                unblocked = unblocked.saturating_sub(blocked);
                delivered_up_to = events.revision;
            }
            if delivered_up_to >= registry.cursor {
                break;
            }
            // Dispatch is blocked by the lock, so the remaining gap is small and cannot grow.
            match self.read_cached(delivered_up_to.saturating_add(1), REVISIONS_PER_STEP) {
                Some(events) if !events.is_empty() => read = events,
                Some(_) | None => break,
            }
        }

        for queue in &queues {
            queue.resume_reads();
        }

        for watcher in served {
            if watcher.is(WatcherState::Blocked) {
                watcher.set_state(WatcherState::Unsynced);
                registry.unsynced.insert(unsynced_key(&watcher), watcher);
            } else {
                watcher.set_next(watcher.next().max(delivered_up_to.saturating_add(1)));
                registry.insert(watcher);
            }
        }
        batch.queue.finish_batch(delivered_up_to.saturating_add(2));
        for queue in &queues {
            if registry.has_unsynced(queue.number) {
                self.request_catch_up(queue);
            }
        }
        registry.respond_to_progress_requests();
    }

    /// Offers one revision to the watchers in `index`. Returns how many it was offered to, and how many of
    /// those have a full queue and get nothing more in this batch.
    fn deliver(&self, index: &Index, events: &Arc<RevisionEvents>) -> (usize, usize) {
        let size = retained_bytes(events);
        let (mut delivered, mut blocked) = (0, 0);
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
        None => read_history(hub, batch.from, batch.changes).await,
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
