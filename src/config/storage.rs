//! The memory and the disk of a node, and the care for what lies there.

use std::time::Duration;

use super::named_value::HOUR_MS;
use super::{ByteSize, ConfigError, KeptHistory, Options, named};

/// Smallest bound on the state, which takes a little without any key too.
pub const LEAST_QUOTA_BYTES: u64 = 4 << 10;

/// The room that a node has for its data, and how often it looks after that.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StorageConfig {
    /// Memory for the newest log entries.
    pub raft_log_cache_bytes: usize,
    /// Memory for blocks of the state that were read, a quarter of it for records that were written lately.
    pub block_cache_bytes: usize,
    /// Memory for writes to the state that are not yet in its files.
    pub write_buffer_bytes: usize,
    /// Bytes that are kept free on the disk of the data folder; zero switches that off.
    pub disk_reserve_bytes: u64,
    /// Bytes that the state may take before writes that add data are refused; zero is no bound but the disk.
    pub quota_bytes: u64,
    /// The history that stays when the cluster compacts by itself; `None` if it does not.
    pub kept_history: Option<KeptHistory>,
    /// Whether the node quarantines and repairs itself when it detects corruption. Without it, the node
    /// runs no hash checks either.
    pub auto_repair: bool,
    /// Interval between state hash checks against the other members; `None` disables the periodic check.
    pub corrupt_check_interval: Option<Duration>,
    /// Time between two readings of all the state's files; `None` if nobody does that.
    pub scrub_interval: Option<Duration>,
}

impl StorageConfig {
    pub(super) fn from_options(options: &Options) -> Result<Self, ConfigError> {
        let quota_bytes = named!(options.quota_bytes).bytes(0..=1 << 50)?;
        if (1..LEAST_QUOTA_BYTES).contains(&quota_bytes) {
            let bound =
                format!("must be 0 (no bound but the disk) or at least {}", ByteSize(LEAST_QUOTA_BYTES));
            return Err(ConfigError::value("quota_bytes", quota_bytes, bound));
        }
        let scrub_seconds = named!(options.scrub_interval_seconds).within(0..=365 * 24 * 3_600)?;
        // Zero stands for never.
        let unless_zero = |interval: Duration| Some(interval).filter(|interval| !interval.is_zero());
        Ok(Self {
            raft_log_cache_bytes: named!(options.raft_log_cache_bytes).size(1 << 20..=1 << 40)?,
            block_cache_bytes: named!(options.block_cache_bytes).size(1 << 20..=1 << 40)?,
            write_buffer_bytes: named!(options.write_buffer_bytes).size(1 << 20..=1 << 40)?,
            disk_reserve_bytes: named!(options.disk_reserve_bytes).bytes(0..=1 << 50)?,
            quota_bytes,
            kept_history: KeptHistory::from_options(options)?,
            auto_repair: options.auto_repair != Some(false),
            corrupt_check_interval: unless_zero(
                named!(options.corrupt_check_interval_ms).millis(0..=HOUR_MS)?,
            ),
            scrub_interval: unless_zero(Duration::from_secs(scrub_seconds)),
        })
    }
}
