//! Replication lag in time, measured on this node's clock alone.

use std::collections::VecDeque;

use tokio::time::Instant;

/// Maximum number of commit indexes that are tracked. Beyond it, the lag is overestimated until they are applied.
const MAX_PENDING: usize = 16_384;

/// Finds the latest moment whose committed entries this node has all applied.
#[derive(Debug)]
pub(super) struct LagTracker {
    current_at: Instant,
    /// The leader's commit indexes that are not applied yet, and when each was requested.
    pending: VecDeque<(u64, Instant)>,
}

impl LagTracker {
    /// Creates a tracker that counts from `started` until it knows better.
    pub(super) fn new(started: Instant) -> Self {
        Self { current_at: started, pending: VecDeque::new() }
    }

    /// Records the leader's commit `index`, which was requested `at` that time.
    pub(super) fn record(&mut self, index: u64, at: Instant) {
        self.pending.truncate(MAX_PENDING - 1);
        self.pending.push_back((index, at));
    }

    /// Returns that moment, given the `applied` index.
    pub(super) fn current_at(&mut self, applied: u64) -> Instant {
        while let Some(&(_, at)) = self.pending.front().filter(|(index, _)| *index <= applied) {
            self.current_at = at;
            self.pending.pop_front();
        }
        self.current_at
    }
}

/// Finds since when this node's log or its apply has lacked committed entries without advancing.
#[derive(Debug, Default)]
pub(super) struct StallTracker {
    /// The position, such as the last committed index in the log, and when it was first known to be too low.
    lacking: Option<(u64, Instant)>,
}

impl StallTracker {
    /// Records the position, if it is `lacking` later entries. Returns since when that has been so.
    pub(super) fn record(&mut self, lacking: Option<u64>, now: Instant) -> Option<Instant> {
        let since = self.lacking.filter(|(index, _)| Some(*index) == lacking).map_or(now, |(_, since)| since);
        self.lacking = lacking.map(|index| (index, since));
        lacking.map(|_| since)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn stall_counts_from_the_first_lack_and_starts_over_when_the_log_grows() {
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        let mut tracker = StallTracker::default();
        assert_eq!(tracker.record(None, at(0)), None);
        assert_eq!(tracker.record(Some(5), at(3_600)), Some(at(3_600)));
        assert_eq!(tracker.record(Some(5), at(3_610)), Some(at(3_600)));
        assert_eq!(tracker.record(Some(6), at(3_620)), Some(at(3_620)));
        assert_eq!(tracker.record(None, at(3_630)), None);
    }

    #[test]
    fn node_that_never_catches_up_reports_its_distance_and_not_its_uptime() {
        let start = Instant::now();
        let (mut tracker, at) = (LagTracker::new(start), |second| start + Duration::from_secs(second));
        for second in 1..100 {
            tracker.record(second * 10, at(second));
            assert_eq!(tracker.current_at((second * 10).saturating_sub(65)), at(second.saturating_sub(7)));
        }
    }
}
