//! etcd's calls in JSON on the HTTP port: unpacks Actix and hands the rest on.
//!
//! The meaning of a call, its limits and its errors are the business of the other front; this module
//! only carries bodies.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use actix_web::http::StatusCode;
use actix_web::web::{self, Payload};
use actix_web::{HttpRequest, HttpResponse};
use bytes::Bytes;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyDataStream, BodyExt as _, StreamBody};
use hyper::body::{Body as _, Frame};
use hyper::{HeaderMap, Method, Request, Response, Uri};
use tokio_stream::wrappers::ReceiverStream;

use super::http::connection::Connection;
use super::http::{body_channel, streaming_body};
use crate::admission::client_info::Client;
use crate::admission::slow_client::STALL;

/// The paths under which the calls are mounted: their own, and those of etcd 3.3.
const PREFIXES: [&str; 2] = ["/v3", "/v3beta"];

/// The roots of etcd's API version 2, which is not served. Its clients would take the HTTP API's 404 in JSON
/// for an absent key, so they get the other front's response.
const V2_PREFIXES: [&str; 6] =
    ["/v2/keys", "/v2/members", "/v2/machines", "/v2/stats", "/v2/leader", "/v2/auth"];

/// Pieces of a body that may wait to be taken.
const PIECES_AHEAD: usize = 1;

/// A body of either direction.
pub type EtcdBody = UnsyncBoxBody<Bytes, io::Error>;

/// A call's answer, as it is being made.
pub type EtcdAnswer = Pin<Box<dyn Future<Output = Response<EtcdBody>> + Send>>;

/// Answers calls in etcd's JSON form. It is polled on the worker's thread, and its answer is read no
/// faster than the client reads. The request has its `Option<Standing>` as an extension.
pub type EtcdCalls = Arc<dyn Fn(Client, Request<EtcdBody>) -> EtcdAnswer + Send + Sync>;

/// Registers the calls with each worker.
pub fn routes(calls: EtcdCalls) -> impl Fn(&mut web::ServiceConfig) + Clone + Send + use<> {
    routes_with(calls, STALL)
}

/// [`routes`], with the time that a client may take for a slice of a large answer.
pub(super) fn routes_with(
    calls: EtcdCalls,
    stall: Duration,
) -> impl Fn(&mut web::ServiceConfig) + Clone + Send + use<> {
    move |config| {
        for prefix in PREFIXES.into_iter().chain(V2_PREFIXES) {
            let calls = Arc::clone(&calls);
            let answer = move |request: HttpRequest, payload: Payload| {
                call(Arc::clone(&calls), stall, request, payload)
            };
            config.service(web::scope(prefix).default_service(web::to(answer)));
        }
    }
}

async fn call(calls: EtcdCalls, stall: Duration, request: HttpRequest, payload: Payload) -> HttpResponse {
    let Some(mut call) = unpack(&request, payload) else {
        return HttpResponse::BadRequest().finish();
    };
    let connection = Connection::of(&request);
    call.extensions_mut().insert(connection.standing.borrow().clone());
    let (head, body) = calls(connection.client(), call).await.into_parts();
    let status = StatusCode::from_u16(head.status.as_u16()).expect("both take the same codes");
    let mut response = HttpResponse::build(status);
    for (name, value) in &head.headers {
        response.append_header((name.as_str(), value.as_bytes()));
    }
    // A long answer counts among the bytes in flight until its body is out.
    let length = body.size_hint().exact();
    streaming_body::carried(&request, &mut response, stall, length, BodyDataStream::new(body))
}

/// The request in the vocabulary of the other front; `None` if it does not fit it.
fn unpack(request: &HttpRequest, payload: Payload) -> Option<Request<EtcdBody>> {
    let made = |piece: Result<Bytes, _>| Some(piece.map(Frame::data).map_err(io::Error::other));
    let body = ReceiverStream::new(body_channel::carry(payload, PIECES_AHEAD, Duration::MAX, made));
    let mut call = Request::new(StreamBody::new(body).boxed_unsync());
    *call.method_mut() = Method::from_bytes(request.method().as_str().as_bytes()).ok()?;
    *call.uri_mut() = Uri::try_from(request.path()).ok()?;
    let headers: &mut HeaderMap = call.headers_mut();
    for (name, value) in request.headers() {
        let name = hyper::header::HeaderName::from_bytes(name.as_str().as_bytes()).ok()?;
        headers.append(name, hyper::header::HeaderValue::from_bytes(value.as_bytes()).ok()?);
    }
    Some(call)
}
