//! Crash-safe creation of files and directories: each appears atomically, and its directory entry is fsynced.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

use kvorum_core::error::StorageError;
use rustix::fs::{Access, AtFlags, CWD, accessat};

use super::DataDirError;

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
    let failed = |error| StorageError::file("syncing the directory", dir, &error);
    #[cfg(feature = "simulation")]
    crate::simulation::world().sync_dir().map_err(failed)?;
    File::open(dir).and_then(|file| file.sync_all()).map_err(failed)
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

/// Deletes the contents of a directory, but not the directory itself, which may be a mount point.
///
/// # Errors
/// [`StorageError`] on I/O errors.
pub fn clear_dir(dir: &Path) -> Result<(), StorageError> {
    let failed = |error: io::Error| StorageError::file("reading the directory", dir, &error);
    let entries = match fs::read_dir(dir) {
        Ok(entries) => entries,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(failed(error)),
    };
    for entry in entries {
        let entry = entry.map_err(failed)?;
        if entry.file_name() == "lost+found" {
            continue;
        }
        let path = entry.path();
        let is_dir = entry.file_type().map_err(failed)?.is_dir();
        let removed = if is_dir { fs::remove_dir_all(&path) } else { fs::remove_file(&path) };
        removed.map_err(|error| StorageError::file("removing", &path, &error))?;
    }
    sync_dir(dir)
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
    use crate::store::data_dir::DataDir;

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
}
