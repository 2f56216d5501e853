//! Counters of the log store, written by its thread and readable at any time.
//!
//! Each counter is exact; together they are no consistent cut, since nothing is
//! locked to read them.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::metrics::{Buckets, Counter, Histogram};

/// Upper bounds in entries of the classes of [`LogMetrics::batch_counts`];
/// a last class without bound follows.
pub const BATCH_BOUNDS: [u64; 8] = [0, 1, 4, 16, 64, 256, 1_024, 4_096];

/// The work of the log store since it was opened, and what it holds now.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LogMetrics {
    /// Entries written.
    pub appended_entries: u64,
    /// Encoded bytes of the entries written.
    pub appended_bytes: u64,
    /// How long batches took to be written and synced.
    pub syncs: Buckets,
    /// How many batches had at most [`BATCH_BOUNDS`] entries, each counted once.
    pub batch_counts: [u64; BATCH_BOUNDS.len() + 1],
    /// Requests that wait for the writer now.
    pub queue_length: u64,
    /// Bytes in the tail cache now.
    pub cache_bytes: u64,
}

#[derive(Debug, Default)]
pub(in crate::store) struct Counters {
    appended_entries: Counter,
    appended_bytes: Counter,
    syncs: Histogram,
    batch_counts: [Counter; BATCH_BOUNDS.len() + 1],
    cache_bytes: AtomicU64,
}

impl Counters {
    /// Counts one batch; `took` is how long its write and sync took.
    pub(in crate::store) fn batch(&self, entries: u64, bytes: u64, took: Duration) {
        self.appended_entries.add(entries as usize);
        self.appended_bytes.add(bytes as usize);
        if let Some(class) = self.batch_counts.get(BATCH_BOUNDS.partition_point(|bound| *bound < entries)) {
            class.increment();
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
    fn a_value_on_a_bound_counts_in_the_class_of_that_bound() {
        let counters = Counters::default();
        counters.batch(4, 40, Duration::from_micros(100));
        counters.batch(5, 50, Duration::from_secs(9));
        counters.batch(0, 0, Duration::from_micros(101));
        let metrics = counters.read(3);
        assert_eq!((metrics.appended_entries, metrics.appended_bytes), (9, 90));
        assert_eq!((metrics.syncs.count(), metrics.queue_length), (3, 3));
        assert_eq!(metrics.syncs.sum(), Duration::from_micros(9_000_201));
        assert_eq!((metrics.batch_counts[0], metrics.batch_counts[2], metrics.batch_counts[3]), (1, 1, 1));
    }
}
