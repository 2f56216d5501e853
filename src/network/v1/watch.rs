//! `/v1/watch`: changes as server-sent events.
//!
//! A message is one revision, whole, and its id is that revision, so that whoever comes back
//! with the last id that it saw goes on behind it. The stream is made at the pace of the client
//! that reads it; what a slow one has not read waits in the hub, which bounds it.

mod encode;
mod event;

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use actix_web::HttpResponse;
use actix_web::http::Method;
use actix_web::http::header::{self, HeaderValue};
use bytes::Bytes;
use futures_util::stream;
use serde::Serialize;
use tokio::time::{Instant, Sleep};
use utoipa::ToSchema;

use self::encode::{Changes, write_json};
use self::event::EventBody;
use crate::admission::request_tracker::Visit;
use crate::error::Error;
use crate::keyspace::KeyRange;
use crate::limit::Bound;
use crate::network::error::{ErrorAnswer, Failure};
use crate::network::http::query::Query;
use crate::network::http::request::Call;
use crate::network::http::streaming_body;
use crate::service::{Consistency, Contact, NotWatched, Watches};
use crate::watch::{CancelReason, WatchMessage, WatchRefusal, WatchRequest};

/// After what silence a comment is sent, which keeps proxies from closing the connection.
const LONGEST_SILENCE: Duration = Duration::from_secs(15);

/// Bytes of events that are taken from the hub at once: what waits there is shared.
const EVENT_BYTES_AHEAD: usize = 64 << 10;

const EVENT_STREAM: &str = "text/event-stream";

/// The header by which a client says what it saw last.
const LAST_EVENT_ID: &str = "last-event-id";

/// The data of `created` and `progress`.
#[derive(Serialize, ToSchema)]
pub(in crate::network) struct ProgressMessage {
    /// Everything up to this revision has been told, or is not asked for.
    revision: i64,
}

/// The data of `change`.
#[derive(Serialize, ToSchema)]
pub(in crate::network) struct ChangeMessage<'a> {
    /// The revision.
    revision: i64,
    /// Its changes of the keys that are watched, in their order.
    events: Vec<EventBody<'a>>,
}

/// Watch keys.
///
/// A stream of server-sent events. `created` says behind which revision it begins; `change` has
/// all that one revision did to the keys; `progress` says up to which revision everything was
/// told; `error` is the last message of a stream that can't go on. The id of each is its
/// revision: a client that comes back with `Last-Event-ID` goes on behind it.
#[utoipa::path(
    get,
    path = "/v1/watch",
    tag = "kv",
    params(
        ("key" = Option<String>, Query, description = "only this key; without any range, all keys"),
        ("prefix" = Option<String>, Query, description = "only keys that begin with these bytes"),
        ("start" = Option<String>, Query, description = "only keys from this one on"),
        ("end" = Option<String>, Query, description = "only keys before this one; needs start"),
        ("from_revision" = Option<i64>, Query, description = "the first revision to report; otherwise what comes after now"),
        ("previous" = Option<bool>, Query, description = "include each key's previous value"),
        ("only" = Option<String>, Query, description = "put or delete: leave the other out"),
        ("progress" = Option<bool>, Query, description = "false: tell no progress"),
        ("Last-Event-ID" = Option<i64>, Header, description = "the last revision that was seen; wins over from_revision"),
    ),
    responses(
        (status = 200, description = "the stream", body = ChangeMessage, content_type = "text/event-stream"),
        (status = 410, description = "what it should begin with is compacted", body = ErrorAnswer),
        (status = "default", description = "refused or failed", body = ErrorAnswer),
    )
)]
pub(in crate::network) async fn watch(call: Call) -> Result<HttpResponse, Failure> {
    match begin(&call).await {
        Err(Failure::Service(error)) if reads_events_alone(&call) && is_recoverable(&error) => {
            Ok(HttpResponse::Ok()
                .insert_header((header::CONTENT_TYPE, EVENT_STREAM))
                .insert_header((header::CACHE_CONTROL, HeaderValue::from_static("no-store")))
                .body(last_words(error)))
        }
        answer => answer,
    }
}

/// Tells whether the client takes events and no error in JSON, as browsers' `EventSource` does. On any
/// status but 200 that gives up for good, and does not let its page see why.
fn reads_events_alone(call: &Call) -> bool {
    call.request.headers().get(header::ACCEPT).is_some_and(|accept| *accept == *EVENT_STREAM)
}

/// Tells whether a client that comes back may be served, perhaps after it has read the keys again.
fn is_recoverable(error: &Error) -> bool {
    is_past_recall(error)
        || matches!(
            error,
            Error::NotLeader { .. }
                | Error::Unavailable { .. }
                | Error::Overloaded { .. }
                | Error::ReadTimeout(_)
        )
}

/// Tells whether a client that comes back must not ask again for what follows the last id that it saw.
fn is_past_recall(error: &Error) -> bool {
    matches!(error, Error::Compacted { .. } | Error::FutureRevision { .. })
}

async fn begin(call: &Call) -> Result<HttpResponse, Failure> {
    let query =
        call.query(&["key", "prefix", "start", "end", "from_revision", "previous", "only", "progress"])?;
    call.check_query_keys(&query, &["key", "prefix", "start", "end"])?;
    let keys = keys(&query)?;
    let (no_put, no_delete) = match query.bytes("only").map(AsRef::as_ref) {
        None => (false, false),
        Some(b"put") => (false, true),
        Some(b"delete") => (true, false),
        Some(_) => return Err(Failure::invalid("only must be put or delete")),
    };
    let seen = call.request.headers().get(LAST_EVENT_ID).map(last_seen).transpose()?;
    let wanted = match seen {
        Some(seen) => Some(seen + 1),
        None => query.number("from_revision", 1)?,
    };
    let wish = WatchRequest {
        with_previous: query.flag("previous")?,
        progress: !query.has("progress") || query.flag("progress")?,
        no_put,
        no_delete,
        // A message is written as it is read, so its events need not be there at once.
        fragment: true,
        ..WatchRequest::of(keys)
    };
    // Writes that are acknowledged when the call begins are past, whichever node it comes to.
    let from = match wanted {
        Some(from) => from,
        None => newest(call).await?.saturating_add(1),
    };
    let mut response = HttpResponse::Ok();
    response.insert_header((header::CONTENT_TYPE, EVENT_STREAM));
    response.insert_header((header::CACHE_CONTROL, HeaderValue::from_static("no-store")));
    // Proxies that collect answers would keep events back.
    response.insert_header(("x-accel-buffering", "no"));
    if call.request.method() == Method::HEAD {
        return Ok(response.finish());
    }
    let mut session = call.caller().watches().with_messages_of(EVENT_BYTES_AHEAD);
    session.create(WatchRequest { from: Some(from), ..wish }).await.map_err(|refusal| match refusal {
        NotWatched::Refused(WatchRefusal::DuplicateId | WatchRefusal::TooMany { .. }) => {
            Error::overloaded(call.caller().node_id(), Bound::Streams)
        }
        NotWatched::Failed(error) => error,
    })?;
    // That it was created is known here. Of one that begins too early the end comes next, which
    // can still be told as an answer.
    let here = match session.try_next() {
        Some(WatchMessage::Created { id: _, revision }) => revision,
        _ => 0,
    };
    if from > here.saturating_add(1) {
        // Nobody can have seen what is not written. After a restore from a backup revisions
        // repeat, and the client would wait in silence until they have caught up.
        let current = newest(call).await?;
        if from > current.saturating_add(1) {
            return Err(Error::FutureRevision { requested: seen.unwrap_or(from), current }.into());
        }
    }
    let next = session.try_next();
    if let Some(WatchMessage::Canceled { reason: CancelReason::Compacted { compacted }, .. }) = next {
        return Err(Error::Compacted { requested: from, oldest: compacted }.into());
    }
    let begun = ProgressMessage { revision: from - 1 };
    let first = message_of("created", Some(from - 1), &begun);
    let telling = Telling {
        session,
        next,
        changes: Changes::after(from - 1),
        is_over: false,
        leader_lost: Box::pin(call.lost(Contact::Leaderless)),
        quiet: Box::pin(tokio::time::sleep(LONGEST_SILENCE)),
        visit: call.lasting_visit(),
    };
    let messages = stream::unfold(telling, async |mut telling| {
        let text = telling.next().await?;
        Some((text, telling))
    });
    Ok(streaming_body::stream(call, &mut response, first, messages))
}

/// The last revision that was acknowledged before the call.
async fn newest(call: &Call) -> Result<i64, Failure> {
    // Until that is known this is a request like any other.
    let _permit = call.admit().await?;
    Ok(call.caller().revision_as_of(Consistency::Linearizable).await?)
}

/// A stream under way.
struct Telling {
    session: Watches,
    /// A message that was taken already.
    next: Option<WatchMessage>,
    changes: Changes,
    is_over: bool,
    /// Ends when this node may know nothing new any more.
    leader_lost: Pin<Box<dyn Future<Output = ()>>>,
    /// Ends when it is time for a sign of life.
    quiet: Pin<Box<Sleep>>,
    visit: Option<Arc<Visit>>,
}

impl Telling {
    /// The text to send next; `None` once the stream is over.
    ///
    /// # Errors
    /// When the stream ends within a message, so that the connection must be aborted.
    async fn next(&mut self) -> Option<Result<Bytes, Failure>> {
        loop {
            if let Some(part) = self.changes.part() {
                if part.len() >= encode::PART_BYTES {
                    // A client may take megabytes at once; others of its worker have their turn.
                    tokio::task::yield_now().await;
                }
                self.be_quiet();
                return Some(Ok(part));
            }
            if self.is_over {
                return None;
            }
            let message = if let Some(message) = self.next.take() {
                message
            } else if self.changes.is_open() {
                // Anything else would end the message.
                self.session.next().await
            } else {
                tokio::select! {
                    biased;
                    message = self.session.next() => message,
                    () = self.leader_lost.as_mut() => return Some(self.end(leaderless())),
                    () = self.quiet.as_mut() => {
                        self.be_quiet();
                        return Some(Ok(Bytes::from_static(b":\n\n")));
                    }
                }
            };
            self.be_quiet();
            if let Some(text) = self.take(message) {
                return Some(text);
            }
        }
    }

    fn be_quiet(&mut self) {
        self.quiet.as_mut().reset(Instant::now() + LONGEST_SILENCE);
    }

    /// Takes a message of the hub; answers the text of one that is no change.
    fn take(&mut self, message: WatchMessage) -> Option<Result<Bytes, Failure>> {
        match message {
            WatchMessage::Created { id: _, revision: _ } => None,
            WatchMessage::Events { id: _, revision: _, events, more } => {
                self.changes.add(events, more);
                None
            }
            WatchMessage::Progress { id: _, revision } => {
                // One that begins in the future has nothing to tell of before.
                let told = self.changes.told.max(revision);
                self.changes.told = told;
                Some(Ok(message_of("progress", Some(told), &ProgressMessage { revision: told })))
            }
            WatchMessage::Canceled { id: _, revision: _, reason } => Some(self.end(match reason {
                CancelReason::Compacted { compacted } => {
                    Error::Compacted { requested: self.changes.told + 1, oldest: compacted }
                }
                // Nobody but this stream could have asked for it.
                CancelReason::ByClient => stopping(),
                CancelReason::Forbidden(refusal) => refusal.into(),
            })),
            WatchMessage::Closed => Some(self.end(stopping())),
        }
    }

    fn end(&mut self, error: Error) -> Result<Bytes, Failure> {
        self.is_over = true;
        if let Some(visit) = &self.visit {
            visit.end(error.code());
        }
        if self.changes.is_open() { Err(error.into()) } else { Ok(last_words(error)) }
    }
}

/// The last message of a stream. A client that comes back goes on behind what it has seen; if
/// that can't be, its last id is taken from it, and it begins as it did at first.
fn last_words(error: Error) -> Bytes {
    let mut text = Vec::new();
    if is_past_recall(&error) {
        text.extend_from_slice(b"id\n");
    }
    write_message(&mut text, "error", None, &Failure::from(error).answer());
    text.into()
}

fn stopping() -> Error {
    Error::unavailable("the node is stopping; watch at another node")
}

fn leaderless() -> Error {
    Error::unavailable(
        "this node has had no leader for some time, and may miss changes; watch at another node",
    )
}

/// The keys that the query names; all of them if it names none.
fn keys(query: &Query) -> Result<KeyRange, Failure> {
    let of = |name| query.bytes(name).cloned();
    match (of("key"), of("prefix"), of("start"), of("end")) {
        (None, None, None, None) => Ok(KeyRange::all()),
        (Some(key), None, None, None) if key.is_empty() => Err(Failure::invalid("the key is empty")),
        (Some(key), None, None, None) => Ok(KeyRange::One(key)),
        (None, Some(prefix), None, None) => Ok(KeyRange::prefix(prefix)),
        (None, None, Some(start), None) => Ok(KeyRange::From(start)),
        (None, None, Some(start), Some(end)) if start < end => Ok(KeyRange::Between { start, end }),
        (None, None, Some(_), Some(_)) => Err(Failure::invalid("end must be greater than start")),
        (None, None, None, Some(_)) => Err(Failure::invalid("end needs start")),
        _ => Err(Failure::invalid("key, prefix and start can't be combined")),
    }
}

/// The revision that the client saw last; there is always a next one.
fn last_seen(id: &HeaderValue) -> Result<i64, Failure> {
    let revision = id.to_str().ok().and_then(|text| text.parse::<i64>().ok());
    revision.filter(|revision| (0..i64::MAX).contains(revision)).ok_or_else(|| {
        Failure::invalid("Last-Event-ID must be the id of a message of this stream, a revision")
    })
}

fn message_of(kind: &str, id: Option<i64>, data: &impl Serialize) -> Bytes {
    let mut text = Vec::new();
    write_message(&mut text, kind, id, data);
    text.into()
}

/// Writes one message.
fn write_message(out: &mut Vec<u8>, kind: &str, id: Option<i64>, data: &impl Serialize) {
    out.extend_from_slice(b"event: ");
    out.extend_from_slice(kind.as_bytes());
    if let Some(id) = id {
        out.extend_from_slice(b"\nid: ");
        out.extend_from_slice(id.to_string().as_bytes());
    }
    out.extend_from_slice(b"\ndata: ");
    write_json(out, data);
    out.extend_from_slice(b"\n\n");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_is_a_kind_an_id_and_a_line_of_data() {
        let text = message_of("progress", Some(7), &ProgressMessage { revision: 7 });
        assert_eq!(text, "event: progress\nid: 7\ndata: {\"revision\":7}\n\n");
        let text = message_of("error", None, &serde_json::json!({"a": "b\nc"}));
        assert_eq!(text, "event: error\ndata: {\"a\":\"b\\nc\"}\n\n");
    }

    #[test]
    fn a_range_is_named_in_one_way() {
        let of = |raw: &str| {
            keys(&Query::parse(raw, &["key", "prefix", "start", "end"]).unwrap())
                .map_err(|error| error.to_string())
        };
        let bytes = |text: &'static str| Bytes::from_static(text.as_bytes());
        assert_eq!(of(""), Ok(KeyRange::all()));
        assert_eq!(of("key=a"), Ok(KeyRange::One(bytes("a"))));
        assert_eq!(of("prefix="), Ok(KeyRange::all()));
        assert_eq!(of("start=a&end=b"), Ok(KeyRange::Between { start: bytes("a"), end: bytes("b") }));
        assert_eq!(of("start=a"), Ok(KeyRange::From(bytes("a"))));
        for bad in ["key=", "key=a&prefix=b", "end=b", "start=b&end=a", "key=a&start=b&end=c"] {
            assert!(of(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_client_goes_on_behind_the_last_id_that_it_saw() {
        let of = |text: &'static str| last_seen(&HeaderValue::from_static(text)).ok();
        assert_eq!((of("7"), of("0")), (Some(7), Some(0)));
        for bad in ["", "-1", "x", "9223372036854775807"] {
            assert_eq!(of(bad), None, "{bad}");
        }
    }
}
