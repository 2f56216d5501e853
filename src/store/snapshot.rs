//! Snapshots on disk: RocksDB checkpoints and their directories.
//!
//! A snapshot is a directory of immutable files. Its log id and membership are read from the checkpoint
//! itself, so they cannot disagree with its data. The directory is only deleted when its last reader drops
//! it, so a snapshot that is being sent survives being superseded.
//!
//! To build one, the state is flushed and hard-linked into `snapshots/unfinished-…`, every file is fsynced,
//! and the directory is renamed. Writes continue meanwhile. A failed build is retried; the node only stops if
//! the state itself can no longer be written.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::ops::ControlFlow;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use kvorum_backup_format::Header;
use kvorum_core::error::StorageError;
use kvorum_mvcc::Store;
use kvorum_mvcc::engine::{EngineOptions, check_files};
use kvorum_rocksdb_manifest::ManifestError;

use super::applied_state::Applied;
pub(super) use super::data_dir::remove_dir;
use super::data_dir::sync_dir;
use super::health::corruption_reports::CorruptionTracker;
use crate::SnapshotMeta;

/// Prefix of directories that are still being written. They are removed at startup.
pub(super) const UNFINISHED: &str = "unfinished-";
/// Options for inspecting a checkpoint, which reads only a few metadata keys.
pub(super) const INSPECT_OPTIONS: EngineOptions = EngineOptions::new(1 << 20, 1 << 20);

/// A directory of snapshot files, shared by the tasks that send or install it.
#[derive(Debug, Clone)]
pub struct SnapshotDir {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    path: PathBuf,
    /// Whether the directory is deleted when the last reference is dropped.
    retired: AtomicBool,
    /// Whether the files were copied because the file system has no hard links.
    is_copied: AtomicBool,
}

impl SnapshotDir {
    /// Refers to a directory that is kept on drop.
    pub(crate) fn kept(path: PathBuf) -> Self {
        Self::with(path, false)
    }

    fn with(path: PathBuf, is_retired: bool) -> Self {
        let retired = AtomicBool::new(is_retired);
        let is_copied = AtomicBool::new(false);
        Self { inner: Arc::new(Inner { path, retired, is_copied }) }
    }

    /// Creates an empty directory for files from a peer. It is deleted with the last reference unless it has
    /// been installed.
    ///
    /// # Errors
    /// [`StorageError`] if the directory cannot be created.
    pub fn incoming(snapshots: &Path, name: &str) -> Result<Self, StorageError> {
        let dir = Self::unfinished(snapshots, name);
        remove_dir(dir.path())?;
        fs::create_dir_all(dir.path())
            .map_err(|error| StorageError::file("creating the directory", dir.path(), &error))?;
        Ok(dir)
    }

    /// Refers to a directory that may not exist yet, and is deleted with the last reference.
    fn unfinished(snapshots: &Path, name: &str) -> Self {
        let path = snapshots.join(format!("{UNFINISHED}{name}"));
        Self::with(path, true)
    }

    /// Returns the directory's path.
    pub fn path(&self) -> &Path {
        &self.inner.path
    }

    /// Returns the snapshot's name.
    pub fn id(&self) -> String {
        self.inner.path.file_name().unwrap_or_default().to_string_lossy().into_owned()
    }

    /// Returns whether there is another reference, which means that the snapshot is being sent.
    pub(super) fn is_in_use(&self) -> bool {
        Arc::strong_count(&self.inner) > 1
    }

    /// Deletes the directory when the last reference is dropped.
    pub(super) fn retire(&self) {
        self.inner.retired.store(true, Ordering::Release);
    }

    /// Lists the snapshot's files and their sizes in bytes, sorted by name.
    ///
    /// # Errors
    /// [`StorageError`] if the directory cannot be read.
    pub fn files(&self) -> Result<Vec<(String, u64)>, StorageError> {
        let failed = |error: std::io::Error| StorageError::file("reading the directory", self.path(), &error);
        let mut files = Vec::new();
        for entry in fs::read_dir(self.path()).map_err(failed)? {
            let entry = entry.map_err(failed)?;
            let metadata = entry.metadata().map_err(failed)?;
            if metadata.is_file() {
                files.push((entry.file_name().to_string_lossy().into_owned(), metadata.len()));
            }
        }
        files.sort();
        Ok(files)
    }

    /// Returns the size of all table files, and of those with no other hard link.
    fn table_bytes(&self) -> Result<(u64, u64), StorageError> {
        let failed = |error: std::io::Error| StorageError::file("reading the directory", self.path(), &error);
        let mut all = 0;
        let mut own = 0;
        for entry in fs::read_dir(self.path()).map_err(failed)? {
            let entry = entry.map_err(failed)?;
            if is_table(&entry.file_name()) {
                let metadata = entry.metadata().map_err(failed)?;
                all += metadata.len();
                own += if metadata.nlink() == 1 { metadata.len() } else { 0 };
            }
        }
        Ok((all, own))
    }

    /// Returns the bytes that deleting the snapshot would free: the hard-linked files that the state has
    /// since deleted.
    pub(super) fn stale_bytes(&self) -> u64 {
        if self.inner.is_copied.load(Ordering::Relaxed) {
            return 0;
        }
        // An unreadable directory counts as zero; it may be being deleted.
        self.table_bytes().map_or(0, |(_, own)| own)
    }

    /// Reads all files and verifies the checksums recorded when they were written.
    ///
    /// # Errors
    /// [`StorageError::CorruptFile`] on a mismatch, or another [`StorageError`] if a file cannot be read.
    pub fn check(&self) -> Result<(), StorageError> {
        check_files(self.path(), &mut |_| ControlFlow::Continue(())).map(drop)
    }

    /// Reads the snapshot's metadata from the checkpoint.
    ///
    /// # Errors
    /// [`StorageError`] if the files are not a readable checkpoint.
    pub fn meta(&self) -> Result<SnapshotMeta, StorageError> {
        Ok(Applied::load(&self.open_read_only()?)?.into_meta())
    }

    /// Verifies the checksums of the whole checkpoint, and returns its metadata.
    ///
    /// # Errors
    /// [`StorageError`] if any part of the checkpoint is corrupt or unreadable.
    pub(super) fn read_all(&self) -> Result<SnapshotMeta, StorageError> {
        self.check()?;
        self.meta()
    }

    /// Opens the checkpoint read-only, for brief inspection.
    ///
    /// # Errors
    /// [`StorageError`] if the files are not a readable checkpoint.
    pub fn open_read_only(&self) -> Result<Store, StorageError> {
        Store::open_read_only(self.path(), &INSPECT_OPTIONS)
    }
}

/// A checkpoint of the state for a backup. It is not a Raft snapshot, and is deleted on drop or at the next
/// start.
#[derive(Debug)]
pub struct StateCopy {
    /// Its files.
    pub files: SnapshotDir,
    /// The state directory from which they were hard-linked.
    pub(super) state: PathBuf,
    /// The corruption tracker of that state.
    pub(super) corruption: CorruptionTracker,
}

impl StateCopy {
    /// Streams a backup of the checkpoint to `send`, like [`kvorum_backup_format::pack`]. A checksum mismatch
    /// aborts it and is reported as corruption of this node, because such a backup must not be kept.
    ///
    /// # Errors
    /// See [`kvorum_backup_format::pack`].
    pub fn pack(&self, header: &Header, send: impl FnMut(Vec<u8>) -> io::Result<()>) -> io::Result<()> {
        kvorum_backup_format::pack(self.files.path(), header, send).map_err(|error| {
            let fault = error.get_ref().and_then(|inner| inner.downcast_ref::<ManifestError>());
            let corruption = fault.map(|fault| StorageError::from_manifest_error(&self.state, fault).into());
            let error = corruption.unwrap_or(error);
            self.corruption.record_io(&error);
            error
        })
    }

    /// Returns whether the checkpoint uses disk space of its own: files that the state has since deleted, or
    /// full copies on a file system without hard links. A snapshot may pin the same files, but is replaced
    /// automatically when they grow too large.
    pub fn pins_disk_space(&self) -> bool {
        // An unreadable directory is being deleted, and so pins nothing.
        let Ok(entries) = fs::read_dir(self.files.path()) else { return false };
        let is_in_use = |name: &OsStr| {
            let [copied, current] = [self.files.path(), &self.state].map(|dir| fs::metadata(dir.join(name)));
            let (Ok(copied), Ok(current)) = (copied, current) else { return false };
            (copied.dev(), copied.ino()) == (current.dev(), current.ino())
        };
        let mut names = entries.filter_map(|entry| Some(entry.ok()?.file_name()));
        names.any(|name| is_table(&name) && !is_in_use(&name))
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        if self.retired.load(Ordering::Acquire)
            && let Err(error) = remove_dir(&self.path)
        {
            tracing::warn!(
                code = "cleanup_failed",
                %error,
                "failed to remove an old snapshot; will retry at the next start"
            );
        }
    }
}

/// Builds a snapshot of `store` in `snapshots`, and returns it with its metadata.
///
/// Writes continue meanwhile: the checkpoint flushes memtables in the background and hard-links files instead
/// of copying them. A failed build leaves nothing behind.
///
/// # Errors
/// [`StorageError`] if RocksDB or the file system fails.
pub(super) fn build(
    store: &Store,
    snapshots: &Path,
    name: &str,
) -> Result<(SnapshotMeta, SnapshotDir), StorageError> {
    let unfinished = copy(store, snapshots, name)?;
    let meta = unfinished.meta()?;
    let (all, own) = unfinished.table_bytes()?;
    let dir = finish(&unfinished, &meta, snapshots)?;
    dir.inner.is_copied.store(all > 0 && own == all, Ordering::Relaxed);
    Ok((meta, dir))
}

/// Turns the directory `unfinished` into a permanent snapshot with the metadata `meta`. Durable on return.
///
/// # Errors
/// [`StorageError`] on I/O errors.
pub(super) fn finish(
    unfinished: &SnapshotDir,
    meta: &SnapshotMeta,
    snapshots: &Path,
) -> Result<SnapshotDir, StorageError> {
    sync_files(unfinished.path())?;
    let index = meta.last_log_id.as_ref().map_or(0, |id| id.index);
    let id = unfinished.id();
    let path = snapshots.join(format!("{index:020}-{}", id.strip_prefix(UNFINISHED).unwrap_or(&id)));
    fs::rename(unfinished.path(), &path)
        .map_err(|error| StorageError::file("renaming", unfinished.path(), &error))?;
    // Delete it again if the rename cannot be made durable, or repeated attempts would fill the disk.
    let dir = SnapshotDir::with(path, true);
    sync_dir(snapshots)?;
    dir.inner.retired.store(false, Ordering::Release);
    Ok(dir)
}

/// Takes a checkpoint of `store`, which is deleted with the last reference or at the next start.
///
/// # Errors
/// [`StorageError`] if RocksDB or the file system fails. Nothing is left behind.
pub(super) fn copy(store: &Store, snapshots: &Path, name: &str) -> Result<SnapshotDir, StorageError> {
    let copy = SnapshotDir::unfinished(snapshots, name);
    remove_dir(copy.path())?;
    store.checkpoint(copy.path())?;
    Ok(copy)
}

/// Returns the names of the finished snapshots, newest last.
fn finished(snapshots: &Path) -> Result<Vec<String>, StorageError> {
    let is_finished =
        |name: &String| name.split_once('-').is_some_and(|(index, _)| index.parse::<u64>().is_ok());
    let mut names = names(snapshots)?;
    names.retain(is_finished);
    // The names start with the zero-padded log index.
    names.sort();
    Ok(names)
}

fn names(snapshots: &Path) -> Result<Vec<String>, StorageError> {
    let failed = |error: std::io::Error| StorageError::file("reading the directory", snapshots, &error);
    let mut names = Vec::new();
    for entry in fs::read_dir(snapshots).map_err(failed)? {
        names.push(entry.map_err(failed)?.file_name().to_string_lossy().into_owned());
    }
    Ok(names)
}

/// Returns the finished snapshots, newest first, without modifying anything. The directory may be missing.
///
/// # Errors
/// [`StorageError`] if the directory cannot be read.
pub(crate) fn finished_in(snapshots: &Path) -> Result<Vec<SnapshotDir>, StorageError> {
    let names = if snapshots.exists() { finished(snapshots)? } else { Vec::new() };
    Ok(names.iter().rev().map(|name| SnapshotDir::kept(snapshots.join(name))).collect())
}

/// Finds the newest snapshot, and removes superseded ones and the leftovers of interrupted builds and
/// transfers.
///
/// If the newest is unreadable, it is removed too, with no fallback. The log may be purged past an older
/// snapshot, which would make that useless to a follower, whereas Openraft builds a new snapshot if there is
/// none.
///
/// # Errors
/// [`StorageError`] if the directory cannot be read or cleaned up.
pub(super) fn recover(snapshots: &Path) -> Result<Option<(SnapshotMeta, SnapshotDir)>, StorageError> {
    for unfinished in names(snapshots)?.iter().filter(|name| name.starts_with(UNFINISHED)) {
        remove_dir(&snapshots.join(unfinished))?;
    }

    let mut names = finished(snapshots)?;
    let newest = names.pop().map(|name| SnapshotDir::kept(snapshots.join(name)));
    for superseded in names {
        remove_dir(&snapshots.join(superseded))?;
    }

    let Some(dir) = newest else { return Ok(None) };
    match dir.meta() {
        Ok(meta) => Ok(Some((meta, dir))),
        Err(error) => {
            tracing::warn!(
                code = "corrupt_snapshot",
                %error,
                snapshot = dir.id(),
                "removing unreadable snapshot"
            );
            remove_dir(dir.path())?;
            Ok(None)
        }
    }
}

/// Populates the new directory `target` from a snapshot. Immutable table files are hard-linked. The other
/// files are small, and are copied because RocksDB appends to them.
///
/// # Errors
/// [`StorageError`] on I/O errors.
pub(crate) fn link_files(source: &SnapshotDir, target: &Path) -> Result<(), StorageError> {
    remove_dir(target)?;
    fs::create_dir_all(target)
        .map_err(|error| StorageError::file("creating the directory", target, &error))?;
    for (name, _) in source.files()? {
        let from = source.path().join(&name);
        let to = target.join(&name);
        let linked = is_table(name.as_ref()) && fs::hard_link(&from, &to).is_ok();
        if !linked {
            fs::copy(&from, &to).map_err(|error| StorageError::file("copying", &from, &error))?;
        }
    }
    sync_files(target)
}

/// Returns whether `name` is an immutable SST or blob file.
pub(super) fn is_table(name: &OsStr) -> bool {
    Path::new(name).extension().is_some_and(|extension| extension == "sst" || extension == "blob")
}

/// Fsyncs all files in `dir`, and `dir` itself.
pub(crate) fn sync_files(dir: &Path) -> Result<(), StorageError> {
    let failed = |error: std::io::Error| StorageError::file("syncing the directory", dir, &error);
    for entry in fs::read_dir(dir).map_err(failed)? {
        File::open(entry.map_err(failed)?.path()).and_then(|file| file.sync_all()).map_err(failed)?;
    }
    sync_dir(dir)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoint_pins_space_once_state_deletes_a_table() {
        let dir = tempfile::tempdir().unwrap();
        let [state, copy, snapshot] = ["state", "copy", "snapshot"].map(|name| dir.path().join(name));
        for dir in [&state, &copy, &snapshot] {
            fs::create_dir(dir).unwrap();
        }
        for table in ["1.sst", "2.blob"] {
            fs::write(state.join(table), "table").unwrap();
            for other in [&copy, &snapshot] {
                fs::hard_link(state.join(table), other.join(table)).unwrap();
            }
        }
        fs::write(copy.join("MANIFEST-000005"), "its own").unwrap();
        let corruption = CorruptionTracker::new();
        let copy = StateCopy { files: SnapshotDir::kept(copy), state: state.clone(), corruption };
        assert!(!copy.pins_disk_space());
        fs::remove_file(state.join("1.sst")).unwrap();
        assert!(copy.pins_disk_space());
        // Without hard links, every file is a separate copy.
        fs::write(state.join("1.sst"), "table").unwrap();
        assert!(copy.pins_disk_space());
    }
}
