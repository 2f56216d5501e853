//! Streams a snapshot file in chunks. As in etcd, the checksum is the last chunk, by itself.
//!
//! A separate task fetches them as the client consumes them. The export ends when the client disconnects or reads
//! nothing for [`SEND_TIMEOUT`].

use std::time::Duration;

use futures_util::{Stream, stream};
use kvorum_core::grpc_status;
use kvorum_etcd_proto::etcdserverpb as pb;
use kvorum_etcd_snapshot::Chunk;
use tokio::sync::mpsc;
use tonic::Status;
use tonic::codegen::BoxStream;

use crate::service::{Caller, EtcdExport, EtcdSnapshot};

/// The etcd version whose format the file has, and the oldest that can restore it.
const STORAGE_VERSION: &str = "3.5.0";

/// How long the client may take to read a chunk.
const SEND_TIMEOUT: Duration = Duration::from_secs(30);
/// Number of chunks buffered for the client.
const BUFFERED_CHUNKS: usize = 1;

/// A chunk, or `None` for the end of the snapshot.
type ChunkResult = Result<Option<pb::SnapshotResponse>, Status>;

/// Streams a snapshot, if `caller` is still authorized once its content is fixed.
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
async fn send_chunks(mut snapshot: EtcdSnapshot, sender: mpsc::Sender<ChunkResult>, timeout: Duration) {
    let last = loop {
        let Chunk { bytes, remaining_bytes } = match snapshot.next_chunk().await {
            Ok(Some(chunk)) => chunk,
            Ok(None) => break Ok(None),
            Err(error) => break Err(error),
        };
        let response = pb::SnapshotResponse {
            header: None,
            remaining_bytes,
            blob: bytes.into(),
            version: STORAGE_VERSION.to_owned(),
        };
        tokio::select! {
            biased;
            sent = sender.send_timeout(Ok(Some(response)), timeout) => if sent.is_err() { return },
            error = snapshot.aborted() => break Err(error),
        }
    };

    // The view must not wait for the client, which notices if the last message is missing.
    drop(snapshot);
    let _ = sender.send_timeout(last.map_err(|error| grpc_status::from_error(&error)), timeout).await;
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
    use kvorum_core::command::Command;
    use tonic::Code;

    use super::*;
    use crate::node::replica::testing::{NOWHERE, Node};

    /// Runs `test` with the snapshot of a node that has about ten chunks.
    fn with_snapshot(test: impl AsyncFnOnce(EtcdSnapshot)) {
        let node = Node::start_single_voter(NOWHERE, |_| {});
        node.run(node.anonymous().write(Command::put("key", vec![7; 600_000]))).unwrap();
        node.run(async { test(node.anonymous().etcd_export().await.unwrap().create().await.unwrap()).await });
    }

    #[test]
    fn snapshot_streams_to_completion() {
        with_snapshot(async |snapshot| {
            let (sender, receiver) = mpsc::channel(BUFFERED_CHUNKS);
            let receiving = chunks(receiver).map(|chunk| chunk.unwrap().blob.len()).collect::<Vec<_>>();
            let ((), sizes) = tokio::join!(send_chunks(snapshot, sender, SEND_TIMEOUT), receiving);
            assert!(sizes.iter().sum::<usize>() > 600_000);
            assert_eq!(sizes.last(), Some(&32));
        });
    }

    #[test]
    fn snapshot_stream_times_out_for_stalled_client() {
        with_snapshot(async |snapshot| {
            let (sender, receiver) = mpsc::channel(BUFFERED_CHUNKS);
            send_chunks(snapshot, sender, Duration::from_millis(20)).await;
            let items: Vec<_> = chunks(receiver).collect().await;
            assert_eq!(items.len(), BUFFERED_CHUNKS + 1);
            assert_eq!(items.last().unwrap().as_ref().unwrap_err().code(), Code::DeadlineExceeded);
        });
    }
}
