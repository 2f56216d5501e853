//! Streams large responses with backpressure.
//!
//! A large response is sent in slices, so Actix buffers at most one slice ahead of the socket. It holds its
//! request's permit until it is fully sent, so slow readers exhaust the in-flight limit rather than memory. A
//! client that leaves an available slice unread for
//! [`STALL_TIMEOUT`](crate::admission::slow_client::STALL_TIMEOUT) is disconnected, and sooner if reads wait for
//! its memory; otherwise a few such clients could hold all permits forever.

use std::error::Error;
use std::fmt::Display;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use actix_web::body::{BodySize, BoxBody, MessageBody};
use actix_web::http::header::ContentType;
use actix_web::{HttpRequest, HttpResponse, HttpResponseBuilder};
use bytes::Bytes;
use futures_util::{Stream, TryStreamExt as _, stream};
use kvorum_api::ErrorCode;
use kvorum_core::auth::Request;
use kvorum_core::memory_budget::{MemoryBudget, ResponseReservation, UNCOUNTED_RESPONSE_BYTES};
use serde::Serialize;

use super::connection::Connection;
use super::offload::offload;
use super::request::{HttpRequestContext, RequestPermit};
use crate::admission::slow_client::{CHUNK_BYTES, StallGuard};
use crate::network::error::HttpError;

/// When a client that does not read its response is disconnected.
pub(in crate::network) struct Stall {
    pub(in crate::network) timeout: Duration,
    /// The budget in which the response holds memory. The timeout is shorter while reads wait for that.
    pub(in crate::network) budget: Option<Arc<MemoryBudget>>,
}

impl Stall {
    /// Returns the rule for a response that holds its caller's memory.
    pub(in crate::network) fn of_read(ctx: &HttpRequestContext) -> Self {
        Self { timeout: ctx.shared.stall_timeout, budget: Some(ctx.caller().memory_budget()) }
    }

    /// Returns the rule for a response that never has to make way for others.
    pub(in crate::network) fn of_stream(ctx: &HttpRequestContext) -> Self {
        Self { timeout: ctx.shared.stall_timeout, budget: None }
    }
}

/// Finishes `response` with `bytes` as its body, for which `held` has reserved the memory.
pub(in crate::network) fn respond(
    ctx: &HttpRequestContext,
    response: &mut HttpResponseBuilder,
    bytes: Bytes,
    held: impl Unpin + 'static,
) -> HttpResponse {
    if bytes.len() <= UNCOUNTED_RESPONSE_BYTES {
        return response.body(bytes);
    }
    respond_reserved(&ctx.request, Stall::of_read(ctx), response, bytes, held)
}

/// Responds with the JSON that `read` returns. If that is large and the memory budget has no room, waits and reads again.
pub(in crate::network) async fn respond_listing(
    ctx: &HttpRequestContext,
    read: impl AsyncFn() -> Result<Bytes, HttpError>,
) -> Result<HttpResponse, HttpError> {
    let permit = ctx.admit().await?;
    let measured = || async {
        let json = read().await?;
        let bytes = json.len();
        Ok::<_, HttpError>((json, bytes))
    };
    let (json, reserved) = ctx.caller().build_response(Request::ClusterInfo, measured).await?;
    Ok(respond(ctx, HttpResponse::Ok().content_type(ContentType::json()), json, (permit, reserved)))
}

/// Serializes the body for [`respond_listing`], without spare capacity.
pub(in crate::network) fn to_json(body: &impl Serialize) -> Bytes {
    serde_json::to_vec(body).expect("every response serializes").into_boxed_slice().into()
}

/// Finishes `response` with the JSON produced by `write`, charging it to the memory budget as it grows
/// beyond what `source` has reserved for it. The memory of `source` is released once the JSON is written.
pub(in crate::network) async fn respond_json(
    ctx: &HttpRequestContext,
    permit: RequestPermit,
    response: &mut HttpResponseBuilder,
    source: SourceSize,
    write: impl FnOnce(&mut MeteredJson) -> serde_json::Result<()> + Send + 'static,
) -> Result<HttpResponse, HttpError> {
    try_respond_json(ctx, permit, response, source, write)
        .await
        .map_err(|NoMemory { exceeded_limit }| ctx.caller().response_memory_error(exceeded_limit).into())
}

/// A response does not fit in the memory budget.
pub(in crate::network) struct NoMemory {
    /// The size of the budget, if the response would not fit on an idle node either.
    pub(in crate::network) exceeded_limit: Option<usize>,
}

/// Like [`respond_json`], but leaves the error to its caller. For requests that have already been executed and
/// can no longer be rejected.
pub(in crate::network) async fn try_respond_json(
    ctx: &HttpRequestContext,
    permit: RequestPermit,
    response: &mut HttpResponseBuilder,
    SourceSize { bytes: source_bytes, reserved, counted }: SourceSize,
    write: impl FnOnce(&mut MeteredJson) -> serde_json::Result<()> + Send + 'static,
) -> Result<HttpResponse, NoMemory> {
    let prepaid = (reserved + counted.count()).saturating_sub(source_bytes);
    let before = permit.reservation.bytes() - reserved;
    let mut json = MeteredJson { bytes: Vec::new(), reserved: prepaid, denied: 0, permit };
    let (written, json) = offload(source_bytes, move || (write(&mut json), json)).await;
    let MeteredJson { mut bytes, denied, mut permit, .. } = json;

    // Every response type serializes, so the only possible error is an exhausted memory budget.
    if written.is_err() {
        return Err(NoMemory { exceeded_limit: permit.reservation.exceeded_limit(denied + counted.count()) });
    }

    permit.reservation.shrink_to(before + bytes.len());
    if bytes.len() > UNCOUNTED_RESPONSE_BYTES {
        bytes.shrink_to_fit();
    }
    let response = response.content_type(ContentType::json());
    Ok(respond(ctx, response, bytes.into(), (permit, counted)))
}

/// Size of the data from which a JSON response is serialized.
#[derive(Debug, Clone, Default)]
pub(in crate::network) struct SourceSize {
    /// Approximate size in bytes.
    bytes: usize,
    /// Bytes that the request's permit has reserved for the data and its JSON.
    reserved: usize,
    /// The reservation that the read has made for them.
    counted: ResponseReservation,
}

impl SourceSize {
    /// Describes `bytes` of data for whose JSON nothing is reserved.
    pub(in crate::network) fn new(bytes: usize) -> Self {
        Self { bytes, ..Self::default() }
    }

    /// Describes a page of `bytes`, for which `permit` has [reserved](HttpRequestContext::reserve_page) memory.
    pub(in crate::network) fn of_page(bytes: usize, permit: &RequestPermit) -> Self {
        Self { reserved: permit.reservation.bytes(), ..Self::new(bytes) }
    }

    /// Describes `bytes` of data whose read has made the reservation `counted`.
    pub(in crate::network) fn of_read(bytes: usize, counted: ResponseReservation) -> Self {
        Self { counted, ..Self::new(bytes) }
    }
}

/// A JSON buffer that is charged to the memory budget as it grows. Escaping can expand text sixfold, so the
/// size is not known in advance.
pub(in crate::network) struct MeteredJson {
    bytes: Vec<u8>,
    reserved: usize,
    /// The bytes that the memory budget has denied.
    denied: usize,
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

    /// Extends the reservation to at least `length` bytes.
    #[cold]
    fn reserve(&mut self, length: usize) -> io::Result<()> {
        let more = (length - self.reserved).next_multiple_of(UNCOUNTED_RESPONSE_BYTES);
        if !self.permit.reservation.grow(more) {
            self.denied = more;
            return Err(io::ErrorKind::QuotaExceeded.into());
        }
        self.reserved += more;
        Ok(())
    }
}

impl io::Write for MeteredJson {
    // `serde_json` calls this for every escape, and for the few bytes between two.
    #[inline]
    fn write_all(&mut self, buf: &[u8]) -> io::Result<()> {
        let length = self.bytes.len() + buf.len();
        if length > UNCOUNTED_RESPONSE_BYTES.max(self.reserved) {
            self.reserve(length)?;
        }
        self.bytes.extend_from_slice(buf);
        Ok(())
    }

    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        self.write_all(buf).map(|()| buf.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Finishes `response` with `bytes`, keeping `reservation` alive until they are sent.
pub(in crate::network) fn respond_reserved(
    request: &HttpRequest,
    stall: Stall,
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
    stall: Stall,
    response: &mut HttpResponseBuilder,
    first: Bytes,
    more: impl Stream<Item = Result<Bytes, HttpError>> + 'static,
) -> HttpResponse {
    let guard = guard(&ctx.request, stall);
    let more = more.inspect_err(|error| {
        // Every watch ends with an error when the node stops or loses its leader.
        if !matches!(error, HttpError::Service(error) if matches!(error.code(), ErrorCode::Unavailable | ErrorCode::Overloaded)) {
            log_abort(error);
        }
    });
    let size = BodySize::Stream;
    let more = Box::pin(more);
    response.body(BoxBody::new(StreamingBody { size, rest: first, more, guard, _reservation: () }))
}

/// Finishes `response` with a body relayed from the etcd API server: `more`, of `length` bytes if known. That
/// server applies its own limits, so nothing is reserved here.
pub(in crate::network) fn relay<S, E>(
    request: &HttpRequest,
    response: &mut HttpResponseBuilder,
    stall: Stall,
    length: Option<u64>,
    more: S,
) -> HttpResponse
where
    S: Stream<Item = Result<Bytes, E>> + Unpin + 'static,
    E: Display + Into<Box<dyn Error>> + 'static,
{
    let size = length.map_or(BodySize::Stream, BodySize::Sized);
    let guard = guard(request, stall);
    let more = more.inspect_err(log_abort);
    response.body(BoxBody::new(StreamingBody { size, rest: Bytes::new(), more, guard, _reservation: () }))
}

fn log_abort(error: &impl Display) {
    tracing::warn!(code = "response_aborted", %error, "response stream failed; aborting the connection");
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
                Some(Err(error)) => return Poll::Ready(Some(Err(error))),
                None => return Poll::Ready(None),
            }
        }
        let length = self.rest.len().min(CHUNK_BYTES);
        Poll::Ready(Some(Ok(self.rest.split_to(length))))
    }
}

/// Returns a guard that closes the connection of `request` if the client stops reading available data.
fn guard(request: &HttpRequest, Stall { timeout, budget }: Stall) -> StallGuard {
    let connection = Rc::clone(Connection::from_request(request));
    let held = budget.clone();
    let is_in_the_way = move || budget.as_ref().is_some_and(|budget| budget.is_scarce());
    let (guard, watchdog) = StallGuard::new(timeout, held, is_in_the_way, move || {
        tracing::debug!("client stopped reading the response; aborting the connection");
        connection.state.close();
    });
    actix_web::rt::spawn(watchdog);
    guard
}
