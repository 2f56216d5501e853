//! Downloads a cluster's snapshot to a file, one chunk at a time, and checks that it is complete.

use std::fs::File;
use std::io::{Seek as _, Write as _};
use std::path::Path;

use kvorum_etcd_proto::etcdserverpb::SnapshotResponse;
use kvorum_etcd_snapshot::{ReadError, Reader};
use tonic::{Status, Streaming};

use super::endpoint::{MIGRATION, Side};
use crate::failure::Failure;
use crate::output::{Io, human_size};

/// Maximum number of times that the download is started.
const MAX_DOWNLOAD_ATTEMPTS: u32 = 3;
/// Bytes between progress updates.
const PROGRESS_BYTES: u64 = 4 << 20;

/// Downloads a snapshot into `file`, which messages call `path`. A stream cannot be resumed, so a broken one is
/// started over, at the next node.
pub(super) async fn receive(side: &Side, file: &File, path: &Path, io: &mut Io<'_>) -> Result<(), Failure> {
    let mut attempts = 1;
    loop {
        let chunks = side.snapshot().await.map_err(|status| side.failure(&status))?;
        let failovers = side.failovers();
        let Some(status) = write_chunks(chunks, file, path, io).await? else { return Ok(()) };
        if attempts == MAX_DOWNLOAD_ATTEMPTS {
            return Err(side.failure(&status));
        }
        attempts += 1;
        side.fail_over(failovers).await;
    }
}

/// Replaces the contents of `file` with `chunks`. Returns the status with which the stream broke, if it did.
async fn write_chunks(
    mut chunks: Streaming<SnapshotResponse>,
    mut file: &File,
    path: &Path,
    io: &mut Io<'_>,
) -> Result<Option<Status>, Failure> {
    let cannot_write = |error| Failure::cannot_write(path, error);
    file.set_len(0).and_then(|()| file.rewind()).map_err(cannot_write)?;

    let mut bytes = 0;
    let mut last_step = 0;
    loop {
        let chunk = match chunks.message().await {
            Ok(Some(chunk)) => chunk,
            Ok(None) => return Ok(None),
            Err(status) => return Ok(Some(status)),
        };
        file.write_all(&chunk.blob).map_err(cannot_write)?;

        bytes += chunk.blob.len() as u64;
        if bytes / PROGRESS_BYTES > last_step {
            last_step = bytes / PROGRESS_BYTES;
            let total = human_size(bytes + chunk.remaining_bytes);
            io.detail(&format!("{} of {total}", human_size(bytes)));
        }
    }
}

/// Opens the snapshot that `cluster` has sent, and verifies its checksum.
pub(super) fn open_snapshot(cluster: &str, file: File) -> Result<Reader, Failure> {
    let reader = Reader::open(file).map_err(|error| invalid_snapshot(cluster, &error))?;
    if !reader.has_checksum() {
        let message = format!("{cluster} sent a truncated snapshot");
        return Err(Failure::failed(MIGRATION, message).hint("run the command again"));
    }
    Ok(reader)
}

/// Returns the failure for a snapshot from `cluster` that cannot be read.
pub(super) fn invalid_snapshot(cluster: &str, error: &ReadError) -> Failure {
    let message = format!("{cluster} sent an invalid snapshot: {error}");
    Failure::failed(MIGRATION, message).hint("run the command again")
}
