//! Streams a snapshot file in chunks. As in etcd, the checksum is the last chunk, by itself.
//!
//! A separate task builds the file and reads it as the client consumes it. The file is deleted when the
//! client disconnects or reads nothing for [`SEND_TIMEOUT`].

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{Stream, stream};
use kvorum_etcd_proto::etcdserverpb as pb;
use tokio::sync::mpsc;
use tonic::Status;
use tonic::codegen::BoxStream;

use crate::grpc_status;
use crate::service::{Caller, EtcdExport, EtcdSnapshot};

/// Size of a chunk.
const CHUNK_BYTES: u64 = 64 << 10;
/// Size of the checksum at the end of the file.
const CHECKSUM_BYTES: u64 = 32;
/// The etcd version whose format the file has, and the oldest that can restore it.
const STORAGE_VERSION: &str = "3.5.0";

/// How long the client may take to read a chunk.
const SEND_TIMEOUT: Duration = Duration::from_secs(30);
/// Number of chunks buffered for the client.
const BUFFERED_CHUNKS: usize = 1;

/// A chunk, or `None` for the end of the snapshot.
type ChunkResult = Result<Option<pb::SnapshotResponse>, Status>;

/// Builds the snapshot and streams it, if `caller` is still authorized once it is built.
pub(super) fn stream(export: EtcdExport, caller: Caller) -> BoxStream<pb::SnapshotResponse> {
    let (sender, receiver) = mpsc::channel(BUFFERED_CHUNKS);
    tokio::spawn(async move {
        let snapshot = tokio::select! {
            snapshot = export.create() => snapshot,
            () = sender.closed() => return,
        };
        let snapshot = match caller.may_export().await.and(snapshot) {
            Ok(snapshot) => snapshot,
            // The send fails only if the client has disconnected.
            Err(error) => return drop(sender.send(Err(grpc_status::from_error(&error))).await),
        };
        // The export permit is released when this task ends.
        let EtcdSnapshot { file, size, .. } = snapshot;
        send_chunks(file, size, sender, SEND_TIMEOUT).await;
    });
    Box::pin(chunks(receiver))
}

/// Sends all chunks and the end marker, unless the client disconnects or stalls for `timeout`.
async fn send_chunks(file: File, size: u64, sender: mpsc::Sender<ChunkResult>, timeout: Duration) {
    let file = Arc::new(file);
    let mut offset = 0;
    loop {
        let (end, remaining) = chunk_end(offset, size);
        let chunk =
            if end == offset { Ok(None) } else { chunk(&file, offset, end, remaining).await.map(Some) };
        let is_last = !matches!(chunk, Ok(Some(_)));
        if sender.send_timeout(chunk, timeout).await.is_err() || is_last {
            return;
        }
        offset = end;
    }
}

/// Streams the received chunks. A channel that closes without the end marker means that the client timed out.
fn chunks(receiver: mpsc::Receiver<ChunkResult>) -> impl Stream<Item = Result<pb::SnapshotResponse, Status>> {
    stream::try_unfold(receiver, async |mut receiver| match receiver.recv().await {
        Some(Ok(chunk)) => Ok(chunk.map(|chunk| (chunk, receiver))),
        Some(Err(status)) => Err(status),
        None => Err(Status::deadline_exceeded("etcdserver: the snapshot was not read in time")),
    })
}

async fn chunk(
    file: &Arc<File>,
    offset: u64,
    end: u64,
    remaining: u64,
) -> Result<pb::SnapshotResponse, Status> {
    let file = Arc::clone(file);
    let blob = tokio::task::spawn_blocking(move || read(&file, offset, end)).await;
    let blob = blob.map_err(std::io::Error::other).and_then(|read| read);
    let blob =
        blob.map_err(|error| Status::internal(format!("etcdserver: failed to read the snapshot: {error}")))?;
    Ok(pb::SnapshotResponse {
        header: None,
        remaining_bytes: remaining,
        blob: blob.into(),
        version: STORAGE_VERSION.to_owned(),
    })
}

/// Returns the end offset of the chunk that starts at `offset` in a file of `size` bytes, and the database
/// bytes that remain after it, excluding the checksum.
fn chunk_end(offset: u64, size: u64) -> (u64, u64) {
    let database = size.saturating_sub(CHECKSUM_BYTES);
    if offset >= database {
        return (size, 0);
    }
    let end = offset.saturating_add(CHUNK_BYTES).min(database);
    (end, database - end)
}

fn read(file: &File, offset: u64, end: u64) -> std::io::Result<Vec<u8>> {
    let mut blob = vec![0; usize::try_from(end - offset).map_err(std::io::Error::other)?];
    file.read_exact_at(&mut blob, offset)?;
    Ok(blob)
}

#[cfg(test)]
mod tests {
    use futures_util::StreamExt as _;
    use tonic::Code;

    use super::*;

    fn file_of(chunks: u64) -> (File, u64) {
        let file = tempfile::tempfile().unwrap();
        let size = chunks * CHUNK_BYTES + CHECKSUM_BYTES;
        file.set_len(size).unwrap();
        (file, size)
    }

    #[tokio::test]
    async fn snapshot_streams_to_completion() {
        let (file, size) = file_of(3);
        let (sender, receiver) = mpsc::channel(BUFFERED_CHUNKS);
        let receiving = chunks(receiver).map(|chunk| chunk.unwrap().blob.len() as u64).collect::<Vec<_>>();
        let ((), sizes) = tokio::join!(send_chunks(file, size, sender, SEND_TIMEOUT), receiving);
        assert_eq!(sizes, [CHUNK_BYTES, CHUNK_BYTES, CHUNK_BYTES, CHECKSUM_BYTES]);
    }

    #[tokio::test]
    async fn snapshot_stream_times_out_for_stalled_client() {
        let (file, size) = file_of(3);
        let (sender, receiver) = mpsc::channel(BUFFERED_CHUNKS);
        send_chunks(file, size, sender, Duration::from_millis(20)).await;
        let items: Vec<_> = chunks(receiver).collect().await;
        assert_eq!(items.len(), BUFFERED_CHUNKS + 1);
        assert_eq!(items.last().unwrap().as_ref().unwrap_err().code(), Code::DeadlineExceeded);
    }

    #[test]
    fn checksum_is_last_chunk() {
        let size = 2 * CHUNK_BYTES + 100 + CHECKSUM_BYTES;
        let mut chunks = Vec::new();
        let mut offset = 0;
        loop {
            let (end, remaining) = chunk_end(offset, size);
            if end == offset {
                break;
            }
            chunks.push((end - offset, remaining));
            offset = end;
        }
        let expected = [(CHUNK_BYTES, CHUNK_BYTES + 100), (CHUNK_BYTES, 100), (100, 0), (CHECKSUM_BYTES, 0)];
        assert_eq!(chunks, expected);
    }
}
