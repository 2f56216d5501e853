//! How long things took, in buckets that are the same for all of them.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Upper bounds of the buckets, in microseconds; a last one without bound follows. From what
/// a read out of memory takes to what a client waits for.
const BOUNDS: [u64; 16] = [
    100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000,
    2_500_000, 5_000_000, 10_000_000,
];

/// Counts times. To observe one costs two atomic additions, for busy paths do it.
#[derive(Debug, Default)]
pub struct Histogram {
    counts: [AtomicU64; BOUNDS.len() + 1],
    micros: AtomicU64,
}

impl Histogram {
    /// Counts one time.
    pub fn observe(&self, took: Duration) {
        let micros = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        if let Some(count) = self.counts.get(BOUNDS.partition_point(|bound| *bound < micros)) {
            count.fetch_add(1, Ordering::Relaxed);
        }
        self.micros.fetch_add(micros, Ordering::Relaxed);
    }

    /// What was counted so far.
    pub fn read(&self) -> Buckets {
        Buckets {
            counts: self.counts.each_ref().map(|count| count.load(Ordering::Relaxed)),
            micros: self.micros.load(Ordering::Relaxed),
        }
    }
}

/// What a [`Histogram`] counted up to some moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Buckets {
    counts: [u64; BOUNDS.len() + 1],
    micros: u64,
}

impl Buckets {
    /// How many times there were.
    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// All of them together.
    pub fn sum(&self) -> Duration {
        Duration::from_micros(self.micros)
    }

    /// The times that were counted after `earlier` was read.
    #[must_use]
    pub fn since(&self, earlier: &Self) -> Self {
        let mut before = earlier.counts.iter();
        let counts = self.counts.map(|count| count.saturating_sub(*before.next().unwrap_or(&0)));
        Self { counts, micros: self.micros.saturating_sub(earlier.micros) }
    }

    /// Estimates the microseconds that `percent` of the times took at most; `None` if there are none.
    pub fn percentile_us(&self, percent: u64) -> Option<u64> {
        // In hundredths of a time, so that nothing is rounded before the end.
        let mut wanted = Some(self.count() * percent).filter(|wanted| *wanted > 0)?;
        let mut from = 0;
        for (count, to) in self.counts.iter().zip(BOUNDS) {
            if wanted <= 100 * count {
                return Some(from + (to - from).saturating_mul(wanted) / (100 * count));
            }
            (wanted, from) = (wanted - 100 * count, to);
        }
        Some(from)
    }

    /// Each bucket's upper bound in seconds, and how many times it alone holds.
    pub(super) fn in_seconds(&self) -> [(f64, u64); BOUNDS.len() + 1] {
        let mut bounds = BOUNDS.iter().map(|micros| *micros as f64 / 1e6);
        self.counts.map(|count| (bounds.next().unwrap_or(f64::INFINITY), count))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_are_of_the_times_since_an_earlier_reading() {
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
    fn a_time_on_a_bound_counts_in_the_bucket_of_that_bound() {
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
