//! Mounts etcd's JSON gateway on the HTTP port by adapting Actix requests to Hyper's types.
//!
//! Request semantics, limits and errors belong to the etcd API server; this module only relays requests and
//! responses.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use actix_web::http::StatusCode;
use actix_web::web::{self, Payload};
use actix_web::{HttpRequest, HttpResponse};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyDataStream, BodyExt as _, StreamBody};
use hyper::body::{Body as _, Frame};
use hyper::{HeaderMap, Method, Request, Response, Uri};
use tokio_stream::wrappers::ReceiverStream;

use super::http::connection::Connection;
use super::http::streaming_body::Stall;
use super::http::{request_body_channel, streaming_body};
use crate::admission::client_info::Client;
use crate::admission::slow_client::STALL_TIMEOUT;

/// Path prefixes of the gateway: the current one, and that of etcd 3.3.
const PREFIXES: [&str; 2] = ["/v3", "/v3beta"];

/// Roots of etcd's v2 API, which is not supported. v2 clients would mistake the HTTP API's JSON 404 for a
/// missing key, so the etcd API server responds instead.
const V2_PREFIXES: [&str; 6] =
    ["/v2/keys", "/v2/members", "/v2/machines", "/v2/stats", "/v2/leader", "/v2/auth"];

/// Number of request body chunks that may be buffered. With fewer, a large request piles up in Actix's own buffer, which
/// never shrinks.
const BUFFERED_CHUNKS: usize = 8;
/// Maximum size of each. Under backpressure, Actix would deliver 128 KiB at a time.
const MAX_CHUNK_BYTES: usize = 16 << 10;

/// A request or response body.
pub type EtcdBody = UnsyncBoxBody<Bytes, io::Error>;

/// The future of a gateway response.
pub type EtcdResponseFuture = Pin<Box<dyn Future<Output = Response<EtcdBody>> + Send>>;

/// Handles etcd JSON gateway requests. The future is polled on the worker thread, and the response body is
/// pulled only as fast as the client reads it. The request carries its `Option<AuthState>` as an extension.
pub type EtcdHandler = Arc<dyn Fn(Client, Request<EtcdBody>) -> EtcdResponseFuture + Send + Sync>;

/// Returns a function that registers the gateway routes on each worker.
pub fn routes(handler: EtcdHandler) -> impl Fn(&mut web::ServiceConfig) + Clone + Send + use<> {
    routes_with_stall_timeout(handler, STALL_TIMEOUT)
}

/// Like [`routes`], with a custom timeout for the client to read each slice of a large response.
pub(super) fn routes_with_stall_timeout(
    handler: EtcdHandler,
    stall: Duration,
) -> impl Fn(&mut web::ServiceConfig) + Clone + Send + use<> {
    move |config| {
        for prefix in PREFIXES.into_iter().chain(V2_PREFIXES) {
            let handler = Arc::clone(&handler);
            let serve = move |request: HttpRequest, payload: Payload| {
                relay(Arc::clone(&handler), stall, request, payload)
            };
            config.service(web::scope(prefix).default_service(web::to(serve)));
        }
    }
}

async fn relay(
    handler: EtcdHandler,
    stall: Duration,
    request: HttpRequest,
    payload: Payload,
) -> HttpResponse {
    let Some(mut converted) = to_hyper_request(&request, payload) else {
        return HttpResponse::BadRequest().finish();
    };
    let connection = Connection::from_request(&request);
    converted.extensions_mut().insert(connection.auth_state.borrow().clone());
    let (head, body) = handler(connection.client(), converted).await.into_parts();
    let status =
        StatusCode::from_u16(head.status.as_u16()).expect("Hyper and Actix accept the same status codes");
    let mut response = HttpResponse::build(status);
    for (name, value) in &head.headers {
        response.append_header((name.as_str(), value.as_bytes()));
    }
    // A large response counts against the memory budget until its body is sent.
    let length = body.size_hint().exact();
    let stall = Stall { timeout: stall, budget: head.extensions.get().cloned() };
    streaming_body::relay(&request, &mut response, stall, length, BodyDataStream::new(body))
}

/// Converts an Actix request to a Hyper request. Returns `None` if it cannot be represented.
fn to_hyper_request(request: &HttpRequest, payload: Payload) -> Option<Request<EtcdBody>> {
    let payload = payload.flat_map(|chunk| {
        stream::iter(match chunk {
            Ok(chunk) => chunk.chunks(MAX_CHUNK_BYTES).map(|part| Ok(chunk.slice_ref(part))).collect(),
            Err(error) => vec![Err(error)],
        })
    });
    let to_frame = |chunk: Result<Bytes, _>| Some(chunk.map(Frame::data).map_err(io::Error::other));
    let body =
        ReceiverStream::new(request_body_channel::forward(payload, BUFFERED_CHUNKS, Duration::MAX, to_frame));
    let mut converted = Request::new(StreamBody::new(body).boxed_unsync());
    *converted.method_mut() = Method::from_bytes(request.method().as_str().as_bytes()).ok()?;
    *converted.uri_mut() = Uri::try_from(request.path()).ok()?;
    let headers: &mut HeaderMap = converted.headers_mut();
    for (name, value) in request.headers() {
        let name = hyper::header::HeaderName::from_bytes(name.as_str().as_bytes()).ok()?;
        headers.append(name, hyper::header::HeaderValue::from_bytes(value.as_bytes()).ok()?);
    }
    Some(converted)
}
