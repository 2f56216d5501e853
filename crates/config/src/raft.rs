//! Raft settings: timeouts, snapshots and log retention.

use std::num::NonZeroU64;
use std::time::Duration;

use super::named_value::{DAY, MILLISECOND, SECOND};
use super::{ByteSize, ConfigError, Options, PeerEncoding, TimeSpan, named};

/// The limits on the log before a snapshot, where they are unset.
const ENTRIES_TO_KEEP: u64 = 20_000;
const BYTES_TO_KEEP: ByteSize = ByteSize(64 << 20);

/// Raft settings of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaftConfig {
    /// Encoding of outgoing peer messages.
    pub peer_encoding: PeerEncoding,
    /// How long adding a learner waits for it to catch up.
    pub learner_catch_up_timeout: Duration,
    /// Interval between leader heartbeats.
    pub heartbeat_interval: Duration,
    /// Minimum time without hearing from the leader before a node campaigns.
    pub election_timeout_min: Duration,
    /// Maximum election timeout.
    pub election_timeout_max: Duration,
    /// Whether a leader transfers leadership if a fault of its own slows down or stops the cluster.
    pub auto_leader_transfer: bool,
    /// Preference for this node as the leader; the highest wins.
    pub leader_priority: u8,
    /// Number of applied log entries that triggers a snapshot.
    pub snapshot_log_entries: u64,
    /// Number of log entries retained before a snapshot.
    pub raft_log_entries_to_keep: u64,
    /// Log size in bytes that triggers a snapshot.
    pub snapshot_log_bytes: u64,
    /// Maximum bytes of log retained before a snapshot.
    pub raft_log_bytes_to_keep: u64,
    /// Whether a large state retains more log than those two limits. It does if the operator has set neither.
    pub log_grows_with_state: bool,
    /// Bandwidth limit for sending snapshots; `None` means unlimited.
    pub snapshot_rate_bytes_per_second: Option<NonZeroU64>,
    /// Number of Raft threads; at least one.
    pub raft_workers: usize,
}

impl RaftConfig {
    /// Returns how long a follower waits at least before it campaigns: the leader's lease, which is the maximum election
    /// timeout, and then its own timeout. It equals etcd's `--election-timeout`.
    pub fn campaign_delay(&self) -> Duration {
        self.election_timeout_max + self.election_timeout_min
    }

    pub(super) fn from_options(options: &Options, cores: usize) -> Result<Self, ConfigError> {
        let heartbeat = named!(options.heartbeat_interval).duration(10 * MILLISECOND..=60 * SECOND)?;
        let min = named!(options.election_timeout_min).required()?;
        // Otherwise a single late heartbeat would trigger an election.
        if min.0 < 2 * heartbeat {
            let requirement = format!("must be at least twice heartbeat_interval ({})", TimeSpan(heartbeat));
            return Err(ConfigError::value("election_timeout_min", min, requirement));
        }
        // Without jitter, all nodes would campaign at the same time.
        if let Some(max) = options.election_timeout_max.filter(|max| max.0 <= min.0) {
            let requirement = format!("must be more than election_timeout_min ({min})");
            return Err(ConfigError::value("election_timeout_max", max, requirement));
        }

        let rate = named!(options.snapshot_rate_bytes_per_second).required()?.0;
        if rate != 0 && !(64 << 10..=1 << 40).contains(&rate) {
            let requirement = "must be 0 (unlimited) or from 64KiB to 1024GiB";
            return Err(ConfigError::value("snapshot_rate_bytes_per_second", rate, requirement));
        }

        Ok(Self {
            peer_encoding: named!(options.peer_encoding).required()?,
            learner_catch_up_timeout: named!(options.learner_catch_up_timeout).duration(MILLISECOND..=DAY)?,
            heartbeat_interval: heartbeat,
            election_timeout_min: min.0,
            election_timeout_max: named!(options.election_timeout_max)
                .duration(MILLISECOND..=600 * SECOND)?,
            auto_leader_transfer: options.auto_leader_transfer != Some(false),
            leader_priority: u8::try_from(named!(options.leader_priority).within(0..=255)?)
                .unwrap_or(u8::MAX),
            snapshot_log_entries: named!(options.snapshot_log_entries).within(1..=1_000_000_000)?,
            raft_log_entries_to_keep: named!(options.raft_log_entries_to_keep)
                .unset_is(ENTRIES_TO_KEEP)
                .within(0..=1_000_000_000)?,
            snapshot_log_bytes: named!(options.snapshot_log_bytes).bytes(1 << 20..=1 << 40)?,
            raft_log_bytes_to_keep: named!(options.raft_log_bytes_to_keep)
                .unset_is(BYTES_TO_KEEP)
                .bytes(0..=1 << 40)?,
            log_grows_with_state: options.raft_log_entries_to_keep.is_none()
                && options.raft_log_bytes_to_keep.is_none(),
            snapshot_rate_bytes_per_second: NonZeroU64::new(rate),
            raft_workers: named!(options.raft_workers).zero_is(default_raft_workers(cores)).count(1..=256)?,
        })
    }
}

/// Returns the default number of Raft threads for `cores` cores. A second thread lets Raft continue while a
/// large entry is applied.
pub(super) fn default_raft_workers(cores: usize) -> usize {
    if cores > 2 { 2 } else { 1 }
}
