//! A common stream type for watches over HTTP and gRPC.
//!
//! Messages are passed on unvalidated. The checkers decide whether they are correct.

use std::time::Duration;

use http_body_util::BodyExt as _;
use hyper::Method;
use hyper::body::Incoming;
use kvorum_etcd_proto::{etcdserverpb as pb, mvccpb};
use kvorum_harness::dial::Dialer;
use kvorum_harness::http::{self, HttpRequest, StreamError};
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;
use serde_json::Value;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::metadata::MetadataValue;

use super::sse::{Message, Parser};
use crate::history::{ClientApi, Event, WatchOptions};
use crate::workload::Endpoint;
use crate::workload::external::Exemptions;
use crate::workload::users::{AuthInterceptor, User};
use crate::workload::{grpc_client, http_client, outcome};

/// Maximum gRPC message size. Everything missed while a node was down may arrive in one message.
const MAX_MESSAGE_BYTES: usize = 256 << 20;

/// The options of a watch.
#[derive(Debug, Clone, Default)]
pub(in crate::workload) struct WatchSpec {
    /// The key prefix, or empty for all keys.
    pub(in crate::workload) prefix: String,
    /// The start revision, or 0 for the current one.
    pub(in crate::workload) from_revision: i64,
    /// Whether this watch resumes an earlier stream.
    pub(in crate::workload) resumes: bool,
    /// The user to authenticate as, if authentication is enabled.
    pub(in crate::workload) user: Option<User>,
    /// Opens the connection to the node.
    pub(in crate::workload) dialer: Dialer,
    /// The options that only gRPC has.
    pub(in crate::workload) options: WatchOptions,
    /// The checks from which the server is exempt.
    pub(in crate::workload) exemptions: Exemptions,
}

/// A message on a watch stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum WatchMessage {
    /// The watch was created. Without a start revision, it starts after this revision.
    Created(i64),
    /// The revision from the header or SSE ID, and the events.
    Events(i64, Vec<Event>),
    Progress(i64),
    Compacted(i64),
    /// The stream closed, with the reason.
    Closed(String),
}

/// An open watch.
pub(super) enum Stream {
    Http {
        body: Incoming,
        parser: Parser,
        ready: Vec<WatchMessage>,
    },
    Grpc {
        responses: Box<Streaming<pb::WatchResponse>>,
        request_tx: mpsc::Sender<pb::WatchRequest>,
        id: i64,
        decoder: Decoder,
    },
}

/// Turns gRPC responses into messages, joining fragments as etcd's clients do.
///
/// A fragment is not a resume point, so its events are dropped with the stream if the rest never arrives.
#[derive(Debug, Default)]
pub(super) struct Decoder {
    exemptions: Exemptions,
    fragments: Vec<mvccpb::Event>,
}

impl Decoder {
    /// Returns the message that `response` completes, or `None` if more fragments follow.
    fn decode(&mut self, mut response: pb::WatchResponse) -> Option<WatchMessage> {
        if !response.events.is_empty() {
            self.fragments.append(&mut response.events);
            if response.fragment {
                return None;
            }
            response.events = std::mem::take(&mut self.fragments);
        }
        let mut responses = decode_grpc(&response);
        // etcd stamps a backlog response with the store's revision, even if more of the backlog follows.
        // Only these responses are ahead of their last event.
        if self.exemptions.exempt_backlog
            && let WatchMessage::Events(revision, events) = &mut responses
            && let Some(last) = events.last()
        {
            *revision = last.mod_revision.min(*revision);
        }
        Some(responses)
    }
}

/// Opens a watch on a node.
///
/// # Errors
/// [`WatchMessage::Compacted`] if the HTTP API reports the start revision as compacted, or
/// [`WatchMessage::Closed`] for any other failure.
pub(super) async fn open(
    api: ClientApi,
    endpoint: &Endpoint,
    options: &WatchSpec,
    open_timeout: Duration,
) -> Result<Stream, WatchMessage> {
    match api {
        ClientApi::Http | ClientApi::Base => open_http(endpoint, options, open_timeout).await,
        ClientApi::Grpc => open_grpc(endpoint, options, open_timeout).await,
    }
}

async fn open_http(
    endpoint: &Endpoint,
    options: &WatchSpec,
    open_timeout: Duration,
) -> Result<Stream, WatchMessage> {
    let mut path = format!("/v1/watch?prefix={}", options.prefix.replace('/', "%2F"));
    if options.from_revision > 0 && !options.resumes {
        path = format!("{path}&from_revision={}", options.from_revision);
    }
    let mut request =
        HttpRequest::new(Method::GET, path).with_authorization(options.user.map(User::authorization));
    if options.resumes {
        request = request.with_header("last-event-id", (options.from_revision - 1).to_string());
    }
    match http::stream(&options.dialer, &endpoint.http, request, open_timeout).await {
        Ok(body) => Ok(Stream::Http { body, parser: Parser::default(), ready: Vec::new() }),
        Err(StreamError::Rejected(response)) => Err(error(response.status, &response.json())),
        Err(StreamError::NoResponse(error)) => Err(WatchMessage::Closed(format!("{error:?}"))),
    }
}

fn error(status: u16, body: &Value) -> WatchMessage {
    let code = body.pointer("/error/code").and_then(Value::as_str).unwrap_or_default();
    match body.pointer("/error/details/oldest").and_then(Value::as_i64) {
        Some(oldest) if code == "compacted" => WatchMessage::Compacted(oldest),
        _ => WatchMessage::Closed(format!("{status} {code}")),
    }
}

async fn open_grpc(
    endpoint: &Endpoint,
    options: &WatchSpec,
    open_timeout: Duration,
) -> Result<Stream, WatchMessage> {
    let closed = |reason: String| WatchMessage::Closed(reason);
    let channel = grpc_client::channel(&endpoint.grpc, &options.dialer);
    let channel = channel.map_err(|error| closed(error.to_string()))?;
    let (key, range_end) = match &options.options.range_end {
        Some(end) => (options.prefix.clone().into(), end.clone().into()),
        None => grpc_client::prefix_range(&options.prefix),
    };
    let create = pb::WatchCreateRequest {
        key,
        range_end,
        start_revision: options.from_revision,
        progress_notify: !options.exemptions.no_progress,
        prev_kv: options.options.prev_kv,
        fragment: options.options.fragment,
        ..Default::default()
    };
    let (request_tx, requests) = mpsc::channel(4);
    let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    request_tx.try_send(create).map_err(|error| closed(error.to_string()))?;
    let interceptor = AuthInterceptor::new(options.user.map(User::authorization).as_deref());
    let mut client =
        WatchClient::with_interceptor(channel, interceptor).max_decoding_message_size(MAX_MESSAGE_BYTES);
    let mut request = tonic::Request::new(ReceiverStream::new(requests));
    if options.options.require_leader {
        request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
    }
    let opened = timeout(open_timeout, client.watch(request)).await;
    let opened = opened.map_err(|_| closed(format!("no response within {open_timeout:?}")))?;
    let responses = opened.map_err(|status| closed(outcome::describe_status(&status)))?;
    let decoder = Decoder { exemptions: options.exemptions, fragments: Vec::new() };
    Ok(Stream::Grpc { responses: Box::new(responses.into_inner()), request_tx, id: 0, decoder })
}

impl Stream {
    /// Returns the next message. Must not be called after the stream has closed.
    ///
    /// # Cancel safety
    /// Cancel safe: no message is lost if the future is dropped.
    pub(super) async fn next(&mut self) -> WatchMessage {
        loop {
            match self {
                Self::Grpc { responses, id, decoder, .. } => {
                    return match responses.message().await {
                        Ok(Some(message)) => {
                            if message.created {
                                *id = message.watch_id;
                            }
                            let Some(responses) = decoder.decode(message) else { continue };
                            responses
                        }
                        Ok(None) => WatchMessage::Closed("stream closed".to_owned()),
                        Err(status) => WatchMessage::Closed(outcome::describe_status(&status)),
                    };
                }
                Self::Http { body, parser, ready } => {
                    if !ready.is_empty() {
                        return ready.remove(0);
                    }
                    let frame = match body.frame().await {
                        Some(Ok(frame)) => frame,
                        Some(Err(error)) => return WatchMessage::Closed(error.to_string()),
                        None => return WatchMessage::Closed("stream closed".to_owned()),
                    };
                    let Some(chunk) = frame.data_ref() else { continue };
                    match parser.feed(chunk) {
                        Ok(messages) => ready.extend(
                            messages.iter().filter(|message| message.event != "heartbeat").map(decode_http),
                        ),
                        Err(reason) => return WatchMessage::Closed(reason.to_owned()),
                    }
                }
            }
        }
    }

    /// Requests a progress notification. Does nothing over HTTP.
    pub(super) fn request_progress(&self) {
        if let Self::Grpc { request_tx, decoder, .. } = self
            && !decoder.exemptions.no_progress
        {
            let request = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
            // If the channel is full, the next interval sends another request.
            let _ = request_tx.try_send(pb::WatchRequest { request_union: Some(request) });
        }
    }

    /// Sends a cancel request (gRPC only) and returns whether it was sent. Messages in flight are still
    /// delivered.
    pub(super) fn cancel(&self) -> bool {
        let Self::Grpc { request_tx, id, .. } = self else { return false };
        let request = RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id: *id });
        request_tx.try_send(pb::WatchRequest { request_union: Some(request) }).is_ok()
    }
}

fn decode_grpc(message: &pb::WatchResponse) -> WatchMessage {
    let revision = message.header.as_ref().map_or(0, |header| header.revision);
    if message.canceled {
        return if message.compact_revision > 0 {
            WatchMessage::Compacted(message.compact_revision)
        } else {
            WatchMessage::Closed(format!("canceled: {}", message.cancel_reason))
        };
    }
    if message.created {
        return WatchMessage::Created(revision);
    }
    if message.events.is_empty() {
        return WatchMessage::Progress(revision);
    }
    let events: Option<Vec<_>> = message.events.iter().map(decode_grpc_event).collect();
    events.map_or_else(
        || WatchMessage::Closed(format!("{}event over gRPC", outcome::MALFORMED)),
        |events| WatchMessage::Events(revision, events),
    )
}

fn decode_grpc_event(event: &mvccpb::Event) -> Option<Event> {
    let kv = event.kv.as_ref()?;
    let record = match event.r#type() {
        mvccpb::event::EventType::Put => Some(grpc_client::record(kv)?),
        mvccpb::event::EventType::Delete => None,
    };
    let key = String::from_utf8(kv.key.to_vec()).ok()?;
    let previous = match &event.prev_kv {
        Some(previous) => Some(Box::new(grpc_client::record(previous)?)),
        None => None,
    };
    Some(Event { key, mod_revision: kv.mod_revision, record, previous })
}

fn decode_http(message: &Message) -> WatchMessage {
    let data: Value = serde_json::from_str(&message.data).unwrap_or(Value::Null);
    let revision = data.get("revision").and_then(Value::as_i64);
    let decoded = match (message.event.as_str(), revision) {
        // Clients resume from the ID, so it must equal the revision.
        ("created" | "change" | "progress", Some(revision)) if message.id != revision.to_string() => None,
        ("created", Some(revision)) => Some(WatchMessage::Created(revision)),
        ("progress", Some(revision)) => Some(WatchMessage::Progress(revision)),
        ("change", Some(revision)) => {
            decode_events(&data, revision).map(|events| WatchMessage::Events(revision, events))
        }
        ("error", None) => Some(error(200, &data)),
        _ => None,
    };
    decoded.unwrap_or_else(|| WatchMessage::Closed(format!("{}message {message:?}", outcome::MALFORMED)))
}

/// Decodes the events of one revision.
fn decode_events(data: &Value, revision: i64) -> Option<Vec<Event>> {
    let events = data.get("events")?.as_array()?.iter().map(|event| {
        let key = event.get("key")?.as_str()?.to_owned();
        let mod_revision = event.get("mod_revision")?.as_i64()?;
        let record = match event.get("type")?.as_str()? {
            "put" => Some(http_client::parse_record(event)?),
            "delete" => None,
            _ => return None,
        };
        (mod_revision == revision).then_some(Event { key, mod_revision, record, previous: None })
    });
    let events: Vec<_> = events.collect::<Option<_>>()?;
    if events.is_empty() { None } else { Some(events) }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kvorum_mock_server::{MockServer, Step};
    use serde_json::json;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(2);

    fn endpoint(addr: &str) -> Endpoint {
        Endpoint { node: 1, http: addr.to_owned(), grpc: addr.to_owned() }
    }

    fn options(from_revision: i64, resumes: bool) -> WatchSpec {
        WatchSpec { prefix: "reg/".to_owned(), from_revision, resumes, ..WatchSpec::default() }
    }

    #[tokio::test]
    async fn http_messages_are_decoded() {
        let put = json!({ "type": "put", "key": "reg/a", "value": "v", "create_revision": 5, "mod_revision": 9,
            "version": 3 });
        let delete = json!({ "type": "delete", "key": "reg/b", "mod_revision": 9 });
        let server = MockServer::steps([Step::events(
            &[
                ("created", 8, json!({ "revision": 8 })),
                ("change", 9, json!({ "revision": 9, "events": [put, delete] })),
                ("progress", 12, json!({ "revision": 12 })),
                ("change", 14, json!({ "revision": 13, "events": [] })),
                ("error", 0, json!({ "error": { "code": "compacted", "details": { "oldest": 40 } } })),
            ],
            false,
        )])
        .await;
        let mut stream =
            open(ClientApi::Http, &endpoint(server.addr()), &options(9, true), TIMEOUT).await.ok().unwrap();
        assert_eq!(stream.next().await, WatchMessage::Created(8));
        let WatchMessage::Events(9, events) = stream.next().await else { panic!("no events") };
        assert_eq!(events.len(), 2);
        assert_eq!(
            events[0].record.as_ref().map(|record| (record.create_revision, record.version)),
            Some((5, 3))
        );
        assert_eq!((events[1].key.as_str(), events[1].mod_revision, &events[1].record), ("reg/b", 9, &None));
        assert_eq!(stream.next().await, WatchMessage::Progress(12));
        assert!(
            matches!(stream.next().await, WatchMessage::Closed(reason) if reason.starts_with(outcome::MALFORMED))
        );
        assert_eq!(stream.next().await, WatchMessage::Compacted(40));
        assert!(matches!(stream.next().await, WatchMessage::Closed(_)));
        let request = &server.requests()[0];
        assert_eq!(request.target, "/v1/watch?prefix=reg%2F");
        assert_eq!(request.header("last-event-id"), Some("8"));
    }

    #[tokio::test]
    async fn http_errors_are_decoded() {
        let compacted = r#"{"error":{"code":"compacted","details":{"requested":2,"oldest":40}}}"#;
        let server = MockServer::steps([Step::reply(410, compacted), Step::error(503, "unavailable")]).await;
        let at = endpoint(server.addr());
        assert_eq!(
            open(ClientApi::Http, &at, &options(2, false), TIMEOUT).await.err(),
            Some(WatchMessage::Compacted(40))
        );
        let rejected = open(ClientApi::Http, &at, &options(0, false), TIMEOUT).await.err();
        assert_eq!(rejected, Some(WatchMessage::Closed("503 unavailable".to_owned())));
        let targets: Vec<_> = server.requests().into_iter().map(|request| request.target).collect();
        assert_eq!(targets, ["/v1/watch?prefix=reg%2F&from_revision=2", "/v1/watch?prefix=reg%2F"]);
    }

    #[test]
    fn grpc_messages_are_decoded() {
        let header = Some(pb::ResponseHeader { revision: 7, ..Default::default() });
        let decode = |message: pb::WatchResponse| decode_grpc(&pb::WatchResponse { header, ..message });
        let created = pb::WatchResponse { created: true, ..Default::default() };
        assert_eq!(decode(created), WatchMessage::Created(7));
        assert_eq!(decode(pb::WatchResponse::default()), WatchMessage::Progress(7));
        let canceled = pb::WatchResponse { canceled: true, compact_revision: 5, ..Default::default() };
        assert_eq!(decode(canceled), WatchMessage::Compacted(5));
        let rejected = pb::WatchResponse { created: true, canceled: true, ..Default::default() };
        assert_eq!(decode(rejected), WatchMessage::Closed("canceled: ".to_owned()));
        let kv = mvccpb::KeyValue { key: "k".into(), mod_revision: 7, ..Default::default() };
        let delete =
            mvccpb::Event { r#type: mvccpb::event::EventType::Delete.into(), kv: Some(kv), prev_kv: None };
        let event = Event { key: "k".to_owned(), mod_revision: 7, record: None, previous: None };
        let events = pb::WatchResponse { events: vec![delete], ..Default::default() };
        assert_eq!(decode(events), WatchMessage::Events(7, vec![event]));
        assert_eq!(
            grpc_client::prefix_range("reg/"),
            (Bytes::from_static(b"reg/"), Bytes::from_static(b"reg0"))
        );
        assert_eq!(grpc_client::prefix_range(""), (Bytes::from_static(b"\0"), Bytes::from_static(b"\0")));
    }

    /// Decodes a response with one deletion; returns the resume point and the number of events.
    fn decode(
        decoder: &mut Decoder,
        revision: i64,
        mod_revision: i64,
        fragment: bool,
    ) -> Option<(i64, usize)> {
        let kv = Some(mvccpb::KeyValue { key: "k".into(), mod_revision, ..Default::default() });
        let events =
            vec![mvccpb::Event { r#type: mvccpb::event::EventType::Delete.into(), kv, prev_kv: None }];
        let header = Some(pb::ResponseHeader { revision, ..Default::default() });
        let responses =
            decoder.decode(pb::WatchResponse { header, events, fragment, ..Default::default() })?;
        let WatchMessage::Events(revision, events) = responses else { panic!("no events: {responses:?}") };
        Some((revision, events.len()))
    }

    #[test]
    fn fragments_form_one_message_with_one_resume_point() {
        let mut decoder = Decoder::default();
        assert_eq!(decode(&mut decoder, 6, 6, true), None);
        assert_eq!(decode(&mut decoder, 6, 6, false), Some((6, 2)));
        assert_eq!(decode(&mut decoder, 7, 7, false), Some((7, 1)));
    }

    #[test]
    fn backlog_exemption_lowers_only_a_header_that_is_ahead_of_its_events() {
        assert_eq!(decode(&mut Decoder::default(), 9, 3, false), Some((9, 1)));
        let mut exempt = Decoder::default();
        exempt.exemptions.exempt_backlog = true;
        assert_eq!(decode(&mut exempt, 9, 3, false), Some((3, 1)));
        assert_eq!(decode(&mut exempt, 2, 3, false), Some((2, 1)));
    }
}
