//! Files that appear whole or not at all: they are written under another name first.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

/// The mode of files with secrets or with all data: only their owner may read them.
pub(crate) const PRIVATE: u32 = 0o600;

/// The way to open a file for data: one that is made so is for its owner alone.
pub(crate) fn private() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.write(true).create(true).mode(PRIVATE);
    options
}

/// A file that is removed when it is dropped, unless it has got its final name.
pub(crate) struct Unfinished {
    pub(crate) path: PathBuf,
    pub(crate) file: File,
    is_renamed: bool,
}

impl Unfinished {
    pub(crate) fn new(path: PathBuf, file: File) -> Self {
        Self { path, file, is_renamed: false }
    }

    /// Gives it its final name. The caller has synced it.
    pub(crate) fn rename(mut self, path: &Path) -> io::Result<()> {
        fs::rename(&self.path, path)?;
        self.is_renamed = true;
        Ok(())
    }
}

impl Drop for Unfinished {
    fn drop(&mut self) {
        // After a rename the name may be another's.
        if !self.is_renamed {
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// Replaces a small file, by way of `PATH.new`.
pub(crate) fn replace(path: &Path, text: &str, mode: u32) -> io::Result<()> {
    let new = suffixed(path, "new");
    // One that was left half written may have other rights.
    let _ = fs::remove_file(&new);
    let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&new)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    fs::rename(&new, path)
}

/// The path with one more extension.
pub(crate) fn suffixed(path: &Path, extension: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(format!(".{extension}"));
    name.into()
}

/// The folder that a file is in, or is to be in.
pub(crate) fn folder_of(path: &Path) -> &Path {
    path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Lets the name of a file outlast a power cut.
pub(crate) fn sync_name(path: &Path) -> io::Result<()> {
    File::open(folder_of(path))?.sync_all()
}

/// Removes the files in `folder` whose names `is_ours` knows and that no living process has locked. One
/// that can't be removed stays for the next run.
///
/// A run locks the file that it writes for as long as it lives. So a lock that can be had tells that nobody
/// goes on with a file.
pub(crate) fn remove_abandoned(folder: &Path, is_ours: impl Fn(&str) -> bool) {
    let Ok(entries) = fs::read_dir(folder) else { return };
    for entry in entries.filter_map(Result::ok) {
        let is_file = entry.file_type().is_ok_and(|kind| kind.is_file());
        if !is_file || !entry.file_name().to_str().is_some_and(&is_ours) {
            continue;
        }
        let path = entry.path();
        let Ok(file) = OpenOptions::new().write(true).open(&path) else { continue };
        // An empty one may be that of a run which is about to lock it. If the file system knows no locks,
        // nothing tells who lives, and all stay.
        let is_begun = file.metadata().is_ok_and(|metadata| metadata.len() > 0);
        if is_begun && file.try_lock().is_ok() {
            let _ = fs::remove_file(&path);
        }
    }
}
