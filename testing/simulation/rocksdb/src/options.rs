//! Options. All are accepted, but only those that affect reads or crash recovery are stored.

use crate::content::Content;
use crate::{Error, Snapshot};

/// Defines an options type with no-op setters, for tuning that the simulation does not model.
macro_rules! noop_options {
    ($(#[$doc:meta])* $name:ident { $($setter:ident($($kind:ty),*);)* }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Default)]
        pub struct $name;

        impl $name {
            $(
                /// Has no effect in the simulation.
                pub fn $setter(&mut self $(, _: $kind)*) {}
            )*
        }
    };
}

noop_options! {
    /// Table format options.
    BlockBasedOptions {
        set_block_cache(&Cache);
        set_format_version(i32);
        set_cache_index_and_filter_blocks(bool);
        set_cache_index_and_filter_blocks_with_high_priority(bool);
        set_pin_l0_filter_and_index_blocks_in_cache(bool);
        set_optimize_filters_for_memory(bool);
        set_index_type(BlockBasedIndexType);
        set_partition_filters(bool);
        set_metadata_block_size(usize);
        set_index_block_restart_interval(i32);
        set_top_level_index_pinning_tier(BlockBasedTablePinningTier);
        set_block_size(usize);
        set_bloom_filter(f64, bool);
        set_whole_key_filtering(bool);
        set_data_block_index_type(DataBlockIndexType);
    }
}

noop_options! {
    /// Cache options.
    LruCacheOptions {
        set_capacity(usize);
        set_num_shard_bits(i32);
    }
}

noop_options! {
    /// Flush options.
    FlushOptions {
        set_wait(bool);
    }
}

noop_options! {
    /// Database or column family options.
    Options {
        create_if_missing(bool);
        create_missing_column_families(bool);
        set_atomic_flush(bool);
        set_write_buffer_manager(&WriteBufferManager);
        set_max_background_jobs(i32);
        set_max_open_files(i32);
        set_bytes_per_sync(u64);
        set_wal_bytes_per_sync(u64);
        set_max_total_wal_size(u64);
        set_max_manifest_file_size(usize);
        set_manifest_preallocation_size(usize);
        set_advise_random_on_open(bool);
        set_allow_concurrent_memtable_write(bool);
        set_stats_dump_period_sec(u32);
        set_stats_persist_period_sec(u32);
        set_info_logger(InfoLogger);
        set_disable_auto_compactions(bool);
        set_write_buffer_size(usize);
        set_max_write_buffer_number(i32);
        set_level_compaction_dynamic_level_bytes(bool);
        set_max_bytes_for_level_base(u64);
        set_target_file_size_base(u64);
        set_target_file_size_multiplier(i32);
        set_compression_per_level(&[DBCompressionType]);
        set_memtable_whole_key_filtering(bool);
        set_memtable_prefix_bloom_ratio(f64);
        set_bottommost_compression_type(DBCompressionType);
        set_bottommost_compression_options(i32, i32, i32, i32, bool);
        set_compaction_pri(CompactionPri);
        set_level_zero_slowdown_writes_trigger(i32);
        set_level_zero_stop_writes_trigger(i32);
        set_block_based_table_factory(&BlockBasedOptions);
        add_compact_on_deletion_collector_factory(usize, usize, f64);
        set_wal_recovery_mode(DBRecoveryMode);
        set_recycle_log_file_num(usize);
        set_wal_compression_type(DBCompressionType);
        set_max_log_file_size(usize);
        set_keep_log_file_num(usize);
        set_log_level(LogLevel);
        set_compression_type(DBCompressionType);
        set_num_levels(i32);
        set_level_zero_file_num_compaction_trigger(i32);
        set_enable_blob_files(bool);
        set_min_blob_size(u64);
        set_blob_file_size(u64);
        set_blob_compression_type(DBCompressionType);
        set_blob_cache(&Cache);
        enable_statistics();
        set_statistics_level(crate::statistics::StatsLevel);
    }
}

impl Options {
    /// Returns a counter, which is always 0.
    pub fn get_ticker_count(&self, _ticker: crate::statistics::Ticker) -> u64 {
        0
    }

    /// Returns default options; the string is ignored.
    pub fn get_options_from_string(&mut self, _options: &str) -> Result<Self, crate::Error> {
        Ok(Self)
    }
}

/// A cache that holds nothing.
#[derive(Debug, Clone)]
pub struct Cache;

impl Cache {
    /// Creates a cache.
    pub fn new_lru_cache(_capacity: usize) -> Self {
        Self
    }

    /// Creates a cache from options.
    pub fn new_lru_cache_opts(_options: &LruCacheOptions) -> Self {
        Self
    }

    /// Has no effect in the simulation.
    pub fn set_capacity(&mut self, _capacity: usize) {}

    /// Returns the bytes in use, which is always 0.
    pub fn get_usage(&self) -> usize {
        0
    }
}

/// A limit on the memtables that never causes a flush.
#[derive(Debug, Clone)]
pub struct WriteBufferManager;

impl WriteBufferManager {
    /// Creates a manager.
    pub fn new_write_buffer_manager(_buffer_size: usize, _allow_stall: bool) -> Self {
        Self
    }

    /// Has no effect in the simulation.
    pub fn set_buffer_size(&self, _new_size: usize) {}
}

/// A sink for RocksDB's info log.
#[derive(Debug, Clone)]
pub struct InfoLogger;

impl InfoLogger {
    /// Creates a logger that is never called.
    pub fn new_callback_logger(_level: LogLevel, _log: impl Fn(LogLevel, &str)) -> Self {
        Self
    }
}

/// Info log levels.
#[derive(Debug, Clone, Copy)]
pub enum LogLevel {
    /// Debugging details.
    Debug,
    /// Informational messages.
    Info,
    /// Warnings.
    Warn,
    /// Errors.
    Error,
    /// Fatal errors.
    Fatal,
    /// The log header.
    Header,
}

/// Compression algorithms.
#[derive(Debug, Clone, Copy)]
pub enum DBCompressionType {
    /// No compression.
    None,
    /// LZ4.
    Lz4,
    /// Zstandard.
    Zstd,
}

/// Index types of a file.
#[derive(Debug, Clone, Copy)]
pub enum BlockBasedIndexType {
    /// A partitioned index.
    TwoLevelIndexSearch,
}

/// The files whose metadata stays in the cache.
#[derive(Debug, Clone, Copy)]
pub enum BlockBasedTablePinningTier {
    /// Small files in level 0.
    FlushAndSimilar,
}

/// Data block index types.
#[derive(Debug, Clone, Copy)]
pub enum DataBlockIndexType {
    /// Binary search plus a hash index.
    BinaryAndHash,
}

/// Which files are compacted first.
#[derive(Debug, Clone, Copy)]
pub enum CompactionPri {
    /// The files that overlap least with the next level.
    MinOverlappingRatio,
    /// The files with the oldest data.
    OldestSmallestSeqFirst,
}

/// How recovery treats a corrupt WAL.
#[derive(Debug, Clone, Copy)]
pub enum DBRecoveryMode {
    /// Replay stops at the first corrupt record.
    PointInTime,
}

/// Which data a read may see.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadTier {
    /// All data.
    All,
    /// Only cached data, which in the simulation is all data.
    BlockCache,
    /// Only data that would survive a crash.
    Persisted,
}

/// Read options.
#[derive(Debug, Clone)]
pub struct ReadOptions {
    pub(crate) lower: Option<Vec<u8>>,
    pub(crate) upper: Option<Vec<u8>>,
    pub(crate) tier: ReadTier,
    pub(crate) snapshot: Option<Result<Content, Error>>,
}

impl Default for ReadOptions {
    fn default() -> Self {
        Self { lower: None, upper: None, tier: ReadTier::All, snapshot: None }
    }
}

impl ReadOptions {
    /// Sets the iterator's inclusive lower bound.
    pub fn set_iterate_lower_bound(&mut self, key: impl Into<Vec<u8>>) {
        self.lower = Some(key.into());
    }

    /// Sets the iterator's exclusive upper bound.
    pub fn set_iterate_upper_bound(&mut self, key: impl Into<Vec<u8>>) {
        self.upper = Some(key.into());
    }

    /// Has no effect in the simulation.
    pub fn fill_cache(&mut self, _fill: bool) {}

    /// Has no effect in the simulation, whose iterators see no tombstones.
    pub fn set_max_skippable_internal_keys(&mut self, _max: u64) {}

    /// Sets the snapshot of a batched read.
    pub fn set_snapshot(&mut self, snapshot: &Snapshot<'_>) {
        self.snapshot = Some(snapshot.content.clone());
    }

    /// Sets which data the read may see.
    pub fn set_read_tier(&mut self, tier: ReadTier) {
        self.tier = tier;
    }
}

/// Write options.
#[derive(Debug, Clone, Default)]
pub struct WriteOptions {
    pub(crate) sync: bool,
    pub(crate) skip_wal: bool,
}

impl WriteOptions {
    /// Sets whether the write is synced before it returns.
    pub fn set_sync(&mut self, sync: bool) {
        self.sync = sync;
    }

    /// Sets whether the write skips the WAL and goes to the memtable only.
    pub fn disable_wal(&mut self, disable: bool) {
        self.skip_wal = disable;
    }
}

/// Describes a column family to open.
#[derive(Debug, Clone)]
pub struct ColumnFamilyDescriptor {
    pub(crate) name: String,
}

impl ColumnFamilyDescriptor {
    /// Creates a descriptor for the column family `name`.
    pub fn new(name: impl Into<String>, _options: Options) -> Self {
        Self { name: name.into() }
    }
}
