//! When recent entries became durable and committed, which tells where a write has spent its time, and how far
//! apply lags.
//!
//! Openraft reports only when a write is applied. These times split that wait into the stages `fsync`, `replication`,
//! `flow_control` and `apply` (`admission/stages.rs`).

use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::admission::stages::CommitTimes;

/// Number of advances that are remembered. On a fast disk they must still span the apply lag that flow control acts on.
const MAX_MARKS: usize = 16_384;
/// Number of marks at the end among which nearly every search ends.
const RECENT_MARKS: usize = 4;
/// Number of holds that are remembered: many more than the batches that can be in flight.
const MAX_HOLDS: usize = 1_024;

/// The recent progress of a log.
#[derive(Debug, Default)]
pub struct Timeline {
    pub(super) durable: Marks,
    pub(super) committed: Marks,
    /// The latest held acknowledgements that this node has waited for as the leader, oldest first.
    holds: Mutex<VecDeque<Hold>>,
}

/// An acknowledgement that a follower's flow control has held.
#[derive(Debug)]
struct Hold {
    /// The entries in it that were not committed yet when it arrived.
    indexes: RangeInclusive<u64>,
    duration: Duration,
}

/// The times at which a log index reached its recent values, in ascending order.
#[derive(Debug, Default)]
pub(super) struct Marks(Mutex<VecDeque<(u64, Instant)>>);

impl Marks {
    /// Records that the index is `index` at time `at`. It may have moved back, if the log was truncated.
    pub(super) fn record(&self, index: u64, at: Instant) {
        let mut marks = self.0.lock();
        while marks.back().is_some_and(|(reached, _)| *reached > index) {
            marks.pop_back();
        }
        if marks.back().is_none_or(|(reached, _)| *reached < index) {
            if marks.len() == MAX_MARKS {
                marks.pop_front();
            }
            marks.push_back((index, at));
        }
    }

    fn last(&self) -> u64 {
        self.0.lock().back().map_or(0, |(index, _)| *index)
    }

    fn reached(&self, index: u64) -> Option<Instant> {
        let marks = self.0.lock();
        let is_earlier = |(reached, _): &(u64, Instant)| *reached < index;

        // Between lone writes the marks leave the CPU's cache, and each step of a binary search would miss it.
        let position = match marks.iter().rev().take(RECENT_MARKS).position(is_earlier) {
            Some(later) => marks.len() - later,
            None => marks.partition_point(is_earlier),
        };
        marks.get(position).map(|(_, at)| *at)
    }
}

impl Timeline {
    /// Returns for how long the entry at `index` has been committed on this node, or zero if it is not. The result is too
    /// low if more commits have followed than are remembered.
    pub(crate) fn time_since_commit(&self, index: u64) -> Duration {
        self.committed.reached(index).map_or(Duration::ZERO, |at| at.elapsed())
    }

    /// Records that a follower has acknowledged the entries up to `matched`, after holding that for `duration`. Returns
    /// whether any of them was still waiting for a quorum.
    pub(crate) fn record_hold(&self, matched: u64, duration: Duration) -> bool {
        let indexes = self.committed.last() + 1..=matched;
        if indexes.is_empty() {
            return false;
        }
        let mut holds = self.holds.lock();
        if holds.len() == MAX_HOLDS {
            holds.pop_front();
        }
        holds.push_back(Hold { indexes, duration });
        true
    }

    /// Returns the longest hold that the entry at `index` has waited for.
    fn longest_hold(&self, index: u64) -> Duration {
        let holds = self.holds.lock();
        let recent = holds.iter().rev().take_while(|hold| *hold.indexes.end() >= index);
        let awaited = recent.filter(|hold| hold.indexes.contains(&index));
        awaited.map(|hold| hold.duration).max().unwrap_or_default()
    }

    /// Divides the wait for the entry at `index`, which began at `since` and ended at `until`.
    pub(crate) fn commit_times(&self, index: u64, since: Instant, until: Instant) -> CommitTimes {
        let reached = |marks: &Marks, after| marks.reached(index).unwrap_or(until).min(until).max(after);
        let durable = reached(&self.durable, since);
        let committed = reached(&self.committed, durable);
        let quorum_wait = committed - durable;
        let flow_control = self.longest_hold(index).min(quorum_wait);
        CommitTimes {
            fsync: durable - since,
            replication: quorum_wait.saturating_sub(flow_control),
            flow_control,
            apply: until - committed,
        }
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
            let CommitTimes { fsync, replication, apply, .. } =
                timeline.commit_times(index, at(since), at(10));
            [fsync, replication, apply].map(|time| time.as_secs())
        };
        assert_eq!([divide(4, 0), divide(6, 0), divide(4, 5)], [[1, 3, 6], [6, 0, 4], [0, 0, 5]]);
        assert_eq!([divide(8, 0), divide(9, 0)], [[8, 2, 0], [10, 0, 0]]);
    }

    #[test]
    fn marks_give_the_first_time_at_or_above_each_index() {
        let start = Instant::now();
        let marks = Marks::default();
        let mut plain = Vec::<(u64, Instant)>::new();
        // The index stays, advances by one or more, and moves back by a few marks or by all of them.
        for (step, index) in (0..).zip([3, 3, 4, 6, 7, 9, 12, 13, 8, 8, 10, 6, 1, 0, 2]) {
            let at = start + Duration::from_secs(step);
            marks.record(index, at);
            plain.retain(|(reached, _)| *reached <= index);
            plain.push((index, at));

            for wanted in 0..15 {
                let expected = plain.iter().find(|(reached, _)| *reached >= wanted).map(|(_, at)| *at);
                assert_eq!(marks.reached(wanted), expected, "index {wanted} after step {step}");
            }
        }
    }

    #[test]
    fn hold_counts_only_for_the_entries_that_had_no_quorum_without_it() {
        let timeline = Timeline::default();
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        timeline.durable.record(9, at(0));
        timeline.committed.record(5, at(4));
        assert!(!timeline.record_hold(5, Duration::from_secs(3)));
        assert!(timeline.record_hold(7, Duration::from_secs(3)));
        timeline.committed.record(9, at(5));

        let divide = |index, since| {
            let times = timeline.commit_times(index, at(since), at(10));
            [times.replication, times.flow_control].map(|time| time.as_secs())
        };
        assert_eq!(
            [divide(5, 0), divide(6, 0), divide(7, 4), divide(8, 0)],
            [[4, 0], [2, 3], [0, 1], [5, 0]]
        );
    }

    #[test]
    fn commit_time_is_remembered_for_a_second_at_ten_thousand_commits() {
        let timeline = Timeline::default();
        let start = Instant::now();
        for index in 0..10_000 {
            timeline.committed.record(index, start + Duration::from_micros(100 * index));
        }
        assert_eq!(timeline.committed.reached(0), Some(start));
    }
}
