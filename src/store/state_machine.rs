//! The replicated state machine: Openraft's view of the MVCC store.
//!
//! One write batch per apply holds the data, the applied log id and the
//! membership, so that they become durable together (I4). The batch is not
//! synced: the Raft log is its write-ahead log, and after a crash the node
//! applies again from the log id that the state remembers. Two rules make that
//! safe. An entry is applied only once this node's own log holds it on disk, so
//! that a durable state never outruns the durable log; and the log is purged
//! only below a snapshot, whose checkpoint has flushed the state before.
//!
//! A snapshot from a peer becomes a new generation of the state's folder, and
//! the file `CURRENT` switches to it at once or not at all (I6).

pub(super) mod batch;
mod copied;
mod milestones;
mod snapshots;
mod standstill;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::{ArcSwap, Guard};
use futures_util::Stream;
use openraft::OptionalSend;
use openraft::alias::SnapshotOf;
use openraft::storage::{EntryResponder, RaftStateMachine};
use parking_lot::Mutex;
use tokio::sync::watch;

use self::batch::off_the_runtime;
use self::copied::Copied;
pub use self::milestones::Milestone;
use self::milestones::Milestones;
use self::snapshots::next_sequence;
use self::standstill::Standstill;
use super::applied::Applied;
use super::apply;
use super::damage::{Damage, Found};
use super::data_dir::DataDir;
use super::generation::{self, Generation};
use super::lease_table::LeaseTable;
use super::recent::{RECENT_BYTES, RecentEvents};
use super::slow::Slow;
use super::snapshot::{self, SnapshotDir};
use super::token_table::TokenTable;
use crate::access::Rules;
use crate::edge::inflight::InflightBytes;
use crate::engine::EngineOptions;
use crate::error::StorageError;
use crate::metrics::Histogram;
use crate::mvcc::Store;
use crate::{LogId, NodeId, SnapshotMeta, StoredMembership, TypeConfig};

/// Applying a batch that takes longer holds all others up, and is worth a word.
const SLOW_APPLY: Duration = Duration::from_secs(1);

/// Figures of the state machine that only go up.
#[derive(Debug, Default)]
pub struct ApplyCounters {
    /// Applied log entries.
    pub entries: AtomicU64,
    /// How long write batches took to be made and committed.
    pub batches: Histogram,
    /// Snapshots built here.
    pub snapshots_built: AtomicU64,
    /// Attempts to build one that failed.
    pub snapshots_failed: AtomicU64,
    /// Snapshots installed from a peer.
    pub snapshots_installed: AtomicU64,
}

/// The state machine of a node; clones share it.
#[derive(Debug, Clone)]
pub struct StateMachineStore {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    state: PathBuf,
    snapshots: PathBuf,
    options: EngineOptions,
    generation: ArcSwap<Generation>,
    applied: Mutex<Applied>,
    /// Index of the last applied entry: to look at, and to wait for.
    applied_index: AtomicU64,
    applied_watch: watch::Sender<u64>,
    leases: LeaseTable,
    /// Users and roles as of the last applied entry.
    rules: ArcSwap<Rules>,
    /// How often they were changed since the start.
    rules_watch: watch::Sender<u64>,
    tokens: TokenTable,
    snapshot: Mutex<Option<(SnapshotMeta, SnapshotDir)>>,
    /// Held while a snapshot is built, so that two builds can't cross.
    building: Mutex<()>,
    /// Makes the names of snapshots unique within a run, and other than the name of
    /// the one that the run found: process ids repeat.
    sequence: AtomicU64,
    /// The last entry that this node's own log holds on disk.
    durable_log: watch::Receiver<Option<LogId>>,
    /// The end of the log when the node started.
    replayed_to: u64,
    /// The newest changes, for those who follow them.
    recent: RecentEvents,
    /// All that is in flight on this node, which answers to writes count among.
    inflight: Arc<InflightBytes>,
    counters: ApplyCounters,
    damage: Damage,
    standstill: Standstill,
    copied: Copied,
    milestones: Milestones,
    slow: Mutex<Slow>,
    /// True if the next snapshot is to be built although the current one is being sent.
    is_overdue: AtomicBool,
    /// True if it is to be built although the current one covers as much.
    is_stale: AtomicBool,
    /// True if nothing that a mutant would apply twice is to come any more.
    has_applied: AtomicBool,
}

/// The state with which a node begins.
struct Origin {
    generation: Generation,
    applied: Applied,
    standstill: Standstill,
}

impl StateMachineStore {
    /// Opens the state in `data`. `durable_log` tells how far this node's own
    /// log is on disk; what writes answer counts as `inflight`.
    ///
    /// # Errors
    /// When the folder can't be read or was written by a newer release.
    pub fn open(
        data: &DataDir,
        options: &EngineOptions,
        durable_log: watch::Receiver<Option<LogId>>,
        inflight: Arc<InflightBytes>,
    ) -> Result<Self, StorageError> {
        let generation = generation::open_current(&data.state(), options)?;
        let applied = Applied::of(generation.store())?;
        let origin = Origin { generation, applied, standstill: Standstill::default() };
        Self::over(data, options, origin, durable_log, inflight)
    }

    fn over(
        data: &DataDir,
        options: &EngineOptions,
        origin: Origin,
        durable_log: watch::Receiver<Option<LogId>>,
        inflight: Arc<InflightBytes>,
    ) -> Result<Self, StorageError> {
        let Origin { generation, applied, standstill } = origin;
        let (state, snapshots) = (data.state(), data.snapshots());
        let snapshot = snapshot::recover(&snapshots)?;
        let sequence = snapshot.as_ref().map_or(0, |(_, dir)| next_sequence(&dir.id()));
        let leases = LeaseTable::default();
        leases.load(generation.store())?;
        let rules = apply::stored_rules(generation.store())?;
        let replayed_to = durable_log.borrow().map_or(0, |end| end.index);
        let applied_index = applied.index();
        let recent = RecentEvents::new(generation.store().revision(), RECENT_BYTES);
        let shared = Shared {
            state,
            snapshots,
            options: options.clone(),
            generation: ArcSwap::from_pointee(generation),
            applied: Mutex::new(applied),
            applied_index: AtomicU64::new(applied_index),
            applied_watch: watch::Sender::new(applied_index),
            leases,
            rules: ArcSwap::from_pointee(rules),
            rules_watch: watch::Sender::new(0),
            tokens: TokenTable::default(),
            snapshot: Mutex::new(snapshot),
            building: Mutex::new(()),
            sequence: AtomicU64::new(sequence),
            replayed_to,
            durable_log,
            recent,
            inflight,
            counters: ApplyCounters::default(),
            damage: Damage::none(),
            standstill,
            copied: Copied::of(data),
            milestones: Milestones::default(),
            slow: Mutex::new(Slow::above(SLOW_APPLY)),
            is_overdue: AtomicBool::new(false),
            is_stale: AtomicBool::new(false),
            has_applied: AtomicBool::new(applied_index == 0),
        };
        Ok(Self { shared: Arc::new(shared) })
    }

    /// Refuses, before anything is applied, a state that is ahead of the node's own
    /// log: the log must have lost its end since.
    ///
    /// Apply waits for the log, so one thing alone puts the state ahead: a
    /// snapshot from a peer, if the node stopped before the log was purged up to
    /// it. Then the state is what the snapshot holds, and the snapshot is on disk,
    /// since it was before the state was replaced.
    ///
    /// # Errors
    /// [`StorageError::LogBehindState`].
    pub fn check_log(&self) -> Result<(), StorageError> {
        let applied = self.shared.applied.lock().log_id;
        let last = *self.shared.durable_log.borrow();
        let installed = self.shared.snapshot.lock().as_ref().and_then(|(meta, _)| meta.last_log_id);
        match applied {
            Some(id) if Some(id.index) > last.map(|last| last.index) && installed != applied => {
                Err(StorageError::LogBehindState {
                    last: last.map_or_else(|| "nothing".to_owned(), |last| last.to_string()),
                    applied: id.to_string(),
                })
            }
            Some(_) | None => Ok(()),
        }
    }

    /// The store as it is now; a snapshot from a peer may replace it later, so
    /// hold it for one request only.
    pub fn store(&self) -> StoreRef {
        StoreRef { generation: self.shared.generation.load() }
    }

    /// The last applied log entry.
    pub fn applied_log_id(&self) -> Option<LogId> {
        self.shared.applied.lock().log_id
    }

    /// Index of the last applied log entry; zero when nothing is applied.
    pub fn applied_index(&self) -> &AtomicU64 {
        &self.shared.applied_index
    }

    /// The same, to wait for.
    pub fn watch_applied(&self) -> watch::Receiver<u64> {
        self.shared.applied_watch.subscribe()
    }

    /// True if `id` is a member as of the last applied log entry.
    pub fn has_member(&self, id: NodeId) -> bool {
        self.shared.applied.lock().membership.get_node(&id).is_some()
    }

    /// The leases as of the last applied log entry.
    pub fn leases(&self) -> &LeaseTable {
        &self.shared.leases
    }

    /// Users and roles as of the last applied log entry, for a short look.
    pub fn rules(&self) -> Guard<Arc<Rules>> {
        self.shared.rules.load()
    }

    /// The same, to keep.
    pub fn rules_now(&self) -> Arc<Rules> {
        self.shared.rules.load_full()
    }

    /// To wait until users or roles change.
    pub fn watch_rules(&self) -> watch::Receiver<u64> {
        self.shared.rules_watch.subscribe()
    }

    /// Puts rules into force; false if they are already.
    fn publish_rules(&self, rules: Arc<Rules>) -> bool {
        let are_new = !Arc::ptr_eq(&rules, &self.shared.rules.load());
        if are_new {
            self.shared.rules.store(rules);
            self.shared.rules_watch.send_modify(|changes| *changes += 1);
        }
        are_new
    }

    /// The tokens of those who have logged in.
    pub fn tokens(&self) -> &TokenTable {
        &self.shared.tokens
    }

    /// The time of the clock of idempotency keys as of the last applied log entry, in milliseconds.
    ///
    /// # Errors
    /// When the store can't be read.
    pub fn token_clock(&self) -> Result<u64, StorageError> {
        apply::token_clock(&self.store())
    }

    /// True if the outcome of a write with this idempotency key is remembered as of the last
    /// applied log entry.
    ///
    /// # Errors
    /// When the store can't be read.
    pub fn remembers(&self, token: &[u8]) -> Result<bool, StorageError> {
        apply::remembers(&self.store(), token)
    }

    fn publish_applied(&self, applied: Applied) {
        let index = applied.index();
        *self.shared.applied.lock() = applied;
        self.shared.applied_index.store(index, Ordering::Release);
        self.shared.applied_watch.send_replace(index);
    }

    /// The newest changes, for those who follow them.
    pub fn recent(&self) -> &RecentEvents {
        &self.shared.recent
    }

    /// Figures for metrics.
    pub fn counters(&self) -> &ApplyCounters {
        &self.shared.counters
    }

    /// The folder of the database that is the state now. Another one takes its place when a peer's snapshot is
    /// installed.
    pub fn dir(&self) -> PathBuf {
        generation::folder(&self.shared.state, self.shared.generation.load().number())
    }

    /// Takes note of `error`, which a read of the state has met, if it tells of damage.
    pub fn note_damage(&self, error: &StorageError) {
        self.shared.damage.note(error);
    }

    /// The same for an error that has a [`StorageError`] within.
    pub fn note_damage_within(&self, error: &io::Error) {
        self.shared.damage.note_within(error);
    }

    /// How damage of the state showed first since the start, if there is any.
    pub fn damage(&self) -> Option<StorageError> {
        self.shared.damage.first()
    }

    /// The known damage of the state, to wait for more.
    pub fn watch_damage(&self) -> watch::Receiver<Found> {
        self.shared.damage.watch()
    }

    /// Writes everything applied so far to disk, so that the next start has
    /// nothing to apply again.
    ///
    /// # Errors
    /// When RocksDB fails.
    pub fn flush(&self) -> Result<(), StorageError> {
        self.store().flush()
    }
}

/// A loaded store; dereferences to it.
pub struct StoreRef {
    generation: Guard<Arc<Generation>>,
}

impl std::ops::Deref for StoreRef {
    type Target = Store;

    fn deref(&self) -> &Store {
        self.generation.store()
    }
}

impl RaftStateMachine<TypeConfig> for StateMachineStore {
    type SnapshotData = SnapshotDir;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let applied = self.shared.applied.lock().clone();
        Ok((applied.log_id, applied.membership))
    }

    async fn apply<Strm>(&mut self, entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        self.apply_or_stand_still(entries).await
    }

    /// Puts a snapshot off while the current one is being sent: the log is purged
    /// behind each new one, and a follower must find the log where the snapshot
    /// that it receives ends, or it would need the next one, and so for ever. But not
    /// past the bound that [`Self::demand_snapshot`] tells of, for a follower that
    /// can't take a snapshot must not fill this node's disk.
    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<Self> {
        let is_overdue = self.shared.is_overdue.swap(false, Ordering::Relaxed);
        let may_build = !self.tolerates_damage() && (is_overdue || !self.is_sending_snapshot());
        (force || may_build).then(|| self.clone())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotDir,
    ) -> Result<(), io::Error> {
        off_the_runtime(true, || self.install(meta, &snapshot))?;
        tracing::info!(log_id = ?meta.last_log_id, "installed a snapshot from a peer");
        Ok(())
    }

    async fn get_current_snapshot(
        &mut self,
    ) -> Result<Option<SnapshotOf<TypeConfig, SnapshotDir>>, io::Error> {
        let current = if self.tolerates_damage() {
            Some(self.stand_in()?)
        } else {
            self.shared.snapshot.lock().clone()
        };
        Ok(current.map(|(meta, snapshot)| openraft::storage::Snapshot { meta, snapshot }))
    }
}
