//! The files that `etcdutl snapshot restore` has left in a data folder. They are renamed twice and never
//! changed, and their name tells after a crash how far the node has come with them.

use std::fs;
use std::path::{Path, PathBuf};

use super::identity::{Identity, write_identity};
use super::lock::lock;
use super::{DataDir, DataDirError, sync_dir};
use crate::NodeId;
use crate::config::{ETCD_FILES, ETCD_FILES_KEPT, ETCD_FILES_TAKEN};
use crate::error::StorageError;

impl DataDir {
    /// Makes the restored folder `root` that of node `node_id`, unless it is a node's, and opens it. No etcd
    /// finds its files there any more. Durable when this returns.
    ///
    /// # Errors
    /// See [`DataDirError`]: locked, newer, damaged. Also when the file system refuses.
    pub fn open_restored(root: &Path, node_id: NodeId) -> Result<Self, DataDirError> {
        let lock = lock(root)?;
        if !root.join("IDENTITY").exists() {
            rename(root, ETCD_FILES, ETCD_FILES_TAKEN)?;
            write_identity(root, &Identity::of(node_id, None))?;
        }
        drop(lock);
        Self::open_stopped(root)
    }

    /// The restored files, as long as the node is no member of the cluster that begins with them.
    pub fn restored_files(&self) -> Option<PathBuf> {
        Some(self.root.join(ETCD_FILES_TAKEN)).filter(|files| files.exists())
    }

    /// Sets the restored files aside for good, and answers where; `None` if there are none. Durable when this
    /// returns.
    ///
    /// # Errors
    /// When the file system refuses.
    pub fn set_restored_aside(&self) -> Result<Option<PathBuf>, StorageError> {
        self.restored_files().map(|_| rename(&self.root, ETCD_FILES_TAKEN, ETCD_FILES_KEPT)).transpose()
    }
}

/// Renames `from` in `root`, if it is there, and answers the new path.
fn rename(root: &Path, from: &str, to: &str) -> Result<PathBuf, StorageError> {
    let (from, to) = (root.join(from), root.join(to));
    if from.exists() {
        fs::rename(&from, &to).map_err(|error| StorageError::file("moving", &from, &error))?;
    }
    sync_dir(root).map(|()| to)
}
