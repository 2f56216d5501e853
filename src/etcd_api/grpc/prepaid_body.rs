//! Backpressure on large requests: a body is not read until there is memory for all of it.
//!
//! Bodies that were only charged as they arrive would use up the budget together, and be rejected halfway.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use kvorum_core::memory_budget::FlowKey;
use kvorum_etcd_proto::gateway::BodyRejection;
use tonic::Status;
use tonic::codegen::StdError;

use super::request_body::{MAX_BYTES_BEFORE_AUTH, RequestBytes, UNCOUNTED_BYTES};
use super::server::{CONNECTION_WINDOW, STREAM_WINDOW};
use crate::admission::controller::{AdmissionController, MAX_WAITING_BODIES};

// A proxy may carry the reserve of the other callers too.
const _: () = assert!(MAX_WAITING_BODIES / 4 * 5 * (STREAM_WINDOW as usize) < CONNECTION_WINDOW as usize);

/// How the memory of a request is reserved.
pub(in crate::etcd_api) struct Prepayment {
    pub(in crate::etcd_api) bytes: RequestBytes,
    pub(in crate::etcd_api) admission: Arc<AdmissionController>,
    pub(in crate::etcd_api) caller: FlowKey,
    /// The timeout of the body, which also bounds the wait for memory.
    pub(in crate::etcd_api) body_timeout: Duration,
    /// Whether the credentials are not verified yet. Nothing is then reserved until the body has passed its
    /// [`AuthGate`](super::request_body::AuthGate).
    pub(in crate::etcd_api) is_unauthenticated: bool,
}

impl Prepayment {
    /// Returns whether a request that needs this much memory must pay for it, now that it has `received` bytes.
    pub(super) fn is_due(&self, needed: usize, received: usize) -> bool {
        needed > UNCOUNTED_BYTES && (!self.is_unauthenticated || received > MAX_BYTES_BEFORE_AUTH)
    }

    /// Waits until `needed` bytes are reserved.
    pub(super) async fn pay(&self, needed: usize) -> Result<(), Status> {
        self.bytes.prepay(needed, &self.admission, self.caller, self.body_timeout / 5 * 4).await
    }
}

/// The JSON body of a request with a single message. A large one holds back its first frame until its memory is reserved.
pub(in crate::etcd_api) struct PrepaidBody<B> {
    body: B,
    /// `None` once it has been made, or if none is needed.
    prepayment: Option<Prepayment>,
    /// The memory that the request needs, if it is known.
    needed: Option<usize>,
    received: usize,
    /// Yields the frame that is held back.
    waiting: Option<BoxFuture<'static, Result<Frame<Bytes>, Status>>>,
}

impl<B> PrepaidBody<B> {
    /// Wraps a JSON body of `length` bytes, if known. It is charged for itself, and for its protobuf form of up to
    /// three quarters the size. Nothing is reserved for one that exceeds `max_bytes`, which the gateway rejects.
    pub(in crate::etcd_api) fn json(
        body: B,
        length: Option<u64>,
        prepayment: Option<Prepayment>,
        max_bytes: usize,
    ) -> Self {
        let length =
            length.and_then(|length| usize::try_from(length).ok()).filter(|length| *length <= max_bytes);
        let needed = length.map(|length| (length / 4).saturating_mul(7));
        Self { body, prepayment, needed, received: 0, waiting: None }
    }

    /// Counts `data`. Returns the prepayment and its size if that is due now.
    fn count(&mut self, data: &[u8]) -> Option<(Prepayment, usize)> {
        self.received += data.len();
        let needed = self.needed?;
        Some((self.prepayment.take_if(|it| it.is_due(needed, self.received))?, needed))
    }
}

impl<B: HttpBody<Data = Bytes, Error: Into<StdError>> + Unpin> HttpBody for PrepaidBody<B> {
    type Data = Bytes;
    type Error = StdError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, StdError>>> {
        loop {
            if let Some(waiting) = &mut self.waiting {
                let frame = ready!(waiting.as_mut().poll(context));
                self.waiting = None;
                return Poll::Ready(Some(frame.map_err(|status| BodyRejection(status).into())));
            }
            let frame = match ready!(Pin::new(&mut self.body).poll_frame(context)) {
                Some(Ok(frame)) => frame,
                end => return Poll::Ready(end.map(|end| end.map_err(Into::into))),
            };
            let Some((prepayment, needed)) = frame.data_ref().and_then(|data| self.count(data)) else {
                return Poll::Ready(Some(Ok(frame)));
            };
            self.waiting = Some(Box::pin(async move { prepayment.pay(needed).await.map(|()| frame) }));
        }
    }

    fn is_end_stream(&self) -> bool {
        self.waiting.is_none() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        if self.waiting.is_some() { SizeHint::default() } else { self.body.size_hint() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn declared_length_above_limit_reserves_nothing() {
        let needed = |length| PrepaidBody::json((), Some(length), None, 1 << 20).needed;
        assert_eq!([1 << 20, (1 << 20) + 1, u64::MAX].map(needed), [Some(7 << 18), None, None]);
    }
}
