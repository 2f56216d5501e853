//! In-memory cache of the latest committed events, for watchers.
//!
//! It is a bounded ring. A reader that falls behind it reads the same events from disk, so eviction loses
//! nothing, and cached events are identical to stored ones. The cache does not know individual watchers: it
//! is only enabled while there are any, and stays empty otherwise.
//!
//! A compaction would take the events that dispatch has yet to read from disk, and so cancel every synced watcher. The
//! cache therefore retains a view from before each compaction until dispatch has passed it.
//!
//! Invariants: the ring holds consecutive, complete revisions ending at [`RecentEvents::revision`], and a
//! revision is announced only after the store has it.

use std::collections::VecDeque;
use std::sync::Arc;

use kvorum_mvcc::{Event, PinnedView, RevisionEvents};
use parking_lot::Mutex;
use tokio::sync::watch;

/// Maximum size of the cached events. A single larger revision is still cached, on its own.
pub const EVENT_CACHE_BYTES: usize = 16 << 20;
/// Maximum number of views that are retained for dispatch, each of which pins disk space.
const MAX_RETAINED_VIEWS: usize = 64;

/// Overhead of an event beyond its key and values.
const EVENT_BYTES: usize = size_of::<Event>();
/// Overhead of a revision beyond its events.
const REVISION_BYTES: usize = size_of::<RevisionEvents>() + 4 * size_of::<usize>();

/// Returns the memory used by `events` in bytes, including keys, values and previous values.
pub fn retained_bytes(events: &RevisionEvents) -> usize {
    let event_bytes = |event: &Event| EVENT_BYTES + event.bytes();
    let large = events.large.as_ref().map_or(0, |large| large.retained_bytes());
    REVISION_BYTES + large + events.events.iter().map(event_bytes).sum::<usize>()
}

/// The result of looking up events from a given revision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Since {
    /// Consecutive revisions starting at the requested one; empty if that is not committed yet.
    Events(Vec<Arc<RevisionEvents>>),
    /// The revision has been evicted and must be read from the store.
    Evicted,
}

/// The event cache.
#[derive(Debug)]
pub struct RecentEvents {
    ring: Mutex<Ring>,
    /// Views from before the latest compactions, oldest first. Lock order: after the ring.
    views: Mutex<VecDeque<PinnedView>>,
    limit: usize,
    /// The latest revision. Subscribers are only woken while the cache is enabled.
    revision: watch::Sender<i64>,
    /// Mirrors `Ring::is_enabled`.
    enabled: watch::Sender<bool>,
}

#[derive(Debug)]
struct Ring {
    /// Each revision with its size in bytes.
    events: VecDeque<(Arc<RevisionEvents>, usize)>,
    bytes: usize,
    /// The last committed revision, whether or not it is cached.
    revision: i64,
    is_enabled: bool,
}

impl Ring {
    /// Returns the lowest revision that the ring can serve.
    fn first(&self) -> i64 {
        self.events.front().map_or(self.revision.saturating_add(1), |(oldest, _)| oldest.revision)
    }

    /// Empties the ring, and returns its contents so that they can be freed outside the lock.
    fn clear(&mut self) -> VecDeque<(Arc<RevisionEvents>, usize)> {
        self.bytes = 0;
        std::mem::take(&mut self.events)
    }
}

impl RecentEvents {
    /// Creates an empty cache of at most `limit` bytes for a store at `revision`.
    pub fn new(revision: i64, limit: usize) -> Self {
        let ring = Ring { events: VecDeque::new(), bytes: 0, revision, is_enabled: false };
        Self {
            ring: Mutex::new(ring),
            views: Mutex::default(),
            limit,
            enabled: watch::Sender::new(false),
            revision: watch::Sender::new(revision),
        }
    }

    /// Adds the events of a batch that is committed and visible to readers.
    pub fn push(&self, batch: Vec<RevisionEvents>) {
        let Some(last) = batch.last().map(|events| events.revision) else { return };

        // Collect the evicted events, to free them outside the lock.
        let mut evicted = VecDeque::new();
        {
            let mut ring = self.ring.lock();
            if ring.is_enabled {
                for events in batch {
                    // The cached revisions must be consecutive.
                    if events.revision != ring.revision.saturating_add(1) {
                        evicted.append(&mut ring.clear());
                    }

                    let bytes = retained_bytes(&events);
                    ring.revision = events.revision;
                    ring.bytes += bytes;
                    ring.events.push_back((Arc::new(events), bytes));

                    // The newest revision stays, even if it alone exceeds the limit.
                    while ring.bytes > self.limit && ring.events.len() > 1 {
                        let Some(oldest) = ring.events.pop_front() else { break };
                        ring.bytes -= oldest.1;
                        evicted.push_back(oldest);
                    }
                }
            }
            ring.revision = last;
            self.announce(&ring);
        }
        drop(evicted);
    }

    /// Empties the cache after the store has jumped to `revision` without events. Everything up to it must be
    /// read from the store.
    pub fn reset(&self, revision: i64) {
        let evicted = {
            let mut ring = self.ring.lock();
            ring.revision = revision;
            self.announce(&ring);
            ring.clear()
        };
        drop(evicted);
    }

    /// Retains `view`, of the state before a compaction, if the cache is enabled.
    pub fn retain_view(&self, view: PinnedView) {
        let ring = self.ring.lock();
        let mut views = self.views.lock();
        let is_newer = views.back().is_none_or(|last| last.revisions().end() < view.revisions().end());
        if ring.is_enabled && is_newer && views.len() < MAX_RETAINED_VIEWS {
            views.push_back(view);
            // Dispatch may have passed it already, and must wake up to release it.
            self.announce(&ring);
        }
    }

    /// Returns a retained view that has the events of `revision`.
    pub fn retained_view(&self, revision: i64) -> Option<PinnedView> {
        self.views.lock().iter().find(|view| view.revisions().contains(&revision)).cloned()
    }

    /// Releases the views that have no events after `revision`.
    pub fn release_views(&self, revision: i64) {
        self.views.lock().retain(|view| *view.revisions().end() > revision);
    }

    /// Publishes the latest revision. Called under the lock, so that a new subscriber either sees it or is
    /// notified.
    fn announce(&self, ring: &Ring) {
        self.revision.send_if_modified(|revision| {
            *revision = ring.revision;
            ring.is_enabled
        });
    }

    /// Returns whether there are watchers, so that events are worth collecting.
    pub fn is_enabled(&self) -> bool {
        self.ring.lock().is_enabled
    }

    /// Subscribes to [`Self::is_enabled`].
    pub fn watch_enabled(&self) -> watch::Receiver<bool> {
        self.enabled.subscribe()
    }

    /// Enables or disables the cache. While disabled, it stays empty and wakes no subscriber.
    pub fn set_enabled(&self, is_enabled: bool) {
        let evicted = {
            let mut ring = self.ring.lock();
            ring.is_enabled = is_enabled;
            self.enabled.send_replace(is_enabled);
            if is_enabled {
                return;
            }
            self.release_views(i64::MAX);
            ring.clear()
        };
        drop(evicted);
    }

    /// Returns up to `limit` revisions, starting at `from`.
    pub fn since(&self, from: i64, limit: usize) -> Since {
        let ring = self.ring.lock();
        if from < ring.first() {
            return Since::Evicted;
        }
        let start = ring.events.partition_point(|(events, _)| events.revision < from);
        Since::Events(
            ring.events.iter().skip(start).take(limit).map(|(events, _)| Arc::clone(events)).collect(),
        )
    }

    /// Returns the last committed revision.
    pub fn revision(&self) -> i64 {
        self.ring.lock().revision
    }

    /// Returns the lowest revision that the cache can serve, which may not be committed yet.
    pub fn first(&self) -> i64 {
        self.ring.lock().first()
    }

    /// Returns the size of the cached events in bytes.
    pub fn bytes(&self) -> usize {
        self.ring.lock().bytes
    }

    /// Subscribes to new revisions, which are announced while the cache is [enabled](Self::set_enabled).
    pub fn subscribe(&self) -> watch::Receiver<i64> {
        self.revision.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use kvorum_core::keyspace::Record;
    use kvorum_mvcc::ChangeKind;

    use super::*;
    use bytes::Bytes;

    fn put(revision: i64, value_bytes: usize) -> RevisionEvents {
        let value = Bytes::from(vec![b'v'; value_bytes]);
        let record =
            Record { value, create_revision: revision, mod_revision: revision, version: 1, lease: 0 };
        let key = Bytes::from_static(b"k");
        let event = Event { kind: ChangeKind::Put, key, record: Some(record), previous: None };
        RevisionEvents::new(revision, vec![event])
    }

    fn revisions(since: Since) -> Option<Vec<i64>> {
        match since {
            Since::Events(events) => Some(events.iter().map(|events| events.revision).collect()),
            Since::Evicted => None,
        }
    }

    fn enabled(limit: usize) -> RecentEvents {
        let recent = RecentEvents::new(1, limit);
        recent.set_enabled(true);
        recent
    }

    #[test]
    fn since_returns_revisions_from_requested_one() {
        let recent = enabled(usize::MAX);
        recent.push(vec![put(2, 1), put(3, 1)]);
        recent.push(vec![put(4, 1)]);
        assert_eq!(revisions(recent.since(2, 9)), Some(vec![2, 3, 4]));
        assert_eq!(revisions(recent.since(3, 1)), Some(vec![3]));
        assert_eq!(revisions(recent.since(5, 9)), Some(vec![]));
        assert_eq!(revisions(recent.since(1, 9)), None);
    }

    #[test]
    fn oldest_revisions_are_evicted_at_size_limit() {
        let one = retained_bytes(&put(2, 100));
        let recent = enabled(2 * one);
        recent.push((2..=5).map(|revision| put(revision, 100)).collect());
        assert_eq!((revisions(recent.since(3, 9)), revisions(recent.since(4, 9))), (None, Some(vec![4, 5])));
        assert_eq!(recent.bytes(), 2 * one);
        recent.push(vec![put(6, 1_000)]);
        assert_eq!(
            revisions(recent.since(6, 9)),
            Some(vec![6]),
            "an oversized revision is cached on its own"
        );
        assert_eq!(recent.first(), 6);
    }

    #[test]
    fn reset_clears_cache_and_advances_revision() {
        let recent = enabled(usize::MAX);
        recent.push(vec![put(2, 1)]);
        let mut revisions_rx = recent.subscribe();
        recent.reset(10);
        assert!(revisions_rx.has_changed().unwrap() && *revisions_rx.borrow_and_update() == 10);
        assert_eq!((revisions(recent.since(10, 9)), revisions(recent.since(11, 9))), (None, Some(vec![])));
        recent.push(vec![put(11, 1)]);
        assert_eq!(revisions(recent.since(11, 9)), Some(vec![11]));
        recent.push(vec![put(15, 1)]);
        assert_eq!(revisions(recent.since(12, 9)), None, "the cache never spans a gap");
    }

    #[test]
    fn disabled_cache_keeps_nothing_and_wakes_no_subscriber() {
        let recent = RecentEvents::new(1, usize::MAX);
        let mut revisions_rx = recent.subscribe();
        recent.push(vec![put(2, 1)]);
        assert!(!recent.is_enabled() && !revisions_rx.has_changed().unwrap());
        assert_eq!((recent.bytes(), recent.revision()), (0, 2));
        recent.set_enabled(true);
        recent.push(vec![put(3, 1)]);
        assert!(revisions_rx.has_changed().unwrap());
        assert_eq!(*revisions_rx.borrow_and_update(), 3);
        assert_eq!((revisions(recent.since(2, 9)), revisions(recent.since(3, 9))), (None, Some(vec![3])));
        recent.set_enabled(false);
        assert_eq!((recent.bytes(), revisions(recent.since(3, 9))), (0, None));
        recent.reset(4);
        assert!(!revisions_rx.has_changed().unwrap());
        assert_eq!(revisions(recent.since(5, 9)), Some(vec![]));
    }
}
