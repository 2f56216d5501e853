//! `/v1/watch`: streams changes as server-sent events.
//!
//! Each message holds one whole revision and has that revision as its ID, so a client that reconnects with
//! the last ID it saw resumes right after it. The stream is produced only as fast as the client reads; a slow
//! client's backlog stays in the watch hub, which bounds it.
//!
//! The ID follows the data. Several client libraries remember an ID as soon as they read it, and would resume after
//! an event whose data they never got.

mod encode;
mod event;

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use actix_web::http::Method;
use actix_web::http::header::{self, HeaderValue};
use actix_web::{HttpResponse, HttpResponseBuilder};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use kvorum_core::error::Error;
use kvorum_core::keyspace::KeyRange;
use kvorum_core::overload_limit::LimitKind;
use serde::Serialize;
use tokio::time::{Instant, Sleep};
use utoipa::ToSchema;

use self::encode::{ChangeEncoder, write_json};
use self::event::EventBody;
use crate::admission::request_tracker::TrackedRequest;
use crate::network::error::{ErrorResponse, HttpError};
use crate::network::http::query::Query;
use crate::network::http::request::HttpRequestContext;
use crate::network::http::streaming_body;
use crate::service::{Connectivity, Consistency, WatchCallError, Watches};
use crate::watch::{ALL_WATCHERS, CancelReason, EventPages, WatchMessage, WatchRequest};

/// Idle time after which a heartbeat is sent, so that clients notice a frozen node and proxies keep the connection
/// open. It is an event, because `EventSource` hides comments.
const HEARTBEAT_INTERVAL: Duration =
    if cfg!(test) { Duration::from_secs(1) } else { Duration::from_secs(15) };

/// Bytes of events taken from the hub at a time. Events left in the hub are shared between watchers.
const EVENT_BATCH_BYTES: usize = 64 << 10;

const EVENT_STREAM: &str = "text/event-stream";

/// Header with which a reconnecting client reports the last event it saw.
const LAST_EVENT_ID: &str = "last-event-id";
/// The query parameter that `EventSource` polyfills send instead.
const LAST_EVENT_ID_PARAMETER: &str = "lastEventId";

/// Payload of the `created`, `progress` and `heartbeat` events.
#[derive(Serialize, ToSchema)]
pub(in crate::network) struct ProgressMessage {
    /// All matching changes up to this revision have been sent, or precede the start of the watch.
    revision: i64,
}

/// Payload of the `change` event.
#[derive(Serialize, ToSchema)]
pub(in crate::network) struct ChangeMessage<'a> {
    /// The revision.
    revision: i64,
    /// The revision's changes to the watched keys, in order.
    events: Vec<EventBody<'a>>,
}

/// Watch keys.
///
/// Returns a stream of server-sent events. `created` gives the revision after which the watch starts.
/// `change` holds all changes that one revision made to the watched keys. `progress` gives the revision up to
/// which all changes have been sent. `heartbeat` does the same after 15 idle seconds. `error` is the
/// last event of a stream that cannot continue. An event's ID is its revision, so a client that reconnects with
/// `Last-Event-ID` resumes after it.
#[utoipa::path(
    get,
    path = "/v1/watch",
    tag = "kv",
    params(
        ("key" = Option<String>, Query, description = "watch only this key; without key, prefix or start, all keys are watched"),
        ("prefix" = Option<String>, Query, description = "only keys with this prefix"),
        ("start" = Option<String>, Query, description = "start of the range, inclusive"),
        ("end" = Option<String>, Query, description = "end of the range, exclusive; requires start"),
        ("from_revision" = Option<i64>, Query, description = "first revision to report; by default, only future changes are reported"),
        ("previous" = Option<bool>, Query, description = "include each key's previous value"),
        ("only" = Option<String>, Query, description = "put or delete: report only this kind of change"),
        ("progress" = Option<bool>, Query, description = "false disables progress events"),
        ("lastEventId" = Option<i64>, Query, description = "for clients that cannot send Last-Event-ID, which takes precedence"),
        ("Last-Event-ID" = Option<i64>, Header, description = "last revision seen; takes precedence over from_revision"),
    ),
    responses(
        (status = 200, description = "the event stream; the data of its events are a ChangeMessage, a ProgressMessage or an ErrorResponse", body = String, content_type = "text/event-stream"),
        (status = 410, description = "the start revision has been compacted", body = ErrorResponse),
        (status = "default", description = "the request was rejected or failed", body = ErrorResponse),
    )
)]
pub(in crate::network) async fn watch(ctx: HttpRequestContext) -> Result<HttpResponse, HttpError> {
    match start_watch(&ctx).await {
        Err(HttpError::Service(error)) if accepts_only_events(&ctx) && is_recoverable(&error) => {
            let ending = stream::once(abort_if_retryable(error.clone())).filter_map(std::future::ready);
            let stall = streaming_body::Stall::of_stream(&ctx);
            Ok(streaming_body::stream(&ctx, stall, &mut event_stream(), error_event(error), ending))
        }
        result => result,
    }
}

fn event_stream() -> HttpResponseBuilder {
    let mut response = HttpResponse::Ok();
    response.insert_header((header::CONTENT_TYPE, EVENT_STREAM));
    response.insert_header((header::CACHE_CONTROL, HeaderValue::from_static("no-store")));
    // A buffering proxy would delay events.
    response.insert_header(("x-accel-buffering", "no"));
    response
}

/// Returns how the response ends after its `error` event. Several client libraries reconnect only after a broken
/// connection, so it is aborted if the same request may succeed.
async fn abort_if_retryable(error: Error) -> Option<Result<Bytes, HttpError>> {
    // Actix discards what it has not written yet when it aborts.
    tokio::task::yield_now().await;
    let is_retryable = is_recoverable(&error) && !invalidates_last_event_id(&error);
    if is_retryable { Some(Err(error.into())) } else { None }
}

/// Returns whether the client accepts only events and no JSON error, like a browser's `EventSource`. On any
/// status but 200, `EventSource` stops reconnecting and hides the reason from the page.
fn accepts_only_events(ctx: &HttpRequestContext) -> bool {
    ctx.request.headers().get(header::ACCEPT).is_some_and(|accept| *accept == *EVENT_STREAM)
}

/// Returns whether reconnecting may succeed, possibly after the client reloads its keys.
fn is_recoverable(error: &Error) -> bool {
    invalidates_last_event_id(error)
        || matches!(
            error,
            Error::NotLeader { .. }
                | Error::Unavailable { .. }
                | Error::Overloaded { .. }
                | Error::ReadTimeout(_)
        )
}

/// Returns whether a reconnecting client must not resume from its last event ID.
fn invalidates_last_event_id(error: &Error) -> bool {
    matches!(error, Error::Compacted { .. } | Error::FutureRevision { .. })
}

/// Starts a watch and returns its event stream. Whatever can be found wrong before the first event is an HTTP error.
async fn start_watch(ctx: &HttpRequestContext) -> Result<HttpResponse, HttpError> {
    let (request, last_seen) = parse_request(ctx)?;

    // A linearizable read, so that writes acknowledged before this request are excluded on every node.
    let from = match request.from {
        Some(from) => from,
        None => latest_revision(ctx).await?.saturating_add(1),
    };
    let mut response = event_stream();
    if ctx.request.method() == Method::HEAD {
        return Ok(response.finish());
    }

    let mut session = create_session(ctx, WatchRequest { from: Some(from), ..request }).await?;

    // `Created` is available immediately.
    let local_revision = match session.try_next() {
        Some(WatchMessage::Created { id: _, revision }) => revision,
        _ => 0,
    };
    if from > local_revision.saturating_add(1) {
        reject_future_revision(ctx, from, last_seen).await?;
    }

    // If the start revision is compacted, the cancellation follows right after `Created`.
    let next = session.try_next();
    if let Some(WatchMessage::Canceled { reason: CancelReason::Compacted { compacted }, .. }) = next {
        return Err(Error::Compacted { requested: from, oldest: compacted }.into());
    }

    let first = progress_event("created", from - 1);
    let messages = stream::unfold(WatchStream::new(ctx, session, next, from), async |mut watch_stream| {
        let text = watch_stream.next().await?;
        Some((text, watch_stream))
    });
    Ok(streaming_body::stream(ctx, streaming_body::Stall::of_stream(ctx), &mut response, first, messages))
}

/// Parses the query and the headers. Also returns the last revision that a reconnecting client has seen.
fn parse_request(ctx: &HttpRequestContext) -> Result<(WatchRequest, Option<i64>), HttpError> {
    let query = ctx.query(&[
        "key",
        "prefix",
        "start",
        "end",
        "from_revision",
        "previous",
        "only",
        "progress",
        LAST_EVENT_ID_PARAMETER,
    ])?;
    ctx.check_query_keys(&query, &["key", "prefix", "start", "end"])?;

    let keys = keys(&query)?;
    let (no_put, no_delete) = match query.bytes("only").map(AsRef::as_ref) {
        None => (false, false),
        Some(b"put") => (false, true),
        Some(b"delete") => (true, false),
        Some(_) => return Err(HttpError::invalid("only must be put or delete")),
    };

    // A reconnecting client repeats its original query, so its last event ID takes precedence.
    let last_seen = last_event_id(ctx, &query)?;
    let from = match last_seen {
        Some(seen) => Some(seen + 1),
        None => query.number("from_revision", 1)?,
    };

    let request = WatchRequest {
        from,
        with_previous: query.flag("previous")?,
        progress: !query.has("progress") || query.flag("progress")?,
        no_put,
        no_delete,
        // Messages are serialized as the client reads, so a revision's events can arrive in fragments.
        fragment: true,
        ..WatchRequest::new(keys)
    };
    Ok((request, last_seen))
}

/// Returns the ID of the last event that a reconnecting client has seen.
fn last_event_id(ctx: &HttpRequestContext, query: &Query) -> Result<Option<i64>, HttpError> {
    let in_header = ctx.request.headers().get(LAST_EVENT_ID).map(HeaderValue::as_bytes);
    match in_header.or(query.bytes(LAST_EVENT_ID_PARAMETER).map(AsRef::as_ref)) {
        // An empty ID is the one that an `error` event has reset.
        None | Some([]) => Ok(None),
        Some(id) => parse_last_event_id(id).map(Some),
    }
}

/// Opens a watch session whose only watcher is that of `request`.
async fn create_session(ctx: &HttpRequestContext, request: WatchRequest) -> Result<Watches, HttpError> {
    // The connection is charged to the user, who is not known yet if the request has a start revision.
    ctx.caller().ensure_authenticated().await?;

    let mut session = ctx.caller().watches().with_message_bytes(EVENT_BATCH_BYTES);
    session.create(request).await.map_err(|rejection| match rejection {
        WatchCallError::Rejected(_) => Error::overloaded(ctx.caller().node_id(), LimitKind::Streams),
        WatchCallError::Failed(error) => error,
    })?;
    session.keep_token_alive();
    Ok(session)
}

/// Rejects a watch that starts beyond the cluster's next revision.
///
/// The client cannot have seen an unwritten revision. After a restore from backup, revisions repeat, and the client
/// would silently wait for them to catch up.
async fn reject_future_revision(
    ctx: &HttpRequestContext,
    from: i64,
    last_seen: Option<i64>,
) -> Result<(), HttpError> {
    let current = latest_revision(ctx).await?;
    if from > current.saturating_add(1) {
        return Err(Error::FutureRevision { requested: last_seen.unwrap_or(from), current }.into());
    }
    Ok(())
}

/// Returns the latest revision acknowledged before this request.
async fn latest_revision(ctx: &HttpRequestContext) -> Result<i64, HttpError> {
    // Until the start revision is known, a watch is admitted like any other request.
    let _permit = ctx.admit().await?;
    Ok(ctx.caller().revision_as_of(Consistency::Linearizable).await?)
}

/// State of an active watch stream.
struct WatchStream {
    session: Watches,
    /// A message already taken from the session.
    next: Option<WatchMessage>,
    /// The unread events of a large revision.
    pages: Option<EventPages>,
    changes: ChangeEncoder,
    /// The error that ends the stream, once its event has been sent.
    error: Option<Error>,
    /// Completes when this node has lost its leader and may miss changes.
    leader_lost: Pin<Box<dyn Future<Output = ()>>>,
    /// Completes when a heartbeat is due.
    heartbeat: Pin<Box<Sleep>>,
    tracked: Option<Arc<TrackedRequest>>,
}

impl WatchStream {
    /// Creates the stream of a watch that starts at revision `from`. `next` has already been taken from `session`.
    fn new(ctx: &HttpRequestContext, session: Watches, next: Option<WatchMessage>, from: i64) -> Self {
        Self {
            session,
            next,
            pages: None,
            changes: ChangeEncoder::after(from - 1),
            error: None,
            leader_lost: Box::pin(ctx.connectivity_lost(Connectivity::Leaderless)),
            heartbeat: Box::pin(tokio::time::sleep(HEARTBEAT_INTERVAL)),
            tracked: ctx.track_stream(),
        }
    }

    /// Returns the next chunk to send, or `None` once the stream has ended.
    ///
    /// # Errors
    /// [`HttpError::Service`] if the connection must be aborted: the watch ends in the middle of a message, or the
    /// client should reconnect.
    async fn next(&mut self) -> Option<Result<Bytes, HttpError>> {
        loop {
            // Send the queued changes before taking more, so that they cannot pile up for a slow client.
            if let Some(chunk) = self.changes.next_chunk() {
                if chunk.len() >= encode::CHUNK_BYTES {
                    // A fast client may read megabytes at once; yield to the worker's other connections.
                    tokio::task::yield_now().await;
                }
                self.reset_heartbeat();
                return Some(Ok(chunk));
            }

            if let Some(error) = &self.error {
                return abort_if_retryable(error.clone()).await;
            }

            // A large revision is read one page at a time.
            if let Some(pages) = &mut self.pages {
                match pages.next().await {
                    Ok(Some((events, more))) => self.changes.add(events, more),
                    Ok(None) => self.pages = None,
                    Err(error) => return Some(self.end(error)),
                }
                continue;
            }

            let message = if let Some(message) = self.next.take() {
                message
            } else if self.changes.is_open() {
                // Sending anything else would cut the open message short.
                self.session.next().await
            } else {
                tokio::select! {
                    biased;
                    message = self.session.next() => message,
                    () = self.leader_lost.as_mut() => return Some(self.end(leaderless())),
                    () = self.heartbeat.as_mut() => self.request_heartbeat(),
                }
            };

            self.reset_heartbeat();
            if let Some(text) = self.handle(message) {
                return Some(text);
            }
        }
    }

    /// Asks the hub for the latest resume point, so that a quiet watch does not fall behind a compaction. Returns the
    /// next message to send.
    ///
    /// The hub queues its response behind every change up to that revision (I9). If it cannot respond yet, this
    /// heartbeat repeats the last revision, and the response becomes another one.
    fn request_heartbeat(&mut self) -> WatchMessage {
        self.session.request_progress();
        let repeated = WatchMessage::Progress { id: ALL_WATCHERS, revision: self.changes.sent };
        self.session.try_next().unwrap_or(repeated)
    }

    fn reset_heartbeat(&mut self) {
        self.heartbeat.as_mut().reset(Instant::now() + HEARTBEAT_INTERVAL);
    }

    /// Handles a message from the hub. Changes are queued; any other message is returned as text.
    fn handle(&mut self, message: WatchMessage) -> Option<Result<Bytes, HttpError>> {
        match message {
            WatchMessage::Created { id: _, revision: _ } => None,
            WatchMessage::Events { id: _, revision: _, events, more } => {
                self.changes.add(events, more);
                None
            }
            WatchMessage::LargeRevision { events, .. } => {
                self.pages = Some(events);
                None
            }
            WatchMessage::Progress { id, revision } => {
                // A watch that starts in the future must not report progress before its start.
                let sent = self.changes.sent.max(revision);
                self.changes.sent = sent;
                let kind = if id == ALL_WATCHERS { "heartbeat" } else { "progress" };
                Some(Ok(progress_event(kind, sent)))
            }
            WatchMessage::Canceled { id: _, revision: _, reason } => Some(self.end(match reason {
                CancelReason::Compacted { compacted } => {
                    Error::Compacted { requested: self.changes.sent + 1, oldest: compacted }
                }
                // Only this stream could have cancelled the watch.
                CancelReason::ByClient => stopping(),
                CancelReason::Forbidden(rejection) => rejection.into(),
            })),
            WatchMessage::Closed => Some(self.end(stopping())),
        }
    }

    fn end(&mut self, error: Error) -> Result<Bytes, HttpError> {
        self.error = Some(error.clone());
        if let Some(tracked) = &self.tracked {
            tracked.finish(error.code().label());
        }
        if self.changes.is_open() { Err(error.into()) } else { Ok(error_event(error)) }
    }
}

/// Encodes the final `error` event. A reconnecting client resumes after its last event ID; if that is
/// impossible, the ID is reset, so that the client starts over with its original parameters.
fn error_event(error: Error) -> Bytes {
    let id = if invalidates_last_event_id(&error) { "id\n" } else { "" };
    encode_event("error", &HttpError::from(error).to_body(), id)
}

fn stopping() -> Error {
    Error::unavailable("the node is stopping; watch on another node")
}

fn leaderless() -> Error {
    Error::unavailable(
        "this node has had no leader for some time, and may miss changes; watch on another node",
    )
}

/// Parses the key range from the query. Defaults to all keys.
fn keys(query: &Query) -> Result<KeyRange, HttpError> {
    let parse = |name| query.bytes(name).cloned();
    match (parse("key"), parse("prefix"), parse("start"), parse("end")) {
        (None, None, None, None) => Ok(KeyRange::all()),
        (Some(key), None, None, None) if key.is_empty() => Err(HttpError::invalid("the key is empty")),
        (Some(key), None, None, None) => Ok(KeyRange::One(key)),
        (None, Some(prefix), None, None) => Ok(KeyRange::prefix(prefix)),
        (None, None, Some(start), None) => Ok(KeyRange::From(start)),
        (None, None, Some(start), Some(end)) if start < end => Ok(KeyRange::Between { start, end }),
        (None, None, Some(_), Some(_)) => Err(HttpError::invalid("end must be greater than start")),
        (None, None, None, Some(_)) => Err(HttpError::invalid("end needs start")),
        _ => Err(HttpError::invalid("key, prefix and start cannot be combined")),
    }
}

/// Parses `Last-Event-ID`. The returned revision can be incremented without overflow.
fn parse_last_event_id(id: &[u8]) -> Result<i64, HttpError> {
    let revision = std::str::from_utf8(id).ok().and_then(|text| text.parse::<i64>().ok());
    revision.filter(|revision| (0..i64::MAX).contains(revision)).ok_or_else(|| {
        HttpError::invalid("Last-Event-ID must be the id of a message of this stream, a revision")
    })
}

/// Encodes an event that has only a revision.
fn progress_event(kind: &str, revision: i64) -> Bytes {
    encode_event(kind, &ProgressMessage { revision }, &format!("id: {revision}\n"))
}

/// Encodes one server-sent event. `id_line` may be empty.
fn encode_event(kind: &str, data: &impl Serialize, id_line: &str) -> Bytes {
    let mut text = format!("event: {kind}\ndata: ").into_bytes();
    write_json(&mut text, data);
    text.extend_from_slice(format!("\n{id_line}\n").as_bytes());
    text.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_has_event_id_and_single_data_line() {
        let text = progress_event("progress", 7);
        assert_eq!(text, "event: progress\ndata: {\"revision\":7}\nid: 7\n\n");
        let text = encode_event("error", &serde_json::json!({"a": "b\nc"}), "");
        assert_eq!(text, "event: error\ndata: {\"a\":\"b\\nc\"}\n\n");
    }

    #[test]
    fn key_range_needs_at_most_one_selector() {
        let parse = |raw: &str| {
            keys(&Query::parse(raw, &["key", "prefix", "start", "end"]).unwrap())
                .map_err(|error| error.to_string())
        };
        let bytes = |text: &'static str| Bytes::from_static(text.as_bytes());
        assert_eq!(parse(""), Ok(KeyRange::all()));
        assert_eq!(parse("key=a"), Ok(KeyRange::One(bytes("a"))));
        assert_eq!(parse("prefix="), Ok(KeyRange::all()));
        assert_eq!(parse("start=a&end=b"), Ok(KeyRange::Between { start: bytes("a"), end: bytes("b") }));
        assert_eq!(parse("start=a"), Ok(KeyRange::From(bytes("a"))));
        for bad in ["key=", "key=a&prefix=b", "end=b", "start=b&end=a", "key=a&start=b&end=c"] {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn last_event_id_must_be_a_revision() {
        let parse = |text: &'static str| parse_last_event_id(text.as_bytes()).ok();
        assert_eq!((parse("7"), parse("0")), (Some(7), Some(0)));
        for bad in ["", "-1", "x", "9223372036854775807"] {
            assert_eq!(parse(bad), None, "{bad}");
        }
    }
}
