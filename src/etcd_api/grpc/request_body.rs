//! Request bodies, metered against the memory budget as they arrive.
//!
//! Small requests are not counted, since the overhead would outweigh the benefit. A stream is charged for its
//! incomplete message (`request_stream.rs`).

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream;
use http_body_util::{BodyExt as _, Either, StreamBody};
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use kvorum_api::MAX_TXN_JSON_DEPTH;
use kvorum_core::error::Error;
use kvorum_core::grpc_status::{too_many_operations, too_many_requests};
use kvorum_core::memory_budget::{FlowKey, MemoryBudget, Reservation};
use kvorum_core::overload_limit::LimitKind;
use kvorum_etcd_proto::gateway::BodyRejection;
use kvorum_json::Outline;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tonic::Status;
use tonic::codegen::StdError;

use super::metered_body::{Meter, Metered};
use super::request_context::RequestContext;
use crate::admission::connections::{AuthFuture, AuthState, OpenRequest, PreAuthPermit};
use crate::admission::controller::AdmissionController;
use crate::admission::overload::OverloadReporter;
use crate::admission::request_tracker::TrackedRequest;

/// Bytes per request that are not counted.
pub(super) const UNCOUNTED_BYTES: usize = 4 << 10;
/// Bytes of an unauthenticated request that are accepted before its credentials are verified. A compressed
/// message counts both as it arrives and as it would be decompressed.
pub(super) const MAX_BYTES_BEFORE_AUTH: usize = 16 << 10;
/// Approximate memory overhead of a decoded transaction operation, excluding its payload.
pub(super) const OPERATION_OVERHEAD_BYTES: usize = 256;
/// With at least this many operations, a rejection is blamed on their number rather than on the node's load.
const MANY_OPERATIONS: usize = 16_384;

/// How long a client may keep sending before it learns that its request has ended.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// The memory charged to one request. Clones share the same account.
#[derive(Debug, Clone)]
pub(in crate::etcd_api) struct RequestBytes(Arc<Mutex<Account>>);

#[derive(Debug)]
struct Account {
    total: usize,
    reservation: Reservation,
    overload: OverloadReporter,
}

impl RequestBytes {
    /// Creates an empty account that reserves from `budget`.
    pub(in crate::etcd_api) fn new(budget: &Arc<MemoryBudget>, overload: &OverloadReporter) -> Self {
        Self(Arc::new(Mutex::new(Account {
            total: 0,
            reservation: budget.reserve(),
            overload: overload.clone(),
        })))
    }

    /// Charges `bytes` more until the request ends. Returns `false` if they do not fit.
    pub(in crate::etcd_api) fn grow(&self, bytes: usize) -> bool {
        let mut account = self.0.lock();
        account.total = account.total.saturating_add(bytes);
        let more = account.total.saturating_sub(UNCOUNTED_BYTES + account.reservation.bytes());
        more == 0 || account.reservation.grow(more)
    }

    /// Reserves `bytes` in total ahead of their charges, waiting as [`AdmissionController::reserve_body`] does.
    ///
    /// # Errors
    /// `ResourceExhausted` if the bytes do not fit in the budget.
    pub(in crate::etcd_api) async fn prepay(
        &self,
        bytes: usize,
        admission: &AdmissionController,
        caller: FlowKey,
        timeout: Duration,
    ) -> Result<(), Status> {
        {
            let reservation = &mut self.0.lock().reservation;
            // A JSON request has paid for its protobuf form too.
            if reservation.bytes() >= bytes {
                return Ok(());
            }
            // Waiting requests must hold nothing, or they could keep each other from ever fitting.
            reservation.shrink_to(0);
        }
        let reserved = admission.reserve_body(caller, bytes.min(admission.memory().max()), timeout).await;
        self.0.lock().reservation = reserved.map_err(|_| too_many_requests(LimitKind::InflightBytes))?;
        Ok(())
    }

    /// Returns the budget that it reserves from.
    pub(in crate::etcd_api) fn budget(&self) -> Arc<MemoryBudget> {
        Arc::clone(self.0.lock().reservation.budget())
    }

    /// Releases all charges, for a request whose body is no longer in memory.
    pub(in crate::etcd_api) fn release(&self) {
        let mut account = self.0.lock();
        account.total = 0;
        account.reservation.shrink_to(0);
    }

    /// Charges `bytes` that have just arrived. Returns `false` if they do not fit, or the request must give way.
    pub(super) fn receive(&self, bytes: usize) -> bool {
        self.grow(bytes) && !self.must_give_way()
    }

    /// Returns whether the request holds memory for which another caller starves.
    fn must_give_way(&self) -> bool {
        let reservation = &self.0.lock().reservation;
        reservation.bytes() > 0 && reservation.budget().must_give_way()
    }

    /// Raises the total charge to `bytes`, if it is lower.
    ///
    /// # Errors
    /// `ResourceExhausted` if the bytes do not fit in the budget.
    pub(in crate::etcd_api) fn grow_to(&self, bytes: usize) -> Result<(), Status> {
        let total = self.0.lock().total;
        if bytes <= total || self.grow(bytes - total) { Ok(()) } else { Err(self.overloaded()) }
    }

    /// Like [`Self::grow_to`], but also lowers the charge.
    ///
    /// # Errors
    /// `ResourceExhausted` if the bytes do not fit in the budget.
    pub(in crate::etcd_api) fn resize(&self, bytes: usize) -> Result<(), Status> {
        let total = self.0.lock().total;
        if bytes < total {
            self.release();
        }
        self.grow_to(bytes)
    }

    /// Returns the bytes that it needs and the size of the budget, if not even an idle node has room for them.
    pub(super) fn exceeded_limit(&self) -> Option<(usize, usize)> {
        let account = self.0.lock();
        let needed = account.total.saturating_sub(UNCOUNTED_BYTES);
        let limit = account.reservation.exceeded_limit(needed.saturating_sub(account.reservation.bytes()))?;
        Some((needed, limit))
    }

    /// Returns the error for a single request with this many `operations` that does not fit.
    pub(super) fn reject(&self, operations: usize) -> Status {
        match self.exceeded_limit() {
            Some(_) if operations >= MANY_OPERATIONS => too_many_operations(),
            Some((needed, limit)) => Error::never_fits(needed, limit, "max_inflight_bytes").into(),
            None => self.overloaded(),
        }
    }

    /// Counts a rejection for lack of memory, and returns etcd's error, which invites a retry.
    pub(in crate::etcd_api) fn overloaded(&self) -> Status {
        self.0.lock().overload.record(LimitKind::InflightBytes, None);
        too_many_requests(LimitKind::InflightBytes)
    }
}

/// An HTTP/2 request body that is drained briefly in the background when dropped.
///
/// Otherwise, frames that arrive for a dropped request would count as unread small frames for the lifetime of
/// the connection, and close it once there are too many. That would happen after a number of rejected
/// requests, or of streams that ended while their clients were still sending. An unauthenticated request
/// keeps its pre-auth permit while draining, and stops when evicted.
pub(in crate::etcd_api) struct DrainOnDrop<B: HttpBody<Data = Bytes> + Send + Unpin + 'static>(
    Option<B>,
    Option<PreAuthGuards>,
);

/// The guards of an unauthenticated request: its own permit, and its guard on the connection if that is
/// unauthenticated too.
type PreAuthGuards = (Arc<PreAuthPermit>, Option<OpenRequest>);

impl<B: HttpBody<Data = Bytes> + Send + Unpin + 'static> DrainOnDrop<B> {
    pub(in crate::etcd_api) fn new(body: B, preauth: Option<PreAuthGuards>) -> Self {
        Self(Some(body), preauth)
    }
}

impl<B: HttpBody<Data = Bytes> + Send + Unpin + 'static> HttpBody for DrainOnDrop<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let Some(body) = &mut self.0 else { return Poll::Ready(None) };
        let frame = ready!(Pin::new(body).poll_frame(context));
        if !matches!(frame, Some(Ok(_))) {
            self.0 = None;
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.0.as_ref().is_none_or(HttpBody::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.0.as_ref().map_or_else(SizeHint::default, HttpBody::size_hint)
    }
}

impl<B: HttpBody<Data = Bytes> + Send + Unpin + 'static> Drop for DrainOnDrop<B> {
    fn drop(&mut self) {
        if let Some(mut body) = self.0.take().filter(|body| !body.is_end_stream())
            && let Ok(runtime) = Handle::try_current()
        {
            let rest = async move { while let Some(Ok(_)) = body.frame().await {} };
            let rest = tokio::time::timeout(DRAIN_TIMEOUT, rest);
            match self.1.take() {
                None => drop(runtime.spawn(rest)),
                Some((preauth_permit, open)) => drop(runtime.spawn(async move {
                    let _open = open;
                    tokio::select! {
                        biased;
                        () = preauth_permit.evicted() => {}
                        _ = rest => {}
                    }
                })),
            }
        }
    }
}

/// Verifies the credentials of an unauthenticated request once it exceeds `MAX_BYTES_BEFORE_AUTH`, so that a
/// client without valid credentials cannot have a large message buffered, decompressed or decoded. It also
/// keeps large requests from not-yet-authenticated users from evicting each other from the pre-auth pool.
///
/// Short requests pass unchecked, because etcd reports some validation errors before authentication errors.
#[derive(Clone, Default)]
pub(in crate::etcd_api) struct AuthGate(Option<Arc<Mutex<PendingAuth>>>);

struct PendingAuth {
    /// `None` once it has been started.
    check: Option<AuthFuture>,
    bytes: usize,
}

impl PendingAuth {
    /// Counts `bytes` more, and takes the check if the request has become too large to go on without it.
    fn count(&mut self, bytes: usize) -> Option<AuthFuture> {
        self.bytes = self.bytes.saturating_add(bytes);
        if self.bytes > MAX_BYTES_BEFORE_AUTH { self.check.take() } else { None }
    }
}

impl AuthGate {
    /// Creates a gate that runs `check`, or one that is open.
    pub(in crate::etcd_api) fn new(check: Option<AuthFuture>) -> Self {
        Self(check.map(|check| Arc::new(Mutex::new(PendingAuth { check: Some(check), bytes: 0 }))))
    }

    /// Counts `bytes` more of the request.
    ///
    /// # Errors
    /// The reason why the credentials are invalid, if the request has become too large without them.
    pub(in crate::etcd_api) async fn admit(self, bytes: usize) -> Result<(), Status> {
        let check = self.0.and_then(|pending| pending.lock().count(bytes));
        match check {
            Some(check) => Ok(check.await?),
            None => Ok(()),
        }
    }

    /// Passes `body` through the gate. The rest of a rejected body is discarded for up to `drain_timeout` before the
    /// error is returned, or a client that is still sending would not see it.
    pub(in crate::etcd_api) fn guard<B>(
        &self,
        body: B,
        drain_timeout: Option<Duration>,
    ) -> Either<B, impl HttpBody<Data = Bytes, Error = StdError> + Send + Unpin + use<B>>
    where
        B: HttpBody<Data = Bytes, Error: Into<StdError>> + Send + 'static,
    {
        if self.0.is_none() {
            return Either::Left(body);
        }
        let state = (Box::pin(body.map_err(Into::into)), self.clone());
        let frames = stream::try_unfold(state, move |(mut body, gate)| async move {
            let Some(frame): Option<Frame<Bytes>> = body.frame().await.transpose()? else { return Ok(None) };
            if let Err(status) = gate.clone().admit(frame.data_ref().map_or(0, Bytes::len)).await {
                if let Some(timeout) = drain_timeout {
                    let drain = async { while let Some(Ok(_)) = body.frame().await {} };
                    let _ = tokio::time::timeout(timeout, drain).await;
                }
                return Err(StdError::from(BodyRejection(status)));
            }
            Ok(Some((frame, (body, gate))))
        });
        Either::Right(Box::pin(StreamBody::new(frames)))
    }
}

/// Charges a request body to its caller: to the pre-auth pool, or to the user's limits.
#[derive(Debug, Default)]
pub(in crate::etcd_api) struct UploadMeter {
    auth_state: Option<AuthState>,
    tracked: Option<Arc<TrackedRequest>>,
    /// The permit of a JSON request, which reaches the interceptor only after its body has arrived.
    pub(in crate::etcd_api) permit: Option<Reservation>,
}

impl UploadMeter {
    /// Returns the meter for a request, or `None` if there is nothing to charge it to.
    ///
    /// # Errors
    /// An overload status if the user exceeds its in-flight limits.
    pub(in crate::etcd_api) fn from_context(
        request_context: &RequestContext,
    ) -> Result<Option<Self>, Status> {
        if request_context.preauth_permit().is_none() && request_context.tracked.is_none() {
            return Ok(None);
        }
        let upload = Self {
            auth_state: request_context.auth_state.clone(),
            tracked: request_context.tracked.clone(),
            permit: None,
        };
        upload.record(0).map(|()| Some(upload))
    }

    /// Returns the request's pre-auth permit, if it is unauthenticated.
    pub(in crate::etcd_api) fn preauth_permit(&self) -> Option<&Arc<PreAuthPermit>> {
        self.auth_state.as_ref()?.permit()
    }

    /// Charges `bytes` more of the body, and fails if the user then exceeds its in-flight limits.
    pub(super) fn record(&self, bytes: usize) -> Result<(), Status> {
        match (&self.auth_state, &self.tracked) {
            (Some(AuthState::Pending(preauth_permit)), _) if bytes > 0 => preauth_permit.grow(bytes),
            (Some(AuthState::Authenticated { principal, .. }), Some(tracked)) => {
                tracked.record_upload(principal, bytes)?;
            }
            (Some(_) | None, _) => {}
        }
        Ok(())
    }
}

impl Meter for UploadMeter {
    type Error = StdError;

    fn count(&mut self, data: &[u8]) -> Result<(), StdError> {
        self.record(data.len()).map_err(|status| BodyRejection(status).into())
    }
}

/// Charges a JSON body to the memory budget as it arrives.
#[derive(Debug)]
pub(in crate::etcd_api) struct RequestMeter {
    bytes: Option<RequestBytes>,
    outline: Outline,
}

impl RequestMeter {
    /// Meters a JSON body, unless `bytes` is `None`. Every object and array is counted as a potential
    /// operation.
    pub(in crate::etcd_api) fn json<B>(body: B, bytes: Option<RequestBytes>) -> Metered<Pin<Box<B>>, Self> {
        Metered { body: Box::pin(body), meter: Self { bytes, outline: Outline::default() } }
    }
}

impl Meter for RequestMeter {
    type Error = StdError;

    fn count(&mut self, data: &[u8]) -> Result<(), StdError> {
        let Some(bytes) = &self.bytes else { return Ok(()) };
        let before = self.outline.containers;
        self.outline.feed(data);

        // The gateway rejects a transaction that is too deep without parsing it, and says why.
        let is_too_deep = self.outline.depth > MAX_TXN_JSON_DEPTH;
        let operations = if is_too_deep { 0 } else { self.outline.containers - before };
        let size = data.len().saturating_add(operations.saturating_mul(OPERATION_OVERHEAD_BYTES));
        if bytes.receive(size) {
            Ok(())
        } else {
            Err(BodyRejection(bytes.reject(self.outline.containers)).into())
        }
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;
    use crate::etcd_api::tests::parts;

    #[tokio::test]
    async fn request_bytes_are_charged_until_end_and_limited() {
        let budget = MemoryBudget::new(100_000);
        let bytes = RequestBytes::new(&budget, &OverloadReporter::new(1));
        let small = RequestMeter::json(parts(vec![vec![0; UNCOUNTED_BYTES]]), Some(bytes.clone()));
        small.collect().await.unwrap();
        assert_eq!(budget.reserved(), 0);
        let more = RequestMeter::json(parts(vec![vec![0; 50_000]; 2]), Some(bytes.clone()));
        more.collect().await.unwrap();
        assert_eq!(budget.reserved(), 100_000);
        let other = RequestMeter::json(
            parts(vec![vec![0; 5_000]]),
            Some(RequestBytes::new(&budget, &OverloadReporter::new(1))),
        );
        let error = other.collect().await.unwrap_err();
        assert_eq!(error.downcast::<BodyRejection>().unwrap().0.code(), Code::ResourceExhausted);
        drop(bytes);
        assert_eq!(budget.reserved(), 0);
    }

    #[tokio::test]
    async fn json_objects_and_arrays_are_charged_as_ops() {
        let budget = MemoryBudget::new(1 << 20);
        let json = |count: usize| parts(vec![b"{},".repeat(count)]);
        RequestMeter::json(json(1_000), Some(RequestBytes::new(&budget, &OverloadReporter::new(1))))
            .collect()
            .await
            .unwrap();
        RequestMeter::json(json(10_000), Some(RequestBytes::new(&budget, &OverloadReporter::new(1))))
            .collect()
            .await
            .unwrap_err();
        RequestMeter::json(json(10_000), None).collect().await.unwrap();
        assert_eq!(budget.reserved(), 0);
    }
}
