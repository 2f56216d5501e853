//! The watch service: one session of the hub for each stream.
//!
//! A stream lives until its client ends it or goes away; that requests have ended is no end,
//! because clients without HTTP/2 send one request and then only read. Nothing is read from the
//! hub before the client has room for it, so a client that does not read costs what the hub
//! bounds.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{self, Poll};

use bytes::Bytes;
use futures_util::stream;
use kvorum_etcd_proto::etcdserverpb::watch_create_request::FilterType;
use kvorum_etcd_proto::etcdserverpb::watch_request::RequestUnion;
use kvorum_etcd_proto::etcdserverpb::watch_server::{Watch, WatchServer};
use kvorum_etcd_proto::mvccpb::event::EventType;
use kvorum_etcd_proto::watch_encoding::{Aside, Changes};
use kvorum_etcd_proto::{etcdserverpb as pb, mvccpb};
use tonic::body::Body;
use tonic::codegen::{BoxFuture, BoxStream, Service as TowerService, http};
use tonic::server::NamedService;
use tonic::{Request, Response, Status, Streaming};

use super::context::{Reply, Services};
use super::{Context, convert, require_leader};
use crate::etcd_api::grpc::interceptor::demands_leader;
use crate::grpc_status;
use crate::keyspace::{KeyRange, KeyValue, Record};
use crate::mvcc::ChangeKind;
use crate::service::{NotWatched, Watches};
use crate::watch::{CancelReason, WatchEvent, WatchMessage, WatchRefusal, WatchRequest};

/// The id in answers about a watcher that was not created.
const NO_WATCHER: i64 = -1;
/// Bytes of changes from which on a message is encoded in parts.
const LARGE_BYTES: usize = 64 << 10;
/// Or changes.
const LARGE_EVENTS: usize = 1_000;

/// The service behind `server`, whose large messages are encoded as their clients take them.
#[derive(Clone)]
pub(super) struct InParts(pub(super) WatchServer<Services>);

impl NamedService for InParts {
    const NAME: &'static str = <WatchServer<Services> as NamedService>::NAME;
}

impl TowerService<http::Request<Body>> for InParts {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<http::Response<Body>, Infallible>;

    fn poll_ready(&mut self, context: &mut task::Context<'_>) -> Poll<Result<(), Infallible>> {
        TowerService::<http::Request<Body>>::poll_ready(&mut self.0, context)
    }

    fn call(&mut self, call: http::Request<Body>) -> Self::Future {
        let answer = self.0.call(call);
        Box::pin(async move {
            let mut answer = answer.await?;
            Ok(match answer.extensions_mut().remove::<Aside>() {
                Some(aside) => answer.map(|body| aside.merged_into(body)),
                None => answer,
            })
        })
    }
}

#[tonic::async_trait]
impl Watch for Services {
    type WatchStream = BoxStream<pb::WatchResponse>;

    async fn watch(&self, request: Request<Streaming<pb::WatchRequest>>) -> Reply<Self::WatchStream> {
        let needs_leader = demands_leader(request.metadata().as_ref());
        let aside = Aside::default();
        let watching = Watching {
            aside: aside.clone(),
            session: self.context.caller(&request).watches(),
            context: Arc::clone(&self.context),
            requests: Some(request.into_inner()),
        };
        let responses = stream::try_unfold(watching, async |mut watching| {
            let response = watching.next().await?;
            Ok(Some((response, watching)))
        });
        let mut answer = Response::new(require_leader::while_served(&self.context, needs_leader, responses));
        answer.extensions_mut().insert(aside);
        Ok(answer)
    }
}

/// A stream of watchers, as its client sees it.
struct Watching {
    context: Arc<Context>,
    session: Watches,
    /// `None` once they have ended.
    requests: Option<Streaming<pb::WatchRequest>>,
    /// The way out for large messages.
    aside: Aside,
}

impl Watching {
    /// The next response, when there is one.
    ///
    /// # Errors
    /// When the node stops or is being refilled, or the requests broke off.
    async fn next(&mut self) -> Result<pb::WatchResponse, Status> {
        loop {
            let message = match &mut self.requests {
                None => self.session.next().await,
                Some(requests) => tokio::select! {
                    message = self.session.next() => message,
                    request = requests.message() => {
                        match request? {
                            Some(request) => {
                                if let Some(response) = self.answer(request).await? {
                                    return Ok(response);
                                }
                            }
                            None => self.requests = None,
                        }
                        continue;
                    }
                },
            };
            match message {
                WatchMessage::Events { id, revision, events, more } if is_large(&events) => {
                    let response = pb::WatchResponse { fragment: more, ..self.about(id, revision) };
                    let changes = Changes::new(response, events, event);
                    self.aside.leave(changes.ok_or_else(too_long)?).await;
                }
                message @ (WatchMessage::Created { .. }
                | WatchMessage::Events { .. }
                | WatchMessage::Progress { .. }
                | WatchMessage::Canceled { .. }
                | WatchMessage::Closed) => return self.response(message),
            }
        }
    }

    /// Carries a request out; answers what the hub will not tell.
    ///
    /// # Errors
    /// When the node is empty or being refilled.
    async fn answer(&mut self, request: pb::WatchRequest) -> Result<Option<pb::WatchResponse>, Status> {
        let Some(request) = request.request_union else { return Ok(None) };
        Ok(match request {
            RequestUnion::CreateRequest(request) => {
                // etcd's Go client gives up on a canceled watcher and on "no leader". After any other
                // `Unavailable` it opens a new stream, on another node.
                let unavailable = |error| Status::unavailable(format!("etcdserver: {error}"));
                self.session.ensure_caught_up().await.map_err(unavailable)?;
                let created = match wish(request) {
                    Ok(wish) => self.session.create(wish).await.map_err(|error| why_not(&error)),
                    Err(reason) => Err(reason),
                };
                created.err().map(|cancel_reason| pb::WatchResponse {
                    header: Some(self.context.header_now()),
                    watch_id: NO_WATCHER,
                    created: true,
                    canceled: true,
                    cancel_reason,
                    ..pb::WatchResponse::default()
                })
            }
            RequestUnion::CancelRequest(request) => {
                // Nothing is said of a watcher that there is not.
                self.session.cancel(request.watch_id);
                None
            }
            RequestUnion::ProgressRequest(pb::WatchProgressRequest {}) => {
                self.session.request_progress();
                None
            }
        })
    }

    /// A response about a watcher, which says nothing yet.
    fn about(&self, watch_id: i64, revision: i64) -> pb::WatchResponse {
        let header = Some(self.context.header(revision));
        pb::WatchResponse { header, watch_id, ..pb::WatchResponse::default() }
    }

    fn response(&self, message: WatchMessage) -> Result<pb::WatchResponse, Status> {
        let of = |id, revision| self.about(id, revision);
        Ok(match message {
            WatchMessage::Created { id, revision } => pb::WatchResponse { created: true, ..of(id, revision) },
            WatchMessage::Events { id, revision, events, more } => pb::WatchResponse {
                fragment: more,
                events: events.iter().map(event).collect(),
                ..of(id, revision)
            },
            // Its number for all watchers is etcd's too.
            WatchMessage::Progress { id, revision } => of(id, revision),
            WatchMessage::Canceled { id, revision, reason } => pb::WatchResponse {
                canceled: true,
                compact_revision: match reason {
                    CancelReason::ByClient | CancelReason::Forbidden(_) => 0,
                    CancelReason::Compacted { compacted } => compacted,
                },
                cancel_reason: match reason {
                    CancelReason::ByClient | CancelReason::Compacted { .. } => String::new(),
                    CancelReason::Forbidden(refusal) => in_go(&grpc_status::of(&refusal.into())),
                },
                ..of(id, revision)
            },
            WatchMessage::Closed => return Err(grpc_status::stopped()),
        })
    }
}

/// Why a watcher was not created, in etcd's words.
fn why_not(error: &NotWatched) -> String {
    match error {
        NotWatched::Refused(WatchRefusal::DuplicateId) => {
            "mvcc: duplicate watch ID provided on the WatchStream".to_owned()
        }
        NotWatched::Refused(refusal @ WatchRefusal::TooMany { .. }) => format!("etcdserver: {refusal}"),
        NotWatched::Failed(error) => in_go(&grpc_status::of(error)),
    }
}

/// A status as the text that etcd's clients look for in the reason of a watcher's end.
fn in_go(status: &Status) -> String {
    format!("rpc error: code = {:?} desc = {}", status.code(), status.message())
}

fn is_large(events: &[WatchEvent]) -> bool {
    // No further than needed: there may be a million.
    let sum = |sum: usize, event: &WatchEvent| Some(sum + event.bytes()).filter(|sum| *sum < LARGE_BYTES);
    events.len() >= LARGE_EVENTS || events.iter().try_fold(0, sum).is_none()
}

fn too_long() -> Status {
    Status::resource_exhausted(
        "etcdserver: one revision is larger than a message can be; watch it in fragments",
    )
}

/// The wish of a client, as the hub takes it.
///
/// # Errors
/// Why that can't be, in etcd's words.
fn wish(request: pb::WatchCreateRequest) -> Result<WatchRequest, String> {
    if request.start_revision < 0 {
        return Err("etcdserver: mvcc: required revision has been compacted".to_owned());
    }
    // An empty key alone stands for the least that there can be.
    let is_nameless = request.key.is_empty() && request.range_end.is_empty();
    let key = if is_nameless { Bytes::from_static(b"\0") } else { request.key };
    let keys = KeyRange::named(key, request.range_end);
    if let KeyRange::Between { start, end } = &keys
        && start >= end
    {
        return Err("mvcc: watcher range is empty".to_owned());
    }
    let filters = |kind: FilterType| request.filters.contains(&kind.into());
    Ok(WatchRequest {
        keys,
        from: Some(request.start_revision).filter(|from| *from != 0),
        with_previous: request.prev_kv,
        no_put: filters(FilterType::Noput),
        no_delete: filters(FilterType::Nodelete),
        progress: request.progress_notify,
        fragment: request.fragment,
        id: Some(request.watch_id).filter(|id| *id != 0),
    })
}

fn event(event: &WatchEvent) -> mvccpb::Event {
    let item =
        |record: &Record| convert::key_value(KeyValue { key: event.key().clone(), record: record.clone() });
    let (kind, now) = match event.kind() {
        ChangeKind::Put => (EventType::Put, event.record().map(item)),
        ChangeKind::Delete => {
            let key = event.key().clone();
            let gone = mvccpb::KeyValue { key, mod_revision: event.revision(), ..Default::default() };
            (EventType::Delete, Some(gone))
        }
    };
    mvccpb::Event { r#type: kind.into(), kv: now, prev_kv: event.previous().map(item) }
}

#[cfg(test)]
mod tests;
