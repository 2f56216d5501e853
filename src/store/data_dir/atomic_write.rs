//! The making of folders and files: a crash leaves each whole or not at all, and its name lasts.
//!
//! A folder becomes a data folder only if nothing of anybody else lies in it. It can be reserved for a
//! restore, and no node starts there meanwhile.

use std::fs::{self, File};
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

use super::lock::lock;
use super::{DataDirError, OPERATOR_TOKEN, RESTORING};
use crate::error::StorageError;

/// Creates the folder `root`, if need be, and keeps it for who is going to make a data folder of it: no
/// node starts there as long as the answer lives. Besides what may lie in an empty folder it may hold what an
/// interrupted restore has left.
///
/// # Errors
/// See [`DataDirError`]: taken, foreign, locked.
pub fn reserve(root: &Path) -> Result<File, DataDirError> {
    let refuse = || {
        if root.join("IDENTITY").exists() {
            return Err(DataDirError::Taken(root.into()));
        }
        // The state is moved out of the first when it is whole, which then stays until the end.
        let own: &[&str] = if root.join(RESTORING).exists() { &[RESTORING, "state"] } else { &[] };
        refuse_foreign(root, own)
    };
    refuse()?;
    create_root(root)?;
    let lock = lock(root)?;
    // Looked at again: another process may have been here before the lock was ours.
    refuse()?;
    Ok(lock)
}

/// Refuses a folder that holds anything but what may lie in an empty one, or is among `own`.
pub(super) fn refuse_foreign(root: &Path, own: &[&str]) -> Result<(), DataDirError> {
    if !own.contains(&RESTORING) && root.join(RESTORING).exists() {
        return Err(DataDirError::HalfRestored(root.into()));
    }
    let entries = match fs::read_dir(root) {
        Ok(entries) => entries,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(StorageError::file("reading the folder", root, &error).into()),
    };
    for entry in entries {
        let entry = entry.map_err(|error| StorageError::file("reading the folder", root, &error))?;
        let name = entry.file_name().to_string_lossy().into_owned();
        // The first two are left behind by a first start that ended before the identity was
        // written. An operator may have put a secret there, and a fresh file system `lost+found`.
        let may_lie_there =
            matches!(name.as_str(), "LOCK" | "IDENTITY.new" | "secret" | OPERATOR_TOKEN | "lost+found");
        if !may_lie_there && !own.contains(&name.as_str()) {
            return Err(DataDirError::Foreign { path: root.into(), found: name });
        }
    }
    Ok(())
}

/// Replaces the file `name` in `dir` by `content`: after a crash it holds the
/// old content or the new, whole.
///
/// # Errors
/// When the file system refuses; the old content is then still there.
pub fn write_atomically(dir: &Path, name: &str, content: &[u8]) -> Result<(), StorageError> {
    let path = dir.join(name);
    let temporary = dir.join(format!("{name}.new"));
    let write = || {
        let mut file = File::create(&temporary)?;
        file.write_all(content)?;
        file.sync_all()?;
        fs::rename(&temporary, &path)
    };
    write().map_err(|error| StorageError::file("writing", &path, &error))?;
    sync_dir(dir)
}

/// Makes the names in `dir` durable.
///
/// # Errors
/// When the file system refuses.
pub fn sync_dir(dir: &Path) -> Result<(), StorageError> {
    File::open(dir)
        .and_then(|file| file.sync_all())
        .map_err(|error| StorageError::file("syncing the folder", dir, &error))
}

/// Creates the folder and those above it, each with a durable name: a node that
/// has promised something must not come back without it.
pub(super) fn create_root(root: &Path) -> Result<(), StorageError> {
    let missing: Vec<_> = missing_folders(root).collect();
    create_dir(root)?;
    for folder in missing {
        let parent = folder.parent().filter(|parent| !parent.as_os_str().is_empty());
        sync_dir(parent.unwrap_or(Path::new(".")))?;
    }
    Ok(())
}

/// Creates the folders of the log, the state and the snapshots.
pub(super) fn create_folders(root: &Path) -> Result<(), StorageError> {
    for folder in ["log", "state", "snapshots"] {
        create_dir(&root.join(folder))?;
    }
    sync_dir(root)
}

/// The folder and those above it, as far as they are not there.
pub fn missing_folders(folder: &Path) -> impl Iterator<Item = &Path> {
    folder.ancestors().take_while(|folder| !folder.as_os_str().is_empty() && !folder.exists())
}

/// Creates the folder and those above it for the owner alone: keys, values and hashes of passwords are
/// nobody else's business.
///
/// # Errors
/// When the file system refuses.
pub fn create_dir(path: &Path) -> Result<(), StorageError> {
    let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(path);
    created.map_err(|error| StorageError::file("creating the folder", path, &error))
}

/// Removes a folder and all in it, if it is there.
///
/// # Errors
/// When the file system refuses.
pub fn remove_dir(path: &Path) -> Result<(), StorageError> {
    match fs::remove_dir_all(path) {
        Ok(()) => Ok(()),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) => Err(StorageError::file("removing the folder", path, &error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::data_dir::{DataDir, refound_at_start};

    #[test]
    fn folders_above_are_made_and_relative_ones_are_understood() {
        let tmp = tempfile::tempdir().unwrap();
        let deep = tmp.path().join("a/b/c");
        drop(DataDir::open(&deep, 1).unwrap());
        assert!(deep.join("IDENTITY").exists());
        // Relative to where the test runs, which is no place to leave anything.
        let missing: Vec<_> = missing_folders(Path::new("no/such/folder")).collect();
        assert_eq!(missing, [Path::new("no/such/folder"), Path::new("no/such"), Path::new("no")]);
        assert_eq!(missing_folders(tmp.path()).count(), 0);
    }

    #[test]
    fn a_folder_is_reserved_if_it_is_empty_or_a_restore_has_begun_in_it() {
        let tmp = tempfile::tempdir().unwrap();
        let root = tmp.path().join("new/data");
        let reserved = reserve(&root).unwrap();
        assert!(matches!(DataDir::open(&root, 1), Err(DataDirError::Locked(_))));
        drop(reserved);
        fs::write(root.join("secret"), "horse").unwrap();
        fs::create_dir(root.join("state")).unwrap();
        assert!(matches!(reserve(&root), Err(DataDirError::Foreign { .. })));
        fs::create_dir(root.join(RESTORING)).unwrap();
        assert!(matches!(DataDir::open(&root, 1), Err(DataDirError::HalfRestored(_))));
        assert!(matches!(DataDir::open_stopped(&root), Err(DataDirError::HalfRestored(_))));
        drop(reserve(&root).unwrap());
        refound_at_start(&root, 1).unwrap();
        assert!(matches!(reserve(&root), Err(DataDirError::Taken(_))));
    }

    #[test]
    fn a_foreign_folder_is_refused_and_left_alone() {
        let tmp = tempfile::tempdir().unwrap();
        fs::write(tmp.path().join("thesis.tex"), "precious").unwrap();
        assert!(matches!(DataDir::open(tmp.path(), 1), Err(DataDirError::Foreign { .. })));
        assert_eq!(fs::read_dir(tmp.path()).unwrap().count(), 1);
    }
}
