//! The `LOCK` file, which gives one process exclusive use of a data directory.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use kvorum_core::error::StorageError;

use super::DataDirError;

/// How long to wait for the lock. The previous process may be exiting, and a child that it forked also holds
/// the lock until it calls exec.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval between attempts to take the lock.
pub(super) const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// Locks the directory `root` until the returned file is closed.
pub(super) fn lock(root: &Path) -> Result<File, DataDirError> {
    let path = root.join("LOCK");
    let open = || {
        let file = OpenOptions::new().create(true).truncate(false).write(true).open(&path);
        file.map_err(|error| StorageError::file("opening", &path, &error))
    };

    let mut file = open()?;
    let deadline = Instant::now() + LOCK_TIMEOUT;
    loop {
        match file.try_lock() {
            // A failed restore has unlinked the file, so the next process would lock a different one. Retry
            // only for a while, because some file systems report zero links for all files.
            Ok(()) if is_unlinked(&file) && Instant::now() < deadline + LOCK_TIMEOUT => file = open()?,
            Ok(()) => return Ok(file),
            Err(TryLockError::WouldBlock) if Instant::now() < deadline => thread::sleep(LOCK_RETRY_INTERVAL),
            Err(TryLockError::WouldBlock) => return Err(DataDirError::Locked(root.into())),
            Err(TryLockError::Error(error)) => {
                return Err(StorageError::file("locking", &path, &error).into());
            }
        }
    }
}

/// Returns whether the open `file` has been unlinked.
fn is_unlinked(file: &File) -> bool {
    file.metadata().is_ok_and(|metadata| metadata.nlink() == 0)
}

/// A directory whose `LOCK` this process holds open, so that no other file can have its inode.
#[derive(Debug, Clone)]
pub struct LockedDir {
    dir: PathBuf,
    lock_id: (u64, u64),
}

impl LockedDir {
    /// Records which file is the `LOCK` of `dir`.
    ///
    /// # Errors
    /// [`StorageError::File`] if the file cannot be examined.
    pub fn new(dir: PathBuf) -> Result<Self, StorageError> {
        let lock_id =
            lock_id(&dir).map_err(|error| StorageError::file("examining the lock of", &dir, &error))?;
        Ok(Self { dir, lock_id })
    }

    /// Returns the directory's path if that now leads nowhere, or to another directory. Any other failure proves
    /// nothing. Blocks.
    pub fn lost_path(&self) -> Option<PathBuf> {
        let is_lost = match lock_id(&self.dir) {
            Ok(id) => id != self.lock_id,
            Err(error) => matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory),
        };
        is_lost.then(|| self.dir.clone())
    }
}

/// Returns the device and inode. Opening and closing the file would release RocksDB's `fcntl` lock.
fn lock_id(dir: &Path) -> io::Result<(u64, u64)> {
    fs::metadata(dir.join("LOCK")).map(|metadata| (metadata.dev(), metadata.ino()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_is_lost_if_missing_or_replaced_but_not_if_the_check_fails() {
        let tmp = tempfile::tempdir().unwrap();
        let dir = tmp.path().join("data");
        let create = || fs::create_dir(&dir).map(|()| lock(&dir).unwrap()).unwrap();
        let (_lock, locked) = (create(), LockedDir::new(dir.clone()).unwrap());
        assert_eq!(locked.lost_path(), None);
        fs::remove_dir_all(&dir).unwrap();
        assert!(locked.lost_path().is_some());
        let _other = create();
        assert!(locked.lost_path().is_some());
        fs::remove_dir_all(&dir).unwrap();
        std::os::unix::fs::symlink(&dir, &dir).unwrap();
        assert_eq!(locked.lost_path(), None, "a symlink loop fails the check");
    }
}
