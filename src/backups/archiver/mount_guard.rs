//! Keeps a leader from starting a new archive in the directory that an unmounted share leaves behind.
//!
//! A running node recognizes the directory by its device and inode. A restarted one knows only that it has seen its
//! cluster's archive at that path. Either way, it waits for the archive to return, or for `kvorum backup confirm`.

use kvorum_archive::Archive;

use super::Archiver;
use super::error::ArchiverError;
use crate::store::data_dir::ArchivedTo;

/// What the archiver knows about a target that is a directory.
#[derive(Debug, Default)]
pub(super) struct MountGuard {
    /// Identity of the directory when this node started, or when it last saw its cluster's archive there.
    known_dir_id: Option<(u64, u64)>,
    /// Whether that directory has held the archive, or an operator has confirmed it.
    is_trusted: bool,
    /// Whether the data directory records that the archive exists.
    is_recorded: bool,
}

impl Archiver {
    /// Records the identity of the target directory at the start.
    pub(super) async fn record_dir_id(&mut self, archive: &Archive) {
        self.mount_guard.known_dir_id = archive.dir_identity().await.ok().flatten();
    }

    /// Returns whether the target is a bucket, or still the same directory.
    pub(super) async fn is_known_dir(&mut self, archive: &Archive) -> bool {
        archive.dir_identity().await.is_ok_and(|dir_id| dir_id == self.mount_guard.known_dir_id)
    }

    /// Records that the directory `dir_id` holds the cluster's archive. A bucket has none.
    pub(super) fn record_archive_seen(&mut self, dir_id: Option<(u64, u64)>) {
        self.mount_guard.known_dir_id = dir_id;
        self.mount_guard.is_trusted = true;
        if dir_id.is_none() || self.mount_guard.is_recorded {
            return;
        }

        // A full data disk must not stop archiving, so a failure only means another attempt.
        let Ok(record) = self.archived_to() else { return };
        match record.record(&self.state.data_dir) {
            Ok(()) => self.mount_guard.is_recorded = true,
            Err(error) => tracing::debug!(%error, "failed to record that the archive exists; retrying"),
        }
    }

    /// Checks that a new archive may start in the target, which has none of this cluster. `main` is its first timeline.
    pub(super) async fn ensure_target_is_mounted(&mut self, main: &Archive) -> Result<(), ArchiverError> {
        let Some(dir_id) = self.dir_id() else { return Ok(()) };
        let record = self.archived_to()?;
        let is_other_dir = self.mount_guard.known_dir_id.is_some_and(|known| known != dir_id);
        let was_there = !self.mount_guard.is_trusted && record.is_recorded(&self.state.data_dir);
        if !is_other_dir && !was_there {
            return Ok(());
        }

        // A node that is stopping leaves the permit to the next leader.
        if self.is_stopping || !main.take_permit().await? {
            return Err(ArchiverError::Moved { cluster: record.cluster_id, target: record.url });
        }
        self.mount_guard.known_dir_id = Some(dir_id);
        self.mount_guard.is_trusted = true;
        Ok(())
    }

    fn archived_to(&self) -> Result<ArchivedTo, ArchiverError> {
        let cluster_id = self.node_handles()?.cluster_id.ok_or(ArchiverError::NotLeader)?;
        Ok(ArchivedTo { url: self.state.options.normalized_target(), cluster_id })
    }
}
