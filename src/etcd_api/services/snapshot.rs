//! Streams a snapshot file in chunks. As in etcd, the checksum is the last chunk, by itself.
//!
//! A separate task builds the file and reads it as the client consumes it. The file is deleted when the
//! client disconnects or reads nothing for [`SEND_TIMEOUT`].

use std::time::Duration;

use futures_util::{Stream, stream};
use kvorum_etcd_proto::etcdserverpb as pb;
use kvorum_etcd_snapshot::Chunk;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tonic::Status;
use tonic::codegen::BoxStream;

use crate::error::Error;
use crate::grpc_status;
use crate::service::{Caller, EtcdExport};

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
        match caller.may_export().await.and(snapshot) {
            Ok(snapshot) => send_chunks(snapshot, sender, SEND_TIMEOUT).await,
            // The send fails only if the client has disconnected.
            Err(error) => drop(sender.send(Err(grpc_status::from_error(&error))).await),
        }
    });
    Box::pin(chunks(receiver))
}

/// Sends all chunks and the end marker, unless the client disconnects or stalls for `timeout`.
async fn send_chunks(
    mut snapshot: impl Iterator<Item = Result<Chunk, Error>> + Send + 'static,
    sender: mpsc::Sender<ChunkResult>,
    timeout: Duration,
) {
    let last = loop {
        // An error means that the node is stopping.
        let Ok((next, rest)) = spawn_blocking(move || (snapshot.next(), snapshot)).await else { return };
        snapshot = rest;
        let Chunk { bytes, remaining_bytes } = match next {
            Some(Ok(chunk)) => chunk,
            Some(Err(error)) => break Some(Err(grpc_status::from_error(&error))),
            None => break Some(Ok(None)),
        };
        let response = pb::SnapshotResponse {
            header: None,
            remaining_bytes,
            blob: bytes.into(),
            version: STORAGE_VERSION.to_owned(),
        };
        if sender.send_timeout(Ok(Some(response)), timeout).await.is_err() {
            break None;
        }
    };
    // Closing the file frees its blocks, which can take seconds.
    spawn_blocking(move || drop(snapshot));
    if let Some(last) = last {
        // The client notices if this is missing.
        let _ = sender.send_timeout(last, timeout).await;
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

#[cfg(test)]
mod tests {
    use futures_util::StreamExt as _;
    use tonic::Code;

    use super::*;

    fn three_chunks() -> impl Iterator<Item = Result<Chunk, Error>> {
        (1..=3).map(|length| Ok(Chunk { bytes: vec![0; length], remaining_bytes: 0 }))
    }

    #[tokio::test]
    async fn snapshot_streams_to_completion() {
        let (sender, receiver) = mpsc::channel(BUFFERED_CHUNKS);
        let receiving = chunks(receiver).map(|chunk| chunk.unwrap().blob.len() as u64).collect::<Vec<_>>();
        let ((), sizes) = tokio::join!(send_chunks(three_chunks(), sender, SEND_TIMEOUT), receiving);
        assert_eq!(sizes, [1, 2, 3]);
    }

    #[tokio::test]
    async fn snapshot_stream_times_out_for_stalled_client() {
        let (sender, receiver) = mpsc::channel(BUFFERED_CHUNKS);
        send_chunks(three_chunks(), sender, Duration::from_millis(20)).await;
        let items: Vec<_> = chunks(receiver).collect().await;
        assert_eq!(items.len(), BUFFERED_CHUNKS + 1);
        assert_eq!(items.last().unwrap().as_ref().unwrap_err().code(), Code::DeadlineExceeded);
    }
}
