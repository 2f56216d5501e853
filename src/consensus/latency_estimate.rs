//! Estimates write latency from the backlog length and recent throughput.
//!
//! Only throughput under load shows a node's capacity: a few writes take as long as many, because queued
//! writes share a batch. So there is an estimate only after the queue has persisted for two periods, and only
//! for queues up to twice as long. An idle or newly started node has no estimate, and a leader change resets
//! it.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// With fewer writes ahead, a write waits for one or two batches regardless of throughput.
const MIN_QUEUE_LEN: usize = 64;
/// Length of a measurement period. The faster of two periods is used, because a disk may stall briefly.
const PERIOD_MS: u64 = 1_000;

/// Estimates this node's write latency.
pub(crate) struct LatencyEstimator {
    since: Instant,
    /// Total writes completed.
    completed: AtomicU64,
    /// The shortest queue seen in this period, and when the period ends.
    min_queue: AtomicUsize,
    ends_ms: AtomicU64,
    /// Microseconds per completed write (zero if unknown), and the shortest queue during that measurement.
    us_per_write: AtomicU64,
    measured_queue: AtomicUsize,
    last: Mutex<Period>,
}

/// Measurements at the end of the last period.
#[derive(Default)]
struct Period {
    finished_ms: u64,
    completed: u64,
    leader_changes: u64,
    min_queue: usize,
    /// Zero if the period gives no estimate.
    us_per_write: u64,
}

impl LatencyEstimator {
    /// Creates an estimator with no measurements.
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            since: now,
            completed: AtomicU64::new(0),
            min_queue: AtomicUsize::new(0),
            ends_ms: AtomicU64::new(PERIOD_MS),
            us_per_write: AtomicU64::new(0),
            measured_queue: AtomicUsize::new(0),
            last: Mutex::default(),
        }
    }

    /// Records completed writes.
    pub(crate) fn record_completed(&self, completed: usize) {
        self.completed.fetch_add(completed as u64, Ordering::Relaxed);
    }

    /// Estimates how long a write with `ahead` others before it would wait; `None` if unknown.
    /// `leader_changes` is the number of leader changes so far.
    pub(crate) fn estimate(&self, ahead: usize, leader_changes: u64, now: Instant) -> Option<Duration> {
        if ahead < self.min_queue.load(Ordering::Relaxed) {
            self.min_queue.store(ahead, Ordering::Relaxed);
        }

        // The first write after the end of a period ends it, and no other write waits for that.
        let now_ms = now.duration_since(self.since).as_millis() as u64;
        if now_ms >= self.ends_ms.load(Ordering::Relaxed)
            && let Some(mut last) = self.last.try_lock()
        {
            self.end_period(&mut last, ahead, leader_changes, now_ms);
        }

        // The measured rate says nothing about a short queue, or one far longer than it was measured with.
        let us_per_write = self.us_per_write.load(Ordering::Relaxed);
        let is_known = us_per_write > 0
            && ahead >= MIN_QUEUE_LEN
            && ahead / 2 <= self.measured_queue.load(Ordering::Relaxed);
        is_known.then(|| Duration::from_micros(us_per_write.saturating_mul(ahead as u64)))
    }

    fn end_period(&self, last: &mut Period, ahead: usize, leader_changes: u64, now_ms: u64) {
        if now_ms < self.ends_ms.load(Ordering::Relaxed) {
            // Another write has just ended the period.
            return;
        }

        // A period in which the leader changed gives no estimate.
        let completed = self.completed.load(Ordering::Relaxed);
        let min_queue = self.min_queue.swap(ahead, Ordering::Relaxed).min(ahead);
        let took_us = (now_ms - last.finished_ms) * 1_000;
        let us_per_write = took_us.checked_div(completed - last.completed).unwrap_or(0);
        let now = Period {
            finished_ms: now_ms,
            completed,
            leader_changes,
            min_queue,
            us_per_write: if leader_changes == last.leader_changes { us_per_write } else { 0 },
        };

        // Use the faster of the two periods, if both have an estimate.
        let fastest = if last.us_per_write == 0 { 0 } else { now.us_per_write.min(last.us_per_write) };
        self.us_per_write.store(fastest, Ordering::Relaxed);
        self.measured_queue.store(now.min_queue.min(last.min_queue), Ordering::Relaxed);

        *last = now;
        self.ends_ms.store(now_ms + PERIOD_MS, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A simulated node that receives writes every ten milliseconds.
    struct Node {
        estimator: LatencyEstimator,
        now: Instant,
        leader_changes: u64,
    }

    impl Node {
        fn new() -> Self {
            let now = Instant::now();
            Self { estimator: LatencyEstimator::new(now), now, leader_changes: 1 }
        }

        /// Simulates `millis` with `ahead` queued writes and `per_second` completions, and returns the last
        /// estimate.
        fn run(&mut self, millis: u64, ahead: usize, per_second: usize) -> Option<Duration> {
            let mut expected = None;
            for _ in 0..millis / 10 {
                self.now += Duration::from_millis(10);
                self.estimator.record_completed(per_second / 100);
                expected = self.estimator.estimate(ahead, self.leader_changes, self.now);
            }
            expected
        }
    }

    #[test]
    fn estimate_appears_after_sustained_queue() {
        let mut node = Node::new();
        assert_eq!(node.run(500, 1_000, 100), None, "it has just started");
        assert_eq!(node.run(1_500, 1_000, 100), None, "one period is not enough");
        let expected = node.run(1_500, 1_000, 100).unwrap();
        assert!((9_900..=10_100).contains(&expected.as_millis()), "{expected:?}");
        assert!(node.run(10, 2_000, 100).unwrap() > expected, "a longer queue waits longer");
        assert_eq!(node.run(10, 2_100, 100), None, "no estimate beyond twice the measured queue");
        assert_eq!(node.run(10, MIN_QUEUE_LEN - 1, 100), None);
    }

    #[test]
    fn burst_on_idle_node_has_no_estimate() {
        let mut node = Node::new();
        node.run(10_000, 0, 100);
        assert_eq!(node.run(1_900, 10_000, 100), None);
        // The same holds after an idle gap.
        node.run(5_000, 10_000, 10_000);
        node.now += Duration::from_secs(3_600);
        assert_eq!(node.run(10, 1, 100), None);
        assert_eq!(node.run(1_900, 10_000, 100), None);
    }

    #[test]
    fn brief_stall_or_leader_change_does_not_inflate_estimate() {
        let mut node = Node::new();
        let before = node.run(5_000, 1_000, 10_000).unwrap();
        assert!(before < Duration::from_millis(110), "{before:?}");
        // Stall for less than a period.
        node.run(900, 1_000, 0);
        assert!(node.run(1_000, 1_000, 10_000).is_none_or(|expected| expected < before * 2));
        node.run(3_000, 1_000, 100).unwrap();
        node.leader_changes += 1;
        assert_eq!(node.run(1_000, 1_000, 100), None);
        assert!(node.run(2_000, 1_000, 100).is_some());
    }
}
