//! The replicated state machine, which adapts the MVCC store to Openraft.
//!
//! Each apply writes the data, the applied log id and the membership in one batch, so they become durable
//! together (I4). The batch is not fsynced: the Raft log serves as its WAL, and after a crash the node
//! reapplies from the log id stored in the state. Two rules make this safe. An entry is applied only once it
//! is durable in this node's own log, so the durable state is never ahead of the durable log. And the log is
//! only purged up to a snapshot, whose checkpoint has flushed the state.
//!
//! A snapshot from a peer becomes a new generation of the state directory, and the file `CURRENT` switches to
//! it atomically (I6).
//!
//! Each file depends only on those before it: this one has the shared state and its accessors; then
//! `hash_points.rs`, `batch.rs`, `degraded.rs` and `snapshots.rs`; last `open.rs`, and the Openraft trait in
//! `raft.rs`.

pub(super) mod applier;
mod apply_timer;
mod degraded;
mod hash_points;
mod open;
mod raft;
mod snapshots;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::{ArcSwap, Guard};
use kvorum_core::NodeId;
use kvorum_core::auth::AuthStore;
use kvorum_core::command::{AlarmKind, Command};
use kvorum_core::error::StorageError;
use kvorum_core::metrics::Histogram;
use kvorum_mvcc::engine::EngineOptions;
use kvorum_mvcc::{OpCounts, Store};
use parking_lot::Mutex;
use tokio::sync::watch;

use self::applier::Applier;
use self::degraded::DegradedMode;
pub use self::hash_points::HashPoint;
use self::hash_points::HashPoints;
pub use self::snapshots::Snapshots;
use super::applied_state::Applied;
use super::apply;
use super::auth_tokens::TokenTable;
use super::data_dir::Marker;
use super::event_cache::RecentEvents;
use super::generation::{self, Generation};
use super::health::corruption_reports::{CorruptionReports, CorruptionTracker};
use super::lease_table::LeaseTable;
use crate::LogId;
use crate::raft_types::has_vote;

/// The state machine's cumulative metrics.
#[derive(Debug, Default)]
pub struct ApplyCounters {
    /// Applied log entries.
    pub entries: AtomicU64,
    /// Latency of building and committing a write batch.
    pub batches: Histogram,
    /// Snapshots built on this node.
    pub snapshots_built: AtomicU64,
    /// Failed snapshot builds.
    pub snapshots_failed: AtomicU64,
    /// Snapshots installed from a peer.
    pub snapshots_installed: AtomicU64,
    /// Latency of fsyncing a snapshot received from a peer.
    pub snapshot_syncs: Histogram,
    /// Operation counts over all batches.
    pub ops: Mutex<OpCounts>,
    /// Successful lease renewals that this node has logged as the leader.
    pub logged_renewals: AtomicU64,
}

/// A node's state machine. Clones share it.
#[derive(Debug, Clone)]
pub struct StateMachineStore {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    state: State,
    progress: Progress,
    leases: LeaseTable,
    auth_store: CurrentAuthStore,
    tokens: TokenTable,
    snapshots: Snapshots,
    applier: Applier,
    /// The latest events, for watchers.
    recent: RecentEvents,
    counters: ApplyCounters,
    corruption: CorruptionTracker,
    degraded: DegradedMode,
    hash_points: HashPoints,
}

/// The state on disk: its directory and the current generation.
#[derive(Debug)]
struct State {
    dir: PathBuf,
    options: EngineOptions,
    generation: ArcSwap<Generation>,
    /// Set while the state is an unverified copy of a peer's. Replicas that applied the same log agree unless
    /// one is corrupt. A copy always agrees with its sender, so it is no evidence against a third node until
    /// other members have verified it.
    unverified: Marker,
}

impl State {
    fn dir_of(&self, generation: &Generation) -> PathBuf {
        generation::dir(&self.dir, generation.number())
    }

    /// Makes `copy`, received from a peer, the generation that the next start opens.
    fn switch_to(&self, copy: &Generation) -> Result<(), StorageError> {
        self.unverified.set(true)?;
        // From here on, a restart may open the new generation even if the switch returns an error.
        copy.keep();
        generation::set_current(&self.dir, copy.number())
    }
}

/// The last applied log id and membership, as published to readers.
#[derive(Debug)]
struct Progress {
    applied: Mutex<Applied>,
    /// The applied index, for lock-free reads and for waiting.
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

/// The auth store as of the last applied entry.
#[derive(Debug)]
struct CurrentAuthStore {
    current: ArcSwap<AuthStore>,
    /// Number of changes since startup.
    changes: watch::Sender<u64>,
}

impl CurrentAuthStore {
    /// Publishes `auth_store` if it differs from the current one.
    fn publish(&self, auth_store: Arc<AuthStore>) {
        if !Arc::ptr_eq(&auth_store, &self.current.load()) {
            self.current.store(auth_store);
            self.changes.send_modify(|changes| *changes += 1);
        }
    }
}

impl StateMachineStore {
    /// Returns the current store. Hold it for one request only, because a snapshot from a peer may replace
    /// it.
    pub fn mvcc(&self) -> StoreRef {
        StoreRef { generation: self.shared.state.generation.load() }
    }

    /// Returns the current store for a pinned view. Its files stay on disk until the reference is dropped, even if a
    /// snapshot replaces it. Hold it for at most [`MAX_PINNED_TIME`].
    pub fn pinned_store(&self) -> StoreRef {
        // A thread has only a few slots for the cheap guards of `load`.
        StoreRef { generation: Guard::from_inner(self.shared.state.generation.load_full()) }
    }

    /// Returns whether a client must give up the view of `revision` that it has held for `age`, because the view keeps a
    /// compaction from freeing a full disk.
    pub fn must_unpin(&self, revision: i64, age: Duration) -> bool {
        let store = self.mvcc();
        age >= MIN_PINNED_TIME
            && store.compacted_revision() > revision
            && store.alarm_of(AlarmKind::NoSpace).is_some()
    }

    /// Returns a check whether apply is [stalled by an error](Store::is_stalled_by_error). It does not keep the state
    /// open, and returns `None` once that is closed.
    #[cfg(not(feature = "simulation"))]
    pub fn stall_check(&self) -> impl Fn() -> Option<bool> + Send + use<> {
        let shared = Arc::downgrade(&self.shared);
        move || Some(Self { shared: shared.upgrade()? }.mvcc().is_stalled_by_error())
    }

    /// Returns the last applied log id.
    pub fn applied_log_id(&self) -> Option<LogId> {
        self.shared.progress.applied.lock().log_id
    }

    /// Returns the applied index, which is zero if nothing has been applied.
    pub fn applied_index(&self) -> &AtomicU64 {
        &self.shared.progress.index
    }

    /// Subscribes to the applied index.
    pub fn watch_applied(&self) -> watch::Receiver<u64> {
        self.shared.progress.watch.subscribe()
    }

    /// Returns whether `id` is a member as of the last applied log entry.
    pub fn has_member(&self, id: NodeId) -> bool {
        self.shared.progress.applied.lock().membership.get_node(&id).is_some()
    }

    /// Returns whether `id` is in every voter set as of the last applied log entry.
    pub fn has_voter(&self, id: NodeId) -> bool {
        has_vote(self.shared.progress.applied.lock().membership.membership(), id)
    }

    /// Returns the leases as of the last applied log entry.
    pub fn leases(&self) -> &LeaseTable {
        &self.shared.leases
    }

    /// Borrows the auth store as of the last applied log entry. Hold the guard only briefly.
    pub fn auth_store(&self) -> Guard<Arc<AuthStore>> {
        self.shared.auth_store.current.load()
    }

    /// Returns an owned reference to the auth store as of the last applied log entry.
    pub fn auth_store_arc(&self) -> Arc<AuthStore> {
        self.shared.auth_store.current.load_full()
    }

    /// Subscribes to changes of the auth store.
    pub fn watch_auth_store(&self) -> watch::Receiver<u64> {
        self.shared.auth_store.changes.subscribe()
    }

    /// Returns the auth tokens of logged-in clients.
    pub fn tokens(&self) -> &TokenTable {
        &self.shared.tokens
    }

    /// Returns the idempotency clock as of the last applied log entry, in milliseconds.
    ///
    /// # Errors
    /// [`StorageError`] if the store cannot be read.
    pub fn idempotency_clock(&self) -> Result<u64, StorageError> {
        apply::idempotency_clock(&self.mvcc())
    }

    /// Returns whether an outcome is cached for this idempotency key, as of the last applied log entry.
    ///
    /// # Errors
    /// [`StorageError`] if the store cannot be read.
    pub fn has_cached_outcome(&self, command: &Command) -> Result<bool, StorageError> {
        apply::has_cached_outcome(&self.mvcc(), command)
    }

    /// Returns the node's snapshots.
    pub fn snapshots(&self) -> &Snapshots {
        &self.shared.snapshots
    }

    /// Returns the cache of the latest events, for watchers.
    pub fn recent(&self) -> &RecentEvents {
        &self.shared.recent
    }

    /// Returns the state machine's metrics.
    pub fn counters(&self) -> &ApplyCounters {
        &self.shared.counters
    }

    /// Returns the directory of the current generation, which changes when a peer's snapshot is installed.
    pub fn dir(&self) -> PathBuf {
        self.shared.state.dir_of(&self.shared.state.generation.load())
    }

    /// Returns whether the state came from a peer and has not been [verified](Self::mark_verified).
    pub fn is_unverified(&self) -> bool {
        self.shared.state.unverified.is_set()
    }

    /// Records that the state matches that of replicas which applied the log themselves.
    ///
    /// # Errors
    /// [`StorageError`] on I/O errors.
    pub fn mark_verified(&self) -> Result<(), StorageError> {
        self.shared.state.unverified.set(false)
    }

    /// Records `error`, from a read of the state, if it indicates corruption.
    pub fn record_corruption(&self, error: &StorageError) {
        self.shared.corruption.record(error);
    }

    /// Records corruption indicated by an `io::Error` that wraps a [`StorageError`].
    pub fn record_io_corruption(&self, error: &io::Error) {
        self.shared.corruption.record_io(error);
    }

    /// Returns the state's first corruption error since startup, if any.
    pub fn corruption(&self) -> Option<StorageError> {
        self.shared.corruption.first()
    }

    /// Subscribes to the state's corruption reports.
    pub fn watch_corruption(&self) -> watch::Receiver<CorruptionReports> {
        self.shared.corruption.watch()
    }

    /// Flushes everything applied so far, so that the next start has nothing to reapply.
    ///
    /// # Errors
    /// [`StorageError`] if RocksDB fails.
    pub fn flush(&self) -> Result<(), StorageError> {
        self.mvcc().flush()
    }
}

/// How long a client may take to read a response from a pinned view, which keeps disk space from being reclaimed.
pub const MAX_PINNED_TIME: Duration = Duration::from_secs(3_600);
/// How long it may do so even on a full disk.
const MIN_PINNED_TIME: Duration = Duration::from_secs(30);

/// A reference to the current generation, which dereferences to its store.
pub struct StoreRef {
    generation: Guard<Arc<Generation>>,
}

impl std::ops::Deref for StoreRef {
    type Target = Store;

    fn deref(&self) -> &Store {
        self.generation.mvcc()
    }
}
