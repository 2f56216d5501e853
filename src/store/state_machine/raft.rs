//! Implements Openraft's state machine trait.

use std::io;

use futures_util::{Stream, StreamExt as _};
use openraft::OptionalSend;
use openraft::alias::SnapshotOf;
use openraft::storage::{EntryResponder, RaftStateMachine};

use super::StateMachineStore;
use crate::store::snapshot::SnapshotDir;
use crate::tasks::run_blocking;
use crate::{LogId, SnapshotMeta, StoredMembership, TypeConfig};

impl RaftStateMachine<TypeConfig> for StateMachineStore {
    type SnapshotData = SnapshotDir;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let applied = self.shared.progress.applied.lock().clone();
        Ok((applied.log_id, applied.membership))
    }

    /// Applies `entries` until apply halts. The remaining entries are skipped, and get no response.
    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        if !self.apply_halted() {
            let Err(error) = self.apply_all(&mut entries).await else { return Ok(()) };
            // Record it here, because Raft stops on this error and keeps only its message.
            let is_corruption = self.shared.corruption.record_io(&error);
            if !is_corruption || !self.is_degraded() {
                return Err(error);
            }
            self.halt_apply(&error);
        }
        while let Some(entry) = entries.next().await {
            entry?;
        }
        Ok(())
    }

    /// Defers a new snapshot while the current one is being sent. The log is purged after each snapshot, and
    /// a follower needs the log that follows the one it receives, or it would need another snapshot,
    /// indefinitely. The deferral ends once a snapshot is [requested](super::Snapshots::request) as overdue,
    /// so that a follower that cannot install one does not fill this node's disk.
    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<Self> {
        let is_overdue = self.snapshots().take_overdue();
        let may_build = !self.is_degraded() && (is_overdue || !self.snapshots().is_sending());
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
        run_blocking(true, || self.install(meta, &snapshot))?;
        tracing::info!(log_id = ?meta.last_log_id, "installed a snapshot from a peer");
        Ok(())
    }

    async fn get_current_snapshot(
        &mut self,
    ) -> Result<Option<SnapshotOf<TypeConfig, SnapshotDir>>, io::Error> {
        let current =
            if self.is_degraded() { Some(self.placeholder_snapshot()?) } else { self.snapshots().newest() };
        Ok(current.map(|(meta, snapshot)| openraft::storage::Snapshot { meta, snapshot }))
    }
}
