//! The file `LOCK`, by which one process at a time has a data folder.

use std::fs::{File, OpenOptions, TryLockError};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use super::DataDirError;
use crate::error::StorageError;

/// How long a folder that is in use is waited for. Its last process may just be ending, and a
/// process that it started holds the lock too until it runs a program of its own.
const LOCK_PATIENCE: Duration = Duration::from_secs(1);
/// How long to wait before the lock is tried again.
pub(super) const LOCK_RETRY: Duration = Duration::from_millis(10);

/// Locks the folder `root` until the answer is closed.
pub(super) fn lock(root: &Path) -> Result<File, DataDirError> {
    let path = root.join("LOCK");
    let open = || {
        let file = OpenOptions::new().create(true).truncate(false).write(true).open(&path);
        file.map_err(|error| StorageError::file("opening", &path, &error))
    };
    let mut file = open()?;
    let deadline = Instant::now() + LOCK_PATIENCE;
    loop {
        match file.try_lock() {
            // A restore that made no data folder has removed it, and who comes next locks another one.
            // Not for ever, for a file system may say so of all files.
            Ok(()) if is_removed(&file) && Instant::now() < deadline + LOCK_PATIENCE => file = open()?,
            Ok(()) => return Ok(file),
            Err(TryLockError::WouldBlock) if Instant::now() < deadline => thread::sleep(LOCK_RETRY),
            Err(TryLockError::WouldBlock) => return Err(DataDirError::Locked(root.into())),
            Err(TryLockError::Error(error)) => {
                return Err(StorageError::file("locking", &path, &error).into());
            }
        }
    }
}

/// Whether no name leads to the open `file` any more.
fn is_removed(file: &File) -> bool {
    file.metadata().is_ok_and(|metadata| metadata.nlink() == 0)
}
