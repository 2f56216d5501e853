//! Atomic file writes: a file is written under a temporary name, then renamed.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

/// Mode of files that hold secrets or all data: readable only by their owner.
pub(crate) const PRIVATE: u32 = 0o600;

/// Returns options for writing a file that is created with mode [`PRIVATE`].
pub(crate) fn private() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.write(true).create(true).mode(PRIVATE);
    options
}

/// A temporary file, removed on drop unless it has been renamed.
pub(crate) struct TempFile {
    pub(crate) path: PathBuf,
    pub(crate) file: File,
    is_renamed: bool,
}

impl TempFile {
    pub(crate) fn new(path: PathBuf, file: File) -> Self {
        Self { path, file, is_renamed: false }
    }

    /// Renames it to its final path. The caller must have fsynced it.
    pub(crate) fn rename(mut self, path: &Path) -> io::Result<()> {
        fs::rename(&self.path, path)?;
        self.is_renamed = true;
        Ok(())
    }
}

impl Drop for TempFile {
    fn drop(&mut self) {
        // After a rename, the temporary name may belong to another process.
        if !self.is_renamed {
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// Atomically replaces a small file, through `PATH.new`.
pub(crate) fn replace(path: &Path, text: &str, mode: u32) -> io::Result<()> {
    let new = suffixed(path, "new");
    // A leftover file may have different permissions.
    let _ = fs::remove_file(&new);
    let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&new)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    fs::rename(&new, path)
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
