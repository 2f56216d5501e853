//! How `RocksDB` is tuned, and why.

use kvorum_core::fd_limit::Shares;
use rocksdb::{
    BlockBasedOptions, Cache, CompactionPri, DBCompressionType, DataBlockIndexType, InfoLogger, LogLevel,
    LruCacheOptions, Options,
};

const KIB: usize = 1024;
const MIB: usize = 1024 * KIB;

/// The size at which a file of values is full: space comes back file by file.
const BLOB_FILE_BYTES: u64 = 16 << 20;
/// The part of those files whose values are moved, where their keys are merged.
const OLDEST_BLOB_FILES: f64 = 0.25;
/// The level of compression with Zstandard.
const ZSTD_LEVEL: i32 = 1;
/// The window that zlib would look at, with which nothing is compressed.
const ZLIB_WINDOW_BITS: i32 = -14;

/// Asks for a CRC-32C of each file; the crate has no other way to say so.
const CHECKSUMS: &str = "file_checksum_gen_factory=FileChecksumGenCrc32cFactory";
/// Has the cache forget the blocks of files that are gone. It would fill up with them, however small the store.
const UNCACHE: &str = "uncache_aggressiveness=300";

/// Options of a database that notes the checksum of each file that it writes, for
/// [`check_files`](super::check_files).
pub fn options_with_checksums() -> Options {
    Options::default().get_options_from_string(CHECKSUMS).expect("RocksDB knows its own checksums")
}

/// The memory a database may use, and whether its files can be trusted: what else there is to tune has one good
/// value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EngineOptions {
    /// Bytes of blocks, indexes and filters kept in memory.
    pub block_cache_bytes: usize,
    /// Bytes of writes, over all column families, that are held in memory before
    /// they are flushed. While a flush is slow, up to three times as much.
    pub write_buffer_bytes: usize,
    /// True if files are merged, as they always should be. That reads all of them, and the first damaged one
    /// ends all writes.
    pub merges: bool,
}

impl EngineOptions {
    /// Options for a database that is sound.
    pub const fn of(block_cache_bytes: usize, write_buffer_bytes: usize) -> Self {
        Self { block_cache_bytes, write_buffer_bytes, merges: true }
    }
}

impl Default for EngineOptions {
    fn default() -> Self {
        Self::of(128 * MIB, 32 * MIB)
    }
}

/// The log that makes writes survive a crash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Journal {
    /// The database's own write-ahead log.
    Own,
    /// Somebody else, who replays what is lost. Writes go to memory only, and all
    /// column families are flushed together: after a crash the database is as it
    /// was after one of the batches, whole.
    External,
}

/// How a column family is used, which decides its tuning.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Workload {
    /// Looked up by whole key, and scanned: filters spare a lookup the files that
    /// do not hold its key.
    Lookup,
    /// Only sought and scanned.
    Scan,
    /// Written in key order and removed from the front.
    Queue,
    /// Large values, written once in key order and removed anywhere.
    Values,
    /// A handful of small entries that are rewritten all the time.
    Cells,
}

/// A column family: its name and its use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FamilySpec {
    /// The stored name.
    pub name: &'static str,
    /// The kind of its use.
    pub workload: Workload,
}

/// The options that column families share, and the cache they share.
pub(super) struct Tuning {
    cache: Cache,
    write_buffer_bytes: usize,
    merges: bool,
}

impl Tuning {
    pub(super) fn new(options: &EngineOptions) -> Self {
        let mut lru = LruCacheOptions::default();
        lru.set_capacity(options.block_cache_bytes);
        Self {
            cache: Cache::new_lru_cache_opts(&lru),
            write_buffer_bytes: options.write_buffer_bytes.max(256 * KIB),
            merges: options.merges,
        }
    }

    pub(super) fn database(&self, journal: Journal) -> Options {
        let mut options = options_with_checksums();
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        options.set_atomic_flush(journal == Journal::External);
        options.set_db_write_buffer_size(self.write_buffer_bytes);
        options.set_max_background_jobs(2);
        // Each costs a descriptor and some KiB of memory; a file beyond them is opened again.
        options.set_max_open_files(Shares::now().state as i32);
        // Hand written bytes to the disk as they come, so that the sync at a
        // file's end does not stall the log's.
        options.set_bytes_per_sync(MIB as u64);
        options.set_wal_bytes_per_sync(MIB as u64);
        options.set_max_total_wal_size(4 * self.write_buffer_bytes as u64);
        options.set_max_manifest_file_size(16 * MIB);
        // The usual 4 MiB for each of the databases are much of a small disk.
        options.set_manifest_preallocation_size(64 * KIB);
        // There is one writer; concurrent insertion only costs it atomics.
        options.set_allow_concurrent_memtable_write(false);
        // RocksDB's own statistics dumps go nowhere.
        options.set_stats_dump_period_sec(0);
        options.set_stats_persist_period_sec(0);
        options.set_info_logger(logger());
        options
    }

    pub(super) fn family(&self, workload: Workload) -> Options {
        let mut table = BlockBasedOptions::default();
        table.set_block_cache(&self.cache);
        // Indexes and filters grow with the number of keys: they count against
        // the cache, in its high-priority part, instead of living beside it.
        table.set_cache_index_and_filter_blocks(true);
        table.set_cache_index_and_filter_blocks_with_high_priority(true);
        table.set_pin_l0_filter_and_index_blocks_in_cache(true);
        table.set_optimize_filters_for_memory(true);

        let mut options =
            Options::default().get_options_from_string(UNCACHE).expect("RocksDB knows its own option");
        options.set_disable_auto_compactions(!self.merges);
        options.set_write_buffer_size(self.write_buffer_bytes / 2);
        options.set_max_write_buffer_number(3);
        // Each flush adds a small file to every family, and each merge of them rewrites the level below.
        options.set_level_zero_file_num_compaction_trigger(8);
        options.set_level_compaction_dynamic_level_bytes(true);
        options.set_max_bytes_for_level_base(8 * self.write_buffer_bytes as u64);
        // A merge rewrites each file that it touches, so files are small in the first two levels. Below
        // these they grow by the level, or a large store would have more than can be kept open.
        options.set_target_file_size_base(self.write_buffer_bytes as u64 / 2);
        options.set_target_file_size_multiplier(4);
        // Data that was just flushed is rewritten soon: compressing it would cost more
        // than it saves.
        options.set_compression_per_level(&[DBCompressionType::None, DBCompressionType::Lz4]);
        match workload {
            Workload::Lookup => {
                table.set_block_size(8 * KIB);
                table.set_bloom_filter(10.0, false);
                table.set_whole_key_filtering(true);
                table.set_data_block_index_type(DataBlockIndexType::BinaryAndHash);
                options.set_memtable_whole_key_filtering(true);
                options.set_memtable_prefix_bloom_ratio(0.02);
                compress_what_lasts(&mut options);
                options.set_compaction_pri(CompactionPri::MinOverlappingRatio);
                compact_tombstones(&mut options);
            }
            Workload::Scan => {
                table.set_block_size(16 * KIB);
                compress_what_lasts(&mut options);
                options.set_compaction_pri(CompactionPri::MinOverlappingRatio);
                compact_tombstones(&mut options);
            }
            Workload::Queue => {
                table.set_block_size(16 * KIB);
                // Files in key order do not overlap, so that most are moved down
                // and later dropped without being rewritten.
                options.set_compaction_pri(CompactionPri::OldestSmallestSeqFirst);
                compact_tombstones(&mut options);
            }
            Workload::Values => {
                table.set_block_size(4 * KIB);
                table.set_bloom_filter(10.0, false);
                // Files that need no other compression are moved down as they are. One that is rewritten
                // takes the values of the oldest files with it.
                options.set_compression_per_level(&[DBCompressionType::None]);
                // The values stay where they were first written, while their keys are merged. What is
                // removed gives its space back once a file is mostly that.
                options.set_enable_blob_files(true);
                options.set_min_blob_size(0);
                options.set_blob_file_size(BLOB_FILE_BYTES);
                options.set_blob_compression_type(DBCompressionType::Lz4);
                options.set_enable_blob_gc(true);
                options.set_blob_gc_age_cutoff(OLDEST_BLOB_FILES);
                options.set_blob_gc_force_threshold(0.5);
                options.set_blob_cache(&self.cache);
                compact_tombstones(&mut options);
            }
            Workload::Cells => {
                table.set_block_size(4 * KIB);
                // Every common flush adds a file of a few hundred bytes. While a
                // compaction elsewhere takes its time, these may pile up, and are
                // no reason to slow all writes down.
                options.set_level_zero_slowdown_writes_trigger(500);
                options.set_level_zero_stop_writes_trigger(1000);
            }
        }
        options.set_block_based_table_factory(&table);
        options
    }

    /// Bytes of the cache in use.
    pub(super) fn cache_bytes(&self) -> u64 {
        self.cache.get_usage() as u64
    }
}

/// Compresses the last level well, at Zstandard's cheapest level: while a store is small,
/// the last level is the only one and rewritten with every compaction, and what the usual
/// level saves besides is a few percent of the space for twice the time.
fn compress_what_lasts(options: &mut Options) {
    options.set_bottommost_compression_type(DBCompressionType::Zstd);
    options.set_bottommost_compression_options(ZLIB_WINDOW_BITS, ZSTD_LEVEL, 0, 0, true);
}

/// Rewrites files that are mostly deletions soon: whoever scans from before a run of
/// deletions steps over each of them, and what they remove takes room until then.
fn compact_tombstones(options: &mut Options) {
    options.add_compact_on_deletion_collector_factory(4096, 2048, 0.5);
}

/// Sends `RocksDB`'s warnings where all others go, instead of to log files in the
/// data folder that nobody bounds or reads.
fn logger() -> InfoLogger {
    InfoLogger::new_callback_logger(LogLevel::Warn, |level, message| match level {
        LogLevel::Warn => tracing::warn!(target: "kvorum::engine", "{message}"),
        LogLevel::Error | LogLevel::Fatal => tracing::error!(target: "kvorum::engine", "{message}"),
        LogLevel::Debug | LogLevel::Info | LogLevel::Header => {}
    })
}
