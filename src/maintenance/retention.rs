//! Snapshot and log retention policy: when this node builds a snapshot, and how much of its Raft log it
//! keeps.
//!
//! Both are limited by entries and by bytes, since entries range from a few bytes to many megabytes. A
//! snapshot is also rebuilt when the current one pins many files that the state has dropped. Openraft builds
//! no snapshots and purges no log on its own.
//!
//! A snapshot transfer costs as much as the state is large. So every node also keeps log in proportion to its
//! state, from which a member catches up after a reboot, whichever node leads by then.
//!
//! No snapshot is built while one is being sent, so that the log still continues from it when the receiver
//! has installed it. There is a limit: once the log is larger than the state, or than its disk can spare, a
//! follower that holds up purging is sent a (newer) snapshot. Entries that are not archived yet are also
//! kept, up to a fraction of the free space; beyond that, the archiver starts over with a new base backup.
//!
//! A [`Shortage`] of disk space lowers the limits, because the log alone could otherwise keep `NOSPACE` raised. Only
//! entries that every member has applied are purged early.
//!
//! While less than 1.5 times the reserve is free on the log's disk, both limits in bytes are an eighth as large. If
//! `NOSPACE` is raised too, they are 1 MiB. Up to the usual limits, the node still keeps the entries that are not
//! archived, and those that another member needs, however long that has been away. The proportional log is also purged
//! by `POST /v1/snapshot`, and for a snapshot from a peer that does not fit.

use kvorum_config::Config;

use crate::store::{DiskSpace, Level};

/// Fraction of the state's size (1/N) that only the snapshot may pin.
const STALE_DIVISOR: u64 = 4;
/// While a follower needs it, the log may grow to this multiple of the snapshot threshold, or to the size of
/// the state. Beyond that, sending a snapshot is cheaper.
const LAGGING_FOLLOWER_FACTOR: u64 = 8;

/// It may also take only this fraction (1/N) of the log disk's free space. RocksDB frees purged entries with a delay.
const LAGGING_FOLLOWER_DIVISOR: u64 = 3;

/// Fraction of the state's size (1/N) that is kept as log before the snapshot.
const PROPORTIONAL_DIVISOR: u64 = 10;
/// That log is at most this fraction (1/N) of the surplus that remains on its disk. It thus shrinks as the disk fills, and
/// is gone before space is short.
const SURPLUS_DIVISOR: u64 = 3;

/// Fraction of the free space (1/N) that unarchived entries may take.
const ARCHIVE_DIVISOR: u64 = 8;
/// Unarchived entries are limited to this many bytes, or to the size of the state if larger. Beyond that, a
/// new base backup is cheaper.
const ARCHIVE_BYTES: u64 = 4 << 30;

/// Fractions of the disk size (1/N) that the log may take after and before the snapshot. Otherwise it would
/// leave no space for data on a small disk.
const SNAPSHOT_DIVISOR: u64 = 16;
const KEEP_DIVISOR: u64 = 32;

/// A shortage lowers no limit below this, so that a trickle of writes causes no stream of snapshots.
const MIN_LOWERED_BYTES: u64 = 1 << 20;

/// How urgently a disk needs space.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Shortage {
    /// It has enough to clear an alarm.
    #[default]
    None,
    /// It has less, but the cluster accepts writes.
    Writable,
    /// It has less, and `NOSPACE` is raised. The log hardly grows then, so it would never reach a high threshold.
    Alarm,
}

impl Shortage {
    pub(super) fn new(level: Level, has_alarm: bool) -> Self {
        match (level, has_alarm) {
            (Level::Ample, _) => Self::None,
            (_, false) => Self::Writable,
            (_, true) => Self::Alarm,
        }
    }

    /// Returns what remains of a limit of `bytes`.
    pub(super) fn lower(self, bytes: u64) -> u64 {
        let lowered = match self {
            Self::None => bytes,
            Self::Writable => (bytes / 8).max(MIN_LOWERED_BYTES),
            Self::Alarm => MIN_LOWERED_BYTES,
        };
        lowered.min(bytes)
    }
}

/// Snapshot thresholds and log retention limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Retention {
    /// Number of applied entries that triggers a snapshot.
    pub(super) snapshot_entries: u64,
    /// Log size in bytes that triggers a snapshot.
    pub(super) snapshot_bytes: u64,
    /// Bytes of log kept before the snapshot.
    pub(super) keep_bytes: u64,
    /// Number of entries kept before the snapshot.
    pub(super) keep_entries: u64,
    /// Whether a large state keeps more than that.
    grows_with_state: bool,
}

/// The sizes of a node's log, snapshot and state.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct LogExtent {
    /// Entries applied since the snapshot.
    pub(super) entries: u64,
    /// Bytes of log since the snapshot.
    pub(super) log_bytes: u64,
    /// Bytes of files that only the snapshot pins.
    pub(super) stale_bytes: u64,
    /// Size of the state in bytes.
    pub(super) state_bytes: u64,
    /// Free bytes on the log's disk.
    pub(super) free_bytes: u64,
    /// The [surplus](DiskSpace::surplus_bytes) among them; zero if a snapshot from a peer needs the space.
    pub(super) surplus_bytes: u64,
    /// Whether either disk is low on space.
    pub(super) is_low_on_disk: bool,
    /// The shortages on the disks of the log and of the state.
    pub(super) log_shortage: Shortage,
    pub(super) state_shortage: Shortage,
}

impl LogExtent {
    /// Returns the maximum bytes of unarchived log to keep.
    pub(super) fn archive_bytes(&self) -> u64 {
        let limit = ARCHIVE_BYTES.max(self.state_bytes);
        if self.is_low_on_disk { 0 } else { limit.min(self.free_bytes / ARCHIVE_DIVISOR) }
    }
}

impl Retention {
    /// Returns the configured limits, capped according to the disk size.
    pub(super) fn new(config: &Config, space: &DiskSpace) -> Self {
        Self {
            snapshot_entries: config.raft.snapshot_log_entries,
            snapshot_bytes: space.capped(SNAPSHOT_DIVISOR, config.raft.snapshot_log_bytes),
            keep_bytes: space.capped(KEEP_DIVISOR, config.raft.raft_log_bytes_to_keep),
            keep_entries: config.raft.raft_log_entries_to_keep,
            grows_with_state: config.raft.log_grows_with_state,
        }
    }

    /// Returns the bytes of log to keep before the snapshot even if they exceed the fixed limits, or `None` if only
    /// those apply.
    pub(super) fn proportional_bytes(&self, extent: &LogExtent) -> Option<u64> {
        let wanted = extent.state_bytes / PROPORTIONAL_DIVISOR;
        let affordable = extent.surplus_bytes / SURPLUS_DIVISOR;
        Some(wanted.min(affordable)).filter(|bytes| self.grows_with_state && *bytes > 0)
    }

    /// Returns whether the snapshot pins enough obsolete data to be rebuilt.
    pub(super) fn is_stale(&self, extent: &LogExtent) -> bool {
        // On a full disk, even a little helps.
        let threshold = if extent.state_shortage == Shortage::Alarm {
            Shortage::Alarm.lower(self.snapshot_bytes / 8)
        } else if extent.is_low_on_disk {
            self.snapshot_bytes / 8
        } else {
            (self.snapshot_bytes / 2).max(extent.state_bytes / STALE_DIVISOR)
        };
        extent.stale_bytes > threshold
    }

    /// Returns whether a snapshot is due.
    pub(super) fn is_due(&self, extent: &LogExtent) -> bool {
        // The log's size includes entries that are not applied, which no snapshot would cover.
        let shortage = if extent.entries > 0 { extent.log_shortage } else { Shortage::None };
        extent.entries >= self.snapshot_entries
            || extent.log_bytes >= shortage.lower(self.snapshot_bytes)
            || self.is_stale(extent)
    }

    /// Returns whether the log is too large to keep for a lagging follower.
    pub(super) fn is_overdue(&self, log_bytes: u64, extent: &LogExtent) -> bool {
        let limit = self.snapshot_bytes.saturating_mul(LAGGING_FOLLOWER_FACTOR).max(extent.state_bytes);
        let limit = limit.min((extent.free_bytes / LAGGING_FOLLOWER_DIVISOR).max(self.snapshot_bytes));
        log_bytes > limit || (extent.is_low_on_disk && log_bytes > self.snapshot_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const RETENTION: Retention = Retention {
        snapshot_entries: 1_000,
        snapshot_bytes: 128 * MIB,
        keep_bytes: 64 * MIB,
        keep_entries: 0,
        grows_with_state: true,
    };

    #[test]
    fn snapshot_is_due_by_entries_bytes_or_pinned_files() {
        let empty = LogExtent::default();
        assert!(!RETENTION.is_due(&empty));
        for (extent, is_due) in [
            (LogExtent { entries: 999, log_bytes: 128 * MIB - 1, stale_bytes: 64 * MIB, ..empty }, false),
            (LogExtent { entries: 1_000, ..empty }, true),
            (LogExtent { log_bytes: 128 * MIB, ..empty }, true),
            (LogExtent { stale_bytes: 65 * MIB, ..empty }, true),
            (LogExtent { stale_bytes: 65 * MIB, state_bytes: 1_000 * MIB, ..empty }, false),
            (LogExtent { stale_bytes: 251 * MIB, state_bytes: 1_000 * MIB, ..empty }, true),
            (LogExtent { stale_bytes: 17 * MIB, ..empty }, false),
            (LogExtent { stale_bytes: 17 * MIB, is_low_on_disk: true, ..empty }, true),
        ] {
            assert_eq!(RETENTION.is_due(&extent), is_due, "{extent:?}");
        }
    }

    #[test]
    fn shortage_makes_a_snapshot_due_early_but_not_for_a_trickle() {
        for (level, has_alarm, log_mib, stale_mib) in [
            (Level::Ample, true, 128, 64),
            (Level::Tight, false, 16, 64),
            (Level::Tight, true, 1, 1),
            (Level::Critical, true, 1, 1),
        ] {
            let shortage = Shortage::new(level, has_alarm);
            let is_due = |log_bytes, stale_bytes| {
                let (log_shortage, state_shortage) = (shortage, shortage);
                let empty = LogExtent { entries: 1, ..LogExtent::default() };
                RETENTION.is_due(&LogExtent { log_bytes, stale_bytes, log_shortage, state_shortage, ..empty })
            };
            assert!(!is_due(log_mib * MIB - 1, stale_mib * MIB), "{level:?}, {has_alarm}");
            assert!(is_due(log_mib * MIB, 0) && is_due(0, stale_mib * MIB + 1), "{level:?}, {has_alarm}");
        }
    }

    #[test]
    fn unarchived_log_is_limited_by_free_space() {
        let small = LogExtent { free_bytes: 800_000 * MIB, ..LogExtent::default() };
        let large = LogExtent { state_bytes: 50_000 * MIB, ..small };
        assert_eq!(LogExtent { free_bytes: 800 * MIB, ..small }.archive_bytes(), 100 * MIB);
        assert_eq!(small.archive_bytes(), 4_096 * MIB);
        assert_eq!(large.archive_bytes(), 50_000 * MIB);
        assert_eq!(LogExtent { is_low_on_disk: true, ..large }.archive_bytes(), 0);
    }

    #[test]
    fn log_is_kept_for_follower_until_snapshot_is_cheaper() {
        let small = LogExtent { free_bytes: 800_000 * MIB, ..LogExtent::default() };
        let large = LogExtent { state_bytes: 5_000 * MIB, ..small };
        assert!(!RETENTION.is_overdue(1_024 * MIB, &small));
        assert!(RETENTION.is_overdue(1_025 * MIB, &small));
        assert!(!RETENTION.is_overdue(5_000 * MIB, &large));
        assert!(RETENTION.is_overdue(5_001 * MIB, &large));
        // Low disk space overrides the follower's needs.
        assert!(RETENTION.is_overdue(301 * MIB, &LogExtent { free_bytes: 900 * MIB, ..large }));
        assert!(RETENTION.is_overdue(129 * MIB, &LogExtent { is_low_on_disk: true, ..large }));
        assert!(!RETENTION.is_overdue(127 * MIB, &LogExtent { is_low_on_disk: true, ..large }));
    }

    #[test]
    fn log_grows_with_the_state_while_the_disk_has_a_surplus() {
        let with_surplus =
            |surplus_bytes| LogExtent { state_bytes: 8_000 * MIB, surplus_bytes, ..LogExtent::default() };
        assert_eq!(RETENTION.proportional_bytes(&with_surplus(50_000 * MIB)), Some(800 * MIB));
        assert_eq!(RETENTION.proportional_bytes(&with_surplus(300 * MIB)), Some(100 * MIB));
        assert_eq!(RETENTION.proportional_bytes(&with_surplus(0)), None);
        let fixed = Retention { grows_with_state: false, ..RETENTION };
        assert_eq!(fixed.proportional_bytes(&with_surplus(50_000 * MIB)), None);
    }
}
