//! Background reclamation of compacted history.
//!
//! A compaction only updates the store's head, after which reads of older revisions are rejected. A
//! background thread then deletes the data in small batches, so that reads and writes continue. It persists
//! no progress: the remaining work starts at the oldest change that is still stored.
//!
//! RocksDB frees the space in its own compactions, and prioritizes files that are mostly tombstones. That
//! requires the tombstones to be in a file, so they are flushed at the end. Otherwise the space would return
//! only after tens of megabytes of further writes, which a full disk cannot take. The space of large values
//! needs [defragmentation](crate::defragment) as well.
//!
//! Whole files are never dropped, although RocksDB supports it. That would bypass the order of batches, so a
//! crash that rolls back the compaction would leave a hole.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use kvorum_core::error::StorageError;
use kvorum_core::metrics::Counter;
use parking_lot::{Condvar, Mutex};

use crate::engine::{Batch, Db, Scan};
use crate::schema::{
    self, CHANGES, ChangeKind, HISTORY, RecordCodec as _, StoredChange, StoredValue, VALUES, corrupt_change,
    corrupt_record,
};
use crate::{Change, Record, history};

/// Number of changes scanned per batch. Apply waits behind each batch in RocksDB's write queue.
const CHANGES_PER_BATCH: usize = 100;
/// Size from which a batch ends early, because its keys are long.
const BATCH_BYTES: usize = 1 << 20;
/// Number of batches after which the changes themselves are deleted as one range. Each range tombstone slows
/// later scans a little.
const BATCHES_PER_RANGE: usize = 1_000;
/// A pause lasts this many times as long as the batch before it. RocksDB spends as much again on the tombstones.
const PAUSE_FACTOR: u32 = 4;
/// Maximum pause. A batch that would cause a longer one has mostly waited.
const MAX_PAUSE: Duration = Duration::from_millis(8);
/// A store without a change for this long has no writers to pause for.
const IDLE_TIME: Duration = Duration::from_millis(100);
/// Less garbage than this is not worth a flush. It is small in tests, so that their data can be.
pub(super) const MIN_GARBAGE_BYTES: u64 = if cfg!(test) { 16 << 10 } else { 1 << 20 };

/// Minimum interval between flushes. Without it, a client that compacts constantly would keep RocksDB
/// rewriting all files.
#[cfg(not(feature = "simulation"))]
const MIN_FLUSH_INTERVAL: Duration = Duration::from_secs(10);

/// A background task of the store in a simulation, which has no threads.
#[cfg(feature = "simulation")]
pub type Task = std::pin::Pin<Box<dyn Future<Output = ()> + Send>>;

/// Spawns a task on the current simulated node, so that the task ends when that node crashes.
#[cfg(feature = "simulation")]
pub static SPAWN: std::sync::OnceLock<fn(Task)> = std::sync::OnceLock::new();

/// Handle to the reclamation thread. Dropping it stops the thread, even in the middle of its work.
pub(super) struct Reclaimer {
    progress: Arc<Progress>,
    thread: Option<JoinHandle<()>>,
}

struct Progress {
    state: Mutex<State>,
    changed: Condvar,
    /// Whether anything was deleted since the last flush.
    has_removed: AtomicBool,
    /// Number of old versions and tombstones deleted.
    versions: Counter,
    /// Number of changes that clients have made.
    written: Counter,
    /// Size of the large values that were deleted or replaced, and that RocksDB may still take for live. Locked
    /// during those writes, so that a deleted value is never written again.
    obsolete_bytes: Mutex<u64>,
}

#[derive(Debug)]
struct State {
    /// Changes below this revision are to be deleted.
    target: i64,
    /// Changes below this revision have been deleted.
    done: i64,
    stopping: bool,
    failed: Option<StorageError>,
}

impl Reclaimer {
    /// Starts the thread, which first finishes any interrupted reclamation up to `compacted`.
    pub(super) fn start(db: Arc<Db>, compacted: i64, obsolete_bytes: u64) -> Result<Self, StorageError> {
        let state = State { target: compacted, done: 0, stopping: false, failed: None };
        let progress = Arc::new(Progress {
            state: Mutex::new(state),
            changed: Condvar::new(),
            has_removed: AtomicBool::new(false),
            versions: Counter::default(),
            written: Counter::default(),
            obsolete_bytes: Mutex::new(obsolete_bytes),
        });

        #[cfg(not(feature = "simulation"))]
        let thread = {
            let worker = Arc::clone(&progress);
            let thread = std::thread::Builder::new()
                .name("kvorum-reclaim".to_owned())
                .spawn(move || worker.run(&db))
                .map_err(|error| StorageError::file("starting the thread", "kvorum-reclaim", &error))?;
            Some(thread)
        };
        #[cfg(feature = "simulation")]
        let thread = {
            progress.start(Arc::downgrade(&db));
            None
        };
        Ok(Self { progress, thread })
    }

    /// Requests reclamation of the history below `compacted`.
    pub(super) fn request(&self, compacted: i64) {
        let mut state = self.progress.state.lock();
        if state.target < compacted {
            state.target = compacted;
            self.progress.changed.notify_all();
        }
    }

    /// Counts a new change, with which reclamation must keep up.
    pub(super) fn record_change(&self) {
        self.progress.written.increment();
    }

    /// Returns the number of old versions and tombstones deleted.
    pub(super) fn versions(&self) -> u64 {
        self.progress.versions.get()
    }

    /// Returns the revision below which the history has been reclaimed.
    pub(super) fn done(&self) -> i64 {
        self.progress.state.lock().done
    }

    /// Returns the size of the deleted and replaced values that have not been [settled](Self::settle).
    pub(super) fn obsolete_bytes(&self) -> u64 {
        *self.progress.obsolete_bytes.lock()
    }

    /// Records that RocksDB has dropped `bytes` of the obsolete values.
    pub(super) fn settle(&self, bytes: u64) {
        let mut obsolete_bytes = self.progress.obsolete_bytes.lock();
        *obsolete_bytes = obsolete_bytes.saturating_sub(bytes);
    }

    /// Runs `write` while no value is deleted. It returns the size of the values that it has replaced.
    pub(super) fn replace_values(
        &self,
        write: impl FnOnce() -> Result<u64, StorageError>,
    ) -> Result<(), StorageError> {
        self.progress.replace_values(write)
    }

    /// Waits until the history below `compacted` is reclaimed. Returns `false` if `until` passes first.
    pub(super) fn wait(&self, compacted: i64, until: Instant) -> Result<bool, StorageError> {
        let mut state = self.progress.state.lock();
        loop {
            if let Some(error) = &state.failed {
                return Err(error.clone());
            }
            if state.done >= compacted {
                return Ok(true);
            }
            if self.progress.changed.wait_until(&mut state, until).timed_out() {
                return Ok(false);
            }
        }
    }
}

impl Drop for Reclaimer {
    fn drop(&mut self) {
        self.progress.state.lock().stopping = true;
        self.progress.changed.notify_all();
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!(code = "task_panicked", "compaction thread panicked");
        }
    }
}

impl Progress {
    #[cfg(not(feature = "simulation"))]
    fn run(&self, db: &Db) {
        let mut flush_at = Instant::now();
        loop {
            let target = {
                // Wait until there are revisions to reclaim, or the flush of earlier deletions is due.
                let mut state = self.state.lock();
                while state.done >= state.target && !state.stopping {
                    if !self.has_removed.load(Ordering::Relaxed) {
                        self.changed.wait(&mut state);
                    } else if self.changed.wait_until(&mut state, flush_at).timed_out() {
                        break;
                    }
                }
                if state.stopping {
                    return;
                }
                (state.done < state.target).then_some(state.target)
            };

            if let Some(target) = target {
                if !self.run_once(db, target) {
                    return;
                }
            } else {
                // Nothing is left to reclaim. RocksDB can compact the tombstones only once they are flushed.
                self.has_removed.store(false, Ordering::Relaxed);
                if let Err(error) = db.flush() {
                    tracing::error!(
                        code = "compaction_failed",
                        %error,
                        "failed to flush after reclaiming compacted revisions"
                    );
                    return;
                }
                flush_at = Instant::now() + MIN_FLUSH_INTERVAL;
            }
        }
    }

    /// Runs reclamation as a polling task, because the simulation has no threads.
    #[cfg(feature = "simulation")]
    fn start(self: &Arc<Self>, db: std::sync::Weak<Db>) {
        const POLL_INTERVAL: Duration = Duration::from_millis(200);
        let this = Arc::clone(self);
        let spawn = SPAWN.get().expect("the simulation sets `SPAWN` before it opens a store");
        spawn(Box::pin(async move {
            loop {
                tokio::time::sleep(POLL_INTERVAL).await;
                let (target, is_idle) = {
                    let state = this.state.lock();
                    if state.stopping {
                        return;
                    }
                    (state.target, state.done >= state.target)
                };
                let Some(db) = db.upgrade() else { return };
                if !is_idle && !this.run_once(&db, target) {
                    return;
                }
            }
        }));
    }

    /// Reclaims the history below `target`. Returns whether the thread should keep running.
    fn run_once(&self, db: &Db, target: i64) -> bool {
        let result = self.reclaim(db, target);
        let mut state = self.state.lock();
        match result {
            Ok(true) => state.done = target,
            Ok(false) => return false,
            Err(error) => {
                // The store is still correct, only larger. If a write failed, the next apply fails with
                // `Poisoned`.
                tracing::error!(
                    code = "compaction_failed",
                    %error,
                    "failed to reclaim compacted revisions; will retry at the next start"
                );
                state.failed = Some(error);
            }
        }
        self.changed.notify_all();
        state.failed.is_none()
    }

    fn replace_values(&self, write: impl FnOnce() -> Result<u64, StorageError>) -> Result<(), StorageError> {
        let mut obsolete_bytes = self.obsolete_bytes.lock();
        *obsolete_bytes += write()?;
        Ok(())
    }

    fn is_stopping(&self) -> bool {
        self.state.lock().stopping
    }

    /// Deletes the changes below `compacted`, with their history entries and large values. Returns `false` if
    /// it was stopped early.
    fn reclaim(&self, db: &Db, compacted: i64) -> Result<bool, StorageError> {
        let previously_done = self.state.lock().done;
        let written_at_start = self.written.get();
        let mut pacer = Pacer::default();
        let mut batches = 0;
        // The key of the next change to scan.
        let mut position = Vec::new();
        while !self.is_stopping() {
            let started = Instant::now();
            let garbage = self.collect_garbage(db, &mut position, compacted, previously_done)?;
            if !garbage.deletions.is_empty() {
                self.replace_values(|| db.write(garbage.deletions).map(|()| garbage.value_bytes))?;
                self.has_removed.store(true, Ordering::Relaxed);
            }
            batches += 1;

            // A change is deleted after what it refers to, so that a restart finds whatever is left. Those of the
            // compacted revision stay, for watches that start there.
            if garbage.is_last || batches % BATCHES_PER_RANGE == 0 {
                let first_retained = schema::change_key(compacted, 0);
                remove_changes(db, position.as_slice().min(first_retained.as_slice()))?;
            }
            if garbage.is_last {
                return Ok(true);
            }

            if !cfg!(feature = "simulation") {
                let written = self.written.get() - written_at_start;
                std::thread::sleep(pacer.pause(garbage.changes, written, started, Instant::now()));
            }
        }
        Ok(false)
    }

    /// Scans one batch of changes from `position` on, and advances it past them.
    fn collect_garbage(
        &self,
        db: &Db,
        position: &mut Vec<u8>,
        compacted: i64,
        previously_done: i64,
    ) -> Result<Garbage, StorageError> {
        // Include the compacted revision: the records that it replaced served only earlier reads.
        let end = schema::change_key(compacted.saturating_add(1), 0);
        let scan = Scan {
            start: Some(position.clone()),
            end: Some(end.to_vec()),
            bypass_cache: true,
            max_skipped: None,
        };
        let mut cursor = db.cursor(db.family(CHANGES), scan);
        cursor.first()?;

        let history = db.family(HISTORY);
        let values = db.family(VALUES);
        let mut garbage = Garbage { deletions: Batch::new(), value_bytes: 0, changes: 0, is_last: false };
        let mut history_key = Vec::new();
        while let Some((change_key, encoded)) = cursor.entry()
            && !garbage.is_full()
        {
            let stored = StoredChange::decode(encoded).map_err(corrupt_change)?;
            let Change { main, sub, kind, key, .. } =
                Change::from_stored(change_key, &stored).map_err(corrupt_change)?;
            // The creation of a key has replaced nothing, and is not indexed.
            if let Some(replaced) = stored.replaced {
                // The changes at the previous compaction's revision are still stored, and were already counted.
                if main > previously_done {
                    self.versions.add(1 + usize::from(kind == ChangeKind::Delete));
                }
                let (record, value) = Record::decode(replaced).map_err(corrupt_record)?;
                if let StoredValue::Separate(length) = value {
                    garbage.value_bytes += length as u64;
                    garbage.deletions.delete(values, &schema::value_key(record.mod_revision, &key));
                }
                if history::is_indexed(kind, sub, &record) {
                    history_key.clear();
                    schema::history_key(&mut history_key, &key, main);
                    garbage.deletions.delete(history, &history_key);
                }
            }
            garbage.changes += 1;

            // The smallest key after this one.
            change_key.clone_into(position);
            position.push(0);
            cursor.step()?;
        }
        garbage.is_last = cursor.entry().is_none();
        Ok(garbage)
    }
}

/// What one batch of compacted changes refers to.
struct Garbage {
    /// Deletes their history entries and large values.
    deletions: Batch,
    /// Size of those values.
    value_bytes: u64,
    /// Number of changes that were scanned.
    changes: usize,
    /// Whether no compacted change follows.
    is_last: bool,
}

impl Garbage {
    fn is_full(&self) -> bool {
        self.changes >= CHANGES_PER_BATCH || self.deletions.size_in_bytes() >= BATCH_BYTES
    }
}

/// Leaves time to writers during one reclamation, as long as it stays twice as fast as they are.
#[derive(Default)]
struct Pacer {
    reclaimed: u64,
    written: u64,
    last_written_at: Option<Instant>,
}

impl Pacer {
    /// Returns the pause after a batch of `changes`. Clients have made `written` changes since the first batch.
    fn pause(&mut self, changes: usize, written: u64, started: Instant, now: Instant) -> Duration {
        self.reclaimed += changes as u64;
        if std::mem::replace(&mut self.written, written) < written {
            self.last_written_at = Some(now);
        }
        let has_writers = self.last_written_at.is_some_and(|at| now - at < IDLE_TIME);
        if has_writers && self.reclaimed > 2 * written {
            MAX_PAUSE.min((now - started) * PAUSE_FACTOR)
        } else {
            Duration::ZERO
        }
    }
}

/// Deletes the changes before `end`.
fn remove_changes(db: &Db, end: &[u8]) -> Result<(), StorageError> {
    let changes = db.family(CHANGES);
    let mut cursor = db.cursor(changes, Scan { end: Some(end.to_vec()), ..Scan::default() });
    cursor.first()?;
    let Some(start) = cursor.key().map(<[u8]>::to_vec) else { return Ok(()) };
    drop(cursor);
    let mut batch = Batch::new();
    batch.delete_range(changes, &start, end);
    // Use a range tombstone instead of dropping files, which would bypass the order of batches (see the
    // module comment).
    db.write(batch)
}

/// Returns the obsolete bytes with which a store is opened. Their real number is lost, so this is just enough for a
/// routine defragmentation to look for them.
pub(super) fn initial_obsolete_bytes(db: &Db) -> Result<u64, StorageError> {
    let has_tombstones = db.sst_files(VALUES)?.iter().any(|file| file.tombstones > 0);
    Ok(if has_tombstones { 2 * db.sst_bytes(db.family(VALUES)) + MIN_GARBAGE_BYTES } else { 0 })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reclamation_pauses_only_for_writers_that_it_outruns() {
        let (mut pacer, mut now) = (Pacer::default(), Instant::now());
        for (case, batch_ms, written, pause_ms) in [
            ("no writers", 1, 0, 0),
            ("a write", 1, 1, 4),
            ("between writes", 1, 1, 4),
            ("a stall", 5_000, 2, 8),
            ("saturated", 1, 299, 0),
            ("ahead again", 1, 299, 4),
            ("idle again", 100, 299, 0),
        ] {
            let started = now;
            now += Duration::from_millis(batch_ms);
            assert_eq!(pacer.pause(100, written, started, now).as_millis(), pause_ms, "{case}");
        }
    }
}
