//! How fast writes are answered, and so how long another one would wait.
//!
//! Only a pace under load tells what a node can do: few writes take as long as many do, for those that
//! gather share a batch. So a pace is known once writes have waited all the time for two periods, and it
//! counts for no more than twice as many as those. A node that was idle, or has just started, knows none; and
//! after a change of the leader all begins anew.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// With fewer writes before it, a write waits for a batch or two, whatever the pace.
const FEW: usize = 64;
/// A pace is measured over this time, and the faster of two such periods counts: a disk may stand still for a
/// moment.
const PERIOD_MS: u64 = 1_000;

/// The pace of this node.
pub(crate) struct Pace {
    since: Instant,
    /// Writes that were answered so far.
    answered: AtomicU64,
    /// The fewest that waited in this period, and when it ends.
    fewest: AtomicUsize,
    ends_ms: AtomicU64,
    /// The time from one answer to the next in microseconds, if it is known and not zero; and the fewest
    /// writes that waited when it was measured.
    each_us: AtomicU64,
    load: AtomicUsize,
    last: Mutex<Period>,
}

/// The last period that has ended, as seen from its end.
#[derive(Default)]
struct Period {
    finished_ms: u64,
    answered: u64,
    leaders: u64,
    fewest: usize,
    /// Zero if it tells nothing.
    each_us: u64,
}

impl Pace {
    /// Nothing is known yet.
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            since: now,
            answered: AtomicU64::new(0),
            fewest: AtomicUsize::new(0),
            ends_ms: AtomicU64::new(PERIOD_MS),
            each_us: AtomicU64::new(0),
            load: AtomicUsize::new(0),
            last: Mutex::default(),
        }
    }

    /// Counts writes that were answered.
    pub(crate) fn count(&self, answered: usize) {
        self.answered.fetch_add(answered as u64, Ordering::Relaxed);
    }

    /// How long a write waits that comes now, with `ahead` others before it; `None` if nobody can tell.
    /// `leaders` is how many leaders there have been.
    pub(crate) fn expected(&self, ahead: usize, leaders: u64, now: Instant) -> Option<Duration> {
        if ahead < self.fewest.load(Ordering::Relaxed) {
            self.fewest.store(ahead, Ordering::Relaxed);
        }
        let now_ms = now.duration_since(self.since).as_millis() as u64;
        if now_ms >= self.ends_ms.load(Ordering::Relaxed)
            && let Some(mut last) = self.last.try_lock()
        {
            self.end_period(&mut last, ahead, leaders, now_ms);
        }
        let each_us = self.each_us.load(Ordering::Relaxed);
        let is_known = each_us > 0 && ahead >= FEW && ahead / 2 <= self.load.load(Ordering::Relaxed);
        is_known.then(|| Duration::from_micros(each_us.saturating_mul(ahead as u64)))
    }

    fn end_period(&self, last: &mut Period, ahead: usize, leaders: u64, now_ms: u64) {
        if now_ms < self.ends_ms.load(Ordering::Relaxed) {
            // Another write has just done it.
            return;
        }
        let answered = self.answered.load(Ordering::Relaxed);
        let fewest = self.fewest.swap(ahead, Ordering::Relaxed).min(ahead);
        let took_us = (now_ms - last.finished_ms) * 1_000;
        let each_us = took_us.checked_div(answered - last.answered).unwrap_or(0);
        let now = Period {
            finished_ms: now_ms,
            answered,
            leaders,
            fewest,
            each_us: if leaders == last.leaders { each_us } else { 0 },
        };
        // The faster one of two, if both tell something.
        let both = if last.each_us == 0 { 0 } else { now.each_us.min(last.each_us) };
        self.each_us.store(both, Ordering::Relaxed);
        self.load.store(now.fewest.min(last.fewest), Ordering::Relaxed);
        *last = now;
        self.ends_ms.store(now_ms + PERIOD_MS, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A node on which writes arrive every ten milliseconds.
    struct Node {
        pace: Pace,
        now: Instant,
        leaders: u64,
    }

    impl Node {
        fn new() -> Self {
            let now = Instant::now();
            Self { pace: Pace::new(now), now, leaders: 1 }
        }

        /// Lets `millis` pass, with `ahead` writes that wait and so many answers in a second; tells what the
        /// last write expects.
        fn run(&mut self, millis: u64, ahead: usize, per_second: usize) -> Option<Duration> {
            let mut expected = None;
            for _ in 0..millis / 10 {
                self.now += Duration::from_millis(10);
                self.pace.count(per_second / 100);
                expected = self.pace.expected(ahead, self.leaders, self.now);
            }
            expected
        }
    }

    #[test]
    fn a_write_expects_the_pace_of_those_before_it_once_a_queue_has_lasted() {
        let mut node = Node::new();
        assert_eq!(node.run(500, 1_000, 100), None, "it has just started");
        assert_eq!(node.run(1_500, 1_000, 100), None, "one period is not enough");
        let expected = node.run(1_500, 1_000, 100).unwrap();
        assert!((9_900..=10_100).contains(&expected.as_millis()), "{expected:?}");
        assert!(node.run(10, 2_000, 100).unwrap() > expected, "more wait longer");
        assert_eq!(node.run(10, 2_100, 100), None, "nobody knows how a node bears more than twice as many");
        assert_eq!(node.run(10, FEW - 1, 100), None);
    }

    #[test]
    fn an_idle_node_expects_nothing_of_a_burst() {
        let mut node = Node::new();
        node.run(10_000, 0, 100);
        assert_eq!(node.run(1_900, 10_000, 100), None);
        // Nor after a pause in which nothing was asked for.
        node.run(5_000, 10_000, 10_000);
        node.now += Duration::from_secs(3_600);
        assert_eq!(node.run(10, 1, 100), None);
        assert_eq!(node.run(1_900, 10_000, 100), None);
    }

    #[test]
    fn a_disk_that_stands_still_for_a_moment_or_a_new_leader_refuses_nobody() {
        let mut node = Node::new();
        let before = node.run(5_000, 1_000, 10_000).unwrap();
        assert!(before < Duration::from_millis(110), "{before:?}");
        // It stands still for less than a period.
        node.run(900, 1_000, 0);
        assert!(node.run(1_000, 1_000, 10_000).is_none_or(|expected| expected < before * 2));
        node.run(3_000, 1_000, 100).unwrap();
        node.leaders += 1;
        assert_eq!(node.run(1_000, 1_000, 100), None);
        assert!(node.run(2_000, 1_000, 100).is_some());
    }
}
