//! The start of the state machine: of a sound state, and of one that is known to be damaged.

use std::sync::Arc;

use arc_swap::ArcSwap;
use tokio::sync::watch;

use super::{
    Applier, ApplyCounters, Milestones, Progress, RulesInForce, Shared, Snapshots, Standstill, State,
    StateMachineStore,
};
use crate::engine::EngineOptions;
use crate::error::StorageError;
use crate::memory_budget::InflightBytes;
use crate::store::applied_state::Applied;
use crate::store::auth_tokens::TokenTable;
use crate::store::data_dir::{DataDir, Marker};
use crate::store::event_cache::{RECENT_BYTES, RecentEvents};
use crate::store::generation::{self, Generation};
use crate::store::recovery::corruption_reports::Damage;
use crate::store::{LeaseTable, apply};
use crate::{LogId, StoredMembership};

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

    /// Opens the state in `data`, which is damaged, so that its node can take part in Raft until it gets
    /// another one. If nothing of it can be read, or the log does not lead on from it, the node goes on
    /// without any, as if all up to `committed` were applied under `membership`. Other arguments are as of
    /// [`Self::open`].
    ///
    /// # Errors
    /// When the folder can't be used for another reason.
    pub fn open_damaged(
        data: &DataDir,
        options: &EngineOptions,
        durable_log: watch::Receiver<Option<LogId>>,
        inflight: Arc<InflightBytes>,
        (purged, committed): (Option<LogId>, Option<LogId>),
        membership: StoredMembership,
    ) -> Result<Self, StorageError> {
        let options = &EngineOptions { merges: false, ..options.clone() };
        let opened = generation::open_current(&data.state(), options).and_then(|generation| {
            let applied = Applied::of(generation.store())?;
            let origin = Origin { generation, applied, standstill: Standstill::tolerated(false) };
            Self::over(data, options, origin, durable_log.clone(), Arc::clone(&inflight))
        });
        match opened {
            Ok(store) if store.applied_log_id() >= purged => return Ok(store),
            Err(error) if !error.is_damage() => return Err(error),
            Ok(_) | Err(_) => {}
        }
        let standstill = Standstill::tolerated(true);
        let generation = generation::open_void(&data.state(), options)?;
        let applied = Applied { log_id: committed.max(purged), membership };
        Self::over(data, options, Origin { generation, applied, standstill }, durable_log, inflight)
    }

    fn over(
        data: &DataDir,
        options: &EngineOptions,
        Origin { generation, applied, standstill }: Origin,
        durable_log: watch::Receiver<Option<LogId>>,
        inflight: Arc<InflightBytes>,
    ) -> Result<Self, StorageError> {
        let snapshots = Snapshots::recover(data.snapshots())?;
        let leases = LeaseTable::default();
        leases.load(generation.store())?;
        let rules = ArcSwap::from_pointee(apply::stored_rules(generation.store())?);
        let recent = RecentEvents::new(generation.store().revision(), RECENT_BYTES);
        let (index, generation) = (applied.index(), ArcSwap::from_pointee(generation));
        let copied = Marker::of(data, "state-unverified");
        let shared = Shared {
            state: State { folder: data.state(), options: options.clone(), generation, copied },
            progress: Progress {
                applied: applied.into(),
                index: index.into(),
                watch: watch::Sender::new(index),
            },
            leases,
            rules: RulesInForce { current: rules, changes: watch::Sender::new(0) },
            tokens: TokenTable::default(),
            snapshots,
            applier: Applier::new(durable_log, inflight, index),
            recent,
            counters: ApplyCounters::default(),
            damage: Damage::none(),
            standstill,
            milestones: Milestones::default(),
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
