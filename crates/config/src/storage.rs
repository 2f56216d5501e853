//! Memory, disk and storage maintenance settings.

use std::time::Duration;

use super::named_value::{DAY, HOUR};
use super::{ByteSize, ConfigError, HistoryRetention, Host, Options, named};

/// Minimum nonzero quota, since even an empty state takes some space.
pub const MIN_QUOTA_BYTES: u64 = 4 << 10;

/// Storage settings: cache sizes, disk limits and maintenance intervals.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StorageConfig {
    /// The host's resources, which size the buffers that have no option.
    pub host: Host,
    /// Cache size for recent Raft log entries.
    pub raft_log_cache_bytes: usize,
    /// Maximum size of the read cache for the state; a quarter of it, up to 32 MiB, holds recently written records.
    pub block_cache_bytes: usize,
    /// Write buffer (memtable) size for the state.
    pub write_buffer_bytes: usize,
    /// Bytes kept free on the data directory's disk; zero disables the reserve. If `None`, it grows with the state.
    pub disk_reserve_bytes: Option<u64>,
    /// State size in bytes above which writes that add data are rejected; zero means no quota.
    pub quota_bytes: u64,
    /// History retained by auto-compaction; `None` if it is disabled.
    pub history_retention: Option<HistoryRetention>,
    /// Whether the node quarantines and repairs itself when it detects corruption. Without it, the node
    /// runs no hash checks either.
    pub auto_repair: bool,
    /// Interval between state hash checks against the other members; `None` disables the periodic check.
    pub corrupt_check_interval: Option<Duration>,
    /// Interval between scrubs of all state files; `None` if scrubbing is disabled.
    pub scrub_interval: Option<Duration>,
}

impl StorageConfig {
    /// Returns whether the block cache and three write buffers, as during a slow flush, exceed half of the host's memory.
    pub fn exceeds_half_of_memory(&self) -> bool {
        self.block_cache_bytes as u64 + 3 * self.write_buffer_bytes as u64 > self.host.memory / 2
    }

    pub(super) fn from_options(options: &Options, host: Host) -> Result<Self, ConfigError> {
        let quota_bytes = named!(options.quota_bytes).bytes(0..=1 << 50)?;
        if (1..MIN_QUOTA_BYTES).contains(&quota_bytes) {
            let requirement = format!("must be 0 (no quota) or at least {}", ByteSize(MIN_QUOTA_BYTES));
            return Err(ConfigError::value("quota_bytes", quota_bytes, requirement));
        }

        // Zero disables the task.
        let unless_zero = |interval: Duration| Some(interval).filter(|interval| !interval.is_zero());
        Ok(Self {
            host,
            raft_log_cache_bytes: named!(options.raft_log_cache_bytes).size(1 << 20..=1 << 40)?,
            block_cache_bytes: named!(options.block_cache_bytes).size(1 << 20..=1 << 40)?,
            write_buffer_bytes: named!(options.write_buffer_bytes).size(1 << 20..=1 << 40)?,
            disk_reserve_bytes: if options.disk_reserve_bytes.is_some() {
                Some(named!(options.disk_reserve_bytes).bytes(0..=1 << 50)?)
            } else {
                None
            },
            quota_bytes,
            history_retention: HistoryRetention::from_options(options)?,
            auto_repair: options.auto_repair != Some(false),
            corrupt_check_interval: unless_zero(
                named!(options.corrupt_check_interval).duration(Duration::ZERO..=HOUR)?,
            ),
            scrub_interval: unless_zero(named!(options.scrub_interval).duration(Duration::ZERO..=365 * DAY)?),
        })
    }
}
