//! The routes for peers: carries their calls between HTTP and [`Service::serve_peer`].
//!
//! Raft runs on a runtime of its own, so the pieces of streams are carried to it.

use std::convert::Infallible;
use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use actix_web::http::Method;
use actix_web::http::header::CONTENT_TYPE;
use actix_web::web::{self, Bytes, Payload};
use actix_web::{HttpRequest, HttpResponse, ResponseError as _};
use futures_util::{Stream, StreamExt as _};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::error::Failure;
use super::http::body_channel;
use super::http::connection::Connection;
use super::http::streaming_body;
use crate::admission::slow_client::STALL;
use crate::error::Error;
use crate::openraft_network::Inbound;
use crate::openraft_network::metrics::Exchange;
use crate::openraft_network::wire::MAX_FRAME_BYTES;
use crate::service::Service;
use crate::service::peers::{PATHS, PATIENCE, PeerAnswer, PeerCall};

/// Pieces of a stream that may wait between a worker and Raft.
const PIECES_AHEAD: usize = 16;

/// Bytes of whole messages that may be in memory at once, over all workers. Far above those that
/// peers send; it bounds the memory that strangers can make a node hold.
const MAX_BODIES_BYTES: usize = 4 * MAX_FRAME_BYTES;

/// Registers the routes for peers with each worker.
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
            config.service(web::resource(path).default_service(web::to(only_post)).route(post));
        }
    }
}

/// The parts of a node that peers reach, which all workers share.
struct Peers {
    inbound: Inbound,
    service: Arc<Service>,
    budget: Budget,
}

async fn only_post() -> HttpResponse {
    Failure::MethodNotAllowed { allow: Method::POST.to_string() }.error_response()
}

async fn serve(
    peers: Arc<Peers>,
    path: &'static str,
    request: HttpRequest,
    payload: Payload,
) -> HttpResponse {
    let call = HttpCall { request: &request, payload, budget: &peers.budget };
    let (content_type, answer) = match peers.service.serve_peer(&peers.inbound, path, call).await {
        Ok(answered) => answered,
        Err(error) => return Failure::Service(error).error_response(),
    };
    let mut response = HttpResponse::Ok();
    response.insert_header((CONTENT_TYPE, content_type));
    match answer {
        PeerAnswer::Whole(body) => response.body(body),
        PeerAnswer::Held(body, counted) => {
            streaming_body::held(&request, STALL, &mut response, body, counted)
        }
        PeerAnswer::Stream(pieces, exchange) => {
            let pieces = ReceiverStream::new(pieces).inspect(move |piece| exchange.sent(piece.len()));
            response.streaming(pieces.map(Ok::<_, Infallible>))
        }
    }
}

/// A peer's call that came over HTTP.
struct HttpCall<'a> {
    request: &'a HttpRequest,
    payload: Payload,
    budget: &'a Budget,
}

impl PeerCall for HttpCall<'_> {
    fn header(&self, name: &str) -> Option<&str> {
        self.request.headers().get(name).and_then(|value| value.to_str().ok())
    }

    /// The entrance has looked at the path before; here it is certain.
    fn is_for_peers(&self) -> bool {
        Connection::of(self.request).is_for_peers()
    }

    fn knows_secret(&self) -> bool {
        Connection::of(self.request).knows_secret
    }

    fn note_peer(&self) {
        Connection::of(self.request).link.prove_member();
    }

    async fn body(&mut self, most: usize) -> Result<Bytes, Error> {
        read_whole(Body::new(self.budget, most), &mut self.payload, PATIENCE).await
    }

    fn pieces(self, patience: Duration, exchange: Arc<Exchange>) -> mpsc::Receiver<Bytes> {
        body_channel::carry(self.payload, PIECES_AHEAD, patience, move |piece| {
            let piece = piece.ok()?;
            exchange.received(piece.len());
            Some(piece)
        })
    }
}

/// Bytes of message bodies that are in memory.
struct Budget(AtomicUsize);

/// A body with its share of the budget.
struct Body<'a> {
    bytes: web::BytesMut,
    most: usize,
    counted: usize,
    budget: &'a Budget,
}

impl<'a> Body<'a> {
    fn new(budget: &'a Budget, most: usize) -> Self {
        Self { bytes: web::BytesMut::new(), most, counted: 0, budget }
    }

    fn push(&mut self, piece: &[u8]) -> Result<(), Error> {
        let size = self.bytes.len() + piece.len();
        if size > self.most {
            let (what, limit) = ("the message", self.most);
            return Err(Error::TooLarge { what, size, limit, option: "not configurable" });
        }
        let before = self.budget.0.fetch_add(piece.len(), Ordering::Relaxed);
        // Given back with the body, refused or not.
        self.counted += piece.len();
        if before + piece.len() > MAX_BODIES_BYTES {
            let reason = "too many messages from peers are being read".to_owned();
            return Err(Error::unavailable(reason));
        }
        self.bytes.extend_from_slice(piece);
        Ok(())
    }
}

impl Drop for Body<'_> {
    fn drop(&mut self) {
        self.budget.0.fetch_sub(self.counted, Ordering::Relaxed);
    }
}

/// Puts the pieces of `body` together, each of which may take as long as `patience`.
async fn read_whole<E: Display>(
    mut body: Body<'_>,
    mut pieces: impl Stream<Item = Result<Bytes, E>> + Unpin,
    patience: Duration,
) -> Result<Bytes, Error> {
    loop {
        let piece = tokio::time::timeout(patience, pieces.next()).await;
        let piece =
            piece.map_err(|_| Error::Invalid(format!("nothing of the body came for {patience:?}")))?;
        let Some(piece) = piece else { break };
        let piece = piece.map_err(|error| Error::Invalid(format!("the body broke off: {error}")))?;
        body.push(&piece)?;
    }
    // Decoded, it waits in queues that have bounds of their own.
    Ok(std::mem::take(&mut body.bytes).freeze())
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use futures_util::stream;

    use super::*;

    #[tokio::test]
    async fn a_body_that_stops_arriving_gives_its_share_back() {
        let budget = Budget(AtomicUsize::new(0));
        let body = || Body::new(&budget, 6);
        let pieces = || stream::iter(["one", "two"]).map(|piece| Ok::<_, Infallible>(Bytes::from(piece)));
        let patience = Duration::from_millis(20);
        assert_eq!(read_whole(body(), pieces(), PATIENCE).await.unwrap(), "onetwo");
        let stopped = read_whole(body(), pieces().chain(stream::pending()), patience).await.unwrap_err();
        assert_eq!(stopped.to_string(), "nothing of the body came for 20ms");
        let broken = pieces().map(|_| Err::<Bytes, _>("reset"));
        let broken = read_whole(body(), broken, PATIENCE).await.unwrap_err();
        assert_eq!(broken.to_string(), "the body broke off: reset");
        // Refused without waiting for the rest, as a stranger's greeting is.
        let too_long = pieces().chain(pieces()).chain(stream::pending());
        let refusal = read_whole(body(), too_long, PATIENCE).await.unwrap_err();
        assert!(matches!(refusal, Error::TooLarge { size: 9, limit: 6, .. }), "{refusal}");
        assert_eq!(budget.0.load(Ordering::Relaxed), 0);
    }
}
