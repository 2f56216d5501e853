//! The `LOCK` file, which gives one process exclusive use of a data directory.

use std::fs::{File, OpenOptions, TryLockError};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use super::DataDirError;
use crate::error::StorageError;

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
