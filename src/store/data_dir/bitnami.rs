//! Keeps a node's files out of reach of Bitnami's entry script, which a `helm rollback` brings back. When etcd cannot
//! start on `/bitnami/etcd/data`, that script deletes the directory or its contents, but nothing beside it.
//!
//! ```text
//! bitnami/etcd/kvorum.ID/              the node's data directory, with a random ID
//! bitnami/etcd/data/member/kvorum      a relative symlink to it, by which every release and command finds it
//! bitnami/etcd/data/member/kvorum.new  that symlink, while the directory moves
//! ```
//!
//! Only the symlink makes a directory the node's. One that has lost it is never adopted, because etcd or another node
//! may have served since, and never deleted, because it may be the last copy.
//!
//! Nothing moves across a mount point, or while `ETCD_DAEMON_USER` is set. 0.1.0 follows the symlink too.

use std::fs;
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf, absolute};

use kvorum_config::{BITNAMI_DATA_DIR, ETCD_NODE_DIR};
use kvorum_core::error::StorageError;

use super::atomic_write::sync_dir;

const PREFIX: &str = "kvorum.";
/// The path from `member` to the volume.
const TO_VOLUME: &str = "../..";

/// Under Bitnami's layout, moves the data directory `root` beside etcd's, and links to it. If it cannot move, it stays
/// and the node warns. The caller must hold its lock, and have no database open. Idempotent, and durable on return.
///
/// # Errors
/// [`StorageError`] if the directory has moved, but the link is not in place. [`finish_move`] completes that.
pub fn move_out_of_bitnami_dir(root: &Path) -> Result<(), StorageError> {
    let layout = Path::new(BITNAMI_DATA_DIR).join(ETCD_NODE_DIR);
    if !absolute(root).is_ok_and(|root| root.ends_with(layout)) {
        return Ok(());
    }

    if !root.is_symlink()
        && let Err(error) = begin_move(root)
        && root.exists()
    {
        // It leads nowhere, so it is harmless if it stays.
        let _ = fs::remove_file(pending_link(root));
        let detail = format!(
            "Bitnami's entry script would delete this node's files, which cannot move beside the data directory: {error}; mount a writable volume at /bitnami/etcd, or never start Bitnami's image on it"
        );
        tracing::warn!(code = "config_warning", detail, "configuration warning");
    }
    finish_move(root)?;

    for dir in unused_dirs(root) {
        let detail = format!(
            "{} holds the files of an earlier node, and is not used; delete it once the cluster has all data, or put it back as docs/how-to/take-over-etcd.md describes",
            dir.display()
        );
        tracing::warn!(code = "config_warning", detail, "configuration warning");
    }
    Ok(())
}

/// Moves `root` to the top of the volume. A rename never crosses a mount point, so the files cannot end up in the
/// container's own file system.
fn begin_move(root: &Path) -> io::Result<()> {
    let id = getrandom::u64().map_err(|error| io::Error::other(error.to_string()))?;
    let target = Path::new(TO_VOLUME).join(format!("{PREFIX}{id:016x}"));

    // The link comes first, so that no crash leaves the files without one. An earlier attempt may have left its own.
    let link = pending_link(root);
    let _ = fs::remove_file(&link);
    symlink(&target, &link)?;
    sync_dir(&root.with_file_name(""))?;
    fs::rename(root, root.with_file_name("").join(target))
}

/// Puts the link at `root` in place if its directory has moved without that. Until then, the node would seem empty.
///
/// # Errors
/// [`StorageError`] on I/O errors. The call can be retried.
pub fn finish_move(root: &Path) -> Result<(), StorageError> {
    let link = pending_link(root);
    let has_moved = link.is_symlink() && link.exists() && root.symlink_metadata().is_err();
    if !has_moved {
        return Ok(());
    }
    sync_dir(&volume(root))?;
    fs::rename(&link, root).map_err(|error| StorageError::file("moving", &link, &error))?;
    sync_dir(&root.with_file_name(""))
}

/// Returns the data directories on the volume that `root` does not link to.
fn unused_dirs(root: &Path) -> Vec<PathBuf> {
    let Ok(own) = fs::canonicalize(root) else { return Vec::new() };
    let entries = fs::read_dir(volume(root)).into_iter().flatten().flatten();
    let named = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(PREFIX));
    let dirs = named.filter_map(|entry| fs::canonicalize(entry.path()).ok());
    dirs.filter(|dir| *dir != own && dir.join("IDENTITY").exists()).collect()
}

fn volume(root: &Path) -> PathBuf {
    root.with_file_name("").join(TO_VOLUME)
}

fn pending_link(root: &Path) -> PathBuf {
    root.with_extension("new")
}

#[cfg(test)]
mod tests {
    use kvorum_config::{etcd_data_dir, locate_data_dir};

    use super::super::{DataDir, DataDirError, reserve};
    use super::*;

    /// Creates the directory of node 1 where 0.1.0 has it, for the `--data-dir` of this name in `top`.
    fn create(top: &Path, data_dir: &str) -> PathBuf {
        let root = top.join(data_dir).join(ETCD_NODE_DIR);
        drop(DataDir::open(&root, 1).unwrap());
        root
    }

    #[test]
    fn bitnami_dir_moves_once_and_is_found_through_its_link() {
        let top = tempfile::tempdir().unwrap();
        let root = create(top.path(), BITNAMI_DATA_DIR);
        let data = DataDir::open(&root, 1).unwrap();
        move_out_of_bitnami_dir(&root).unwrap();
        assert!(matches!(DataDir::open(&root, 1), Err(DataDirError::Locked(_))));
        drop(data);

        let target = fs::read_link(&root).unwrap();
        move_out_of_bitnami_dir(&root).unwrap();
        assert_eq!(fs::read_link(&root).unwrap(), target);
        assert!(unused_dirs(&root).is_empty());
        assert!(matches!(reserve(etcd_data_dir(&root)), Err(DataDirError::AlreadyExists(_))));

        // The volume may be mounted elsewhere for a recovery.
        fs::rename(top.path().join("bitnami/etcd"), top.path().join("mnt")).unwrap();
        assert_eq!(
            DataDir::open_stopped(&locate_data_dir(&top.path().join("mnt/data"))).unwrap().node_id(),
            1
        );
    }

    #[test]
    fn bitnami_dir_that_has_lost_its_link_is_kept_and_not_adopted() {
        let top = tempfile::tempdir().unwrap();
        let root = create(top.path(), BITNAMI_DATA_DIR);
        move_out_of_bitnami_dir(&root).unwrap();
        let kept = fs::canonicalize(&root).unwrap();
        fs::remove_dir_all(etcd_data_dir(&root)).unwrap();

        finish_move(&root).unwrap();
        let _other = DataDir::open(&root, 2).unwrap();
        move_out_of_bitnami_dir(&root).unwrap();
        assert_eq!(DataDir::open_stopped(&kept).unwrap().node_id(), 1);
        assert_eq!(unused_dirs(&root), [kept]);
    }

    #[test]
    fn bitnami_move_continues_after_a_crash() {
        for has_moved in [false, true] {
            let top = tempfile::tempdir().unwrap();
            let root = create(top.path(), BITNAMI_DATA_DIR);
            if has_moved {
                begin_move(&root).unwrap();
            } else {
                symlink("../../kvorum.0", pending_link(&root)).unwrap();
            }

            finish_move(&root).unwrap();
            let _data = DataDir::open_stopped(&root).unwrap();
            move_out_of_bitnami_dir(&root).unwrap();
            assert!(root.is_symlink() && root.join("IDENTITY").exists() && !pending_link(&root).is_symlink());
        }
    }

    #[test]
    fn bitnami_move_leaves_other_layouts_alone() {
        for data_dir in ["var/lib/etcd/data", "bitnami/etcd", "bitnami/etcd/other"] {
            let top = tempfile::tempdir().unwrap();
            let root = create(top.path(), data_dir);
            move_out_of_bitnami_dir(&root).unwrap();
            assert!(!root.is_symlink(), "{data_dir}");
        }
    }
}
