//! The state machine's snapshots: builds them, keeps the newest, and installs a peer's.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use openraft::RaftSnapshotBuilder;
use openraft::alias::SnapshotOf;
use parking_lot::Mutex;

use super::{Shared, StateMachineStore};
use crate::error::StorageError;
use crate::mutants::Mutant;
use crate::store::applied_state::Applied;
use crate::store::snapshot::{self, SnapshotDir, StateCopy};
use crate::store::{apply, generation};
use crate::tasks;
use crate::{LogId, SnapshotMeta, TypeConfig};

/// The first and the longest pause before a snapshot that could not be built is tried again.
const BUILD_PAUSE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));

/// The snapshots of a node: their folder, the current one, and the demands on the next.
#[derive(Debug)]
pub struct Snapshots {
    pub(super) folder: PathBuf,
    current: Mutex<Option<(SnapshotMeta, SnapshotDir)>>,
    /// Held while a snapshot is built, so that two builds can't cross.
    building: Mutex<()>,
    /// Makes the names of snapshots unique within a run, and other than the name of
    /// the one that the run found: process ids repeat.
    sequence: AtomicU64,
    /// True if the next snapshot is to be built although the current one is being sent.
    is_overdue: AtomicBool,
    /// True if it is to be built although the current one covers as much.
    is_stale: AtomicBool,
}

impl Snapshots {
    /// Finds the newest one in `folder`, and removes what else lies there.
    pub(super) fn recover(folder: PathBuf) -> Result<Self, StorageError> {
        let current = snapshot::recover(&folder)?;
        let last = current.as_ref().and_then(|(_, dir)| dir.id().rsplit_once('-')?.1.parse::<u64>().ok());
        let sequence = AtomicU64::new(last.map_or(0, |last| last + 1));
        let (current, building) = (Mutex::new(current), Mutex::new(()));
        Ok(Self { folder, current, building, sequence, is_overdue: false.into(), is_stale: false.into() })
    }

    /// The current snapshot. It counts as being sent for as long as the answer lives.
    pub(super) fn newest(&self) -> Option<(SnapshotMeta, SnapshotDir)> {
        self.current.lock().clone()
    }

    /// The last entry in the current snapshot.
    pub(super) fn last_log_id(&self) -> Option<LogId> {
        self.current.lock().as_ref().and_then(|(meta, _)| meta.last_log_id)
    }

    /// Index of that entry; zero when there is none.
    pub fn index(&self) -> u64 {
        self.last_log_id().map_or(0, |log_id| log_id.index)
    }

    /// True while the current snapshot is being sent.
    pub fn is_sending(&self) -> bool {
        self.current.lock().as_ref().is_some_and(|(_, current)| current.is_in_use())
    }

    /// Bytes that the current snapshot alone keeps on disk, since the state has given them
    /// up. Waits for the file system.
    pub fn stale_bytes(&self) -> u64 {
        self.newest().map_or(0, |(_, current)| current.stale_bytes())
    }

    /// Says how the next snapshot is to be built: although the current one is being sent
    /// (`is_overdue`), and although nothing was applied since (`is_stale`).
    pub fn demand(&self, is_overdue: bool, is_stale: bool) {
        self.is_overdue.store(is_overdue, Ordering::Relaxed);
        self.is_stale.store(is_stale, Ordering::Relaxed);
    }

    /// Whether the next snapshot was demanded as overdue. The demand counts once.
    pub(super) fn take_overdue(&self) -> bool {
        self.is_overdue.swap(false, Ordering::Relaxed)
    }

    /// Name and reach of the current snapshot.
    pub fn current(&self) -> Option<(SnapshotMeta, String)> {
        self.current.lock().as_ref().map(|(meta, dir)| (meta.clone(), dir.id()))
    }

    /// Their folder, in which incoming ones are collected too.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// A name for an incoming snapshot that is unique within this run.
    pub fn next_name(&self) -> String {
        let sequence = self.sequence.fetch_add(1, Ordering::Relaxed);
        format!("{}-{sequence}", std::process::id())
    }

    /// True if the log, of which everything up to `purged` is gone, leads on from the current snapshot, or from
    /// the beginning. Reads the whole snapshot.
    pub fn leads_on_from(&self, purged: Option<LogId>) -> bool {
        let Some(purged) = purged else { return true };
        let current = self.newest();
        let reaches =
            current.filter(|(meta, _)| meta.last_log_id.is_some_and(|last| last.index >= purged.index));
        reaches.is_some_and(|(_, snapshot)| snapshot.read_all().is_ok())
    }

    /// Makes a snapshot the current one unless a newer one came first (a peer's,
    /// installed meanwhile), and lets the loser go.
    fn publish(&self, meta: SnapshotMeta, dir: SnapshotDir) -> (SnapshotMeta, SnapshotDir) {
        let mut current = self.current.lock();
        if let Some((newer_meta, newer_dir)) = current.as_ref()
            && newer_meta.last_log_id > meta.last_log_id
        {
            dir.retire();
            return (newer_meta.clone(), newer_dir.clone());
        }
        if let Some((_, superseded)) = current.replace((meta.clone(), dir.clone()))
            && superseded.path() != dir.path()
        {
            superseded.retire();
        }
        (meta, dir)
    }
}

impl StateMachineStore {
    /// A copy of the state as it is now, for a backup: Raft never hears of it. Waits for the disk.
    ///
    /// # Errors
    /// When it can't be made; nothing is left of it then.
    pub fn copy(&self) -> Result<StateCopy, StorageError> {
        let Shared { state, snapshots, damage, .. } = &*self.shared;
        let generation = state.generation.load_full();
        let files = snapshot::copy(generation.store(), &snapshots.folder, &snapshots.next_name())?;
        Ok(StateCopy { files, state: state.folder_of(&generation), damage: damage.clone() })
    }

    /// Stands in for a snapshot of this state, as Raft wants one behind a log that was purged. It is empty,
    /// and sent to nobody.
    pub(super) fn stand_in(&self) -> Result<(SnapshotMeta, SnapshotDir), StorageError> {
        let covers = self.shared.progress.applied.lock().clone().into_meta();
        Ok((covers, SnapshotDir::incoming(self.snapshots().folder(), &self.snapshots().next_name())?))
    }

    /// Builds a snapshot unless the current one already covers all that is applied.
    fn build(&self) -> Result<(SnapshotMeta, SnapshotDir), StorageError> {
        let Shared { state, snapshots, counters, .. } = &*self.shared;
        let _one_at_a_time = snapshots.building.lock();
        if self.tolerates_damage() {
            return self.stand_in();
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
        let (meta, dir) = snapshot::build(generation.store(), &snapshots.folder, &snapshots.next_name())?;
        counters.snapshots_built.fetch_add(1, Ordering::Relaxed);
        Ok(snapshots.publish(meta, dir))
    }

    /// Replaces the state by what `received` holds. Up to the switch of `CURRENT`
    /// a failure leaves the old state as it was, and nothing else.
    pub(super) fn install(&self, meta: &SnapshotMeta, received: &SnapshotDir) -> Result<(), StorageError> {
        let Shared { state, snapshots, progress, leases, rules, recent, counters, .. } = &*self.shared;
        let previous = state.generation.load_full();
        let number = generation::unused(&state.folder, previous.number());
        let generation = previous.successor(&state.folder, number, received, &state.options)?;
        let applied = Applied::of(generation.store())?;
        let holds = applied.clone().into_meta();
        if holds != *meta {
            return Err(StorageError::Database {
                action: "installing a snapshot",
                reason: format!("it was announced as {meta:?} but holds {holds:?}"),
            });
        }
        // The node must be able to pass on what it can no longer replay: once the
        // state is there, the log below it may be purged at any time. After a crash
        // before the switch, Openraft finds the snapshot ahead of the state and
        // installs it.
        {
            let _one_at_a_time = snapshots.building.lock();
            let (meta, dir) = snapshot::build(generation.store(), &snapshots.folder, &snapshots.next_name())?;
            snapshots.publish(meta, dir);
        }
        if Mutant::TornInstall.is_awake() {
            progress.publish(applied.clone());
            std::thread::sleep(Duration::from_millis(500));
        }
        state.switch_to(&generation)?;
        // Before the applied index is known: who waited for it must find them.
        leases.load(generation.store())?;
        rules.publish(Arc::new(apply::stored_rules(generation.store())?));
        let revision = generation.store().revision();
        state.generation.store(Arc::new(generation));
        // After the switch: whoever is sent to the store for what happened up to this
        // revision must find it there.
        recent.reset(revision);
        progress.publish(applied);
        previous.retire();
        drop(previous);
        counters.snapshots_installed.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }
}

impl RaftSnapshotBuilder<TypeConfig> for StateMachineStore {
    type SnapshotData = SnapshotDir;

    /// Tries until it works: a disk without room, a folder that can't be written and the
    /// like may pass, and neither state nor log needs the snapshot.
    ///
    /// # Errors
    /// When the state itself can't be written any more, which must stop the node.
    async fn build_snapshot(&mut self) -> Result<SnapshotOf<TypeConfig, SnapshotDir>, io::Error> {
        let (mut pause, longest) = BUILD_PAUSE;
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
                Err(error) if self.store().poison().is_some() => {
                    // Raft ends with it, and tells no more than its words.
                    self.shared.damage.note(&error);
                    return Err(error.into());
                }
                Err(error) => {
                    self.shared.counters.snapshots_failed.fetch_add(1, Ordering::Relaxed);
                    tracing::warn!(%error, backoff = ?pause, "a snapshot can't be built; retrying after a pause");
                }
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(longest);
        }
    }
}
