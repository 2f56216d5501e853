//! Splits the body of a streaming RPC into its messages.
//!
//! tonic's decoder keeps a buffer as large as the largest message for as long as the stream lasts. Here, each message has a
//! buffer of its own, which is charged to the memory budget only until it is complete.

use std::sync::Arc;

use bytes::{Buf as _, Bytes};
use futures_util::{Stream, TryStreamExt as _, stream};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Frame;
use kvorum_etcd_proto::framing::{PREFIX_BYTES, Prefix, too_large};
use parking_lot::Mutex;
use prost::Message;
use tonic::body::Body;
use tonic::codegen::BoxStream;
use tonic::{Code, Request, Status};

use super::request_body::RequestBytes;
use crate::etcd_api::MAX_STREAMED_BYTES;

/// Returns the data of `body` with exactly one message in each frame, including its prefix. The received part of the next
/// message is charged to `charge`.
///
/// The body fails with `ResourceExhausted` if a message exceeds [`MAX_STREAMED_BYTES`] or does not fit in the budget, and
/// with `Internal` if the last one is truncated.
pub(super) fn whole_messages(body: Body, charge: RequestBytes) -> Body {
    let splitter = Splitter { body, unread: Bytes::new(), charge };
    Body::new(StreamBody::new(stream::try_unfold(splitter, async |mut splitter| {
        let message = splitter.next().await?;
        Ok::<_, Status>(message.map(|message| (Frame::data(message), splitter)))
    })))
}

struct Splitter {
    body: Body,
    /// The rest of the last chunk.
    unread: Bytes,
    charge: RequestBytes,
}

impl Splitter {
    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        let mut message = Vec::new();
        loop {
            let missing = framed_length(&message)? - message.len();
            if missing == 0 {
                self.charge.release();
                return Ok(Some(message.into()));
            }

            if !self.unread.is_empty() {
                message.extend_from_slice(&self.unread.split_to(missing.min(self.unread.len())));
                self.charge.grow_to(message.len().saturating_sub(PREFIX_BYTES))?;
                continue;
            }

            // Even an empty rest may keep its chunk allocated.
            self.unread = Bytes::new();
            match self.body.frame().await {
                Some(frame) => self.unread = frame?.into_data().unwrap_or_default(),
                None if message.is_empty() => return Ok(None),
                None => return Err(Status::internal("the request is truncated")),
            }
        }
    }
}

/// Returns the length of the message that begins with `received`, or of its prefix while that is incomplete.
fn framed_length(received: &[u8]) -> Result<usize, Status> {
    let length = Prefix::parse(received).map_or(0, |prefix| prefix.length);
    if length > MAX_STREAMED_BYTES {
        return Err(too_large(length, MAX_STREAMED_BYTES));
    }
    Ok(PREFIX_BYTES + length)
}

/// The result of [`whole_messages`], as an extension of a request. It thus passes the generated server, which gets an
/// empty body.
#[derive(Clone)]
pub(in crate::etcd_api) struct RequestStream(Arc<Mutex<Body>>);

impl RequestStream {
    pub(super) fn new(messages: Body) -> Self {
        Self(Arc::new(Mutex::new(messages)))
    }

    /// Returns the decoded messages of `request`. They end without an error if the client cancels the RPC.
    pub(in crate::etcd_api) fn take<T, M>(request: &Request<T>) -> BoxStream<M>
    where
        M: Message + Default + 'static,
    {
        let Self(messages) = request.extensions().get().expect("the interceptor splits every request stream");
        let messages = std::mem::take(&mut *messages.lock());
        Box::pin(until_canceled(messages).and_then(async |message| decode(message)))
    }
}

fn until_canceled(messages: Body) -> impl Stream<Item = Result<Bytes, Status>> {
    stream::try_unfold(messages, async |mut messages| match messages.frame().await {
        Some(Ok(frame)) => Ok(frame.into_data().ok().map(|message| (message, messages))),
        Some(Err(status)) if status.code() != Code::Cancelled => Err(status),
        Some(Err(_)) | None => Ok(None),
    })
}

/// Decodes a message with its prefix.
fn decode<M: Message + Default>(mut message: Bytes) -> Result<M, Status> {
    if Prefix::parse(&message).is_some_and(|prefix| prefix.is_compressed) {
        return Err(Status::internal("the request is compressed, but its headers declare no encoding"));
    }

    // Fields that are decoded from a slice are copies. A watcher's key therefore does not keep the whole message.
    message.advance(PREFIX_BYTES);
    M::decode(&message[..]).map_err(|error| Status::internal(error.to_string()))
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt as _, StreamExt as _};
    use kvorum_core::memory_budget::MemoryBudget;

    use super::super::request_body::UNCOUNTED_BYTES;
    use super::*;
    use crate::admission::overload::OverloadReporter;
    use crate::etcd_api::tests::framed;

    /// Splits `sent`, which arrives in chunks of `chunk_bytes`. The client then stays connected.
    fn split(sent: &[u8], chunk_bytes: usize, budget: &Arc<MemoryBudget>) -> Body {
        let chunks: Vec<_> = sent.chunks(chunk_bytes).map(Bytes::copy_from_slice).collect();
        let frames = stream::iter(chunks).map(|chunk| Ok::<_, Status>(Frame::data(chunk)));
        let body = Body::new(StreamBody::new(frames.chain(stream::pending())));
        whole_messages(body, RequestBytes::new(budget, &OverloadReporter::new(1)))
    }

    #[tokio::test]
    async fn idle_stream_is_not_charged_for_earlier_messages() {
        let budget = MemoryBudget::new(100_000);
        let messages = [10, 60_000, 0, 50_000].map(|length| framed(&vec![7; length]));
        for chunk_bytes in [1, 4, 5, 7, 4_096, usize::MAX] {
            let mut body = split(&messages.concat(), chunk_bytes, &budget);
            for message in &messages {
                let frame = body.frame().await.unwrap().unwrap();
                assert!(frame.into_data().unwrap() == message[..], "{chunk_bytes}");
            }
            assert!(body.frame().now_or_never().is_none());
            assert_eq!(budget.reserved(), 0, "{chunk_bytes}");
        }
    }

    #[tokio::test]
    async fn incomplete_message_is_charged_for_the_bytes_received() {
        let budget = MemoryBudget::new(100_000);
        let partial = |bytes| split(&framed(&vec![7; 90_000])[..PREFIX_BYTES + bytes], 16 << 10, &budget);
        let (mut announced, mut held) = (partial(0), partial(60_000));
        assert!(announced.frame().now_or_never().is_none() && held.frame().now_or_never().is_none());
        assert_eq!(budget.reserved(), 60_000 - UNCOUNTED_BYTES);

        let error = partial(60_000).frame().await.unwrap().unwrap_err();
        assert_eq!(error.code(), Code::ResourceExhausted);
        drop(held);
        assert_eq!(budget.reserved(), 0);
    }

    #[tokio::test]
    async fn oversized_message_is_rejected_by_its_prefix() {
        let error = split(&[0, 0, 4, 0, 1], 5, &MemoryBudget::new(0)).frame().await.unwrap().unwrap_err();
        assert_eq!(error.message(), "grpc: received message larger than max (262145 vs. 262144)");
    }
}
