//! Checks at startup that the file system of the data directory supports snapshots.
//!
//! A snapshot is a RocksDB checkpoint, which hard-links files. Without hard links, RocksDB copies them after some errors
//! and fails after others, such as exFAT's `EPERM`. The Raft log would then never be purged.

use std::fs;
use std::path::Path;

use kvorum_core::error::StorageError;
use kvorum_mvcc::Store;
use kvorum_mvcc::engine::EngineOptions;

use super::StartError;
use crate::store::data_dir::{DataDir, remove_dir};
use crate::store::recovery::marker;

/// The scratch directory, in the data directory.
const PROBE_DIR: &str = "checkpoint-probe";
/// Size of the scratch database's cache, and of its write buffer.
const PROBE_MEMORY_BYTES: usize = 1 << 20;

/// Checks the file system of `data`. A node that has data only logs a warning, because its cluster may need it.
///
/// # Errors
/// [`StartError::NoSnapshots`] if `data` is new, and no checkpoint can be built in it.
pub(super) fn check(data: &DataDir) -> Result<(), StartError> {
    let dir = data.root().join(PROBE_DIR);
    // A checkpoint takes several fsyncs, and one link shows that it would work.
    let probed = remove_dir(&dir).and_then(|()| if can_link(&dir) { Ok(()) } else { build_checkpoint(&dir) });
    // The next start removes what is left.
    let _ = remove_dir(&dir);
    let Err(error) = probed else { return Ok(()) };
    if error.is_disk_full() {
        return Ok(());
    }
    if marker::is_empty(data) && data.cluster_state().is_none() {
        return Err(StartError::NoSnapshots(error));
    }
    tracing::warn!(
        code = "snapshots_unsupported",
        %error,
        "no snapshot can be built, so the Raft log will grow without limit; move the data directory to a file system with hard links"
    );
    Ok(())
}

fn can_link(dir: &Path) -> bool {
    let file = dir.join("file");
    fs::create_dir(dir).is_ok()
        && fs::write(&file, []).is_ok()
        && fs::hard_link(&file, dir.join("link")).is_ok()
}

/// Builds a checkpoint of an empty store in `dir`. The node's own state may be too large to copy at every start.
fn build_checkpoint(dir: &Path) -> Result<(), StorageError> {
    let options = EngineOptions::new(PROBE_MEMORY_BYTES, PROBE_MEMORY_BYTES);
    Store::open(&dir.join("state"), &options)?.checkpoint(&dir.join("checkpoint"))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use super::*;

    #[test]
    fn checkpoint_of_an_empty_store_needs_a_link() {
        let dir = tempfile::tempdir().unwrap();
        build_checkpoint(dir.path()).unwrap();
        let mut files = fs::read_dir(dir.path().join("checkpoint")).unwrap();
        assert!(files.any(|file| file.unwrap().metadata().unwrap().nlink() > 1));
    }

    #[test]
    fn failed_probe_stops_only_a_new_node() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::open(dir.path(), 1).unwrap();
        check(&data).unwrap();
        // A file in the place of its directory makes the probe fail.
        fs::write(data.root().join(PROBE_DIR), []).unwrap();
        for _ in 0..2 {
            assert!(matches!(check(&data), Err(StartError::NoSnapshots(_))));
        }
        fs::write(data.log().join("CURRENT"), []).unwrap();
        check(&data).unwrap();
    }
}
