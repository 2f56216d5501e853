//! A node's part in Raft: its times, its snapshots, and how much of its log stays.

use std::num::NonZeroU64;
use std::time::Duration;

use super::named_value::HOUR_MS;
use super::{ConfigError, Options, PeerEncoding, named};

/// A node's part in Raft.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaftConfig {
    /// Encoding of what this node sends to its peers.
    pub peer_encoding: PeerEncoding,
    /// How long adding a learner waits for it to catch up.
    pub learner_catch_up_timeout: Duration,
    /// Time between two heartbeats of the leader.
    pub heartbeat_interval: Duration,
    /// Shortest silence of the leader after which a node stands for election.
    pub election_timeout_min: Duration,
    /// Longest such silence.
    pub election_timeout_max: Duration,
    /// Applied log entries after which the next snapshot is built.
    pub snapshot_log_entries: u64,
    /// Log entries kept behind a snapshot.
    pub raft_log_entries_to_keep: u64,
    /// Bytes of the log after which the next snapshot is built.
    pub snapshot_log_bytes: u64,
    /// Bytes of the log kept behind a snapshot at most.
    pub raft_log_bytes_to_keep: u64,
    /// Bytes per second that sending snapshots may take; `None` is no bound.
    pub snapshot_rate_bytes_per_second: Option<NonZeroU64>,
    /// Threads that run Raft, at least one.
    pub raft_workers: usize,
}

impl RaftConfig {
    pub(super) fn from_options(options: &Options, cores: usize) -> Result<Self, ConfigError> {
        let heartbeat = named!(options.heartbeat_interval_ms).within(10..=60_000)?;
        let min = named!(options.election_timeout_min_ms).required()?.0;
        // With less, one late heartbeat already starts an election.
        if min < 2 * heartbeat {
            let bound = format!("must be at least twice heartbeat_interval_ms ({heartbeat})");
            return Err(ConfigError::value("election_timeout_min_ms", min, bound));
        }
        // A spread of nothing would let all nodes stand at the same moment.
        if let Some(max) = options.election_timeout_max_ms.map(u64::from).filter(|max| *max <= min) {
            let bound = format!("must be more than election_timeout_min_ms ({min})");
            return Err(ConfigError::value("election_timeout_max_ms", max, bound));
        }
        let rate = named!(options.snapshot_rate_bytes_per_second).required()?.0;
        if rate != 0 && !(64 << 10..=1 << 40).contains(&rate) {
            let bound = "must be 0 (no bound) or from 64KiB to 1024GiB";
            return Err(ConfigError::value("snapshot_rate_bytes_per_second", rate, bound));
        }
        Ok(Self {
            peer_encoding: named!(options.peer_encoding).required()?,
            learner_catch_up_timeout: named!(options.learner_catch_up_timeout_ms).millis(1..=24 * HOUR_MS)?,
            heartbeat_interval: Duration::from_millis(heartbeat),
            election_timeout_min: Duration::from_millis(min),
            election_timeout_max: named!(options.election_timeout_max_ms).millis(1..=600_000)?,
            snapshot_log_entries: named!(options.snapshot_log_entries).within(1..=1_000_000_000)?,
            raft_log_entries_to_keep: named!(options.raft_log_entries_to_keep).within(0..=1_000_000_000)?,
            snapshot_log_bytes: named!(options.snapshot_log_bytes).bytes(1 << 20..=1 << 40)?,
            raft_log_bytes_to_keep: named!(options.raft_log_bytes_to_keep).bytes(0..=1 << 40)?,
            snapshot_rate_bytes_per_second: NonZeroU64::new(rate),
            raft_workers: named!(options.raft_workers).zero_is(rafts_share(cores)).count(1..=256)?,
        })
    }
}

/// The threads that run Raft on so many cores: a second one applies what is large while the first goes on.
pub(super) fn rafts_share(cores: usize) -> usize {
    if cores > 2 { 2 } else { 1 }
}
