//! The files in etcd's data directory during and after a takeover (`takeover/proof.rs`).
//!
//! ```text
//! member/kvorum/TAKEOVER         identifies etcd's data; while it exists, the node has served nothing
//! proxy                          locks etcd out, which refuses a directory that has both `member` and `proxy`
//! member/kvorum/member.imported  etcd's `snap` and `wal`, once the takeover is complete
//! member/snap                    a file that locks etcd out from then on
//! ```
//!
//! etcd's files are never modified. They move only while `proxy` exists, because etcd would serve an empty or older store
//! from a part of them. `proxy` cannot stay, because scripts reset a member by deleting only `member`.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use kvorum_config::{ETCD_MEMBER_DIR, etcd_data_dir};
use kvorum_core::NodeId;
use kvorum_core::error::StorageError;
use parking_lot::Mutex;

use super::atomic_write::{create_root, ensure_writable};
use super::identity::{Identity, read_identity, write_identity};
use super::lock::lock;
use super::{DataDirError, sync_dir, write_atomically};

/// Name of the file that marks a node's data directory until its takeover is complete.
pub const TAKEOVER: &str = "TAKEOVER";
/// Name of the file in etcd's data directory that locks etcd out during a takeover.
pub const LOCK_OUT: &str = "proxy";
/// Where a node keeps etcd's files after a takeover. They are never read again.
pub const IMPORTED: &str = "member.imported";
/// Name of the file that makes the next start import etcd's database.
const IMPORT_REQUEST: &str = "import-requested";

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

/// The files of etcd around the data directory of a node. Every change is durable on return.
#[derive(Debug)]
pub struct EtcdFiles {
    /// The node's data directory.
    root: PathBuf,
    is_taking_over: AtomicBool,
    /// etcd's database. It is locked during the takeover, and then closed so that deleting it frees its space.
    database: Mutex<Option<File>>,
}

impl EtcdFiles {
    /// Inspects the surroundings of the data directory `root`, which need not exist.
    pub fn new(root: &Path) -> Self {
        let is_taking_over = AtomicBool::new(root.join(TAKEOVER).exists());
        Self { root: root.to_owned(), is_taking_over, database: Mutex::default() }
    }

    /// Returns whether a takeover has begun and is not complete. The node must not serve meanwhile.
    pub fn is_taking_over(&self) -> bool {
        self.is_taking_over.load(Ordering::Acquire)
    }

    /// Returns the path of the file that [`Self::lock_out`] creates.
    pub fn lock_out_path(&self) -> PathBuf {
        etcd_data_dir(&self.root).join(LOCK_OUT)
    }

    /// Returns whether that file exists.
    pub fn is_locked_out(&self) -> bool {
        self.lock_out_path().is_file()
    }

    /// Returns whether an earlier start has begun a takeover of the data identified by `fingerprint`. If what it left is
    /// stale, deletes that. A join grant is stale once an operator has undone the lock-out.
    ///
    /// # Errors
    /// [`DataDirError`] if the directory is locked, or on I/O errors.
    pub fn resume(&self, fingerprint: &str) -> Result<bool, DataDirError> {
        if !self.is_taking_over() {
            return Ok(false);
        }
        let _lock = lock(&self.root)?;
        let marker = self.root.join(TAKEOVER);
        let recorded = fs::read(&marker).map_err(|error| StorageError::file("reading", &marker, &error))?;
        if recorded == fingerprint.as_bytes() {
            let has_grant = read_identity(&self.root.join("IDENTITY"))?.cluster_id.is_some();
            if !has_grant || self.is_locked_out() {
                return Ok(true);
            }
        }
        tracing::info!("discarding an earlier attempt at the takeover");
        self.abandon()?;
        self.delete_node_files().map_err(|error| StorageError::file("emptying", &self.root, &error))?;
        sync_dir(&self.root)?;
        Ok(false)
    }

    fn delete_node_files(&self) -> io::Result<()> {
        for entry in fs::read_dir(&self.root)? {
            let entry = entry?;
            if matches!(entry.file_name().to_str(), Some("LOCK" | TAKEOVER | "secret" | "lost+found")) {
                continue;
            }
            if entry.file_type()?.is_dir() {
                fs::remove_dir_all(entry.path())?;
            } else {
                fs::remove_file(entry.path())?;
            }
        }
        Ok(())
    }

    /// Creates the data directory of node `node_id`, for a takeover of the data identified by `fingerprint`.
    ///
    /// # Errors
    /// [`DataDirError`] if the directory is locked or not writable, or on I/O errors.
    pub fn begin(&self, node_id: NodeId, fingerprint: &str) -> Result<(), DataDirError> {
        ensure_writable(etcd_data_dir(&self.root))?;
        create_root(&self.root)?;
        let _lock = lock(&self.root)?;
        // An identity without the marker would pass for a node with data of its own.
        self.abandon()?;
        write_identity(&self.root, &Identity::new(node_id, None))?;
        Ok(write_atomically(&self.root, TAKEOVER, fingerprint.as_bytes())?)
    }

    /// Keeps etcd from opening its `database` until the takeover is complete, or the process exits.
    ///
    /// # Errors
    /// [`StorageError`] if etcd has it open, or on I/O errors.
    pub fn lock_database(&self, database: &Path) -> Result<(), StorageError> {
        let failed = |error: io::Error| StorageError::file("locking", database, &error);
        let file = File::open(database).map_err(failed)?;
        file.try_lock_shared().map_err(|error| failed(error.into()))?;
        *self.database.lock() = Some(file);
        Ok(())
    }

    /// Makes the next start discard the node's import and join grant.
    ///
    /// # Errors
    /// [`StorageError`] on I/O errors.
    pub fn abandon(&self) -> Result<(), StorageError> {
        write_atomically(&self.root, TAKEOVER, b"")
    }

    /// Makes the next start import etcd's database.
    ///
    /// # Errors
    /// [`StorageError`] on I/O errors.
    pub fn request_import(&self) -> Result<(), StorageError> {
        write_atomically(&self.root, IMPORT_REQUEST, b"")
    }

    /// Returns whether an import was requested, and withdraws the request.
    pub fn take_import_request(&self) -> bool {
        fs::remove_file(self.root.join(IMPORT_REQUEST)).is_ok()
    }

    /// Keeps etcd from starting, in one atomic step that leaves its files in place.
    ///
    /// # Errors
    /// [`StorageError`] on I/O errors.
    pub fn lock_out(&self) -> Result<(), StorageError> {
        let text = "Kvorum is taking over this data directory. This file keeps etcd from starting in it.\n";
        write_atomically(etcd_data_dir(&self.root), LOCK_OUT, text.as_bytes())
    }

    /// Completes the takeover, after which the node may serve. etcd must be locked out. `retire` runs in between.
    ///
    /// # Errors
    /// [`StorageError`] on I/O errors. The call can be retried.
    pub fn complete(&self, retire: impl FnOnce()) -> Result<(), StorageError> {
        remove_file(&self.root, TAKEOVER)?;
        retire();
        *self.database.lock() = None;
        self.is_taking_over.store(false, Ordering::Release);
        Ok(())
    }

    /// Moves aside the files that a complete takeover has left, if any. With `keeps_etcd_out`, makes etcd refuse the data
    /// directory for good, where it would otherwise bootstrap an empty cluster. Idempotent.
    ///
    /// # Errors
    /// [`StorageError`] on I/O errors. An existing lock-out then stays in effect.
    pub fn retire(&self, keeps_etcd_out: bool) -> Result<(), StorageError> {
        let dir = etcd_data_dir(&self.root);
        let member = dir.join(ETCD_MEMBER_DIR);
        let is_locked_out = self.is_locked_out();

        for name in ["wal", "snap"] {
            if is_locked_out && member.join(name).is_dir() {
                create_root(&self.root.join(IMPORTED))?;
                rename(&member.join(name), &self.root.join(IMPORTED).join(name))?;
            }
        }

        if keeps_etcd_out && !member.join("snap").is_file() {
            create_root(&member)?;
            // etcd may have left it empty.
            let _ = fs::remove_dir(member.join("snap"));
            let text = "This data directory is Kvorum's. This file keeps etcd from starting an empty cluster in it.\n";
            write_atomically(&member, "snap", text.as_bytes())?;
        }

        // Lift the lock-out last, so that it stays in effect if an earlier step fails.
        if !is_locked_out {
            return Ok(());
        }
        self.publish_self_signed()?;
        remove_file(dir, LOCK_OUT)
    }

    /// Copies the self-signed certificates that the node has used during the takeover to where scripts expect them.
    fn publish_self_signed(&self) -> Result<(), StorageError> {
        for kind in ["fixtures/client", "fixtures/peer"] {
            let target = etcd_data_dir(&self.root).join(kind);
            for name in ["key.pem", "cert.pem"] {
                let Ok(content) = fs::read(self.root.join(kind).join(name)) else { continue };
                create_root(&target)?;
                write_atomically(&target, name, &content)?;
            }
        }
        Ok(())
    }
}

/// Removes the file `name` from `dir` if it exists, and fsyncs `dir`.
fn remove_file(dir: &Path, name: &str) -> Result<(), StorageError> {
    match fs::remove_file(dir.join(name)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(StorageError::file("removing", dir.join(name), &error))
        }
        Ok(()) | Err(_) => sync_dir(dir),
    }
}

/// Moves `from` to `to` if it exists, and fsyncs both parents.
fn rename(from: &Path, to: &Path) -> Result<(), StorageError> {
    if from.exists() {
        fs::rename(from, to).map_err(|error| StorageError::file("moving", from, &error))?;
    }
    for parent in [to, from].into_iter().filter_map(Path::parent) {
        sync_dir(parent)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::{ClusterId, DataDir};
    use super::*;

    #[test]
    fn attempt_is_discarded_if_the_data_has_changed_or_its_lock_out_was_undone() {
        for (fingerprint, has_grant, is_locked_out, is_kept) in [
            ("same", false, false, true),
            ("same", true, true, true),
            ("same", true, false, false),
            ("other", false, false, false),
            ("other", true, true, false),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let root = dir.path().join("member/kvorum");
            EtcdFiles::new(&root).begin(1, "same").unwrap();
            let data = DataDir::open(&root, 1).unwrap();
            if has_grant {
                data.join(ClusterId(7), None).unwrap();
            }
            if is_locked_out {
                data.etcd_files().lock_out().unwrap();
            }
            drop(data);
            let files = EtcdFiles::new(&root);
            assert_eq!(files.resume(fingerprint).unwrap(), is_kept);
            assert_eq!(["state", "IDENTITY"].map(|name| root.join(name).exists()), [is_kept; 2]);
            assert_eq!(files.is_locked_out(), is_locked_out);
        }
    }
}
