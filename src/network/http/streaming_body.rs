//! Large answers, at the pace of the client that reads them.
//!
//! An answer of some size leaves in slices, so that Actix copies no more than a
//! slice ahead of the socket, and keeps its request's permit until it is out:
//! slow readers use up the bound on what is in flight, never the memory. A
//! reader that takes no slice for [`STALL`] although there is one loses its
//! connection, because otherwise a few such readers would hold all permits for good.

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
use super::request::{Call, RequestPermit};
use crate::admission::slow_client::{SLICE, StallGuard};
use crate::memory_budget::UNCOUNTED_ANSWER_BYTES;
use crate::network::error::Failure;

/// Finishes `response` with `bytes` as its body.
///
/// # Errors
/// `Overloaded` if so many bytes are in flight that these don't fit.
pub(in crate::network) fn answer(
    call: &Call,
    permit: RequestPermit,
    response: &mut HttpResponseBuilder,
    bytes: Bytes,
) -> Result<HttpResponse, Failure> {
    let counted = call.caller().hold_answer(bytes.len())?;
    Ok(held(&call.request, call.shared.stall, response, bytes, (permit, counted)))
}

/// [`answer`] with the JSON that `write` writes, which is counted meanwhile. It is made from a `source`
/// whose bytes the permit may count until then.
pub(in crate::network) async fn json_answer(
    call: &Call,
    permit: RequestPermit,
    response: &mut HttpResponseBuilder,
    source: Source,
    write: impl FnOnce(&mut CountedJson) -> serde_json::Result<()> + Send + 'static,
) -> Result<HttpResponse, Failure> {
    try_json_answer(call, permit, response, source, write)
        .await
        .ok_or_else(|| call.caller().no_memory().into())
}

/// The same for a call that can't be refused any more; `None` if the answer does not fit.
pub(in crate::network) async fn try_json_answer(
    call: &Call,
    permit: RequestPermit,
    response: &mut HttpResponseBuilder,
    Source { bytes, counted }: Source,
    write: impl FnOnce(&mut CountedJson) -> serde_json::Result<()> + Send + 'static,
) -> Option<HttpResponse> {
    let mut json = CountedJson { bytes: Vec::new(), counted: 0, permit };
    let written = offload(bytes, move || write(&mut json).map(|()| json)).await;
    // All that is answered has a JSON form, so that only counting can fail.
    let CountedJson { bytes, mut permit, .. } = written.ok()?;
    permit.held.shrink(counted);
    let response = response.content_type(ContentType::json());
    Some(held(&call.request, call.shared.stall, response, bytes.into(), permit))
}

/// The size of the parts that an answer in JSON is made of.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::network) struct Source {
    /// Their bytes, about.
    pub(in crate::network) bytes: usize,
    /// The bytes that the request's permit counts for them.
    pub(in crate::network) counted: usize,
}

/// JSON in the making. Text may take six times the bytes that it was, so that its length is
/// only known once it is written.
pub(in crate::network) struct CountedJson {
    bytes: Vec<u8>,
    counted: usize,
    permit: RequestPermit,
}

impl CountedJson {
    /// Writes all of it.
    ///
    /// # Errors
    /// When so much is in flight that it does not fit.
    pub(in crate::network) fn write_all_of(&mut self, answer: &impl Serialize) -> serde_json::Result<()> {
        serde_json::to_writer(self, answer)
    }
}

impl io::Write for CountedJson {
    fn write(&mut self, part: &[u8]) -> io::Result<usize> {
        let length = self.bytes.len() + part.len();
        if length > UNCOUNTED_ANSWER_BYTES.max(self.counted) {
            let more = (length - self.counted).next_multiple_of(UNCOUNTED_ANSWER_BYTES);
            if !self.permit.held.grow(more) {
                return Err(io::ErrorKind::QuotaExceeded.into());
            }
            self.counted += more;
        }
        self.bytes.extend_from_slice(part);
        Ok(part.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Finishes `response` with `bytes`, which `held` counts until they are out.
pub(in crate::network) fn held(
    request: &HttpRequest,
    stall: Duration,
    response: &mut HttpResponseBuilder,
    bytes: Bytes,
    held: impl Unpin + 'static,
) -> HttpResponse {
    if bytes.len() <= UNCOUNTED_ANSWER_BYTES {
        return response.body(bytes);
    }
    let guard = guard(request, stall);
    response.body(BoxBody::new(Paced::whole(bytes, guard, held)))
}

/// Finishes `response` with a body that is `first` and then all of `more`, which is dropped once
/// the client has taken it: a permit that it holds counts the answer until then.
///
/// An error of `more` aborts the connection: the client must not take a part for the whole.
pub(in crate::network) fn stream(
    call: &Call,
    response: &mut HttpResponseBuilder,
    first: Bytes,
    more: impl Stream<Item = Result<Bytes, Failure>> + 'static,
) -> HttpResponse {
    let guard = guard(&call.request, call.shared.stall);
    let (size, more) = (BodySize::Stream, Box::pin(more));
    response.body(BoxBody::new(Paced { size, rest: first, more, guard, _held: () }))
}

/// Finishes `response` with the answer of another front: `more`, of `length` bytes if that is known.
/// Its limits are that front's, and it counts as nothing here.
pub(in crate::network) fn carried<S, E>(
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
    response.body(BoxBody::new(Paced { size, rest: Bytes::new(), more, guard, _held: () }))
}

struct Paced<S, H> {
    size: BodySize,
    rest: Bytes,
    more: S,
    guard: StallGuard,
    /// Counts the answer, until it is out.
    _held: H,
}

impl<H> Paced<stream::Empty<Result<Bytes, Failure>>, H> {
    fn whole(bytes: Bytes, guard: StallGuard, held: H) -> Self {
        let size = BodySize::Sized(bytes.len() as u64);
        Self { size, rest: bytes, more: stream::empty(), guard, _held: held }
    }
}

impl<S, E, H> MessageBody for Paced<S, H>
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
                Some(Err(failure)) => {
                    tracing::warn!(error = %failure, "an answer broke off; its connection is aborted");
                    return Poll::Ready(Some(Err(failure)));
                }
                None => return Poll::Ready(None),
            }
        }
        let length = self.rest.len().min(SLICE);
        Poll::Ready(Some(Ok(self.rest.split_to(length))))
    }
}

/// Cuts the connection of `request` off if its client takes nothing although there is something.
fn guard(request: &HttpRequest, stall: Duration) -> StallGuard {
    let connection = Rc::clone(Connection::of(request));
    let (guard, watch) = StallGuard::new(stall, move || {
        tracing::debug!("a client stopped reading its answer; its connection is aborted");
        connection.link.cut();
    });
    actix_web::rt::spawn(watch);
    guard
}
