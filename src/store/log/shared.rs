//! The part of the log that handles, readers and the writer share: its end in memory, and its database.
//!
//! It knows neither the queue nor the thread.

use std::collections::VecDeque;
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;

use super::{FatalHook, LogOptions};
use crate::error::StorageError;
use crate::store::log::cache::{Cached, TailCache};
use crate::store::log::db::{Extent, LogDb};
use crate::store::log::metrics::Counters;
use crate::store::log::size_index::LogSizes;
use crate::store::recovery::corruption_reports::Damage;
use crate::{Entry, LogId, Vote, tasks};

/// How many entries are copied out of the cache under one hold of its lock.
const COPY_CHUNK: usize = 512;

/// The log as it will be when all requests are written.
pub(in crate::store) struct Tail {
    pub(super) cache: TailCache,
    pub(super) sizes: LogSizes,
    /// Index of the first entry; means nothing while the log is empty.
    first: u64,
    /// The last entry, or the purged log id if there is none after it.
    pub(in crate::store) last: Option<LogId>,
    pub(in crate::store) purged: Option<LogId>,
    pub(in crate::store) committed: Option<LogId>,
    /// The vote on disk: one that is still being written is not told to anyone.
    pub(super) vote: Option<Vote>,
    /// The number of the last request.
    pub(super) seq: u64,
    /// Grows whenever entries disappear, so that a read can tell.
    removals: u64,
}

/// The part that the handles, the readers and the writer share.
pub(in crate::store) struct Shared {
    pub(in crate::store) tail: Mutex<Tail>,
    /// The last log id that is on disk.
    pub(in crate::store) durable: watch::Sender<Option<LogId>>,
    pub(in crate::store) counters: Counters,
    pub(super) damage: Damage,
    pub(in crate::store) fatal: FatalHook,
    db: RwLock<Option<LogDb>>,
    failure: OnceLock<StorageError>,
    pub(super) closed: AtomicBool,
    pub(super) options: LogOptions,
}

pub(super) fn closed() -> StorageError {
    StorageError::Database { action: "using the log", reason: "it is closed".to_owned() }
}

pub(super) fn refused(action: &'static str, reason: String) -> StorageError {
    StorageError::Database { action, reason }
}

fn show(id: Option<LogId>) -> String {
    id.map_or_else(|| "the start".to_owned(), |id| id.to_string())
}

impl Shared {
    /// Opens the database in `dir`, and finds the end of the log there.
    pub(super) fn open(dir: &Path, options: LogOptions, fatal: FatalHook) -> Result<Self, StorageError> {
        let db = LogDb::open(dir, options.write_buffer_bytes)?;
        let Extent { vote, committed, purged, first, last } = db.load()?;
        let next = last.map_or(0, |last| last.index() + 1);
        let (cache, sizes) = (TailCache::new(next, options.cache_bytes), LogSizes::of(db.files()?));
        let first = first.unwrap_or(next);
        Ok(Self {
            tail: Mutex::new(Tail {
                cache,
                sizes,
                first,
                last,
                purged,
                committed,
                vote,
                seq: 0,
                removals: 0,
            }),
            durable: watch::Sender::new(last),
            counters: Counters::default(),
            damage: Damage::none(),
            fatal,
            db: RwLock::new(Some(db)),
            failure: OnceLock::new(),
            closed: AtomicBool::new(false),
            options,
        })
    }

    /// Refuses work after a failure.
    pub(in crate::store) fn check_poison(&self) -> Result<(), StorageError> {
        self.failure.get().map_or(Ok(()), |first| Err(StorageError::Poisoned(Box::new(first.clone()))))
    }

    pub(super) fn check(&self) -> Result<(), StorageError> {
        self.check_poison()?;
        if self.closed.load(Ordering::Acquire) { Err(closed()) } else { Ok(()) }
    }

    /// Remembers a failure; says whether it is the first one.
    pub(in crate::store) fn poison(&self, error: &StorageError) -> bool {
        self.failure.set(error.clone()).is_ok()
    }

    /// Closes the database once nobody reads it.
    pub(in crate::store) fn drop_db(&self) {
        drop(self.db.write().take());
    }

    /// Lends the database, which stays open meanwhile.
    pub(in crate::store) fn with_db<T>(
        &self,
        work: impl FnOnce(&LogDb) -> Result<T, StorageError>,
    ) -> Result<T, StorageError> {
        self.db.read().as_ref().map_or_else(|| Err(closed()), work)
    }

    /// Learns that all requests up to `seq` are written, `vote` among them.
    pub(in crate::store) fn written(&self, seq: u64, vote: Option<Vote>) {
        let mut tail = self.tail.lock();
        let evicted = tail.cache.written(seq);
        tail.vote = vote.or(tail.vote);
        self.counters.set_cache_bytes(tail.cache.bytes());
        drop(tail);
        drop(evicted);
    }

    /// Reads the entries of `start..end` that the log has, with a `budget` only
    /// the first ones: at least one, and no more than so many bytes.
    ///
    /// A read is of the log at one moment: it starts again when entries disappear meanwhile.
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
                self.damage.note(error);
            }
            if let Some(entries) = read? {
                return Ok(entries);
            }
        }
    }

    /// One attempt at [`Self::read`]; `None` if entries disappeared meanwhile.
    async fn try_read(
        self: &Arc<Self>,
        start: u64,
        end: u64,
        budget: usize,
    ) -> Result<Option<Vec<Entry>>, StorageError> {
        let (mut next, end, removals) = {
            let tail = self.tail.lock();
            let end = end.min(tail.last.map_or(0, |last| last.index() + 1));
            (start.max(tail.first), end, tail.removals)
        };
        let mut entries = Vec::new();
        let mut left = budget;
        while next < end {
            let before = entries.len();
            let below_cache = {
                let tail = self.tail.lock();
                if tail.removals != removals {
                    return Ok(None);
                }
                if next < tail.cache.first() {
                    Some(end.min(tail.cache.first()))
                } else {
                    left -= tail.cache.copy(next, end, COPY_CHUNK, left, &mut entries).min(left);
                    None
                }
            };
            if let Some(disk_end) = below_cache {
                // Entries below the cache are written, and read without the lock: the disk may take
                // its time.
                let read = self.read_disk(next, disk_end, left, entries).await;
                if self.tail.lock().removals != removals {
                    return Ok(None);
                }
                let (bytes, found) = read?;
                left -= bytes.min(left);
                entries = found;
            }
            let got = (entries.len() - before) as u64;
            let wanted = below_cache.map_or((end - next).min(COPY_CHUNK as u64), |disk_end| disk_end - next);
            next += got;
            // Fewer than were asked for: the budget is spent.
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
        tasks::spawn_blocking(read).await.map_err(|error| refused("reading the log", error.to_string()))?
    }
}

impl Tail {
    fn is_empty(&self) -> bool {
        self.last.map(|last| last.index()) == self.purged.map(|purged| purged.index())
    }

    /// Adds entries at the end. An empty log that was never purged may begin
    /// anywhere.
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
                return Err(refused("appending to the log", reason));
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

    /// Removes what is after `last` and returns the range of indexes, with what
    /// the cache held of it.
    pub(super) fn truncate(
        &mut self,
        last: Option<LogId>,
    ) -> Result<(Range<u64>, VecDeque<Cached>), StorageError> {
        // Raft never does this; doing it would lose what a majority relies on.
        if let Some(committed) = self.committed
            && last.is_none_or(|last| last.index() < committed.index())
        {
            let reason = format!("{committed} is committed, but all after {} was to go", show(last));
            return Err(refused("truncating the log", reason));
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

    /// Takes what is up to `upto` out of the log, or what was purged already if
    /// that is more. Says up to where, with what the cache held of it.
    pub(super) fn purge(&mut self, upto: LogId) -> (LogId, VecDeque<Cached>) {
        let upto = self.purged.filter(|purged| purged.index() >= upto.index()).unwrap_or(upto);
        // Past the end, the purge alone says where the log ends.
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
