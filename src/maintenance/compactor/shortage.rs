//! Compaction for space, under the default retention.
//!
//! That retention promises only its period. Its minimum number of revisions is given up when the store has nearly filled
//! a voter's disk or quota. Any voter may propose that compaction, because a member that has joined recently knows no
//! revision's age, and may be the leader or the one that is short of space.
//!
//! The alternative is that writes stop, so here the age of revisions from before the node's start is taken from the wall
//! clock. The regular samples count downtime and idle periods only in part.

use std::time::Duration;

use kvorum_api::LowDisk;
use kvorum_config::{HistoryRetention, UNSET};
use kvorum_core::NodeId;
use kvorum_mvcc::OLDEST_REVISION;
use tokio::time::Instant;

use crate::backups::revision_times::{Mark, unix_ms};
use crate::deadline::millis;
use crate::maintenance::Maintenance;

/// Interval between checks for a shortage of space.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum interval between a node's compactions for space. Each makes all members defragment.
const COMPACTION_INTERVAL: Duration = Duration::from_secs(60);
/// Delay after one has failed.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Fraction of the quota (1/N) that must be free. It exceeds what disarms the alarm, and leaves time to defragment.
const QUOTA_HEADROOM_DIVISOR: u64 = 4;

/// Watches for a shortage of space.
pub(super) struct Shortage {
    /// The revision times from before the start, oldest first.
    marks: Vec<Mark>,
    started: Instant,
    /// The wall clock at the start, in Unix milliseconds. Later jumps do not count.
    started_ms: u64,
    /// The node's disk at the first check.
    baseline: Option<DiskSample>,
    next_compaction: Instant,
}

/// The free space on the disk of the node's state, and the size of its state and log, in bytes.
#[derive(Debug, Clone, Copy)]
struct DiskSample {
    free: u64,
    own: u64,
}

impl Shortage {
    pub(super) fn new(marks: Vec<Mark>) -> Self {
        // The simulation has neither revision times nor a wall clock.
        let started_ms = if marks.is_empty() { 0 } else { unix_ms() };
        let started = Instant::now();
        Self { marks, started, started_ms, baseline: None, next_compaction: started }
    }

    /// Delays the next compaction after one that has succeeded, or failed.
    pub(super) fn pause(&mut self, has_succeeded: bool) {
        self.next_compaction =
            Instant::now() + if has_succeeded { COMPACTION_INTERVAL } else { RETRY_INTERVAL };
    }

    /// Returns a voter that needs space, and the revision to compact to for it. `sampled` is the last revision that the
    /// regular samples show to be past the retention period.
    pub(super) fn due(&mut self, maintenance: &Maintenance, sampled: Option<i64>) -> Option<(NodeId, i64)> {
        let baseline = *self.baseline.get_or_insert_with(|| maintenance.sample_disk());
        if Instant::now() < self.next_compaction {
            return None;
        }
        let member = maintenance.voter_short_of_space(baseline)?;
        if maintenance.consensus.is_learner() || !maintenance.leader_has_default_retention() {
            return None;
        }

        // A compaction in a gap extends to its end, which may be within the period.
        let store = maintenance.node.state_machine.mvcc();
        let compacted = store.compacted_revision().max(OLDEST_REVISION);
        let now_ms = self.started_ms + millis(self.started.elapsed());
        let revision = sampled.max(past_period(&self.marks, now_ms))?;
        if revision <= compacted || store.gap_end(revision).is_some() {
            return None;
        }
        Some((member, revision))
    }
}

/// Returns the last revision that had been reached a retention period before `now_ms`. An old time after a younger one
/// comes from a clock that went back, and does not count.
fn past_period(marks: &[Mark], now_ms: u64) -> Option<i64> {
    let period_ms = millis(HistoryRetention::DEFAULT.time);
    let old = marks.iter().take_while(|mark| now_ms.saturating_sub(mark.time_ms) >= period_ms);
    old.last().map(|mark| mark.revision)
}

/// Returns whether the store itself has nearly filled one of a member's `low_disks` that holds history.
fn is_filled_by_store(low_disks: &[LowDisk]) -> bool {
    low_disks.iter().any(|disk| !disk.is_log_disk && disk.is_mostly_own())
}

/// Returns whether the store's growth has taken most of the space that its disk has lost from `before` to `now`, and a
/// good part of the `reserve`. That tells a disk that it fills from one that others fill, whatever else was there before.
fn has_grown_into_disk(before: DiskSample, now: DiskSample, reserve: u64) -> bool {
    let grown = now.own.saturating_sub(before.own);
    grown > reserve / 2 && grown > before.free.saturating_sub(now.free) / 2
}

impl Maintenance {
    fn sample_disk(&self) -> DiskSample {
        let own = self.node.state_machine.mvcc().disk_bytes() + self.node.data.log_bytes();
        DiskSample { free: self.node.space.usage().free, own }
    }

    /// Returns a voter whose disk the store has nearly filled, or this node if its quota is nearly used up.
    fn voter_short_of_space(&self, baseline: DiskSample) -> Option<NodeId> {
        let quota = self.node.backend_quota.read();
        let is_near_quota = quota.is_some_and(|(used, limit)| used > limit - limit / QUOTA_HEADROOM_DIVISOR);
        let low_disks = self.node.space.low_disks();
        let has_grown = low_disks.iter().any(|disk| {
            !disk.is_log_disk && has_grown_into_disk(baseline, self.sample_disk(), disk.reserve_bytes)
        });
        if is_near_quota || has_grown || is_filled_by_store(&low_disks) {
            return Some(self.node.id());
        }

        let membership = self.consensus.raft_status().membership;
        let statuses = self.peers.statuses.borrow();
        membership
            .voter_ids()
            .find(|id| matches!(statuses.get(id), Some(Ok(status)) if is_filled_by_store(&status.low_disks)))
    }

    /// Returns whether the leader, whose retention applies to the cluster, is this node or has reported the default.
    fn leader_has_default_retention(&self) -> bool {
        let Some(leader) = self.consensus.raft_status().leader else { return false };
        if leader == self.node.id() {
            return true;
        }
        let statuses = self.peers.statuses.borrow();
        let Some(Ok(status)) = statuses.get(&leader) else { return false };
        status.settings.get("auto_compaction_retention").is_some_and(|retention| retention == UNSET)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shortage_counts_only_on_a_state_disk_that_the_store_has_filled() {
        for (is_log_disk, own_bytes, expected) in [(false, 70, true), (false, 30, false), (true, 70, false)] {
            let disk = LowDisk { is_log_disk, free_bytes: 20, reserve_bytes: 12, used_bytes: 80, own_bytes };
            assert_eq!(is_filled_by_store(&[disk]), expected, "{disk:?}");
        }
    }

    #[test]
    fn shortage_counts_if_the_store_has_taken_most_of_the_lost_space() {
        let before = DiskSample { free: 100, own: 10 };
        for (free, own, expected) in [(20, 80, true), (20, 30, false), (98, 12, false)] {
            assert_eq!(has_grown_into_disk(before, DiskSample { free, own }, 12), expected, "{free}, {own}");
        }
    }

    #[test]
    fn revision_from_before_the_start_is_as_old_as_the_wall_clock_says() {
        let hours = |hours: u64| hours * 3_600_000;
        let marks =
            [(0, 1), (100, 2), (130, 3), (10, 4)].map(|(at, revision)| Mark { time_ms: hours(at), revision });
        for (now, expected) in [(23, None), (24, Some(1)), (153, Some(2)), (154, Some(4))] {
            assert_eq!(past_period(&marks, hours(now)), expected, "after {now} hours");
        }
    }
}
