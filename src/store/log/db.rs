//! The Raft log's RocksDB database: one column family for entries, and one for metadata.
//!
//! This is the only file in the log store that uses `rocksdb`, and it knows nothing of queues, caches or
//! Openraft. There is one writer thread and any number of readers. A purge only writes the purged log id:
//! entries up to it are ignored from then on, and [`LogDb::drop_files`] reclaims their space, concurrently with
//! the writer.

use std::fs::File;
use std::ops::Range;
use std::path::Path;

use bytes::Bytes;
use kvorum_core::codec::DecodeError;
use kvorum_core::error::StorageError;
use kvorum_core::fd_limit::FdBudget;
use kvorum_core::mutants::Mutant;
use kvorum_mvcc::engine::{options_with_checksums, versioned_table_options};
use rocksdb::{
    BlockBasedOptions, Cache, ColumnFamily, ColumnFamilyDescriptor, DB, DBCompressionType, DBRecoveryMode,
    LogLevel, Options, ReadOptions, WriteBatch, WriteOptions,
};

use super::codec::{
    Entry, LogId, Vote, encode_meta, entry_size, put_stored_entry, read_stored_entry, read_stored_log_id,
    read_stored_vote,
};
#[cfg(not(feature = "simulation"))]
use super::sync_watermark::{SyncWatermark, read_commit_index, read_watermark};
#[cfg(not(feature = "simulation"))]
use super::wal_verify::{Flushed, Visit, record_first_wal, verify_wal, visit_puts};

const LOGS: &str = "logs";
const META: &str = "meta";

const VOTE: &[u8] = b"vote";
const COMMITTED: &[u8] = b"committed";
const PURGED: &[u8] = b"last_purged";

/// An empty directory that stands in for the WAL directory while the log is being opened.
#[cfg(not(feature = "simulation"))]
const NO_WAL: &str = "no-wal";

/// RocksDB property with the number of the oldest WAL file that is still needed.
#[cfg(not(feature = "simulation"))]
const OLDEST_WAL: &str = "rocksdb.min-log-number-to-keep";

const MIB: usize = 1024 * 1024;

/// The log's state when it is opened.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct Extent {
    pub(in crate::store) vote: Option<Vote>,
    pub(in crate::store) committed: Option<LogId>,
    pub(in crate::store) purged: Option<LogId>,
    /// Index of the first entry, if there is one.
    pub(in crate::store) first: Option<u64>,
    /// The last entry, or the purged log id if there is no entry after it.
    pub(in crate::store) last: Option<LogId>,
}

/// An atomic batch of writes.
#[derive(Default)]
#[cfg_attr(feature = "simulation", derive(Clone))]
pub(in crate::store) struct LogBatch {
    writes: WriteBatch,
    scratch: Vec<u8>,
}

/// The open database.
pub(crate) struct LogDb {
    db: DB,
    /// The sync watermark; `None` in read-only mode.
    #[cfg(not(feature = "simulation"))]
    synced: Option<SyncWatermark>,
    /// The commit index that followed the watermark when the database was opened, or zero.
    commit_index: u64,
    /// Kept for access to the statistics.
    #[cfg(test)]
    options: Options,
}

fn failed(action: &'static str) -> impl FnOnce(rocksdb::Error) -> StorageError {
    move |error| StorageError::Database { action, reason: error.into_string() }
}

fn corrupt(what: &'static str) -> impl FnOnce(DecodeError) -> StorageError {
    move |source| StorageError::Corrupt { what, source }
}

fn inconsistent(reason: String) -> StorageError {
    StorageError::Inconsistent { action: "reading the log", reason }
}

fn index_of(key: &[u8]) -> Result<u64, StorageError> {
    let key = <[u8; 8]>::try_from(key).map_err(|_| inconsistent(format!("a key has {} bytes", key.len())))?;
    Ok(u64::from_be_bytes(key))
}

/// Creates the directory durably, if needed. An fsynced file is still lost if a power loss drops its
/// directory.
fn create_dir_durably(dir: &Path) -> Result<(), StorageError> {
    let missing = dir.ancestors().take_while(|ancestor| !ancestor.exists()).collect::<Vec<_>>();
    std::fs::create_dir_all(dir).map_err(|error| StorageError::file("creating", dir, &error))?;
    for ancestor in missing {
        let parent = ancestor.parent().filter(|parent| !parent.as_os_str().is_empty());
        let parent = parent.unwrap_or(Path::new("."));
        File::open(parent)
            .and_then(|parent| parent.sync_all())
            .map_err(|error| StorageError::file("syncing", parent, &error))?;
    }
    Ok(())
}

/// Returns the part of the database that no longer needs the WAL, or `None` if there is no database.
///
/// Only RocksDB knows this. Opening it read-only without its WAL reads just the MANIFEST, and modifies
/// nothing.
#[cfg(not(feature = "simulation"))]
pub(in crate::store) fn flushed(dir: &Path) -> Result<Option<Flushed>, StorageError> {
    if !exists(dir)? {
        return Ok(None);
    }
    let (oldest, sequence) = without_wal(dir, |options| {
        let db = DB::open_for_read_only(&options, dir, false)?;
        Ok((db.property_int_value(OLDEST_WAL)?, db.latest_sequence_number()))
    })?;
    let unknown = || inconsistent("RocksDB did not report its oldest required WAL file".to_owned());
    oldest.map(|oldest| Some(Flushed { oldest, sequence })).ok_or_else(unknown)
}

/// Calls `open` with options that hide the WAL of the database in `dir`.
#[cfg(not(feature = "simulation"))]
fn without_wal<T>(
    dir: &Path,
    open: impl FnOnce(Options) -> Result<T, rocksdb::Error>,
) -> Result<T, StorageError> {
    kvorum_mvcc::engine::check_manifest(dir)?;
    let empty_dir = dir.join(NO_WAL);
    std::fs::create_dir_all(&empty_dir)
        .map_err(|error| StorageError::file("creating", &empty_dir, &error))?;
    let mut options = Options::default();
    options.set_wal_dir(&empty_dir);
    // By default all files are opened at once, and a large store's log has over a thousand.
    options.set_max_open_files(FdBudget::current().log as i32);
    let opened = open(options);
    std::fs::remove_dir(&empty_dir).map_err(|error| StorageError::file("removing", &empty_dir, &error))?;
    opened.map_err(failed("opening the log"))
}

/// Visits each readable entry in `dir` from index `begin` on, and `None` for each unreadable gap. Overwritten
/// entries may be included, and precede their replacements. Modifies nothing.
///
/// # Errors
/// [`StorageError`] on I/O errors.
#[cfg(not(feature = "simulation"))]
pub(crate) fn visit_readable_entries(
    dir: &Path,
    begin: u64,
    visit: &mut dyn FnMut(Option<Entry>),
) -> Result<(), StorageError> {
    let visit: Visit<'_> = &mut |put| {
        let Some((key, value)) = put else { return visit(None) };
        // Keys of the meta column family have other lengths.
        if let Some(index) = index_of(key).ok().filter(|index| *index >= begin) {
            visit(read_stored_entry(index, Bytes::copy_from_slice(value)).ok());
        }
    };

    // If the database is missing or too corrupt to open, assume that its SST files cover nothing of the WAL.
    let nothing = Flushed { oldest: 0, sequence: 0 };
    let flushed = if exists(dir)? {
        match visit_tables(dir, begin, visit) {
            Err(error) if error.is_corruption() => nothing,
            read => read?,
        }
    } else {
        nothing
    };
    visit_puts(dir, flushed, visit)
}

/// Visits nothing: only a corrupt log is read this way, and the simulation injects no bit rot.
#[cfg(feature = "simulation")]
pub(crate) fn visit_readable_entries(
    _: &Path,
    _: u64,
    _: &mut dyn FnMut(Option<Entry>),
) -> Result<(), StorageError> {
    Ok(())
}

/// Visits each readable entry in the SST files in `dir` from index `begin` on, and returns how much those
/// files cover.
#[cfg(not(feature = "simulation"))]
fn visit_tables(dir: &Path, begin: u64, visit: Visit<'_>) -> Result<Flushed, StorageError> {
    let db = without_wal(dir, |mut options| {
        // An SST file that cannot be opened must not make the others unreadable.
        options.set_paranoid_checks(false);
        DB::open_cf_for_read_only(&options, dir, [LOGS], false)
    })?;
    let log = LogDb {
        db,
        synced: None,
        commit_index: 0,
        #[cfg(test)]
        options: Options::default(),
    };

    // An iterator stops at the first corrupt block, so start a new one after each.
    let end = log.files()?.last().map_or(0, |(last, _)| last + 1);
    let mut next = begin;
    while next < end {
        let mut entries = log.db.raw_iterator_cf(log.column_family(LOGS));
        entries.seek(next.to_be_bytes());
        while let Some((key, value)) = entries.item() {
            visit(Some((key, value)));
            next = index_of(key)? + 1;
            entries.next();
        }
        match entries.status().map_err(failed("reading the log")) {
            Ok(()) => break,
            // The extent of a corrupt block is unknown, so retry from the next index.
            Err(error) if error.is_corruption() => {
                visit(None);
                next += 1;
            }
            Err(error) => return Err(error),
        }
    }

    let oldest = log.db.property_int_value(OLDEST_WAL).map_err(failed("reading the log"))?;
    Ok(Flushed { oldest: oldest.unwrap_or_default(), sequence: log.db.latest_sequence_number() })
}

/// Checks that the log has lost nothing that was fsynced. Modifies nothing.
#[cfg(not(feature = "simulation"))]
fn verify(dir: &Path) -> Result<(), StorageError> {
    let watermark = read_watermark(dir)?;
    let synced = if Mutant::VoteAfterLoss.is_active() { None } else { watermark };
    verify_wal(dir, flushed(dir)?, synced)
}

/// Returns whether `dir` contains a log, so that opening it would not create one.
#[cfg(not(feature = "simulation"))]
pub(in crate::store) fn exists(dir: &Path) -> Result<bool, StorageError> {
    let current = dir.join("CURRENT");
    current.try_exists().map_err(|error| StorageError::file("checking for", &current, &error))
}

/// Returns `true`: the simulated database has no files, and is only lost with the whole directory.
#[cfg(feature = "simulation")]
pub(in crate::store) fn exists(_: &Path) -> Result<bool, StorageError> {
    Ok(true)
}

impl LogDb {
    /// Opens or creates the database in `dir`. Its contents are durable afterwards, because recovery flushes
    /// the WAL to fsynced files.
    ///
    /// # Errors
    /// [`StorageError::CorruptLog`] if the WAL has lost fsynced data, or another [`StorageError`] on I/O
    /// errors.
    pub(in crate::store) fn open(dir: &Path, write_buffer_bytes: usize) -> Result<Self, StorageError> {
        create_dir_durably(dir)?;

        // Verify before opening, because RocksDB's recovery silently drops everything after a bad record.
        // The simulated database has no files.
        #[cfg(not(feature = "simulation"))]
        verify(dir)?;

        #[cfg_attr(
            feature = "simulation",
            expect(unused_mut, reason = "the simulation has no sync watermark")
        )]
        let mut log = Self::open_with(dir, write_buffer_bytes, |options, dir, families| {
            DB::open_cf_descriptors(options, dir, families)
        })?;

        #[cfg(not(feature = "simulation"))]
        {
            record_first_wal(dir)?;
            log.synced = Some(SyncWatermark::open(dir)?);
            // An index that followed a corrupt watermark must not become valid.
            log.set_commit_index(log.commit_index)?;
            log.advance_watermark()?;
            // After a crash, this may be the only record of that index, and no batch will repeat it.
            if log.commit_index > 0 {
                log.sync_watermark()?;
            }
        }
        Ok(log)
    }

    /// Opens the existing database in `dir` for inspection, without modifying any file.
    ///
    /// # Errors
    /// See [`Self::open`].
    pub(crate) fn open_read_only(dir: &Path) -> Result<Self, StorageError> {
        #[cfg(not(feature = "simulation"))]
        verify(dir)?;
        Self::open_with(dir, MIB, |options, dir, families| {
            DB::open_cf_descriptors_read_only(options, dir, families, false)
        })
    }

    fn open_with(
        dir: &Path,
        write_buffer_bytes: usize,
        open: impl FnOnce(&Options, &Path, [ColumnFamilyDescriptor; 2]) -> Result<DB, rocksdb::Error>,
    ) -> Result<Self, StorageError> {
        let families = [
            ColumnFamilyDescriptor::new(LOGS, logs_options(write_buffer_bytes)),
            ColumnFamilyDescriptor::new(META, meta_options()),
        ];
        #[cfg_attr(not(test), expect(unused_mut, reason = "only tests enable statistics"))]
        let mut options = database_options(write_buffer_bytes);
        #[cfg(test)]
        options.enable_statistics();

        let db = open(&options, dir, families).map_err(failed("opening the log"))?;
        Ok(Self {
            db,
            #[cfg(not(feature = "simulation"))]
            synced: None,
            #[cfg(not(feature = "simulation"))]
            commit_index: read_commit_index(dir)?,
            #[cfg(feature = "simulation")]
            commit_index: 0,
            #[cfg(test)]
            options,
        })
    }

    /// Advances the sync watermark to cover all writes so far.
    #[cfg(not(feature = "simulation"))]
    fn advance_watermark(&self) -> Result<(), StorageError> {
        let Some(watermark) = &self.synced else { return Ok(()) };
        watermark.advance(self.db.latest_sequence_number())
    }

    /// Records that the durable entry at `index` is committed, without an fsync.
    #[cfg(not(feature = "simulation"))]
    pub(in crate::store) fn set_commit_index(&self, index: u64) -> Result<(), StorageError> {
        let Some(watermark) = &self.synced else { return Ok(()) };
        watermark.set_commit_index(index)
    }

    /// Fsyncs the sync watermark, at startup and at shutdown.
    pub(in crate::store) fn sync_watermark(&self) -> Result<(), StorageError> {
        #[cfg(not(feature = "simulation"))]
        if let Some(watermark) = &self.synced {
            watermark.sync()?;
        }
        Ok(())
    }

    /// Returns RocksDB's count of WAL fsyncs.
    #[cfg(test)]
    pub(in crate::store) fn syncs(&self) -> u64 {
        self.options.get_ticker_count(rocksdb::statistics::Ticker::WalFileSynced)
    }

    fn column_family(&self, name: &str) -> &ColumnFamily {
        self.db.cf_handle(name).expect("the database was opened with its column families")
    }

    fn read_meta<T>(
        &self,
        what: &'static str,
        key: &[u8],
        read: impl FnOnce(Bytes) -> Result<T, DecodeError>,
    ) -> Result<Option<T>, StorageError> {
        let value = self.db.get_cf(self.column_family(META), key).map_err(failed("reading the log"))?;
        value.map(|value| read(value.into()).map_err(corrupt(what))).transpose()
    }

    /// Reads the vote, the committed and purged log ids, and the range of entries.
    ///
    /// # Errors
    /// [`StorageError`] on I/O or decoding errors, and [`StorageError::Inconsistent`] if required entries are
    /// missing: starting with such a log could lose entries that a quorum relies on.
    pub(in crate::store) fn load(&self) -> Result<Extent, StorageError> {
        let vote = self.read_meta("the vote", VOTE, read_stored_vote)?;
        let committed = self.read_meta("the committed log id", COMMITTED, read_stored_log_id)?;
        let purged = self.read_meta("the purged log id", PURGED, read_stored_log_id)?;

        // Find the first and the last entry after the purged prefix.
        let start = purged.map_or(0, |purged| purged.index() + 1);
        let mut iterator = self.db.raw_iterator_cf(self.column_family(LOGS));
        iterator.seek(start.to_be_bytes());
        let first = iterator.key().map(index_of).transpose()?;
        let mut last = purged;
        if first.is_some() {
            iterator.seek_to_last();
            if let Some((key, value)) = iterator.item() {
                let index = index_of(key)?;
                let entry = read_stored_entry(index, Bytes::copy_from_slice(value));
                last = Some(entry.map_err(corrupt("a log entry"))?.log_id);
            }
        }
        iterator.status().map_err(failed("reading the log"))?;

        // The log must continue from the purged prefix, and reach the committed entry.
        if let (Some(first), Some(purged)) = (first, purged)
            && first != start
        {
            return Err(inconsistent(format!(
                "entries are missing between {purged} (purged) and index {first}"
            )));
        }
        if committed.map(|id| id.index()) > last.map(|id| id.index()) {
            let end = last.map_or_else(|| "nothing".to_owned(), |id| id.to_string());
            let committed = committed.map_or_default(|id| id.to_string());
            return Err(inconsistent(format!("the log ends at {end}, but {committed} is committed")));
        }

        // The commit index that was recorded while the log was idle may be ahead of the stored log id.
        let mut entries = Vec::new();
        let [known, end] = [committed.max(purged), last].map(|id| id.map_or(0, |id| id.index()));
        if known < self.commit_index && self.commit_index <= end {
            self.read(self.commit_index, self.commit_index + 1, 0, &mut entries)?;
        }
        let committed = entries.first().map(|entry| entry.log_id).or(committed);
        Ok(Extent { vote, committed, purged, first, last })
    }

    /// Returns the last index and the size of each SST file of entries, in log order.
    #[cfg(not(feature = "simulation"))]
    pub(in crate::store) fn files(&self) -> Result<Vec<(u64, u64)>, StorageError> {
        let files = self.db.live_files().map_err(failed("listing the log's files"))?;
        let entry_files = files.into_iter().filter(|file| file.column_family_name == LOGS);
        let end = |file: rocksdb::LiveFile| {
            let last = index_of(file.end_key.as_deref().unwrap_or_default())?;
            Ok((last, file.size as u64))
        };
        let mut files = entry_files.map(end).collect::<Result<Vec<_>, StorageError>>()?;
        files.sort_unstable();
        Ok(files)
    }

    /// Returns nothing: the simulated database has no files.
    #[cfg(feature = "simulation")]
    pub(in crate::store) fn files(&self) -> Result<Vec<(u64, u64)>, StorageError> {
        Ok(Vec::new())
    }

    /// Reads the entries of `start..end` into `out`, limited to `budget` bytes except for the first entry.
    /// Returns the bytes read.
    ///
    /// # Errors
    /// [`StorageError::Inconsistent`] if an entry in the range is missing, or another [`StorageError`] on I/O
    /// or decoding errors.
    pub(in crate::store) fn read(
        &self,
        start: u64,
        end: u64,
        budget: usize,
        out: &mut Vec<Entry>,
    ) -> Result<usize, StorageError> {
        let mut options = ReadOptions::default();
        options.set_iterate_upper_bound(end.to_be_bytes());
        options.fill_cache(false);
        let mut iterator = self.db.raw_iterator_cf_opt(self.column_family(LOGS), options);
        iterator.seek(start.to_be_bytes());

        let mut bytes = 0;
        let mut expected = start;
        while let Some((key, value)) = iterator.item() {
            let index = index_of(key)?;
            if index != expected {
                return Err(inconsistent(format!("entry {expected} is missing; the next is {index}")));
            }
            let entry =
                read_stored_entry(index, Bytes::copy_from_slice(value)).map_err(corrupt("a log entry"))?;
            let size = entry_size(&entry);
            if bytes + size > budget && !out.is_empty() {
                return Ok(bytes);
            }
            bytes += size;
            out.push(entry);
            expected += 1;
            iterator.next();
        }

        // The iterator also ends on an error, and at the end of a log that is too short.
        iterator.status().map_err(failed("reading the log"))?;
        if expected < end {
            return Err(inconsistent(format!("entry {expected} is missing")));
        }
        Ok(bytes)
    }

    /// Writes and fsyncs a batch. There is deliberately no unsynced write: WAL verification can only
    /// distinguish corruption from a torn write because each batch is fsynced before the next is written.
    pub(in crate::store) fn write(&self, batch: LogBatch) -> Result<(), StorageError> {
        let mut options = WriteOptions::default();
        let syncs = !Mutant::AcknowledgeUnsynced.is_active();
        options.set_sync(syncs);
        self.db.write_opt(batch.writes, &options).map_err(failed("writing the log"))?;
        #[cfg(not(feature = "simulation"))]
        if syncs {
            self.advance_watermark()?;
        }
        Ok(())
    }

    #[cfg(not(feature = "simulation"))]
    pub(super) fn is_stalled_by_error(&self) -> bool {
        kvorum_mvcc::engine::is_stalled_by_error(&self.db)
    }

    /// Writes a batch whose fsync is still in flight, so that a crash may or may not keep it.
    #[cfg(feature = "simulation")]
    pub(in crate::store) fn write_in_flight(&self, batch: LogBatch) -> Result<(), StorageError> {
        self.db.write_opt(batch.writes, &WriteOptions::default()).map_err(failed("writing the log"))
    }

    /// Deletes the SST files whose entries are all at or before `upto`.
    ///
    /// The purge up to `upto` must be durable: the files are deleted immediately, so losing the purge
    /// afterwards would leave a hole at the start of the log.
    pub(in crate::store) fn drop_files(&self, upto: u64) -> Result<(), StorageError> {
        self.db
            .delete_file_in_range_cf(self.column_family(LOGS), 0_u64.to_be_bytes(), upto.to_be_bytes())
            .map_err(failed("deleting purged log files"))
    }
}

impl LogBatch {
    /// Creates an empty batch with capacity for `bytes` of entries, plus metadata.
    pub(in crate::store) fn with_capacity(bytes: usize) -> Self {
        Self { writes: WriteBatch::with_capacity_bytes(bytes + 256), scratch: Vec::new() }
    }

    /// Adds an entry and returns its encoded size.
    pub(in crate::store) fn append(&mut self, db: &LogDb, entry: &Entry) -> usize {
        // RocksDB needs a contiguous value, so copy it once into a reused buffer.
        self.scratch.clear();
        put_stored_entry(&mut self.scratch, entry);
        self.writes.put_cf(db.column_family(LOGS), entry.log_id.index().to_be_bytes(), &self.scratch);
        self.scratch.len()
    }

    /// Removes the entries of `range`.
    pub(in crate::store) fn truncate(&mut self, db: &LogDb, range: Range<u64>) {
        if !range.is_empty() {
            self.writes.delete_range_cf(
                db.column_family(LOGS),
                range.start.to_be_bytes(),
                range.end.to_be_bytes(),
            );
        }
    }

    pub(in crate::store) fn vote(&mut self, db: &LogDb, vote: &Vote) {
        self.writes.put_cf(db.column_family(META), VOTE, encode_meta(vote));
    }

    pub(in crate::store) fn committed(&mut self, db: &LogDb, id: &LogId) {
        self.writes.put_cf(db.column_family(META), COMMITTED, encode_meta(id));
    }

    pub(in crate::store) fn purged(&mut self, db: &LogDb, id: &LogId) {
        self.writes.put_cf(db.column_family(META), PURGED, encode_meta(id));
    }

    pub(in crate::store) fn is_empty(&self) -> bool {
        self.writes.is_empty()
    }

    /// Returns its size in the WAL, excluding fragment headers.
    #[cfg(test)]
    pub(in crate::store) fn bytes(&self) -> usize {
        self.writes.size_in_bytes()
    }
}

fn database_options(write_buffer_bytes: usize) -> Options {
    let mut options = options_with_checksums();
    options.create_if_missing(true);
    options.create_missing_column_families(true);

    // After a power loss the last record may be torn, but it was never acknowledged. This mode keeps
    // everything up to the first bad record and nothing after it, so the log never has a hole. It also allows
    // WAL recycling. WAL verification has already ensured that any bad record is at the end.
    options.set_wal_recovery_mode(DBRecoveryMode::PointInTime);

    // Overwriting an old file in place avoids the file system journal commit that a growing file costs on
    // every fsync. WAL files are freed five at a time, when the meta column family is flushed, and all of
    // them are recycled.
    options.set_recycle_log_file_num(6);

    options.set_manifest_preallocation_size(64 * 1024);
    // By default it grows to 1 GiB until a restart, which then has to read it all.
    options.set_max_manifest_file_size(16 * MIB);

    options.set_wal_compression_type(DBCompressionType::None);
    // The rarely flushed meta column family would otherwise keep every old WAL file alive.
    options.set_max_total_wal_size(4 * write_buffer_bytes as u64);
    options.set_allow_concurrent_memtable_write(false);

    // A quarter of the jobs are flushes, on threads shared by all databases in the process. With two, the log
    // never waits behind a flush of the state.
    options.set_max_background_jobs(8);
    options.set_bytes_per_sync(MIB as u64);
    options.set_max_open_files(FdBudget::current().log as i32);

    // These concern RocksDB's own diagnostic log.
    options.set_max_log_file_size(8 * MIB);
    options.set_keep_log_file_num(4);
    options.set_log_level(LogLevel::Warn);
    options.set_stats_dump_period_sec(0);
    options.set_stats_persist_period_sec(0);
    options
}

fn logs_options(write_buffer_bytes: usize) -> Options {
    let mut options = Options::default();
    options.set_write_buffer_size(write_buffer_bytes);
    options.set_max_write_buffer_number(3);
    // These tables are rarely read and soon deleted. LZ4 would take a tenth of the CPU of large writes.
    options.set_compression_type(DBCompressionType::None);
    // SST files hold ascending, disjoint ranges, so compaction from level 0 to level 1 moves them without
    // rewriting. It must happen early, because only files below level 0 can be deleted whole.
    options.set_num_levels(2);
    options.set_level_zero_file_num_compaction_trigger(2);
    options.set_target_file_size_base(write_buffer_bytes as u64);
    options.set_block_based_table_factory(&table_options());
    options
}

fn meta_options() -> Options {
    let mut options = Options::default();
    options.set_write_buffer_size(MIB);
    options.set_max_write_buffer_number(2);
    options.set_compression_type(DBCompressionType::None);
    options.set_block_based_table_factory(&table_options());
    options
}

fn table_options() -> BlockBasedOptions {
    let mut options = versioned_table_options();
    options.set_block_size(64 * 1024);
    options.set_block_cache(&Cache::new_lru_cache(4 * MIB));
    options.set_cache_index_and_filter_blocks(true);
    options
}
