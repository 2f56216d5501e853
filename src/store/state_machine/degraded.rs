//! Degraded mode, for a state that is corrupt and cannot be rebuilt yet.
//!
//! The log is intact, and the cluster may need this node for a quorum, so Raft keeps running. Entries are
//! applied for as long as possible. Apply halts at the first entry whose outcome depends on unreadable data,
//! and other nodes serve the clients. No snapshot is built, so the whole log is retained for the state that
//! replaces this one at the next start.
//!
//! The node may even become leader if no other node can, in order to replicate entries that only it has: a
//! leader that crashed with entries in flight has the longest log.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use kvorum_core::error::StorageError;
use parking_lot::Mutex;

use super::StateMachineStore;
use crate::SnapshotMeta;
use crate::store::snapshot::{self, SnapshotDir};

/// Whether the state machine is degraded, and whether apply has halted.
#[derive(Debug, Default)]
pub(super) struct DegradedMode {
    /// Whether corruption halts apply instead of stopping the node.
    is_enabled: bool,
    is_halted: AtomicBool,
    /// Whether the node runs without any state.
    has_no_state: bool,
    /// Slot for the name of a snapshot from a peer, for as long as a task waits for one.
    awaited: Mutex<Weak<Mutex<Option<String>>>>,
}

impl DegradedMode {
    /// Enables degraded mode. With `has_no_state`, apply is halted from the start.
    pub(super) fn enabled(has_no_state: bool) -> Self {
        Self {
            is_enabled: true,
            is_halted: AtomicBool::new(has_no_state),
            has_no_state,
            awaited: Mutex::default(),
        }
    }
}

/// Receives the name of an awaited snapshot once it has arrived.
#[derive(Debug, Default)]
pub struct AwaitedSnapshot(Arc<Mutex<Option<String>>>);

impl AwaitedSnapshot {
    /// Takes the name, if the snapshot has arrived.
    pub fn take(&self) -> Option<String> {
        self.0.lock().take()
    }
}

impl StateMachineStore {
    /// Returns whether the node runs without any readable state.
    pub fn has_no_state(&self) -> bool {
        self.shared.degraded.has_no_state
    }

    /// Returns whether apply has halted at an entry that depends on unreadable data.
    pub fn apply_halted(&self) -> bool {
        self.shared.degraded.is_halted.load(Ordering::Acquire)
    }

    /// Halts apply at an entry that failed with `error`.
    pub(super) fn halt_apply(&self, error: &io::Error) {
        tracing::error!(
            code = "apply_halted",
            %error,
            "apply halted at an entry that depends on unreadable data; the log keeps growing"
        );
        self.shared.degraded.is_halted.store(true, Ordering::Release);
    }

    /// Returns whether the state machine is degraded: corruption halts apply instead of stopping the node,
    /// and no snapshot is built.
    pub fn is_degraded(&self) -> bool {
        self.shared.degraded.is_enabled
    }

    /// Starts waiting for a peer's snapshot. While the result is held, an incoming snapshot is saved for the
    /// next start, which rebuilds the state from it and the log.
    pub fn await_repair_snapshot(&self) -> AwaitedSnapshot {
        let awaited = AwaitedSnapshot::default();
        *self.shared.degraded.awaited.lock() = Arc::downgrade(&awaited.0);
        awaited
    }

    /// Returns whether the next incoming snapshot is to be [saved](Self::save_repair_snapshot).
    pub fn awaits_repair_snapshot(&self) -> bool {
        self.shared.degraded.awaited.lock().strong_count() > 0
    }

    /// Saves a snapshot from a peer for the next start. Blocks on disk I/O.
    ///
    /// # Errors
    /// [`StorageError`] on I/O errors.
    pub fn save_repair_snapshot(
        &self,
        meta: &SnapshotMeta,
        received: &SnapshotDir,
    ) -> Result<(), StorageError> {
        let saved = snapshot::finish(received, meta, &self.shared.snapshots.dir)?;
        if let Some(awaited) = self.shared.degraded.awaited.lock().upgrade() {
            *awaited.lock() = Some(saved.id());
        }
        Ok(())
    }
}
