//! The local directory backend.

use std::fs::{self, DirBuilder, DirEntry, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use object_store::local::LocalFileSystem;

use crate::diagnosis::OWNER_REMEDY;

/// An unfinished upload that has not been written to for this long is considered abandoned.
const ABANDONED_UPLOAD_AGE: Duration = Duration::from_secs(86_400);

/// Opens the directory as an object store, creating it with mode 0700 if it is missing. Also returns its
/// canonical path.
///
/// # Errors
/// A message that says why the directory cannot be used.
pub(crate) fn open(path: &Path) -> Result<(LocalFileSystem, PathBuf), String> {
    let created = DirBuilder::new().recursive(true).mode(0o700).create(path);
    let path = created.and_then(|()| fs::canonicalize(path)).map_err(|error| {
        let reason = format!("failed to open or create the directory: {error}");
        if error.kind() == io::ErrorKind::PermissionDenied {
            format!("{}; {OWNER_REMEDY}", with_owner(reason, path))
        } else {
            reason
        }
    })?;
    let store = LocalFileSystem::new_with_prefix(&path).map_err(|error| error.to_string())?;
    Ok((store.with_fsync(true), path))
}

/// Returns whether `path` is a directory, or may be one that this user cannot reach.
pub(crate) fn may_exist(path: &Path) -> bool {
    fs::metadata(path)
        .map_or_else(|error| error.kind() == io::ErrorKind::PermissionDenied, |found| found.is_dir())
}

/// Adds to `reason` who owns the file or directory that denies access to `path`: the last one that can be examined.
pub(crate) fn with_owner(reason: String, path: &Path) -> String {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let found = path.ancestors().find_map(|path| Some((path, fs::metadata(path).ok()?)));
    let Some((path, metadata)) = found else { return reason };
    let mode = metadata.mode() & 0o777;
    format!("{reason}; {} belongs to user ID {}, and has mode {mode:04o}", path.display(), metadata.uid())
}

/// Creates the directory of one archive with mode 0700, unless it exists. The target directory around it may
/// be older, and world-readable.
///
/// # Errors
/// [`io::Error`] if the directory cannot be created or its parent fsynced.
pub(crate) fn create_private(dir: &Path) -> io::Result<()> {
    if dir.exists() {
        return Ok(());
    }
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    // The directory entry must be as durable as the files in it.
    dir.parent().map_or(Ok(()), |parent| File::open(parent)?.sync_all())
}

/// Removes the temporary files that crashed processes left in `dir`. They are named `<object>#<number>`, and
/// listings hide them.
///
/// # Errors
/// [`io::Error`] if the directory cannot be read or a file cannot be removed. A missing directory is not an
/// error.
pub(crate) fn remove_unfinished(dir: &Path) -> io::Result<()> {
    let is_missing = |error: &io::Error| error.kind() == io::ErrorKind::NotFound;
    let entries = match fs::read_dir(dir) {
        Err(error) if is_missing(&error) => return Ok(()),
        entries => entries?,
    };
    for entry in entries {
        let removed = entry.and_then(|entry| remove_if_abandoned(&entry));
        // Another node may have removed it first.
        if let Err(error) = removed
            && !is_missing(&error)
        {
            return Err(error);
        }
    }
    Ok(())
}

fn remove_if_abandoned(entry: &DirEntry) -> io::Result<()> {
    let name = entry.file_name();
    let number = name.to_str().and_then(|name| name.split_once('#')).map_or("", |(_, number)| number);
    if number.is_empty() || !number.bytes().all(|digit| digit.is_ascii_digit()) {
        return Ok(());
    }
    // A file with a modification time in the future is kept until then.
    let age = entry.metadata()?.modified()?.elapsed().unwrap_or_default();
    if age > ABANDONED_UPLOAD_AGE { fs::remove_file(entry.path()) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;
    use std::time::SystemTime;

    use super::*;

    #[test]
    fn missing_directory_is_created_private() {
        let temp_dir = tempfile::tempdir().unwrap();
        let path = temp_dir.path().join("a/b");
        let (_, full) = open(&path).unwrap();
        assert_eq!(fs::metadata(&full).unwrap().permissions().mode() & 0o777, 0o700);
        let file = full.join("file");
        File::create(&file).unwrap();
        assert!(open(&file).is_err());
    }

    #[test]
    fn only_old_unfinished_files_are_removed() {
        let temp_dir = tempfile::tempdir().unwrap();
        for name in ["7#1", "7#x", "7", "8#1"] {
            let file = File::create(temp_dir.path().join(name)).unwrap();
            if name != "8#1" {
                file.set_modified(SystemTime::UNIX_EPOCH).unwrap();
            }
        }
        remove_unfinished(temp_dir.path()).unwrap();
        let remaining = fs::read_dir(temp_dir.path()).unwrap().map(|entry| entry.unwrap().file_name());
        let mut remaining: Vec<_> = remaining.map(|name| name.into_string().unwrap()).collect();
        remaining.sort();
        assert_eq!(remaining, ["7", "7#x", "8#1"]);
        remove_unfinished(&temp_dir.path().join("none")).unwrap();
    }
}
