//! An open watch over either way, as one kind of stream.
//!
//! Messages are taken as they are; whether they may say so is for the checkers.

use std::time::Duration;

use http_body_util::BodyExt as _;
use hyper::Method;
use hyper::body::Incoming;
use kvorum_etcd_proto::{etcdserverpb as pb, mvccpb};
use kvorum_rig::dial::Dialer;
use kvorum_rig::http::{self, Question, StreamRefused};
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;
use serde_json::Value;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::metadata::MetadataValue;

use super::sse::{Message, Parser};
use crate::history::{Event, WatchOptions, Way};
use crate::workload::Endpoint;
use crate::workload::external::Exemptions;
use crate::workload::users::{Badge, User};
use crate::workload::{grpc_client, http_client, outcome};

/// The largest message over gRPC: what was missed while a node was away may come at once.
const LARGEST: usize = 256 << 20;

/// The options of a watch.
#[derive(Debug, Clone, Default)]
pub(in crate::workload) struct Wish {
    /// The prefix of the keys; empty is every key.
    pub(in crate::workload) prefix: String,
    /// The first revision; 0 is from now on.
    pub(in crate::workload) from_revision: i64,
    /// True if it goes on where another one ended.
    pub(in crate::workload) resumes: bool,
    /// The one who asks, if nodes want to know.
    pub(in crate::workload) user: Option<User>,
    /// The way to the node.
    pub(in crate::workload) dialer: Dialer,
    /// The options that only gRPC has.
    pub(in crate::workload) options: WatchOptions,
    /// The checks from which the server is exempt.
    pub(in crate::workload) exemptions: Exemptions,
}

/// A message of a watch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Told {
    /// It begins behind this revision, if it was asked from now on.
    Created(i64),
    /// The revision of the header or the id, and the events.
    Events(i64, Vec<Event>),
    Progress(i64),
    Compacted(i64),
    /// It ended, and why.
    Ended(String),
}

/// An open watch.
pub(super) enum Stream {
    Http {
        body: Incoming,
        parser: Parser,
        ready: Vec<Told>,
    },
    Grpc {
        told: Box<Streaming<pb::WatchResponse>>,
        asked: mpsc::Sender<pb::WatchRequest>,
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
    fn decode(&mut self, mut response: pb::WatchResponse) -> Option<Told> {
        if !response.events.is_empty() {
            self.fragments.append(&mut response.events);
            if response.fragment {
                return None;
            }
            response.events = std::mem::take(&mut self.fragments);
        }
        let mut told = of_grpc(&response);
        // etcd stamps a backlog response with the store's revision, even if more of the backlog follows.
        // Only these responses are ahead of their last event.
        if self.exemptions.exempt_backlog
            && let Told::Events(revision, events) = &mut told
            && let Some(last) = events.last()
        {
            *revision = last.mod_revision.min(*revision);
        }
        Some(told)
    }
}

/// Opens a watch at a node.
///
/// # Errors
/// The node's answer that came instead.
pub(super) async fn open(
    way: Way,
    endpoint: &Endpoint,
    wish: &Wish,
    limit: Duration,
) -> Result<Stream, Told> {
    match way {
        Way::Http | Way::Seed => open_http(endpoint, wish, limit).await,
        Way::Grpc => open_grpc(endpoint, wish, limit).await,
    }
}

async fn open_http(endpoint: &Endpoint, wish: &Wish, limit: Duration) -> Result<Stream, Told> {
    let mut path = format!("/v1/watch?prefix={}", wish.prefix.replace('/', "%2F"));
    if wish.from_revision > 0 && !wish.resumes {
        path = format!("{path}&from_revision={}", wish.from_revision);
    }
    let mut question = Question::new(Method::GET, path).by(wish.user.map(User::authorization));
    if wish.resumes {
        question = question.with("last-event-id", (wish.from_revision - 1).to_string());
    }
    match http::stream(&wish.dialer, &endpoint.http, question, limit).await {
        Ok(body) => Ok(Stream::Http { body, parser: Parser::default(), ready: Vec::new() }),
        Err(StreamRefused::Told(answer)) => Err(error(answer.status, &answer.json())),
        Err(StreamRefused::Silent(trouble)) => Err(Told::Ended(format!("{trouble:?}"))),
    }
}

fn error(status: u16, body: &Value) -> Told {
    let code = body.pointer("/error/code").and_then(Value::as_str).unwrap_or_default();
    match body.pointer("/error/details/oldest").and_then(Value::as_i64) {
        Some(oldest) if code == "compacted" => Told::Compacted(oldest),
        _ => Told::Ended(format!("{status} {code}")),
    }
}

async fn open_grpc(endpoint: &Endpoint, wish: &Wish, limit: Duration) -> Result<Stream, Told> {
    let ended = |reason: String| Told::Ended(reason);
    let channel = grpc_client::channel(&endpoint.grpc, &wish.dialer);
    let channel = channel.map_err(|error| ended(error.to_string()))?;
    let (key, range_end) = match &wish.options.range_end {
        Some(end) => (wish.prefix.clone().into(), end.clone().into()),
        None => grpc_client::range_of(&wish.prefix),
    };
    let create = pb::WatchCreateRequest {
        key,
        range_end,
        start_revision: wish.from_revision,
        progress_notify: !wish.exemptions.no_progress,
        prev_kv: wish.options.prev_kv,
        fragment: wish.options.fragment,
        ..Default::default()
    };
    let (asked, requests) = mpsc::channel(4);
    let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    asked.try_send(create).map_err(|error| ended(error.to_string()))?;
    let badge = Badge::of(wish.user.map(User::authorization).as_deref());
    let mut client = WatchClient::with_interceptor(channel, badge).max_decoding_message_size(LARGEST);
    let mut request = tonic::Request::new(ReceiverStream::new(requests));
    if wish.options.require_leader {
        request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
    }
    let opened = timeout(limit, client.watch(request)).await;
    let opened = opened.map_err(|_| ended(format!("no answer within {limit:?}")))?;
    let told = opened.map_err(|status| ended(outcome::words(&status)))?;
    let decoder = Decoder { exemptions: wish.exemptions, fragments: Vec::new() };
    Ok(Stream::Grpc { told: Box::new(told.into_inner()), asked, id: 0, decoder })
}

impl Stream {
    /// The next that is told; a stream that has ended is asked no more.
    ///
    /// # Cancel safety
    /// Nothing is lost if the future is dropped.
    pub(super) async fn next(&mut self) -> Told {
        loop {
            match self {
                Self::Grpc { told, id, decoder, .. } => {
                    return match told.message().await {
                        Ok(Some(message)) => {
                            if message.created {
                                *id = message.watch_id;
                            }
                            let Some(told) = decoder.decode(message) else { continue };
                            told
                        }
                        Ok(None) => Told::Ended("the stream ended".to_owned()),
                        Err(status) => Told::Ended(outcome::words(&status)),
                    };
                }
                Self::Http { body, parser, ready } => {
                    if !ready.is_empty() {
                        return ready.remove(0);
                    }
                    let frame = match body.frame().await {
                        Some(Ok(frame)) => frame,
                        Some(Err(error)) => return Told::Ended(error.to_string()),
                        None => return Told::Ended("the stream ended".to_owned()),
                    };
                    let Some(piece) = frame.data_ref() else { continue };
                    match parser.feed(piece) {
                        Ok(messages) => ready.extend(messages.iter().map(of_http)),
                        Err(reason) => return Told::Ended(reason.to_owned()),
                    }
                }
            }
        }
    }

    /// Asks how far it is, where that can be asked.
    pub(super) fn ask_progress(&self) {
        if let Self::Grpc { asked, decoder, .. } = self
            && !decoder.exemptions.no_progress
        {
            let request = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
            // A request for which there is no room is made the next time.
            let _ = asked.try_send(pb::WatchRequest { request_union: Some(request) });
        }
    }

    /// Asks for the watch's end, where that can be asked; what was under way is told still.
    pub(super) fn cancel(&self) -> bool {
        let Self::Grpc { asked, id, .. } = self else { return false };
        let request = RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id: *id });
        asked.try_send(pb::WatchRequest { request_union: Some(request) }).is_ok()
    }
}

fn of_grpc(message: &pb::WatchResponse) -> Told {
    let revision = message.header.as_ref().map_or(0, |header| header.revision);
    if message.canceled {
        return if message.compact_revision > 0 {
            Told::Compacted(message.compact_revision)
        } else {
            Told::Ended(format!("canceled: {}", message.cancel_reason))
        };
    }
    if message.created {
        return Told::Created(revision);
    }
    if message.events.is_empty() {
        return Told::Progress(revision);
    }
    let events: Option<Vec<_>> = message.events.iter().map(event_of_grpc).collect();
    events.map_or_else(
        || Told::Ended(format!("{}event over gRPC", outcome::MALFORMED)),
        |events| Told::Events(revision, events),
    )
}

fn event_of_grpc(event: &mvccpb::Event) -> Option<Event> {
    let found = event.kv.as_ref()?;
    let record = match event.r#type() {
        mvccpb::event::EventType::Put => Some(grpc_client::record(found)?),
        mvccpb::event::EventType::Delete => None,
    };
    let key = String::from_utf8(found.key.to_vec()).ok()?;
    let previous = match &event.prev_kv {
        Some(previous) => Some(Box::new(grpc_client::record(previous)?)),
        None => None,
    };
    Some(Event { key, mod_revision: found.mod_revision, record, previous })
}

fn of_http(message: &Message) -> Told {
    let data: Value = serde_json::from_str(&message.data).unwrap_or(Value::Null);
    let revision = data.get("revision").and_then(Value::as_i64);
    let told = match (message.event.as_str(), revision) {
        // The id is by what a client comes back, so that it must be the revision.
        ("created" | "change" | "progress", Some(revision)) if message.id != revision.to_string() => None,
        ("created", Some(revision)) => Some(Told::Created(revision)),
        ("progress", Some(revision)) => Some(Told::Progress(revision)),
        ("change", Some(revision)) => changes(&data, revision).map(|events| Told::Events(revision, events)),
        ("error", None) => Some(error(200, &data)),
        _ => None,
    };
    told.unwrap_or_else(|| Told::Ended(format!("{}message {message:?}", outcome::MALFORMED)))
}

/// The events of one revision.
fn changes(data: &Value, revision: i64) -> Option<Vec<Event>> {
    let events = data.get("events")?.as_array()?.iter().map(|event| {
        let key = event.get("key")?.as_str()?.to_owned();
        let mod_revision = event.get("mod_revision")?.as_i64()?;
        let record = match event.get("type")?.as_str()? {
            "put" => Some(http_client::record_of(event)?),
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
    use kvorum_mock_server::{Scripted, Step};
    use serde_json::json;

    use super::*;

    const LIMIT: Duration = Duration::from_secs(2);

    fn endpoint(addr: &str) -> Endpoint {
        Endpoint { node: 1, http: addr.to_owned(), grpc: addr.to_owned() }
    }

    fn wish(from_revision: i64, resumes: bool) -> Wish {
        Wish { prefix: "reg/".to_owned(), from_revision, resumes, ..Wish::default() }
    }

    #[tokio::test]
    async fn messages_over_http_become_what_they_tell() {
        let put = json!({ "type": "put", "key": "reg/a", "value": "v", "create_revision": 5, "mod_revision": 9,
            "version": 3 });
        let gone = json!({ "type": "delete", "key": "reg/b", "mod_revision": 9 });
        let server = Scripted::steps([Step::events(
            &[
                ("created", 8, json!({ "revision": 8 })),
                ("change", 9, json!({ "revision": 9, "events": [put, gone] })),
                ("progress", 12, json!({ "revision": 12 })),
                ("change", 14, json!({ "revision": 13, "events": [] })),
                ("error", 0, json!({ "error": { "code": "compacted", "details": { "oldest": 40 } } })),
            ],
            false,
        )])
        .await;
        let mut stream = open(Way::Http, &endpoint(server.addr()), &wish(9, true), LIMIT).await.ok().unwrap();
        assert_eq!(stream.next().await, Told::Created(8));
        let Told::Events(9, events) = stream.next().await else { panic!("no events") };
        assert_eq!(events.len(), 2);
        assert_eq!(
            events[0].record.as_ref().map(|record| (record.create_revision, record.version)),
            Some((5, 3))
        );
        assert_eq!((events[1].key.as_str(), events[1].mod_revision, &events[1].record), ("reg/b", 9, &None));
        assert_eq!(stream.next().await, Told::Progress(12));
        assert!(matches!(stream.next().await, Told::Ended(reason) if reason.starts_with(outcome::MALFORMED)));
        assert_eq!(stream.next().await, Told::Compacted(40));
        assert!(matches!(stream.next().await, Told::Ended(_)));
        let request = &server.requests()[0];
        assert_eq!(request.target, "/v1/watch?prefix=reg%2F");
        assert_eq!(request.header("last-event-id"), Some("8"));
    }

    #[tokio::test]
    async fn refusals_over_http_are_told() {
        let compacted = r#"{"error":{"code":"compacted","details":{"requested":2,"oldest":40}}}"#;
        let server = Scripted::steps([Step::reply(410, compacted), Step::error(503, "unavailable")]).await;
        let at = endpoint(server.addr());
        assert_eq!(open(Way::Http, &at, &wish(2, false), LIMIT).await.err(), Some(Told::Compacted(40)));
        let refused = open(Way::Http, &at, &wish(0, false), LIMIT).await.err();
        assert_eq!(refused, Some(Told::Ended("503 unavailable".to_owned())));
        let targets: Vec<_> = server.requests().into_iter().map(|request| request.target).collect();
        assert_eq!(targets, ["/v1/watch?prefix=reg%2F&from_revision=2", "/v1/watch?prefix=reg%2F"]);
    }

    #[test]
    fn messages_over_grpc_become_what_they_tell() {
        let header = Some(pb::ResponseHeader { revision: 7, ..Default::default() });
        let of = |message: pb::WatchResponse| of_grpc(&pb::WatchResponse { header, ..message });
        let created = pb::WatchResponse { created: true, ..Default::default() };
        assert_eq!(of(created), Told::Created(7));
        assert_eq!(of(pb::WatchResponse::default()), Told::Progress(7));
        let canceled = pb::WatchResponse { canceled: true, compact_revision: 5, ..Default::default() };
        assert_eq!(of(canceled), Told::Compacted(5));
        let refused = pb::WatchResponse { created: true, canceled: true, ..Default::default() };
        assert_eq!(of(refused), Told::Ended("canceled: ".to_owned()));
        let kv = mvccpb::KeyValue { key: "k".into(), mod_revision: 7, ..Default::default() };
        let delete =
            mvccpb::Event { r#type: mvccpb::event::EventType::Delete.into(), kv: Some(kv), prev_kv: None };
        let event = Event { key: "k".to_owned(), mod_revision: 7, record: None, previous: None };
        let events = pb::WatchResponse { events: vec![delete], ..Default::default() };
        assert_eq!(of(events), Told::Events(7, vec![event]));
        assert_eq!(grpc_client::range_of("reg/"), (Bytes::from_static(b"reg/"), Bytes::from_static(b"reg0")));
        assert_eq!(grpc_client::range_of(""), (Bytes::from_static(b"\0"), Bytes::from_static(b"\0")));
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
        let told = decoder.decode(pb::WatchResponse { header, events, fragment, ..Default::default() })?;
        let Told::Events(revision, events) = told else { panic!("no events: {told:?}") };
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
