//! The standstill of a state that is damaged and can't be made anew yet.
//!
//! The log beside it is whole, and the cluster may need its node for a majority. So Raft goes on. Whatever can be
//! applied is applied. The first entry whose outcome depends on something that can't be read is not, and
//! neither is any after it: the state stands still, and is served by others. No snapshot is built of it, so that
//! all of the log stays for the state that takes its place at the next start.
//!
//! The node may even lead, if nobody else can, to hand on what only its log has: a leader that died with
//! entries on their way has the longest log.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use futures_util::{Stream, StreamExt as _};
use openraft::storage::EntryResponder;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::{Origin, StateMachineStore};
use crate::edge::inflight::InflightBytes;
use crate::engine::EngineOptions;
use crate::error::StorageError;
use crate::store::applied::Applied;
use crate::store::data_dir::DataDir;
use crate::store::generation;
use crate::store::snapshot::{self, SnapshotDir};
use crate::{LogId, SnapshotMeta, StoredMembership, TypeConfig};

/// Whether the state may stand still, and does.
#[derive(Debug, Default)]
pub(super) struct Standstill {
    /// True if damage stops the state and not the node.
    is_tolerated: bool,
    stands: AtomicBool,
    /// True if there is nothing in place of the state.
    is_void: bool,
    /// The state that is to come from a peer, for as long as somebody waits for it.
    awaited: Mutex<Weak<Mutex<Option<String>>>>,
}

/// The name of a snapshot that somebody waits for, once it is there.
#[derive(Debug, Default)]
pub struct Awaited(Arc<Mutex<Option<String>>>);

impl Awaited {
    /// The name, if it has come.
    pub fn take(&self) -> Option<String> {
        self.0.lock().take()
    }
}

impl StateMachineStore {
    /// Opens the state in `data`, which is damaged, so that its node can take part in Raft until it gets another
    /// one. If nothing of it can be read, or the log does not lead on from it, the node goes on without any, as
    /// if all up to `committed` were applied under `membership`. Other arguments are as of [`Self::open`].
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
        let tolerated = Standstill { is_tolerated: true, ..Standstill::default() };
        let opened = generation::open_current(&data.state(), options).and_then(|generation| {
            let applied = Applied::of(generation.store())?;
            let origin = Origin { generation, applied, standstill: tolerated };
            Self::over(data, options, origin, durable_log.clone(), Arc::clone(&inflight))
        });
        match opened {
            Ok(store) if store.applied_log_id() >= purged => return Ok(store),
            Err(error) if !error.is_damage() => return Err(error),
            Ok(_) | Err(_) => {}
        }
        let (stands, awaited) = (AtomicBool::new(true), Mutex::default());
        let standstill = Standstill { is_tolerated: true, stands, is_void: true, awaited };
        let generation = generation::open_void(&data.state(), options)?;
        let applied = Applied { log_id: committed.max(purged), membership };
        Self::over(data, options, Origin { generation, applied, standstill }, durable_log, inflight)
    }

    /// True if the node has no state that anything could be read of.
    pub fn is_void(&self) -> bool {
        self.shared.standstill.is_void
    }

    /// True if entries are not applied any more, as their outcome depends on what can't be read.
    pub fn stands_still(&self) -> bool {
        self.shared.standstill.stands.load(Ordering::Acquire)
    }

    /// True if damage stops the state and not the node, and no snapshot is built.
    pub fn tolerates_damage(&self) -> bool {
        self.shared.standstill.is_tolerated
    }

    /// From now on, as long as the answer lives, a snapshot from a peer is kept for the next start, which makes
    /// the damaged state of it and of the log.
    pub fn await_state(&self) -> Awaited {
        let awaited = Awaited::default();
        *self.shared.standstill.awaited.lock() = Arc::downgrade(&awaited.0);
        awaited
    }

    /// True if the next snapshot is to be [kept](Self::keep_state).
    pub fn awaits_state(&self) -> bool {
        self.shared.standstill.awaited.lock().strong_count() > 0
    }

    /// Keeps what a peer has sent. Waits for the disk.
    ///
    /// # Errors
    /// When the file system refuses.
    pub fn keep_state(&self, meta: &SnapshotMeta, received: &SnapshotDir) -> Result<(), StorageError> {
        let kept = snapshot::finish(received, meta, &self.shared.snapshots)?;
        if let Some(awaited) = self.shared.standstill.awaited.lock().upgrade() {
            *awaited.lock() = Some(kept.id());
        }
        Ok(())
    }

    /// Stands in for a snapshot of this state, as Raft wants one behind a log that was purged. It is empty, and sent
    /// to nobody.
    pub(super) fn stand_in(&self) -> Result<(SnapshotMeta, SnapshotDir), StorageError> {
        let covers = self.shared.applied.lock().clone().into_meta();
        Ok((covers, SnapshotDir::incoming(&self.shared.snapshots, &self.next_snapshot_name())?))
    }

    /// Applies `entries`, as far as the state allows it. Those that it does not are passed over, and nobody is
    /// told an outcome of them.
    pub(super) async fn apply_or_stand_still(
        &self,
        mut entries: impl Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin,
    ) -> io::Result<()> {
        if !self.stands_still() {
            let Err(error) = self.apply_all(&mut entries).await else { return Ok(()) };
            // Raft ends with it, and tells no more than its words.
            let is_damage = self.shared.damage.note_within(&error);
            if !is_damage || !self.tolerates_damage() {
                return Err(error);
            }
            tracing::error!(%error, "the state stands still before an entry that needs what can't be read; the log goes on");
            self.shared.standstill.stands.store(true, Ordering::Release);
        }
        while let Some(entry) = entries.next().await {
            entry?;
        }
        Ok(())
    }
}
