//! The place where a data folder is made: it becomes one at once, or is again as it was.
//!
//! The state is made in a folder of its own within the new data folder, and not beside that: the data folder
//! is often the root of a disk, into which nothing can be moved from elsewhere. The state is moved to
//! its place when it is whole, and then the file `IDENTITY` makes a data folder of all. Until then every
//! start of a node refuses the folder, and the next restore clears it.

use std::env;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::{MetadataExt as _, lchown};
use std::path::{Path, PathBuf};

use kvorum::NodeId;
use kvorum::error::StorageError;
use kvorum::store::data_dir::{
    RESTORING, create_dir, missing_folders, refound_at_start, remove_dir, reserve, sync_dir,
};

use super::report::Failure;

/// The folder of the state, here and in a data folder.
const STATE: &str = "state";
/// The begin of the names of folders among temporary files.
const TEMPORARY: &str = "kvorum-restore-";

/// A folder that is to become a data folder; dropping it takes back what was made there.
pub(super) struct Site {
    root: PathBuf,
    /// The folders that were made for it, the lowest one first.
    made: Vec<PathBuf>,
    had_lock: bool,
    /// Keeps nodes out, and others who want to make something here.
    _lock: File,
}

impl Site {
    /// Takes the folder `root`, which is empty or not there yet.
    pub(super) fn open(root: &Path) -> Result<Self, Failure> {
        let made = missing_folders(root).map(Path::to_owned).collect();
        let had_lock = root.join("LOCK").exists();
        let lock = reserve(root)?;
        let site = Self { root: root.to_owned(), made, had_lock, _lock: lock };
        // A restore that was interrupted may have left something.
        site.clear()?;
        create_dir(&site.state())?;
        // After a power loss the state must not lie there without the folder that tells whose it is.
        sync_dir(root)?;
        Ok(site)
    }

    /// Takes a new folder among temporary files, and clears what commands that were killed have left there.
    pub(super) fn temporary() -> Result<Self, Failure> {
        // Nobody else can have made it before, for it is to hold everything.
        let name = getrandom::u64().unwrap_or_else(|_| u64::from(std::process::id()));
        let site = Self::open(&env::temp_dir().join(format!("{TEMPORARY}{name:016x}")))?;
        site.remove_abandoned();
        Ok(site)
    }

    /// Removes the folders beside this one that are like it, of the same user, and locked by nobody.
    fn remove_abandoned(&self) {
        let Ok(owner) = self.root.symlink_metadata().map(|metadata| metadata.uid()) else { return };
        let Ok(entries) = fs::read_dir(env::temp_dir()) else { return };
        for entry in entries.filter_map(Result::ok) {
            let is_alike = entry.file_name().to_str().is_some_and(|name| name.starts_with(TEMPORARY));
            let is_own = entry.metadata().is_ok_and(|found| found.is_dir() && found.uid() == owner);
            let folder = entry.path();
            // It is made under the lock, so that a command which has just begun has none yet.
            if !is_alike || !is_own || !folder.join(RESTORING).exists() {
                continue;
            }
            let lock = File::options().write(true).open(folder.join("LOCK"));
            if lock.is_ok_and(|lock| lock.try_lock().is_ok()) {
                // A courtesy: if it can't be removed, the next command tries.
                let _ = fs::remove_dir_all(&folder);
            }
        }
    }

    /// The folder in which the state is to be made.
    pub(super) fn state(&self) -> PathBuf {
        self.root.join(RESTORING).join(STATE)
    }

    /// Makes it the data folder of node `id`, which makes a new cluster of the state when it starts.
    pub(super) fn finish(self, id: NodeId) -> Result<(), Failure> {
        let state = self.state();
        fs::rename(&state, self.root.join(STATE))
            .map_err(|error| StorageError::file("moving", &state, &error))?;
        sync_dir(&self.root)?;
        refound_at_start(&self.root, id)?;
        // Empty by now, and in nobody's way.
        let _ = fs::remove_dir(self.root.join(RESTORING));
        if let Ok(owner) = fs::metadata(&self.root) {
            // Root may do it, and whoever owns the folder need not.
            let _ =
                ["LOCK", "IDENTITY", STATE].iter().try_for_each(|name| give(&self.root.join(name), &owner));
        }
        Ok(())
    }

    fn clear(&self) -> Result<(), StorageError> {
        // The one that says whose the other is goes last.
        [STATE, RESTORING].iter().try_for_each(|name| remove_dir(&self.root.join(name)))
    }
}

/// Gives what is at `path`, and all below it, to the `owner` of the data folder: the node runs as a user of
/// its own, and an operator restores as root.
fn give(path: &Path, owner: &Metadata) -> io::Result<()> {
    let found = fs::symlink_metadata(path)?;
    if found.is_dir() {
        for entry in fs::read_dir(path)? {
            give(&entry?.path(), owner)?;
        }
    }
    if found.uid() == owner.uid() { Ok(()) } else { lchown(path, Some(owner.uid()), Some(owner.gid())) }
}

impl Drop for Site {
    fn drop(&mut self) {
        if self.root.join("IDENTITY").exists() {
            return;
        }
        // The next restore knows what can't be removed.
        let _ = self.clear();
        if !self.had_lock {
            let _ = fs::remove_file(self.root.join("LOCK"));
        }
        for folder in &self.made {
            let _ = fs::remove_dir(folder);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_that_root_restores_belongs_to_the_owner_of_the_folder() {
        let dir = tempfile::tempdir().unwrap();
        // Only root may give anything away.
        let owner = if lchown(dir.path(), Some(1), Some(1)).is_ok() {
            1
        } else {
            dir.path().metadata().unwrap().uid()
        };
        let site = Site::open(dir.path()).unwrap();
        fs::write(site.state().join("file"), "").unwrap();
        site.finish(7).unwrap();
        for name in ["LOCK", "IDENTITY", "state", "state/file"] {
            assert_eq!(dir.path().join(name).metadata().unwrap().uid(), owner, "{name}");
        }
    }
}
