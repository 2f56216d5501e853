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
//!
//! Each file stands on those before it: this one has the parts, and what readers ask of them; then
//! `milestones.rs`, `batch.rs`, `standstill.rs` and `snapshots.rs`; last `opening.rs`, and Openraft's calls
//! in `raft.rs`.

pub(super) mod batch;
mod degraded;
mod hash_points;
mod open;
mod raft;
mod snapshots;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use arc_swap::{ArcSwap, Guard};
use parking_lot::Mutex;
use tokio::sync::watch;

use self::batch::Applier;
use self::degraded::Standstill;
pub use self::hash_points::Milestone;
use self::hash_points::Milestones;
pub use self::snapshots::Snapshots;
use super::applied_state::Applied;
use super::apply;
use super::auth_tokens::TokenTable;
use super::data_dir::Marker;
use super::event_cache::RecentEvents;
use super::generation::{self, Generation};
use super::lease_table::LeaseTable;
use super::recovery::corruption_reports::{Damage, Findings};
use crate::auth::Rules;
use crate::engine::EngineOptions;
use crate::error::StorageError;
use crate::metrics::Histogram;
use crate::mvcc::{Store, Work};
use crate::{LogId, NodeId};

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
    /// How long the files of each snapshot from a peer took to be synced.
    pub snapshot_syncs: Histogram,
    /// The operations of all batches.
    pub work: Mutex<Work>,
}

/// The state machine of a node; clones share it.
#[derive(Debug, Clone)]
pub struct StateMachineStore {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    state: State,
    progress: Progress,
    leases: LeaseTable,
    rules: RulesInForce,
    tokens: TokenTable,
    snapshots: Snapshots,
    applier: Applier,
    /// The newest changes, for those who follow them.
    recent: RecentEvents,
    counters: ApplyCounters,
    damage: Damage,
    standstill: Standstill,
    milestones: Milestones,
}

/// The state on disk: the folder of its generations, and the one that is in use.
#[derive(Debug)]
struct State {
    folder: PathBuf,
    options: EngineOptions,
    generation: ArcSwap<Generation>,
    /// Set while the state is a copy of a peer's. Replicas that have applied the same log agree, unless one
    /// of them is damaged. A copy agrees with the node that has sent it in any case, and so says nothing
    /// against a third one until others have confirmed it.
    copied: Marker,
}

impl State {
    fn folder_of(&self, generation: &Generation) -> PathBuf {
        generation::folder(&self.folder, generation.number())
    }

    /// Makes `copy`, which came from a peer, the generation that the next start opens.
    fn switch_to(&self, copy: &Generation) -> Result<(), StorageError> {
        self.copied.set(true)?;
        // From here on a restart may open the new generation, even if this fails.
        copy.keep();
        generation::set_current(&self.folder, copy.number())
    }
}

/// The last applied log entry and membership, as readers are told them.
#[derive(Debug)]
struct Progress {
    applied: Mutex<Applied>,
    /// Index of that entry: to look at, and to wait for.
    index: AtomicU64,
    watch: watch::Sender<u64>,
}

impl Progress {
    fn publish(&self, applied: Applied) {
        let index = applied.index();
        *self.applied.lock() = applied;
        self.index.store(index, Ordering::Release);
        self.watch.send_replace(index);
    }
}

/// Users and roles as of the last applied entry.
#[derive(Debug)]
struct RulesInForce {
    current: ArcSwap<Rules>,
    /// How often they were changed since the start.
    changes: watch::Sender<u64>,
}

impl RulesInForce {
    /// Puts rules into force; false if they are already.
    fn publish(&self, rules: Arc<Rules>) -> bool {
        let are_new = !Arc::ptr_eq(&rules, &self.current.load());
        if are_new {
            self.current.store(rules);
            self.changes.send_modify(|changes| *changes += 1);
        }
        are_new
    }
}

impl StateMachineStore {
    /// The store as it is now; a snapshot from a peer may replace it later, so
    /// hold it for one request only.
    pub fn store(&self) -> StoreRef {
        StoreRef { generation: self.shared.state.generation.load() }
    }

    /// The last applied log entry.
    pub fn applied_log_id(&self) -> Option<LogId> {
        self.shared.progress.applied.lock().log_id
    }

    /// Index of the last applied log entry; zero when nothing is applied.
    pub fn applied_index(&self) -> &AtomicU64 {
        &self.shared.progress.index
    }

    /// The same, to wait for.
    pub fn watch_applied(&self) -> watch::Receiver<u64> {
        self.shared.progress.watch.subscribe()
    }

    /// True if `id` is a member as of the last applied log entry.
    pub fn has_member(&self, id: NodeId) -> bool {
        self.shared.progress.applied.lock().membership.get_node(&id).is_some()
    }

    /// The leases as of the last applied log entry.
    pub fn leases(&self) -> &LeaseTable {
        &self.shared.leases
    }

    /// Users and roles as of the last applied log entry, for a short look.
    pub fn rules(&self) -> Guard<Arc<Rules>> {
        self.shared.rules.current.load()
    }

    /// The same, to keep.
    pub fn rules_now(&self) -> Arc<Rules> {
        self.shared.rules.current.load_full()
    }

    /// To wait until users or roles change.
    pub fn watch_rules(&self) -> watch::Receiver<u64> {
        self.shared.rules.changes.subscribe()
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

    /// The node's snapshots.
    pub fn snapshots(&self) -> &Snapshots {
        &self.shared.snapshots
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
        self.shared.state.folder_of(&self.shared.state.generation.load())
    }

    /// True if the state came from a peer, and nobody has [confirmed](Self::confirm_copy) it.
    pub fn is_copy(&self) -> bool {
        self.shared.state.copied.is_set()
    }

    /// Notes that the state is what replicas have that applied the log themselves.
    ///
    /// # Errors
    /// When the file system refuses.
    pub fn confirm_copy(&self) -> Result<(), StorageError> {
        self.shared.state.copied.set(false)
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
    pub fn watch_damage(&self) -> watch::Receiver<Findings> {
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
