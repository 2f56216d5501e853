//! The Watch service: one watch hub session per stream.
//!
//! A stream lives until its client cancels it or disconnects. The end of the request stream does not end it,
//! because clients without HTTP/2 send one request and then only read. Nothing is read from the hub until the
//! client can accept it, so a client that does not read costs no more than the hub's own limits.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{self, Poll};

use bytes::Bytes;
use futures_util::{TryStreamExt as _, stream};
use kvorum_core::error::Error;
use kvorum_core::grpc_status;
use kvorum_core::keyspace::{KeyRange, KeyValue, Record};
use kvorum_etcd_proto::etcdserverpb::watch_create_request::FilterType;
use kvorum_etcd_proto::etcdserverpb::watch_request::RequestUnion;
use kvorum_etcd_proto::etcdserverpb::watch_server::Watch;
use kvorum_etcd_proto::mvccpb::event::EventType;
use kvorum_etcd_proto::watch_encoding::{LazyWatchResponse, SideChannel, event_len};
use kvorum_etcd_proto::{etcdserverpb as pb, mvccpb};
use kvorum_mvcc::ChangeKind;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, BoxStream, Service as TowerService, http};
use tonic::server::NamedService;
use tonic::{Request, Response, Status, Streaming};

use super::context::{Reply, Services};
use super::{Context, convert, require_leader};
use crate::etcd_api::grpc::interceptor::requires_leader;
use crate::etcd_api::grpc::request_stream::RequestStream;
use crate::service::{WatchCallError, Watches};
use crate::watch::{CancelReason, CreateWatchError, EventPages, WatchEvent, WatchMessage, WatchRequest};

/// The watch id in responses about a watcher that was not created.
const NO_WATCHER: i64 = -1;
/// Total event size from which a response is encoded incrementally. Others are copied into tonic's buffer, which the
/// stream keeps.
pub(super) const LARGE_BYTES: usize = 16 << 10;
/// Number of events from which a response is encoded incrementally.
const LARGE_EVENTS: usize = 1_000;

/// Wraps a server so that the large responses of its streams are encoded as the client reads them.
#[derive(Clone)]
pub(super) struct ChunkedServer<S>(pub(super) S);

impl<S: NamedService> NamedService for ChunkedServer<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> TowerService<http::Request<Body>> for ChunkedServer<S>
where
    S: TowerService<http::Request<Body>, Response = http::Response<Body>, Error = Infallible>,
    S::Future: Send + 'static,
{
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<http::Response<Body>, Infallible>;

    fn poll_ready(&mut self, context: &mut task::Context<'_>) -> Poll<Result<(), Infallible>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, call: http::Request<Body>) -> Self::Future {
        let response = self.0.call(call);
        Box::pin(async move {
            let mut response = response.await?;
            Ok(match response.extensions_mut().remove::<SideChannel>() {
                Some(aside) => response.map(|body| aside.merged_into(body)),
                None => response,
            })
        })
    }
}

#[tonic::async_trait]
impl Watch for Services {
    type WatchStream = BoxStream<pb::WatchResponse>;

    async fn watch(&self, request: Request<Streaming<pb::WatchRequest>>) -> Reply<Self::WatchStream> {
        let needs_leader = requires_leader(request.metadata().as_ref());
        let aside = SideChannel::default();
        let state = WatchStreamState {
            aside: aside.clone(),
            session: self.context.caller(&request).watches(),
            context: Arc::clone(&self.context),
            requests: Some(RequestStream::take(&request)),
        };
        let responses = stream::try_unfold(state, async |mut state| {
            let response = state.next().await?;
            Ok(Some((response, state)))
        });
        let mut response =
            Response::new(require_leader::while_connected(&self.context, needs_leader, responses));
        response.extensions_mut().insert(aside);
        Ok(response)
    }
}

/// The state of one watch stream.
struct WatchStreamState {
    context: Arc<Context>,
    session: Watches,
    /// `None` once the client has closed its side.
    requests: Option<BoxStream<pb::WatchRequest>>,
    /// Side channel for large responses.
    aside: SideChannel,
}

impl WatchStreamState {
    /// Waits for the next response.
    ///
    /// # Errors
    /// A [`Status`] if the node stops or is catching up, or the request stream fails.
    async fn next(&mut self) -> Result<pb::WatchResponse, Status> {
        loop {
            // Handle the client's requests while waiting for the hub. The watchers outlive the request stream.
            let message = match &mut self.requests {
                None => self.session.next().await,
                Some(requests) => tokio::select! {
                    message = self.session.next() => message,
                    request = requests.try_next() => {
                        match request? {
                            Some(request) => {
                                if let Some(response) = self.handle_request(request).await? {
                                    return Ok(response);
                                }
                            }
                            None => self.requests = None,
                        }
                        continue;
                    }
                },
            };

            // A large response is not returned, but encoded as the client reads it.
            match message {
                WatchMessage::Events { id, revision, events, more } if is_large(&events) => {
                    self.send_lazily(id, revision, events, more).await?;
                }
                WatchMessage::LargeRevision { id, revision, events } => {
                    Box::pin(self.send_pages(id, revision, events)).await?;
                }
                WatchMessage::Created { id, revision } => {
                    return Ok(pb::WatchResponse { created: true, ..self.empty_response(id, revision) });
                }
                WatchMessage::Events { id, revision, events, more } => {
                    let events = events.iter().map(event).collect();
                    return Ok(pb::WatchResponse {
                        fragment: more,
                        events,
                        ..self.empty_response(id, revision)
                    });
                }
                // The hub uses the same id as etcd for "all watchers".
                WatchMessage::Progress { id, revision } => return Ok(self.empty_response(id, revision)),
                WatchMessage::Canceled { id, revision, reason } => {
                    return Ok(self.canceled_response(id, revision, reason));
                }
                WatchMessage::Closed => return Err(grpc_status::stopped()),
            }
        }
    }

    /// Sends a response that is encoded as the client reads it.
    async fn send_lazily(
        &mut self,
        id: i64,
        revision: i64,
        events: Vec<WatchEvent>,
        more: bool,
    ) -> Result<(), Status> {
        let response = pb::WatchResponse { fragment: more, ..self.empty_response(id, revision) };
        self.aside
            .send(LazyWatchResponse::new(&response, events, event).ok_or_else(revision_too_large)?)
            .await;
        Ok(())
    }

    /// Sends a revision that is read from disk as the client reads it: as fragments if it has asked for them, and
    /// otherwise as one message, whose length takes a pass of its own.
    async fn send_pages(&mut self, id: i64, revision: i64, mut pages: EventPages) -> Result<(), Status> {
        // etcd's Go client opens a new stream after this status, as long as its text is not "no leader".
        let unavailable = |error: Error| Status::unavailable(format!("etcdserver: {error}"));
        if pages.allows_fragments() {
            while let Some((events, more)) = pages.next().await.map_err(unavailable)? {
                self.send_lazily(id, revision, events, more).await?;
            }
            return Ok(());
        }
        let bytes = pages.measure(|found| event_len(&event(found))).await.map_err(unavailable)?;
        if bytes > 0 {
            let pages = stream::try_unfold(pages, async |mut pages| {
                Ok(pages.next().await?.map(|(events, _)| (events.iter().map(event).collect(), pages)))
            });
            let pages = Box::pin(pages.map_err(unavailable));
            let response = LazyWatchResponse::paged(&self.empty_response(id, revision), bytes, pages);
            self.aside.send(response.ok_or_else(revision_too_large)?).await;
        }
        Ok(())
    }

    /// Handles a request. Returns a response only if the hub will not send one.
    ///
    /// # Errors
    /// `Unavailable` if the node is empty or catching up.
    async fn handle_request(
        &mut self,
        request: pb::WatchRequest,
    ) -> Result<Option<pb::WatchResponse>, Status> {
        let Some(request) = request.request_union else { return Ok(None) };
        Ok(match request {
            RequestUnion::CreateRequest(request) => {
                // etcd's Go client treats a canceled watcher and "no leader" as final. After any other
                // `Unavailable` it opens a new stream on another node.
                let unavailable = |error| Status::unavailable(format!("etcdserver: {error}"));
                self.session.ensure_caught_up().await.map_err(unavailable)?;

                // As in etcd, a rejected watcher is reported as both created and canceled, and the stream continues.
                let created = match watch_request(request) {
                    Ok(watch_request) => {
                        self.session.create(watch_request).await.map_err(|error| cancel_reason(&error))
                    }
                    Err(reason) => Err(reason),
                };
                created.err().map(|cancel_reason| pb::WatchResponse {
                    header: Some(self.context.current_header()),
                    watch_id: NO_WATCHER,
                    created: true,
                    canceled: true,
                    cancel_reason,
                    ..pb::WatchResponse::default()
                })
            }
            RequestUnion::CancelRequest(request) => {
                // Canceling an unknown watcher gets no response.
                self.session.cancel(request.watch_id);
                None
            }
            RequestUnion::ProgressRequest(pb::WatchProgressRequest {}) => {
                self.session.request_progress();
                None
            }
        })
    }

    /// Returns an otherwise empty response for a watcher.
    fn empty_response(&self, watch_id: i64, revision: i64) -> pb::WatchResponse {
        let header = Some(self.context.header(revision));
        pb::WatchResponse { header, watch_id, ..pb::WatchResponse::default() }
    }

    fn canceled_response(&self, id: i64, revision: i64, reason: CancelReason) -> pb::WatchResponse {
        pb::WatchResponse {
            canceled: true,
            compact_revision: match reason {
                CancelReason::ByClient | CancelReason::Forbidden(_) => 0,
                CancelReason::Compacted { compacted } => compacted,
            },
            cancel_reason: match reason {
                CancelReason::ByClient | CancelReason::Compacted { .. } => String::new(),
                CancelReason::Forbidden(error) => go_error_text(&grpc_status::from_error(&error.into())),
            },
            ..self.empty_response(id, revision)
        }
    }
}

/// Returns etcd's cancel reason for a watcher that was not created.
fn cancel_reason(error: &WatchCallError) -> String {
    match error {
        WatchCallError::Rejected(CreateWatchError::DuplicateId) => {
            "mvcc: duplicate watch ID provided on the WatchStream".to_owned()
        }
        WatchCallError::Rejected(error) => format!("etcdserver: {error}"),
        WatchCallError::Failed(error) => go_error_text(&grpc_status::from_error(error)),
    }
}

/// Formats a status as Go's gRPC does, which is what etcd's clients match in a cancel reason.
fn go_error_text(status: &Status) -> String {
    format!("rpc error: code = {:?} desc = {}", status.code(), status.message())
}

fn is_large(events: &[WatchEvent]) -> bool {
    // Stop summing early: there may be a million events.
    let sum = |sum: usize, event: &WatchEvent| Some(sum + event.bytes()).filter(|sum| *sum < LARGE_BYTES);
    events.len() >= LARGE_EVENTS || events.iter().try_fold(0, sum).is_none()
}

fn revision_too_large() -> Status {
    Status::resource_exhausted(
        "etcdserver: a revision exceeds the maximum message size; enable fragments on the watch",
    )
}

/// Converts a create request to the hub's format.
///
/// # Errors
/// etcd's cancel reason, if the start revision is negative or the range is empty.
fn watch_request(request: pb::WatchCreateRequest) -> Result<WatchRequest, String> {
    if request.start_revision < 0 {
        return Err("etcdserver: mvcc: required revision has been compacted".to_owned());
    }

    // An empty key without a range end stands for the smallest possible key.
    let is_empty_key = request.key.is_empty() && request.range_end.is_empty();
    let key = if is_empty_key { Bytes::from_static(b"\0") } else { request.key };
    let keys = KeyRange::from_etcd(key, request.range_end);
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
    let (kind, kv) = match event.kind() {
        ChangeKind::Put => (EventType::Put, event.record().map(item)),
        ChangeKind::Delete => {
            let key = event.key().clone();
            let tombstone = mvccpb::KeyValue { key, mod_revision: event.revision(), ..Default::default() };
            (EventType::Delete, Some(tombstone))
        }
    };
    mvccpb::Event { r#type: kind.into(), kv, prev_kv: event.previous().map(item) }
}

#[cfg(test)]
mod tests;
