//! A watch stream with many watchers.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use kvorum_etcd_proto::etcdserverpb as pb;
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::Channel;

use super::ScenarioError;

/// A watch stream whose watchers have all been created.
pub(super) struct Watchers {
    responses: Streaming<pb::WatchResponse>,
    /// Keeps the stream open.
    _requests: mpsc::Sender<pb::WatchRequest>,
}

impl Watchers {
    /// Opens a stream and creates a watcher for each key range. An empty range end means a single key.
    pub(super) async fn open(
        channel: Channel,
        keys: impl ExactSizeIterator<Item = Range<Bytes>> + Send + 'static,
        create_timeout: Duration,
    ) -> Result<Self, ScenarioError> {
        let count = keys.len();
        let (requests, queue) = mpsc::channel(64);
        let mut client = WatchClient::new(channel);

        // The queue is bounded, so a task sends the requests while the responses are read.
        let request_sender = requests.clone();
        let sender_task = tokio::spawn(async move {
            for Range { start: key, end: range_end } in keys {
                let create = pb::WatchCreateRequest { key, range_end, ..Default::default() };
                let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
                // If the stream is closed, reading the responses reports it.
                if request_sender.send(request).await.is_err() {
                    return;
                }
            }
        });

        let created = async {
            let mut responses = client.watch(ReceiverStream::new(queue)).await?.into_inner();
            let mut left = count;
            while left > 0 {
                left -= usize::from(next_response(&mut responses).await?.created);
            }
            Ok::<_, ScenarioError>(responses)
        };
        let responses = timeout(create_timeout, created)
            .await
            .map_err(|_| ScenarioError::Timeout("for watchers to be created"))??;
        sender_task.await.map_err(|_| ScenarioError::TaskLost)?;
        Ok(Self { responses, _requests: requests })
    }

    /// Returns the next response that has events.
    pub(super) async fn next(&mut self) -> Result<pb::WatchResponse, ScenarioError> {
        loop {
            let response = next_response(&mut self.responses).await?;
            if !response.events.is_empty() {
                return Ok(response);
            }
        }
    }
}

fn stream_closed() -> ScenarioError {
    ScenarioError::Wrong("a watch stream closed".to_owned())
}

/// Returns the next response, and fails if the stream closes or a watcher is cancelled.
async fn next_response(
    responses: &mut Streaming<pb::WatchResponse>,
) -> Result<pb::WatchResponse, ScenarioError> {
    let response = responses.message().await?.ok_or_else(stream_closed)?;
    if response.canceled {
        let message = format!("watcher {} was cancelled: {}", response.watch_id, response.cancel_reason);
        return Err(ScenarioError::Wrong(message));
    }
    Ok(response)
}
