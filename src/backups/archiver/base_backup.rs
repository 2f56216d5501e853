//! Base backups for the archive: copies of the state at one exact log position.
//!
//! As in any backup, the files are hard links, removed when the backup is dropped. If the disk fills up while
//! they pin space, the backup is aborted, however slow the upload. That happens before the disk reserve is
//! reached, because the cluster would then reject writes.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kvorum_archive::{Archive, BaseWriter, Position};
use kvorum_backup_format::Header;
use kvorum_core::error::StorageError;
use tokio::sync::mpsc;

use super::NodeHandles;
use super::error::ArchiverError;
use crate::backups::backup::backup_header;
use crate::backups::revision_times::{RevisionTimes, unix_ms};
use crate::store::snapshot::StateCopy;
use crate::store::{DiskSpace, HashPoint, Level};
use crate::tasks;

/// Maximum number of chunks queued for upload.
const CHUNK_QUEUE_LEN: usize = 2;
/// A chunk written faster than this is not throttled: most writes only fill a buffer.
const MIN_THROTTLE_DELAY: Duration = Duration::from_millis(1);
/// Interval between disk space checks.
const DISK_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A base backup that has been taken but not yet uploaded.
pub(super) struct BaseBackup {
    files: Arc<StateCopy>,
    header: Header,
    space: Arc<DiskSpace>,
    /// Its log position and state hash.
    pub(super) hash_point: HashPoint,
    /// When the node was in this state, in Unix milliseconds.
    pub(super) time_ms: u64,
}

/// A base backup whose bytes have all been uploaded.
pub(super) enum Uploaded {
    /// The backup is in the archive, with this size in bytes.
    Complete(u64),
    /// The backup becomes visible once the writer is finished.
    Pending(Box<BaseWriter>),
}

impl BaseBackup {
    /// Returns the backup's position, for use when no segment ends there.
    pub(super) fn position(&self) -> Position {
        let HashPoint { next_index, revision, .. } = self.hash_point;
        Position { index: next_index, revision, time_ms: self.time_ms }
    }
}

/// Takes a base backup of the current state.
pub(super) async fn create(
    handles: NodeHandles,
    revision_times: &RevisionTimes,
) -> Result<BaseBackup, ArchiverError> {
    let runtime = handles.runtime.clone();
    let started_ms = unix_ms();

    // Use one of the node's normal-priority threads, since other work may wait for the flush.
    let result = runtime.spawn_blocking(move || copy(handles)).await;
    let mut backup = result.map_err(|_| ArchiverError::NotLeader)??;

    // The live state keeps advancing during the flush, so use the copied state's own time.
    let HashPoint { revision, auth_version, .. } = backup.hash_point;
    let recorded_ms = revision_times.time_of_state(revision, auth_version).unwrap_or(backup.time_ms);
    backup.time_ms = recorded_ms.max(started_ms).min(backup.time_ms);
    Ok(backup)
}

fn copy(handles: NodeHandles) -> Result<BaseBackup, ArchiverError> {
    let NodeHandles { node_id, cluster_id, state_machine, space, .. } = handles;
    if matches!(space.level(), Level::Critical | Level::Low) {
        return Err(ArchiverError::LowDisk);
    }
    let files = state_machine.copy()?;
    let time_ms = unix_ms();
    let state = files.files.open_read_only()?;
    let hash_point = HashPoint::from_store(&state)?;
    let header = backup_header(&state, node_id, cluster_id.unwrap_or_default(), time_ms)?;
    Ok(BaseBackup { files: Arc::new(files), header, space, hash_point, time_ms })
}

/// Uploads a base backup to the archive at position `at`. If `leave_pending` is set, the caller must finish
/// the upload.
pub(super) async fn upload(
    backup: BaseBackup,
    archive: Archive,
    at: Position,
    leave_pending: bool,
) -> Result<Uploaded, ArchiverError> {
    let space = Arc::clone(&backup.space);
    let files = Arc::clone(&backup.files);

    let mut writer = archive.write_base(&at).await?;
    let written = tokio::select! {
        written = write(&mut writer, backup, leave_pending) => written,
        () = wait_for_disk_pressure(&space, &files) => Err(ArchiverError::LowDisk),
    };

    // The remaining steps may be slow and no longer need the files.
    drop(files);
    if let Err(error) = written {
        writer.abort().await;
        return Err(error);
    }
    Ok(if leave_pending {
        Uploaded::Pending(Box::new(writer))
    } else {
        Uploaded::Complete(writer.finish().await?)
    })
}

/// Writes all chunks of a base backup.
async fn write(
    writer: &mut BaseWriter,
    backup: BaseBackup,
    leave_pending: bool,
) -> Result<(), ArchiverError> {
    let (sender, mut chunks) = mpsc::channel(CHUNK_QUEUE_LEN);
    let reader = tasks::spawn_blocking(move || send_chunks(&backup, &sender));
    while let Some(chunk) = chunks.recv().await {
        let started = Instant::now();
        writer.write(chunk).await?;
        // Throttle to half of the time, leaving disk and network bandwidth to others. A backup that starts a
        // chain is not throttled, because nothing else is archived until it completes.
        let took = started.elapsed();
        if !leave_pending && took > MIN_THROTTLE_DELAY {
            tokio::time::sleep(took).await;
        }
    }
    // Everything was sent, or the reader thread failed.
    let result = reader.await.unwrap_or_else(|error| Err(io::Error::other(error)));
    result.map_err(|error| {
        StorageError::Database { action: "reading the base backup", reason: error.to_string() }.into()
    })
}

/// Waits until the cluster needs the disk space that the backup pins.
async fn wait_for_disk_pressure(space: &DiskSpace, files: &StateCopy) {
    while !pins_needed_space(space, files) {
        tokio::time::sleep(DISK_CHECK_INTERVAL).await;
    }
}

fn pins_needed_space(space: &DiskSpace, files: &StateCopy) -> bool {
    space.level() != Level::Ample && files.pins_disk_space()
}

/// Serializes the backup and sends its chunks to `sender`.
fn send_chunks(backup: &BaseBackup, sender: &mpsc::Sender<Bytes>) -> io::Result<()> {
    backup.files.pack(&backup.header, |chunk| {
        sender.blocking_send(chunk.into()).map_err(|_| io::ErrorKind::BrokenPipe.into())
    })
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use super::*;
    use crate::node::replica::testing::{NOWHERE, Node};
    use crate::store::disk_space::DiskUsage;

    #[test]
    fn pinning_backup_is_aborted_before_disk_reserve_is_reached() {
        let node = Node::start_single_voter(NOWHERE, |_| {});
        let copy = node.replica.state_machine.copy().unwrap();
        let with_free = |free| DiskSpace::with(Path::new("/"), 100, DiskUsage { free, total: 1_000 });
        // Simulate a file that the live state has since compacted away.
        fs::write(copy.files.path().join("merged.sst"), "table").unwrap();
        assert!(pins_needed_space(&with_free(149), &copy));
        assert!(!pins_needed_space(&with_free(150), &copy));
    }
}
