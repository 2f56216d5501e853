//! A node's data directory: its ownership and layout.
//!
//! ```text
//! DATA/LOCK              held by the running process
//! DATA/IDENTITY          format version, node id, cluster id (JSON)
//! DATA/IDENTITY.old      identity before a recovery or a forced new cluster; marks that one happened
//! DATA/committed-revision  where the revision gap of the last recovery begins
//! DATA/old-cluster.json  present until a restored or recovered node has served once
//! DATA/FENCED            present if the node's cluster was replaced; `FENCED.lifted-ID` once that is lifted
//! DATA/BALLAST           optional: reserved space, released to start on a full disk
//! DATA/BALLAST.flush     optional: reserved space, released to flush a large write buffer
//! DATA/secret            the cluster secret, if an operator has put it here
//! DATA/operator-token    grants all permissions on this node until it restarts
//! DATA/auth-was-enabled  present once the node has seen authentication enabled
//! DATA/closed-by-default present unless the node may have clients that rely on being served without credentials
//! DATA/membership.json   cached membership, for startup without a readable state
//! DATA/archive.json      where the archive is, for a recovery
//! DATA/peer-urls.json    cached peer URLs, likewise
//! DATA/archived-to.json  the directory in which the node has seen the archive
//! DATA/state-unverified  present while the state is an unverified copy from a peer
//! DATA/scrub-pending     present from a report of corruption until a scrub has passed
//! DATA/repair.json       time and cause of the last or pending repair
//! DATA/corrupt/          the files from before the repair, if disk space allowed
//! DATA/tls/              self-signed certificates, if enabled
//! DATA/revision-times    when the node reached each revision; advisory
//! DATA/TAKEOVER          present while the node takes over etcd's data; `import-requested` likewise
//! DATA/member.imported/  etcd's files after a takeover
//! DATA/log/              the Raft log (RocksDB), or a symlink to it (`wal_dir.rs`)
//! DATA/state/CURRENT     name of the current generation
//! DATA/state/gen-N/      the state machine (RocksDB)
//! DATA/snapshots/ID/     the current snapshot (a RocksDB checkpoint)
//! DATA/test-restore/     present during a test restore of the archive, by the node or by a recovery
//! ```
//!
//! With etcd's flags, `DATA` is `member/kvorum` in `--data-dir`, which may be a symlink (`bitnami.rs`).
//!
//! A data directory belongs to one node, and to one cluster for as long as it holds any of that cluster's
//! data. This module rejects directories that it does not recognize, and never deletes files that it did not
//! create. An empty directory can be reserved for a restore, during which no node starts in it.
//!
//! `identity.rs` handles `IDENTITY`, `cluster_state.rs` the node's cluster membership, `lock.rs` `LOCK`,
//! `marker.rs` the marker files, `fence.rs` fencing, `etcd_files.rs` the files of etcd, and
//! `atomic_write.rs` the crash-safe creation of files and directories.

mod archive_location;
mod atomic_write;
mod auth_history;
mod bitnami;
mod cluster_state;
mod etcd_files;
mod fence;
mod identity;
mod lock;
mod marker;
pub mod membership_cache;
mod wal_dir;

use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use kvorum_config::locate_data_dir;
use kvorum_core::NodeId;
use kvorum_core::error::StorageError;
use kvorum_units::shell_quote_path;
use parking_lot::Mutex;

pub use self::archive_location::ArchiveLocation;
pub(crate) use self::archive_location::ArchivedTo;
pub use self::atomic_write::{
    clear_dir, create_dir, missing_dirs, remove_dir, sync_dir, unlinked_file, write_atomically,
};
use self::atomic_write::{create_root, create_subdirs, ensure_writable};
pub use self::bitnami::{finish_move, move_out_of_bitnami_dir};
pub use self::cluster_state::{ClusterStanding, claim_restored};
pub use self::etcd_files::{EtcdFiles, IMPORTED, LOCK_OUT, TAKEOVER, move_restored_into};
pub use self::fence::Fence;
pub use self::identity::{ClusterId, ClusterState, LogPosition, force_new_cluster_at_start};
use self::identity::{Identity, read_identity, write_identity};
pub use self::lock::LockedDir;
use self::lock::lock;
pub use self::marker::Marker;

/// Name of the file that holds the local operator's token.
const OPERATOR_TOKEN: &str = "operator-token";
/// Name of the ballast file in the data directory, and in the directory of a log that has its own disk.
pub(super) const BALLAST: &str = "BALLAST";
/// Name of the staging directory in which a restore builds the state.
pub const RESTORING: &str = "restoring";

/// Version of the data directory layout.
pub const FORMAT: u32 = 1;

/// Why a data directory cannot be used. Each message includes the remedy.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    /// Another process holds the lock.
    #[error(
        "data directory {} is in use by a running process; stop that process, or give this node its own directory", .0.display()
    )]
    Locked(PathBuf),
    /// The directory belongs to another node.
    #[error(
        "data directory {} belongs to node {found}, but this is node {wanted}; start with --id {found}, or use another directory", path.display()
    )]
    OtherNode {
        /// The data directory.
        path: PathBuf,
        /// The node id stored in the directory.
        found: NodeId,
        /// The configured node id.
        wanted: NodeId,
    },
    /// The directory was written by a newer release.
    #[error(
        "data directory {} has format {found}, but this release supports up to {FORMAT}; use the newer release that wrote it", path.display()
    )]
    NewerFormat {
        /// The data directory.
        path: PathBuf,
        /// The format version stored in the directory.
        found: u32,
    },
    /// The directory contains unrelated files.
    #[error(
        "{} is neither empty nor a Kvorum data directory (it has no IDENTITY file, but contains {found:?}); choose another directory", path.display()
    )]
    NotEmpty {
        /// The directory.
        path: PathBuf,
        /// The name of one unexpected entry.
        found: String,
    },
    /// The process may not create files in the directory.
    #[error(
        "user {uid} has no permission to write to {dir}; create the directory if needed, and run `chown -R {uid} {dir}` (for a container, on the directory that is mounted there)", dir = shell_quote_path(path)
    )]
    NotWritable {
        /// The directory.
        path: PathBuf,
        /// The effective user ID of the process.
        uid: u32,
    },
    /// The file system of a new data directory does not support hard links.
    #[error(
        "no hard link can be created in the data directory, so snapshots could fail and the Raft log grow without limit; use a file system with hard links, such as ext4 or XFS ({0})"
    )]
    NoSnapshots(StorageError),
    /// The identity file cannot be read or parsed.
    #[error(
        "cannot parse {} ({reason}); move this node's data directory aside and start with an empty one", path.display()
    )]
    Corrupt {
        /// The file.
        path: PathBuf,
        /// The read or parse error.
        reason: String,
    },
    /// A restore into the directory has not finished.
    #[error(
        "a restore into {} has not finished, so it is not a data directory yet; wait for it, or rerun `kvorum restore` if it was interrupted", .0.display()
    )]
    RestoreIncomplete(PathBuf),
    /// A recovery of the directory has not finished.
    #[error(
        "recovery of data directory {dir} was interrupted; rerun `kvorum recover --data-dir {dir} --yes`", dir = shell_quote_path(.0)
    )]
    RecoveryIncomplete(PathBuf),
    /// The node's cluster has been replaced.
    #[error(
        "this node is fenced: {fence}. Its data is unchanged. To join the new cluster, move {dir} aside and start with an empty directory; to keep the old cluster instead, stop the new one and run `kvorum unfence --data-dir {dir}`", dir = shell_quote_path(path)
    )]
    Fenced {
        /// The data directory.
        path: PathBuf,
        /// The recovered node and its cluster.
        fence: Fence,
    },
    /// The target for a new data directory already is one.
    #[error("{} is already a node's data directory; choose another directory, or move this one aside", .0.display())]
    AlreadyExists(PathBuf),
    /// The path is not a data directory.
    #[error("{} is not a data directory: it has no IDENTITY file", .0.display())]
    Missing(PathBuf),
    /// The restored state from which to bootstrap a new cluster is missing.
    #[error(
        "this node was restored, but its state is missing from {}; mount the disk that holds it, or restore the node into another directory", .0.display()
    )]
    RestoredStateMissing(PathBuf),
    /// The Raft log is missing, but state or snapshots exist.
    #[error(
        "the Raft log is missing: {} is empty, but state or snapshots exist; mount the disk that holds the log, or move this node's data directory aside and start with an empty one", .0.display()
    )]
    LostLog(PathBuf),
    /// The state is missing, and the log has been purged too far to rebuild it.
    #[error(
        "the state is missing: {} has none, there is no snapshot, and the log has been purged; mount the disk that holds the state, or move this node's data directory aside and start with an empty one", .0.display()
    )]
    LostState(PathBuf),
    /// The node belongs to another cluster.
    #[error("this node belongs to cluster {mine} and cannot join cluster {other}")]
    OtherCluster {
        /// This node's cluster.
        mine: ClusterId,
        /// The cluster that it was asked to join.
        other: ClusterId,
    },
    /// The Raft log is in another directory, which cannot be used.
    #[error(transparent)]
    WalDir(#[from] WalDirError),
    /// A file system operation failed.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

/// Why a data directory and a separate directory for its Raft log do not belong together.
#[derive(Debug, thiserror::Error)]
pub enum WalDirError {
    /// The node has a cluster, but its log is not where it should be.
    #[error(
        "the Raft log is missing: {} does not exist; mount its disk, and check --wal-dir and the link {dir}/log. If the log is lost, move {dir} aside and start with an empty --wal-dir to rejoin the cluster; to run `kvorum recover` without the log, delete the link", log.display(), dir = root.display()
    )]
    Missing {
        /// The data directory.
        root: PathBuf,
        /// Where the log should be.
        log: PathBuf,
    },
    /// There is a log that the data directory does not refer to.
    #[error(
        "--wal-dir holds the Raft log {}, but {} is not its data directory; mount the disk that holds that, and check both flags. If the data is lost, start with an empty --wal-dir to rejoin the cluster", log.display(), root.display()
    )]
    Unclaimed {
        /// The data directory.
        root: PathBuf,
        /// The log.
        log: PathBuf,
    },
    /// The node has run without `--wal-dir`.
    #[error(
        "the Raft log is not in --wal-dir; remove the flag, or create that directory and run `mv {from} {to} && ln -s {to} {from}`", from = shell_quote_path(current), to = shell_quote_path(wanted)
    )]
    NotMoved {
        /// Where the log is.
        current: PathBuf,
        /// Where it should be.
        wanted: PathBuf,
    },
    /// The data directory is a copy that links to the log of the original.
    #[error(
        "{} links to the Raft log of {}; use that directory, or copy it with `cp -aL`, which includes the log", root.display(), owner.display()
    )]
    Shared {
        /// The copy.
        root: PathBuf,
        /// The original.
        owner: PathBuf,
    },
}

/// An open, locked data directory.
#[derive(Debug)]
pub struct DataDir {
    root: PathBuf,
    node_id: NodeId,
    cluster_state: Mutex<Option<ClusterState>>,
    /// The last [`ClusterState::vote_after`] that the log has reached since the directory was opened.
    caught_up_to: Mutex<Option<LogPosition>>,
    /// Whether a new cluster was to be forced when the directory was opened.
    force_new_cluster: bool,
    /// Whether a recovery was in progress when the directory was opened.
    recovery_in_progress: bool,
    etcd_files: EtcdFiles,
    /// The lock is released when the file is closed.
    _lock: File,
}

impl DataDir {
    /// Opens or creates the data directory `root` for node `node_id`, and locks it.
    ///
    /// # Errors
    /// [`DataDirError`] if the directory is locked, contains unrelated files, belongs to another node, has a
    /// newer format or a corrupt identity, is partly restored or recovered, or is fenced.
    pub fn open(root: &Path, node_id: NodeId) -> Result<Self, DataDirError> {
        Self::open_with_wal_dir(root, node_id, None)
    }

    /// Like [`Self::open`], with the Raft log in `wal_dir`. Without one, the log stays where it is.
    ///
    /// # Errors
    /// As for [`Self::open`], and [`DataDirError::WalDir`] if the two directories do not belong together.
    pub fn open_with_wal_dir(
        root: &Path,
        node_id: NodeId,
        wal_dir: Option<&Path>,
    ) -> Result<Self, DataDirError> {
        // Check a new directory before creating anything in it, so that a wrong path is left untouched.
        let identity_path = root.join("IDENTITY");
        if !identity_path.exists() {
            ensure_no_unrelated_files(root, &[])?;
            if let Some(dir) = wal_dir {
                wal_dir::ensure_unused(root, dir)?;
            }
        }
        create_root(root)?;
        let lock = lock(root)?;

        // Check again: another process may have initialized the directory before we got the lock.
        let identity = if identity_path.exists() {
            read_identity(&identity_path)?
        } else {
            ensure_no_unrelated_files(root, &[])?;
            let identity = Identity::new(node_id, None);
            write_identity(root, &identity)?;
            identity
        };

        // Refuse a directory that this release or this node must not run on.
        if identity.format > FORMAT {
            return Err(DataDirError::NewerFormat { path: root.into(), found: identity.format });
        }
        if identity.node_id != node_id {
            return Err(DataDirError::OtherNode {
                path: root.into(),
                found: identity.node_id,
                wanted: node_id,
            });
        }
        if identity.recovery_in_progress {
            return Err(DataDirError::RecoveryIncomplete(root.into()));
        }
        fence::ensure_not_fenced(root)?;

        // A crash can leave one behind, and it is as large as the state.
        if let Err(error) = remove_test_restore(root) {
            tracing::warn!(
                code = "cleanup_failed",
                %error,
                "failed to remove a leftover test restore, which still uses disk space"
            );
        }

        wal_dir::link(root, &identity, wal_dir)?;
        create_subdirs(root)?;
        Self::locked(root, &identity, lock)
    }

    /// Opens and locks the data directory of any stopped node, without modifying it.
    ///
    /// # Errors
    /// [`DataDirError`] if the directory is missing, partly restored or locked, or has a newer format or a
    /// corrupt identity.
    pub fn open_stopped(root: &Path) -> Result<Self, DataDirError> {
        let identity_path = root.join("IDENTITY");
        if !identity_path.exists() {
            let is_restoring = root.join(RESTORING).exists();
            let error = if is_restoring { DataDirError::RestoreIncomplete } else { DataDirError::Missing };
            return Err(error(root.into()));
        }
        let lock = lock(root)?;
        Self::locked(root, &read_identity(&identity_path)?, lock)
    }

    fn locked(root: &Path, identity: &Identity, lock: File) -> Result<Self, DataDirError> {
        wal_dir::check_link(root, identity)?;
        let cluster_state = identity.cluster_state(root)?;
        Ok(Self {
            root: root.into(),
            node_id: identity.node_id,
            cluster_state: Mutex::new(cluster_state),
            caught_up_to: Mutex::new(None),
            force_new_cluster: identity.force_new_cluster,
            recovery_in_progress: identity.recovery_in_progress,
            etcd_files: EtcdFiles::new(root),
            _lock: lock,
        })
    }

    /// Returns the directory's path.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// Returns the files of etcd around the directory.
    pub fn etcd_files(&self) -> &EtcdFiles {
        &self.etcd_files
    }

    /// Writes the operator token to a file that only the node's OS user can read.
    ///
    /// # Errors
    /// [`StorageError`] if the file cannot be written.
    pub fn write_operator_token(&self, token: &str) -> Result<(), StorageError> {
        let path = self.root.join(OPERATOR_TOKEN);
        let failed = |error: io::Error| StorageError::file("writing", &path, &error);
        // Recreate the file, so that no descriptor opened under looser permissions can read the new token.
        match fs::remove_file(&path) {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(failed(error)),
            Ok(()) | Err(_) => {}
        }
        let mut file =
            OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path).map_err(failed)?;
        writeln!(file, "{token}").map_err(failed)
    }

    /// Returns the directory of the node's self-signed certificates, given its data directory.
    pub fn certificates(root: &Path) -> PathBuf {
        root.join("tls")
    }

    /// Returns the directory of the Raft log.
    pub fn log(&self) -> PathBuf {
        self.root.join("log")
    }

    /// Returns the size of the Raft log's files, including its WAL. Unreadable files count as zero.
    pub fn log_bytes(&self) -> u64 {
        let Ok(files) = fs::read_dir(self.log()) else { return 0 };
        let files = files.flatten().filter(|file| file.file_name() != BALLAST);
        files.filter_map(|file| file.metadata().ok()).map(|metadata| metadata.len()).sum()
    }

    /// Returns the directory of the state machine's generations.
    pub fn state(&self) -> PathBuf {
        self.root.join("state")
    }

    /// Returns the snapshot directory.
    pub fn snapshots(&self) -> PathBuf {
        self.root.join("snapshots")
    }

    /// Returns the id of the node that owns the directory.
    pub fn node_id(&self) -> NodeId {
        self.node_id
    }
}

/// Creates `root` if needed and reserves it for a restore: no node starts there while the returned lock is
/// held. It must be empty, apart from the leftovers of an interrupted restore.
///
/// # Errors
/// [`DataDirError`] if it already is a data directory, contains unrelated files, or is locked.
pub fn reserve(root: &Path) -> Result<File, DataDirError> {
    let check = || {
        if locate_data_dir(root).join("IDENTITY").exists() {
            return Err(DataDirError::AlreadyExists(root.into()));
        }
        // The finished state is moved out of the staging directory, which remains until the restore ends.
        let own: &[&str] = if root.join(RESTORING).exists() { &[RESTORING, "state"] } else { &[] };
        ensure_no_unrelated_files(root, own)
    };
    check()?;
    create_root(root)?;
    let lock = lock(root)?;
    // Check again: another process may have initialized the directory before we got the lock.
    check()?;
    Ok(lock)
}

/// Checks that `root` is writable, and contains only `own` and the files that an empty data directory may have.
fn ensure_no_unrelated_files(root: &Path, own: &[&str]) -> Result<(), DataDirError> {
    ensure_writable(root)?;
    if !own.contains(&RESTORING) && root.join(RESTORING).exists() {
        return Err(DataDirError::RestoreIncomplete(root.into()));
    }

    let entries = match fs::read_dir(root) {
        Ok(entries) => entries,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(StorageError::file("reading the directory", root, &error).into()),
    };
    for entry in entries {
        let entry = entry.map_err(|error| StorageError::file("reading the directory", root, &error))?;
        let name = entry.file_name().to_string_lossy().into_owned();
        // The first two are left by a first start that crashed before writing the identity. An operator may
        // have added a secret, and a fresh file system has `lost+found`.
        let is_expected =
            matches!(name.as_str(), "LOCK" | "IDENTITY.new" | "secret" | OPERATOR_TOKEN | "lost+found");
        if !is_expected && !own.contains(&name.as_str()) {
            return Err(DataDirError::NotEmpty { path: root.into(), found: name });
        }
    }
    Ok(())
}

/// Returns the directory under `root` that is used for test restores of the archive.
pub fn test_restore_dir(root: &Path) -> PathBuf {
    root.join("test-restore")
}

/// Removes the test restore directory, if it exists.
///
/// # Errors
/// [`StorageError`] if the removal fails.
pub fn remove_test_restore(root: &Path) -> Result<(), StorageError> {
    remove_dir(&test_restore_dir(root))
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::lock::LOCK_RETRY_INTERVAL;
    use super::*;

    #[test]
    fn data_dir_and_operator_token_are_owner_only() {
        use std::os::unix::fs::PermissionsExt as _;

        let tmp = tempfile::tempdir().unwrap();
        let root = tmp.path().join("data");
        DataDir::open(&root, 1).unwrap().write_operator_token("token").unwrap();
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        assert_eq!((mode(&root), mode(&root.join(OPERATOR_TOKEN))), (0o700, 0o600));
    }

    #[test]
    fn leftover_test_restore_is_removed_on_open() {
        let tmp = tempfile::tempdir().unwrap();
        drop(DataDir::open(tmp.path(), 1).unwrap());
        create_dir(&test_restore_dir(tmp.path()).join("gen-000001")).unwrap();
        drop(DataDir::open(tmp.path(), 1).unwrap());
        assert!(!test_restore_dir(tmp.path()).exists());
        remove_test_restore(tmp.path()).unwrap();
    }

    #[test]
    fn locked_data_dir_is_rejected() {
        let tmp = tempfile::tempdir().unwrap();
        let _first = DataDir::open(tmp.path(), 1).unwrap();
        assert!(matches!(DataDir::open(tmp.path(), 1), Err(DataDirError::Locked(_))));
    }

    #[test]
    fn open_waits_for_lock_release() {
        let tmp = tempfile::tempdir().unwrap();
        let first = DataDir::open(tmp.path(), 1).unwrap();
        let releaser = thread::Builder::new().spawn(move || {
            thread::sleep(5 * LOCK_RETRY_INTERVAL);
            drop(first);
        });
        let releaser = releaser.unwrap();
        DataDir::open(tmp.path(), 1).unwrap();
        releaser.join().unwrap();
    }

    #[test]
    fn open_relocks_when_lock_file_was_unlinked() {
        let tmp = tempfile::tempdir().unwrap();
        let path = tmp.path().join("LOCK");
        let removed = reserve(tmp.path()).unwrap();
        let waiting = {
            let root = tmp.path().to_owned();
            thread::Builder::new().spawn(move || DataDir::open(&root, 1)).unwrap()
        };
        // The thread has usually opened the first file by now; if not, it opens the second one directly.
        thread::sleep(2 * LOCK_RETRY_INTERVAL);
        fs::remove_file(&path).unwrap();
        drop(removed);
        let _open = waiting.join().unwrap().unwrap();
        assert!(matches!(DataDir::open(tmp.path(), 1), Err(DataDirError::Locked(_))));
    }

    #[test]
    fn data_dir_of_other_node_is_rejected() {
        let tmp = tempfile::tempdir().unwrap();
        drop(DataDir::open(tmp.path(), 1).unwrap());
        let error = DataDir::open(tmp.path(), 2).unwrap_err();
        assert!(error.to_string().contains("--id 1"), "{error}");
    }

    #[test]
    fn reserve_accepts_empty_or_partly_restored_dir() {
        let tmp = tempfile::tempdir().unwrap();
        let root = tmp.path().join("new/data");
        let reserved = reserve(&root).unwrap();
        assert!(matches!(DataDir::open(&root, 1), Err(DataDirError::Locked(_))));
        drop(reserved);
        fs::write(root.join("secret"), "horse").unwrap();
        fs::create_dir(root.join("state")).unwrap();
        assert!(matches!(reserve(&root), Err(DataDirError::NotEmpty { .. })));
        fs::create_dir(root.join(RESTORING)).unwrap();
        assert!(matches!(DataDir::open(&root, 1), Err(DataDirError::RestoreIncomplete(_))));
        assert!(matches!(DataDir::open_stopped(&root), Err(DataDirError::RestoreIncomplete(_))));
        drop(reserve(&root).unwrap());
        force_new_cluster_at_start(&root, 1).unwrap();
        assert!(matches!(reserve(&root), Err(DataDirError::AlreadyExists(_))));
    }

    #[test]
    fn unrelated_dir_is_rejected_and_untouched() {
        let tmp = tempfile::tempdir().unwrap();
        fs::write(tmp.path().join("thesis.tex"), "precious").unwrap();
        assert!(matches!(DataDir::open(tmp.path(), 1), Err(DataDirError::NotEmpty { .. })));
        assert_eq!(fs::read_dir(tmp.path()).unwrap().count(), 1);
    }
}
