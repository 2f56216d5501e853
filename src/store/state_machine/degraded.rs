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

use super::StateMachineStore;
use crate::error::StorageError;
use crate::store::snapshot::{self, SnapshotDir};
use crate::{SnapshotMeta, TypeConfig};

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

impl Standstill {
    /// For a state that is known to be damaged. One that `is_void` stands still from the start.
    pub(super) fn tolerated(is_void: bool) -> Self {
        Self { is_tolerated: true, stands: AtomicBool::new(is_void), is_void, awaited: Mutex::default() }
    }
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
        let kept = snapshot::finish(received, meta, &self.shared.snapshots.folder)?;
        if let Some(awaited) = self.shared.standstill.awaited.lock().upgrade() {
            *awaited.lock() = Some(kept.id());
        }
        Ok(())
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
            tracing::error!(%error, "applying has stopped at an entry that needs unreadable data; the log keeps growing");
            self.shared.standstill.stands.store(true, Ordering::Release);
        }
        while let Some(entry) = entries.next().await {
            entry?;
        }
        Ok(())
    }
}
