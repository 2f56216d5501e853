//! Peer routes: adapts HTTP requests from other nodes to [`Service::serve_peer`].
//!
//! Raft runs on its own runtime, so the chunks of streaming bodies reach it through a channel.

use std::convert::Infallible;
use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use actix_web::http::Method;
use actix_web::http::header::CONTENT_TYPE;
use actix_web::web::{self, Bytes, Payload};
use actix_web::{HttpRequest, HttpResponse, ResponseError as _};
use futures_util::{Stream, StreamExt as _, TryStreamExt as _, stream};
use kvorum_core::error::Error;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::error::HttpError;
use super::http::connection::Connection;
use super::http::request_body_channel;
use super::http::streaming_body;
use crate::admission::slow_client::STALL_TIMEOUT;
use crate::openraft_network::Inbound;
use crate::openraft_network::metrics::PeerCounters;
use crate::openraft_network::wire::MAX_FRAME_BYTES;
use crate::service::Service;
use crate::service::peers::{IDLE_TIMEOUT, PATHS, PeerRequest, PeerResponse};

/// Number of stream chunks buffered between a worker and Raft.
const BUFFERED_CHUNKS: usize = 16;

/// Memory budget for buffered peer messages, across all workers. It is far above what peers need, and exists
/// to bound the memory that unauthenticated clients can tie up.
const MAX_BUFFERED_BYTES: usize = 4 * MAX_FRAME_BYTES;

/// Returns a function that registers the peer routes on each worker.
pub fn routes(
    inbound: &Inbound,
    service: &Arc<Service>,
) -> impl Fn(&mut web::ServiceConfig) + Clone + Send + use<> {
    let budget = Budget(AtomicUsize::new(0));
    let peers = Arc::new(Peers { inbound: inbound.clone(), service: Arc::clone(service), budget });
    move |config| {
        for path in PATHS {
            let peers = Arc::clone(&peers);
            let post =
                web::post().to(move |request, payload| serve(Arc::clone(&peers), path, request, payload));
            config.service(web::resource(path).default_service(web::to(method_not_allowed)).route(post));
        }
    }
}

/// State of the peer routes, shared by all workers.
struct Peers {
    inbound: Inbound,
    service: Arc<Service>,
    budget: Budget,
}

async fn method_not_allowed() -> HttpResponse {
    HttpError::MethodNotAllowed { allow: Method::POST.to_string() }.error_response()
}

async fn serve(
    peers: Arc<Peers>,
    path: &'static str,
    request: HttpRequest,
    payload: Payload,
) -> HttpResponse {
    let peer_request = HttpPeerRequest { request: &request, payload, budget: &peers.budget };
    let (content_type, reply) = match peers.service.serve_peer(&peers.inbound, path, peer_request).await {
        Ok(reply) => reply,
        Err(error) => return HttpError::Service(error).error_response(),
    };
    let mut response = HttpResponse::Ok();
    response.insert_header((CONTENT_TYPE, content_type));
    match reply {
        PeerResponse::Full(body) => response.body(body),
        PeerResponse::Reserved(body, reserved) => {
            let stall = streaming_body::Stall { timeout: STALL_TIMEOUT, budget: None };
            streaming_body::respond_reserved(&request, stall, &mut response, body, reserved)
        }
        PeerResponse::Stream(chunks, exchange) => {
            let chunks = ReceiverStream::new(chunks).inspect(move |chunk| exchange.sent(chunk.len()));
            response.streaming(chunks.map(Ok::<_, Infallible>))
        }
    }
}

/// A peer request received over HTTP.
struct HttpPeerRequest<'a> {
    request: &'a HttpRequest,
    payload: Payload,
    budget: &'a Budget,
}

impl PeerRequest for HttpPeerRequest<'_> {
    fn header(&self, name: &str) -> Option<&str> {
        self.request.headers().get(name).and_then(|value| value.to_str().ok())
    }

    /// The middleware has already checked this by path; this check is authoritative.
    fn is_for_peers(&self) -> bool {
        Connection::from_request(self.request).is_for_peers()
    }

    fn is_stranger(&self) -> bool {
        Connection::from_request(self.request).is_stranger()
    }

    fn knows_secret(&self) -> bool {
        Connection::from_request(self.request).has_cluster_secret
    }

    fn mark_peer(&self) {
        Connection::from_request(self.request).state.mark_peer_authenticated();
    }

    async fn body(&mut self, max_bytes: usize) -> Result<Bytes, Error> {
        read_body(Body::new(self.budget, max_bytes), &mut self.payload, IDLE_TIMEOUT).await
    }

    fn chunks(self, idle_timeout: Duration, exchange: Arc<PeerCounters>) -> mpsc::Receiver<Bytes> {
        let data = self.payload.try_filter(|chunk| std::future::ready(!chunk.is_empty()));
        let chunks = data.chain(stream::iter([Ok(Bytes::new())]));
        request_body_channel::forward(chunks, BUFFERED_CHUNKS, idle_timeout, move |chunk| {
            let chunk = chunk.ok()?;
            exchange.received(chunk.len());
            Some(chunk)
        })
    }
}

/// Total bytes of message bodies currently buffered.
struct Budget(AtomicUsize);

/// A buffered body that is charged to the budget until dropped.
struct Body<'a> {
    bytes: web::BytesMut,
    max_bytes: usize,
    reserved: usize,
    budget: &'a Budget,
}

impl<'a> Body<'a> {
    fn new(budget: &'a Budget, max_bytes: usize) -> Self {
        Self { bytes: web::BytesMut::new(), max_bytes, reserved: 0, budget }
    }

    fn push(&mut self, chunk: &[u8]) -> Result<(), Error> {
        let size = self.bytes.len() + chunk.len();
        if size > self.max_bytes {
            let limit = self.max_bytes;
            return Err(Error::TooLarge { what: "the message", size, limit, option: "not configurable" });
        }

        let before = self.budget.0.fetch_add(chunk.len(), Ordering::Relaxed);
        // Released when the body is dropped, even if it is rejected.
        self.reserved += chunk.len();
        if before + chunk.len() > MAX_BUFFERED_BYTES {
            let reason = "too many peer messages are being received at once".to_owned();
            return Err(Error::unavailable(reason));
        }
        self.bytes.extend_from_slice(chunk);
        Ok(())
    }
}

impl Drop for Body<'_> {
    fn drop(&mut self) {
        self.budget.0.fetch_sub(self.reserved, Ordering::Relaxed);
    }
}

/// Reads a whole body, allowing `idle_timeout` for each chunk.
async fn read_body<E: Display>(
    mut body: Body<'_>,
    mut chunks: impl Stream<Item = Result<Bytes, E>> + Unpin,
    idle_timeout: Duration,
) -> Result<Bytes, Error> {
    loop {
        let chunk = tokio::time::timeout(idle_timeout, chunks.next()).await;
        let chunk =
            chunk.map_err(|_| Error::Invalid(format!("no body data received for {idle_timeout:?}")))?;
        let Some(chunk) = chunk else { break };
        let chunk = chunk.map_err(|error| Error::Invalid(format!("failed to read the body: {error}")))?;
        body.push(&chunk)?;
    }
    // After decoding, the message waits in queues that have their own limits.
    Ok(std::mem::take(&mut body.bytes).freeze())
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use futures_util::stream;

    use super::*;

    #[tokio::test]
    async fn failed_body_releases_its_budget() {
        let budget = Budget(AtomicUsize::new(0));
        let body = || Body::new(&budget, 6);
        let chunks = || stream::iter(["one", "two"]).map(|chunk| Ok::<_, Infallible>(Bytes::from(chunk)));
        let idle_timeout = Duration::from_millis(20);
        assert_eq!(read_body(body(), chunks(), IDLE_TIMEOUT).await.unwrap(), "onetwo");
        let stalled = read_body(body(), chunks().chain(stream::pending()), idle_timeout).await.unwrap_err();
        assert_eq!(stalled.to_string(), "no body data received for 20ms");
        let broken = chunks().map(|_| Err::<Bytes, _>("reset"));
        let broken = read_body(body(), broken, IDLE_TIMEOUT).await.unwrap_err();
        assert_eq!(broken.to_string(), "failed to read the body: reset");
        // Rejected without waiting for the rest, as an oversized unauthenticated handshake would be.
        let too_long = chunks().chain(chunks()).chain(stream::pending());
        let rejection = read_body(body(), too_long, IDLE_TIMEOUT).await.unwrap_err();
        assert!(matches!(rejection, Error::TooLarge { size: 9, limit: 6, .. }), "{rejection}");
        assert_eq!(budget.0.load(Ordering::Relaxed), 0);
    }
}
