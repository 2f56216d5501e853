//! Streams large responses with backpressure.
//!
//! A large response is sent in slices, so Actix buffers at most one slice ahead of the socket. It holds its
//! request's permit until it is fully sent, so slow readers exhaust the in-flight limit rather than memory. A
//! client that leaves an available slice unread for
//! [`STALL_TIMEOUT`](crate::admission::slow_client::STALL_TIMEOUT) is disconnected; otherwise a few such
//! clients could hold all permits forever.

use std::error::Error;
use std::fmt::Display;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use actix_web::body::{BodySize, BoxBody, MessageBody};
use actix_web::http::header::ContentType;
use actix_web::{HttpRequest, HttpResponse, HttpResponseBuilder};
use bytes::Bytes;
use futures_util::{Stream, stream};
use serde::Serialize;

use super::connection::Connection;
use super::offload::offload;
use super::request::{HttpRequestContext, RequestPermit};
use crate::admission::slow_client::{CHUNK_BYTES, StallGuard};
use crate::memory_budget::UNCOUNTED_RESPONSE_BYTES;
use crate::network::error::HttpError;

/// Finishes `response` with `bytes` as its body.
///
/// # Errors
/// `Error::Overloaded` if the body does not fit in the memory budget.
pub(in crate::network) fn respond(
    ctx: &HttpRequestContext,
    permit: RequestPermit,
    response: &mut HttpResponseBuilder,
    bytes: Bytes,
) -> Result<HttpResponse, HttpError> {
    let reserved = ctx.caller().reserve_response(bytes.len())?;
    Ok(respond_reserved(&ctx.request, ctx.shared.stall_timeout, response, bytes, (permit, reserved)))
}

/// Finishes `response` with the JSON produced by `write`, charging it to the memory budget as it grows. The
/// reservation for `source` is released once the JSON is written.
pub(in crate::network) async fn respond_json(
    ctx: &HttpRequestContext,
    permit: RequestPermit,
    response: &mut HttpResponseBuilder,
    source: SourceSize,
    write: impl FnOnce(&mut MeteredJson) -> serde_json::Result<()> + Send + 'static,
) -> Result<HttpResponse, HttpError> {
    try_respond_json(ctx, permit, response, source, write)
        .await
        .ok_or_else(|| ctx.caller().memory_error().into())
}

/// Like [`respond_json`], but returns `None` if the response does not fit. For requests that have already
/// been executed and can no longer be rejected.
pub(in crate::network) async fn try_respond_json(
    ctx: &HttpRequestContext,
    permit: RequestPermit,
    response: &mut HttpResponseBuilder,
    SourceSize { bytes, reserved }: SourceSize,
    write: impl FnOnce(&mut MeteredJson) -> serde_json::Result<()> + Send + 'static,
) -> Option<HttpResponse> {
    let mut json = MeteredJson { bytes: Vec::new(), reserved: 0, permit };
    let written = offload(bytes, move || write(&mut json).map(|()| json)).await;
    // Every response type serializes, so the only possible error is an exhausted memory budget.
    let MeteredJson { bytes, mut permit, .. } = written.ok()?;
    permit.reservation.shrink(reserved);
    let response = response.content_type(ContentType::json());
    Some(respond_reserved(&ctx.request, ctx.shared.stall_timeout, response, bytes.into(), permit))
}

/// Size of the data from which a JSON response is serialized.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::network) struct SourceSize {
    /// Approximate size in bytes.
    pub(in crate::network) bytes: usize,
    /// Bytes that the request's permit has reserved for the data.
    pub(in crate::network) reserved: usize,
}

/// A JSON buffer that is charged to the memory budget as it grows. Escaping can expand text sixfold, so the
/// size is not known in advance.
pub(in crate::network) struct MeteredJson {
    bytes: Vec<u8>,
    reserved: usize,
    permit: RequestPermit,
}

impl MeteredJson {
    /// Serializes `value` into the buffer.
    ///
    /// # Errors
    /// An I/O [`serde_json::Error`] if the memory budget is exhausted.
    pub(in crate::network) fn serialize(&mut self, value: &impl Serialize) -> serde_json::Result<()> {
        serde_json::to_writer(self, value)
    }
}

impl io::Write for MeteredJson {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        let length = self.bytes.len() + buf.len();
        if length > UNCOUNTED_RESPONSE_BYTES.max(self.reserved) {
            let more = (length - self.reserved).next_multiple_of(UNCOUNTED_RESPONSE_BYTES);
            if !self.permit.reservation.grow(more) {
                return Err(io::ErrorKind::QuotaExceeded.into());
            }
            self.reserved += more;
        }
        self.bytes.extend_from_slice(buf);
        Ok(buf.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Finishes `response` with `bytes`, keeping `reservation` alive until they are sent.
pub(in crate::network) fn respond_reserved(
    request: &HttpRequest,
    stall: Duration,
    response: &mut HttpResponseBuilder,
    bytes: Bytes,
    reservation: impl Unpin + 'static,
) -> HttpResponse {
    if bytes.len() <= UNCOUNTED_RESPONSE_BYTES {
        return response.body(bytes);
    }
    let guard = guard(request, stall);
    response.body(BoxBody::new(StreamingBody::from_bytes(bytes, guard, reservation)))
}

/// Finishes `response` with a body of `first` followed by `more`. The stream is dropped once the client has
/// read it, so a permit that it owns covers the whole response.
///
/// An error from `more` aborts the connection, so the client cannot mistake a partial body for a complete
/// one.
pub(in crate::network) fn stream(
    ctx: &HttpRequestContext,
    response: &mut HttpResponseBuilder,
    first: Bytes,
    more: impl Stream<Item = Result<Bytes, HttpError>> + 'static,
) -> HttpResponse {
    let guard = guard(&ctx.request, ctx.shared.stall_timeout);
    let (size, more) = (BodySize::Stream, Box::pin(more));
    response.body(BoxBody::new(StreamingBody { size, rest: first, more, guard, _reservation: () }))
}

/// Finishes `response` with a body relayed from the etcd API server: `more`, of `length` bytes if known. That
/// server applies its own limits, so nothing is reserved here.
pub(in crate::network) fn relay<S, E>(
    request: &HttpRequest,
    response: &mut HttpResponseBuilder,
    stall: Duration,
    length: Option<u64>,
    more: S,
) -> HttpResponse
where
    S: Stream<Item = Result<Bytes, E>> + Unpin + 'static,
    E: Display + Into<Box<dyn Error>> + 'static,
{
    let (size, guard) = (length.map_or(BodySize::Stream, BodySize::Sized), guard(request, stall));
    response.body(BoxBody::new(StreamingBody { size, rest: Bytes::new(), more, guard, _reservation: () }))
}

struct StreamingBody<S, H> {
    size: BodySize,
    rest: Bytes,
    more: S,
    guard: StallGuard,
    /// Holds the response's memory reservation until it is sent.
    _reservation: H,
}

impl<H> StreamingBody<stream::Empty<Result<Bytes, HttpError>>, H> {
    fn from_bytes(bytes: Bytes, guard: StallGuard, reservation: H) -> Self {
        let size = BodySize::Sized(bytes.len() as u64);
        Self { size, rest: bytes, more: stream::empty(), guard, _reservation: reservation }
    }
}

impl<S, E, H> MessageBody for StreamingBody<S, H>
where
    H: Unpin,
    S: Stream<Item = Result<Bytes, E>> + Unpin,
    E: Display + Into<Box<dyn Error>>,
{
    type Error = E;

    fn size(&self) -> BodySize {
        self.size
    }

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, E>>> {
        self.guard.step();
        while self.rest.is_empty() {
            let Poll::Ready(next) = Pin::new(&mut self.more).poll_next(cx) else {
                self.guard.pause();
                return Poll::Pending;
            };
            match next {
                Some(Ok(chunk)) => self.rest = chunk,
                Some(Err(error)) => {
                    tracing::warn!(%error, "response stream failed; aborting the connection");
                    return Poll::Ready(Some(Err(error)));
                }
                None => return Poll::Ready(None),
            }
        }
        let length = self.rest.len().min(CHUNK_BYTES);
        Poll::Ready(Some(Ok(self.rest.split_to(length))))
    }
}

/// Returns a guard that closes the connection of `request` if the client stops reading available data.
fn guard(request: &HttpRequest, stall: Duration) -> StallGuard {
    let connection = Rc::clone(Connection::from_request(request));
    let (guard, watchdog) = StallGuard::new(stall, move || {
        tracing::debug!("client stopped reading the response; aborting the connection");
        connection.state.close();
    });
    actix_web::rt::spawn(watchdog);
    guard
}
