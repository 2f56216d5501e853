//! When recent entries became durable and committed, which tells where a write has spent its time, and how far
//! apply lags.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::admission::stages::CommitTimes;

/// Number of advances that are remembered: many more than the batches that can be in flight.
const MAX_MARKS: usize = 1_024;

/// The recent progress of a log.
#[derive(Debug, Default)]
pub struct Timeline {
    pub(super) durable: Marks,
    pub(super) committed: Marks,
}

/// The times at which a log index reached its recent values, in ascending order.
#[derive(Debug, Default)]
pub(super) struct Marks(Mutex<VecDeque<(u64, Instant)>>);

impl Marks {
    /// Records that the index is `index` at time `at`. It may have moved back, if the log was truncated.
    pub(super) fn record(&self, index: u64, at: Instant) {
        let mut marks = self.0.lock();
        let kept = marks.partition_point(|(reached, _)| *reached <= index);
        marks.truncate(kept);
        if marks.back().is_none_or(|(reached, _)| *reached < index) {
            if marks.len() == MAX_MARKS {
                marks.pop_front();
            }
            marks.push_back((index, at));
        }
    }

    fn reached(&self, index: u64) -> Option<Instant> {
        let marks = self.0.lock();
        marks.get(marks.partition_point(|(reached, _)| *reached < index)).map(|(_, at)| *at)
    }
}

impl Timeline {
    /// Returns for how long the entry at `index` has been committed on this node, or zero if it is not. The result is too
    /// low if more commits have followed than are remembered.
    pub(crate) fn time_since_commit(&self, index: u64) -> Duration {
        self.committed.reached(index).map_or(Duration::ZERO, |at| at.elapsed())
    }

    /// Divides the wait for the entry at `index`, which began at `since` and ended at `until`.
    pub(crate) fn commit_times(&self, index: u64, since: Instant, until: Instant) -> CommitTimes {
        let reached = |marks: &Marks, after| marks.reached(index).unwrap_or(until).min(until).max(after);
        let durable = reached(&self.durable, since);
        let committed = reached(&self.committed, durable);
        CommitTimes { fsync: durable - since, replication: committed - durable, apply: until - committed }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_is_divided_at_the_fsync_and_the_commit_of_its_own_entry() {
        let (timeline, start) = (Timeline::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        // Entries 8 and 9 are truncated, and 8 is written again.
        for (index, seconds) in [(5, 1), (5, 2), (7, 6), (9, 6), (7, 7), (8, 8)] {
            timeline.durable.record(index, at(seconds));
        }
        timeline.committed.record(7, at(4));
        let divide = |index, since| {
            let CommitTimes { fsync, replication, apply } = timeline.commit_times(index, at(since), at(10));
            [fsync, replication, apply].map(|time| time.as_secs())
        };
        assert_eq!([divide(4, 0), divide(6, 0), divide(4, 5)], [[1, 3, 6], [6, 0, 4], [0, 0, 5]]);
        assert_eq!([divide(8, 0), divide(9, 0)], [[8, 2, 0], [10, 0, 0]]);
    }
}
