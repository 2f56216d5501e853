//! The files that `etcdutl snapshot restore` leaves in a data directory. They are never modified, but renamed
//! twice, so after a crash their name shows how far the import got.

use std::fs;
use std::path::{Path, PathBuf};

use super::identity::{Identity, write_identity};
use super::lock::lock;
use super::{DataDir, DataDirError, sync_dir};
use crate::NodeId;
use crate::config::{ETCD_IMPORTED_DIR, ETCD_MEMBER_DIR, ETCD_RESTORED_DIR};
use crate::error::StorageError;

impl DataDir {
    /// Opens the restored directory `root`, first assigning it to node `node_id` unless it has an identity.
    /// etcd no longer finds its files there afterwards. Durable on return.
    ///
    /// # Errors
    /// [`DataDirError`] if the directory is locked, has a newer format or a corrupt identity, or on I/O
    /// errors.
    pub fn open_restored(root: &Path, node_id: NodeId) -> Result<Self, DataDirError> {
        let lock = lock(root)?;
        if !root.join("IDENTITY").exists() {
            rename(root, ETCD_MEMBER_DIR, ETCD_RESTORED_DIR)?;
            write_identity(root, &Identity::new(node_id, None))?;
        }
        drop(lock);
        Self::open_stopped(root)
    }

    /// Returns the path of the restored files, until the node is a member of the cluster bootstrapped from
    /// them.
    pub fn restored_files(&self) -> Option<PathBuf> {
        Some(self.root.join(ETCD_RESTORED_DIR)).filter(|files| files.exists())
    }

    /// Marks the restored files as imported and returns their new path, or `None` if there are none. Durable
    /// on return.
    ///
    /// # Errors
    /// [`StorageError`] on I/O errors.
    pub fn mark_restored_imported(&self) -> Result<Option<PathBuf>, StorageError> {
        self.restored_files().map(|_| rename(&self.root, ETCD_RESTORED_DIR, ETCD_IMPORTED_DIR)).transpose()
    }
}

/// Renames `from` within `root` if it exists, and returns the new path.
fn rename(root: &Path, from: &str, to: &str) -> Result<PathBuf, StorageError> {
    let (from, to) = (root.join(from), root.join(to));
    if from.exists() {
        fs::rename(&from, &to).map_err(|error| StorageError::file("moving", &from, &error))?;
    }
    sync_dir(root).map(|()| to)
}
