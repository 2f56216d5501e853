//! Checks at startup that the file system of the data directory supports snapshots.
//!
//! A snapshot is a RocksDB checkpoint, which hard-links files. Without hard links, RocksDB copies them after some errors
//! and fails after others, such as exFAT's `EPERM`. The Raft log would then never be purged.

use std::fs;
use std::path::Path;

use kvorum_core::error::StorageError;

use crate::store::data_dir::{DataDir, DataDirError, remove_dir};
use crate::store::repair::set_aside;

/// The scratch directory, in the data directory.
const PROBE_DIR: &str = "checkpoint-probe";

/// Checks the file system of `data`. A node that has data only logs a warning, because its cluster may need it.
///
/// # Errors
/// [`DataDirError::NoSnapshots`] if `data` is new, and no hard link can be created in it.
pub fn check(data: &DataDir) -> Result<(), DataDirError> {
    let dir = data.root().join(PROBE_DIR);
    let probed = remove_dir(&dir).and_then(|()| create_link(&dir));
    // The next start removes what is left.
    let _ = remove_dir(&dir);
    let Err(error) = probed else { return Ok(()) };
    if error.is_disk_full() {
        return Ok(());
    }
    if set_aside::is_empty(data) && data.cluster_state().is_none() {
        return Err(DataDirError::NoSnapshots(error));
    }
    tracing::warn!(
        code = "snapshots_unsupported",
        %error,
        "no hard link can be created, so snapshots may fail and the Raft log grow without limit; move the data directory to a file system with hard links"
    );
    Ok(())
}

/// Creates `dir`, and in it a file with a hard link.
fn create_link(dir: &Path) -> Result<(), StorageError> {
    let file = dir.join("file");
    fs::create_dir(dir)
        .and_then(|()| fs::write(&file, []))
        .and_then(|()| fs::hard_link(&file, dir.join("link")))
        .map_err(|error| StorageError::file("creating a hard link in", dir, &error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_probe_stops_only_a_new_node() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::open(dir.path(), 1).unwrap();
        check(&data).unwrap();
        // A file in the place of its directory makes the probe fail.
        fs::write(data.root().join(PROBE_DIR), []).unwrap();
        for _ in 0..2 {
            assert!(matches!(check(&data), Err(DataDirError::NoSnapshots(_))));
        }
        fs::write(data.log().join("CURRENT"), []).unwrap();
        check(&data).unwrap();
    }
}
