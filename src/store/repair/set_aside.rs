//! The first step of a repair, which moves the corrupt data aside.
//!
//! A node that detects corruption writes the marker and restarts. Startup inspects the directory and moves
//! aside what must be replaced. Usually that is only the state, which is rebuilt from the snapshot and the
//! log (`rebuild_state.rs`). If the log is corrupt, everything is replaced, but only if the other members
//! have a quorum without this node (`integrity/safe_to_wipe.rs`). The node is then a member that has lost its
//! log: a leader readmits it and sends it all data, and until then it neither votes nor campaigns
//! (`openraft_network/vote_guard.rs`). Every step is idempotent, so a crash only delays the repair.
//!
//! The choice is made once the corruption is confirmed, by reading the whole log and all snapshots. The state can be
//! rebuilt if the log continues from a snapshot or is complete. Everything is replaced only once all other voters are
//! up to date. The old data moves to `corrupt/` if twice its size is free beyond the disk reserve and its directory is
//! no mount point or symlink. Otherwise it is deleted.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kvorum_core::error::StorageError;

use super::rebuild_state::{RecoveryBase, reset_state};
use crate::store::data_dir::{DataDir, create_dir, sync_dir};
use crate::store::disk_space::DiskSpace;
use crate::store::health::repair_marker::{RepairMarker, Stage, corrupt_dir};
use crate::store::snapshot::remove_dir;

/// The corrupt files are kept only if the free space is this multiple of their size, because the new data
/// grows and compaction rewrites it.
const FREE_SPACE_FACTOR: u64 = 2;
/// A directory that belongs to the file system.
const LOST_AND_FOUND: &str = "lost+found";

/// The part of the data directory to replace.
#[derive(Debug, Clone, Copy)]
pub enum Scope<'a> {
    /// The state, rebuilt from this base and the log.
    State(&'a RecoveryBase),
    /// The log, state and snapshots, which peers resend.
    Everything,
}

/// Returns whether the directory has no data left to lose, because an interrupted start or an operator has
/// emptied it.
pub fn is_empty(data: &DataDir) -> bool {
    let is_own = |entry: fs::DirEntry| entry.file_name() == LOST_AND_FOUND;
    let is_empty_dir = |part: &Path| {
        fs::read_dir(part).is_ok_and(|mut entries| entries.all(|entry| entry.is_ok_and(is_own)))
    };
    is_empty_dir(&data.log()) && is_empty_dir(&data.state()) && is_empty_dir(&data.snapshots())
}

/// Returns whether the log is on a separate file system, so that an operator may have mounted the wrong one.
pub fn log_is_on_separate_disk(data: &DataDir) -> bool {
    let disk = |dir: &Path| fs::metadata(dir).map(|metadata| metadata.dev()).ok();
    disk(&data.log()) != disk(data.root())
}

/// Starts the repair of `scope` described by `marker`. Must run before anything in the directory is opened.
/// [`Scope::Everything`] only empties the directory, and requires that the other members have a quorum
/// without this node. The old files are kept if there is enough `space`.
///
/// # Errors
/// [`StorageError`] on I/O errors. The next start tries again.
pub fn begin_repair(
    data: &DataDir,
    space: &DiskSpace,
    marker: RepairMarker,
    scope: Scope<'_>,
) -> Result<(), StorageError> {
    let parts = match scope {
        Scope::State(_) => vec![data.state()],
        Scope::Everything => vec![data.log(), data.state(), data.snapshots()],
    };
    let copy = corrupt_dir(data);
    let is_kept = clear_parts(data, space, &parts, &copy)?;

    let corruption = &marker.corruption;
    let disposition = if is_kept {
        format!("moved to {}", copy.display())
    } else {
        "deleted; not enough disk space to keep a copy".to_owned()
    };

    // The state can be rebuilt locally. A node without a log needs a full copy from its peers.
    if let Scope::State(base) = scope {
        reset_state(data, base)?;
        tracing::warn!(
            code = "storage_corrupt",
            corruption = corruption,
            corrupt_files = disposition,
            "state is corrupt; rebuilding it from snapshot and log"
        );
    } else {
        tracing::warn!(
            code = "corrupt_log",
            corruption = corruption,
            corrupt_files = disposition,
            "Raft log is corrupt; waiting for a full copy from peers"
        );
    }

    // Update the marker last, so that the next start repeats an interrupted repair.
    RepairMarker {
        stage: Stage::Repaired,
        snapshot: None,
        recent_repairs: marker.recent_repairs + 1,
        ..marker
    }
    .write(data)
}

/// Empties the directories `parts`. Moves them into `copy` if that exists or there is enough `space`, and returns
/// whether that is the case.
fn clear_parts(
    data: &DataDir,
    space: &DiskSpace,
    parts: &[PathBuf],
    copy: &Path,
) -> Result<bool, StorageError> {
    // If the copy exists, an interrupted start has already chosen to keep the files and moved some.
    let is_kept = copy.exists() || has_space_for_copy(data, space);
    if is_kept {
        create_dir(copy)?;
    }

    for part in parts {
        if !is_kept || !set_aside(part, copy)? {
            empty(part)?;
        }
    }

    if is_kept {
        sync_dir(copy)?;
    }
    sync_dir(data.root())?;
    Ok(is_kept)
}

/// Returns whether there is enough disk space to keep the old files next to the new ones.
fn has_space_for_copy(data: &DataDir, space: &DiskSpace) -> bool {
    let free = space.usage().free.saturating_sub(space.reserve());
    let held = bytes_in(&data.state()).saturating_add(data.log_bytes());
    free / FREE_SPACE_FACTOR >= held
}

fn bytes_in(dir: &Path) -> u64 {
    // What cannot be read cannot be moved either.
    let Ok(entries) = fs::read_dir(dir) else { return 0 };
    let bytes = |entry: fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => bytes_in(&entry.path()),
        Ok(metadata) => metadata.len(),
        Err(_) => 0,
    };
    entries.filter_map(Result::ok).map(bytes).sum()
}

/// Moves the directory `part` into `copy` and leaves an empty one in its place. Returns `false` if it cannot
/// be moved, for example because it is a mount point.
fn set_aside(part: &Path, copy: &Path) -> Result<bool, StorageError> {
    // The target of a symlink must stay where it is.
    let is_dir = fs::symlink_metadata(part).is_ok_and(|metadata| metadata.is_dir());
    if !is_dir {
        return Ok(false);
    }

    let Some(name) = part.file_name() else { return Ok(false) };
    if fs::rename(part, copy.join(name)).is_err() {
        return Ok(false);
    }
    create_dir(part)?;
    Ok(true)
}

/// Deletes the contents of a directory.
fn empty(dir: &Path) -> Result<(), StorageError> {
    let failed = |error: io::Error| StorageError::file("emptying the directory", dir, &error);
    for entry in fs::read_dir(dir).map_err(failed)? {
        let entry = entry.map_err(failed)?;
        if entry.file_name() == LOST_AND_FOUND {
            continue;
        }
        let is_dir = entry.file_type().map_err(failed)?.is_dir();
        let removed = if is_dir { fs::remove_dir_all(entry.path()) } else { fs::remove_file(entry.path()) };
        removed.map_err(failed)?;
    }
    // It may be on a separate file system, and its files must not reappear after the marker says that they
    // are gone.
    sync_dir(dir)
}

/// Deletes the copy of the corrupt data if it is older than `retention` at `now_ms` (Unix milliseconds).
/// Returns whether a copy remains.
///
/// # Errors
/// [`StorageError`] on I/O errors.
pub fn remove_old_copy(data: &DataDir, now_ms: u64, retention: Duration) -> Result<bool, StorageError> {
    let copy = corrupt_dir(data);
    if !copy.exists() {
        return Ok(false);
    }
    let since = RepairMarker::load(data).map_or(0, |last| last.time_ms);
    if u128::from(now_ms.abs_diff(since)) < retention.as_millis() {
        return Ok(true);
    }
    remove_dir(&copy)?;
    tracing::info!(copy = %copy.display(), "removed the retained copy of corrupt data");
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::data_dir::{ClusterId, force_new_cluster_at_start};
    use crate::store::health::repair_marker::REPAIR_WINDOW_MS;

    /// Returns a non-empty data directory of node 3, which belongs to a cluster.
    fn used(root: &Path) -> DataDir {
        let data = DataDir::open(root, 3).unwrap();
        data.bootstrap(ClusterId(7)).unwrap();
        for part in [data.log(), data.state().join("gen-000001"), data.snapshots()] {
            fs::create_dir_all(&part).unwrap();
            fs::write(part.join("CURRENT"), "something").unwrap();
        }
        data
    }

    fn is_empty_dir(dir: &Path) -> bool {
        fs::read_dir(dir).unwrap().next().is_none()
    }

    #[test]
    fn repair_empties_dir_once_and_node_rejoins() {
        let tmp = tempfile::tempdir().unwrap();
        let data = used(tmp.path());
        let space = DiskSpace::open(tmp.path(), Some(0)).unwrap();
        RepairMarker::new(&data, Stage::Suspected, "a flipped bit", 4).save(&data).unwrap();
        assert!(!RepairMarker::load(&data).unwrap().is_pending(&data), "the corruption is only suspected");

        let pending = RepairMarker::new(&data, Stage::Confirmed, "a flipped bit", 5);
        pending.save(&data).unwrap();
        // Simulates a first start that crashed between two parts.
        let copy = corrupt_dir(&data);
        fs::create_dir(&copy).unwrap();
        assert!(set_aside(&data.log(), &copy).unwrap());
        begin_repair(&data, &space, pending, Scope::Everything).unwrap();
        for part in [data.log(), data.state(), data.snapshots()] {
            assert!(is_empty_dir(&part), "{}", part.display());
            assert!(!is_empty_dir(&copy.join(part.file_name().unwrap())), "{}", part.display());
        }
        assert!(is_empty(&data));
        data.reset_after_log_loss().unwrap();
        assert_eq!(data.cluster_state(), None);
        let last = RepairMarker::load(&data).unwrap();
        assert_eq!(
            (last.corruption.as_str(), last.time_ms, last.stage),
            ("a flipped bit", 5, Stage::Repaired)
        );

        // Data written after the repair is kept.
        data.join(ClusterId(7), None).unwrap();
        fs::write(data.log().join("CURRENT"), "new").unwrap();
        assert!(!last.is_pending(&data));
        assert!(remove_old_copy(&data, 1_004, Duration::from_secs(1)).unwrap());
        assert!(!is_empty_dir(&data.log()) && copy.exists());
        assert!(!remove_old_copy(&data, 1_005, Duration::from_secs(1)).unwrap());
        assert!(!copy.exists());
    }

    #[test]
    fn marker_is_ignored_after_manual_recovery() {
        let tmp = tempfile::tempdir().unwrap();
        let data = used(tmp.path());
        RepairMarker::new(&data, Stage::Confirmed, "a flipped bit", 5).save(&data).unwrap();
        drop(data);
        force_new_cluster_at_start(tmp.path(), 3).unwrap();
        let data = DataDir::open(tmp.path(), 3).unwrap();
        assert!(!RepairMarker::load(&data).unwrap().is_pending(&data));
    }

    #[test]
    fn repair_limit_counts_only_recent_repairs() {
        let tmp = tempfile::tempdir().unwrap();
        let (data, space) = (used(tmp.path()), DiskSpace::open(tmp.path(), Some(0)).unwrap());
        let rebuild = |time_ms| {
            let pending = RepairMarker::new(&data, Stage::Confirmed, "a flipped bit", time_ms);
            begin_repair(&data, &space, pending, Scope::Everything).unwrap();
            RepairMarker::new(&data, Stage::Suspected, "another one", time_ms + 1).repair_limit_reached()
        };
        assert_eq!([0, 1, 2].map(rebuild), [false, false, true]);
        let hours = [2, 4, 6, 8].map(|hours| hours * REPAIR_WINDOW_MS);
        assert_eq!(hours.map(rebuild), [false; 4]);
    }

    #[test]
    fn corrupt_files_are_deleted_without_disk_space() {
        let tmp = tempfile::tempdir().unwrap();
        let data = used(tmp.path());
        // A sparse file larger than any disk.
        fs::File::create(data.state().join("gen-000001/000001.sst")).unwrap().set_len(1 << 42).unwrap();
        let pending = RepairMarker::new(&data, Stage::Confirmed, "a flipped bit", 5);
        begin_repair(&data, &DiskSpace::open(tmp.path(), Some(0)).unwrap(), pending, Scope::Everything)
            .unwrap();
        assert!(is_empty_dir(&data.state()) && !corrupt_dir(&data).exists());
    }
}
