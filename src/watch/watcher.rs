//! A single watcher: its filters and its position in history.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU8, AtomicU64, AtomicUsize, Ordering};

use bytes::Bytes;
use kvorum_core::keyspace::KeyRange;
use kvorum_core::memory_budget::Reservation;
use kvorum_mvcc::{ChangeKind, Event};

use super::WatchRequest;
use super::queue::Queue;

/// A bit set of change kinds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Kinds(u8);

impl Kinds {
    pub(super) fn from_kind(kind: ChangeKind) -> Self {
        match kind {
            ChangeKind::Put => Self(1),
            ChangeKind::Delete => Self(2),
        }
    }

    pub(super) fn with(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    fn without(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    pub(super) fn intersects(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }
}

/// Which task serves a watcher.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum WatcherState {
    /// Served by dispatch.
    Synced,
    /// Served by catch-up.
    Unsynced,
    /// Served by catch-up, but its session's queue filled up during the current batch.
    Blocked,
    /// Canceled; no longer served.
    Canceled,
}

/// A watcher. It is mutated only under the hub's lock; the atomics let sessions hold it without that lock.
pub(super) struct Watcher {
    /// Unique within the hub.
    pub(super) number: u64,
    /// Unique within the session.
    pub(super) id: i64,
    pub(super) keys: KeyRange,
    wants: Kinds,
    /// The revision after which its events include the previous record.
    previous_after: i64,
    pub(super) fragment: bool,
    pub(super) queue: Arc<Queue>,
    /// The requested start revision, or zero if none.
    start: i64,
    next: AtomicI64,
    state: AtomicU8,
    /// Its position within its group in the index.
    position: AtomicUsize,
    /// When its next progress notification is due, in milliseconds since the hub started.
    progress_due: AtomicU64,
    /// Whether it has received events since a progress notification was last due.
    active: AtomicBool,
    /// Whether a progress notification for it is queued.
    progress_queued: AtomicBool,
    _charges: [Reservation; 2],
}

impl Watcher {
    /// Creates a watcher whose first revision is `next`, in a store with compact revision `compacted`.
    pub(super) fn new(
        number: u64,
        id: i64,
        request: WatchRequest,
        queue: Arc<Queue>,
        next: i64,
        compacted: i64,
        charges: [Reservation; 2],
    ) -> Self {
        let mut wants = Kinds::from_kind(ChangeKind::Put).with(Kinds::from_kind(ChangeKind::Delete));
        if request.no_put {
            wants = wants.without(Kinds::from_kind(ChangeKind::Put));
        }
        if request.no_delete {
            wants = wants.without(Kinds::from_kind(ChangeKind::Delete));
        }

        Self {
            number,
            id,
            keys: owned(request.keys),
            wants,
            // The event cache may still hold a record that compaction has dropped.
            previous_after: if request.with_previous { compacted } else { i64::MAX },
            fragment: request.fragment,
            queue,
            start: request.from.unwrap_or(0),
            next: AtomicI64::new(next),
            state: AtomicU8::new(WatcherState::Unsynced as u8),
            position: AtomicUsize::new(0),
            progress_due: AtomicU64::new(0),
            active: AtomicBool::new(false),
            progress_queued: AtomicBool::new(false),
            _charges: charges,
        }
    }

    /// Returns whether it wants any of these kinds of change.
    pub(super) fn wants(&self, kinds: Kinds) -> bool {
        self.wants.intersects(kinds)
    }

    pub(super) fn wants_event(&self, event: &Event) -> bool {
        self.wants(Kinds::from_kind(event.kind)) && self.keys.contains(&event.key)
    }

    /// Returns whether its events at `revision` include the previous record.
    pub(super) fn with_previous(&self, revision: i64) -> bool {
        revision > self.previous_after
    }

    /// Returns the next revision that it needs. For a synced watcher this is only a lower bound, as is the
    /// dispatch cursor.
    pub(super) fn next(&self) -> i64 {
        self.next.load(Ordering::Relaxed)
    }

    /// Returns the lowest revision that a progress response may carry. A client resumes after that revision,
    /// so a lower one would replay events from before its start, or events that it already has.
    pub(super) fn min_progress(&self) -> i64 {
        self.start.max(self.next() - 1)
    }

    pub(super) fn set_next(&self, next: i64) {
        self.next.store(next, Ordering::Relaxed);
    }

    pub(super) fn is(&self, state: WatcherState) -> bool {
        self.state.load(Ordering::Relaxed) == state as u8
    }

    pub(super) fn set_state(&self, state: WatcherState) {
        self.state.store(state as u8, Ordering::Relaxed);
    }

    pub(super) fn position(&self) -> usize {
        self.position.load(Ordering::Relaxed)
    }

    pub(super) fn set_position(&self, position: usize) {
        self.position.store(position, Ordering::Relaxed);
    }

    pub(super) fn progress_due(&self) -> u64 {
        self.progress_due.load(Ordering::Relaxed)
    }

    pub(super) fn set_progress_due(&self, due: u64) {
        self.progress_due.store(due, Ordering::Relaxed);
    }

    pub(super) fn record_activity(&self) {
        self.active.store(true, Ordering::Relaxed);
    }

    /// Marks a progress notification as queued. Returns `false` if one already is.
    pub(super) fn try_mark_progress_queued(&self) -> bool {
        !self.progress_queued.swap(true, Ordering::Relaxed)
    }

    pub(super) fn clear_progress_queued(&self) {
        self.progress_queued.store(false, Ordering::Relaxed);
    }

    /// Returns whether it has received events since the last call.
    pub(super) fn take_activity(&self) -> bool {
        self.active.swap(false, Ordering::Relaxed)
    }
}

/// Copies the range into its own allocation: a slice would keep the whole request alive as long as the
/// watcher.
fn owned(keys: KeyRange) -> KeyRange {
    let own = |key: Bytes| Bytes::copy_from_slice(&key);
    match keys {
        KeyRange::One(key) => KeyRange::One(own(key)),
        KeyRange::From(start) => KeyRange::From(own(start)),
        KeyRange::Between { start, end } => KeyRange::Between { start: own(start), end: own(end) },
    }
}
