//! Atomic file writes: a file is written under a temporary name, then renamed.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use tempfile::{Builder, NamedTempFile, TempPath};

/// Mode of files that hold secrets or all data: readable only by their owner.
pub(crate) const PRIVATE: u32 = 0o600;

/// Returns options for writing a file that is created with mode [`PRIVATE`].
pub(crate) fn private() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.write(true).create(true).mode(PRIVATE);
    options
}

/// Wraps the `file` that is open at `path`, so that it is removed on drop unless it has been persisted.
pub(crate) fn temporary(file: File, path: &Path) -> io::Result<NamedTempFile> {
    Ok(NamedTempFile::from_parts(file, TempPath::try_from_path(path)?))
}

/// Atomically replaces a small file.
pub(crate) fn replace(path: &Path, text: &str, mode: u32) -> io::Result<()> {
    // Unlike `tempfile_in`, this keeps the temporary name out of error messages.
    let create = |temp_path: &Path| private().create_new(true).mode(mode).open(temp_path);
    let mut new = Builder::new().make_in(parent_dir(path), create)?;
    new.as_file_mut().write_all(text.as_bytes())?;
    new.as_file().sync_all()?;
    new.persist(path)?;
    Ok(())
}

/// Appends an extension to a path.
pub(crate) fn suffixed(path: &Path, extension: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(format!(".{extension}"));
    name.into()
}

/// Returns the parent directory of `path`, or `.` if it has none.
pub(crate) fn parent_dir(path: &Path) -> &Path {
    path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Fsyncs the parent directory, so that the file's name survives a power loss.
pub(crate) fn sync_parent_dir(path: &Path) -> io::Result<()> {
    File::open(parent_dir(path))?.sync_all()
}

/// Removes the files in `dir` that match `is_ours` and that no live process has locked. A file that cannot be
/// removed is left for the next run.
///
/// A run holds a lock on its file for as long as it lives, so a file that can be locked has been abandoned.
pub(crate) fn remove_abandoned(dir: &Path, is_ours: impl Fn(&str) -> bool) {
    let Ok(entries) = fs::read_dir(dir) else { return };
    for entry in entries.filter_map(Result::ok) {
        let is_file = entry.file_type().is_ok_and(|kind| kind.is_file());
        if !is_file || !entry.file_name().to_str().is_some_and(&is_ours) {
            continue;
        }
        let path = entry.path();
        let Ok(file) = OpenOptions::new().write(true).open(&path) else { continue };
        // An empty file may belong to a run that is about to lock it. Without lock support, abandoned files
        // cannot be identified, and all are kept.
        let has_data = file.metadata().is_ok_and(|metadata| metadata.len() > 0);
        if has_data && file.try_lock().is_ok() {
            let _ = fs::remove_file(&path);
        }
    }
}
