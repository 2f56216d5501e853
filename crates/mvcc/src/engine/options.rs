//! `RocksDB` tuning, with the reason for each setting.

use kvorum_core::fd_limit::FdBudget;
use rocksdb::statistics::{StatsLevel, Ticker};
use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, BlockBasedTablePinningTier, CompactionPri, DBCompressionType,
    DataBlockIndexType, InfoLogger, LogLevel, Options, WriteBufferManager,
};

use super::cache::BlockCache;

const KIB: usize = 1024;
const MIB: usize = 1024 * KIB;

/// A block cache of up to this size holds only what was read. A larger one also receives new blocks of
/// [`Workload::HotLookup`].
pub(super) const SMALL_CACHE_BYTES: usize = 128 * MIB;
/// A larger write buffer [shrinks to this](super::Db::fit_write_buffer) while space is short.
pub(super) const SMALL_WRITE_BUFFER_BYTES: usize = 32 * MIB;
/// Maximum target size of the level below L0. A compaction of L0 rewrites all of it, and meanwhile needs as much again on
/// the disk and, uncompressed, in a large cache.
const MAX_BASE_LEVEL_BYTES: usize = 256 * MIB;
/// Maximum target size of a file in that level.
const MAX_BASE_FILE_BYTES: usize = 16 * MIB;
/// Size of a memtable's Bloom filter, relative to the memtable.
const MEMTABLE_FILTER_RATIO: f64 = 0.02;

/// Target size of a partition of an index or a filter. It exceeds the default key size limit, because a partition that
/// is full after one key makes the top-level index as large as the whole index.
const PARTITION_BYTES: usize = 5 * KIB;
/// Number of index entries that share one copy of a common key prefix. Each lookup decodes half as many, in every file.
const INDEX_RESTART_INTERVAL: i32 = 8;

/// Target size of a blob file. Space is reclaimed one file at a time.
const BLOB_FILE_BYTES: u64 = 16 << 20;
/// Zstandard compression level.
const ZSTD_LEVEL: i32 = 1;
/// zlib's window size. The API requires it, but zlib is not used.
const ZLIB_WINDOW_BITS: i32 = -14;

/// Enables a CRC-32C per file.
const FILE_CHECKSUM_OPTION: &str = "file_checksum_gen_factory=FileChecksumGenCrc32cFactory";
/// Evicts the blocks of deleted files from the cache. They would otherwise fill it, however small the store.
const UNCACHE_OPTION: &str = "uncache_aggressiveness=300";
/// Inserts the blocks of new files into the cache. Every compaction would otherwise empty it of the keys that it rewrites.
/// Until they are read, these blocks are evicted before those that have been.
const PREPOPULATE_OPTION: &str = "block_based_table_factory={prepopulate_block_cache=kFlushAndCompaction}";
/// Leaves the files of the last level alone for 30 days. Otherwise RocksDB rewrites each file that was moved there, only to
/// clear its sequence numbers, as soon as any view is released. `defragment.rs` removes the garbage that a view has kept.
/// See `testing/upstream/rocksdb-released-snapshot-rewrites-moved-files.sh`.
const NO_BOTTOMMOST_REWRITE_OPTION: &str = "bottommost_file_compaction_delay=2592000";
/// RocksDB's `format_version`. Raising it needs a new feature level.
const TABLE_FORMAT_VERSION: i32 = 7;

/// Returns options that record a checksum for each file written, for [`check_files`](super::check_files).
pub fn options_with_checksums() -> Options {
    let mut options = Options::default();
    set_by_name(&mut options, FILE_CHECKSUM_OPTION);
    options
}

/// Returns the table options from which those of every column family start, in every database. They fix the format of SST
/// files, which travel between releases in snapshots and backups, so that an upgrade of RocksDB does not change it.
pub fn versioned_table_options() -> BlockBasedOptions {
    let mut table = BlockBasedOptions::default();
    table.set_format_version(TABLE_FORMAT_VERSION);
    table
}

/// Sets an `option`, given as `name=value`, for which the `rocksdb` crate has no setter.
fn set_by_name(options: &mut Options, option: &str) {
    *options = options.get_options_from_string(option).expect("RocksDB supports this option");
}

/// A database's resource limits, and whether its files can be trusted for compaction. Every other setting has
/// one good value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EngineOptions {
    /// Maximum size of the cache for data blocks, indexes, filters and large values.
    pub block_cache_bytes: usize,
    /// Total memtable size across all column families before a flush. Usage can reach three times this while
    /// a flush is slow.
    pub write_buffer_bytes: usize,
    /// Whether compaction is enabled, as it normally should be. Compaction reads every file, and the first
    /// corrupt one would stop all writes.
    pub auto_compaction: bool,
    /// Number of Tokio's blocking threads that may prefetch for scans. The writer has twice as many. Zero, the default,
    /// disables prefetching.
    pub prefetch_threads: usize,
    /// Whether the kernel may read ahead in the files. RocksDB turns that off, so each large value takes a disk read of its
    /// own, even if all are read in order.
    pub reads_ahead: bool,
}

impl EngineOptions {
    /// Returns the options for an intact database.
    pub const fn new(block_cache_bytes: usize, write_buffer_bytes: usize) -> Self {
        Self {
            block_cache_bytes,
            write_buffer_bytes,
            auto_compaction: true,
            prefetch_threads: 0,
            reads_ahead: false,
        }
    }

    /// Returns these options for a database that is read once, from start to end.
    #[must_use]
    pub const fn for_full_scan(self) -> Self {
        Self { reads_ahead: true, ..self }
    }
}

impl Default for EngineOptions {
    fn default() -> Self {
        Self::new(SMALL_CACHE_BYTES, SMALL_WRITE_BUFFER_BYTES)
    }
}

/// The write-ahead log that makes writes durable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wal {
    /// RocksDB's own WAL.
    Internal,
    /// An external log, from which lost writes are replayed. Writes go only to the memtables, and all column
    /// families are flushed atomically, so a crash leaves the database at a batch boundary.
    External,
}

/// The access pattern of a column family, which determines its tuning.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Workload {
    /// Point lookups and scans. Bloom filters let a lookup skip files that do not contain its key.
    Lookup,
    /// The same, of entries that are likely to be read after they were written.
    HotLookup,
    /// Seeks and scans only.
    Scan,
    /// Appended in key order and deleted from the front.
    Queue,
    /// Large values, written once in key order and deleted in any order.
    Values,
    /// A handful of small entries that are overwritten constantly.
    Metadata,
}

/// The name and access pattern of a column family.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ColumnFamilySpec {
    /// The name on disk.
    pub name: &'static str,
    /// The access pattern.
    pub workload: Workload,
}

/// What a database has read since it was opened, for requests and for compactions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReadStats {
    /// Lookups of a block or a large value that the block cache served.
    pub cache_hits: u64,
    /// Lookups that it did not serve.
    pub cache_misses: u64,
    /// Bytes read from SST and blob files, including those that the page cache served.
    pub file_bytes: u64,
}

/// The options and block cache shared by all column families.
pub(super) struct Tuning {
    pub(super) cache: BlockCache,
    is_cache_large: bool,
    /// Holds the statistics, which all copies of these options share.
    base: Options,
    /// Flushes when all memtables together reach its size, which is at most `write_buffer_bytes`.
    pub(super) write_buffer: WriteBufferManager,
    pub(super) write_buffer_bytes: usize,
    auto_compaction: bool,
}

impl Tuning {
    pub(super) fn new(options: &EngineOptions) -> Self {
        let write_buffer_bytes = options.write_buffer_bytes.max(256 * KIB);
        let mut base = options_with_checksums();
        base.set_advise_random_on_open(!options.reads_ahead);
        base.enable_statistics();
        base.set_statistics_level(StatsLevel::ExceptHistogramOrTimers);
        Self {
            base,
            cache: BlockCache::new(options.block_cache_bytes),
            is_cache_large: options.block_cache_bytes > SMALL_CACHE_BYTES,
            write_buffer: WriteBufferManager::new_write_buffer_manager(write_buffer_bytes, false),
            write_buffer_bytes,
            auto_compaction: options.auto_compaction,
        }
    }

    pub(super) fn database(&self, wal: Wal) -> Options {
        let mut options = self.base.clone();
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        options.set_atomic_flush(wal == Wal::External);
        options.set_write_buffer_manager(&self.write_buffer);
        options.set_max_background_jobs(2);

        // Each open file costs a descriptor and a few KiB of memory. Other files are reopened on demand.
        options.set_max_open_files(FdBudget::current().state as i32);

        // Write back incrementally, so that the fsync at the end of a file does not stall the Raft log's
        // fsyncs.
        options.set_bytes_per_sync(MIB as u64);
        options.set_wal_bytes_per_sync(MIB as u64);
        options.set_max_total_wal_size(4 * self.write_buffer_bytes as u64);
        options.set_max_manifest_file_size(16 * MIB);
        // The default of 4 MiB per database is a lot on a small disk.
        options.set_manifest_preallocation_size(64 * KIB);

        // There is a single writer, for which concurrent inserts only add atomic operations.
        options.set_allow_concurrent_memtable_write(false);
        // Nothing reads RocksDB's statistics dumps.
        options.set_stats_dump_period_sec(0);
        options.set_stats_persist_period_sec(0);
        options.set_info_logger(logger());
        options
    }

    /// Returns the table options that all workloads share.
    fn table(&self) -> BlockBasedOptions {
        let mut table = versioned_table_options();
        table.set_block_cache(&self.cache.blocks);
        // Indexes and filters grow with the number of keys, so charge them to the high-priority part of the
        // block cache instead of holding them outside it.
        table.set_cache_index_and_filter_blocks(true);
        table.set_cache_index_and_filter_blocks_with_high_priority(true);
        table.set_pin_l0_filter_and_index_blocks_in_cache(true);
        table.set_optimize_filters_for_memory(true);
        // A file's whole index or filter has megabytes. With partitions, a cache miss reads a few KiB of it (I15).
        table.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
        table.set_partition_filters(true);
        table.set_metadata_block_size(PARTITION_BYTES);
        table.set_index_block_restart_interval(INDEX_RESTART_INTERVAL);
        // By default, the top-level indexes of all files are pinned. With very long keys, they could exhaust the memory.
        table.set_top_level_index_pinning_tier(BlockBasedTablePinningTier::FlushAndSimilar);
        table
    }

    pub(super) fn family(&self, workload: Workload) -> Options {
        let mut table = self.table();
        let mut options = Options::default();
        set_by_name(&mut options, UNCACHE_OPTION);
        options.set_disable_auto_compactions(!self.auto_compaction);
        options.set_write_buffer_size(memtable_bytes(self.write_buffer_bytes));
        options.set_max_write_buffer_number(3);

        // Each flush adds a small file to every column family, and each L0 compaction rewrites the level
        // below.
        options.set_level_zero_file_num_compaction_trigger(8);
        options.set_level_compaction_dynamic_level_bytes(true);
        options.set_max_bytes_for_level_base((8 * self.write_buffer_bytes).min(MAX_BASE_LEVEL_BYTES) as u64);

        // A compaction rewrites every file it touches, so keep files small in the first two levels. Below
        // those, grow them per level, or a large store would have more files than can be kept open.
        options.set_target_file_size_base(
            memtable_bytes(self.write_buffer_bytes).min(MAX_BASE_FILE_BYTES) as u64
        );
        options.set_target_file_size_multiplier(4);

        // Freshly flushed data is rewritten soon, so compressing it would cost more than it saves.
        options.set_compression_per_level(&[DBCompressionType::None, DBCompressionType::Lz4]);

        match workload {
            Workload::Lookup | Workload::HotLookup => {
                table.set_block_size(8 * KIB);
                table.set_bloom_filter(10.0, false);
                table.set_whole_key_filtering(true);
                table.set_data_block_index_type(DataBlockIndexType::BinaryAndHash);
                options.set_memtable_whole_key_filtering(true);
                options.set_memtable_prefix_bloom_ratio(self.memtable_filter_ratio());
                compress_bottommost(&mut options);
                options.set_compaction_pri(CompactionPri::MinOverlappingRatio);
                compact_tombstones(&mut options);
            }
            Workload::Scan => {
                table.set_block_size(16 * KIB);
                compress_bottommost(&mut options);
                options.set_compaction_pri(CompactionPri::MinOverlappingRatio);
                compact_tombstones(&mut options);
            }
            Workload::Queue => {
                table.set_block_size(16 * KIB);
                // Files written in key order do not overlap, so most are trivially moved down and later
                // dropped without being rewritten. That needs the same compression on all levels.
                options.set_compression_per_level(&[DBCompressionType::Lz4]);
                set_by_name(&mut options, NO_BOTTOMMOST_REWRITE_OPTION);
                options.set_compaction_pri(CompactionPri::OldestSmallestSeqFirst);
                compact_tombstones(&mut options);
            }
            Workload::Values => {
                table.set_block_size(4 * KIB);
                table.set_bloom_filter(10.0, false);
                // With the same compression on all levels, files can be trivially moved down.
                options.set_compression_per_level(&[DBCompressionType::None]);
                set_by_name(&mut options, NO_BOTTOMMOST_REWRITE_OPTION);
                // Values stay in their blob files while their keys are compacted. RocksDB's garbage collection is
                // off, because `defragment.rs` replaces it.
                options.set_enable_blob_files(true);
                options.set_min_blob_size(0);
                options.set_blob_file_size(BLOB_FILE_BYTES);
                options.set_blob_compression_type(DBCompressionType::Lz4);
                options.set_blob_cache(&self.cache.values);
                compact_tombstones(&mut options);
            }
            Workload::Metadata => {
                table.set_block_size(4 * KIB);
                // Every atomic flush adds a file of a few hundred bytes. These can pile up during a long
                // compaction elsewhere, which is no reason to stall all writes.
                options.set_level_zero_slowdown_writes_trigger(500);
                options.set_level_zero_stop_writes_trigger(1000);
            }
        }
        options.set_block_based_table_factory(&table);

        // This modifies the table factory, so it comes last.
        if workload == Workload::HotLookup && self.is_cache_large {
            set_by_name(&mut options, PREPOPULATE_OPTION);
        }
        options
    }

    /// A memtable's filter is allocated at once, also in an empty store. So it does not grow with a large write buffer.
    fn memtable_filter_ratio(&self) -> f64 {
        let growth = self.write_buffer_bytes as f64 / SMALL_WRITE_BUFFER_BYTES as f64;
        MEMTABLE_FILTER_RATIO / growth.max(1.0)
    }

    pub(super) fn read_stats(&self) -> ReadStats {
        let count = |ticker| self.base.get_ticker_count(ticker);
        ReadStats {
            cache_hits: count(Ticker::BlockCacheHit) + count(Ticker::BlobDbCacheHit),
            cache_misses: count(Ticker::BlockCacheMiss) + count(Ticker::BlobDbCacheMiss),
            file_bytes: count(Ticker::LastLevelReadBytes) + count(Ticker::NonLastLevelReadBytes),
        }
    }
}

/// Returns the size at which the memtable of one column family causes a flush.
pub(super) fn memtable_bytes(write_buffer_bytes: usize) -> usize {
    write_buffer_bytes / 2
}

/// Compresses the bottommost level with Zstandard's fastest level. In a small store it is the only level and
/// is rewritten by every compaction, and the default level would save a few percent more space at twice the
/// time.
fn compress_bottommost(options: &mut Options) {
    options.set_bottommost_compression_type(DBCompressionType::Zstd);
    options.set_bottommost_compression_options(ZLIB_WINDOW_BITS, ZSTD_LEVEL, 0, 0, true);
}

/// Compacts tombstone-heavy files early. A scan has to step over every tombstone in its range, and the
/// deleted data occupies disk space until then.
fn compact_tombstones(options: &mut Options) {
    options.add_compact_on_deletion_collector_factory(4096, 2048, 0.5);
}

/// Forwards `RocksDB`'s warnings to the node's log, instead of to unbounded files in the data directory that
/// go unread.
fn logger() -> InfoLogger {
    InfoLogger::new_callback_logger(LogLevel::Warn, |level, message| match level {
        LogLevel::Warn => tracing::warn!(
            target: "kvorum::engine",
            code = "rocksdb_warning",
            detail = %message,
            "rocksdb warning"
        ),
        LogLevel::Error | LogLevel::Fatal => {
            tracing::error!(
                target: "kvorum::engine",
                code = "rocksdb_error",
                detail = %message,
                "rocksdb error"
            );
        }
        LogLevel::Debug | LogLevel::Info | LogLevel::Header => {}
    })
}
