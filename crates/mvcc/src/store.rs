//! The [`Store`] handle: opening, the current position, and maintenance.

use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU8, AtomicU64, Ordering};
use std::time::Instant;

use arc_swap::ArcSwap;
use bytes::Bytes;
use kvorum_core::codec::DecodeError;
use kvorum_core::error::StorageError;
use kvorum_core::keyspace::KeyRange;
use parking_lot::Mutex;

use crate::alarm::Alarms;
use crate::compaction::{Reclaimer, initial_obsolete_bytes};
use crate::count_cache::CountCache;
use crate::engine::{Batch, Db, Scan, Wal};
use crate::live_values::LiveValueBytes;
use crate::prefetch::Prefetcher;
use crate::quota;
use crate::record_cache::RecordCache;
use crate::schema::{self, FORMAT_KEY, FORMAT_VERSION, HEAD_KEY, Head, TOKEN_KEY_PREFIX};
use crate::shared::Shared;
use crate::{EngineOptions, MemoryUsage, ReadStats, WriteSession, delete_limit, feature_level, staging};

/// A multi-version store in its own directory. Clones share the store, and the directory is released when the
/// last one is dropped.
#[derive(Clone)]
pub struct Store {
    pub(super) shared: Arc<Shared>,
}

impl Store {
    /// Opens the store in `dir`, creating it if necessary.
    ///
    /// # Errors
    /// [`StorageError`] if the directory is unusable, already open or corrupt, or has a format that this
    /// release does not support.
    pub fn open(dir: &Path, options: &EngineOptions) -> Result<Self, StorageError> {
        let (options, record_cache_bytes) = split_cache(options);
        let db = Db::open(dir, &schema::FAMILIES, Wal::External, &options)?;
        let head = match stored_head(&db, dir)? {
            Some(head) => head,
            None => initialize(&db)?,
        };
        staging::discard(&db, head.revision)?;
        let db = Arc::new(db);
        let reclaimer = Reclaimer::start(Arc::clone(&db), head.compacted, initial_obsolete_bytes(&db)?)?;
        Self::new(db, &options, RecordCache::new(record_cache_bytes), head, Some(reclaimer))
    }

    /// Opens an existing store read-only, without modifying any file. Used to inspect a checkpoint.
    ///
    /// # Errors
    /// As for [`Self::open`], and [`StorageError::Database`] if there is no store.
    pub fn open_read_only(dir: &Path, options: &EngineOptions) -> Result<Self, StorageError> {
        let db = Db::open_read_only(dir, &schema::FAMILIES, Wal::External, options)?;
        let head = stored_head(&db, dir)?
            .ok_or_else(|| open_error(format!("{} holds no state yet", dir.display())))?;
        // Only writes fill the record cache, so it needs no capacity.
        Self::new(Arc::new(db), options, RecordCache::new(0), head, None)
    }

    fn new(
        db: Arc<Db>,
        options: &EngineOptions,
        record_cache: RecordCache,
        head: Head,
        reclaimer: Option<Reclaimer>,
    ) -> Result<Self, StorageError> {
        let alarms = Alarms::load(&db)?;
        let quotas = quota::stored(&db)?;
        let feature_level = feature_level::load(&db)?;
        let copied_bytes = AtomicU64::new(delete_limit::stored_copied_bytes(&db)?);
        let load_gaps = |key| {
            let stored = db.get(db.family(schema::META), key)?;
            Ok::<_, StorageError>(ArcSwap::from_pointee(schema::decode_gaps(
                stored.as_deref().unwrap_or_default(),
            )))
        };
        let revision_gaps = load_gaps(schema::REVISION_GAPS_KEY)?;
        let lossless_gaps = load_gaps(schema::LOSSLESS_GAPS_KEY)?;
        let LiveValueBytes(live_value_bytes) = LiveValueBytes::load(&db)?;
        db.divide_cache(live_value_bytes);

        Ok(Self {
            shared: Arc::new(Shared {
                reclaimer,
                revision_gaps,
                lossless_gaps,
                db,
                record_cache,
                counts: CountCache::default(),
                write_prefetcher: Prefetcher::for_writer(options),
                scan_prefetcher: Prefetcher::for_scans(options),
                head: ArcSwap::from_pointee(head),
                committing: AtomicI64::new(head.revision),
                alarms: ArcSwap::from_pointee(alarms),
                quotas: ArcSwap::from_pointee(quotas),
                feature_level: AtomicU8::new(feature_level),
                copied_bytes,
                live_value_bytes: AtomicU64::new(live_value_bytes),
                deletion_progress: AtomicU64::new(0),
                scanned_by_writes: AtomicU64::new(0),
                merged_blob_files: AtomicU64::new(0),
                write_lock: Mutex::default(),
            }),
        })
    }

    /// Returns the current revision.
    pub fn revision(&self) -> i64 {
        self.shared.head().revision
    }

    /// Returns the current revision and its state hash. Replicas at the same revision have the same hash
    /// unless one is corrupt.
    pub fn state_hash(&self) -> (i64, u64) {
        let head = self.shared.head();
        (head.revision, head.hash)
    }

    /// Returns the compacted revision, or 0 if nothing has been compacted.
    pub fn compacted_revision(&self) -> i64 {
        self.shared.head().compacted
    }

    /// Waits until all compacted history is reclaimed. Returns `false` if `until` passes first.
    ///
    /// # Errors
    /// [`StorageError`] if reclamation failed.
    pub fn wait_reclaimed(&self, until: Instant) -> Result<bool, StorageError> {
        let compacted = self.compacted_revision();
        // A read-only store reclaims nothing.
        self.shared.reclaimer.as_ref().map_or(Ok(false), |reclaimer| reclaimer.wait(compacted, until))
    }

    /// Returns the revision below which the history has been reclaimed, or 0 until the first reclamation has finished.
    pub fn reclaimed_revision(&self) -> i64 {
        self.shared.reclaimer.as_ref().map_or(0, Reclaimer::done)
    }

    /// Returns the number of old versions and tombstones reclaimed since the store was opened.
    pub fn compacted_versions(&self) -> u64 {
        self.shared.reclaimer.as_ref().map_or(0, Reclaimer::versions)
    }

    /// Returns the estimated disk space in bytes that transactions and lease revocations have ever taken by copying
    /// stored data, mostly into the history. It is replicated and never decreases, so a limit on it also counts the
    /// commands that are applied after the limit was chosen.
    pub fn copied_bytes(&self) -> u64 {
        self.shared.copied_bytes.load(Ordering::Acquire)
    }

    /// Returns the blob stored under `name` by [`WriteSession::set_meta`].
    pub fn meta(&self, name: &str) -> Result<Option<Bytes>, StorageError> {
        let found = self.shared.db.get(self.shared.family(schema::META), &schema::blob_key(name))?;
        Ok(found.map(|bytes| Bytes::copy_from_slice(&bytes)))
    }

    /// Returns all tokens, each with the entry that [`WriteSession::put_token`] has set.
    ///
    /// # Errors
    /// [`StorageError`] if the storage fails.
    pub fn tokens(&self) -> Result<Vec<(Bytes, Bytes)>, StorageError> {
        let end = KeyRange::prefix(TOKEN_KEY_PREFIX).end().map(|end| end.to_vec());
        let scan =
            Scan { start: Some(TOKEN_KEY_PREFIX.to_vec()), end, bypass_cache: true, max_skipped: None };
        let mut cursor = self.shared.db.cursor(self.shared.family(schema::META), scan);
        cursor.first()?;

        let mut tokens = Vec::new();
        while let Some((key, entry)) = cursor.entry() {
            let token = key.strip_prefix(TOKEN_KEY_PREFIX).unwrap_or_default();
            tokens.push((Bytes::copy_from_slice(token), Bytes::copy_from_slice(entry)));
            cursor.step()?;
        }
        Ok(tokens)
    }

    /// Returns the entry stored under `key` by [`WriteSession::idempotency_put`].
    pub fn idempotency(&self, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        let found = self.shared.db.get(self.shared.family(schema::IDEMPOTENCY), key)?;
        Ok(found.map(|bytes| Bytes::copy_from_slice(&bytes)))
    }

    /// Returns the version of the blob `name` that would survive a crash now. Only the batches after that
    /// version would have to be replayed.
    pub fn durable_meta(&self, name: &str) -> Result<Option<Bytes>, StorageError> {
        let meta = self.shared.family(schema::META);
        let found = self.shared.db.get_durable(meta, &schema::blob_key(name))?;
        Ok(found.map(|bytes| Bytes::copy_from_slice(&bytes)))
    }

    /// Returns when a write session last waited for a disk read. It is always `None` if prefetching is disabled.
    pub fn last_writer_wait(&self) -> Option<Instant> {
        *self.shared.write_prefetcher.last_wait.lock()
    }

    /// Starts a write session, blocking until the previous one has ended.
    pub fn begin(&self) -> WriteSession<'_> {
        WriteSession::new(&self.shared)
    }

    /// Blocks until all committed batches are durable.
    ///
    /// # Errors
    /// As for [`WriteSession::commit`].
    pub fn flush(&self) -> Result<(), StorageError> {
        self.shared.db.flush()
    }

    /// Creates a checkpoint of the current state in `dir`, which must not exist. It uses hard links, so it is
    /// cheap at any size, and does not block reads or writes.
    pub fn checkpoint(&self, dir: &Path) -> Result<(), StorageError> {
        self.shared.db.checkpoint(dir)
    }

    /// Returns the size of the store's data files in bytes.
    pub fn disk_bytes(&self) -> u64 {
        self.shared.db.disk_bytes()
    }

    /// Returns the approximate size of the live data: keys, values and uncompacted history. Garbage is
    /// excluded, apart from [`Self::obsolete_bytes`], so deleting keys and compacting is enough to reduce it.
    ///
    /// With `counted_up_to`, the result is exact up to that size, at the cost of reading that much data.
    pub fn kept_bytes(&self, counted_up_to: Option<u64>) -> u64 {
        let db = &self.shared.db;
        let Some(max) = counted_up_to else { return db.estimated_live_bytes() };
        // Exclude idempotency keys, which an operator cannot delete, and which expire by themselves.
        db.exact_bytes(max, schema::IDEMPOTENCY).unwrap_or_else(|| db.estimated_live_bytes().max(max))
    }

    /// Estimates the bytes that [`Self::kept_bytes`] still includes, although a defragmentation would remove them.
    pub fn obsolete_bytes(&self) -> u64 {
        self.shared.reclaimer.as_ref().map_or(0, Reclaimer::obsolete_bytes) + compacted_change_bytes(self)
    }

    /// Returns the approximate number of keys.
    pub fn approximate_keys(&self) -> u64 {
        self.shared.db.approximate_keys(self.shared.family(schema::CURRENT))
    }

    /// Returns what the store has read since it was opened.
    pub fn read_stats(&self) -> ReadStats {
        self.shared.db.read_stats()
    }

    /// Returns the store's memory usage.
    pub fn memory_bytes(&self) -> MemoryUsage {
        self.shared.db.memory()
    }

    /// Fits the cache of large values to those of the current keys, and a large
    /// write buffer to the `headroom_bytes` by which the store may still grow. Call it about once a second. Blocks.
    ///
    /// # Errors
    /// [`StorageError::Database`] if RocksDB cannot save its options file. The new sizes apply nevertheless.
    pub fn fit_memory(&self, headroom_bytes: u64) -> Result<(), StorageError> {
        self.shared.db.divide_cache(self.shared.live_value_bytes.load(Ordering::Relaxed));
        self.shared.db.fit_write_buffer(headroom_bytes)
    }

    /// Shrinks a large block cache for good. Use it for a store that has been replaced, but may still have readers.
    pub fn shrink_cache(&self) {
        self.shared.db.shrink_cache();
    }

    /// Returns the earlier write error that poisoned the store, if any.
    pub fn poison(&self) -> Option<&StorageError> {
        self.shared.db.poison()
    }

    /// Returns whether writes wait for a flush or compaction although one has failed. If that lasts, they wait forever.
    #[cfg(not(feature = "simulation"))]
    pub fn is_stalled_by_error(&self) -> bool {
        self.shared.db.is_stalled_by_error()
    }

    /// Skips the flush when the last handle is dropped. Use it when the directory is about to be deleted.
    pub fn abandon(&self) {
        self.shared.db.abandon();
    }

    /// Flushes and drops this handle. Dropping the last handle also flushes, but cannot report an error.
    ///
    /// # Errors
    /// As for [`Self::flush`].
    pub fn close(self) -> Result<(), StorageError> {
        self.flush()
    }

    /// Returns a count that grows for as long as a large deletion makes progress.
    pub fn deletion_progress(&self) -> u64 {
        self.shared.deletion_progress.load(Ordering::Relaxed)
    }

    /// Returns a count that grows for as long as a large deletion or a transaction's scan makes progress.
    pub fn write_progress(&self) -> u64 {
        self.deletion_progress() + self.shared.scanned_by_writes.load(Ordering::Relaxed)
    }

    /// Bumps the revision to `revision`, and leaves a gap after `committed`. The caller must have exclusive use of the
    /// store.
    ///
    /// Clients may have seen the revisions of a gap with other contents before a recovery.
    /// Reading at one of its revisions fails as if that were compacted, while earlier ones stay readable. The changes
    /// in a gap, which come from the uncommitted tail of the log, are still delivered to a watcher that passes through.
    ///
    /// # Errors
    /// [`StorageError`] if the storage fails.
    pub fn bump_with_gap(&self, committed: i64, revision: i64) -> Result<(), StorageError> {
        let mut session = self.begin();
        if committed < self.shared.head().oldest() {
            session.bump_revision(revision)?;
        } else if session.skip_to(revision)? {
            let mut gaps = self.shared.revision_gaps.load().to_vec();
            gaps.push(committed + 1..revision);
            session.batch.put(session.families.meta, schema::REVISION_GAPS_KEY, &schema::encode_gaps(&gaps));
            self.shared.revision_gaps.store(gaps.into());
        }
        session.commit().map(drop)
    }

    /// Records that the recovery which has just bumped the revision has lost no write. Does nothing if it left no gap.
    ///
    /// # Errors
    /// [`StorageError`] if the write fails.
    pub fn mark_gap_lossless(&self) -> Result<(), StorageError> {
        let mut gaps = self.shared.lossless_gaps.load().to_vec();
        gaps.extend(
            self.shared.revision_gaps.load().last().filter(|gap| gap.end == self.revision()).cloned(),
        );
        let mut session = self.begin();
        session.batch.put(session.families.meta, schema::LOSSLESS_GAPS_KEY, &schema::encode_gaps(&gaps));
        self.shared.lossless_gaps.store(gaps.into());
        session.commit().map(drop)
    }

    /// Returns the first revision after a gap, if a watcher that is to start at `next` may have seen a write in it that
    /// this store lacks.
    ///
    /// Its client has the state of the revision before `next`. It may also have that of `next` itself, because etcd's
    /// clients resume a watch without events at the revision of its creation.
    pub fn gap_seen_by_watcher(&self, next: i64) -> Option<i64> {
        let is_lossless = |end: &i64| self.shared.lossless_gaps.load().iter().any(|gap| gap.end == *end);
        self.gap_end(next).filter(|end| !is_lossless(end)).or(self.gap_end(next - 1))
    }

    /// Returns the first revision after the gap that contains `revision`, or `None` if none does.
    pub fn gap_end(&self, revision: i64) -> Option<i64> {
        self.shared.gap_end(revision)
    }

    /// Returns the revision from which on the history has no gap and is not compacted, or 0 if all of it is so.
    pub fn contiguous_since(&self) -> i64 {
        self.compacted_revision().max(self.shared.revision_gaps.load().last().map_or(0, |gap| gap.end))
    }
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Store").field("revision", &self.revision()).finish_non_exhaustive()
    }
}

/// Estimates the size of the compacted changes that are still in files.
pub(super) fn compacted_change_bytes(store: &Store) -> u64 {
    let end = schema::change_key(store.compacted_revision(), 0);
    store.shared.db.sst_bytes_before(store.shared.family(schema::CHANGES), &end)
}

/// The record cache gets one part in this many of the configured cache size.
const RECORD_CACHE_DIVISOR: usize = 4;
/// Its maximum size. The rest of a large cache gains more as blocks, which also serve scans and keys that are only read.
const MAX_RECORD_CACHE_BYTES: usize = 32 << 20;

/// Splits the cache size. Returns the database options and the record cache's capacity in bytes.
fn split_cache(options: &EngineOptions) -> (EngineOptions, usize) {
    let record_bytes = (options.block_cache_bytes / RECORD_CACHE_DIVISOR).min(MAX_RECORD_CACHE_BYTES);
    (
        EngineOptions { block_cache_bytes: options.block_cache_bytes - record_bytes, ..options.clone() },
        record_bytes,
    )
}

/// Loads the stored head, or returns `None` for a new store.
fn stored_head(db: &Db, dir: &Path) -> Result<Option<Head>, StorageError> {
    let meta = db.family(schema::META);
    let head = db
        .get(meta, HEAD_KEY)?
        .map(|bytes| Head::decode(&bytes))
        .transpose()
        .map_err(|source| StorageError::Corrupt { what: "the state's head", source })?;

    // Only a new store may lack a format version.
    let Some(format) = db.get(meta, FORMAT_KEY)? else {
        return match head {
            None => Ok(None),
            Some(_) => Err(open_error(format!("{} holds state without a format version", dir.display()))),
        };
    };
    let format =
        <[u8; 4]>::try_from(&*format).map(u32::from_le_bytes).map_err(|_| StorageError::Corrupt {
            what: "the state's format version",
            source: DecodeError::Truncated { field: "format version", need: 4, have: format.len() },
        })?;
    if format != FORMAT_VERSION {
        return Err(open_error(format!(
            "{} has format version {format}, but this release reads {FORMAT_VERSION}; use the release that wrote it or a newer one",
            dir.display()
        )));
    }

    match head {
        Some(head) => Ok(Some(head)),
        None => Err(open_error(format!("{} holds state without a revision", dir.display()))),
    }
}

fn initialize(db: &Db) -> Result<Head, StorageError> {
    let meta = db.family(schema::META);
    let mut batch = Batch::new();
    batch.put(meta, FORMAT_KEY, &FORMAT_VERSION.to_le_bytes());
    batch.put(meta, HEAD_KEY, &Head::EMPTY.encode());
    db.write_synced(batch)?;
    Ok(Head::EMPTY)
}

fn open_error(reason: String) -> StorageError {
    StorageError::Database { action: "opening the state", reason }
}
