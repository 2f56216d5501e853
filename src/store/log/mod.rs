//! Persistent storage for the Raft log and vote.
//!
//! A handle validates each request against the log's tail, makes new entries readable, and enqueues the
//! request. It does so under one short lock, so the order in memory is the order on disk. A single writer
//! thread writes, fsyncs and acknowledges the queued requests (group commit). Reads are served from the tail
//! cache, and go to disk only for older entries.
//!
//! Invariants:
//! - An entry, vote or truncation is acknowledged only after its fsync.
//! - The data on disk is a prefix of the requests, in request order.
//! - Indexes are consecutive: a hole is rejected on both write and read.
//! - After the first failed write, nothing is acknowledged or read.

pub(super) mod cache;
pub mod codec;
pub(crate) mod db;
pub mod metrics;
mod shared;
pub(super) mod size_index;
#[cfg(not(feature = "simulation"))]
pub(super) mod sync_watermark;
pub mod timeline;
#[cfg(not(feature = "simulation"))]
pub(super) mod wal_verify;
pub(super) mod writer;

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, Stream, StreamExt as _, TryStreamExt as _};
use kvorum_core::command::Proposal;
use kvorum_core::error::StorageError;
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{OptionalSend, RaftLogReader};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};

use self::cache::Cached;
use self::codec::{Entry, LogId, Payload, Vote, entry_size};
use self::metrics::LogMetrics;
pub(super) use self::shared::Shared;
use self::shared::{Tail, closed, db_error};
use self::writer::{NoProbe, Op, Probe, Request, WriterThread};
use crate::TypeConfig;

/// Maximum number of requests queued for the writer. Requests are small apart from their entries, whose size
/// is limited by [`LogOptions::queue_bytes`].
const QUEUE_LENGTH: usize = 1024;

/// Age of a running fsync from which the disk counts as stalled.
const STALLED_FSYNC_AGE: Duration = Duration::from_secs(3);

/// How long the committed log id waits for a batch to carry it, before it gets a batch of its own. Writes and lease
/// ticks that are closer together cause no additional fsync.
#[cfg(not(feature = "simulation"))]
const MAX_COMMIT_DELAY: Duration = Duration::from_secs(2);

/// Bytes per permit of the queue's semaphore.
const BYTES_PER_PERMIT: usize = 1024;

/// Called once, with the store's first failure. It should exit the process: a node that cannot write its log
/// must not take part in Raft.
pub type FatalHook = Arc<dyn Fn(&StorageError) + Send + Sync>;

/// Returns the production hook, which logs the error and exits immediately with code 1.
pub fn exit_on_failure() -> FatalHook {
    Arc::new(|error| {
        tracing::error!(
            code = "log_write_failed",
            %error,
            "failed to write the Raft log; exiting, because continuing could lose acknowledged writes"
        );
        crate::exit::exit_immediately(1);
    })
}

/// Size limits of the log store.
#[derive(Debug, Clone)]
pub struct LogOptions {
    /// Size of the tail cache in bytes. Unwritten entries are cached even beyond it.
    pub cache_bytes: usize,
    /// Maximum bytes that a limited read returns, except for the first entry.
    pub read_bytes: usize,
    /// Bytes of queued entries above which appends wait (backpressure).
    pub queue_bytes: usize,
    /// Size of a RocksDB memtable in bytes. There are up to three of them, and the WAL holds up to four times
    /// this size.
    pub write_buffer_bytes: usize,
}

impl Default for LogOptions {
    fn default() -> Self {
        const MIB: usize = 1024 * 1024;
        Self { cache_bytes: 8 * MIB, read_bytes: 2 * MIB, queue_bytes: 64 * MIB, write_buffer_bytes: 8 * MIB }
    }
}

/// A cheaply cloneable handle to the Raft log.
///
/// The store closes on [`Self::close`], or when the last handle is dropped, which waits for the pending
/// writes. Remaining readers then keep the database open, but it is no longer written.
#[derive(Clone)]
pub struct RocksLogStore {
    shared: Arc<Shared>,
    queue: mpsc::Sender<Request>,
    queue_budget: Arc<Semaphore>,
    /// Declared after the queue, so that dropping the last handle closes the queue before it joins the
    /// thread.
    thread: Arc<WriterThread>,
}

impl RocksLogStore {
    /// Returns a check whether writes are [stalled by an error](kvorum_mvcc::engine::is_stalled_by_error). It does not keep the
    /// log open, and returns `None` once that is closed.
    #[cfg(not(feature = "simulation"))]
    pub fn stall_check(&self) -> impl Fn() -> Option<bool> + Send + use<> {
        let shared = Arc::downgrade(&self.shared);
        move || shared.upgrade()?.with_db(|db| Ok(db.is_stalled_by_error())).ok()
    }

    /// Returns whether `dir` contains a log, so that opening it would not create one.
    ///
    /// # Errors
    /// [`StorageError`] on I/O errors.
    pub fn exists(dir: &Path) -> Result<bool, StorageError> {
        db::exists(dir)
    }

    /// Opens the log in `dir`, creating the directory if needed. Blocks on disk I/O, so do not call it from
    /// an async task.
    ///
    /// # Errors
    /// [`StorageError`] if the directory cannot be used, or the log is corrupt or incomplete.
    pub fn open(dir: &Path, options: LogOptions, fatal: FatalHook) -> Result<Self, StorageError> {
        Self::open_with(dir, options, fatal, NoProbe)
    }

    fn open_with<P: Probe>(
        dir: &Path,
        options: LogOptions,
        fatal: FatalHook,
        probe: P,
    ) -> Result<Self, StorageError> {
        let queue_budget = Arc::new(Semaphore::new(options.queue_bytes.div_ceil(BYTES_PER_PERMIT).max(1)));
        let shared = Arc::new(Shared::open(dir, options, fatal)?);
        let (queue, requests) = mpsc::channel(QUEUE_LENGTH);
        let thread = WriterThread::start(Arc::clone(&shared), requests, probe)?;
        Ok(Self { shared, queue, queue_budget, thread: Arc::new(thread) })
    }

    /// Subscribes to the last durable log id, which moves back when entries are truncated.
    ///
    /// The state machine waits until an entry is durable before persisting its effects. Otherwise a crash
    /// could lose the log's tail but keep the effects.
    pub fn durable(&self) -> watch::Receiver<Option<LogId>> {
        self.shared.durable.subscribe()
    }

    /// Returns the last log id, durable or not. That is the purged log id if no entry follows it.
    pub fn end(&self) -> Option<LogId> {
        self.shared.tail.lock().last
    }

    /// Returns the durable vote. No later vote has been sent to any peer.
    pub fn vote(&self) -> Option<Vote> {
        self.shared.tail.lock().vote
    }

    /// Returns when saving the latest vote started and ended, if one was saved since the log was opened.
    pub fn vote_saved(&self) -> Option<Range<Instant>> {
        self.shared.tail.lock().vote_saved.clone()
    }

    /// Returns whether a new vote is waiting for its fsync. Raft does nothing else meanwhile.
    pub fn is_saving_vote(&self) -> bool {
        self.shared.tail.lock().is_saving_vote
    }

    /// Returns the last log id that this node knows to be committed. After a restart, the state may have
    /// applied more.
    pub fn committed(&self) -> Option<LogId> {
        self.shared.tail.lock().committed
    }

    /// Records the commit index while no batch carries it, so that a restart without a quorum applies the last writes.
    ///
    /// If the whole log is committed, and that is not `recorded` yet, it is written at once but not fsynced. It is made
    /// safe from a power loss after [`MAX_COMMIT_DELAY`].
    #[cfg(not(feature = "simulation"))]
    pub(crate) async fn record_idle_commit(&self, recorded: &mut Option<LogId>) {
        let pending_since = self.shared.tail.lock().commit_pending_since;
        if pending_since.is_some_and(|since| since.elapsed() >= MAX_COMMIT_DELAY) {
            // An error means that the log is closed, which writes it too.
            let _ = self.enqueue(|_| Ok(Op::Commit)).await;
        }

        let committed = self.committed();
        let shared = Arc::clone(&self.shared);
        if let Some(id) = committed
            && committed > *recorded
            && committed == *shared.durable.borrow()
        {
            let written =
                crate::tasks::spawn_blocking(move || shared.with_db(|db| db.set_commit_index(id.index)))
                    .await;
            // The writer reports a failing disk.
            *recorded = if matches!(written, Ok(Ok(()))) { committed } else { None };
        }
    }

    /// Deletes the files of the purged entries, unless they end at `dropped`. Each file can take as long as many fsyncs,
    /// so the writer must not do this.
    pub(crate) async fn drop_purged_files(&self, dropped: &mut u64) {
        let upto = self.shared.durably_purged.load(Ordering::Acquire);
        let shared = Arc::clone(&self.shared);
        if std::mem::replace(dropped, upto) < upto
            && let Ok(Err(error)) =
                crate::tasks::spawn_blocking(move || shared.with_db(|db| db.drop_files(upto))).await
            && self.shared.check().is_ok()
        {
            tracing::warn!(code = "cleanup_failed", %error, "failed to delete purged log files; will retry at the next purge");
        }
    }

    /// Returns the last purged log id, if any.
    pub fn purged(&self) -> Option<LogId> {
        self.shared.tail.lock().purged
    }

    /// Returns the approximate size of the entries after `index`.
    pub fn bytes_after(&self, index: u64) -> u64 {
        self.shared.tail.lock().sizes.after(index)
    }

    /// Returns the index up to which to purge, so that about `keep` bytes of the entries up to `end` remain.
    pub fn purge_index_keeping(&self, end: u64, keep: u64) -> u64 {
        self.shared.tail.lock().sizes.purge_index(end, keep)
    }

    /// Makes an empty log start after `end`. Durable on return.
    ///
    /// # Errors
    /// [`StorageError`] if the write fails.
    pub async fn start_after(&self, end: LogId) -> Result<(), StorageError> {
        self.purge_lazily(end).await?;
        // There is nothing to truncate, but this waits for the fsync.
        self.truncate_durably(Some(end)).await
    }

    /// Records `error`, from a read of the log's files, if it indicates corruption.
    pub fn record_corruption(&self, error: &StorageError) {
        self.shared.corruption.record(error);
    }

    /// Returns the first corruption error since the log was opened, if any.
    pub fn corruption(&self) -> Option<StorageError> {
        self.shared.corruption.first()
    }

    /// Returns for how long the current batch has been waiting for its write and fsync; zero if there is none.
    pub fn fsync_age(&self) -> Duration {
        self.shared.counters.sync_started.lock().map_or(Duration::ZERO, |started| started.elapsed())
    }

    /// Returns how long the last entries took to write and fsync, or the age of the current batch if that is longer.
    pub fn fsync_latency(&self) -> Duration {
        self.fsync_age().max(*self.shared.counters.last_sync.lock())
    }

    /// Returns whether the current fsync has been running for so long that the disk counts as stalled.
    pub fn is_stalled(&self) -> bool {
        self.fsync_age() >= STALLED_FSYNC_AGE
    }

    /// Returns the record of when recent entries became durable and committed.
    pub fn timeline(&self) -> Arc<timeline::Timeline> {
        Arc::clone(&self.shared.timeline)
    }

    /// Returns the store's metrics.
    pub fn metrics(&self) -> LogMetrics {
        self.shared.counters.read(self.queue.max_capacity() - self.queue.capacity())
    }

    /// Writes the queued requests, stops the writer thread and closes the database. All later calls on any
    /// handle or reader fail. Idempotent.
    ///
    /// # Errors
    /// [`StorageError::Poisoned`] if these or earlier writes failed.
    pub async fn close(&self) -> Result<(), StorageError> {
        self.shared.closed.store(true, Ordering::Release);
        // An error means that the writer has exited or is about to.
        let _ = self.enqueue(|_| Ok(Op::Close)).await;
        self.thread.exited().await;
        self.shared.check_poison()
    }

    /// Enqueues an operation. `prepare` updates the log's tail under the lock, so the next request sees the
    /// update.
    async fn enqueue(
        &self,
        prepare: impl FnOnce(&mut Tail) -> Result<Op, StorageError>,
    ) -> Result<(), StorageError> {
        // Reserve the slot first, so that no await, cancellation or other request can come between updating
        // the tail and enqueuing the update.
        let slot = self.queue.reserve().await.map_err(|_| closed())?;

        let mut tail = self.shared.tail.lock();
        let op = prepare(&mut tail)?;
        debug_assert!(tail.purged <= tail.last, "the log ends at or after its purged prefix");

        // Send under the lock, so that the writer receives the requests in the order in which they changed the tail.
        tail.seq += 1;
        tail.commit_pending_since = None;
        slot.send(Request { op, seq: tail.seq, last: tail.last, committed: tail.committed });
        self.shared.counters.set_cache_bytes(tail.cache.bytes());
        Ok(())
    }

    /// Makes `entries` readable and queues them. The writer calls `flushed` after their fsync.
    async fn append_entries(
        &self,
        entries: Vec<Entry>,
        flushed: IOFlushed<TypeConfig>,
    ) -> Result<(), StorageError> {
        self.shared.check()?;

        // Wait while the writer is too far behind, so that a slow disk cannot exhaust memory.
        let bytes = entries.iter().map(entry_size).sum::<usize>();
        let permit = self.reserve_queue_bytes(bytes).await?;

        // The clones share the proposals' bytes. Make them outside the lock.
        let cached = entries.iter().cloned().map(Cached::new).collect::<Vec<_>>();

        // From here on, the entries are read from the cache, so replication need not wait for the fsync.
        self.enqueue(move |tail| {
            tail.append(&entries, cached, bytes as u64)?;
            Ok(Op::Append { entries, flushed, permit })
        })
        .await
    }

    /// Waits until the queue has room for `bytes` of entries. If they exceed its whole budget, waits for all of it.
    async fn reserve_queue_bytes(&self, bytes: usize) -> Result<OwnedSemaphorePermit, StorageError> {
        let units = bytes.min(self.shared.options.queue_bytes).div_ceil(BYTES_PER_PERMIT).max(1);
        let units = u32::try_from(units).unwrap_or(u32::MAX);
        Arc::clone(&self.queue_budget).acquire_many_owned(units).await.map_err(|_| closed())
    }

    async fn save_vote_durably(&self, vote: Vote) -> Result<(), StorageError> {
        self.shared.check()?;
        let started = Instant::now();
        let (done, synced) = oneshot::channel();
        self.enqueue(move |_| Ok(Op::Vote { vote, done })).await?;
        synced.await.map_err(|_| closed())??;
        self.shared.tail.lock().vote_saved = Some(started..Instant::now());
        Ok(())
    }

    async fn truncate_durably(&self, last: Option<LogId>) -> Result<(), StorageError> {
        self.shared.check()?;

        let (done, synced) = oneshot::channel();
        let mut removed = None;
        self.enqueue(|tail| {
            let (range, cached) = tail.truncate(last)?;
            debug_assert!(
                range.is_empty() || tail.committed.is_none_or(|committed| committed.index < range.start),
                "a committed entry is never truncated (I1)"
            );
            removed = Some(cached);
            Ok(Op::Truncate { range, done })
        })
        .await?;

        // Free the removed entries outside the lock.
        drop(removed);
        synced.await.map_err(|_| closed())?
    }

    async fn purge_lazily(&self, upto: LogId) -> Result<(), StorageError> {
        self.shared.check()?;
        let mut removed = None;
        self.enqueue(|tail| {
            let (upto, cached) = tail.purge(upto);
            removed = Some(cached);
            Ok(Op::Purge { upto })
        })
        .await
    }
}

impl RaftLogStorage<TypeConfig> for RocksLogStore {
    type LogReader = LogReader;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        self.shared.check()?;
        let tail = self.shared.tail.lock();
        Ok(LogState { last_purged_log_id: tail.purged, last_log_id: tail.last })
    }

    async fn get_log_reader(&mut self) -> LogReader {
        LogReader { shared: Arc::clone(&self.shared) }
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        self.shared.tail.lock().is_saving_vote = true;
        let saved = self.save_vote_durably(*vote).await;
        self.shared.tail.lock().is_saving_vote = false;
        Ok(saved?)
    }

    /// Stores the log id in memory; it is written with the next batch.
    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        self.shared.check()?;
        let mut tail = self.shared.tail.lock();
        let now = Instant::now();
        if committed > tail.committed {
            tail.committed = committed;
            tail.commit_pending_since.get_or_insert(now);
        }
        self.shared.timeline.committed.record(tail.committed.map_or(0, |it| it.index), now);
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        self.shared.check()?;
        Ok(self.shared.tail.lock().committed)
    }

    /// Makes the entries readable and queues them.
    ///
    /// # Cancel safety
    /// If the future is dropped before it completes, nothing has changed and the callback is not called.
    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries = entries.into_iter().collect::<Vec<_>>();
        Ok(self.append_entries(entries, callback).await?)
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> Result<(), io::Error> {
        Ok(self.truncate_durably(last_log_id).await?)
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), io::Error> {
        Ok(self.purge_lazily(log_id).await?)
    }
}

/// Reads the log concurrently with writes. Each replication stream has its own reader.
#[derive(Clone)]
pub struct LogReader {
    shared: Arc<Shared>,
}

impl Debug for LogReader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LogReader").finish_non_exhaustive()
    }
}

impl LogReader {
    /// Reads `range` in chunks, so that a long range takes no more memory than a short one. Yields an error if
    /// entries are unreadable, or are removed before they are read.
    pub fn stream(&self, range: Range<u64>) -> BoxStream<'static, io::Result<Entry>> {
        let Range { start, end } = range;
        stream::try_unfold((self.clone(), start), move |(mut reader, next)| async move {
            let entries = reader.limited_get_log_entries(next, end).await?;
            let (Some(first), Some(last)) = (entries.first(), entries.last()) else { return Ok(None) };
            // The log may start after the start of the range, but must not have a hole.
            if next != start && first.log_id.index() != next {
                let reason = format!("entry {next} was purged while the range was being read");
                return Err(db_error("reading the log", reason).into());
            }
            let next = last.log_id.index() + 1;
            Ok::<_, io::Error>(Some((stream::iter(entries.into_iter().map(Ok)), (reader, next))))
        })
        .try_flatten()
        .boxed()
    }

    /// Returns the entries from `start` on if they are in memory, limited to `max_bytes` except for the first. They may be
    /// neither durable nor committed.
    pub(super) fn peek(&self, start: u64, max_bytes: usize) -> Vec<Entry> {
        self.shared.peek(start, max_bytes)
    }

    /// Replaces consecutive `entries` from [`Self::entries_stream`] with the whole ones, as they are consumed.
    /// Each keeps the value that it is paired with. Yields an error for one that the log no longer has.
    pub(super) fn load_proposals<T: Send + 'static>(
        &self,
        entries: Vec<(Entry, T)>,
    ) -> BoxStream<'static, io::Result<(Entry, T)>> {
        let is_empty =
            |entry: &Entry| matches!(&entry.payload, Payload::Normal(it) if it.as_bytes().is_empty());
        // The replay at startup reads whole entries.
        if !entries.iter().any(|(entry, _)| is_empty(entry)) {
            return stream::iter(entries).map(Ok).boxed();
        }

        // Pad the stream with `None`, so that a log that ends early yields an error instead of fewer entries.
        let start = entries.first().map_or(0, |(entry, _)| entry.log_id.index());
        let loaded =
            self.stream(start..start + entries.len() as u64).map(Some).chain(stream::repeat_with(|| None));
        let pairs = stream::iter(entries).zip(loaded).map(|((entry, paired), loaded)| {
            let missing =
                || db_error("reading the log", format!("committed entry {} is missing", entry.log_id));
            let loaded = loaded.transpose()?.filter(|loaded| loaded.log_id == entry.log_id);
            Ok((loaded.ok_or_else(missing)?, paired))
        });
        pairs.boxed()
    }
}

/// Converts `range` to a half-open range.
fn bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let start = match range.start_bound() {
        Bound::Included(index) => *index,
        Bound::Excluded(index) => index.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(index) => index.saturating_add(1),
        Bound::Excluded(index) => *index,
        Bound::Unbounded => u64::MAX,
    };
    (start, end)
}

impl RaftLogReader<TypeConfig> for LogReader {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, io::Error> {
        let (start, end) = bounds(&range);
        Ok(self.shared.read(start, end, None).await?)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, io::Error> {
        let budget = self.shared.options.read_bytes;
        Ok(self.shared.read(start, end, Some(budget)).await?)
    }

    /// Returns the entries to apply, *with empty proposals*, which `load_proposals` fills in. Openraft
    /// holds all of them in memory, and reads 1,024 more ahead whatever their size (I10).
    /// See `testing/upstream/openraft-apply-reads-ahead-by-count.sh`.
    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = Result<Entry, io::Error>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (start, end) = bounds(&range);
        self.stream(start..end).map_ok(|mut entry| {
            if let Payload::Normal(proposal) = &mut entry.payload {
                *proposal = Proposal::from_bytes(Bytes::new());
            }
            entry
        })
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        self.shared.check()?;
        Ok(self.shared.tail.lock().vote)
    }
}

#[cfg(test)]
mod tests;
