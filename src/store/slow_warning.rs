//! Rate limit for slow-disk warnings, which a slow disk would otherwise trigger on every write.

use std::time::{Duration, Instant};

/// Minimum interval between warnings.
const WARN_INTERVAL: Duration = Duration::from_secs(10);

/// Aggregates slow operations between warnings.
#[derive(Debug)]
pub(super) struct SlowWarning {
    /// Latency above which an operation is slow.
    threshold: Duration,
    last_warning: Option<Instant>,
    count: u64,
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
        Self { threshold, last_warning: None, count: 0, longest: Duration::ZERO }
    }

    /// Records an operation's latency. Returns a report if a warning is due.
    pub(super) fn record(&mut self, took: Duration, now: Instant) -> Option<Report> {
        if took <= self.threshold {
            return None;
        }
        self.count += 1;
        self.longest = self.longest.max(took);
        if self.last_warning.is_some_and(|last_warning| now.duration_since(last_warning) < WARN_INTERVAL) {
            return None;
        }
        self.last_warning = Some(now);
        let report = Report { count: self.count, longest: self.longest };
        (self.count, self.longest) = (0, Duration::ZERO);
        Some(report)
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
        assert_eq!(slow.record(millis(900), start + WARN_INTERVAL / 2), None);
        assert_eq!(slow.record(millis(20), start + WARN_INTERVAL), None);
        let later = slow.record(millis(300), start + WARN_INTERVAL);
        assert_eq!(later, Some(Report { count: 2, longest: millis(900) }));
    }
}
