//! Decides when this node builds a snapshot, and how much of its log stays.
//!
//! Both go by entries and by bytes, since entries weigh from a few bytes to many
//! megabytes. A snapshot is built anew too when the one that is there is what keeps much
//! on disk that the state has given up. Raft itself builds none unasked.
//!
//! No snapshot is built while one is being sent, so that the receiver finds the log where its snapshot ends.
//! That has a bound: once the log takes more than the state does, or the disk runs short, a follower that
//! holds it up is sent a snapshot, or the next one. Log that is not archived yet is kept too, on a part of
//! the free disk; if that is not enough, the archive starts over with a copy of the state.

use crate::config::Config;
use crate::store::Space;

/// The part of the state that only the snapshot may keep besides.
const STALE_SHARE: u64 = 4;
/// While a follower still needs it, the log may grow to so many times of what a snapshot
/// is built for, or to the size of the state: beyond that, sending a snapshot costs less.
const PATIENCE: u64 = 8;

/// The part of the free space that the log may take while it waits for the archive.
const ARCHIVE_SHARE: u64 = 8;
/// It waits there with no more bytes than this, or than the state has: beyond that, a new copy of the state
/// costs the archive less.
const ARCHIVE_BYTES: u64 = 4 << 30;

/// Parts of a disk that the log takes at most, since a snapshot and behind it. On a small disk it would
/// otherwise leave no room for the data.
const SNAPSHOT_SHARE: u64 = 16;
const KEEP_SHARE: u64 = 32;

/// How much there may be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Retention {
    /// Applied entries after which the next snapshot is built.
    pub(super) snapshot_entries: u64,
    /// Bytes of the log after which it is built.
    pub(super) snapshot_bytes: u64,
    /// Bytes of the log that stay behind a snapshot. Raft bounds their number.
    pub(super) keep_bytes: u64,
    /// Entries that stay there, if it is not Raft that bounds them, which knows no archive.
    pub(super) keep_entries: Option<u64>,
}

/// The holdings of a node.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Holdings {
    /// Entries that were applied since the snapshot.
    pub(super) entries: u64,
    /// Bytes of the log since the snapshot.
    pub(super) log_bytes: u64,
    /// Bytes that only the snapshot keeps.
    pub(super) stale_bytes: u64,
    /// Bytes of the state.
    pub(super) state_bytes: u64,
    /// True if the disk is being filled.
    pub(super) is_short: bool,
}

impl Holdings {
    /// The most bytes of the log that may wait for the archive on a disk that has so many bytes free.
    pub(super) fn archive_bytes(&self, free: u64) -> u64 {
        let most = ARCHIVE_BYTES.max(self.state_bytes);
        if self.is_short { 0 } else { most.min(free / ARCHIVE_SHARE) }
    }
}

impl Retention {
    /// As `config` says, and no more than the disk has `space` for.
    pub(super) fn of(config: &Config, space: &Space) -> Self {
        Self {
            snapshot_entries: config.raft.snapshot_log_entries,
            snapshot_bytes: space.part(SNAPSHOT_SHARE, config.raft.snapshot_log_bytes),
            keep_bytes: space.part(KEEP_SHARE, config.raft.raft_log_bytes_to_keep),
            keep_entries: config.archive.is_some().then_some(config.raft.raft_log_entries_to_keep),
        }
    }

    /// True if the snapshot keeps so much for itself that it is to be built anew.
    pub(super) fn is_stale(&self, has: &Holdings) -> bool {
        let much = (self.snapshot_bytes / 2).max(has.state_bytes / STALE_SHARE);
        // On a full disk, a little already helps.
        has.stale_bytes > if has.is_short { self.snapshot_bytes / 8 } else { much }
    }

    /// True if a snapshot is due.
    pub(super) fn is_due(&self, has: &Holdings) -> bool {
        has.entries >= self.snapshot_entries || has.log_bytes >= self.snapshot_bytes || self.is_stale(has)
    }

    /// True if the log takes more than a follower that still needs it is worth.
    pub(super) fn is_overdue(&self, log_bytes: u64, has: &Holdings) -> bool {
        let most = self.snapshot_bytes.saturating_mul(PATIENCE).max(has.state_bytes);
        log_bytes > most || (has.is_short && log_bytes > self.snapshot_bytes)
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
        keep_entries: None,
    };

    #[test]
    fn a_snapshot_is_due_by_entries_by_bytes_and_by_what_it_alone_keeps() {
        let nothing = Holdings::default();
        assert!(!RETENTION.is_due(&nothing));
        for (has, is_due) in [
            (Holdings { entries: 999, log_bytes: 128 * MIB - 1, stale_bytes: 64 * MIB, ..nothing }, false),
            (Holdings { entries: 1_000, ..nothing }, true),
            (Holdings { log_bytes: 128 * MIB, ..nothing }, true),
            (Holdings { stale_bytes: 65 * MIB, ..nothing }, true),
            (Holdings { stale_bytes: 65 * MIB, state_bytes: 1_000 * MIB, ..nothing }, false),
            (Holdings { stale_bytes: 251 * MIB, state_bytes: 1_000 * MIB, ..nothing }, true),
            (Holdings { stale_bytes: 17 * MIB, ..nothing }, false),
            (Holdings { stale_bytes: 17 * MIB, is_short: true, ..nothing }, true),
        ] {
            assert_eq!(RETENTION.is_due(&has), is_due, "{has:?}");
        }
    }

    #[test]
    fn the_log_waits_for_the_archive_on_a_part_of_the_free_space() {
        let small = Holdings::default();
        let large = Holdings { state_bytes: 50_000 * MIB, ..small };
        assert_eq!(small.archive_bytes(800 * MIB), 100 * MIB);
        assert_eq!(small.archive_bytes(800_000 * MIB), 4_096 * MIB);
        assert_eq!(large.archive_bytes(800_000 * MIB), 50_000 * MIB);
        assert_eq!(Holdings { is_short: true, ..large }.archive_bytes(800 * MIB), 0);
    }

    #[test]
    fn the_log_waits_for_a_follower_until_a_snapshot_would_cost_less() {
        let small = Holdings::default();
        let large = Holdings { state_bytes: 5_000 * MIB, ..small };
        assert!(!RETENTION.is_overdue(1_024 * MIB, &small));
        assert!(RETENTION.is_overdue(1_025 * MIB, &small));
        assert!(!RETENTION.is_overdue(5_000 * MIB, &large));
        assert!(RETENTION.is_overdue(5_001 * MIB, &large));
        // Nothing is worth a full disk.
        assert!(RETENTION.is_overdue(129 * MIB, &Holdings { is_short: true, ..large }));
        assert!(!RETENTION.is_overdue(127 * MIB, &Holdings { is_short: true, ..large }));
    }
}
