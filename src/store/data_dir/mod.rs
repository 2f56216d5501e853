//! The data folder of one node: who owns it, and where things lie in it.
//!
//! ```text
//! DATA/LOCK              held by the running process
//! DATA/IDENTITY          format version, node id, cluster id (JSON)
//! DATA/IDENTITY.old      the one from before the folder was recovered, or forced to be alone: a sign of it
//! DATA/BALLAST           room for a start on a full disk; not always there
//! DATA/secret            the cluster's secret, if an operator has put it here
//! DATA/operator-token    lets who can read it do everything on this node, until it restarts
//! DATA/promote-pending   there as long as the node is a learner that is to vote
//! DATA/membership.json   who the members are, for a start at which the state can't say it
//! DATA/state-unverified  there while the state is a copy of a peer's that nobody has confirmed
//! DATA/repair.json       when and why the folder was rebuilt last, or is to be (JSON)
//! DATA/corrupt/          what it held before, if there was room for it
//! DATA/tls/              certificates that the node has made for itself, if it was told to
//! DATA/revision-times    when the node had reached which revision; only notes
//! DATA/member.restored/  etcd's restored files, until the node is a member; then `member.imported/`
//! DATA/log/              the Raft log (RocksDB)
//! DATA/state/CURRENT     name of the generation that is in use
//! DATA/state/gen-N/      the state machine (RocksDB)
//! DATA/snapshots/ID/     the current snapshot (a RocksDB checkpoint)
//! DATA/test-restore/     there while the node restores the archive to prove it
//! ```
//!
//! A folder belongs to one node, and to one cluster for as long as it holds anything of it. This
//! module refuses what it does not recognise and never deletes what it did not make.
//!
//! `identity.rs` has the file `IDENTITY`, `belonging.rs` the node's place in a cluster, `lock.rs` the file
//! `LOCK`, `marker.rs` the empty files, `etcd_files.rs` those of a restored etcd, and `creation.rs` makes
//! folders and files that survive a crash.

mod atomic_write;
mod cluster_state;
mod etcd_files;
mod identity;
mod lock;
mod marker;
pub mod membership_cache;

use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

pub use self::atomic_write::{create_dir, missing_folders, remove_dir, reserve, sync_dir, write_atomically};
use self::atomic_write::{create_folders, create_root, refuse_foreign};
pub use self::cluster_state::claim_restored;
pub use self::identity::{Belonging, ClusterId, LogPosition, refound_at_start};
use self::identity::{Identity, former_cluster, read_identity, write_identity};
use self::lock::lock;
pub use self::marker::Marker;
use crate::NodeId;
use crate::error::StorageError;

/// The file with the token of whoever operates the machine.
const OPERATOR_TOKEN: &str = "operator-token";
/// The folder in which a restore makes the state of a data folder to be.
pub const RESTORING: &str = "restoring";

/// The version of the whole folder's layout.
pub const FORMAT: u32 = 1;

/// Why a data folder can't be used. Each message says what to do.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    /// Another process runs on the folder.
    #[error(
        "the data folder {} is in use by a running process; stop that one first, or give this node a folder of its own", .0.display()
    )]
    Locked(PathBuf),
    /// The folder belongs to another node.
    #[error(
        "the data folder {} belongs to node {found}, and this is node {wanted}; start with --id {found}, or use another folder", path.display()
    )]
    OtherNode {
        /// The folder.
        path: PathBuf,
        /// The node id stored there.
        found: NodeId,
        /// The node id that was asked for.
        wanted: NodeId,
    },
    /// The folder was written by a newer release.
    #[error(
        "the data folder {} has format {found}, and this release reads up to {FORMAT}; use the newer release that wrote it", path.display()
    )]
    Newer {
        /// The folder.
        path: PathBuf,
        /// The format stored there.
        found: u32,
    },
    /// The folder holds something else.
    #[error(
        "{} is neither empty nor a Kvorum data folder (it has no IDENTITY file, but holds {found:?}); choose another folder", path.display()
    )]
    Foreign {
        /// The folder.
        path: PathBuf,
        /// One thing that lies there.
        found: String,
    },
    /// The identity file can't be read.
    #[error(
        "{} cannot be understood ({reason}); move this node's data folder away and start it with an empty one", path.display()
    )]
    Damaged {
        /// The file.
        path: PathBuf,
        /// Why.
        reason: String,
    },
    /// A restore into the folder has not ended.
    #[error(
        "a restore into {} has not ended, and there is no data folder yet; wait for it, or repeat `kvorum restore` if it was interrupted", .0.display()
    )]
    HalfRestored(PathBuf),
    /// A recovery of the folder has not ended.
    #[error(
        "the recovery of the data folder {folder} was interrupted; repeat `kvorum recover --data-dir {folder} --yes`", folder = .0.display()
    )]
    HalfRecovered(PathBuf),
    /// A new data folder was to be made where one is.
    #[error("{} is a node's data folder already; choose another folder, or move this one away", .0.display())]
    Taken(PathBuf),
    /// There is no data folder.
    #[error("{} is not a data folder: it has no IDENTITY file", .0.display())]
    Missing(PathBuf),
    /// The state that a new cluster was to be made of is gone.
    #[error(
        "this node was restored, and its state is missing: there is none in {}; mount the disk that holds it, or restore the node into another folder", .0.display()
    )]
    NothingRestored(PathBuf),
    /// The log is gone, and what was made of it is there.
    #[error(
        "the Raft log is missing: {} is empty, and what the node made of it is there; mount the disk that holds the log, or move this node's data folder away and start it with an empty one", .0.display()
    )]
    LostLog(PathBuf),
    /// The state is gone, and the log no longer has all that made it.
    #[error(
        "the state is missing: there is neither one in {} nor a snapshot, and the log begins later; mount the disk that holds it, or move this node's data folder away and start it with an empty one", .0.display()
    )]
    LostState(PathBuf),
    /// The node belongs to another cluster.
    #[error("this node belongs to cluster {mine} and can't join cluster {other}")]
    OtherCluster {
        /// The cluster it belongs to.
        mine: ClusterId,
        /// The cluster that called.
        other: ClusterId,
    },
    /// The file system refused.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

/// An open, locked data folder.
#[derive(Debug)]
pub struct DataDir {
    root: PathBuf,
    node_id: NodeId,
    belonging: Mutex<Option<Belonging>>,
    /// The last [`Belonging::vote_after`] that the log has reached since the directory was opened.
    caught_up_to: Mutex<Option<LogPosition>>,
    /// Whether it was to be refounded when it was opened.
    refounds: bool,
    /// Whether its recovery had begun and not ended when it was opened.
    recovers: bool,
    /// The cluster that it was recovered from.
    former: Option<ClusterId>,
    /// The lock is released when the file is closed.
    _lock: File,
}

impl DataDir {
    /// Opens or creates the folder `root` for node `node_id` and locks it.
    ///
    /// # Errors
    /// See [`DataDirError`]: locked, foreign, another node's, newer, damaged.
    pub fn open(root: &Path, node_id: NodeId) -> Result<Self, DataDirError> {
        let identity_path = root.join("IDENTITY");
        if !identity_path.exists() {
            refuse_foreign(root, &[])?;
        }
        create_root(root)?;
        let lock = lock(root)?;
        // Looked at again: another process may have been here before the lock was ours.
        let identity = if identity_path.exists() {
            read_identity(&identity_path)?
        } else {
            refuse_foreign(root, &[])?;
            let identity = Identity::of(node_id, None);
            write_identity(root, &identity)?;
            identity
        };
        if identity.format > FORMAT {
            return Err(DataDirError::Newer { path: root.into(), found: identity.format });
        }
        if identity.node_id != node_id {
            return Err(DataDirError::OtherNode {
                path: root.into(),
                found: identity.node_id,
                wanted: node_id,
            });
        }
        if identity.recovery_in_progress {
            return Err(DataDirError::HalfRecovered(root.into()));
        }
        // A crash leaves it, with as much in it as the state has.
        if let Err(error) = forget_test_restore(root) {
            tracing::warn!(%error, "what is left of a test restore can't be removed, and takes room");
        }
        create_folders(root)?;
        Self::locked(root, &identity, lock)
    }

    /// Opens and locks the folder of a node that does not run, whichever node that is, and changes
    /// nothing.
    ///
    /// # Errors
    /// See [`DataDirError`]: missing, half restored, locked, newer, damaged.
    pub fn open_stopped(root: &Path) -> Result<Self, DataDirError> {
        let identity_path = root.join("IDENTITY");
        if !identity_path.exists() {
            let is_begun = root.join(RESTORING).exists();
            let error = if is_begun { DataDirError::HalfRestored } else { DataDirError::Missing };
            return Err(error(root.into()));
        }
        let lock = lock(root)?;
        Self::locked(root, &read_identity(&identity_path)?, lock)
    }

    fn locked(root: &Path, identity: &Identity, lock: File) -> Result<Self, DataDirError> {
        let belonging = identity.belonging(root)?;
        Ok(Self {
            root: root.into(),
            node_id: identity.node_id,
            belonging: Mutex::new(belonging),
            caught_up_to: Mutex::new(None),
            refounds: identity.force_new_cluster,
            recovers: identity.recovery_in_progress,
            former: former_cluster(root),
            _lock: lock,
        })
    }

    /// The folder itself.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// Writes the token of whoever operates this machine, for the node's own user to read.
    ///
    /// # Errors
    /// When the file can't be written.
    pub fn write_operator_token(&self, token: &str) -> Result<(), StorageError> {
        let path = self.root.join(OPERATOR_TOKEN);
        let failed = |error: io::Error| StorageError::file("writing", &path, &error);
        // Anew, so that nobody has opened it before it was closed to others.
        match fs::remove_file(&path) {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(failed(error)),
            Ok(()) | Err(_) => {}
        }
        let mut file =
            OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path).map_err(failed)?;
        writeln!(file, "{token}").map_err(failed)
    }

    /// The folder of the certificates that the node makes for itself.
    pub fn certificates(&self) -> PathBuf {
        self.root.join("tls")
    }

    /// The folder of the Raft log.
    pub fn log(&self) -> PathBuf {
        self.root.join("log")
    }

    /// Bytes of the files of the Raft log, its write-ahead log included; what
    /// can't be read counts nothing.
    pub fn log_bytes(&self) -> u64 {
        let Ok(files) = fs::read_dir(self.log()) else { return 0 };
        files.filter_map(|file| file.ok()?.metadata().ok()).map(|metadata| metadata.len()).sum()
    }

    /// The folder of the state machine's generations.
    pub fn state(&self) -> PathBuf {
        self.root.join("state")
    }

    /// The folder of the snapshots.
    pub fn snapshots(&self) -> PathBuf {
        self.root.join("snapshots")
    }

    /// The node that owns the folder.
    pub fn node_id(&self) -> NodeId {
        self.node_id
    }
}

/// The folder in the data folder `root` in which the archive is restored to prove it.
pub fn test_restore(root: &Path) -> PathBuf {
    root.join("test-restore")
}

/// Removes that folder, if it is there.
///
/// # Errors
/// When the file system refuses.
pub fn forget_test_restore(root: &Path) -> Result<(), StorageError> {
    remove_dir(&test_restore(root))
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::lock::LOCK_RETRY;
    use super::*;

    #[test]
    fn a_folder_and_its_operators_token_are_for_their_owner_alone() {
        use std::os::unix::fs::PermissionsExt as _;

        let tmp = tempfile::tempdir().unwrap();
        let root = tmp.path().join("data");
        DataDir::open(&root, 1).unwrap().write_operator_token("token").unwrap();
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        assert_eq!((mode(&root), mode(&root.join(OPERATOR_TOKEN))), (0o700, 0o600));
    }

    #[test]
    fn what_a_crash_has_left_of_a_test_restore_goes_at_the_next_start() {
        let tmp = tempfile::tempdir().unwrap();
        drop(DataDir::open(tmp.path(), 1).unwrap());
        create_dir(&test_restore(tmp.path()).join("gen-000001")).unwrap();
        drop(DataDir::open(tmp.path(), 1).unwrap());
        assert!(!test_restore(tmp.path()).exists());
        forget_test_restore(tmp.path()).unwrap();
    }

    #[test]
    fn a_folder_in_use_is_refused() {
        let tmp = tempfile::tempdir().unwrap();
        let _first = DataDir::open(tmp.path(), 1).unwrap();
        assert!(matches!(DataDir::open(tmp.path(), 1), Err(DataDirError::Locked(_))));
    }

    #[test]
    fn a_folder_that_is_just_given_up_is_waited_for() {
        let tmp = tempfile::tempdir().unwrap();
        let first = DataDir::open(tmp.path(), 1).unwrap();
        let ending = thread::Builder::new().spawn(move || {
            thread::sleep(5 * LOCK_RETRY);
            drop(first);
        });
        let ending = ending.unwrap();
        DataDir::open(tmp.path(), 1).unwrap();
        ending.join().unwrap();
    }

    #[test]
    fn a_lock_that_was_removed_meanwhile_locks_nobody_out_and_is_not_relied_on() {
        let tmp = tempfile::tempdir().unwrap();
        let path = tmp.path().join("LOCK");
        let removed = reserve(tmp.path()).unwrap();
        let waiting = {
            let root = tmp.path().to_owned();
            thread::Builder::new().spawn(move || DataDir::open(&root, 1)).unwrap()
        };
        // It mostly has opened the first file by now; if not, it opens the second one at once.
        thread::sleep(2 * LOCK_RETRY);
        fs::remove_file(&path).unwrap();
        drop(removed);
        let _open = waiting.join().unwrap().unwrap();
        assert!(matches!(DataDir::open(tmp.path(), 1), Err(DataDirError::Locked(_))));
    }

    #[test]
    fn another_nodes_folder_is_refused() {
        let tmp = tempfile::tempdir().unwrap();
        drop(DataDir::open(tmp.path(), 1).unwrap());
        let error = DataDir::open(tmp.path(), 2).unwrap_err();
        assert!(error.to_string().contains("--id 1"), "{error}");
    }
}
