//! The node's place in a cluster, and all that changes it: founding, joining, a lost log and a recovery.
//!
//! Each change is in the file `IDENTITY` before the node acts on it.

use std::fs;
use std::path::Path;

use super::atomic_write::{create_folders, write_atomically};
use super::identity::{FORMER_IDENTITY, Identity, read_identity, refound_at_start, write_identity};
use super::{Belonging, ClusterId, DataDir, DataDirError, LogPosition};
use crate::NodeId;
use crate::error::StorageError;

impl DataDir {
    /// Whether the node is to make a new cluster of its state, to which no log belongs. It is over once
    /// that one is [founded](Self::found).
    pub fn refounds(&self) -> bool {
        self.refounds && self.belonging().is_none()
    }

    /// Whether [a recovery](Self::begin_recovery) of the folder had been interrupted when it was opened. The
    /// node does not start until one has ended.
    pub fn is_half_recovered(&self) -> bool {
        self.recovers
    }

    /// Whether the folder was recovered once, and that has ended; or had [nobody to leave](Self::note_alone).
    pub fn was_recovered(&self) -> bool {
        !self.recovers && self.root.join(FORMER_IDENTITY).exists()
    }

    /// Whether the node's cluster was made of what it had as a member of `cluster`, which it has left with
    /// that: by a [recovery](Self::begin_recovery).
    pub fn has_left(&self, cluster: ClusterId) -> bool {
        self.former == Some(cluster) && self.belonging().is_none_or(|it| it.cluster_id != cluster)
    }

    /// Keeps the node from starting until its folder is to be [refounded](refound_at_start): its state
    /// may hold from now on what its cluster never committed. The identity stays beside the new one, as
    /// `IDENTITY.old`. Durable when this returns, and may be repeated.
    ///
    /// # Errors
    /// When the identity can't be read, or the file system refuses.
    pub fn begin_recovery(&self) -> Result<(), DataDirError> {
        let path = self.root.join("IDENTITY");
        let identity = read_identity(&path)?;
        if !identity.recovery_in_progress {
            let former = fs::read(&path).map_err(|error| StorageError::file("reading", &path, &error))?;
            write_atomically(&self.root, FORMER_IDENTITY, &former)?;
            write_identity(&self.root, &Identity { recovery_in_progress: true, ..identity })?;
        }
        Ok(create_folders(&self.root)?)
    }

    /// Notes that the node was to leave its cluster when there was nobody to leave. The folder counts as
    /// [recovered](Self::was_recovered) from now on, so that no later start leaves those behind that have
    /// joined since. Durable when this returns, and may be repeated.
    ///
    /// # Errors
    /// When the identity can't be read, or the file system refuses.
    pub fn note_alone(&self) -> Result<(), StorageError> {
        if self.root.join(FORMER_IDENTITY).exists() {
            return Ok(());
        }
        let path = self.root.join("IDENTITY");
        let identity = fs::read(&path).map_err(|error| StorageError::file("reading", &path, &error))?;
        write_atomically(&self.root, FORMER_IDENTITY, &identity)
    }

    /// The cluster this node belongs to, once it does.
    pub fn belonging(&self) -> Option<Belonging> {
        *self.belonging.lock()
    }

    /// Founds `cluster_id`, to which the node then belongs. Durable when this
    /// returns.
    ///
    /// # Errors
    /// [`DataDirError::OtherCluster`] when it belongs to another cluster.
    pub fn found(&self, cluster_id: ClusterId) -> Result<(), DataDirError> {
        self.belong(Belonging { cluster_id, adopted: false, vote_after: None })
    }

    /// Joins `cluster_id`, whose log reaches to `end`; without one it has no log yet.
    /// Durable when this returns.
    ///
    /// # Errors
    /// [`DataDirError::OtherCluster`] when it belongs to another cluster.
    pub fn join(&self, cluster_id: ClusterId, end: Option<LogPosition>) -> Result<(), DataDirError> {
        self.belong(Belonging { cluster_id, adopted: true, vote_after: end })
    }

    fn belong(&self, wanted: Belonging) -> Result<(), DataDirError> {
        let mut belonging = self.belonging.lock();
        match *belonging {
            Some(mine) if mine.cluster_id == wanted.cluster_id => Ok(()),
            Some(mine) => Err(DataDirError::OtherCluster { mine: mine.cluster_id, other: wanted.cluster_id }),
            None => {
                self.write(&mut belonging, wanted)?;
                if wanted.adopted {
                    tracing::info!(cluster = %wanted.cluster_id, "joined a cluster");
                }
                Ok(())
            }
        }
    }

    /// Records that the log has lost acknowledged entries and must reach `end` before the node votes again.
    /// Durable when this returns.
    ///
    /// # Errors
    /// When the file system refuses. The position then holds until the process ends.
    pub fn require_catch_up(&self, end: LogPosition) -> Result<(), DataDirError> {
        let mut belonging = self.belonging.lock();
        let Some(mine) = belonging.as_mut().filter(|mine| mine.vote_after < Some(end)) else {
            return Ok(());
        };
        mine.vote_after = Some(end);
        Ok(write_identity(&self.root, &Identity::of(self.node_id, Some(*mine)))?)
    }

    /// Records that the log has `reached` a position, which ends a catch-up unless that goes further by now.
    /// Durable when this returns.
    ///
    /// # Errors
    /// When the file system refuses.
    pub fn has_caught_up(&self, reached: LogPosition) -> Result<(), DataDirError> {
        let mut belonging = self.belonging.lock();
        match *belonging {
            Some(mine) if mine.vote_after.is_some_and(|end| end <= reached) => {
                *self.caught_up_to.lock() = mine.vote_after;
                self.write(&mut belonging, Belonging { vote_after: None, ..mine })
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Returns the position up to which the node is being refilled, or was last refilled since the
    /// directory was opened. The log reaches it before the state machine does.
    pub fn refill_target(&self) -> Option<LogPosition> {
        self.belonging()?.vote_after.or_else(|| *self.caught_up_to.lock())
    }

    /// Leaves the cluster, as an empty folder would have it: the log is gone, and with it what the
    /// node voted and confirmed. Durable when this returns.
    ///
    /// # Errors
    /// [`DataDirError::LostLog`], and nothing is changed, when state or snapshots are left: the log
    /// may be on a disk that is missing. Also when the file system refuses.
    pub fn has_lost_its_log(&self) -> Result<(), DataDirError> {
        let mut belonging = self.belonging.lock();
        let Some(lost) = *belonging else { return Ok(()) };
        for rest in [self.state(), self.snapshots()] {
            let mut entries = fs::read_dir(&rest)
                .map_err(|error| StorageError::file("reading the folder", &rest, &error))?;
            // A new file system has a folder of its own.
            if entries.any(|entry| !entry.is_ok_and(|entry| entry.file_name() == "lost+found")) {
                return Err(DataDirError::LostLog(self.log()));
            }
        }
        write_identity(&self.root, &Identity::of(self.node_id, None))?;
        *belonging = None;
        tracing::warn!(
            cluster = %lost.cluster_id,
            "the Raft log is gone from this node's data folder; the node takes part again once a leader has let it in, and votes when it has everything"
        );
        Ok(())
    }

    fn write(&self, belonging: &mut Option<Belonging>, wanted: Belonging) -> Result<(), DataDirError> {
        write_identity(&self.root, &Identity::of(self.node_id, Some(wanted)))?;
        *belonging = Some(wanted);
        Ok(())
    }
}

/// Gives the folder `root` to node `node_id` if it was restored and never started: a restore has to name some
/// node. Nothing happens to any other folder, nor where there is none.
///
/// # Errors
/// See [`DataDirError`]: locked, newer, damaged. Also when the file system refuses.
pub fn claim_restored(root: &Path, node_id: NodeId) -> Result<(), DataDirError> {
    let path = root.join("IDENTITY");
    // Without the lock, which the folder of a running node has.
    if !path.exists() || !read_identity(&path)?.force_new_cluster {
        return Ok(());
    }
    let data = DataDir::open_stopped(root)?;
    // A survivor is the member that it was.
    if data.refounds() && !data.is_half_recovered() && !data.was_recovered() {
        refound_at_start(root, node_id)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reopening_keeps_node_and_cluster() {
        let tmp = tempfile::tempdir().unwrap();
        let root = tmp.path().join("data");
        let dir = DataDir::open(&root, 7).unwrap();
        assert_eq!(dir.belonging(), None);
        let end = Some(LogPosition { term: 3, index: 70 });
        dir.join(ClusterId(0xabc), end).unwrap();
        drop(dir);
        let dir = DataDir::open(&root, 7).unwrap();
        let joined = Belonging { cluster_id: ClusterId(0xabc), adopted: true, vote_after: end };
        assert_eq!(dir.belonging(), Some(joined));
        // Joining again changes nothing of it, and having caught up is for good.
        dir.join(ClusterId(0xabc), None).unwrap();
        assert_eq!(dir.belonging(), Some(joined));
        dir.has_caught_up(dir.refill_target().unwrap()).unwrap();
        drop(dir);
        let dir = DataDir::open(&root, 7).unwrap();
        assert_eq!(dir.belonging(), Some(Belonging { vote_after: None, ..joined }));
    }

    #[test]
    fn another_cluster_is_refused() {
        let tmp = tempfile::tempdir().unwrap();
        let dir = DataDir::open(tmp.path(), 1).unwrap();
        dir.found(ClusterId(1)).unwrap();
        dir.join(ClusterId(1), None).unwrap();
        assert!(matches!(dir.join(ClusterId(2), None), Err(DataDirError::OtherCluster { .. })));
        let founded = Belonging { cluster_id: ClusterId(1), adopted: false, vote_after: None };
        assert_eq!(dir.belonging(), Some(founded));
    }

    #[test]
    fn a_folder_that_is_to_be_refounded_is_so_until_a_cluster_is_founded() {
        let tmp = tempfile::tempdir().unwrap();
        refound_at_start(tmp.path(), 4).unwrap();
        for _ in 0..2 {
            let dir = DataDir::open(tmp.path(), 4).unwrap();
            assert!(dir.refounds() && dir.belonging().is_none());
        }
        let dir = DataDir::open(tmp.path(), 4).unwrap();
        dir.found(ClusterId(1)).unwrap();
        assert!(!dir.refounds());
        drop(dir);
        let identity = fs::read_to_string(tmp.path().join("IDENTITY")).unwrap();
        assert!(!identity.contains("force_new_cluster"), "{identity}");
        assert!(!DataDir::open(tmp.path(), 4).unwrap().refounds());
    }

    #[test]
    fn a_restored_folder_becomes_that_of_the_member_which_starts_with_it() {
        let tmp = tempfile::tempdir().unwrap();
        let owner = || read_identity(&tmp.path().join("IDENTITY")).map(|identity| identity.node_id);
        claim_restored(tmp.path(), 9).unwrap();
        assert!(owner().is_err(), "nothing is made");
        refound_at_start(tmp.path(), 1).unwrap();
        claim_restored(tmp.path(), 9).unwrap();
        let dir = DataDir::open(tmp.path(), 9).unwrap();
        assert!(dir.refounds());
        dir.found(ClusterId(7)).unwrap();
        drop(dir);
        claim_restored(tmp.path(), 8).unwrap();
        assert_eq!(owner().unwrap(), 9, "it has started");
        DataDir::open(tmp.path(), 9).unwrap().begin_recovery().unwrap();
        refound_at_start(tmp.path(), 9).unwrap();
        claim_restored(tmp.path(), 8).unwrap();
        assert_eq!(owner().unwrap(), 9, "it was recovered");
    }

    #[test]
    fn a_folder_whose_recovery_was_interrupted_is_opened_to_go_on_with_that_alone() {
        let tmp = tempfile::tempdir().unwrap();
        assert!(matches!(DataDir::open_stopped(tmp.path()), Err(DataDirError::Missing(_))));
        DataDir::open(tmp.path(), 1).unwrap().found(ClusterId(7)).unwrap();
        let former = fs::read(tmp.path().join("IDENTITY")).unwrap();
        for _ in 0..2 {
            let dir = DataDir::open_stopped(tmp.path()).unwrap();
            assert_eq!((dir.node_id(), dir.belonging().unwrap().cluster_id), (1, ClusterId(7)));
            assert_eq!(dir.is_half_recovered(), tmp.path().join(FORMER_IDENTITY).exists());
            assert!(!dir.was_recovered());
            dir.begin_recovery().unwrap();
            drop(dir);
            assert_eq!(fs::read(tmp.path().join(FORMER_IDENTITY)).unwrap(), former);
            assert!(matches!(DataDir::open(tmp.path(), 1), Err(DataDirError::HalfRecovered(_))));
        }
        refound_at_start(tmp.path(), 1).unwrap();
        let dir = DataDir::open(tmp.path(), 1).unwrap();
        assert!(dir.refounds() && dir.was_recovered());
    }
}
