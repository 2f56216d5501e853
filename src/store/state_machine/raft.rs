//! Openraft's calls of the state machine.

use std::io;

use futures_util::Stream;
use openraft::OptionalSend;
use openraft::alias::SnapshotOf;
use openraft::storage::{EntryResponder, RaftStateMachine};

use super::StateMachineStore;
use super::batch::off_the_runtime;
use crate::store::snapshot::SnapshotDir;
use crate::{LogId, SnapshotMeta, StoredMembership, TypeConfig};

impl RaftStateMachine<TypeConfig> for StateMachineStore {
    type SnapshotData = SnapshotDir;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let applied = self.shared.progress.applied.lock().clone();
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
    /// past the bound that [`demand`](super::Snapshots::demand) tells of, for a follower that
    /// can't take a snapshot must not fill this node's disk.
    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<Self> {
        let is_overdue = self.snapshots().take_overdue();
        let may_build = !self.tolerates_damage() && (is_overdue || !self.snapshots().is_sending());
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
        let current =
            if self.tolerates_damage() { Some(self.stand_in()?) } else { self.snapshots().newest() };
        Ok(current.map(|(meta, snapshot)| openraft::storage::Snapshot { meta, snapshot }))
    }
}
