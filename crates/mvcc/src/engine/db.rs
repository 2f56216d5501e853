//! A RocksDB database: open, read, write, flush and checkpoint.

#[cfg_attr(feature = "simulation", path = "db/files_simulated.rs")]
mod files;
mod memory;

use std::ffi::CStr;
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kvorum_core::codec::DecodeError;
use kvorum_core::error::StorageError;
use parking_lot::Mutex;
use rocksdb::checkpoint::Checkpoint;
use rocksdb::properties::{
    CUR_SIZE_ALL_MEM_TABLES, ESTIMATE_LIVE_DATA_SIZE, ESTIMATE_NUM_KEYS, ESTIMATE_TABLE_READERS_MEM,
    LIVE_SST_FILES_SIZE, TOTAL_SST_FILES_SIZE,
};
use rocksdb::{ColumnFamilyDescriptor, DB, DBPinnableSlice, FlushOptions, ReadOptions};
use rocksdb::{Options, ReadTier, Snapshot, WriteOptions};

use super::disk_wait::is_cache_only;
use super::options::Tuning;
use super::{
    Batch, ColumnFamily, ColumnFamilySpec, Cursor, EngineOptions, ReadStats, Scan, Wal, Workload,
    database_error,
};

/// `RocksDB` requires this column family. It holds only [`FLUSH_MARKER`].
const DEFAULT_FAMILY: &str = "default";
/// Up to one part in this many of a column family's SST bytes may be duplicated data when there are few
/// writes, since only writes trigger compaction.
const UNCOMPACTED_DIVISOR: u64 = 8;
/// Property for the total size of the blob files, which store values separately from their keys.
const TOTAL_BLOB_FILE_SIZE: &CStr = c"rocksdb.total-blob-file-size";
/// Key of the flush marker: a little-endian counter that is incremented and written before each flush. Once
/// the new value is on disk, so are all earlier writes; see [`Db::flush_up_to_marker`].
const FLUSH_MARKER: &[u8] = b"flush";
/// Interval between checks whether a flush has reached the disk.
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// An open database. With an external WAL, dropping it flushes the memtables to avoid a replay, unless it was
/// [abandoned](Self::abandon). Dropping also waits for background work to stop.
pub struct Db {
    inner: DB,
    /// Names of the column families to flush: the caller's, and `RocksDB`'s mandatory `default`.
    families: Vec<&'static str>,
    tuning: Tuning,
    /// The size of the write buffer that is in effect. Locked while it changes.
    write_buffer_bytes: Mutex<usize>,
    wal: Wal,
    buffered: WriteOptions,
    synced: WriteOptions,
    point_reads: ReadOptions,
    cached_reads: ReadOptions,
    durable_reads: ReadOptions,
    is_read_only: bool,
    /// Whether the directory will be deleted after closing.
    is_abandoned: AtomicBool,
    /// Sequence number of the last flush. Locked while a flush runs.
    flush_seq: Mutex<u64>,
    poison: OnceLock<StorageError>,
}

/// A zero-copy slice of `RocksDB`'s memory. Drop it soon, because it pins a block in the cache.
#[derive(derive_more::Deref)]
#[deref(forward)]
pub struct Pinned<'a>(DBPinnableSlice<'a>);

/// An SST file.
#[derive(Debug, Clone)]
pub struct SstFile {
    /// Its smallest key.
    pub first_key: Vec<u8>,
    /// Its size.
    pub bytes: u64,
    /// Number of entries, including tombstones.
    pub entries: u64,
    /// Number of tombstones.
    pub tombstones: u64,
}

/// A blob file, which holds values apart from their keys.
#[derive(Debug, Clone)]
pub struct BlobFile {
    /// The number in its name.
    pub number: u64,
    /// Number of values, including garbage.
    pub records: u64,
    /// Size of all their records.
    pub bytes: u64,
    /// Size of the records whose keys RocksDB has dropped in a compaction.
    pub garbage_bytes: u64,
}

impl BlobFile {
    /// Returns the size of the records that are not garbage.
    pub fn live_bytes(&self) -> u64 {
        self.bytes.saturating_sub(self.garbage_bytes)
    }
}

/// The memory used by a database, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemoryUsage {
    /// Data blocks, indexes and filters in the block cache.
    pub block_cache: u64,
    /// Memtables that are not yet flushed.
    pub write_buffers: u64,
    /// Metadata of open SST files, held outside the block cache.
    pub table_readers: u64,
}

impl MemoryUsage {
    /// Returns the sum of all components.
    pub fn total(&self) -> u64 {
        self.block_cache + self.write_buffers + self.table_readers
    }
}

impl Db {
    /// Opens the database in `dir`, creating it and any missing column families.
    ///
    /// # Errors
    /// [`StorageError::File`] if the directory cannot be created, [`StorageError::CorruptFile`] if the
    /// MANIFEST is corrupt, and [`StorageError::Database`] if the database is already open, cannot be read,
    /// or has column families not in `families`, which means that a newer release wrote it.
    pub fn open(
        dir: &Path,
        families: &[ColumnFamilySpec],
        wal: Wal,
        options: &EngineOptions,
    ) -> Result<Self, StorageError> {
        std::fs::create_dir_all(dir).map_err(|e| StorageError::file("creating", dir, &e))?;
        if dir.join("CURRENT").exists() {
            known_families(dir, families)?;
        }
        let mut db = Self::open_with(families, wal, options, |database, descriptors| {
            DB::open_cf_descriptors(database, dir, descriptors)
        })?;
        db.is_read_only = false;
        Ok(db)
    }

    /// Opens an existing database read-only, without modifying any file. Writes fail. The database may lack
    /// some of `families`, and those must not be requested.
    ///
    /// # Errors
    /// As for [`Self::open`], and [`StorageError::Database`] if there is no database.
    pub fn open_read_only(
        dir: &Path,
        families: &[ColumnFamilySpec],
        wal: Wal,
        options: &EngineOptions,
    ) -> Result<Self, StorageError> {
        let families = known_families(dir, families)?;
        Self::open_with(&families, wal, options, |database, descriptors| {
            DB::open_cf_descriptors_read_only(database, dir, descriptors, false)
        })
    }

    fn open_with(
        families: &[ColumnFamilySpec],
        wal: Wal,
        options: &EngineOptions,
        open: impl FnOnce(&Options, Vec<ColumnFamilyDescriptor>) -> Result<DB, rocksdb::Error>,
    ) -> Result<Self, StorageError> {
        let tuning = Tuning::new(options);
        let database = tuning.database(wal);
        let descriptors = families
            .iter()
            .map(|f| ColumnFamilyDescriptor::new(f.name, tuning.family(f.workload)))
            .chain([ColumnFamilyDescriptor::new(DEFAULT_FAMILY, tuning.family(Workload::Metadata))])
            .collect();
        let inner =
            open(&database, descriptors).map_err(|error| database_error("opening the database", &error))?;

        // With an external WAL, no write uses RocksDB's own, so there is none to sync.
        let mut buffered = WriteOptions::default();
        buffered.disable_wal(wal == Wal::External);
        let mut synced = WriteOptions::default();
        match wal {
            Wal::Internal => synced.set_sync(true),
            Wal::External => synced.disable_wal(true),
        }

        let db = Self {
            inner,
            families: families.iter().map(|f| f.name).chain([DEFAULT_FAMILY]).collect(),
            write_buffer_bytes: Mutex::new(tuning.write_buffer_bytes),
            tuning,
            wal,
            buffered,
            synced,
            point_reads: ReadOptions::default(),
            cached_reads: reads_from(ReadTier::BlockCache),
            durable_reads: reads_from(ReadTier::Persisted),
            is_read_only: true,
            is_abandoned: AtomicBool::new(false),
            flush_seq: Mutex::new(0),
            poison: OnceLock::new(),
        };
        *db.flush_seq.lock() = db.durable_flush_marker()?;
        Ok(db)
    }

    /// Returns whether the column family `name` exists.
    pub fn has_family(&self, name: &str) -> bool {
        self.families.contains(&name)
    }

    /// Returns the column family `name`.
    ///
    /// # Panics
    /// If the database was opened without it.
    pub fn family(&self, name: &str) -> ColumnFamily<'_> {
        ColumnFamily(self.inner.cf_handle(name).expect("the database was opened with this column family"))
    }

    /// Returns the current value of `key`.
    pub fn get(&self, family: ColumnFamily<'_>, key: &[u8]) -> Result<Option<Pinned<'_>>, StorageError> {
        let options = if is_cache_only() { &self.cached_reads } else { &self.point_reads };
        self.inner
            .get_pinned_cf_opt(&family.0, key, options)
            .map(|found| found.map(Pinned))
            .map_err(|error| database_error("reading a key", &error))
    }

    /// Returns the value of `key` that would survive a crash now: its value after the last batch that is on
    /// disk in all column families.
    pub fn get_durable(
        &self,
        family: ColumnFamily<'_>,
        key: &[u8],
    ) -> Result<Option<Pinned<'_>>, StorageError> {
        self.inner
            .get_pinned_cf_opt(&family.0, key, &self.durable_reads)
            .map(|found| found.map(Pinned))
            .map_err(|error| database_error("reading a key", &error))
    }

    /// Returns a cursor over the current state of a column family.
    pub fn cursor(&self, family: ColumnFamily<'_>, scan: Scan) -> Cursor<'_> {
        Cursor::new(scan, |options| self.inner.raw_iterator_cf_opt(&family.0, options))
    }

    /// Returns the last key of a column family.
    pub fn last_key(&self, family: ColumnFamily<'_>) -> Result<Option<Vec<u8>>, StorageError> {
        let mut cursor = self.cursor(family, Scan::default());
        cursor.last()?;
        Ok(cursor.key().map(<[u8]>::to_vec))
    }

    /// Returns a consistent view of all column families as of the last batch. It retains overwritten data
    /// while it lives, so drop it soon.
    pub fn view(&self) -> DbView<'_> {
        DbView { db: &self.inner, snapshot: self.inner.snapshot() }
    }

    /// Applies the batch atomically. It becomes durable with a later synced write or flush.
    ///
    /// # Errors
    /// The first failure returns [`StorageError::Database`] and poisons the database. Later writes return
    /// [`StorageError::Poisoned`].
    pub fn write(&self, batch: Batch) -> Result<(), StorageError> {
        self.write_with(batch, &self.buffered)
    }

    /// Applies the batch, and returns once it and all earlier batches are durable.
    ///
    /// # Errors
    /// As for [`Self::write`].
    pub fn write_synced(&self, batch: Batch) -> Result<(), StorageError> {
        self.write_with(batch, &self.synced)?;
        match self.wal {
            Wal::Internal => Ok(()),
            Wal::External => self.flush(),
        }
    }

    fn write_with(&self, batch: Batch, options: &WriteOptions) -> Result<(), StorageError> {
        self.ensure_not_poisoned()?;
        self.inner
            .write_opt(batch.into_inner(), options)
            .map_err(|error| self.poisoned_by("writing a batch", &error))
    }

    /// Flushes the memtables of all column families to synced files, up to the same batch, and waits for
    /// completion.
    ///
    /// # Errors
    /// As for [`Self::write`].
    pub fn flush(&self) -> Result<(), StorageError> {
        match self.wal {
            Wal::Internal => self.request_flush(),
            Wal::External => self.flush_up_to_marker(),
        }
    }

    /// Works around a bug in `RocksDB` 11.8, where an atomic flush can return early. It compares each column
    /// family with the awaited memtable of a different one, so an earlier flush in progress can be mistaken
    /// for the requested one, and the caller would treat unflushed data as durable. We therefore write a
    /// marker first, and wait until it, and with it everything before it, is on disk.
    fn flush_up_to_marker(&self) -> Result<(), StorageError> {
        let mut flush_seq = self.flush_seq.lock();
        let marker = *flush_seq + 1;
        let mut batch = Batch::new();
        batch.put(self.family(DEFAULT_FAMILY), FLUSH_MARKER, &marker.to_le_bytes());
        self.write(batch)?;
        *flush_seq = marker;
        self.request_flush()?;
        while self.durable_flush_marker()? < marker {
            std::thread::sleep(FLUSH_POLL_INTERVAL);
            self.request_flush()?;
        }
        Ok(())
    }

    fn request_flush(&self) -> Result<(), StorageError> {
        self.ensure_not_poisoned()?;
        let handles: Vec<_> = self.families.iter().map(|name| self.family(name).0).collect();
        let mut options = FlushOptions::default();
        options.set_wait(true);
        self.inner.flush_cfs_opt(&handles, &options).map_err(|error| self.poisoned_by("flushing", &error))
    }

    fn durable_flush_marker(&self) -> Result<u64, StorageError> {
        let Some(marker) = self.get_durable(self.family(DEFAULT_FAMILY), FLUSH_MARKER)? else { return Ok(0) };
        <[u8; 8]>::try_from(&*marker).map(u64::from_le_bytes).map_err(|_| StorageError::Corrupt {
            what: "the flush marker",
            source: DecodeError::Truncated { field: "flush number", need: 8, have: marker.len() },
        })
    }

    /// Creates a checkpoint of the current state in `dir`, which must not exist. Files are hard-linked where
    /// the file system allows. The memtables are flushed first, and writes may continue meanwhile.
    pub fn checkpoint(&self, dir: &Path) -> Result<(), StorageError> {
        self.flush()?;
        Checkpoint::new(&self.inner)
            .and_then(|checkpoint| checkpoint.create_checkpoint(dir))
            .map_err(|error| database_error("building a checkpoint", &error))
    }

    /// Returns the total size of all SST and blob files.
    pub fn disk_bytes(&self) -> u64 {
        let blob_bytes = |family: &&'static str| {
            let bytes = self.inner.property_int_value_cf(&self.family(family).0, TOTAL_BLOB_FILE_SIZE);
            bytes.ok().flatten().unwrap_or(0)
        };
        self.sum_property(TOTAL_SST_FILES_SIZE) + self.families.iter().map(blob_bytes).sum::<u64>()
    }

    /// Returns the size of a column family's SST files.
    pub fn sst_bytes(&self, family: ColumnFamily<'_>) -> u64 {
        self.property(family, LIVE_SST_FILES_SIZE)
    }

    /// Returns the size of a column family's memtables.
    pub fn memtable_bytes(&self, family: ColumnFamily<'_>) -> u64 {
        self.property(family, CUR_SIZE_ALL_MEM_TABLES)
    }

    /// Estimates the size of the live data in a column family's files. Excludes files retained for a checkpoint or
    /// awaiting deletion, and the usual share of duplicate data awaiting compaction.
    pub fn live_file_bytes(&self, family: ColumnFamily<'_>) -> u64 {
        // This estimate counts only one of several overlapping files, so it can be too low while there are few.
        let estimate = self.property(family, ESTIMATE_LIVE_DATA_SIZE);
        let files = self.sst_bytes(family);
        estimate.max(files - files / UNCOMPACTED_DIVISOR)
    }

    /// Estimates the size of all [live data](Self::live_file_bytes), including memtables.
    pub fn estimated_live_bytes(&self) -> u64 {
        let files = self.families.iter().map(|family| self.live_file_bytes(self.family(family)));
        files.sum::<u64>() + self.sum_property(CUR_SIZE_ALL_MEM_TABLES)
    }

    /// Scans all column families except `excluded` and returns the exact size of their keys and values.
    /// Returns `None` if that exceeds `max` or a read fails.
    pub fn exact_bytes(&self, max: u64, excluded: &str) -> Option<u64> {
        let mut bytes = 0;
        for family in self.families.iter().filter(|family| **family != excluded) {
            let mut cursor = self.cursor(self.family(family), Scan::default());
            cursor.first().ok()?;
            while let Some((key, value)) = cursor.entry() {
                bytes = Some(bytes + (key.len() + value.len()) as u64).filter(|bytes| *bytes <= max)?;
                cursor.step().ok()?;
            }
        }
        Some(bytes)
    }

    /// Estimates the number of keys in a column family.
    pub fn approximate_keys(&self, family: ColumnFamily<'_>) -> u64 {
        self.property(family, ESTIMATE_NUM_KEYS)
    }

    /// Returns the current memory usage.
    pub fn memory(&self) -> MemoryUsage {
        MemoryUsage {
            block_cache: self.tuning.cache.used_bytes(),
            write_buffers: self.sum_property(CUR_SIZE_ALL_MEM_TABLES),
            table_readers: self.sum_property(ESTIMATE_TABLE_READERS_MEM),
        }
    }

    /// Returns what the database has read since it was opened.
    pub fn read_stats(&self) -> ReadStats {
        self.tuning.read_stats()
    }

    /// Disables file deletion, so that a test can copy the directory as a crash would leave it.
    #[cfg(test)]
    pub(crate) fn keep_obsolete_files(&self) {
        self.inner.disable_file_deletions().expect("file deletion can be disabled");
    }

    /// Waits until no flush or compaction is running or scheduled.
    #[cfg(test)]
    pub(crate) fn wait_for_background_work(&self) {
        self.inner
            .wait_for_compact(&rocksdb::WaitForCompactOptions::default())
            .expect("background work succeeds");
    }

    /// Skips the flush on drop, which may also discard flushed data. Use it for a database whose directory is
    /// about to be deleted.
    pub fn abandon(&self) {
        self.is_abandoned.store(true, Ordering::Release);
    }

    /// See [`is_stalled_by_error`]. Returns `false` once a write has failed, which its caller handles.
    #[cfg(not(feature = "simulation"))]
    pub fn is_stalled_by_error(&self) -> bool {
        self.poison().is_none() && is_stalled_by_error(&self.inner)
    }

    /// Returns the error that poisoned the database, if any.
    pub fn poison(&self) -> Option<&StorageError> {
        self.poison.get()
    }

    fn sum_property(&self, name: &'static rocksdb::properties::PropName) -> u64 {
        self.families.iter().map(|family| self.property(self.family(family), name)).sum()
    }

    /// Returns an integer property, or zero if it is unavailable: these values are only informational.
    fn property(&self, family: ColumnFamily<'_>, name: &'static rocksdb::properties::PropName) -> u64 {
        self.inner.property_int_value_cf(&family.0, name).ok().flatten().unwrap_or(0)
    }

    fn ensure_not_poisoned(&self) -> Result<(), StorageError> {
        match self.poison.get() {
            None => Ok(()),
            Some(first) => Err(StorageError::Poisoned(Box::new(first.clone()))),
        }
    }

    fn poisoned_by(&self, action: &'static str, error: &rocksdb::Error) -> StorageError {
        let error = database_error(action, error);
        self.poison.get_or_init(|| error.clone());
        error
    }
}

impl Drop for Db {
    fn drop(&mut self) {
        if self.wal == Wal::External && !self.is_read_only {
            // A clean shutdown need not lose what a crash may. `RocksDB` would flush on its own, but not wait
            // for all of it, because of the bug described above. It skips only dropped column families.
            if *self.is_abandoned.get_mut() {
                let mut families = self.families.iter().filter(|family| **family != DEFAULT_FAMILY);
                if let Err(error) = families.try_for_each(|family| self.inner.drop_cf(family)) {
                    tracing::warn!(
                        code = "cleanup_failed",
                        %error,
                        "failed to drop the column families of an abandoned database; it will be flushed"
                    );
                }
            } else if let Err(error) = self.flush() {
                tracing::warn!(
                    code = "shutdown_unclean",
                    %error,
                    "failed to flush on close; the last writes will be replayed"
                );
            }
        }
        // Cancel running compactions rather than wait for them.
        self.inner.cancel_all_background_work(true);
    }
}

/// Returns whether `db` has stopped writes, and a flush or compaction has failed.
///
/// RocksDB 11.8 can then keep a write waiting forever, instead of failing it.
#[cfg(not(feature = "simulation"))]
pub fn is_stalled_by_error(db: &DB) -> bool {
    use rocksdb::properties::{BACKGROUND_ERRORS, IS_WRITE_STOPPED};
    [IS_WRITE_STOPPED, BACKGROUND_ERRORS]
        .into_iter()
        .all(|name| db.property_int_value(name).is_ok_and(|value| value > Some(0)))
}

/// A consistent view of all column families of a [`Db`].
pub struct DbView<'a> {
    db: &'a DB,
    snapshot: Snapshot<'a>,
}

impl DbView<'_> {
    /// Returns the value of `key` in this view.
    pub fn get(&self, family: ColumnFamily<'_>, key: &[u8]) -> Result<Option<Pinned<'_>>, StorageError> {
        self.snapshot
            .get_pinned_cf_opt(&family.0, key, Self::read_options())
            .map(|found| found.map(Pinned))
            .map_err(|error| database_error("reading a key", &error))
    }

    /// Returns the values of `keys`, which must be in ascending order. They share the searches of filters and indexes.
    pub fn get_sorted(
        &self,
        family: ColumnFamily<'_>,
        keys: &[&[u8]],
    ) -> Result<Vec<Option<Pinned<'_>>>, StorageError> {
        debug_assert!(keys.is_sorted());
        let mut options = Self::read_options();
        options.set_snapshot(&self.snapshot);
        self.db
            .batched_multi_get_cf_opt(&family.0, keys, true, &options)
            .into_iter()
            .map(|result| result.map(|found| found.map(Pinned)))
            .collect::<Result<_, _>>()
            .map_err(|error| database_error("reading a key", &error))
    }

    fn read_options() -> ReadOptions {
        reads_from(if is_cache_only() { ReadTier::BlockCache } else { ReadTier::All })
    }

    /// Returns a cursor over a column family in this view.
    pub fn cursor(&self, family: ColumnFamily<'_>, scan: Scan) -> Cursor<'_> {
        Cursor::new(scan, |options| self.snapshot.raw_iterator_cf_opt(&family.0, options))
    }
}

fn reads_from(tier: ReadTier) -> ReadOptions {
    let mut options = ReadOptions::default();
    options.set_read_tier(tier);
    options
}

/// Returns those of `families` that exist in the database in `dir`, and rejects unknown ones. `RocksDB` would
/// reject them too, but without explaining the cause.
fn known_families(dir: &Path, families: &[ColumnFamilySpec]) -> Result<Vec<ColumnFamilySpec>, StorageError> {
    super::check_manifest(dir)?;
    let stored = DB::list_cf(&Options::default(), dir)
        .map_err(|error| database_error("listing the database's column families", &error))?;
    let is_known = |name: &str| name == DEFAULT_FAMILY || families.iter().any(|family| family.name == name);
    let unknown: Vec<_> = stored.iter().filter(|name| !is_known(name)).map(String::as_str).collect();
    if !unknown.is_empty() {
        return Err(StorageError::Database {
            action: "opening the database",
            reason: format!(
                "{} has column families unknown to this release ({}); a newer release wrote it",
                dir.display(),
                unknown.join(", ")
            ),
        });
    }
    Ok(families.iter().filter(|family| stored.iter().any(|name| name == family.name)).copied().collect())
}
