//! Snapshots on disk: RocksDB checkpoints, and the folders they lie in.
//!
//! A snapshot is a folder of immutable files. Log id and membership, which say what it covers, are
//! read out of the checkpoint itself and so can't disagree with its data. A folder is deleted when
//! the last one who reads it lets go, never earlier: a snapshot that is being sent outlives its
//! successor's birth.
//!
//! To build one, the state is flushed and linked into `snapshots/unfinished-…`, every file is synced, and the
//! folder renamed. Writes go on meanwhile. A snapshot that can't be built is tried again; only a state that
//! can't be written any more stops the node.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::ops::ControlFlow;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use kvorum_backup_format::Header;
use kvorum_rocksdb_manifest::Fault;

use super::applied_state::Applied;
pub(super) use super::data_dir::remove_dir;
use super::data_dir::sync_dir;
use super::recovery::corruption_reports::Damage;
use crate::SnapshotMeta;
use crate::engine::{EngineOptions, check_files};
use crate::error::StorageError;
use crate::mvcc::Store;

/// Prefix of folders that are being written; whatever bears it is removed at boot.
pub(super) const UNFINISHED: &str = "unfinished-";
/// A look into a checkpoint reads a handful of cells.
pub(super) const LOOK: EngineOptions = EngineOptions::of(1 << 20, 1 << 20);

/// A folder of snapshot files, shared by those who send or install it.
#[derive(Debug, Clone)]
pub struct SnapshotDir {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    path: PathBuf,
    /// True if the folder goes when its last user does.
    retired: AtomicBool,
    /// True if its files were copies from the start, where the file system has no links.
    is_copied: AtomicBool,
}

impl SnapshotDir {
    /// A folder that stays.
    pub(crate) fn kept(path: PathBuf) -> Self {
        Self::with(path, false)
    }

    fn with(path: PathBuf, is_retired: bool) -> Self {
        let (retired, is_copied) = (AtomicBool::new(is_retired), AtomicBool::new(false));
        Self { inner: Arc::new(Inner { path, retired, is_copied }) }
    }

    /// A new, empty folder for files that arrive from a peer, deleted with its
    /// last user unless it was installed before.
    ///
    /// # Errors
    /// When the folder can't be made.
    pub fn incoming(snapshots: &Path, name: &str) -> Result<Self, StorageError> {
        let dir = Self::unfinished(snapshots, name);
        remove_dir(dir.path())?;
        fs::create_dir_all(dir.path())
            .map_err(|error| StorageError::file("creating the folder", dir.path(), &error))?;
        Ok(dir)
    }

    /// A folder that may or may not be there, and goes with its last user.
    fn unfinished(snapshots: &Path, name: &str) -> Self {
        let path = snapshots.join(format!("{UNFINISHED}{name}"));
        Self::with(path, true)
    }

    /// The folder of the files.
    pub fn path(&self) -> &Path {
        &self.inner.path
    }

    /// The snapshot's name.
    pub fn id(&self) -> String {
        self.inner.path.file_name().unwrap_or_default().to_string_lossy().into_owned()
    }

    /// True if someone else holds the folder too: it is being sent.
    pub(super) fn is_in_use(&self) -> bool {
        Arc::strong_count(&self.inner) > 1
    }

    /// Lets the folder go with its last user.
    pub(super) fn retire(&self) {
        self.inner.retired.store(true, Ordering::Release);
    }

    /// The files of the snapshot with their sizes in bytes, sorted by name.
    ///
    /// # Errors
    /// When the folder can't be read.
    pub fn files(&self) -> Result<Vec<(String, u64)>, StorageError> {
        let failed = |error: std::io::Error| StorageError::file("reading the folder", self.path(), &error);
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

    /// Bytes of the tables in the folder, and of those among them that are nowhere else.
    fn table_bytes(&self) -> Result<(u64, u64), StorageError> {
        let failed = |error: std::io::Error| StorageError::file("reading the folder", self.path(), &error);
        let (mut all, mut own) = (0, 0);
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

    /// Bytes that would be free if the folder went: files that the state, from which they
    /// were linked, has given up since.
    pub(super) fn stale_bytes(&self) -> u64 {
        if self.inner.is_copied.load(Ordering::Relaxed) {
            return 0;
        }
        // A folder that can't be read counts nothing: it may be on its way out.
        self.table_bytes().map_or(0, |(_, own)| own)
    }

    /// Reads all files from the disk and holds them against the checksums that were made when they were
    /// written.
    ///
    /// # Errors
    /// [`StorageError::DamagedFile`] names one that does not fit; others mean that one can't be read.
    pub fn check(&self) -> Result<(), StorageError> {
        check_files(self.path(), &mut |_| ControlFlow::Continue(())).map(drop)
    }

    /// Reads from the checkpoint what it covers.
    ///
    /// # Errors
    /// When the files don't make a readable checkpoint.
    pub fn meta(&self) -> Result<SnapshotMeta, StorageError> {
        Ok(Applied::of(&self.look()?)?.into_meta())
    }

    /// Reads all of the checkpoint, by the checksums with which it was written, and answers what it covers.
    ///
    /// # Errors
    /// When the files don't make a checkpoint all of which can be read.
    pub(super) fn read_all(&self) -> Result<SnapshotMeta, StorageError> {
        self.check()?;
        self.meta()
    }

    /// The store that the files are, for a short look: no file of it is changed.
    ///
    /// # Errors
    /// When the files don't make a readable checkpoint.
    pub fn look(&self) -> Result<Store, StorageError> {
        Store::open_read_only(self.path(), &LOOK)
    }
}

/// A copy of the state for somebody who takes it elsewhere. It is no snapshot, and goes when this is
/// dropped, or at the next start.
#[derive(Debug)]
pub struct StateCopy {
    /// Its files.
    pub files: SnapshotDir,
    /// The folder of the state, from which they were linked.
    pub(super) state: PathBuf,
    /// The notes of damage of that state.
    pub(super) damage: Damage,
}

impl StateCopy {
    /// Hands all of a backup of it to `send`, as [`kvorum_backup_format::pack`] does. Files that are not what was
    /// written to them end it: they are damage of this node, and nothing that anybody should keep.
    ///
    /// # Errors
    /// As [`kvorum_backup_format::pack`].
    pub fn pack(&self, header: &Header, send: impl FnMut(Vec<u8>) -> io::Result<()>) -> io::Result<()> {
        kvorum_backup_format::pack(self.files.path(), header, send).map_err(|error| {
            let fault = error.get_ref().and_then(|inner| inner.downcast_ref::<Fault>());
            let damage = fault.map(|fault| StorageError::faulty(&self.state, fault).into());
            let error = damage.unwrap_or(error);
            self.damage.note_within(&error);
            error
        })
    }

    /// Whether the copy keeps room on the disk that the state has given up, or never had where the file
    /// system has no links. A snapshot may keep the same files, and goes by itself when that is too much.
    pub fn keeps_room(&self) -> bool {
        // A folder that can't be read keeps nothing: it is on its way out.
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
            tracing::warn!(%error, "a superseded snapshot could not be removed; it is retried at the next start");
        }
    }
}

/// Builds a snapshot of `store` in `snapshots` and returns what it covers.
///
/// Writers go on: the checkpoint flushes memtables in the background and links
/// files instead of copying them. When it fails, nothing is left of it.
///
/// # Errors
/// When RocksDB or the file system fails.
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

/// Makes what lies in the folder `unfinished` a snapshot that stays, and covers what `meta` says. Durable when
/// this returns.
///
/// # Errors
/// When the file system refuses.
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
    // It goes again if its name can't be made durable: tried again and again, it would fill
    // the disk.
    let dir = SnapshotDir::with(path, true);
    sync_dir(snapshots)?;
    dir.inner.retired.store(false, Ordering::Release);
    Ok(dir)
}

/// Makes a copy of `store` as it is now, which goes with its last user or at the next start.
///
/// # Errors
/// When RocksDB or the file system fails; nothing is left then.
pub(super) fn copy(store: &Store, snapshots: &Path, name: &str) -> Result<SnapshotDir, StorageError> {
    let copy = SnapshotDir::unfinished(snapshots, name);
    remove_dir(copy.path())?;
    store.checkpoint(copy.path())?;
    Ok(copy)
}

/// The names of the snapshots in the folder that were finished, the newest last.
fn finished(snapshots: &Path) -> Result<Vec<String>, StorageError> {
    let is_finished =
        |name: &String| name.split_once('-').is_some_and(|(index, _)| index.parse::<u64>().is_ok());
    let mut names = names(snapshots)?;
    names.retain(is_finished);
    // They begin with the log index, zero-padded.
    names.sort();
    Ok(names)
}

fn names(snapshots: &Path) -> Result<Vec<String>, StorageError> {
    let failed = |error: std::io::Error| StorageError::file("reading the folder", snapshots, &error);
    let mut names = Vec::new();
    for entry in fs::read_dir(snapshots).map_err(failed)? {
        names.push(entry.map_err(failed)?.file_name().to_string_lossy().into_owned());
    }
    Ok(names)
}

/// The snapshots in the folder, which may be missing, the newest first, to look at: nothing changes.
///
/// # Errors
/// When the folder can't be read.
pub(super) fn finished_in(snapshots: &Path) -> Result<Vec<SnapshotDir>, StorageError> {
    let names = if snapshots.exists() { finished(snapshots)? } else { Vec::new() };
    Ok(names.iter().rev().map(|name| SnapshotDir::kept(snapshots.join(name))).collect())
}

/// Finds the newest snapshot and removes what else lies in the folder: remains
/// of interrupted builds and transfers, and superseded snapshots.
///
/// A newest one that can't be read is removed too, and none takes its place:
/// the log may be purged beyond an older one, which would then be of no use to
/// anyone who asks for it, while Openraft has a new one built if there is none.
///
/// # Errors
/// When the folder can't be read or cleared.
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
            tracing::warn!(%error, snapshot = dir.id(), "a snapshot can't be read and is removed");
            remove_dir(dir.path())?;
            Ok(None)
        }
    }
}

/// Puts a snapshot's files into the new folder `target`: immutable table files
/// are linked, the small rest is copied because RocksDB appends to it.
///
/// # Errors
/// When the file system refuses.
pub(super) fn link_files(source: &SnapshotDir, target: &Path) -> Result<(), StorageError> {
    remove_dir(target)?;
    fs::create_dir_all(target).map_err(|error| StorageError::file("creating the folder", target, &error))?;
    for (name, _) in source.files()? {
        let (from, to) = (source.path().join(&name), target.join(&name));
        let linked = is_table(name.as_ref()) && fs::hard_link(&from, &to).is_ok();
        if !linked {
            fs::copy(&from, &to).map_err(|error| StorageError::file("copying", &from, &error))?;
        }
    }
    sync_files(target)
}

/// True if a file is one that never changes.
fn is_table(name: &OsStr) -> bool {
    Path::new(name).extension().is_some_and(|extension| extension == "sst" || extension == "blob")
}

/// Makes all files in `dir` and their names durable.
pub(super) fn sync_files(dir: &Path) -> Result<(), StorageError> {
    let failed = |error: std::io::Error| StorageError::file("syncing the folder", dir, &error);
    for entry in fs::read_dir(dir).map_err(failed)? {
        File::open(entry.map_err(failed)?.path()).and_then(|file| file.sync_all()).map_err(failed)?;
    }
    sync_dir(dir)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_keeps_room_once_the_state_has_given_a_table_up_that_a_snapshot_may_have_too() {
        let dir = tempfile::tempdir().unwrap();
        let [state, copy, snapshot] = ["state", "copy", "snapshot"].map(|name| dir.path().join(name));
        for folder in [&state, &copy, &snapshot] {
            fs::create_dir(folder).unwrap();
        }
        for table in ["1.sst", "2.blob"] {
            fs::write(state.join(table), "table").unwrap();
            for other in [&copy, &snapshot] {
                fs::hard_link(state.join(table), other.join(table)).unwrap();
            }
        }
        fs::write(copy.join("MANIFEST-000005"), "its own").unwrap();
        let damage = Damage::none();
        let copy = StateCopy { files: SnapshotDir::kept(copy), state: state.clone(), damage };
        assert!(!copy.keeps_room());
        fs::remove_file(state.join("1.sst")).unwrap();
        assert!(copy.keeps_room());
        // All of it takes room if there are no links.
        fs::write(state.join("1.sst"), "table").unwrap();
        assert!(copy.keeps_room());
    }
}
