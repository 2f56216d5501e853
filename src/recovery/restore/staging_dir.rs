//! Staging directory for a restore: it either becomes a data directory atomically or is rolled back.
//!
//! The state is built in a subdirectory of the new data directory rather than next to it, because the data
//! directory is often a mount point, and files cannot be renamed across file systems. Once complete, the
//! state is moved into place, and moving `IDENTITY` turns the whole into a data directory. Until then a node
//! refuses to start on it, and the next restore clears it.

use std::env;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::{MetadataExt as _, lchown};
use std::path::{Path, PathBuf};

use kvorum_core::error::StorageError;

use crate::recovery::RecoveryError;
use crate::store::data_dir::{RESTORING, create_dir, missing_dirs, remove_dir, reserve, sync_dir};

/// Name of the state directory, both while staging and in a data directory.
const STATE: &str = "state";
/// Name prefix of temporary staging directories.
const TEMP_PREFIX: &str = "kvorum-restore-";

/// A directory that is becoming a data directory. Dropping it unfinished removes what was created.
pub(super) struct StagingDir {
    root: PathBuf,
    /// The directories created for it, deepest first.
    created: Vec<PathBuf>,
    had_lock: bool,
    /// Keeps out nodes and other commands.
    _lock: File,
}

impl StagingDir {
    /// Locks and prepares `root`, which must be empty or not exist.
    pub(super) fn open(root: &Path) -> Result<Self, RecoveryError> {
        let created = missing_dirs(root).map(Path::to_owned).collect();
        let had_lock = root.join("LOCK").exists();
        let lock = reserve(root)?;
        let staging = Self { root: root.to_owned(), created, had_lock, _lock: lock };
        // An interrupted restore may have left files.
        staging.clear()?;
        create_dir(&staging.state())?;
        // fsync, so that a power loss cannot leave the state without the directory that marks it as a
        // restore.
        sync_dir(root)?;
        Ok(staging)
    }

    /// Creates a temporary staging directory, and removes any left behind by killed commands.
    pub(super) fn temporary() -> Result<Self, RecoveryError> {
        // Use a random name, so that no other user can create it first: it will hold all the data.
        let name = getrandom::u64().unwrap_or_else(|_| u64::from(std::process::id()));
        let staging = Self::open(&env::temp_dir().join(format!("{TEMP_PREFIX}{name:016x}")))?;
        staging.remove_abandoned();
        Ok(staging)
    }

    /// Removes other temporary staging directories that belong to this user and are not locked.
    fn remove_abandoned(&self) {
        let Ok(owner) = self.root.symlink_metadata().map(|metadata| metadata.uid()) else { return };
        let Ok(entries) = fs::read_dir(env::temp_dir()) else { return };
        for entry in entries.filter_map(Result::ok) {
            let has_prefix = entry.file_name().to_str().is_some_and(|name| name.starts_with(TEMP_PREFIX));
            let is_own = entry.metadata().is_ok_and(|metadata| metadata.is_dir() && metadata.uid() == owner);
            let dir = entry.path();
            // The subdirectory is created under the lock, so a command that has not locked yet has none.
            if !has_prefix || !is_own || !dir.join(RESTORING).exists() {
                continue;
            }
            let lock = File::options().write(true).open(dir.join("LOCK"));
            if lock.is_ok_and(|lock| lock.try_lock().is_ok()) {
                // Best effort: the next command tries again.
                let _ = fs::remove_dir_all(&dir);
            }
        }
    }

    /// Returns the directory in which to build the data directory.
    pub(super) fn dir(&self) -> PathBuf {
        self.root.join(RESTORING)
    }

    /// Returns the directory in which to build the state.
    pub(super) fn state(&self) -> PathBuf {
        self.dir().join(STATE)
    }

    /// Moves the sealed data directory into place.
    pub(super) fn finish(self) -> Result<(), RecoveryError> {
        if let Ok(owner) = fs::metadata(&self.root) {
            // Root can change the owner, and the directory's owner does not need to.
            let _ = chown_recursive(&self.root.join("LOCK"), &owner)
                .and_then(|()| chown_recursive(&self.dir(), &owner));
        }

        for name in [STATE, "IDENTITY"] {
            let staged = self.dir().join(name);
            fs::rename(&staged, self.root.join(name))
                .map_err(|error| StorageError::file("moving", &staged, &error))?;
            sync_dir(&self.root)?;
        }
        // It is empty by now, and harmless if it stays.
        let _ = fs::remove_dir(self.dir());
        Ok(())
    }

    fn clear(&self) -> Result<(), StorageError> {
        // Remove the marker directory last, since it identifies the state as a restore's.
        remove_dir(&self.root.join(STATE))?;
        remove_dir(&self.root.join(RESTORING))
    }
}

/// Recursively changes the owner of `path` to that of the data directory, because operators restore as root
/// while the node runs as its own user.
fn chown_recursive(path: &Path, owner: &Metadata) -> io::Result<()> {
    let metadata = fs::symlink_metadata(path)?;
    if metadata.is_dir() {
        for entry in fs::read_dir(path)? {
            chown_recursive(&entry?.path(), owner)?;
        }
    }
    if metadata.uid() == owner.uid() { Ok(()) } else { lchown(path, Some(owner.uid()), Some(owner.gid())) }
}

impl Drop for StagingDir {
    fn drop(&mut self) {
        if self.root.join("IDENTITY").exists() {
            return;
        }
        // The next restore clears whatever remains.
        let _ = self.clear();
        if !self.had_lock {
            let _ = fs::remove_file(self.root.join("LOCK"));
        }
        for dir in &self.created {
            let _ = fs::remove_dir(dir);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::*;

    #[test]
    fn restored_files_belong_to_data_dir_owner() {
        let dir = tempfile::tempdir().unwrap();
        let owner = 1;
        if lchown(dir.path(), Some(owner), Some(owner)).is_err() {
            return kvorum_test_support::skip("it needs the right to change the owner of a file");
        }
        let staging = StagingDir::open(dir.path()).unwrap();
        fs::write(staging.state().join("file"), "").unwrap();
        fs::write(staging.dir().join("IDENTITY"), "").unwrap();
        staging.finish().unwrap();
        for name in ["LOCK", "IDENTITY", "state", "state/file"] {
            assert_eq!(dir.path().join(name).metadata().unwrap().uid(), owner, "{name}");
        }
    }

    #[test]
    fn only_abandoned_temp_dirs_are_removed() {
        let active = StagingDir::temporary().unwrap();
        let killed = std::env::temp_dir().join(format!("kvorum-restore-{}", std::process::id()));
        fs::create_dir_all(killed.join("restoring/state")).unwrap();
        fs::write(killed.join("LOCK"), "").unwrap();
        drop(StagingDir::temporary().unwrap());
        // A concurrent test may be in the middle of removing it.
        let until = Instant::now() + Duration::from_secs(60);
        while killed.exists() {
            assert!(Instant::now() < until, "{} was not removed", killed.display());
            std::thread::sleep(Duration::from_millis(10));
        }
        assert!(active.state().exists());
    }
}
