//! The complete files of an interrupted snapshot transfer, which the next transfer from the same database reuses.
//!
//! Each transfer has a directory of its own, and hard-links every SST or blob file that it completes into
//! `snapshots/partial`. The link's name is derived from the file's origin, name, size and checksum, so that it can stand for
//! no other file, and concurrent transfers need no lock.
//!
//! This is only a cache. Nothing is installed from here (I6), and any of it may be deleted at any time: at worst, a transfer
//! fails and is retried.
//!
//! The files are deleted when a transfer completes, after 30 minutes without use, and at once if less than 1.5 times
//! the disk reserve is free or the other files do not fit.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kvorum_core::NodeId;
use kvorum_core::error::StorageError;
use kvorum_mvcc::engine::{check_file, data_files, database_id};
use kvorum_rocksdb_manifest::DataFile;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use twox_hash::XxHash3_64;

use super::snapshot::{SnapshotDir, is_table, remove_dir};

/// Name of the directory among the snapshots.
const DIR: &str = "partial";
/// How long unused files are kept. It is several times the longest pause between two transfers.
const MAX_IDLE: Duration = Duration::from_secs(30 * 60);

/// An SST or blob file of a snapshot. RocksDB never modifies those.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReusableFile {
    /// The file name, without a directory.
    pub name: String,
    /// Its size in bytes.
    pub size: u64,
    /// Its CRC-32C.
    pub checksum: u32,
}

impl ReusableFile {
    fn link_name(&self, origin: &str) -> String {
        let Self { name, size, checksum } = self;
        format!("{:016x}-{size}-{checksum:08x}-{name}", XxHash3_64::oneshot(origin.as_bytes()))
    }
}

/// Files of one node's database.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReusableFiles {
    /// Identifies the node and its database. The receiver only compares it.
    pub origin: String,
    /// The files. Names from a peer must be validated before they are passed to a [`PartialSnapshot`].
    pub files: Vec<ReusableFile>,
}

impl ReusableFiles {
    /// Lists those of `snapshot`, which belongs to `node`. Returns `None` if its database has no id. Blocks.
    ///
    /// # Errors
    /// [`StorageError::CorruptFile`] if its MANIFEST is corrupt, or [`StorageError::File`] on I/O errors.
    pub fn list(node: NodeId, snapshot: &SnapshotDir) -> Result<Option<Self>, StorageError> {
        let Some(database) = database_id(snapshot.path())? else { return Ok(None) };
        let sizes = BTreeMap::from_iter(snapshot.files()?);
        let files = data_files(snapshot.path())?.into_iter().filter_map(|DataFile { name, checksum }| {
            let size = *sizes.get(&name)?;
            Some(ReusableFile { name, size, checksum })
        });
        Ok(Some(Self { origin: format!("{node}/{database}"), files: files.collect() }))
    }
}

/// The files that this node has kept. Methods that use them block.
#[derive(Debug)]
pub struct PartialSnapshot {
    dir: PathBuf,
    /// When a transfer last used them, or the node started; `None` if there are none.
    last_used: Mutex<Option<Instant>>,
}

impl PartialSnapshot {
    /// Finds the files that are kept in the directory `snapshots`.
    pub fn open(snapshots: &Path) -> Self {
        let dir = snapshots.join(DIR);
        Self { last_used: Mutex::new(dir.exists().then(Instant::now)), dir }
    }

    /// Returns whether no file is kept.
    pub fn is_empty(&self) -> bool {
        self.last_used.lock().is_none()
    }

    /// Returns the size of the files in bytes.
    pub fn bytes(&self) -> u64 {
        let kept = fs::read_dir(&self.dir).into_iter().flatten().flatten();
        kept.filter_map(|entry| entry.metadata().ok()).map(|file| file.len()).sum()
    }

    /// Returns whether there are files that should be discarded at `now`.
    pub fn is_expired(&self, is_space_short: bool, now: Instant) -> bool {
        self.last_used.lock().is_some_and(|at| is_space_short || now.duration_since(at) >= MAX_IDLE)
    }

    /// Keeps `file`, which is complete and fsynced in the directory `transfer`, if it is an SST or blob file.
    pub fn keep(&self, origin: &str, file: &ReusableFile, transfer: &Path) {
        if !is_table(file.name.as_ref()) {
            return;
        }
        let link = self.dir.join(file.link_name(origin));
        let linked =
            fs::create_dir_all(&self.dir).and_then(|()| fs::hard_link(transfer.join(&file.name), link));
        if let Err(error) = linked {
            tracing::debug!(%error, file = file.name, "failed to keep a received file");
        }
        *self.last_used.lock() = Some(Instant::now());
    }

    /// Returns the names of the `offered` files that are kept, and whose content on disk has their size and checksum. A
    /// file that has not been read by `deadline` counts as missing.
    pub fn verify(&self, offered: &ReusableFiles, deadline: Instant) -> BTreeSet<String> {
        let mut progress =
            |_| if Instant::now() < deadline { ControlFlow::Continue(()) } else { ControlFlow::Break(()) };
        let mut intact = BTreeSet::new();
        for file in &offered.files {
            let link = DataFile { name: file.link_name(&offered.origin), checksum: file.checksum };
            if check_file(&self.dir, &link, &mut progress).is_ok_and(|bytes| bytes == Some(file.size)) {
                intact.insert(file.name.clone());
                *self.last_used.lock() = Some(Instant::now());
            }
        }
        intact
    }

    /// Hard-links the [verified](Self::verify) files `reused` into the directory `transfer`, and discards all others.
    ///
    /// # Errors
    /// [`StorageError::File`] if one of them is no longer kept.
    pub fn reuse(&self, reused: &ReusableFiles, transfer: &Path) -> Result<(), StorageError> {
        let mut needed = BTreeSet::new();
        for file in &reused.files {
            let name = file.link_name(&reused.origin);
            let link = self.dir.join(&name);
            fs::hard_link(&link, transfer.join(&file.name))
                .map_err(|error| StorageError::file("reusing", link, &error))?;
            needed.insert(OsString::from(name));
        }
        let kept = fs::read_dir(&self.dir).into_iter().flatten().flatten();
        for obsolete in kept.filter(|entry| !needed.contains(&entry.file_name())) {
            // If this fails, the file goes with the directory.
            let _ = fs::remove_file(obsolete.path());
        }
        Ok(())
    }

    /// Discards all files.
    pub fn discard(&self) {
        // In this order, a file that is kept meanwhile is not forgotten.
        *self.last_used.lock() = None;
        if let Err(error) = remove_dir(&self.dir) {
            tracing::warn!(code = "cleanup_failed", %error, "failed to remove the files of an interrupted snapshot transfer");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a directory of snapshots in which one file is kept, and the offer of that file.
    fn with_kept_file() -> (tempfile::TempDir, ReusableFiles) {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("000007.sst"), "123456789").unwrap();
        let file = ReusableFile { name: "000007.sst".to_owned(), size: 9, checksum: 0xe306_9283 };
        PartialSnapshot::open(dir.path()).keep("1/a", &file, dir.path());
        (dir, ReusableFiles { origin: "1/a".to_owned(), files: vec![file] })
    }

    #[test]
    fn file_is_reusable_only_if_it_is_the_offered_one_and_intact() {
        let (dir, offer) = with_kept_file();
        let partial = PartialSnapshot::open(dir.path());
        let has = |offer: &ReusableFiles| !partial.verify(offer, Instant::now() + MAX_IDLE).is_empty();
        assert!(has(&offer));
        assert_eq!(partial.bytes(), 9);
        assert!(partial.verify(&offer, Instant::now()).is_empty(), "the deadline has passed");

        let changes: [fn(&mut ReusableFiles); 5] = [
            |offer| offer.origin = "2/a".to_owned(),
            |offer| offer.origin = "1/b".to_owned(),
            |offer| offer.files[0].name = "000008.sst".to_owned(),
            |offer| offer.files[0].size += 1,
            |offer| offer.files[0].checksum += 1,
        ];
        for change in changes {
            let mut other = offer.clone();
            change(&mut other);
            assert!(!has(&other), "{other:?}");
            partial.reuse(&other, tempfile::tempdir().unwrap().path()).unwrap_err();
        }
        fs::write(dir.path().join("000007.sst"), "123456780").unwrap();
        assert!(!has(&offer));
    }

    #[test]
    fn files_that_a_transfer_does_not_reuse_are_discarded() {
        let (dir, offer) = with_kept_file();
        let nothing = ReusableFiles { files: Vec::new(), ..offer };
        PartialSnapshot::open(dir.path()).reuse(&nothing, dir.path()).unwrap();
        assert_eq!(fs::read_dir(dir.path().join(DIR)).unwrap().count(), 0);
    }

    #[test]
    fn files_expire_when_idle_and_at_once_if_space_is_short() {
        let (dir, _) = with_kept_file();
        let before = Instant::now();
        let partial = PartialSnapshot::open(dir.path());
        assert!(!partial.is_expired(false, before + MAX_IDLE / 2));
        assert!(partial.is_expired(false, Instant::now() + MAX_IDLE));
        assert!(partial.is_expired(true, before));
        partial.discard();
        assert!(!partial.is_expired(true, before) && !dir.path().join(DIR).exists());
    }
}
