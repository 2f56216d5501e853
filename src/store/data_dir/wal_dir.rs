//! A Raft log outside the data directory, for etcd's `--wal-dir`.
//!
//! ```text
//! DATA/log             symlink to the log, so that everything else finds it without the flag
//! WAL/kvorum-ID/       the log; the random ID pairs it with one data directory
//! WAL/kvorum-ID.owner  the path of that directory at its last start
//! ```
//!
//! A node that voted with the wrong log, or with an empty one, could lose acknowledged writes. A log is therefore
//! never adopted, and never replaced while the node has a cluster.

use std::ffi::OsString;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::os::unix::fs::{MetadataExt as _, symlink};
use std::path::{Path, PathBuf};

use kvorum_core::error::StorageError;

use super::atomic_write::{create_root, ensure_writable, sync_dir, write_atomically};
use super::identity::Identity;
use super::{DataDirError, TAKEOVER, WalDirError};

const PREFIX: &str = "kvorum-";

/// Makes the log of the locked directory `root` a link into `wal_dir`, if there is one. Durable on return.
pub(super) fn link(root: &Path, identity: &Identity, wal_dir: Option<&Path>) -> Result<(), DataDirError> {
    let link = root.join("log");
    let failed = |error: io::Error| StorageError::file("linking", &link, &error);
    let linked_name = fs::read_link(&link).ok().and_then(|it| log_name(&it));
    let wal_dir = wal_dir.map(std::path::absolute).transpose().map_err(failed)?;

    // The directory already links to a log. A missing one may be replaced only while the node has no cluster.
    if let Some(name) = linked_name {
        let log = wal_dir.as_ref().map_or_else(|| link.clone(), |dir| dir.join(&name));
        if log.try_exists().map_err(failed)? {
            if identity.force_new_cluster {
                return rename_for_new_cluster(root, &fs::canonicalize(log).map_err(failed)?);
            }
            return match wal_dir {
                Some(dir) => claim(root, &dir, &name),
                None => Ok(()),
            };
        }
        if identity.cluster_id.is_some() {
            return Err(missing(root, fs::read_link(&log).unwrap_or(log)));
        }
        fs::remove_file(&link).map_err(failed)?;
    }

    match wal_dir {
        Some(wal_dir) => create_linked_log(root, identity, link, &wal_dir),
        None => Ok(()),
    }
}

/// Creates a new log in `wal_dir`, and makes `link` point to it.
fn create_linked_log(
    root: &Path,
    identity: &Identity,
    link: PathBuf,
    wal_dir: &Path,
) -> Result<(), DataDirError> {
    let name = new_name().map_err(|error| StorageError::file("linking", &link, &error))?;

    // The link can replace only an empty directory, because an existing log is never moved.
    if fs::remove_dir(&link).is_err_and(|error| error.kind() != ErrorKind::NotFound) {
        return Err(WalDirError::NotMoved { current: link, wanted: wal_dir.join(name) }.into());
    }
    // A restored node forms a new cluster, and the old log stays with the old data directory.
    if !identity.force_new_cluster && !root.join(TAKEOVER).exists() {
        ensure_unused(root, wal_dir)?;
    }

    ensure_writable(wal_dir)?;
    create_root(&wal_dir.join(&name))?;
    claim(root, wal_dir, &name)
}

/// Gives `log` a new ID, so that no copy of `root` from before its recovery pairs with the new cluster's entries.
fn rename_for_new_cluster(root: &Path, log: &Path) -> Result<(), DataDirError> {
    let failed = |error: io::Error| StorageError::file("renaming", log, &error);
    ensure_not_shared(root, log)?;
    let wal_dir = log.with_file_name("");
    let name = new_name().map_err(failed)?;
    fs::rename(log, wal_dir.join(&name)).map_err(failed)?;
    // It is harmless if it stays.
    let _ = fs::remove_file(log.with_extension("owner"));
    sync_dir(&wal_dir)?;
    claim(root, &wal_dir, &name)
}

fn new_name() -> io::Result<String> {
    let id = getrandom::u64().map_err(|error| io::Error::other(error.to_string()))?;
    Ok(format!("{PREFIX}{id:016x}"))
}

/// Points `root` and the log `name` in `wal_dir` at each other. Writes only if one has moved, as a disk may be full.
fn claim(root: &Path, wal_dir: &Path, name: &str) -> Result<(), DataDirError> {
    let log = wal_dir.join(name);
    let link = root.join("log");
    let temporary = root.join("log.new");
    let failed = |error: io::Error| StorageError::file("linking", &link, &error);
    ensure_not_shared(root, &log)?;

    if fs::read_link(&link).ok().as_ref() != Some(&log) {
        let _ = fs::remove_file(&temporary);
        symlink(&log, &temporary).and_then(|()| fs::rename(&temporary, &link)).map_err(failed)?;
        sync_dir(root)?;
    }

    let root = fs::canonicalize(root).map_err(failed)?;
    if owner(&log).as_ref() != Some(&root) {
        write_atomically(wal_dir, &format!("{name}.owner"), root.as_os_str().as_bytes())?;
    }
    Ok(())
}

/// Checks that `wal_dir` holds no log of Kvorum or etcd, since `root` has none there.
pub(super) fn ensure_unused(root: &Path, wal_dir: &Path) -> Result<(), DataDirError> {
    let mut paths = fs::read_dir(wal_dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let is_own = |path: &Path| log_name(path).is_some() && path.join("CURRENT").exists();
    match paths.find(|path| is_own(path) || path.extension().is_some_and(|end| end == "wal")) {
        Some(log) => Err(WalDirError::Unclaimed { root: root.into(), log }.into()),
        None => Ok(()),
    }
}

/// Checks that the log of `root`, if it is a link, is there and is its own.
pub(super) fn check_link(root: &Path, identity: &Identity) -> Result<(), DataDirError> {
    let Ok(log) = fs::read_link(root.join("log")).map(|target| root.join(target)) else { return Ok(()) };
    if identity.cluster_id.is_some() && !log.exists() {
        return Err(missing(root, log));
    }
    ensure_not_shared(root, &log)
}

/// Rejects a copy of a data directory, which would modify or delete the log of the original.
fn ensure_not_shared(root: &Path, log: &Path) -> Result<(), DataDirError> {
    let inode = |path: &Path| fs::metadata(path).ok().map(|it| (it.dev(), it.ino()));
    let is_same = |one: &Path, other: &Path| inode(one).is_some_and(|it| inode(other) == Some(it));
    match owner(log).filter(|owner| !is_same(owner, root) && is_same(&owner.join("log"), log)) {
        Some(owner) => Err(WalDirError::Shared { root: root.into(), owner }.into()),
        None => Ok(()),
    }
}

fn owner(log: &Path) -> Option<PathBuf> {
    Some(OsString::from_vec(fs::read(log.with_extension("owner")).ok()?).into())
}

fn log_name(path: &Path) -> Option<String> {
    let name = path.file_name()?.to_str()?;
    u64::from_str_radix(name.strip_prefix(PREFIX)?, 16).ok().map(|_| name.to_owned())
}

fn missing(root: &Path, log: PathBuf) -> DataDirError {
    WalDirError::Missing { root: root.into(), log }.into()
}

#[cfg(test)]
mod tests {
    use super::super::{ClusterId, DataDir, force_new_cluster_at_start};
    use super::*;

    fn open(root: &Path, wal_dir: &Path) -> Result<DataDir, DataDirError> {
        DataDir::open_with_wal_dir(root, 1, Some(wal_dir))
    }

    /// Returns the log of `data`, after making it look used.
    fn used(data: Result<DataDir, DataDirError>) -> PathBuf {
        let data = data.unwrap();
        data.bootstrap(ClusterId(7)).unwrap();
        fs::write(data.log().join("CURRENT"), "").unwrap();
        data.log().canonicalize().unwrap()
    }

    fn rejection(result: Result<DataDir, DataDirError>) -> WalDirError {
        let Err(DataDirError::WalDir(error)) = result else { panic!("{result:?}") };
        error
    }

    fn paths() -> (tempfile::TempDir, [PathBuf; 4]) {
        let tmp = tempfile::tempdir().unwrap();
        let paths =
            ["root", "wal", "other", "other-wal"].map(|name| tmp.path().canonicalize().unwrap().join(name));
        (tmp, paths)
    }

    #[test]
    fn missing_empty_or_foreign_wal_dir_is_rejected_but_a_moved_one_is_found() {
        let (tmp, [root, wal, other, other_wal]) = paths();
        assert!(used(open(&root, &wal)).starts_with(&wal));
        used(open(&other, &other_wal));
        let [moved, empty] = ["moved", "empty"].map(|name| tmp.path().join(name));
        fs::rename(&wal, &moved).and_then(|()| fs::create_dir(&empty)).unwrap();
        let without_flag = [DataDir::open(&root, 1), DataDir::open_stopped(&root)];
        for result in [&wal, &empty, &other_wal].map(|dir| open(&root, dir)).into_iter().chain(without_flag) {
            assert!(matches!(rejection(result), WalDirError::Missing { .. }));
        }
        drop(open(&root, &moved).unwrap());
        assert!(DataDir::open_stopped(&root).unwrap().log().join("CURRENT").exists());
    }

    #[test]
    fn only_a_restored_node_starts_beside_an_old_log() {
        let (_tmp, [root, wal, aside, _]) = paths();
        let old = used(open(&root, &wal));
        fs::rename(&root, &aside).unwrap();
        assert!(matches!(rejection(open(&root, &wal)), WalDirError::Unclaimed { .. }));
        fs::create_dir(&root).expect("the rejected start has created nothing");
        force_new_cluster_at_start(&root, 1).unwrap();
        assert_ne!(used(open(&root, &wal)), old);
        assert_eq!(used(open(&aside, &wal)), old);
    }

    #[test]
    fn empty_data_dir_is_rejected_beside_the_wal_of_etcd() {
        let (tmp, [root, ..]) = paths();
        fs::write(tmp.path().join("0-0.wal"), "").unwrap();
        assert!(matches!(rejection(open(&root, tmp.path())), WalDirError::Unclaimed { .. }));
    }

    #[test]
    fn links_from_before_a_recovery_do_not_lead_to_the_new_log() {
        let (_tmp, [root, wal, ..]) = paths();
        let old = used(open(&root, &wal));
        force_new_cluster_at_start(&root, 1).unwrap();
        assert!(used(DataDir::open(&root, 1)).starts_with(&wal) && !old.exists());
    }

    #[test]
    fn copy_of_a_data_dir_gets_the_log_only_once_the_original_is_gone() {
        let (_tmp, [root, wal, copy, _]) = paths();
        let log = used(open(&root, &wal));
        fs::create_dir(&copy).and_then(|()| symlink(&log, copy.join("log"))).unwrap();
        fs::copy(root.join("IDENTITY"), copy.join("IDENTITY")).unwrap();
        for result in [open(&copy, &wal), DataDir::open_stopped(&copy)] {
            assert!(matches!(rejection(result), WalDirError::Shared { .. }));
        }
        fs::remove_dir_all(&root).unwrap();
        assert_eq!(used(open(&copy, &wal)), log);
    }

    #[test]
    fn existing_log_is_accepted_once_moved_as_the_error_says() {
        let (_tmp, [root, wal, ..]) = paths();
        used(DataDir::open(&root, 1));
        let WalDirError::NotMoved { current, wanted } = rejection(open(&root, &wal)) else { panic!() };
        fs::create_dir(&wal).and_then(|()| fs::rename(&current, &wanted)).unwrap();
        symlink(&wanted, &current).unwrap();
        assert_eq!(used(open(&root, &wal)), wanted);
    }
}
