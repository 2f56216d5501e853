//! Latency histograms with a shared, fixed set of buckets.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Upper bounds of the buckets in microseconds, followed by an implicit `+Inf` bucket. They span from an
/// in-memory read to a client timeout.
const BOUNDS: [u64; 16] = [
    100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000,
    2_500_000, 5_000_000, 10_000_000,
];

/// A latency histogram. An observation costs two atomic additions, so it is safe on hot paths.
#[derive(Debug, Default)]
pub struct Histogram {
    counts: [AtomicU64; BOUNDS.len() + 1],
    micros: AtomicU64,
}

impl Histogram {
    /// Records one duration.
    pub fn observe(&self, elapsed: Duration) {
        let micros = u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX);
        if let Some(count) = self.counts.get(BOUNDS.partition_point(|bound| *bound < micros)) {
            count.fetch_add(1, Ordering::Relaxed);
        }
        self.micros.fetch_add(micros, Ordering::Relaxed);
    }

    /// Returns a snapshot of the buckets.
    pub fn read(&self) -> Buckets {
        Buckets {
            counts: self.counts.each_ref().map(|count| count.load(Ordering::Relaxed)),
            micros: self.micros.load(Ordering::Relaxed),
        }
    }
}

/// A snapshot of a [`Histogram`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Buckets {
    counts: [u64; BOUNDS.len() + 1],
    micros: u64,
}

impl Buckets {
    /// Returns the number of observations.
    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// Returns the sum of all observations.
    pub fn sum(&self) -> Duration {
        Duration::from_micros(self.micros)
    }

    /// Returns the observations recorded after the snapshot `earlier`.
    #[must_use]
    pub fn since(&self, earlier: &Self) -> Self {
        let mut before = earlier.counts.iter();
        let counts = self.counts.map(|count| count.saturating_sub(*before.next().unwrap_or(&0)));
        Self { counts, micros: self.micros.saturating_sub(earlier.micros) }
    }

    /// Estimates the given percentile in microseconds, or returns `None` if there are no observations.
    pub fn percentile_us(&self, percent: u64) -> Option<u64> {
        // The rank is scaled by 100 to avoid rounding before the end.
        let mut rank = Some(self.count() * percent).filter(|rank| *rank > 0)?;
        let mut from = 0;
        for (count, to) in self.counts.iter().zip(BOUNDS) {
            if rank <= 100 * count {
                return Some(from + (to - from).saturating_mul(rank) / (100 * count));
            }
            (rank, from) = (rank - 100 * count, to);
        }
        Some(from)
    }

    /// Returns each bucket's upper bound in seconds and its non-cumulative count.
    pub(super) fn in_seconds(&self) -> [(f64, u64); BOUNDS.len() + 1] {
        let mut bounds = BOUNDS.iter().map(|micros| *micros as f64 / 1e6);
        self.counts.map(|count| (bounds.next().unwrap_or(f64::INFINITY), count))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_cover_only_observations_since_snapshot() {
        let histogram = Histogram::default();
        histogram.observe(Duration::from_secs(60));
        let earlier = histogram.read();
        assert_eq!(
            (earlier.percentile_us(50), earlier.since(&earlier).percentile_us(50)),
            (Some(10_000_000), None)
        );
        for micros in [200, 200, 200, 700] {
            histogram.observe(Duration::from_micros(micros));
        }
        let later = histogram.read().since(&earlier);
        assert_eq!([50, 99].map(|percent| later.percentile_us(percent)), [Some(200), Some(980)]);
    }

    #[test]
    fn bucket_upper_bound_is_inclusive() {
        let histogram = Histogram::default();
        for micros in [0, 100, 101, 10_000_000, 10_000_001] {
            histogram.observe(Duration::from_micros(micros));
        }
        let read = histogram.read();
        assert_eq!((read.count(), read.sum()), (5, Duration::from_micros(20_000_202)));
        let filled: Vec<_> = read.in_seconds().into_iter().filter(|(_, count)| *count > 0).collect();
        assert_eq!(filled, [(0.0001, 2), (0.00025, 1), (10.0, 1), (f64::INFINITY, 1)]);
    }
}
