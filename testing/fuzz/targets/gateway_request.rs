//! Fuzzes a whole JSON gateway request, with a chunked body, against a service that responds with arbitrary
//! bytes.
//!
//! Every request must get a response.

#![no_main]

use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::{Ready, ready};
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::{FutureExt as _, stream};
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use kvorum_etcd_proto::METHODS;
use kvorum_etcd_proto::gateway::{Gateway, GatewayLimits};
use libfuzzer_sys::fuzz_target;
use tonic::body::Body;
use tower_service::Service;

/// Small, so that inputs reach the limit.
const MAX_DOCUMENT: usize = 512;

fuzz_target!(|data: &[u8]| {
    let [choice, chunk_size, cut, rest @ ..] = data else { return };
    let with_paths: Vec<_> = METHODS.iter().filter(|method| !method.http_paths.is_empty()).collect();
    let method = with_paths[usize::from(*choice) % with_paths.len()];
    let (body, reply) = rest.split_at(rest.len() * usize::from(*cut) / 256);
    let chunk_size = usize::from(*chunk_size % 64) + 1;

    let service = CannedService { reply: Bytes::copy_from_slice(reply), chunk_size };
    let limits = GatewayLimits {
        max_document_bytes: MAX_DOCUMENT,
        max_message_bytes: MAX_DOCUMENT,
        max_streamed_bytes: MAX_DOCUMENT,
    };
    let mut request = Request::new(chunked_body(Bytes::copy_from_slice(body), chunk_size, None));
    *request.method_mut() = http::Method::POST;
    *request.uri_mut() = http::Uri::from_static(method.http_paths[0]);
    if let Ok(value) = HeaderValue::from_bytes(&body[..body.len().min(8)]) {
        request.headers_mut().insert("grpc-metadata-token", value.clone());
        request.headers_mut().insert("grpc-timeout", value);
    }
    // All input is available at once, so one poll suffices. Only a response stream whose requests have not
    // failed may stay pending.
    let whole = async {
        let response = Gateway::new(service, limits).handle(request).await;
        let _ = response.into_body().collect().await;
    };
    let _ = whole.now_or_never();
});

/// Builds a body from chunks of `chunk_size` bytes, followed by `trailers` if given.
fn chunked_body(
    mut whole: Bytes,
    chunk_size: usize,
    trailers: Option<HeaderMap>,
) -> StreamBody<impl futures_util::Stream<Item = Result<Frame<Bytes>, Infallible>>> {
    let mut frames = VecDeque::new();
    while !whole.is_empty() {
        frames.push_back(Ok(Frame::data(whole.split_to(chunk_size.min(whole.len())))));
    }
    frames.extend(trailers.map(|trailers| Ok(Frame::trailers(trailers))));
    StreamBody::new(stream::iter(frames))
}

/// A service that drains each request and responds with fixed bytes.
#[derive(Clone)]
struct CannedService {
    reply: Bytes,
    chunk_size: usize,
}

impl Service<Request<Body>> for CannedService {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Ready<Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let _ = request.into_body().collect().now_or_never();
        let mut trailers = HeaderMap::new();
        let status = match self.reply.first() {
            Some(byte) if byte % 4 == 3 => "5",
            _ => "0",
        };
        trailers.insert("grpc-status", HeaderValue::from_static(status));
        let reply = self.reply.slice(self.reply.len().min(1)..);
        let body = chunked_body(reply, self.chunk_size, Some(trailers));
        ready(Ok(Response::new(Body::new(body))))
    }
}
