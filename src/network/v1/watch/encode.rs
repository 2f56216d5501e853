//! The text of changes, written as the client takes it.
//!
//! A revision may remove a million keys, a key may hold megabytes, and each of many clients may
//! read as slowly as it likes. So none has more than a part of its messages as text at a time:
//! the rest is the revision, which all share.

use std::collections::VecDeque;
use std::vec;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::{Buf as _, Bytes};
use serde::Serialize;

use super::event::EventBody;
use crate::network::v1::kv::Item;
use crate::watch::WatchEvent;

/// Bytes of text that a part has at least, if there are so many.
pub(super) const PART_BYTES: usize = 32 << 10;
/// Bytes of a value that are written at once. A multiple of three, so that parts in base64 join.
const VALUE_BYTES: usize = 24 << 10;

/// Changes on their way to the client.
#[derive(Default)]
pub(super) struct Changes {
    events: vec::IntoIter<WatchEvent>,
    /// True if more events of the last revision are to be added.
    more: bool,
    /// The revision whose message has begun and not ended.
    open: Option<i64>,
    /// The rest of an event that is too long to be written at once.
    event: VecDeque<Piece>,
    /// The last revision that was written as a whole.
    pub(super) told: i64,
}

enum Piece {
    Json(Vec<u8>),
    /// The rest of a value, inside the quotes.
    Value {
        rest: Bytes,
        is_text: bool,
    },
}

impl Changes {
    /// Nothing yet; everything up to `told` is known.
    pub(super) fn after(told: i64) -> Self {
        Self { told, ..Self::default() }
    }

    /// Adds events once those before are written. The last revision goes on if there are `more`.
    pub(super) fn add(&mut self, events: Vec<WatchEvent>, more: bool) {
        self.events = events.into_iter();
        self.more = more;
    }

    /// Tells whether nothing else can be written now, because a message has not ended.
    pub(super) fn is_open(&self) -> bool {
        self.open.is_some()
    }

    /// The next part of the text; `None` once all that was added is written.
    pub(super) fn part(&mut self) -> Option<Bytes> {
        let mut text = Vec::new();
        while text.len() < PART_BYTES {
            if let Some(piece) = self.event.front_mut() {
                if piece.write(&mut text) {
                    self.event.pop_front();
                }
            } else if let Some(event) = self.events.next() {
                self.begin(event.revision(), &mut text);
                if event.bytes() <= VALUE_BYTES {
                    write_json(&mut text, &EventBody::of(&event));
                } else {
                    self.event = pieces(&event);
                }
            } else {
                if !self.more {
                    self.end(&mut text);
                }
                break;
            }
        }
        (!text.is_empty()).then(|| text.into())
    }

    /// Writes what comes before an event of `revision`.
    fn begin(&mut self, revision: i64, text: &mut Vec<u8>) {
        if self.open == Some(revision) {
            return text.push(b',');
        }
        self.end(text);
        self.open = Some(revision);
        let head = format!("event: change\nid: {revision}\ndata: {{\"revision\":{revision},\"events\":[");
        text.extend_from_slice(head.as_bytes());
    }

    fn end(&mut self, text: &mut Vec<u8>) {
        if let Some(revision) = self.open.take() {
            text.extend_from_slice(b"]}\n\n");
            self.told = revision;
        }
    }
}

impl Piece {
    /// Writes some of it; answers whether that was the last.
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
            // The whole is UTF-8, so that only a character that is cut at the end is none.
            let valid = part.utf8_chunks().next().map_or("", |chunk| chunk.valid());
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

/// An event as [`EventBody`] shows it, with its values still to be written.
fn pieces(event: &WatchEvent) -> VecDeque<Piece> {
    let mut pieces = VecDeque::new();
    let mut json = unfinished(&EventBody::without_values(event));
    if let Some(record) = event.record() {
        push_value(&mut pieces, &mut json, &record.value);
    }
    if let Some(previous) = event.previous() {
        json.extend_from_slice(b",\"previous\":");
        json.append(&mut unfinished(&Item::of_parts(event.key(), previous, true)));
        push_value(&mut pieces, &mut json, &previous.value);
        json.push(b'}');
    }
    json.push(b'}');
    pieces.push_back(Piece::Json(json));
    pieces
}

/// An object without its last brace.
fn unfinished(object: &impl Serialize) -> Vec<u8> {
    let mut json = Vec::new();
    write_json(&mut json, object);
    json.pop();
    json
}

fn push_value(pieces: &mut VecDeque<Piece>, json: &mut Vec<u8>, value: &Bytes) {
    let is_text = std::str::from_utf8(value).is_ok();
    let name: &[u8] = if is_text { b",\"value\":\"" } else { b",\"value_base64\":\"" };
    json.extend_from_slice(name);
    pieces.push_back(Piece::Json(std::mem::take(json)));
    pieces.push_back(Piece::Value { rest: value.clone(), is_text });
    json.push(b'"');
}

/// Writes JSON, which has no line breaks.
pub(super) fn write_json(text: &mut Vec<u8>, data: &(impl Serialize + ?Sized)) {
    serde_json::to_writer(text, data).expect("the data is made of strings and numbers");
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::{Value, json};

    use super::*;
    use crate::keyspace::Record;
    use crate::mvcc::{ChangeKind, Event, RevisionEvents};

    fn record(value: impl Into<Bytes>) -> Record {
        Record { value: value.into(), create_revision: 2, mod_revision: 3, version: 2, lease: 7 }
    }

    fn event(record: Option<Record>, previous: Option<Record>) -> Event {
        let kind = if record.is_some() { ChangeKind::Put } else { ChangeKind::Delete };
        Event { kind, key: "k".into(), record, previous }
    }

    fn told(revision: i64, events: Vec<Event>) -> Vec<WatchEvent> {
        WatchEvent::all_of(&Arc::new(RevisionEvents { revision, events }))
    }

    fn parts(changes: &mut Changes) -> Vec<Bytes> {
        std::iter::from_fn(|| changes.part()).collect()
    }

    #[test]
    fn a_long_event_is_written_in_parts_as_a_short_one_at_once() {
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
                let events = told(3, vec![event]);
                let expected = serde_json::to_value(EventBody::of(&events[0])).unwrap();
                let mut changes = Changes::after(2);
                changes.add(events, false);
                let text = parts(&mut changes).concat();
                let text = std::str::from_utf8(&text).unwrap();
                let data =
                    text.strip_prefix("event: change\nid: 3\ndata: ").unwrap().strip_suffix("\n\n").unwrap();
                let data: Value = serde_json::from_str(data).unwrap();
                assert_eq!(data, json!({"revision": 3, "events": [expected]}));
                assert_eq!(changes.told, 3);
            }
        }
    }

    #[test]
    fn a_client_that_is_told_much_has_little_of_it_as_text() {
        let long = event(None, Some(record("\u{1}".repeat(1 << 20))));
        let short = event(Some(record("v")), None);
        let mut changes = Changes::default();
        changes.add(told(3, [vec![long; 4], vec![short; 50_000]].concat()), false);
        let parts = parts(&mut changes);
        assert!(parts.iter().map(Bytes::len).sum::<usize>() > 24 << 20);
        let most = parts.iter().map(Bytes::len).max().unwrap();
        assert!(most <= PART_BYTES + 6 * VALUE_BYTES, "{most}");
    }

    #[test]
    fn a_revision_that_comes_in_fragments_is_one_message() {
        let of = |revision| told(revision, vec![event(Some(record("v")), None)]);
        let mut changes = Changes::after(1);
        changes.add(of(3), true);
        let first = parts(&mut changes).concat();
        assert!(changes.is_open() && changes.told == 1);
        changes.add([of(3), of(4)].concat(), false);
        let text = [first, parts(&mut changes).concat()].concat();
        assert!(!changes.is_open() && changes.told == 4);
        let text = String::from_utf8(text).unwrap();
        let messages: Vec<&str> = text.split_terminator("\n\n").collect();
        assert_eq!(messages.len(), 2);
        for (message, events) in messages.iter().zip([2, 1]) {
            let data = message.split_once("data: ").unwrap().1;
            let data: Value = serde_json::from_str(data).unwrap();
            assert_eq!(data["events"].as_array().unwrap().len(), events);
        }
    }
}
