//! Incremental encoding of large responses to watches and to `Observe`, at the rate that the client reads them.
//!
//! All changes of one revision form one message, however large, and each watcher gets its own. Encoded
//! eagerly, each would stay in memory for as long as its client takes to read it. This module encodes one
//! chunk at a time and passes long values on without copying, so data sent to many slow clients is in memory
//! only once. The wire format is the same.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;
use http_body::{Body as HttpBody, Frame, SizeHint};
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint, key_len};
use tokio::sync::Notify;
use tonic::Status;
use tonic::body::Body;

use crate::etcdserverpb::WatchResponse;
use crate::framing::put_prefix;
use crate::mvccpb::{Event, KeyValue};
use crate::v3electionpb::LeaderResponse;

/// Approximate number of bytes encoded at a time.
const CHUNK_BYTES: usize = 32 << 10;
/// Values of at least this length are not copied.
const LONG_VALUE_BYTES: usize = 16 << 10;

/// Numbers of the protobuf fields that are encoded by hand.
const RESPONSE_EVENTS: u32 = 11;
const EVENT_TYPE: u32 = 1;
const EVENT_KV: u32 = 2;
const EVENT_PREV_KV: u32 = 3;
const KV_VALUE: u32 = 5;
const LEADER_KV: u32 = 2;

/// A watch response whose events are built lazily.
pub struct LazyWatchResponse {
    /// The length prefix and the fields before the events.
    head: VecDeque<Bytes>,
    events: Box<dyn Iterator<Item = Event> + Send>,
    /// The events after those.
    pages: Option<EventPages>,
}

/// Events that are read page by page.
pub type EventPages = BoxStream<'static, Result<Vec<Event>, Status>>;

/// Returns the bytes that `event` adds to a response.
pub fn event_len(event: &Event) -> usize {
    let length = event.encoded_len();
    key_len(RESPONSE_EVENTS) + encoded_len_varint(length as u64) + length
}

impl LazyWatchResponse {
    /// Combines `response`, which has no events yet, with `events`, each converted by `to_event`. Returns
    /// `None` if the message exceeds the maximum gRPC length.
    pub fn new<E: Send + 'static>(
        response: &WatchResponse,
        events: Vec<E>,
        to_event: impl Fn(&E) -> Event + Send + 'static,
    ) -> Option<Self> {
        let length =
            response.encoded_len() + events.iter().map(|event| event_len(&to_event(event))).sum::<usize>();
        let events = Box::new(events.into_iter().map(move |event| to_event(&event)));
        Some(Self { head: head(length, response)?, events, pages: None })
    }

    /// Like [`Self::new`], for the events of `pages`, whose [`event_len`]s add up to `bytes`. A failure of `pages`
    /// resets the stream.
    pub fn paged(response: &WatchResponse, bytes: usize, pages: EventPages) -> Option<Self> {
        let head = head(response.encoded_len() + bytes, response)?;
        Some(Self { head, events: Box::new(std::iter::empty()), pages: Some(pages) })
    }

    /// Encodes a `response` to `Observe`, without copying a long value. Returns `None` if it exceeds the maximum gRPC length.
    pub fn leader(mut response: LeaderResponse) -> Option<Self> {
        let length = response.encoded_len();
        let leader = response.kv.take();
        let mut head = head(length, &response)?;
        if let Some(leader) = leader {
            let mut chunk = BytesMut::new();
            encode_key(LEADER_KV, WireType::LengthDelimited, &mut chunk);
            encode_varint(leader.encoded_len() as u64, &mut chunk);
            put_item(&mut head, &mut chunk, leader);
            head.extend((!chunk.is_empty()).then(|| chunk.freeze()));
        }
        Some(Self { head, events: Box::new(std::iter::empty()), pages: None })
    }
}

/// Encodes the prefix of a message of `length` bytes, and its first `fields`. Returns `None` if that length is too large.
fn head(length: usize, fields: &impl Message) -> Option<VecDeque<Bytes>> {
    let mut head = BytesMut::new();
    put_prefix(&mut head, u32::try_from(length).ok()?);
    put(&mut head, fields);
    Some(VecDeque::from([head.freeze()]))
}

/// Side channel through which a response stream passes the messages to encode lazily. Clones share the
/// channel.
#[derive(Clone, Default)]
pub struct SideChannel(Arc<Slot>);

#[derive(Default)]
struct Slot {
    changes: Mutex<Option<LazyWatchResponse>>,
    taken: Notify,
}

impl SideChannel {
    /// Sends `changes`, and waits until they are queued behind the stream's earlier responses.
    pub async fn send(&self, changes: LazyWatchResponse) {
        *self.slot() = Some(changes);
        self.0.taken.notified().await;
    }

    /// Wraps a response body so that the messages from this channel are inserted in order.
    pub fn merged_into(self, body: Body) -> Body {
        Body::new(MergedBody { body, side_channel: self, chunks: ChunkEncoder::default() })
    }

    fn slot(&self) -> MutexGuard<'_, Option<LazyWatchResponse>> {
        // The slot is always either full or empty, so poisoning is harmless.
        self.0.changes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn take(&self) -> Option<LazyWatchResponse> {
        let changes = self.slot().take();
        if changes.is_some() {
            self.0.taken.notify_one();
        }
        changes
    }
}

struct MergedBody {
    body: Body,
    side_channel: SideChannel,
    chunks: ChunkEncoder,
}

impl HttpBody for MergedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        loop {
            if let Some(chunk) = self.chunks.next() {
                return Poll::Ready(Some(Ok(Frame::data(chunk))));
            }
            if let Some(pages) = &mut self.chunks.pages {
                match ready!(pages.poll_next_unpin(context)) {
                    Some(Ok(events)) => self.chunks.events = Some(Box::new(events.into_iter())),
                    Some(Err(status)) => return Poll::Ready(Some(Err(status))),
                    None => self.chunks.pages = None,
                }
                continue;
            }
            let polled = Pin::new(&mut self.body).poll_frame(context);
            // The body is pending only after it has yielded all earlier messages.
            if polled.is_pending()
                && let Some(changes) = self.side_channel.take()
            {
                self.chunks = ChunkEncoder::new(changes);
                continue;
            }
            return Poll::Ready(ready!(polled));
        }
    }

    fn is_end_stream(&self) -> bool {
        self.chunks.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::default()
    }
}

/// The incremental encoder of one message.
#[derive(Default)]
struct ChunkEncoder {
    encoded: VecDeque<Bytes>,
    events: Option<Box<dyn Iterator<Item = Event> + Send>>,
    pages: Option<EventPages>,
}

impl ChunkEncoder {
    fn new(LazyWatchResponse { head, events, pages }: LazyWatchResponse) -> Self {
        Self { encoded: head, events: Some(events), pages }
    }

    fn is_empty(&self) -> bool {
        self.encoded.is_empty() && self.events.is_none() && self.pages.is_none()
    }

    fn next(&mut self) -> Option<Bytes> {
        if self.encoded.is_empty() {
            self.encode_more();
        }
        self.encoded.pop_front()
    }

    fn encode_more(&mut self) {
        let Some(events) = &mut self.events else { return };
        let mut chunk = BytesMut::new();
        while chunk.len() < CHUNK_BYTES && self.encoded.is_empty() {
            let Some(event) = events.next() else {
                self.events = None;
                break;
            };
            encode_key(RESPONSE_EVENTS, WireType::LengthDelimited, &mut chunk);
            encode_varint(event.encoded_len() as u64, &mut chunk);
            if event.r#type != 0 {
                encode_key(EVENT_TYPE, WireType::Varint, &mut chunk);
                // Protobuf sign-extends negative enum values to 64 bits.
                encode_varint(i64::from(event.r#type).cast_unsigned(), &mut chunk);
            }
            for (field, item) in [(EVENT_KV, event.kv), (EVENT_PREV_KV, event.prev_kv)] {
                let Some(item) = item else { continue };
                encode_key(field, WireType::LengthDelimited, &mut chunk);
                encode_varint(item.encoded_len() as u64, &mut chunk);
                put_item(&mut self.encoded, &mut chunk, item);
            }
        }
        if !chunk.is_empty() {
            self.encoded.push_back(chunk.freeze());
        }
    }
}

/// Encodes an item in field order. A long value ends the current chunk and becomes its own.
fn put_item(encoded: &mut VecDeque<Bytes>, chunk: &mut BytesMut, item: KeyValue) {
    let KeyValue { value, lease, .. } = item.clone();
    put(chunk, &KeyValue { value: Bytes::new(), lease: 0, ..item });
    if !value.is_empty() {
        encode_key(KV_VALUE, WireType::LengthDelimited, chunk);
        encode_varint(value.len() as u64, chunk);
        if value.len() < LONG_VALUE_BYTES {
            chunk.extend_from_slice(&value);
        } else {
            encoded.push_back(chunk.split().freeze());
            encoded.push_back(value);
        }
    }
    put(chunk, &KeyValue { lease, ..KeyValue::default() });
}

fn put(chunk: &mut BytesMut, message: &impl Message) {
    message.encode(chunk).expect("the buffer grows as needed");
}

#[cfg(test)]
mod tests {
    use futures_util::stream;
    use http_body_util::{BodyExt as _, StreamBody};

    use super::*;
    use crate::etcdserverpb::ResponseHeader;

    fn item(key: &'static str, value: Vec<u8>, lease: i64) -> KeyValue {
        let value = value.into();
        KeyValue { key: key.into(), create_revision: 2, mod_revision: 300, version: 0, value, lease }
    }

    fn events() -> Vec<Event> {
        let event = |r#type, kv, prev_kv| Event { r#type, kv, prev_kv };
        let long = || vec![7; 1 << 20];
        let mut events = vec![
            event(0, Some(item("a", long(), 9)), None),
            event(0, Some(item("a", long(), 0)), Some(item("a", long(), -1))),
            event(1, Some(item("b", Vec::new(), 0)), Some(item("", vec![1; 9], 5))),
            event(1, None, None),
        ];
        events.extend(vec![event(0, Some(item("short", vec![2; 30], 1)), None); 5_000]);
        events
    }

    fn response() -> WatchResponse {
        let header = Some(ResponseHeader { revision: 300, ..ResponseHeader::default() });
        WatchResponse { header, watch_id: 5, ..WatchResponse::default() }
    }

    #[test]
    fn leader_is_encoded_as_by_prost_and_shares_its_value() {
        for lease in [0, 7] {
            let value = Bytes::from(vec![1; LONG_VALUE_BYTES]);
            let leader = KeyValue { key: "e/1".into(), value: value.clone(), lease, ..KeyValue::default() };
            let header = crate::etcdserverpb::ResponseHeader { revision: 9, ..Default::default() };
            let response = LeaderResponse { header: Some(header), kv: Some(leader) };
            let mut expected = BytesMut::new();
            put_prefix(&mut expected, response.encoded_len() as u32);
            put(&mut expected, &response);

            let mut encoder = ChunkEncoder::new(LazyWatchResponse::leader(response).unwrap());
            let chunks: Vec<_> = std::iter::from_fn(|| encoder.next()).collect();
            assert_eq!(chunks.concat(), expected);
            assert!(chunks.iter().any(|chunk| chunk.as_ptr() == value.as_ptr()));
        }
    }

    #[test]
    fn chunks_concatenate_to_eager_encoding() {
        let encoded = WatchResponse { events: events(), ..response() }.encode_to_vec();
        let expected = [&[0][..], &u32::try_from(encoded.len()).unwrap().to_be_bytes(), &encoded].concat();
        let mut chunks =
            ChunkEncoder::new(LazyWatchResponse::new(&response(), events(), Event::clone).unwrap());
        let chunks: Vec<Bytes> = std::iter::from_fn(|| chunks.next()).collect();
        assert!(chunks.concat() == expected);
        let mut copied = chunks.iter().map(Bytes::len).filter(|length| *length < 1 << 20);
        assert!(copied.all(|length| length < 2 * CHUNK_BYTES));
        let none = LazyWatchResponse::new(&response(), Vec::new(), Event::clone).unwrap();
        assert_eq!(none.head[0].len(), crate::framing::PREFIX_BYTES + response().encoded_len());
    }

    #[tokio::test]
    async fn side_channel_message_keeps_stream_position() {
        let side_channel = SideChannel::default();
        let sender = side_channel.clone();
        let frames = stream::unfold(0, move |step| {
            let sender = sender.clone();
            async move {
                if step == 1 {
                    sender.send(LazyWatchResponse::new(&response(), Vec::new(), Event::clone).unwrap()).await;
                }
                let frame: Result<_, Status> = Ok(Frame::data(Bytes::from_static(b"-")));
                (step < 3).then_some((frame, step + 1))
            }
        });
        let merged = side_channel.merged_into(Body::new(StreamBody::new(frames)));
        let encoded = merged.collect().await.unwrap().to_bytes();
        let message = response().encode_to_vec();
        let length = u8::try_from(message.len()).unwrap();
        assert_eq!(encoded, [b"-\0\0\0\0", &[length][..], &message, b"--"].concat());
    }
}
