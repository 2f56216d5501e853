//! The state machine's snapshots: building, retention, and installation from a peer.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use kvorum_core::error::StorageError;
use kvorum_core::mutants::Mutant;
use openraft::RaftSnapshotBuilder;
use openraft::alias::SnapshotOf;
use parking_lot::Mutex;

use super::{Shared, StateMachineStore};
use crate::store::applied_state::Applied;
use crate::store::auth_tokens::Now;
use crate::store::partial_snapshot::PartialSnapshot;
use crate::store::snapshot::{self, SnapshotDir, StateCopy};
use crate::store::{apply, generation};
use crate::tasks;
use crate::{LogId, SnapshotMeta, TypeConfig};

/// Initial and maximum backoff after a failed snapshot build.
const BUILD_BACKOFF: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));

/// A node's snapshots: their directory, the current one, and the flags for the next build.
#[derive(Debug)]
pub struct Snapshots {
    pub(super) dir: PathBuf,
    current: Mutex<Option<(SnapshotMeta, SnapshotDir)>>,
    partial: Arc<PartialSnapshot>,
    /// Serializes snapshot builds.
    building: Mutex<()>,
    /// Makes snapshot names unique within this process, and distinct from the one found at startup, since
    /// process ids repeat.
    sequence: AtomicU64,
    /// Whether to build the next snapshot even while the current one is being sent.
    is_overdue: AtomicBool,
    /// Whether to build it even if the current one is up to date.
    is_stale: AtomicBool,
    /// Whether a snapshot from a peer has been rejected for lack of space.
    needs_space: AtomicBool,
    /// The applied index at the last such rejection, and the free bytes that the snapshot needed.
    unfit: Mutex<Option<(u64, u64)>>,
}

impl Snapshots {
    /// Finds the newest snapshot in `dir`, and removes the other snapshots.
    pub(super) fn recover(dir: PathBuf) -> Result<Self, StorageError> {
        let current = snapshot::recover(&dir)?;
        let last = current.as_ref().and_then(|(_, dir)| dir.id().rsplit_once('-')?.1.parse::<u64>().ok());
        let sequence = AtomicU64::new(last.map_or(0, |last| last + 1));
        let current = Mutex::new(current);
        let building = Mutex::new(());
        let partial = Arc::new(PartialSnapshot::open(&dir));
        Ok(Self {
            dir,
            current,
            partial,
            building,
            sequence,
            is_overdue: false.into(),
            is_stale: false.into(),
            needs_space: false.into(),
            unfit: Mutex::default(),
        })
    }

    /// Returns the current snapshot, which counts as being sent while the result is held.
    pub(super) fn newest(&self) -> Option<(SnapshotMeta, SnapshotDir)> {
        self.current.lock().clone()
    }

    /// Returns the last log id in the current snapshot.
    pub(super) fn last_log_id(&self) -> Option<LogId> {
        self.current.lock().as_ref().and_then(|(meta, _)| meta.last_log_id)
    }

    /// Returns the last index in the current snapshot, or zero if there is none.
    pub fn index(&self) -> u64 {
        self.last_log_id().map_or(0, |log_id| log_id.index)
    }

    /// Returns whether the current snapshot is being sent.
    pub fn is_sending(&self) -> bool {
        self.current.lock().as_ref().is_some_and(|(_, current)| current.is_in_use())
    }

    /// Returns the disk space that only the current snapshot holds, because the state has deleted those
    /// files. Blocks on the file system.
    pub fn stale_bytes(&self) -> u64 {
        self.newest().map_or(0, |(_, current)| current.stale_bytes())
    }

    /// Sets whether the next snapshot is built even while the current one is being sent (`is_overdue`), and
    /// even if nothing has been applied since (`is_stale`).
    pub fn request(&self, is_overdue: bool, is_stale: bool) {
        self.is_overdue.store(is_overdue, Ordering::Relaxed);
        self.is_stale.store(is_stale, Ordering::Relaxed);
    }

    /// Asks for the log to be purged as on a full disk, because a snapshot from a peer needs `bytes` of free space. This
    /// node has `applied` that index.
    pub fn request_space(&self, applied: u64, bytes: u64) {
        *self.unfit.lock() = Some((applied, bytes));
        self.needs_space.store(true, Ordering::Relaxed);
    }

    /// Returns the free bytes that the last snapshot from a peer needed, if it did not fit, and this node has `applied`
    /// nothing since.
    pub fn unfit_bytes(&self, applied: u64) -> Option<u64> {
        self.unfit.lock().filter(|(rejected_at, _)| *rejected_at == applied).map(|(_, bytes)| bytes)
    }

    /// Forgets that a snapshot did not fit, because another transfer begins.
    pub fn clear_unfit(&self) {
        *self.unfit.lock() = None;
    }

    /// Returns and clears the request for space.
    pub fn take_space_request(&self) -> bool {
        self.needs_space.swap(false, Ordering::Relaxed)
    }

    /// Returns and clears the overdue flag.
    pub(super) fn take_overdue(&self) -> bool {
        self.is_overdue.swap(false, Ordering::Relaxed)
    }

    /// Returns the current snapshot's metadata and name.
    pub fn current(&self) -> Option<(SnapshotMeta, String)> {
        self.current.lock().as_ref().map(|(meta, dir)| (meta.clone(), dir.id()))
    }

    /// Returns the snapshot directory, which also receives incoming snapshots.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the files that are kept of an interrupted transfer to this node.
    pub fn partial(&self) -> Arc<PartialSnapshot> {
        Arc::clone(&self.partial)
    }

    /// Returns a snapshot name that is unique within this process.
    pub fn next_name(&self) -> String {
        let sequence = self.sequence.fetch_add(1, Ordering::Relaxed);
        format!("{}-{sequence}", std::process::id())
    }

    /// Returns whether the state can be rebuilt from a log purged up to `purged`, starting from the current
    /// snapshot or from nothing. Reads the whole snapshot.
    pub fn can_rebuild_from(&self, purged: Option<LogId>) -> bool {
        let Some(purged) = purged else { return true };
        let current = self.newest();
        let reaches =
            current.filter(|(meta, _)| meta.last_log_id.is_some_and(|last| last.index >= purged.index));
        reaches.is_some_and(|(_, snapshot)| snapshot.read_all().is_ok())
    }

    /// Makes a snapshot current, unless a newer one from a peer was installed meanwhile. Retires the older of
    /// the two.
    fn publish(&self, meta: SnapshotMeta, dir: SnapshotDir) -> (SnapshotMeta, SnapshotDir) {
        let mut current = self.current.lock();
        if let Some((newer_meta, newer_dir)) = current.as_ref()
            && newer_meta.last_log_id > meta.last_log_id
        {
            dir.retire();
            return (newer_meta.clone(), newer_dir.clone());
        }
        let superseded = current.replace((meta.clone(), dir.clone()));
        // Raft's thread takes this lock, and must not wait while the old files are deleted.
        drop(current);
        if let Some((_, superseded)) = superseded
            && superseded.path() != dir.path()
        {
            superseded.retire();
        }
        (meta, dir)
    }
}

impl StateMachineStore {
    /// Takes a checkpoint of the current state for a backup, without involving Raft. Blocks on disk I/O.
    ///
    /// # Errors
    /// [`StorageError`] if the checkpoint fails. Nothing is left behind.
    pub fn copy(&self) -> Result<StateCopy, StorageError> {
        let Shared { state, snapshots, corruption, .. } = &*self.shared;
        let generation = state.generation.load_full();
        let files = snapshot::copy(generation.mvcc(), &snapshots.dir, &snapshots.next_name())?;
        Ok(StateCopy { files, state: state.dir_of(&generation), corruption: corruption.clone() })
    }

    /// Returns an empty placeholder, because Raft requires a snapshot once the log has been purged. It is
    /// never sent.
    pub(super) fn placeholder_snapshot(&self) -> Result<(SnapshotMeta, SnapshotDir), StorageError> {
        let meta = self.shared.progress.applied.lock().clone().into_meta();
        Ok((meta, SnapshotDir::incoming(self.snapshots().dir(), &self.snapshots().next_name())?))
    }

    /// Builds a snapshot, unless the current one already covers everything applied.
    fn build(&self) -> Result<(SnapshotMeta, SnapshotDir), StorageError> {
        let Shared { state, snapshots, counters, .. } = &*self.shared;
        let _one_at_a_time = snapshots.building.lock();
        if self.is_degraded() {
            return self.placeholder_snapshot();
        }
        let applied = self.applied_log_id();
        let is_stale = snapshots.is_stale.swap(false, Ordering::Relaxed);
        if let Some((meta, dir)) = snapshots.current.lock().as_ref()
            && meta.last_log_id == applied
            && !is_stale
        {
            return Ok((meta.clone(), dir.clone()));
        }
        let generation = state.generation.load_full();
        let (meta, dir) = snapshot::build(generation.mvcc(), &snapshots.dir, &snapshots.next_name())?;
        counters.snapshots_built.fetch_add(1, Ordering::Relaxed);
        Ok(snapshots.publish(meta, dir))
    }

    /// Replaces the state with the snapshot `received`. A failure before `CURRENT` is switched leaves the old
    /// state intact, and no leftovers.
    pub(super) fn install(&self, meta: &SnapshotMeta, received: &SnapshotDir) -> Result<(), StorageError> {
        let Shared { state, snapshots, progress, leases, auth_store, recent, counters, .. } = &*self.shared;

        // Open the snapshot as a new generation beside the current one, and check that it is the announced one.
        let previous = state.generation.load_full();
        let number = generation::unused(&state.dir, previous.number());
        let generation = previous.successor(&state.dir, number, received, &state.options)?;
        let applied = Applied::load(generation.mvcc())?;
        let actual = applied.clone().into_meta();
        if actual != *meta {
            return Err(StorageError::Database {
                action: "installing a snapshot",
                reason: format!("its metadata was announced as {meta:?}, but is {actual:?}"),
            });
        }

        // Keep a local snapshot first: once the state is installed, the log below it may be purged at any
        // time, and the node must still be able to serve followers. After a crash before the switch, Openraft
        // finds the snapshot ahead of the state and installs it.
        {
            let _one_at_a_time = snapshots.building.lock();
            let (meta, dir) = snapshot::build(generation.mvcc(), &snapshots.dir, &snapshots.next_name())?;
            snapshots.publish(meta, dir);
        }
        if Mutant::TornInstall.is_active() {
            progress.publish(applied.clone());
            std::thread::sleep(Duration::from_millis(500));
        }

        // From here on, a restart opens the new generation.
        state.switch_to(&generation)?;

        // Load these before publishing the applied index, so that its waiters see them.
        leases.load(generation.mvcc())?;
        self.tokens().load(generation.mvcc(), Now::read())?;
        auth_store.publish(Arc::new(apply::load_auth_store(generation.mvcc())?));
        let revision = generation.mvcc().revision();
        state.generation.store(Arc::new(generation));

        // Reset only after the switch: watchers that fall back to the store must find everything up to this
        // revision there.
        recent.reset(revision);
        progress.publish(applied);

        // A pinned view can keep it open for an hour, beside the growing cache of its successor.
        previous.mvcc().shrink_cache();
        previous.retire();
        drop(previous);
        counters.snapshots_installed.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }
}

impl RaftSnapshotBuilder<TypeConfig> for StateMachineStore {
    type SnapshotData = SnapshotDir;

    /// Retries until it succeeds. Failures such as a full disk or an unwritable directory may be transient,
    /// and neither the state nor the log depends on the snapshot.
    ///
    /// # Errors
    /// Returns an error if the state itself can no longer be written, which must stop the node.
    async fn build_snapshot(&mut self) -> Result<SnapshotOf<TypeConfig, SnapshotDir>, io::Error> {
        let (mut backoff, max_backoff) = BUILD_BACKOFF;
        loop {
            let started = Instant::now();
            let this = self.clone();
            let built = tasks::spawn_blocking(move || this.build()).await;
            match built.map_err(io::Error::other)? {
                Ok((meta, snapshot)) => {
                    let elapsed: Duration = started.elapsed();
                    tracing::info!(log_id = ?meta.last_log_id, ?elapsed, snapshot = snapshot.id(), "built a snapshot");
                    return Ok(openraft::storage::Snapshot { meta, snapshot });
                }
                Err(error) if self.mvcc().poison().is_some() => {
                    // Record it here, because Raft stops on this error and keeps only its message.
                    self.shared.corruption.record(&error);
                    return Err(error.into());
                }
                Err(error) => {
                    self.shared.counters.snapshots_failed.fetch_add(1, Ordering::Relaxed);
                    tracing::warn!(
                        code = "snapshot_build_failed",
                        %error,
                        backoff = ?backoff,
                        "failed to build a snapshot; retrying"
                    );
                }
            }

            tokio::time::sleep(backoff).await;
            backoff = (backoff * 2).min(max_backoff);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::log::codec::LeaderId;

    /// Each snapshot is a regular file here. Its deletion therefore fails and logs a warning, at which the test looks at
    /// the lock.
    #[test]
    fn snapshot_is_deleted_outside_the_lock_that_raft_takes() {
        let dir = tempfile::tempdir().unwrap();
        let snapshots = Arc::new(Snapshots::recover(dir.path().to_owned()).unwrap());
        let (was_locked_tx, was_locked) = std::sync::mpsc::sync_channel(8);
        let observed = Arc::clone(&snapshots);
        let logger = tracing_subscriber::fmt().with_writer(move || {
            was_locked_tx.send(observed.current.is_locked()).unwrap();
            io::sink()
        });
        let _observing = tracing::subscriber::set_default(logger.finish());

        // The second supersedes the first, and the third is outdated on arrival.
        for index in [2, 3, 1] {
            let path = dir.path().join(index.to_string());
            std::fs::write(&path, "").unwrap();
            let last_log_id = Some(LogId::new(LeaderId { term: 1, node_id: 1 }, index));
            snapshots
                .publish(SnapshotMeta { last_log_id, ..SnapshotMeta::default() }, SnapshotDir::kept(path));
        }
        assert_eq!(was_locked.try_iter().collect::<Vec<_>>(), [false, false]);
    }
}
