//! Per-thread statistics of a run, and how they are merged.
//!
//! Latencies cover only successful operations. Failures are counted by kind, and show up in the gap between
//! acknowledged writes.

use std::collections::BTreeMap;
use std::time::Duration;

use hdrhistogram::Histogram;

use crate::workload::Operation;

/// Latencies are clamped to this value.
const MAX_LATENCY: Duration = Duration::from_secs(10 * 60);
/// Maximum number of distinct error kinds; the rest are counted as `other`.
const MAX_ERROR_KINDS: usize = 32;
/// Maximum number of errors that are shown in full.
const MAX_SAMPLES: usize = 5;
/// The length of one slot of the timeline.
pub(crate) const SLOT: Duration = Duration::from_millis(100);
/// One day of slots; anything later is counted in the last one.
const MAX_SLOTS: usize = 864_000;

/// Counts for one 100 ms slot of the timeline.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Slot {
    pub(crate) operations: u64,
    pub(crate) errors: u64,
    pub(crate) max_latency: Duration,
}

/// A period in which no write was acknowledged.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Gap {
    pub(crate) length: Duration,
    /// When it began, relative to the start of measurement.
    pub(crate) began: Duration,
}

/// Statistics of one thread, or the merged statistics of all.
#[derive(Debug, Default)]
pub(crate) struct Stats {
    latencies: BTreeMap<Operation, Histogram<u64>>,
    pub(crate) absent: u64,
    pub(crate) wrong: u64,
    pub(crate) errors: BTreeMap<String, u64>,
    pub(crate) samples: Vec<String>,
    pub(crate) slots: Vec<Slot>,
    pub(crate) longest_gap: Gap,
    /// When the last operation finished, relative to the start of measurement.
    pub(crate) last_end: Duration,
}

impl Stats {
    /// Records an operation that succeeded at `at`, relative to the start.
    pub(crate) fn record_success(&mut self, operation: Operation, at: Duration, latency: Duration) {
        self.histogram(operation).saturating_record(nanos(latency.min(MAX_LATENCY)));
        self.last_end = self.last_end.max(at);
        let slot = self.slot(at);
        slot.operations = slot.operations.saturating_add(1);
        slot.max_latency = slot.max_latency.max(latency);
    }

    /// Records an operation that failed at `at`.
    pub(crate) fn record_failure(&mut self, kind: &str, detail: &str, at: Duration) {
        self.last_end = self.last_end.max(at);
        let slot = self.slot(at);
        slot.errors = slot.errors.saturating_add(1);
        let known = self.errors.contains_key(kind) || self.errors.len() < MAX_ERROR_KINDS;
        *self.errors.entry(if known { kind } else { "other" }.to_owned()).or_default() += 1;
        self.add_sample(detail);
    }

    /// Records a gap between acknowledged writes.
    pub(crate) fn record_gap(&mut self, gap: Gap) {
        if gap.length > self.longest_gap.length {
            self.longest_gap = gap;
        }
    }

    /// Merges in another thread's statistics.
    pub(crate) fn merge(&mut self, other: &Self) {
        for (operation, latencies) in &other.latencies {
            self.histogram(*operation).add(latencies).expect("all histograms have the same bounds");
        }
        self.absent = self.absent.saturating_add(other.absent);
        self.wrong = self.wrong.saturating_add(other.wrong);
        for (kind, count) in &other.errors {
            *self.errors.entry(kind.clone()).or_default() += count;
        }
        for sample in &other.samples {
            self.add_sample(sample);
        }
        if self.slots.len() < other.slots.len() {
            self.slots.resize(other.slots.len(), Slot::default());
        }
        for (mine, theirs) in self.slots.iter_mut().zip(&other.slots) {
            mine.operations = mine.operations.saturating_add(theirs.operations);
            mine.errors = mine.errors.saturating_add(theirs.errors);
            mine.max_latency = mine.max_latency.max(theirs.max_latency);
        }
        self.record_gap(other.longest_gap);
        self.last_end = self.last_end.max(other.last_end);
    }

    /// Returns the latencies in nanoseconds by kind of operation, omitting kinds that never succeeded.
    pub(crate) fn latencies(&self) -> impl Iterator<Item = (Operation, &Histogram<u64>)> {
        self.latencies.iter().map(|(operation, latencies)| (*operation, latencies))
    }

    /// Returns the number of successful operations.
    pub(crate) fn operations(&self) -> u64 {
        self.latencies.values().map(Histogram::len).sum()
    }

    /// Returns the number of failed operations.
    pub(crate) fn error_count(&self) -> u64 {
        self.errors.values().sum()
    }

    fn histogram(&mut self, operation: Operation) -> &mut Histogram<u64> {
        self.latencies.entry(operation).or_insert_with(latency_histogram)
    }

    fn slot(&mut self, at: Duration) -> &mut Slot {
        let index = usize::try_from(at.as_millis() / SLOT.as_millis()).unwrap_or(usize::MAX);
        let index = index.min(MAX_SLOTS);
        if self.slots.len() <= index {
            self.slots.resize(index.saturating_add(1), Slot::default());
        }
        self.slots.get_mut(index).expect("the timeline was resized above")
    }

    fn add_sample(&mut self, sample: &str) {
        if self.samples.len() < MAX_SAMPLES && !self.samples.iter().any(|other| other == sample) {
            self.samples.push(sample.to_owned());
        }
    }
}

/// Creates an empty histogram of latencies in nanoseconds.
pub(crate) fn latency_histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, nanos(MAX_LATENCY), 3).expect("the bounds are valid")
}

pub(crate) fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn millis(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn merged_stats_equal_single_thread_stats() {
        let mut parts = [Stats::default(), Stats::default()];
        let mut whole = Stats::default();
        for n in 0..1_000_u64 {
            let operation = if n % 3 == 0 { Operation::Put } else { Operation::Get };
            for stats in [&mut parts[(n % 2) as usize], &mut whole] {
                stats.record_success(operation, millis(n), Duration::from_micros(n * 7));
                if n % 10 == 0 {
                    stats.record_failure("status 503", "no leader", millis(n));
                }
                stats.record_gap(Gap { length: millis(n % 100), began: millis(n) });
            }
        }
        let [mut merged, second] = parts;
        merged.merge(&second);
        assert_eq!(merged.operations(), 1_000);
        assert_eq!(merged.error_count(), 100);
        assert_eq!(merged.samples, ["no leader"]);
        assert_eq!(merged.slots, whole.slots);
        assert_eq!(merged.slots.iter().map(|slot| slot.operations).sum::<u64>(), 1_000);
        assert_eq!(merged.longest_gap, Gap { length: millis(99), began: millis(99) });
        assert_eq!(merged.last_end, millis(999));
        for ((kind, one), (other_kind, other)) in merged.latencies().zip(whole.latencies()) {
            assert_eq!(kind, other_kind);
            assert_eq!(one.len(), other.len());
            for quantile in [0.5, 0.99, 0.999, 1.0] {
                assert_eq!(one.value_at_quantile(quantile), other.value_at_quantile(quantile));
            }
        }
    }

    #[test]
    fn percentiles_are_accurate_to_a_thousandth() {
        let mut stats = Stats::default();
        (1..=10_000).for_each(|n| stats.record_success(Operation::Put, millis(1), Duration::from_micros(n)));
        let (_, latencies) = stats.latencies().next().unwrap();
        let p99 = latencies.value_at_quantile(0.99) as f64;
        assert!((p99 / 9_900_000.0 - 1.0).abs() < 0.001, "{p99}");
    }

    #[test]
    fn error_kinds_are_limited() {
        let mut stats = Stats::default();
        (0..1_000).for_each(|n| stats.record_failure(&format!("kind {n}"), "detail", millis(n)));
        assert!(stats.errors.len() <= MAX_ERROR_KINDS + 1);
        assert_eq!(stats.error_count(), 1_000);
    }
}
