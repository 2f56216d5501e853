//! Large messages of watches, encoded as their client takes them.
//!
//! All that one revision changed is one message, however much that is, and each watcher has its
//! own. Encoded at once, each would hold all of it for as long as its client likes. Here only a
//! part is encoded at a time, and long values are handed on without a copy, so that what many
//! slow clients are told is in memory once. Clients can't tell the difference.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use http_body::{Body as HttpBody, Frame, SizeHint};
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint, key_len};
use tokio::sync::Notify;
use tonic::Status;
use tonic::body::Body;

use crate::etcdserverpb::WatchResponse;
use crate::framing::put_prefix;
use crate::mvccpb::{Event, KeyValue};

/// Bytes that are encoded at a time, about.
const PART_BYTES: usize = 32 << 10;
/// Values from this length on are not copied.
const LONG_VALUE_BYTES: usize = 16 << 10;

/// The numbers of the fields that are written by hand.
const RESPONSE_EVENTS: u32 = 11;
const EVENT_TYPE: u32 = 1;
const EVENT_KV: u32 = 2;
const EVENT_PREV_KV: u32 = 3;
const KV_VALUE: u32 = 5;

/// A message whose events are made one by one.
pub struct Changes {
    length: u32,
    response: WatchResponse,
    events: Box<dyn Iterator<Item = Event> + Send>,
}

impl Changes {
    /// `response`, which has no events yet, with those of `events`, each made by `show`. `None` if
    /// it is longer than messages can be.
    pub fn new<E: Send + 'static>(
        response: WatchResponse,
        events: Vec<E>,
        show: impl Fn(&E) -> Event + Send + 'static,
    ) -> Option<Self> {
        let of_event = |event: &E| {
            let length = show(event).encoded_len();
            key_len(RESPONSE_EVENTS) + encoded_len_varint(length as u64) + length
        };
        let length = response.encoded_len() + events.iter().map(of_event).sum::<usize>();
        let events = Box::new(events.into_iter().map(move |event| show(&event)));
        Some(Self { length: u32::try_from(length).ok()?, response, events })
    }
}

/// The place where a stream of responses leaves those that are not to be encoded at once. Clones
/// are the same place.
#[derive(Clone, Default)]
pub struct Aside(Arc<Left>);

#[derive(Default)]
struct Left {
    changes: Mutex<Option<Changes>>,
    taken: Notify,
}

impl Aside {
    /// Leaves `changes`, and waits until they are on their way behind what the stream gave before.
    pub async fn leave(&self, changes: Changes) {
        *self.left() = Some(changes);
        self.0.taken.notified().await;
    }

    /// The body of a call's answer, with what is left aside in its place.
    pub fn merged_into(self, body: Body) -> Body {
        Body::new(Merged { body, aside: self, parts: Parts::default() })
    }

    fn left(&self) -> MutexGuard<'_, Option<Changes>> {
        // It is there or not, whatever happened to who held it.
        self.0.changes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn take(&self) -> Option<Changes> {
        let changes = self.left().take();
        if changes.is_some() {
            self.0.taken.notify_one();
        }
        changes
    }
}

struct Merged {
    body: Body,
    aside: Aside,
    parts: Parts,
}

impl HttpBody for Merged {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        loop {
            if let Some(part) = self.parts.next() {
                return Poll::Ready(Some(Ok(Frame::data(part))));
            }
            let polled = Pin::new(&mut self.body).poll_frame(context);
            // It waits only once all that came before has gone.
            if polled.is_pending()
                && let Some(changes) = self.aside.take()
            {
                self.parts = Parts::of(changes);
                continue;
            }
            return Poll::Ready(ready!(polled));
        }
    }

    fn is_end_stream(&self) -> bool {
        self.parts.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::default()
    }
}

/// A message on its way.
#[derive(Default)]
struct Parts {
    encoded: VecDeque<Bytes>,
    events: Option<Box<dyn Iterator<Item = Event> + Send>>,
}

impl Parts {
    fn of(Changes { length, response, events }: Changes) -> Self {
        let mut head = BytesMut::new();
        put_prefix(&mut head, length);
        put(&mut head, &response);
        Self { encoded: VecDeque::from([head.freeze()]), events: Some(events) }
    }

    fn is_empty(&self) -> bool {
        self.encoded.is_empty() && self.events.is_none()
    }

    fn next(&mut self) -> Option<Bytes> {
        if self.encoded.is_empty() {
            self.encode_more();
        }
        self.encoded.pop_front()
    }

    fn encode_more(&mut self) {
        let Some(events) = &mut self.events else { return };
        let mut part = BytesMut::new();
        while part.len() < PART_BYTES && self.encoded.is_empty() {
            let Some(event) = events.next() else {
                self.events = None;
                break;
            };
            encode_key(RESPONSE_EVENTS, WireType::LengthDelimited, &mut part);
            encode_varint(event.encoded_len() as u64, &mut part);
            if event.r#type != 0 {
                encode_key(EVENT_TYPE, WireType::Varint, &mut part);
                // As the format has it: negative numbers are extended.
                encode_varint(i64::from(event.r#type).cast_unsigned(), &mut part);
            }
            for (field, item) in [(EVENT_KV, event.kv), (EVENT_PREV_KV, event.prev_kv)] {
                let Some(item) = item else { continue };
                encode_key(field, WireType::LengthDelimited, &mut part);
                encode_varint(item.encoded_len() as u64, &mut part);
                put_item(&mut self.encoded, &mut part, item);
            }
        }
        if !part.is_empty() {
            self.encoded.push_back(part.freeze());
        }
    }
}

/// Encodes an item in the order of its fields; a long value ends the part and is one of its own.
fn put_item(encoded: &mut VecDeque<Bytes>, part: &mut BytesMut, item: KeyValue) {
    let KeyValue { value, lease, .. } = item.clone();
    put(part, &KeyValue { value: Bytes::new(), lease: 0, ..item });
    if !value.is_empty() {
        encode_key(KV_VALUE, WireType::LengthDelimited, part);
        encode_varint(value.len() as u64, part);
        if value.len() < LONG_VALUE_BYTES {
            part.extend_from_slice(&value);
        } else {
            encoded.push_back(part.split().freeze());
            encoded.push_back(value);
        }
    }
    put(part, &KeyValue { lease, ..KeyValue::default() });
}

fn put(part: &mut BytesMut, message: &impl Message) {
    message.encode(part).expect("the buffer grows");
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
    fn the_parts_of_a_message_are_the_message() {
        let whole = WatchResponse { events: events(), ..response() }.encode_to_vec();
        let expected = [&[0][..], &u32::try_from(whole.len()).unwrap().to_be_bytes(), &whole].concat();
        let mut parts = Parts::of(Changes::new(response(), events(), Event::clone).unwrap());
        let parts: Vec<Bytes> = std::iter::from_fn(|| parts.next()).collect();
        assert!(parts.concat() == expected);
        let mut copied = parts.iter().map(Bytes::len).filter(|length| *length < 1 << 20);
        assert!(copied.all(|length| length < 2 * PART_BYTES));
        let none = Changes::new(response(), Vec::new(), Event::clone).unwrap();
        assert_eq!(none.length as usize, response().encoded_len());
    }

    #[tokio::test]
    async fn what_is_left_aside_comes_where_it_was_left() {
        let aside = Aside::default();
        let left = aside.clone();
        let frames = stream::unfold(0, move |step| {
            let left = left.clone();
            async move {
                if step == 1 {
                    left.leave(Changes::new(response(), Vec::new(), Event::clone).unwrap()).await;
                }
                let frame: Result<_, Status> = Ok(Frame::data(Bytes::from_static(b"-")));
                (step < 3).then_some((frame, step + 1))
            }
        });
        let merged = aside.merged_into(Body::new(StreamBody::new(frames)));
        let whole = merged.collect().await.unwrap().to_bytes();
        let message = response().encode_to_vec();
        let length = u8::try_from(message.len()).unwrap();
        assert_eq!(whole, [b"-\0\0\0\0", &[length][..], &message, b"--"].concat());
    }
}
