//! Raft's log and vote, kept on disk.
//!
//! A handle checks each request against the end of the log, makes new entries
//! readable, and puts the request into one queue; the writer thread behind it
//! writes, syncs and answers (group commit). Both happen under one short lock,
//! so the order in memory is the order on disk. Reads come from the tail cache
//! and go to disk only for what is older.
//!
//! Invariants:
//! - An entry, a vote and a truncation are confirmed only after their sync.
//! - What is on disk is a prefix of what was requested, in the order requested.
//! - Indexes are consecutive: a hole is refused when written and when found.
//! - After the first failed write nothing is confirmed, and nothing is read.

pub(super) mod cache;
pub mod codec;
pub(super) mod db;
pub mod metrics;
mod shared;
pub(super) mod size_index;
#[cfg(not(feature = "simulation"))]
pub(super) mod sync_watermark;
#[cfg(not(feature = "simulation"))]
pub(super) mod wal_verify;
pub(super) mod writer;

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::stream::{self, Stream, StreamExt as _, TryStreamExt as _};
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{OptionalSend, RaftLogReader};
use tokio::sync::{Semaphore, mpsc, oneshot, watch};

use self::cache::Cached;
use self::codec::{Entry, LogId, Vote, entry_size};
use self::metrics::LogMetrics;
pub(super) use self::shared::Shared;
use self::shared::{Tail, closed, refused};
use self::writer::{NoProbe, Op, Probe, Request, WriterThread};
use crate::TypeConfig;
use crate::error::StorageError;

/// How many requests may wait for the writer. Each is small but for its entries,
/// whose bytes [`LogOptions::queue_bytes`] bounds.
const QUEUE_LENGTH: usize = 1024;

/// Room in the queue is counted in units of so many bytes.
const ROOM_UNIT: usize = 1024;

/// Called once with the first failure of a store. It should end the process: a
/// node that cannot write its log must not take part.
pub type FatalHook = Arc<dyn Fn(&StorageError) + Send + Sync>;

/// The hook of production: says what happened and ends the process with code 1,
/// at once.
pub fn exit_on_failure() -> FatalHook {
    Arc::new(|error| {
        tracing::error!(%error, "the Raft log cannot be written; the node stops, because going on could lose acknowledged writes");
        exit_at_once(1);
    })
}

/// Ends the process with this exit code, whatever still runs in it.
#[expect(unsafe_code, reason = "the standard library's exit runs the destructors of C++ statics first")]
pub fn exit_at_once(code: u8) -> ! {
    // Those destructors would race with the database's threads, which still run,
    // and could hang or abort a process that must be gone with its exit code.
    // SAFETY: `_exit` has no preconditions and does not return.
    unsafe { libc::_exit(i32::from(code)) }
}

/// Ends the process by `signal`, as one that never caught it: who started it may look for that. The first
/// process of a container is ended by none, and ends with 0.
#[expect(unsafe_code, reason = "no safe call sends any signal to the own thread")]
pub fn exit_by(signal: i32) -> ! {
    stop_catching(signal);
    // SAFETY: `raise` has no preconditions.
    unsafe { libc::raise(signal) };
    exit_at_once(0)
}

/// Gives `signal` its own effect back.
#[expect(unsafe_code, reason = "no safe call does")]
pub fn stop_catching(signal: i32) {
    // SAFETY: the handler that is replaced only notes that the signal came.
    unsafe { libc::signal(signal, libc::SIG_DFL) };
}

/// Sizes of the log store.
#[derive(Debug, Clone)]
pub struct LogOptions {
    /// Bytes of recent entries kept in memory. Entries not yet written are kept
    /// in any case.
    pub cache_bytes: usize,
    /// Bytes of entries that one limited read gives, past the first entry.
    pub read_bytes: usize,
    /// Bytes of entries that may wait to be written before appends wait too.
    pub queue_bytes: usize,
    /// Bytes that the database collects before it writes a file; it holds up to three such
    /// buffers, and up to four times as much in its write-ahead log.
    pub write_buffer_bytes: usize,
}

impl Default for LogOptions {
    fn default() -> Self {
        const MIB: usize = 1024 * 1024;
        Self { cache_bytes: 8 * MIB, read_bytes: 2 * MIB, queue_bytes: 64 * MIB, write_buffer_bytes: 8 * MIB }
    }
}

/// The Raft log: a handle, cheap to clone, to the store behind it.
///
/// The store closes when [`Self::close`] is called, or when the last handle goes,
/// which waits for what is still to be written. Readers left over then keep the
/// database open, but it is complete.
#[derive(Clone)]
pub struct RocksLogStore {
    shared: Arc<Shared>,
    queue: mpsc::Sender<Request>,
    room: Arc<Semaphore>,
    /// After the queue, so that the last handle lets the thread end and waits.
    thread: Arc<WriterThread>,
}

impl RocksLogStore {
    /// True if there is a log in the folder `dir`: opening it would not create one.
    ///
    /// # Errors
    /// When the file system refuses.
    pub fn exists(dir: &Path) -> Result<bool, StorageError> {
        db::exists(dir)
    }

    /// Opens the log in the folder `dir`, which is created if need be. Waits for
    /// the disk: not for an asynchronous task.
    ///
    /// # Errors
    /// If the folder cannot be used or what it holds is not a whole log.
    pub fn open(dir: &Path, options: LogOptions, fatal: FatalHook) -> Result<Self, StorageError> {
        Self::open_with(dir, options, fatal, NoProbe)
    }

    fn open_with<P: Probe>(
        dir: &Path,
        options: LogOptions,
        fatal: FatalHook,
        probe: P,
    ) -> Result<Self, StorageError> {
        let room = Arc::new(Semaphore::new(options.queue_bytes.div_ceil(ROOM_UNIT).max(1)));
        let shared = Arc::new(Shared::open(dir, options, fatal)?);
        let (queue, requests) = mpsc::channel(QUEUE_LENGTH);
        let thread = WriterThread::start(Arc::clone(&shared), requests, probe)?;
        Ok(Self { shared, queue, room, thread: Arc::new(thread) })
    }

    /// The last log id that is on disk; it goes back when entries are truncated.
    ///
    /// The state machine, which makes durable what follows from an entry, waits until the entry is
    /// at or before this, or a lost tail of the log would leave the consequence without its cause.
    pub fn durable(&self) -> watch::Receiver<Option<LogId>> {
        self.shared.durable.subscribe()
    }

    /// The last entry, on disk or not; the purged one if there is none after it.
    pub fn end(&self) -> Option<LogId> {
        self.shared.tail.lock().last
    }

    /// The vote on disk. No later one has been told to anybody.
    pub fn vote(&self) -> Option<Vote> {
        self.shared.tail.lock().vote
    }

    /// The last entry that this node knows to be committed. After a start, the state may have applied more.
    pub fn committed(&self) -> Option<LogId> {
        self.shared.tail.lock().committed
    }

    /// The last entry that was purged, if any was.
    pub fn purged(&self) -> Option<LogId> {
        self.shared.tail.lock().purged
    }

    /// About how many bytes the entries after `index` take.
    pub fn bytes_after(&self, index: u64) -> u64 {
        self.shared.tail.lock().sizes.after(index)
    }

    /// The entry up to which the log may be purged so that about `keep` bytes stay of what
    /// it has up to `end`.
    pub fn cut_keeping(&self, end: u64, keep: u64) -> u64 {
        self.shared.tail.lock().sizes.cut(end, keep)
    }

    /// Lets the log, which has no entry yet, begin behind `end`. Durable when this returns.
    ///
    /// # Errors
    /// When it can't be written.
    pub async fn begin_behind(&self, end: LogId) -> Result<(), StorageError> {
        self.purge_lazily(end).await?;
        // There is nothing to remove, but this waits for the disk.
        self.truncate_durably(Some(end)).await
    }

    /// Takes note of `error`, which a read of the log's files has met, if it tells of damage.
    pub fn note_damage(&self, error: &StorageError) {
        self.shared.damage.note(error);
    }

    /// How damage of the log showed first since it was opened, if there is any.
    pub fn damage(&self) -> Option<StorageError> {
        self.shared.damage.first()
    }

    /// The figures of the store.
    pub fn metrics(&self) -> LogMetrics {
        self.shared.counters.read(self.queue.max_capacity() - self.queue.capacity())
    }

    /// Writes what waits, ends the writer thread and closes the database. Every
    /// later call on any handle or reader fails. Closing again does nothing.
    ///
    /// # Errors
    /// If the last writes fail, or an earlier one had.
    pub async fn close(&self) -> Result<(), StorageError> {
        self.shared.closed.store(true, Ordering::Release);
        // An error says that the writer has ended, or is about to.
        let _ = self.enqueue(|_| Ok(Op::Close)).await;
        self.thread.ended().await;
        self.shared.check_poison()
    }

    /// Puts an operation into the queue. `prepare` sees the end of the log and
    /// moves it; the next request sees it moved.
    async fn enqueue(
        &self,
        prepare: impl FnOnce(&mut Tail) -> Result<Op, StorageError>,
    ) -> Result<(), StorageError> {
        // The place first, so that nothing can come between changing the tail and
        // queueing the change: no wait, no cancellation, no other request.
        let place = self.queue.reserve().await.map_err(|_| closed())?;
        let mut tail = self.shared.tail.lock();
        let op = prepare(&mut tail)?;
        tail.seq += 1;
        place.send(Request { op, seq: tail.seq, last: tail.last, committed: tail.committed });
        self.shared.counters.set_cache_bytes(tail.cache.bytes());
        Ok(())
    }

    async fn append_entries(
        &self,
        entries: Vec<Entry>,
        flushed: IOFlushed<TypeConfig>,
    ) -> Result<(), StorageError> {
        self.shared.check()?;
        let bytes = entries.iter().map(entry_size).sum::<usize>();
        let units = bytes.min(self.shared.options.queue_bytes).div_ceil(ROOM_UNIT).max(1);
        let units = u32::try_from(units).unwrap_or(u32::MAX);
        let room = Arc::clone(&self.room).acquire_many_owned(units).await.map_err(|_| closed())?;
        // Copies share the proposals' bytes; made here, not under the lock.
        let cached = entries.iter().cloned().map(Cached::new).collect::<Vec<_>>();
        self.enqueue(move |tail| {
            tail.append(&entries, cached, bytes as u64)?;
            Ok(Op::Append { entries, flushed, room })
        })
        .await
    }

    async fn save_vote_durably(&self, vote: Vote) -> Result<(), StorageError> {
        self.shared.check()?;
        let (done, synced) = oneshot::channel();
        self.enqueue(move |_| Ok(Op::Vote { vote, done })).await?;
        synced.await.map_err(|_| closed())?
    }

    async fn truncate_durably(&self, last: Option<LogId>) -> Result<(), StorageError> {
        self.shared.check()?;
        let (done, synced) = oneshot::channel();
        let mut gone = None;
        self.enqueue(|tail| {
            let (range, cached) = tail.truncate(last)?;
            gone = Some(cached);
            Ok(Op::Truncate { range, done })
        })
        .await?;
        drop(gone);
        synced.await.map_err(|_| closed())?
    }

    async fn purge_lazily(&self, upto: LogId) -> Result<(), StorageError> {
        self.shared.check()?;
        let mut gone = None;
        self.enqueue(|tail| {
            let (upto, cached) = tail.purge(upto);
            gone = Some(cached);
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
        Ok(self.save_vote_durably(*vote).await?)
    }

    /// Remembers the log id; it is written with the next batch.
    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        self.shared.check()?;
        let mut tail = self.shared.tail.lock();
        tail.committed = tail.committed.max(committed);
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        self.shared.check()?;
        Ok(self.shared.tail.lock().committed)
    }

    /// Makes the entries readable and queues them.
    ///
    /// # Cancel safety
    /// If dropped before it is ready, nothing has happened and the callback is
    /// not called.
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

/// Reads the log while it is written; as many as there are replication streams.
#[derive(Clone)]
pub struct LogReader {
    shared: Arc<Shared>,
}

/// The half-open range that `range` means.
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

    /// Reads piece by piece, so that applying a long range takes no more memory
    /// than a short one. Fails if entries disappear before they were reached.
    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = Result<Entry, io::Error>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (start, end) = bounds(&range);
        stream::try_unfold((self.clone(), start), move |(mut reader, next)| async move {
            let entries = reader.limited_get_log_entries(next, end).await?;
            let (Some(first), Some(last)) = (entries.first(), entries.last()) else { return Ok(None) };
            // The log may begin after the range, but it may have no hole.
            if next != start && first.log_id.index() != next {
                let reason = format!("entry {next} was purged while the range was read");
                return Err(refused("reading the log", reason).into());
            }
            let next = last.log_id.index() + 1;
            Ok::<_, io::Error>(Some((stream::iter(entries.into_iter().map(Ok)), (reader, next))))
        })
        .try_flatten()
        .boxed()
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        self.shared.check()?;
        Ok(self.shared.tail.lock().vote)
    }
}

#[cfg(test)]
mod tests;
