//! State shared by the log's handles, readers and writer: the in-memory tail and the database.
//!
//! It is independent of the queue and the writer thread.

use std::collections::VecDeque;
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use kvorum_core::error::StorageError;
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;

use super::{FatalHook, LogOptions};
use crate::store::health::corruption_reports::CorruptionTracker;
use crate::store::log::cache::{Cached, TailCache};
use crate::store::log::db::{Extent, LogDb};
use crate::store::log::metrics::Counters;
use crate::store::log::size_index::LogSizes;
use crate::store::log::timeline::Timeline;
use crate::{Entry, LogId, Vote, tasks};

/// Maximum number of entries copied from the cache per lock acquisition.
const COPY_CHUNK: usize = 512;

/// The log as it will be once all queued requests are written.
pub(in crate::store) struct Tail {
    pub(super) cache: TailCache,
    pub(super) sizes: LogSizes,
    /// Index of the first entry; meaningless while the log is empty.
    first: u64,
    /// The last entry, or the purged log id if there is none after it.
    pub(in crate::store) last: Option<LogId>,
    pub(in crate::store) purged: Option<LogId>,
    pub(in crate::store) committed: Option<LogId>,
    /// When that first advanced since the last request, which carries it to the disk.
    pub(super) commit_pending_since: Option<Instant>,
    /// The durable vote. A vote that is still being written is not exposed.
    pub(super) vote: Option<Vote>,
    /// When saving that vote started and ended; `None` if it was loaded at startup.
    pub(super) vote_saved: Option<Range<Instant>>,
    /// Whether a later vote is waiting for its fsync.
    pub(super) is_saving_vote: bool,
    /// Sequence number of the last request.
    pub(super) seq: u64,
    /// Incremented whenever entries are removed, so that a concurrent read can detect it.
    removals: u64,
}

/// State shared by the handles, the readers and the writer.
pub(in crate::store) struct Shared {
    pub(in crate::store) tail: Mutex<Tail>,
    /// The last durable log id.
    pub(in crate::store) durable: watch::Sender<Option<LogId>>,
    /// The index up to which a purge has been fsynced, so that its files may be deleted.
    pub(super) durably_purged: AtomicU64,
    pub(in crate::store) counters: Counters,
    pub(super) timeline: Arc<Timeline>,
    pub(super) corruption: CorruptionTracker,
    pub(in crate::store) fatal: FatalHook,
    db: RwLock<Option<LogDb>>,
    failure: OnceLock<StorageError>,
    pub(super) closed: AtomicBool,
    pub(super) options: LogOptions,
}

pub(super) fn closed() -> StorageError {
    StorageError::Database { action: "using the log", reason: "the log is closed".to_owned() }
}

pub(super) fn db_error(action: &'static str, reason: String) -> StorageError {
    StorageError::Database { action, reason }
}

fn show(id: Option<LogId>) -> String {
    id.map_or_else(|| "the start".to_owned(), |id| id.to_string())
}

impl Shared {
    /// Opens the database in `dir` and loads the log's tail.
    pub(super) fn open(dir: &Path, options: LogOptions, fatal: FatalHook) -> Result<Self, StorageError> {
        let db = LogDb::open(dir, options.write_buffer_bytes)?;
        let Extent { vote, committed, purged, first, last } = db.load()?;

        // The cache starts empty, so all existing entries are read from disk.
        let next = last.map_or(0, |last| last.index() + 1);
        let cache = TailCache::new(next, options.cache_bytes);
        let sizes = LogSizes::from_files(db.files()?);
        let tail = Tail {
            cache,
            sizes,
            first: first.unwrap_or(next),
            last,
            purged,
            committed,
            commit_pending_since: None,
            vote,
            vote_saved: None,
            is_saving_vote: false,
            seq: 0,
            removals: 0,
        };

        Ok(Self {
            tail: Mutex::new(tail),
            durable: watch::Sender::new(last),
            durably_purged: AtomicU64::new(0),
            counters: Counters::default(),
            timeline: Arc::default(),
            corruption: CorruptionTracker::new(),
            fatal,
            db: RwLock::new(Some(db)),
            failure: OnceLock::new(),
            closed: AtomicBool::new(false),
            options,
        })
    }

    /// Fails if an earlier write has failed.
    pub(in crate::store) fn check_poison(&self) -> Result<(), StorageError> {
        match self.failure.get() {
            Some(first) => Err(StorageError::Poisoned(Box::new(first.clone()))),
            None => Ok(()),
        }
    }

    pub(super) fn check(&self) -> Result<(), StorageError> {
        self.check_poison()?;
        if self.closed.load(Ordering::Acquire) { Err(closed()) } else { Ok(()) }
    }

    /// Poisons the store, and returns whether this is the first failure.
    pub(in crate::store) fn poison(&self, error: &StorageError) -> bool {
        self.failure.set(error.clone()).is_ok()
    }

    /// Closes the database, after waiting for its readers.
    pub(in crate::store) fn drop_db(&self) {
        drop(self.db.write().take());
    }

    /// Runs `work` on the database, which stays open meanwhile.
    pub(in crate::store) fn with_db<T>(
        &self,
        work: impl FnOnce(&LogDb) -> Result<T, StorageError>,
    ) -> Result<T, StorageError> {
        self.db.read().as_ref().map_or_else(|| Err(closed()), work)
    }

    /// Marks all requests up to `seq` as written, including `vote`.
    pub(in crate::store) fn written(&self, seq: u64, vote: Option<Vote>) {
        let mut tail = self.tail.lock();
        let evicted = tail.cache.written(seq);
        debug_assert!(
            vote.zip(tail.vote).is_none_or(|(new, old)| new.leader_id.term >= old.leader_id.term),
            "the durable term never decreases (I2)"
        );
        tail.vote = vote.or(tail.vote);
        self.counters.set_cache_bytes(tail.cache.bytes());
        drop(tail);
        drop(evicted);
    }

    /// Reads the existing entries of `start..end`. With a `budget`, reads only a prefix of at most that many
    /// bytes, but at least one entry.
    ///
    /// The result is consistent: the read restarts if entries are removed meanwhile.
    pub(super) async fn read(
        self: &Arc<Self>,
        start: u64,
        end: u64,
        budget: Option<usize>,
    ) -> Result<Vec<Entry>, StorageError> {
        loop {
            self.check()?;
            let read = self.try_read(start, end, budget.unwrap_or(usize::MAX)).await;
            if let Err(error) = &read {
                self.corruption.record(error);
            }
            if let Some(entries) = read? {
                return Ok(entries);
            }
        }
    }

    /// See [`LogReader::peek`](super::LogReader::peek).
    pub(super) fn peek(&self, start: u64, max_bytes: usize) -> Vec<Entry> {
        let mut entries = Vec::new();
        let tail = self.tail.lock();
        if start >= tail.cache.first() {
            tail.cache.copy(start, u64::MAX, COPY_CHUNK, max_bytes, &mut entries);
        }
        entries
    }

    /// Makes one attempt at [`Self::read`]. Returns `None` if entries were removed meanwhile.
    async fn try_read(
        self: &Arc<Self>,
        start: u64,
        end: u64,
        budget: usize,
    ) -> Result<Option<Vec<Entry>>, StorageError> {
        // Clamp the range to the entries that the log has now.
        let (mut next, end, removals) = {
            let tail = self.tail.lock();
            let end = end.min(tail.last.map_or(0, |last| last.index() + 1));
            (start.max(tail.first), end, tail.removals)
        };

        let mut entries = Vec::new();
        let mut remaining = budget;
        while next < end {
            // Copy from the cache in chunks, so that a long read does not hold the lock against appends.
            let before = entries.len();
            let below_cache = {
                let tail = self.tail.lock();
                if tail.removals != removals {
                    return Ok(None);
                }
                if next < tail.cache.first() {
                    Some(end.min(tail.cache.first()))
                } else {
                    remaining -=
                        tail.cache.copy(next, end, COPY_CHUNK, remaining, &mut entries).min(remaining);
                    None
                }
            };

            if let Some(disk_end) = below_cache {
                // Entries below the cache are on disk. Read them without the lock, because the disk may be
                // slow.
                let read = self.read_disk(next, disk_end, remaining, entries).await;
                if self.tail.lock().removals != removals {
                    return Ok(None);
                }
                let (bytes, found) = read?;
                remaining -= bytes.min(remaining);
                entries = found;
            }

            let got = (entries.len() - before) as u64;
            let wanted = below_cache.map_or((end - next).min(COPY_CHUNK as u64), |disk_end| disk_end - next);
            next += got;
            // A short read means that the budget is spent.
            if got < wanted {
                break;
            }
        }
        Ok(Some(entries))
    }

    async fn read_disk(
        self: &Arc<Self>,
        start: u64,
        end: u64,
        budget: usize,
        mut entries: Vec<Entry>,
    ) -> Result<(usize, Vec<Entry>), StorageError> {
        let shared = Arc::clone(self);
        let read = move || {
            let bytes = shared.with_db(|db| db.read(start, end, budget, &mut entries))?;
            Ok((bytes, entries))
        };
        tasks::spawn_blocking(read).await.map_err(|error| db_error("reading the log", error.to_string()))?
    }
}

impl Tail {
    fn is_empty(&self) -> bool {
        self.last.map(|last| last.index()) == self.purged.map(|purged| purged.index())
    }

    /// Appends entries. An empty log that was never purged may start at any index.
    pub(super) fn append(
        &mut self,
        entries: &[Entry],
        cached: Vec<Cached>,
        bytes: u64,
    ) -> Result<(), StorageError> {
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else { return Ok(()) };
        let first = first.log_id.index();
        let next = self.last.map_or(first, |last| last.index() + 1);
        for (entry, index) in entries.iter().zip(next..) {
            if entry.log_id.index() != index {
                let reason = format!("{} would follow {}", entry.log_id, show(self.last));
                return Err(db_error("appending to the log", reason));
            }
        }
        if self.is_empty() {
            self.first = first;
        }
        self.last = Some(last.log_id);
        self.cache.push(first, cached, self.seq + 1);
        self.sizes.append(last.log_id.index(), bytes);
        Ok(())
    }

    /// Removes the entries after `last`. Returns their index range, and those that were cached.
    pub(super) fn truncate(
        &mut self,
        last: Option<LogId>,
    ) -> Result<(Range<u64>, VecDeque<Cached>), StorageError> {
        // Raft never does this, and it would lose entries that a quorum relies on.
        if let Some(committed) = self.committed
            && last.is_none_or(|last| last.index() < committed.index())
        {
            let reason =
                format!("{committed} is committed, so the log cannot be truncated after {}", show(last));
            return Err(db_error("truncating the log", reason));
        }
        let end = self.last.map_or(0, |last| last.index() + 1);
        let start = if self.is_empty() { end } else { self.first };
        let from = last.map_or(0, |last| last.index() + 1).clamp(start, end);
        if from == end {
            return Ok((end..end, VecDeque::new()));
        }
        self.last = if from == start { self.purged } else { last };
        self.removals += 1;
        self.sizes.truncate(from);
        Ok((from..end, self.cache.truncate(from)))
    }

    /// Removes the entries up to `upto`, unless more have been purged already. Returns the resulting purged
    /// log id, and the removed entries that were cached.
    pub(super) fn purge(&mut self, upto: LogId) -> (LogId, VecDeque<Cached>) {
        let upto = self.purged.filter(|purged| purged.index() >= upto.index()).unwrap_or(upto);
        // After a purge past the end, the purged log id is the last log id.
        if self.last.is_none_or(|last| last.index() <= upto.index()) {
            self.last = Some(upto);
        }
        self.purged = Some(upto);
        self.first = self.first.max(upto.index() + 1);
        self.removals += 1;
        self.sizes.purge(upto.index());
        (upto, self.cache.purge(upto.index() + 1))
    }
}
