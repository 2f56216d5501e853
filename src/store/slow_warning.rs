//! The summary of slow operations for a warning, which a slow disk would otherwise trigger on every write.

use std::time::{Duration, Instant};

use kvorum_core::throttle::Throttle;

/// Aggregates slow operations between warnings.
#[derive(Debug)]
pub(super) struct SlowWarning {
    /// Latency above which an operation is slow.
    threshold: Duration,
    throttle: Throttle,
    longest: Duration,
}

/// The slow operations since the last warning.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Report {
    pub(super) count: u64,
    pub(super) longest: Duration,
}

impl SlowWarning {
    pub(super) fn above(threshold: Duration) -> Self {
        Self { threshold, throttle: Throttle::default(), longest: Duration::ZERO }
    }

    /// Records an operation's latency. Returns a report if a warning is due.
    pub(super) fn record(&mut self, took: Duration, now: Instant) -> Option<Report> {
        if took <= self.threshold {
            return None;
        }
        self.longest = self.longest.max(took);
        let suppressed = self.throttle.try_acquire(now)?;
        Some(Report { count: suppressed + 1, longest: std::mem::take(&mut self.longest) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_slow_write_warns_and_later_ones_are_aggregated() {
        let mut slow = SlowWarning::above(Duration::from_millis(100));
        let (start, millis) = (Instant::now(), Duration::from_millis);
        assert_eq!(slow.record(millis(100), start), None);
        assert_eq!(slow.record(millis(150), start), Some(Report { count: 1, longest: millis(150) }));
        assert_eq!(slow.record(millis(900), start + millis(5_000)), None);
        assert_eq!(slow.record(millis(20), start + millis(10_000)), None);
        let later = slow.record(millis(300), start + millis(10_000));
        assert_eq!(later, Some(Report { count: 2, longest: millis(900) }));
    }
}
