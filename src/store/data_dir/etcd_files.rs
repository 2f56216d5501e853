//! The files in etcd's data directory: restored ones, which become those of a node in its `member/kvorum`, and the
//! one that keeps etcd from starting there.
//!
//! The files that `etcdutl snapshot restore` leaves are never modified, only moved, so after a crash their
//! place shows how far the import got.

use std::fs;
use std::path::{Path, PathBuf};

use super::atomic_write::create_root;
use super::identity::{Identity, write_identity};
use super::lock::lock;
use super::{DataDir, DataDirError, sync_dir, write_atomically};
use crate::NodeId;
use crate::config::{ETCD_IMPORTED_DIR, ETCD_MEMBER_DIR, ETCD_RESTORED_DIR, etcd_data_dir};
use crate::error::StorageError;

/// Moves the output of `kvorum restore` from etcd's data directory into `root`, its `member/kvorum`. Does
/// nothing if there is none. Durable on return; an interrupted move continues at the next call.
///
/// # Errors
/// [`DataDirError`] if the directory is locked, or on I/O errors.
pub fn move_restored_into(root: &Path) -> Result<(), DataDirError> {
    let dir = etcd_data_dir(root);
    if dir == root || !dir.join("IDENTITY").exists() {
        return Ok(());
    }
    let _lock = lock(dir)?;
    create_root(root)?;
    for name in ["state", "IDENTITY"] {
        rename(&dir.join(name), &root.join(name))?;
    }
    // It is harmless if it stays.
    let _ = fs::remove_file(dir.join("LOCK"));
    Ok(())
}

/// Makes etcd refuse the data directory of the node in `root`, where it would otherwise bootstrap an empty cluster.
/// Durable on return, and idempotent.
///
/// # Errors
/// [`StorageError`] on I/O errors.
pub fn lock_out_etcd(root: &Path) -> Result<(), StorageError> {
    let member = etcd_data_dir(root).join(ETCD_MEMBER_DIR);
    if member.join("snap").is_file() {
        return Ok(());
    }
    fs::create_dir_all(&member).map_err(|error| StorageError::file("creating", &member, &error))?;
    // etcd may have left it empty.
    let _ = fs::remove_dir(member.join("snap"));
    let text =
        "This data directory is Kvorum's. This file keeps etcd from starting an empty cluster in it.\n";
    write_atomically(&member, "snap", text.as_bytes())
}

impl DataDir {
    /// Opens the data directory `root` of a node that etcd's tools restored. Unless it has an identity, first
    /// moves etcd's files into it and assigns it to node `node_id`. Durable on return.
    ///
    /// # Errors
    /// [`DataDirError`] if the directory is locked, has a newer format or a corrupt identity, or on I/O
    /// errors.
    pub fn open_restored(root: &Path, node_id: NodeId) -> Result<Self, DataDirError> {
        create_root(root)?;
        let lock = lock(root)?;
        if !root.join("IDENTITY").exists() {
            let (member, restored) =
                (etcd_data_dir(root).join(ETCD_MEMBER_DIR), root.join(ETCD_RESTORED_DIR));
            create_root(&restored)?;
            // The database goes last: the next start looks for it to find the restore.
            for name in ["wal", "snap"] {
                rename(&member.join(name), &restored.join(name))?;
            }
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
        let imported = self.root.join(ETCD_IMPORTED_DIR);
        self.restored_files().map(|files| rename(&files, &imported).map(|()| imported)).transpose()
    }
}

/// Moves `from` to `to` if it exists, and fsyncs both parents.
fn rename(from: &Path, to: &Path) -> Result<(), StorageError> {
    if from.exists() {
        fs::rename(from, to).map_err(|error| StorageError::file("moving", from, &error))?;
    }
    [to, from].into_iter().filter_map(Path::parent).try_for_each(sync_dir)
}
