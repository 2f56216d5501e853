//! Metrics of the log store, updated by the writer thread and readable at any time.
//!
//! Each counter is exact, but they are read without a lock and so do not form a consistent snapshot.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use kvorum_core::metrics::{Buckets, Counter, Histogram};
use parking_lot::Mutex;

/// Upper bounds, in entries, of the buckets of [`LogMetrics::batch_counts`]. An unbounded bucket follows the
/// last one.
pub const BATCH_BOUNDS: [u64; 8] = [0, 1, 4, 16, 64, 256, 1_024, 4_096];

/// The log store's counters since it was opened, and its current gauges.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LogMetrics {
    /// Entries written.
    pub appended_entries: u64,
    /// Encoded bytes of the entries written.
    pub appended_bytes: u64,
    /// Latency of writing and fsyncing a batch.
    pub syncs: Buckets,
    /// Non-cumulative histogram of entries per batch, with the buckets [`BATCH_BOUNDS`].
    pub batch_counts: [u64; BATCH_BOUNDS.len() + 1],
    /// Requests currently queued for the writer.
    pub queue_length: u64,
    /// Current size of the tail cache in bytes.
    pub cache_bytes: u64,
}

#[derive(Debug, Default)]
pub(in crate::store) struct Counters {
    appended_entries: Counter,
    appended_bytes: Counter,
    syncs: Histogram,
    batch_counts: [Counter; BATCH_BOUNDS.len() + 1],
    cache_bytes: AtomicU64,
    /// When the writer started the batch that it is writing, if any.
    pub(super) sync_started: Mutex<Option<Instant>>,
    /// How long the last batch with entries took.
    pub(super) last_sync: Mutex<Duration>,
}

impl Counters {
    /// Records one batch; `took` is the latency of its write and fsync.
    pub(in crate::store) fn record_batch(&self, entries: u64, bytes: u64, took: Duration) {
        self.appended_entries.add(entries as usize);
        self.appended_bytes.add(bytes as usize);
        if let Some(bucket) = self.batch_counts.get(BATCH_BOUNDS.partition_point(|bound| *bound < entries)) {
            bucket.increment();
        }
        self.syncs.observe(took);
    }

    pub(in crate::store) fn set_cache_bytes(&self, bytes: usize) {
        self.cache_bytes.store(bytes as u64, Ordering::Relaxed);
    }

    pub(in crate::store) fn read(&self, queue_length: usize) -> LogMetrics {
        LogMetrics {
            appended_entries: self.appended_entries.get(),
            appended_bytes: self.appended_bytes.get(),
            syncs: self.syncs.read(),
            batch_counts: self.batch_counts.each_ref().map(Counter::get),
            queue_length: queue_length as u64,
            cache_bytes: self.cache_bytes.load(Ordering::Relaxed),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_upper_bounds_are_inclusive() {
        let counters = Counters::default();
        counters.record_batch(4, 40, Duration::from_micros(100));
        counters.record_batch(5, 50, Duration::from_secs(9));
        counters.record_batch(0, 0, Duration::from_micros(101));
        let metrics = counters.read(3);
        assert_eq!((metrics.appended_entries, metrics.appended_bytes), (9, 90));
        assert_eq!((metrics.syncs.count(), metrics.queue_length), (3, 3));
        assert_eq!(metrics.syncs.sum(), Duration::from_micros(9_000_201));
        assert_eq!((metrics.batch_counts[0], metrics.batch_counts[2], metrics.batch_counts[3]), (1, 1, 1));
    }
}
