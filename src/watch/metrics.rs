//! Watch metrics.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

/// Counters since the hub started, and gauges. Each value is exact, but they are not read atomically
/// together.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct WatchCounters {
    /// Number of open sessions.
    pub sessions: u64,
    /// Number of watchers.
    pub watchers: u64,
    /// Number of unsynced watchers, which read from history.
    pub unsynced: u64,
    /// Bytes queued in sessions. A revision shared by several sessions counts for each.
    pub queue_bytes: u64,
    /// Bytes that are charged to callers for long keys, and for revisions that are queued or being sent.
    pub charged_bytes: u64,
    /// Size of the shared event cache, in bytes.
    pub cache_bytes: u64,
    /// Events delivered to clients, counted per watcher.
    pub events: u64,
    /// Times a watcher became unsynced because its session's queue was full.
    pub fell_behind: u64,
    /// Batches of history read for unsynced watchers.
    pub catch_up_batches: u64,
    /// Reads of changes from disk.
    pub disk_reads: u64,
    /// Watchers canceled because a revision they needed was compacted.
    pub compacted: u64,
}

#[derive(Debug, Default)]
pub(super) struct Counters {
    pub(super) sessions: AtomicUsize,
    pub(super) queue_bytes: AtomicUsize,
    pub(super) events: AtomicU64,
    pub(super) fell_behind: AtomicU64,
    pub(super) catch_up_batches: AtomicU64,
    pub(super) disk_reads: AtomicU64,
    pub(super) compacted: AtomicU64,
}

pub(super) fn count(counter: &AtomicU64, by: usize) {
    counter.fetch_add(by as u64, Ordering::Relaxed);
}

pub(super) fn get(counter: &AtomicU64) -> u64 {
    counter.load(Ordering::Relaxed)
}
