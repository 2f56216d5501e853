//! The Raft log's writer thread.
//!
//! It performs group commit: it drains the queue, writes one batch with one fsync, and then notifies the
//! waiters in queue order. The first failure is final. Nothing is retried, because the state on disk is
//! unknown after a failed fsync. All pending and future requests fail.

use std::mem;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

use kvorum_core::error::StorageError;
use kvorum_core::mutants::Mutant;
use openraft::storage::IOFlushed;
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot, watch};

use super::Shared;
use super::codec::{Entry, LogId, Vote, entry_size};
use super::db::{LogBatch, LogDb};
use crate::TypeConfig;
use crate::store::slow_warning::SlowWarning;

/// Size of entries at which a batch accepts no more requests.
const MAX_BATCH_BYTES: usize = 16 * 1024 * 1024;

/// An fsync slower than this delays all writes, and is logged.
const SLOW_SYNC: Duration = Duration::from_millis(100);

pub(in crate::store) type Done = oneshot::Sender<Result<(), StorageError>>;

/// A write operation.
pub(in crate::store) enum Op {
    /// Appends entries.
    Append {
        entries: Vec<Entry>,
        flushed: IOFlushed<TypeConfig>,
        /// The entries' share of the queue budget, released once they are written.
        permit: OwnedSemaphorePermit,
    },
    /// Replaces the vote.
    Vote { vote: Vote, done: Done },
    /// Removes the entries of `range`, which may be empty.
    Truncate { range: Range<u64>, done: Done },
    /// Marks the entries up to `upto` as purged. If that is past the end, only the purged log id remains.
    Purge { upto: LogId },
    /// Writes only the committed log id, which every request carries.
    #[cfg_attr(feature = "simulation", expect(dead_code, reason = "the simulation records no idle commit"))]
    Commit,
    /// Writes the remaining requests, closes the database and stops the thread.
    Close,
}

/// An operation with its sequence number.
pub(in crate::store) struct Request {
    pub(in crate::store) op: Op,
    pub(in crate::store) seq: u64,
    /// The last log id after this operation.
    pub(in crate::store) last: Option<LogId>,
    /// The committed log id at the time of the request.
    pub(in crate::store) committed: Option<LogId>,
}

/// Test hooks around the writer's disk I/O, used to delay it, inject failures or inspect the disk. A no-op in
/// production.
pub(in crate::store) trait Probe: Send + 'static {
    /// Called before a batch is written.
    fn before_write(&mut self) -> Result<(), StorageError> {
        Ok(())
    }

    /// Called after a batch is fsynced, before any waiter is notified.
    fn after_sync(&mut self) -> Result<(), StorageError> {
        Ok(())
    }
}

/// The no-op probe used in production.
pub(in crate::store) struct NoProbe;

impl Probe for NoProbe {}

/// Handle of the writer thread, which is joined on drop. First drop the queue's last sender, or send a close
/// request.
pub(in crate::store) struct WriterThread {
    handle: Option<thread::JoinHandle<()>>,
    /// Closes when the thread exits.
    exited: watch::Receiver<()>,
}

impl WriterThread {
    pub(in crate::store) fn start<P: Probe>(
        shared: Arc<Shared>,
        queue: mpsc::Receiver<Request>,
        probe: P,
    ) -> Result<Self, StorageError> {
        let (running, exited) = watch::channel(());
        // Create it outside the thread, which may only start after the first requests.
        let writer = Writer::new(Arc::clone(&shared), probe);
        let guard = PanicIsFatal(shared);

        #[cfg(not(feature = "simulation"))]
        let handle = thread::Builder::new()
            .name("kvorum-log".to_owned())
            .spawn(move || {
                writer.run(queue);
                drop(guard);
                drop(running);
            })
            .map(Some)
            .map_err(|error| StorageError::file("starting the thread", "kvorum-log", &error))?;
        #[cfg(feature = "simulation")]
        let handle = {
            crate::tasks::spawn(async move {
                writer.run(queue).await;
                drop(guard);
                drop(running);
            });
            None
        };

        Ok(Self { handle, exited })
    }

    /// Waits until the thread has exited.
    pub(in crate::store) async fn exited(&self) {
        let mut exited = self.exited.clone();
        while exited.changed().await.is_ok() {}
    }
}

impl Drop for WriterThread {
    fn drop(&mut self) {
        if let Some(handle) = self.handle.take()
            && handle.thread().id() != thread::current().id()
        {
            // A panic has already been reported.
            let _ = handle.join();
        }
    }
}

/// Treats a writer panic as fatal, since waiters would otherwise hang forever.
struct PanicIsFatal(Arc<Shared>);

impl Drop for PanicIsFatal {
    fn drop(&mut self) {
        if thread::panicking() {
            let reason = "the log writer thread panicked".to_owned();
            let error = StorageError::Database { action: "writing the log", reason };
            self.0.poison(&error);
            (self.0.fatal)(&error);
        }
    }
}

/// A caller to notify when a batch is written.
enum Waiter {
    Flushed(IOFlushed<TypeConfig>, OwnedSemaphorePermit),
    Done(Done),
}

impl Waiter {
    fn notify(self, result: Result<(), StorageError>) {
        match self {
            Self::Flushed(flushed, permit) => {
                drop(permit);
                flushed.io_completed(result.map_err(Into::into));
            }
            // The caller may have dropped the receiver.
            Self::Done(done) => drop(done.send(result)),
        }
    }
}

/// A batch's effects and waiters.
#[derive(Default)]
struct BatchEffects {
    waiters: Vec<Waiter>,
    vote: Option<Vote>,
    purged: Option<LogId>,
    committed: Option<LogId>,
    entries: u64,
    bytes: usize,
}

/// A batch that is ready to be written.
struct Prepared {
    batch: LogBatch,
    effects: BatchEffects,
    /// The last request's sequence number, and the last log id after it.
    end: Option<(u64, Option<LogId>)>,
    /// Whether all requests were added to the batch.
    filled: Result<(), StorageError>,
}

struct Writer<P> {
    shared: Arc<Shared>,
    probe: P,
    /// The committed log id that was last written.
    committed: Option<LogId>,
    /// The purged log id that was last written.
    purged: Option<LogId>,
    slow: SlowWarning,
}

impl<P: Probe> Writer<P> {
    fn new(shared: Arc<Shared>, probe: P) -> Self {
        let (committed, purged) = {
            let tail = shared.tail.lock();
            (tail.committed, tail.purged)
        };
        Self { shared, probe, committed, purged, slow: SlowWarning::above(SLOW_SYNC) }
    }

    #[cfg(not(feature = "simulation"))]
    fn run(mut self, mut queue: mpsc::Receiver<Request>) {
        let mut closing = false;
        while let Some(first) = queue.blocking_recv() {
            let requests = Self::take(first, &mut queue, &mut closing);
            let prepared = self.prepare(requests);
            self.write(prepared);
        }
        self.finish();
        if closing {
            self.shared.drop_db();
        }
    }

    /// Runs the writer as a simulation task. The simulated fsync takes time, and a batch in flight may or may
    /// not survive a crash.
    #[cfg(feature = "simulation")]
    async fn run(mut self, mut queue: mpsc::Receiver<Request>) {
        let mut closing = false;
        while let Some(first) = queue.recv().await {
            let requests = Self::take(first, &mut queue, &mut closing);
            let prepared = self.prepare(requests);
            if !prepared.batch.is_empty() && self.shared.check_poison().is_ok() {
                let in_flight = prepared.batch.clone();
                let written = self.shared.with_db(|db| db.write_in_flight(in_flight));
                drop(written);
                let took = crate::simulation::world().sync_time(crate::simulation::current_node());
                tokio::time::sleep(took).await;
            }
            self.write(prepared);
        }
        self.finish();
        if closing {
            self.shared.drop_db();
        }
    }

    /// Dequeues as many requests as fit in one batch.
    fn take(first: Request, queue: &mut mpsc::Receiver<Request>, closing: &mut bool) -> Vec<Request> {
        let mut bytes = first.op.bytes();
        let mut requests = vec![first];
        while bytes < MAX_BATCH_BYTES {
            let Ok(next) = queue.try_recv() else { break };
            bytes += next.op.bytes();
            requests.push(next);
        }

        if requests.iter().any(|request| matches!(request.op, Op::Close)) {
            // Requests that are already queued are still written.
            queue.close();
            *closing = true;
        }
        requests
    }

    /// Writes the committed log id at shutdown, when no further batch will carry it.
    fn finish(&mut self) {
        let (last, committed) = {
            let tail = self.shared.tail.lock();
            (tail.last, tail.committed)
        };

        let mut effects = BatchEffects::default();
        let shared = Arc::clone(&self.shared);
        let result = shared.with_db(|db| {
            let mut batch = LogBatch::default();
            self.add_committed(db, &mut batch, &mut effects, last, committed);
            self.commit(db, batch, &effects)?;
            db.sync_watermark()
        });
        self.complete(result, effects, None);
    }

    /// Encodes `requests` into one batch, without writing it.
    fn prepare(&self, requests: Vec<Request>) -> Prepared {
        *self.shared.counters.sync_started.lock() = Some(Instant::now());
        debug_assert!(
            requests.is_sorted_by(|one, next| one.seq + 1 == next.seq),
            "the disk receives the requests in the order of the tail"
        );

        // The last request describes the log as it will be after the whole batch.
        let end = requests.last().map(|request| (request.seq, request.last));
        let committed = requests.last().and_then(|request| request.committed);

        let mut effects = BatchEffects::default();
        let mut batch = LogBatch::with_capacity(requests.iter().map(|request| request.op.bytes()).sum());
        let filled = self.shared.with_db(|db| {
            for request in requests {
                Self::add(db, &mut batch, &mut effects, request.op);
            }
            self.add_committed(db, &mut batch, &mut effects, end.and_then(|(_, last)| last), committed);
            Ok(())
        });
        Prepared { batch, effects, end, filled }
    }

    /// Writes and fsyncs a batch, and then notifies its waiters.
    fn write(&mut self, prepared: Prepared) {
        let Prepared { batch, effects, end, filled } = prepared;
        let shared = Arc::clone(&self.shared);
        let result = filled.and_then(|()| shared.with_db(|db| self.commit(db, batch, &effects)));
        self.record_latency(&effects);
        self.complete(result, effects, end);
    }

    /// Records that no batch is waiting for the disk any more, and how long this one took if it had entries.
    fn record_latency(&self, effects: &BatchEffects) {
        let counters = &self.shared.counters;
        let started = counters.sync_started.lock().take();
        if let Some(started) = started
            && effects.entries > 0
        {
            *counters.last_sync.lock() = started.elapsed();
        }
    }

    /// Adds `op` to `batch`, and its waiter, if any, to `effects`.
    fn add(db: &LogDb, batch: &mut LogBatch, effects: &mut BatchEffects, op: Op) {
        match op {
            Op::Append { entries, flushed, permit } => {
                for entry in &entries {
                    effects.bytes += batch.append(db, entry);
                }
                effects.entries += entries.len() as u64;
                effects.waiters.push(Waiter::Flushed(flushed, permit));
            }
            Op::Vote { vote, done } => {
                if !Mutant::ForgetVote.is_active() {
                    batch.vote(db, &vote);
                }
                effects.vote = Some(vote);
                effects.waiters.push(Waiter::Done(done));
            }
            Op::Truncate { range, done } => {
                batch.truncate(db, range);
                effects.waiters.push(Waiter::Done(done));
            }
            Op::Purge { upto } => {
                batch.purged(db, &upto);
                effects.purged = Some(upto);
            }
            Op::Commit | Op::Close => {}
        }
    }

    /// Adds the committed log id to a batch after which the log ends at `last`. It is never written before
    /// the entry that it refers to.
    fn add_committed(
        &self,
        db: &LogDb,
        batch: &mut LogBatch,
        effects: &mut BatchEffects,
        last: Option<LogId>,
        committed: Option<LogId>,
    ) {
        if let Some(id) = committed
            && committed > self.committed
            && last.is_some_and(|last| id.index() <= last.index())
        {
            batch.committed(db, &id);
            effects.committed = committed;
        }
    }

    /// Makes `batch` durable with one write and one fsync.
    fn commit(&mut self, db: &LogDb, batch: LogBatch, effects: &BatchEffects) -> Result<(), StorageError> {
        self.shared.check_poison()?;
        if batch.is_empty() {
            return Ok(());
        }

        self.probe.before_write()?;
        let started = Instant::now();
        debug_assert!(
            effects.purged.is_none() || effects.purged >= self.purged,
            "the purged prefix only grows"
        );
        // Fsync even a batch without waiters, such as a lone purge: WAL verification depends on it.
        db.write(batch)?;
        let took = started.elapsed();
        self.probe.after_sync()?;

        self.shared.counters.record_batch(effects.entries, effects.bytes as u64, took);
        self.warn_if_slow(took, effects);
        self.record_written_ids(effects);
        Ok(())
    }

    fn warn_if_slow(&mut self, took: Duration, effects: &BatchEffects) {
        let Some(slow) = self.slow.record(took, Instant::now()) else { return };
        tracing::warn!(
            code = "slow_fsync",
            ?took,
            entries = effects.entries,
            bytes = effects.bytes,
            count = slow.count,
            longest = ?slow.longest,
            "slow Raft log fsync; all writes are delayed"
        );
    }

    /// Records the committed and purged log ids that are now durable. The purged files may then be deleted.
    fn record_written_ids(&mut self, effects: &BatchEffects) {
        self.committed = self.committed.max(effects.committed);
        self.purged = effects.purged.or(self.purged);
        self.shared.durably_purged.store(self.purged.map_or(0, |id| id.index()), Ordering::Release);
    }

    /// Passes the `result` of a batch to its waiters, in queue order.
    fn complete(
        &mut self,
        result: Result<(), StorageError>,
        effects: BatchEffects,
        end: Option<(u64, Option<LogId>)>,
    ) {
        match result {
            Ok(()) => self.acknowledge(effects, end),
            Err(error) => self.fail(effects, &error),
        }
    }

    fn acknowledge(&self, effects: BatchEffects, end: Option<(u64, Option<LogId>)>) {
        // Update before notifying: a caller whose write is acknowledged must see it in the store's state.
        if let Some((seq, last)) = end {
            self.shared.written(seq, effects.vote);
            self.shared.timeline.durable.record(last.map_or(0, |last| last.index), Instant::now());
            self.shared.durable.send_if_modified(|durable| mem::replace(durable, last) != last);
        }

        for waiter in effects.waiters {
            waiter.notify(Ok(()));
        }
    }

    /// Fails the batch's requests and all later ones. The first failure also calls the fatal hook.
    fn fail(&self, effects: BatchEffects, error: &StorageError) {
        let is_first = self.shared.poison(error);
        for waiter in effects.waiters {
            waiter.notify(Err(error.clone()));
        }
        if is_first {
            (self.shared.fatal)(error);
        }
    }
}

impl Op {
    fn bytes(&self) -> usize {
        match self {
            Self::Append { entries, .. } => entries.iter().map(entry_size).sum(),
            Self::Vote { .. } | Self::Truncate { .. } | Self::Purge { .. } | Self::Commit | Self::Close => 0,
        }
    }
}
