//! Atomic file writes, and the parts from which commands build temporary files with names of their own.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

pub(crate) use kvorum_atomic_file::{
    Mode, ORDINARY, PRIVATE, PUBLIC, Replacement, SECRET, create_temporary, parent_dir, persist,
    remove_abandoned, replace, resolve, sync_parent_dir,
};
use tempfile::{NamedTempFile, TempPath};

/// Mode of files that hold secrets or all data: readable only by their owner.
pub(crate) const OWNER_ONLY: u32 = 0o600;

/// Returns options for writing a file that is created with mode [`OWNER_ONLY`].
pub(crate) fn private() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.write(true).create(true).mode(OWNER_ONLY);
    options
}

/// Wraps the `file` that is open at `path`, so that it is removed on drop unless it has been persisted.
pub(crate) fn temporary(file: File, path: &Path) -> io::Result<NamedTempFile> {
    Ok(NamedTempFile::from_parts(file, TempPath::try_from_path(path)?))
}

/// Appends an extension to a path.
pub(crate) fn suffixed(path: &Path, extension: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(format!(".{extension}"));
    name.into()
}
