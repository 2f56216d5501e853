//! The node's cluster state and its transitions: bootstrap, join, log loss and recovery.
//!
//! Each transition is persisted in `IDENTITY` before the node acts on it.

use std::fs;
use std::path::Path;

use kvorum_core::NodeId;
use kvorum_core::error::StorageError;

use super::atomic_write::{create_subdirs, write_atomically};
use super::identity::{FORMER_IDENTITY, Identity, force_new_cluster_at_start, read_identity, write_identity};
use super::{ClusterId, ClusterState, DataDir, DataDirError, LogPosition};

/// What the identity of a data directory says about its cluster.
#[derive(Debug, Clone, Copy, Default)]
pub struct ClusterStanding {
    /// Whether the node belongs to a cluster.
    pub has_cluster: bool,
    /// Whether it was restored or recovered, and has not formed its new cluster yet.
    pub forces_new_cluster: bool,
}

impl DataDir {
    /// Reads the identity in `root` without locking it. One that is missing or unreadable says nothing; opening the
    /// directory reports the latter.
    pub fn peek(root: &Path) -> ClusterStanding {
        read_identity(&root.join("IDENTITY")).map_or_default(|identity| ClusterStanding {
            has_cluster: identity.cluster_id.is_some(),
            forces_new_cluster: identity.force_new_cluster,
        })
    }

    /// Returns whether the node must force a new cluster from its state, which has no matching log. This ends
    /// once that cluster is [bootstrapped](Self::bootstrap).
    pub fn needs_force_new_cluster(&self) -> bool {
        self.force_new_cluster && self.cluster_state().is_none()
    }

    /// Returns whether a [recovery](Self::begin_recovery) was incomplete when the directory was opened. The
    /// node does not start until one has finished.
    pub fn is_recovery_incomplete(&self) -> bool {
        self.recovery_in_progress
    }

    /// Returns whether a recovery has completed in this directory, or was [skipped on a sole
    /// member](Self::mark_sole_member).
    pub fn was_recovered(&self) -> bool {
        !self.recovery_in_progress && self.root.join(FORMER_IDENTITY).exists()
    }

    /// Blocks the node from starting until the directory is marked to [force a new
    /// cluster](force_new_cluster_at_start), because from now on its state may contain entries that its cluster never
    /// committed. Saves the current identity as `IDENTITY.old`. Durable on return, and idempotent.
    ///
    /// # Errors
    /// [`DataDirError`] if the identity cannot be read or written.
    pub fn begin_recovery(&self) -> Result<(), DataDirError> {
        let path = self.root.join("IDENTITY");
        let identity = read_identity(&path)?;
        if !identity.recovery_in_progress {
            let former = fs::read(&path).map_err(|error| StorageError::file("reading", &path, &error))?;
            write_atomically(&self.root, FORMER_IDENTITY, &former)?;
            write_identity(&self.root, &Identity { recovery_in_progress: true, ..identity })?;
        }
        Ok(create_subdirs(&self.root)?)
    }

    /// Records that a new cluster was to be forced while this node was the only member. The directory then
    /// counts as [recovered](Self::was_recovered), so that a later start does not drop members that have
    /// joined since. Durable on return, and idempotent.
    ///
    /// # Errors
    /// [`StorageError`] if the identity cannot be read or copied.
    pub fn mark_sole_member(&self) -> Result<(), StorageError> {
        if self.root.join(FORMER_IDENTITY).exists() {
            return Ok(());
        }
        let path = self.root.join("IDENTITY");
        let identity = fs::read(&path).map_err(|error| StorageError::file("reading", &path, &error))?;
        write_atomically(&self.root, FORMER_IDENTITY, &identity)
    }

    /// Returns the node's cluster state, or `None` if it belongs to no cluster.
    pub fn cluster_state(&self) -> Option<ClusterState> {
        *self.cluster_state.lock()
    }

    /// Records that this node has bootstrapped `cluster_id`. Durable on return.
    ///
    /// # Errors
    /// [`DataDirError::OtherCluster`] if it belongs to another cluster.
    pub fn bootstrap(&self, cluster_id: ClusterId) -> Result<(), DataDirError> {
        self.set_cluster(ClusterState { cluster_id, joined: false, vote_after: None })
    }

    /// Records that this node has joined `cluster_id`, whose log extends to `end` (`None` if it has no log
    /// yet). Durable on return.
    ///
    /// # Errors
    /// [`DataDirError::OtherCluster`] if it belongs to another cluster.
    pub fn join(&self, cluster_id: ClusterId, end: Option<LogPosition>) -> Result<(), DataDirError> {
        self.set_cluster(ClusterState { cluster_id, joined: true, vote_after: end })
    }

    fn set_cluster(&self, wanted: ClusterState) -> Result<(), DataDirError> {
        let mut cluster_state = self.cluster_state.lock();
        match *cluster_state {
            Some(current) if current.cluster_id == wanted.cluster_id => Ok(()),
            Some(current) => {
                Err(DataDirError::OtherCluster { mine: current.cluster_id, other: wanted.cluster_id })
            }
            None => {
                self.write(&mut cluster_state, wanted)?;
                if wanted.joined {
                    tracing::info!(cluster = %wanted.cluster_id, "joined a cluster");
                }
                Ok(())
            }
        }
    }

    /// Records that the log has lost acknowledged entries and must reach `end` before the node votes again.
    /// Durable on return.
    ///
    /// # Errors
    /// [`DataDirError::Storage`] if the write fails. The position then still applies until the process exits.
    pub fn require_catch_up(&self, end: LogPosition) -> Result<(), DataDirError> {
        let mut cluster_state = self.cluster_state.lock();
        let Some(current) = cluster_state.as_mut().filter(|current| current.vote_after < Some(end)) else {
            return Ok(());
        };
        current.vote_after = Some(end);
        Ok(write_identity(&self.root, &Identity::new(self.node_id, Some(*current)))?)
    }

    /// Records that the log has `reached` a position, which completes the catch-up unless its target has
    /// moved further. Durable on return.
    ///
    /// # Errors
    /// [`DataDirError::Storage`] if the write fails.
    pub fn mark_caught_up(&self, reached: LogPosition) -> Result<(), DataDirError> {
        let mut cluster_state = self.cluster_state.lock();
        match *cluster_state {
            Some(current) if current.vote_after.is_some_and(|end| end <= reached) => {
                *self.caught_up_to.lock() = current.vote_after;
                self.write(&mut cluster_state, ClusterState { vote_after: None, ..current })
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Returns the position up to which the node is being refilled, or was last refilled since the
    /// directory was opened. The log reaches it before the state machine does.
    pub fn refill_target(&self) -> Option<LogPosition> {
        self.cluster_state()?.vote_after.or_else(|| *self.caught_up_to.lock())
    }

    /// Resets the cluster state to that of an empty directory, because the log is gone, along with the node's
    /// vote and the entries that it acknowledged. Durable on return.
    ///
    /// # Errors
    /// [`DataDirError::LostLog`], with nothing changed, if state or snapshots remain: the log may be on an
    /// unmounted disk. [`DataDirError::Storage`] on I/O errors.
    pub fn reset_after_log_loss(&self) -> Result<(), DataDirError> {
        let mut cluster_state = self.cluster_state.lock();
        let Some(lost) = *cluster_state else { return Ok(()) };
        for subdir in [self.state(), self.snapshots()] {
            let mut entries = fs::read_dir(&subdir)
                .map_err(|error| StorageError::file("reading the directory", &subdir, &error))?;
            // A fresh file system contains `lost+found`.
            if entries.any(|entry| !entry.is_ok_and(|entry| entry.file_name() == "lost+found")) {
                return Err(DataDirError::LostLog(self.log()));
            }
        }
        write_identity(&self.root, &Identity::new(self.node_id, None))?;
        *cluster_state = None;
        tracing::warn!(
            code = "data_dir_lost",
            cluster = %lost.cluster_id,
            "Raft log is missing from the data directory; this node rejoins once a leader readmits it, and votes once it has caught up"
        );
        Ok(())
    }

    fn write(
        &self,
        cluster_state: &mut Option<ClusterState>,
        wanted: ClusterState,
    ) -> Result<(), DataDirError> {
        write_identity(&self.root, &Identity::new(self.node_id, Some(wanted)))?;
        *cluster_state = Some(wanted);
        Ok(())
    }
}

/// Assigns the directory `root` to node `node_id` if it was restored and never started, since a restore has
/// to pick some node id. Does nothing to any other directory, or if there is none.
///
/// # Errors
/// [`DataDirError`] if the directory is locked, has a newer format or a corrupt identity, or on I/O errors.
pub fn claim_restored(root: &Path, node_id: NodeId) -> Result<(), DataDirError> {
    let path = root.join("IDENTITY");
    // Check without the lock, which a running node holds.
    if !path.exists() || !read_identity(&path)?.force_new_cluster {
        return Ok(());
    }
    let data = DataDir::open_stopped(root)?;
    // A recovered node keeps its id.
    if data.needs_force_new_cluster() && !data.is_recovery_incomplete() && !data.was_recovered() {
        force_new_cluster_at_start(root, node_id)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reopen_keeps_node_and_cluster() {
        let tmp = tempfile::tempdir().unwrap();
        let root = tmp.path().join("data");
        let dir = DataDir::open(&root, 7).unwrap();
        assert_eq!(dir.cluster_state(), None);
        let end = Some(LogPosition { term: 3, index: 70 });
        dir.join(ClusterId(0xabc), end).unwrap();
        drop(dir);
        let dir = DataDir::open(&root, 7).unwrap();
        let joined = ClusterState { cluster_id: ClusterId(0xabc), joined: true, vote_after: end };
        assert_eq!(dir.cluster_state(), Some(joined));
        // Joining again is a no-op, and a completed catch-up is permanent.
        dir.join(ClusterId(0xabc), None).unwrap();
        assert_eq!(dir.cluster_state(), Some(joined));
        dir.mark_caught_up(dir.refill_target().unwrap()).unwrap();
        drop(dir);
        let dir = DataDir::open(&root, 7).unwrap();
        assert_eq!(dir.cluster_state(), Some(ClusterState { vote_after: None, ..joined }));
    }

    #[test]
    fn join_of_other_cluster_is_rejected() {
        let tmp = tempfile::tempdir().unwrap();
        let dir = DataDir::open(tmp.path(), 1).unwrap();
        dir.bootstrap(ClusterId(1)).unwrap();
        dir.join(ClusterId(1), None).unwrap();
        assert!(matches!(dir.join(ClusterId(2), None), Err(DataDirError::OtherCluster { .. })));
        let bootstrapped = ClusterState { cluster_id: ClusterId(1), joined: false, vote_after: None };
        assert_eq!(dir.cluster_state(), Some(bootstrapped));
    }

    #[test]
    fn force_new_cluster_flag_persists_until_bootstrap() {
        let tmp = tempfile::tempdir().unwrap();
        force_new_cluster_at_start(tmp.path(), 4).unwrap();
        for _ in 0..2 {
            let dir = DataDir::open(tmp.path(), 4).unwrap();
            assert!(dir.needs_force_new_cluster() && dir.cluster_state().is_none());
        }
        let dir = DataDir::open(tmp.path(), 4).unwrap();
        dir.bootstrap(ClusterId(1)).unwrap();
        assert!(!dir.needs_force_new_cluster());
        drop(dir);
        let identity = fs::read_to_string(tmp.path().join("IDENTITY")).unwrap();
        assert!(!identity.contains("force_new_cluster"), "{identity}");
        assert!(!DataDir::open(tmp.path(), 4).unwrap().needs_force_new_cluster());
    }

    #[test]
    fn restored_dir_is_claimed_by_first_node_to_start() {
        let tmp = tempfile::tempdir().unwrap();
        let owner = || read_identity(&tmp.path().join("IDENTITY")).map(|identity| identity.node_id);
        claim_restored(tmp.path(), 9).unwrap();
        assert!(owner().is_err(), "no identity is created");
        force_new_cluster_at_start(tmp.path(), 1).unwrap();
        claim_restored(tmp.path(), 9).unwrap();
        let dir = DataDir::open(tmp.path(), 9).unwrap();
        assert!(dir.needs_force_new_cluster());
        dir.bootstrap(ClusterId(7)).unwrap();
        drop(dir);
        claim_restored(tmp.path(), 8).unwrap();
        assert_eq!(owner().unwrap(), 9, "the node has already started");
        DataDir::open(tmp.path(), 9).unwrap().begin_recovery().unwrap();
        force_new_cluster_at_start(tmp.path(), 9).unwrap();
        claim_restored(tmp.path(), 8).unwrap();
        assert_eq!(owner().unwrap(), 9, "the directory was recovered");
    }

    #[test]
    fn interrupted_recovery_blocks_start_and_can_be_resumed() {
        let tmp = tempfile::tempdir().unwrap();
        assert!(matches!(DataDir::open_stopped(tmp.path()), Err(DataDirError::Missing(_))));
        DataDir::open(tmp.path(), 1).unwrap().bootstrap(ClusterId(7)).unwrap();
        let former = fs::read(tmp.path().join("IDENTITY")).unwrap();
        for _ in 0..2 {
            let dir = DataDir::open_stopped(tmp.path()).unwrap();
            assert_eq!((dir.node_id(), dir.cluster_state().unwrap().cluster_id), (1, ClusterId(7)));
            assert_eq!(dir.is_recovery_incomplete(), tmp.path().join(FORMER_IDENTITY).exists());
            assert!(!dir.was_recovered());
            dir.begin_recovery().unwrap();
            drop(dir);
            assert_eq!(fs::read(tmp.path().join(FORMER_IDENTITY)).unwrap(), former);
            assert!(matches!(DataDir::open(tmp.path(), 1), Err(DataDirError::RecoveryIncomplete(_))));
        }
        force_new_cluster_at_start(tmp.path(), 1).unwrap();
        let dir = DataDir::open(tmp.path(), 1).unwrap();
        assert!(dir.needs_force_new_cluster() && dir.was_recovered());
    }
}
