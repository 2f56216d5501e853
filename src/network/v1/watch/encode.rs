//! Incremental encoder for `change` events, driven by the client's reads.
//!
//! A revision may delete a million keys, a value may be megabytes long, and many clients may read arbitrarily
//! slowly. Each client therefore holds only one encoded chunk at a time; the rest stays in the revision's
//! events, which all watchers share.

use std::collections::VecDeque;
use std::vec;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::{Buf as _, Bytes};
use serde::Serialize;

use super::event::EventBody;
use crate::network::v1::kv::Item;
use crate::watch::WatchEvent;

/// Minimum size of a chunk, unless less data is available.
pub(super) const CHUNK_BYTES: usize = 32 << 10;
/// Bytes of a value encoded at a time. A multiple of three, so that base64 segments can be concatenated.
const VALUE_BYTES: usize = 24 << 10;

/// Encodes pending changes for one client.
#[derive(Default)]
pub(super) struct ChangeEncoder {
    events: vec::IntoIter<WatchEvent>,
    /// Whether more events of the last revision will follow.
    more: bool,
    /// The revision whose message is partly written.
    open: Option<i64>,
    /// The remaining segments of an event too large to encode at once.
    event: VecDeque<Segment>,
    /// The last revision that was written completely.
    pub(super) sent: i64,
}

enum Segment {
    Json(Vec<u8>),
    /// The unwritten part of a value, without the surrounding quotes.
    Value {
        rest: Bytes,
        is_text: bool,
    },
}

impl ChangeEncoder {
    /// Creates an encoder for a client that has seen everything up to revision `sent`.
    pub(super) fn after(sent: i64) -> Self {
        Self { sent, ..Self::default() }
    }

    /// Queues `events`. All earlier events must have been written. If `more` is set, the last revision
    /// continues in the next call.
    pub(super) fn add(&mut self, events: Vec<WatchEvent>, more: bool) {
        self.events = events.into_iter();
        self.more = more;
    }

    /// Returns whether a message is partly written, so that nothing else may be sent.
    pub(super) fn is_open(&self) -> bool {
        self.open.is_some()
    }

    /// Returns the next chunk, or `None` once all queued events are written.
    pub(super) fn next_chunk(&mut self) -> Option<Bytes> {
        let mut text = Vec::new();
        while text.len() < CHUNK_BYTES {
            if let Some(segment) = self.event.front_mut() {
                if segment.write(&mut text) {
                    self.event.pop_front();
                }
            } else if let Some(event) = self.events.next() {
                self.begin(event.revision(), &mut text);
                if event.bytes() <= VALUE_BYTES {
                    write_json(&mut text, &EventBody::new(&event));
                } else {
                    self.event = segments(&event);
                }
            } else {
                if !self.more {
                    self.end(&mut text);
                }
                break;
            }
        }
        if text.is_empty() { None } else { Some(text.into()) }
    }

    /// Writes the separator or message header that precedes an event of `revision`.
    fn begin(&mut self, revision: i64, text: &mut Vec<u8>) {
        if self.open == Some(revision) {
            return text.push(b',');
        }
        self.end(text);
        self.open = Some(revision);
        let head = format!("event: change\ndata: {{\"revision\":{revision},\"events\":[");
        text.extend_from_slice(head.as_bytes());
    }

    fn end(&mut self, text: &mut Vec<u8>) {
        if let Some(revision) = self.open.take() {
            text.extend_from_slice(format!("]}}\nid: {revision}\n\n").as_bytes());
            self.sent = revision;
        }
    }
}

impl Segment {
    /// Writes part of the segment, and returns whether it is complete.
    fn write(&mut self, text: &mut Vec<u8>) -> bool {
        let (rest, is_text) = match self {
            Self::Json(json) => {
                text.append(json);
                return true;
            }
            Self::Value { rest, is_text } => (rest, *is_text),
        };

        let part = rest.slice(..rest.len().min(VALUE_BYTES));
        let written = if is_text {
            // The whole value is valid UTF-8, so only a character split at the end can be invalid.
            let valid = part.utf8_chunks().next().map_or("", |chunk| chunk.valid());

            // Escape the part as a JSON string, and strip its quotes, because the string spans several parts.
            let quote = text.len();
            write_json(text, valid);
            text.pop();
            text.remove(quote);
            valid.len()
        } else {
            text.extend_from_slice(STANDARD.encode(&part).as_bytes());
            part.len()
        };

        rest.advance(written);
        rest.is_empty()
    }
}

/// Splits an event into segments that encode to the same JSON as [`EventBody`], with values left unencoded.
fn segments(event: &WatchEvent) -> VecDeque<Segment> {
    let mut segments = VecDeque::new();
    let mut json = open_object(&EventBody::without_values(event));
    if let Some(record) = event.record() {
        push_value(&mut segments, &mut json, &record.value);
    }
    if let Some(previous) = event.previous() {
        json.extend_from_slice(b",\"previous\":");
        json.append(&mut open_object(&Item::from_parts(event.key(), previous, true)));
        push_value(&mut segments, &mut json, &previous.value);
        json.push(b'}');
    }
    json.push(b'}');
    segments.push_back(Segment::Json(json));
    segments
}

/// Serializes an object without its closing brace.
fn open_object(object: &impl Serialize) -> Vec<u8> {
    let mut json = Vec::new();
    write_json(&mut json, object);
    json.pop();
    json
}

fn push_value(segments: &mut VecDeque<Segment>, json: &mut Vec<u8>, value: &Bytes) {
    let is_text = std::str::from_utf8(value).is_ok();
    let name: &[u8] = if is_text { b",\"value\":\"" } else { b",\"value_base64\":\"" };
    json.extend_from_slice(name);
    segments.push_back(Segment::Json(std::mem::take(json)));
    segments.push_back(Segment::Value { rest: value.clone(), is_text });
    json.push(b'"');
}

/// Appends `data` as single-line JSON.
pub(super) fn write_json(text: &mut Vec<u8>, data: &(impl Serialize + ?Sized)) {
    serde_json::to_writer(text, data).expect("event data always serializes to JSON");
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use kvorum_core::keyspace::Record;
    use kvorum_mvcc::{ChangeKind, Event, RevisionEvents};
    use serde_json::{Value, json};

    use super::*;

    fn record(value: impl Into<Bytes>) -> Record {
        Record { value: value.into(), create_revision: 2, mod_revision: 3, version: 2, lease: 7 }
    }

    fn event(record: Option<Record>, previous: Option<Record>) -> Event {
        let kind = if record.is_some() { ChangeKind::Put } else { ChangeKind::Delete };
        Event { kind, key: "k".into(), record, previous }
    }

    fn watch_events(revision: i64, events: Vec<Event>) -> Vec<WatchEvent> {
        WatchEvent::from_revision(&Arc::new(RevisionEvents::new(revision, events)))
    }

    fn chunks(encoder: &mut ChangeEncoder) -> Vec<Bytes> {
        std::iter::from_fn(|| encoder.next_chunk()).collect()
    }

    #[test]
    fn large_event_encodes_to_same_json_in_chunks() {
        let text = "a\u{1}é\"\u{10ffff}\n".repeat(20_000);
        let bytes: Vec<u8> = (0..=255).cycle().take(100_001).collect();
        for (value, previous) in
            [(text.as_bytes(), &bytes[..]), (&bytes[..], text.as_bytes()), (b"", &bytes[..])]
        {
            let (value, previous) = (Bytes::copy_from_slice(value), Bytes::copy_from_slice(previous));
            for event in [
                event(Some(record(value.clone())), Some(record(previous.clone()))),
                event(Some(record(previous.clone())), None),
                event(None, Some(record(previous))),
            ] {
                let events = watch_events(3, vec![event]);
                let expected = serde_json::to_value(EventBody::new(&events[0])).unwrap();
                let mut encoder = ChangeEncoder::after(2);
                encoder.add(events, false);
                let text = chunks(&mut encoder).concat();
                let text = std::str::from_utf8(&text).unwrap();
                let data =
                    text.strip_prefix("event: change\ndata: ").unwrap().strip_suffix("\nid: 3\n\n").unwrap();
                let data: Value = serde_json::from_str(data).unwrap();
                assert_eq!(data, json!({"revision": 3, "events": [expected]}));
                assert_eq!(encoder.sent, 3);
            }
        }
    }

    #[test]
    fn chunks_stay_small_for_huge_revision() {
        let long = event(None, Some(record("\u{1}".repeat(1 << 20))));
        let short = event(Some(record("v")), None);
        let mut encoder = ChangeEncoder::default();
        encoder.add(watch_events(3, [vec![long; 4], vec![short; 50_000]].concat()), false);
        let chunks = chunks(&mut encoder);
        assert!(chunks.iter().map(Bytes::len).sum::<usize>() > 24 << 20);
        let largest = chunks.iter().map(Bytes::len).max().unwrap();
        assert!(largest <= CHUNK_BYTES + 6 * VALUE_BYTES, "{largest}");
    }

    #[test]
    fn fragmented_revision_is_one_message() {
        let events_at = |revision| watch_events(revision, vec![event(Some(record("v")), None)]);
        let mut encoder = ChangeEncoder::after(1);
        encoder.add(events_at(3), true);
        let first = chunks(&mut encoder).concat();
        assert!(encoder.is_open() && encoder.sent == 1);
        encoder.add([events_at(3), events_at(4)].concat(), false);
        let text = [first, chunks(&mut encoder).concat()].concat();
        assert!(!encoder.is_open() && encoder.sent == 4);
        let text = String::from_utf8(text).unwrap();
        let messages: Vec<&str> = text.split_terminator("\n\n").collect();
        assert_eq!(messages.len(), 2);
        for (message, events) in messages.iter().zip([2, 1]) {
            let data = message.lines().find_map(|line| line.strip_prefix("data: ")).unwrap();
            let data: Value = serde_json::from_str(data).unwrap();
            assert_eq!(data["events"].as_array().unwrap().len(), events);
        }
    }
}
