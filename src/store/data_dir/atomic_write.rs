//! Crash-safe creation of files and directories: each appears atomically, and its directory entry is fsynced.
//!
//! A directory only becomes a data directory if it contains no unrelated files. It can be reserved for a
//! restore, during which no node starts in it.

use std::fs::{self, File};
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

use kvorum_config::locate_data_dir;
use kvorum_core::error::StorageError;
use rustix::fs::{Access, AtFlags, CWD, accessat};

use super::lock::lock;
use super::{DataDirError, OPERATOR_TOKEN, RESTORING};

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
pub(super) fn ensure_no_unrelated_files(root: &Path, own: &[&str]) -> Result<(), DataDirError> {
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

/// Checks that permissions do not prevent writing to `dir`, or creating it.
pub(super) fn ensure_writable(dir: &Path) -> Result<(), DataDirError> {
    let existing = dir.ancestors().find(|dir| dir.exists()).unwrap_or(Path::new("."));
    if existing.is_dir()
        && accessat(CWD, existing, Access::WRITE_OK | Access::EXEC_OK, AtFlags::EACCESS)
            == Err(rustix::io::Errno::ACCESS)
    {
        return Err(DataDirError::NotWritable { path: dir.into(), uid: rustix::process::geteuid().as_raw() });
    }
    Ok(())
}

/// Atomically replaces the file `name` in `dir` with `content`. After a crash, it holds either the old or the
/// new content.
///
/// # Errors
/// [`StorageError`] on I/O errors. The file is never left partly written.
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

/// Fsyncs `dir`, which makes its entries durable.
///
/// # Errors
/// [`StorageError`] on I/O errors.
pub fn sync_dir(dir: &Path) -> Result<(), StorageError> {
    File::open(dir)
        .and_then(|file| file.sync_all())
        .map_err(|error| StorageError::file("syncing the directory", dir, &error))
}

/// Creates `root` and its ancestors, and fsyncs their parents: a node that has voted or acknowledged entries
/// must not lose its directory in a crash.
pub(super) fn create_root(root: &Path) -> Result<(), StorageError> {
    let missing: Vec<_> = missing_dirs(root).collect();
    create_dir(root)?;
    for dir in missing {
        let parent = dir.parent().filter(|parent| !parent.as_os_str().is_empty());
        sync_dir(parent.unwrap_or(Path::new(".")))?;
    }
    Ok(())
}

/// Creates the log, state and snapshot directories.
pub(super) fn create_subdirs(root: &Path) -> Result<(), StorageError> {
    for dir in ["log", "state", "snapshots"] {
        create_dir(&root.join(dir))?;
    }
    sync_dir(root)
}

/// Returns `dir` and its ancestors, up to the first that exists.
pub fn missing_dirs(dir: &Path) -> impl Iterator<Item = &Path> {
    dir.ancestors().take_while(|dir| !dir.as_os_str().is_empty() && !dir.exists())
}

/// Creates a directory and its ancestors with owner-only permissions, because they will hold keys, values and
/// password hashes.
///
/// # Errors
/// [`StorageError`] on I/O errors.
pub fn create_dir(path: &Path) -> Result<(), StorageError> {
    let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(path);
    created.map_err(|error| StorageError::file("creating the directory", path, &error))
}

/// Removes a directory recursively, if it exists.
///
/// # Errors
/// [`StorageError`] on I/O errors.
pub fn remove_dir(path: &Path) -> Result<(), StorageError> {
    match fs::remove_dir_all(path) {
        Ok(()) => Ok(()),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) => Err(StorageError::file("removing the directory", path, &error)),
    }
}

/// Creates a file on the disk of `dir` that is deleted when it is closed. A crash before the unlink leaves an empty file,
/// which the next one of that `name` replaces.
///
/// # Errors
/// [`StorageError::File`] on I/O errors.
pub fn unlinked_file(dir: &Path, name: &str) -> Result<File, StorageError> {
    let path = dir.join(name);
    let file = File::options().read(true).write(true).create(true).truncate(true).open(&path);
    let file = file.map_err(|error| StorageError::file("creating", &path, &error))?;
    fs::remove_file(&path).map_err(|error| StorageError::file("removing", &path, &error))?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::data_dir::{DataDir, force_new_cluster_at_start};

    #[test]
    fn ancestors_are_created_and_relative_paths_work() {
        let tmp = tempfile::tempdir().unwrap();
        let deep = tmp.path().join("a/b/c");
        drop(DataDir::open(&deep, 1).unwrap());
        assert!(deep.join("IDENTITY").exists());
        // Only list these: a relative path would be created in the test's working directory.
        let missing: Vec<_> = missing_dirs(Path::new("no/such/dir")).collect();
        assert_eq!(missing, [Path::new("no/such/dir"), Path::new("no/such"), Path::new("no")]);
        assert_eq!(missing_dirs(tmp.path()).count(), 0);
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
