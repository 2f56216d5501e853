//! Opens the state machine, either normally or in degraded mode over a corrupt state.

use std::sync::Arc;

use arc_swap::ArcSwap;
use kvorum_core::error::StorageError;
use kvorum_core::memory_budget::MemoryBudget;
use kvorum_mvcc::engine::EngineOptions;
use tokio::sync::watch;

use super::{
    Applier, ApplyCounters, CurrentAuthStore, DegradedMode, HashPoints, Progress, Shared, Snapshots, State,
    StateMachineStore,
};
use crate::store::applied_state::Applied;
use crate::store::auth_tokens::{Now, TokenTable};
use crate::store::data_dir::{DataDir, Marker};
use crate::store::event_cache::{EVENT_CACHE_BYTES, RecentEvents};
use crate::store::generation::{self, Generation};
use crate::store::health::corruption_reports::CorruptionTracker;
use crate::store::{LeaseTable, apply};
use crate::{LogId, StoredMembership};

/// The state that a node starts with.
struct InitialState {
    generation: Generation,
    applied: Applied,
    degraded: DegradedMode,
}

impl StateMachineStore {
    /// Opens the state in `data`. `durable_log` reports the last durable entry of this node's log, and write
    /// responses are charged to `inflight`.
    ///
    /// # Errors
    /// [`StorageError`] if the directory cannot be read or was written by a newer release.
    pub fn open(
        data: &DataDir,
        options: &EngineOptions,
        durable_log: watch::Receiver<Option<LogId>>,
        inflight: Arc<MemoryBudget>,
    ) -> Result<Self, StorageError> {
        let generation = generation::open_current(&data.state(), options)?;
        let applied = Applied::load(generation.mvcc())?;
        let initial = InitialState { generation, applied, degraded: DegradedMode::default() };
        Self::with_state(data, options, initial, durable_log, inflight)
    }

    /// Opens the corrupt state in `data` in degraded mode, so that the node can take part in Raft until the
    /// state is replaced. If the state is unreadable, or the log has been purged past it, the node runs
    /// without one, as if it had applied everything up to `committed` under `membership`. See [`Self::open`]
    /// for the other arguments.
    ///
    /// # Errors
    /// [`StorageError`] if the directory is unusable for a reason other than corruption.
    pub fn open_degraded(
        data: &DataDir,
        options: &EngineOptions,
        durable_log: watch::Receiver<Option<LogId>>,
        inflight: Arc<MemoryBudget>,
        (purged, committed): (Option<LogId>, Option<LogId>),
        membership: StoredMembership,
    ) -> Result<Self, StorageError> {
        let options = &EngineOptions { auto_compaction: false, ..options.clone() };
        let opened = generation::open_current(&data.state(), options).and_then(|generation| {
            let applied = Applied::load(generation.mvcc())?;
            let initial = InitialState { generation, applied, degraded: DegradedMode::enabled(false) };
            Self::with_state(data, options, initial, durable_log.clone(), Arc::clone(&inflight))
        });
        match opened {
            Ok(store) if store.applied_log_id() >= purged => return Ok(store),
            Err(error) if !error.is_corruption() => return Err(error),
            Ok(_) | Err(_) => {}
        }
        let degraded = DegradedMode::enabled(true);
        let generation = generation::open_placeholder(&data.state(), options)?;
        let applied = Applied { log_id: committed.max(purged), membership };
        Self::with_state(data, options, InitialState { generation, applied, degraded }, durable_log, inflight)
    }

    fn with_state(
        data: &DataDir,
        options: &EngineOptions,
        InitialState { generation, applied, degraded }: InitialState,
        durable_log: watch::Receiver<Option<LogId>>,
        inflight: Arc<MemoryBudget>,
    ) -> Result<Self, StorageError> {
        let snapshots = Snapshots::recover(data.snapshots())?;

        // Load the parts of the state that are also kept in memory.
        let leases = LeaseTable::default();
        leases.load(generation.mvcc())?;
        let tokens = TokenTable::default();
        tokens.load(generation.mvcc(), Now::read())?;
        let auth_store = ArcSwap::from_pointee(apply::load_auth_store(generation.mvcc())?);
        let recent = RecentEvents::new(generation.mvcc().revision(), EVENT_CACHE_BYTES);

        let index = applied.index();
        let generation = ArcSwap::from_pointee(generation);
        let unverified = Marker::load(data, "state-unverified");
        let shared = Shared {
            state: State { dir: data.state(), options: options.clone(), generation, unverified },
            progress: Progress {
                applied: applied.into(),
                index: index.into(),
                watch: watch::Sender::new(index),
            },
            leases,
            auth_store: CurrentAuthStore { current: auth_store, changes: watch::Sender::new(0) },
            tokens,
            snapshots,
            applier: Applier::new(durable_log, inflight, index),
            recent,
            counters: ApplyCounters::default(),
            corruption: CorruptionTracker::new(),
            degraded,
            hash_points: HashPoints::default(),
        };
        Ok(Self { shared: Arc::new(shared) })
    }

    /// Checks, before anything is applied, that the state is not ahead of the node's own log, which would
    /// mean that the log has lost its tail.
    ///
    /// Apply waits for the log, so the state can only be legitimately ahead if the node stopped after
    /// installing a peer's snapshot and before purging the log up to it. The state then equals the snapshot,
    /// which was made durable before the state was replaced.
    ///
    /// # Errors
    /// [`StorageError::LogBehindState`] if the state is ahead.
    pub fn check_log(&self) -> Result<(), StorageError> {
        let applied = self.applied_log_id();
        let last = *self.shared.applier.durable_log.borrow();
        let installed = self.snapshots().last_log_id();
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
}
