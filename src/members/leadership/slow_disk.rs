//! Detects that the leader's disk is much slower than those of the other voters.
//!
//! An entry is *overdue* if a quorum of the others has it on disk, and the leader still does not after twice the
//! time that they took. Equal disks never get there, however slow: at worst an entry just misses one group commit
//! and waits for the next. Time is counted in samples, so a pause of the process does not count.

use std::collections::{BTreeSet, VecDeque};

use kvorum_core::NodeId;

/// The score at which the disk is too slow. Each sample with an overdue entry adds one, and each entry that was
/// written in time subtracts one. A hung disk reaches it in 0.8 s.
const THRESHOLD: u32 = 14;
/// Age at which an overdue entry shows that the disk hangs, so that every voter that has the entry is faster.
const HUNG_AGE: u32 = 40;
/// Maximum number of entries that are tracked.
const MAX_PENDING: usize = 64;

/// A sampled entry that is not durable on this node yet.
#[derive(Debug)]
struct Pending {
    index: u64,
    /// Number of samples since it was appended.
    age: u32,
    /// Its age when a quorum of other voters had it, and those voters.
    replicated: Option<(u32, BTreeSet<NodeId>)>,
}

impl Pending {
    /// Returns the faster voters if the entry is overdue.
    fn overdue(&self) -> Option<&BTreeSet<NodeId>> {
        self.replicated.as_ref().filter(|(took, _)| self.age > 2 * took).map(|(_, voters)| voters)
    }
}

/// Compares this node's fsyncs with replication, during one leadership.
#[derive(Debug, Default)]
pub(super) struct SlowDiskDetector {
    /// The last log index at the previous sample.
    end: Option<u64>,
    pending: VecDeque<Pending>,
    score: u32,
}

impl SlowDiskDetector {
    /// Returns whether an entry was not durable at the latest sample.
    pub(super) fn is_waiting(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Records a sample of the log's last index `end` and last `durable` index. `holders` returns the other voters
    /// that have an index on disk, if they form a quorum. Returns the faster voters if the disk is too slow.
    pub(super) fn sample(
        &mut self,
        end: u64,
        durable: u64,
        holders: impl Fn(u64) -> Option<BTreeSet<NodeId>>,
    ) -> Option<BTreeSet<NodeId>> {
        // The age of an entry is known only if it is new since the previous sample.
        if self.end.replace(end).is_some_and(|previous| previous < end) && self.pending.len() < MAX_PENDING {
            self.pending.push_back(Pending { index: end, age: 0, replicated: None });
        }

        // Each entry that was written in time lowers the score.
        let written = self.pending.partition_point(|entry| entry.index <= durable);
        for entry in self.pending.drain(..written) {
            self.score = self.score.saturating_sub(entry.overdue().is_none().into());
        }

        // The others age, and remember when a quorum of other voters first had them.
        for entry in &mut self.pending {
            entry.age = entry.age.saturating_add(1);
            if entry.replicated.is_none() {
                entry.replicated = holders(entry.index).map(|voters| (entry.age, voters));
            }
        }

        // A sample raises the score if the oldest entry is overdue.
        let oldest = self.pending.front()?;
        let faster = oldest.overdue()?;
        self.score = THRESHOLD.min(self.score + 1);
        if self.score < THRESHOLD {
            return None;
        }

        // One of the voters that were first may have failed since.
        if oldest.age > HUNG_AGE { holders(oldest.index) } else { Some(faster.clone()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Appends an entry every `interval` samples, and returns the sample at which the disk counts as too slow.
    /// `own` and `theirs` return the sample at which the entry of a given sample is durable.
    fn detected_at(interval: u64, own: impl Fn(u64) -> u64, theirs: impl Fn(u64) -> u64) -> Option<u64> {
        let mut detector = SlowDiskDetector::default();
        (0..1_000).find(|now| {
            let appended = || (0..=*now).filter(|at| at % interval == 0);
            let durable = appended().take_while(|at| own(*at) <= *now).last().unwrap_or(0);
            let holders = |index| (theirs(index) <= *now).then(|| BTreeSet::from([2, 3]));
            detector.sample(appended().next_back().unwrap_or(0), durable, holders).is_some()
        })
    }

    #[test]
    fn hung_disk_is_detected_after_a_single_write() {
        assert_eq!(detected_at(500, |_| u64::MAX, |at| at), Some(515));
    }

    #[test]
    fn slow_disk_is_detected_with_frequent_and_rare_writes() {
        assert_eq!(detected_at(1, |at| at + 4, |at| at), Some(16));
        assert_eq!(detected_at(20, |at| at + 4, |at| at), Some(143));
    }

    #[test]
    fn slower_voters_become_successors_only_once_the_disk_hangs() {
        let mut detector = SlowDiskDetector::default();
        let mut sample = |now| {
            let holders = |_| Some((2..if now < 4 { 5 } else { 6 }).collect());
            detector.sample(u64::from(now > 0), 0, holders).map(|voters| voters.len())
        };
        let mut successors: Vec<_> = (0..50).map(&mut sample).collect();
        successors.dedup();
        assert_eq!(successors, [None, Some(3), Some(4)]);
    }

    #[test]
    fn short_stalls_do_not_add_up() {
        let stalls_for_300_ms = |at| if at % 40 < 6 { at - at % 40 + 6 } else { at };
        assert_eq!(detected_at(1, stalls_for_300_ms, |at| at), None);
    }

    #[test]
    fn equal_disks_are_never_too_slow() {
        for fsync in [1, 4, 14, 100] {
            // The leader always just misses a group commit, and the followers never do.
            assert_eq!(detected_at(1, |at| at + 2 * fsync, |at| at + fsync), None, "{fsync}");
        }
        assert_eq!(detected_at(1, |_| u64::MAX, |_| u64::MAX), None);
    }
}
