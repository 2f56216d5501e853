//! The interceptor that every etcd API request passes through, over gRPC or JSON.
//!
//! It knows the method table, but almost nothing about what the methods do. It counts requests by method and
//! outcome, acquires their permits from the [`AdmissionController`], rejects those that require a leader while there is
//! none, enforces deadlines, and ends streams on shutdown. Authentication is left to the services, because
//! etcd reports some validation errors first.

use std::convert::Infallible;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use hyper::header::HeaderName;
use hyper::{HeaderMap, Request, Response};
use kvorum_core::grpc_status::{no_leader, stopped, too_many_requests};
use kvorum_core::memory_budget::{FlowKey, MemoryBudget, Reservation, ResponseReservation};
use kvorum_core::overload_limit::LimitKind;
use kvorum_etcd_proto::{Method, method, take_gzip};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, watch};
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::{Code, Status};

use super::connection::{Connection, PendingResponse};
use super::lock_waiters::{WaitHandle, WaitState};
use super::metered_body::Metered;
use super::metrics::{BLOCKING_METHODS, GrpcMetrics, OTHER, code_name};
use super::prepaid_body::Prepayment;
use super::read_ahead::read_ahead;
use super::request_body::{AuthGate, RequestBytes, UploadMeter};
use super::request_context::RequestContext;
use super::request_message::{MessageLimits, inflate, read_message};
use super::request_stream::{RequestStream, whole_messages};
use super::response_body::{MeteredResponse, trailers};
use super::stream_backlog::StreamBacklog;
use crate::admission::connections::PreAuthPermit;
use crate::admission::controller::{AdmissionController, Api};
use crate::admission::request_metrics::RequestTimer;
use crate::admission::request_tracker::{RequestSource, TrackedRequest};
use crate::etcd_api::{Dispatch, MAX_STREAMED_BYTES, ResponseFuture};

/// The method whose request can grow much larger when decoded.
const TXN: &str = "/etcdserverpb.KV/Txn";

/// The stream that is a single read, and so counts against its user's in-flight limits.
const RANGE_STREAM: &str = "/etcdserverpb.KV/RangeStream";

/// The stream that does not wait behind other backlogged ones.
const LEASE_KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";

/// The login, which etcd's Go client repeats before it opens or reopens a stream.
const AUTHENTICATE: &str = "/etcdserverpb.Auth/Authenticate";

/// The gRPC probe, which may use the spare permits.
const HEALTH_CHECK: &str = "/grpc.health.v1.Health/Check";

/// The header with which a request requires a leader.
const HAS_LEADER: HeaderName = HeaderName::from_static("hasleader");

/// The exact message on which etcd's Go client retries a write, at its next endpoint. Use it only for a request
/// that has not reached its service, or the write could execute twice.
const NOT_EXECUTED: &str = "there is no connection available";

/// A request in flight, recorded in the metrics when dropped.
#[derive(Debug)]
struct InFlightRequest {
    timer: RequestTimer,
    name: &'static str,
    /// The permit of a stream on its connection.
    connection_permit: Option<OwnedSemaphorePermit>,
    /// Its permit on the node, unless it is unary and unauthenticated.
    permit: Option<Reservation>,
    /// Holds the permit instead, for a request that may block.
    wait_state: Option<Arc<Mutex<WaitState>>>,
    /// The memory of a stream's request, if the stream keeps it.
    body: Option<RequestBytes>,
    code: Option<Code>,
    tracked: Option<Arc<TrackedRequest>>,
}

impl InFlightRequest {
    /// Records the gRPC status from `headers` or trailers, if present.
    fn record_status(&mut self, headers: &HeaderMap) {
        if let Some(status) = headers.get(Status::GRPC_STATUS) {
            self.code = Some(Code::from_bytes(status.as_bytes()));
        }
    }
}

impl Drop for InFlightRequest {
    fn drop(&mut self) {
        // No status means that the client disconnected first.
        if let Some(code) = self.code {
            self.timer.outcome = code_name(code);
        }
        if let Some(tracked) = &self.tracked {
            tracked.finish(self.timer.outcome);
        }
    }
}

/// What the path of a request says about it.
#[derive(Clone, Copy)]
struct RequestKind {
    /// `None` if the path is not that of an etcd method.
    method: Option<&'static Method>,
    is_streaming: bool,
    is_probe: bool,
}

impl RequestKind {
    fn of(path: &str) -> Self {
        let method = method(path);
        // Non-etcd methods may stream (reflection does), and are cheap.
        let is_streaming = method.is_none_or(|method| method.client_streaming || method.server_streaming);
        Self { method, is_streaming, is_probe: path == HEALTH_CHECK }
    }

    /// Returns the name under which the request is counted.
    fn name(self) -> &'static str {
        self.method.map_or(OTHER, |method| method.path)
    }

    /// Returns whether the client sends a single message.
    fn has_one_request(self) -> bool {
        self.method.is_some_and(|method| !method.client_streaming)
    }
}

/// What an admitted request holds until its response is ready.
struct AdmittedRequest {
    in_flight: InFlightRequest,
    kind: RequestKind,
    caller: FlowKey,
    connection: Option<Connection>,
    /// The memory of the request, if it has a single message.
    bytes: Option<RequestBytes>,
}

/// What only the response of a stream needs.
struct StreamContext {
    termination: Termination,
    shared: Arc<Shared>,
}

impl AdmittedRequest {
    /// Attaches the request's permits to `response`, whose body then records the outcome.
    fn observe(mut self, mut response: Response<Body>, stream: Option<StreamContext>) -> Response<Body> {
        // The latency of a unary request excludes the time that its client takes to read.
        if !self.kind.is_streaming {
            self.in_flight.timer.stop();
        }
        let counted = response.extensions_mut().remove::<ResponseReservation>().unwrap_or_default();

        // A status in the headers means that no message follows.
        self.in_flight.record_status(response.headers());
        if self.in_flight.code.is_some() {
            return response;
        }

        response.map(|body| match stream {
            Some(stream) => Body::new(self.stream_body(body, counted, stream)),
            None => Body::new(self.unary_body(body, counted)),
        })
    }

    /// Wraps the body of a unary response, for which `counted` has been reserved.
    fn unary_body(self, body: Body, counted: ResponseReservation) -> ObservedBody {
        let Self { in_flight, connection, bytes, .. } = self;
        let pending_response = connection.as_ref().map(Connection::track_response);
        let body = MeteredResponse::new(body, in_flight.name, bytes, counted, connection);
        ObservedBody { body, in_flight, termination: None, backlog: None, pending_response }
    }

    /// Wraps the body of a stream's response, for which `counted` has been reserved.
    fn stream_body(self, body: Body, counted: ResponseReservation, stream: StreamContext) -> ObservedBody {
        let Self { in_flight, kind, caller, connection, bytes } = self;
        let StreamContext { termination, shared } = stream;
        let name = in_flight.name;
        let body = shared.metrics.count_sent(name, body);

        // A large read is charged to the memory budget instead, and times out if it waits.
        let needs_backlog_permit = !kind.is_probe && counted.budget().is_none();
        let backlog = if needs_backlog_permit && let Some(connection) = &connection {
            let permits = shared.admission.backlogged_streams.share_of(caller);
            Some(StreamBacklog::new(permits, connection.clone(), name == LEASE_KEEP_ALIVE))
        } else {
            None
        };

        // A stream's messages are not charged to the account of its request.
        drop(bytes);
        let body = MeteredResponse::new(body, name, None, counted, connection);
        ObservedBody { body, in_flight, termination: Some(termination), backlog, pending_response: None }
    }
}

/// Admits requests and passes them to the services. Clones share their counters.
#[derive(Clone)]
pub(in crate::etcd_api) struct Interceptor {
    shared: Arc<Shared>,
    /// Whether responses go to the JSON gateway for re-encoding instead of directly to the client.
    is_gateway: bool,
}

struct Shared {
    services: Dispatch,
    admission: Arc<AdmissionController>,
    metrics: Arc<GrpcMetrics>,
    /// Maximum size of a request message.
    max_message_bytes: usize,
    /// Timeout for receiving each 64 KiB of a unary request body.
    body_timeout: Duration,
    /// Returns whether a leader is confirmed, without contacting other nodes.
    has_leader: Box<dyn Fn() -> bool + Send + Sync>,
    /// Returns whether the node is taking over etcd's data.
    is_taking_over: Box<dyn Fn() -> bool + Send + Sync>,
    closed: watch::Sender<bool>,
}

impl Interceptor {
    /// Creates an interceptor in front of `services`.
    pub(in crate::etcd_api) fn new(
        services: Dispatch,
        admission: Arc<AdmissionController>,
        metrics: GrpcMetrics,
        max_message_bytes: usize,
        body_timeout: Duration,
        has_leader: impl Fn() -> bool + Send + Sync + 'static,
        is_taking_over: impl Fn() -> bool + Send + Sync + 'static,
    ) -> Self {
        let shared = Shared {
            services,
            admission,
            metrics: Arc::new(metrics),
            max_message_bytes,
            body_timeout,
            has_leader: Box::new(has_leader),
            is_taking_over: Box::new(is_taking_over),
            closed: watch::Sender::new(false),
        };
        Self { shared: Arc::new(shared), is_gateway: false }
    }

    /// Returns a clone for use by the JSON gateway, which re-encodes the responses.
    #[must_use]
    pub(in crate::etcd_api) fn for_gateway(&self) -> Self {
        Self { is_gateway: true, ..self.clone() }
    }

    /// Returns the node's admission controller.
    pub(in crate::etcd_api) fn admission(&self) -> &Arc<AdmissionController> {
        &self.shared.admission
    }

    /// Returns the request metrics.
    pub(in crate::etcd_api) fn metrics(&self) -> &Arc<GrpcMetrics> {
        &self.shared.metrics
    }

    /// Ends all streams and rejects new ones. Unary requests continue.
    pub(in crate::etcd_api) fn close(&self) {
        self.shared.closed.send_replace(true);
    }

    /// Passes an admitted request to its service. `bytes` is its memory, if it has a single message.
    fn dispatch(
        &self,
        mut request: Request<Body>,
        name: &'static str,
        caller: FlowKey,
        upload: UploadMeter,
        bytes: Option<&RequestBytes>,
    ) -> ResponseFuture {
        let is_gzip = take_gzip(request.headers_mut());
        if request.headers().get("grpc-encoding").is_some_and(|encoding| encoding != "identity") {
            let status = Status::unimplemented(
                "etcdserver: the request's encoding is not supported; use gzip or none",
            );
            return Box::pin(async move { Ok(status.into_http()) });
        }

        // A JSON body has already passed a gate.
        let gate = if self.is_gateway { AuthGate::default() } else { RequestContext::auth_gate(&request) };
        let (mut head, body) = request.into_parts();
        let Some(bytes) = bytes else {
            let mut body = self.meter_stream(body, name, caller, upload, gate, is_gzip);
            // Health and reflection are a library's services, and read their bodies themselves.
            if method(name).is_some() {
                head.extensions.insert(RequestStream::new(std::mem::take(&mut body)));
            }
            return self.shared.services.call(Request::from_parts(head, body));
        };

        // A single message is read in full, within its limits, before the service sees it.
        let shared = Arc::clone(&self.shared);
        let prepayment = self.prepayment(caller, bytes, upload.preauth_permit().is_some());
        let own_limit = method(name).and_then(Method::max_request_bytes).unwrap_or(usize::MAX);
        let limits = MessageLimits {
            gate,
            upload,
            prepayment,
            max_bytes: shared.max_message_bytes.min(own_limit),
            is_gzip,
            is_txn: name == TXN,
        };
        Box::pin(async move {
            match read_message(body, limits).await {
                Ok(message) => {
                    shared.services.call(Request::from_parts(head, Body::new(Full::new(message)))).await
                }
                Err(status) => Ok(status.into_http()),
            }
        })
    }

    /// Wraps the body of a request stream, so that its messages are counted, charged to `caller` and decompressed.
    fn meter_stream(
        &self,
        body: Body,
        name: &'static str,
        caller: FlowKey,
        upload: UploadMeter,
        gate: AuthGate,
        is_gzip: bool,
    ) -> Body {
        let admission = self.admission();
        let preauth_permit = upload.preauth_permit().cloned();
        let account = || RequestBytes::new(&admission.streamed.share_of(caller), &admission.overload);

        let body = Body::new(Metered { body: gate.guard(body, None), meter: upload });
        let mut body = Body::new(self.metrics().count_received(name, body));

        // A compressed message is charged both as it arrives and decompressed.
        if is_gzip {
            body = inflate(whole_messages(body, account()), MAX_STREAMED_BYTES, gate, preauth_permit);
        }
        whole_messages(read_ahead(body, account()), account())
    }

    /// Returns the means to reserve memory for a large request that is charged to `bytes`.
    pub(in crate::etcd_api) fn prepayment(
        &self,
        caller: FlowKey,
        bytes: &RequestBytes,
        is_unauthenticated: bool,
    ) -> Prepayment {
        Prepayment {
            bytes: bytes.clone(),
            admission: Arc::clone(self.admission()),
            caller,
            body_timeout: self.shared.body_timeout,
            is_unauthenticated,
        }
    }

    /// Rejects a request that this node cannot serve at present.
    fn check_available(&self, kind: RequestKind, headers: &HeaderMap) -> Result<(), Status> {
        if kind.method.is_some() && (self.shared.is_taking_over)() {
            return Err(self.takeover_rejection(kind.is_streaming));
        }
        self.check_leader(kind, headers)
    }

    /// Rejects a unary request that requires a leader while there is none. Streams survive an election, and
    /// are ended by their services. A login waits for the election too: it inherits the header from its stream, which
    /// the client would give up on "no leader".
    fn check_leader(&self, kind: RequestKind, headers: &HeaderMap) -> Result<(), Status> {
        let survives_election = kind.is_streaming || kind.name() == AUTHENTICATE;
        if !survives_election && requires_leader(headers) && !(self.shared.has_leader)() {
            Err(no_leader())
        } else {
            Ok(())
        }
    }

    /// Returns the status for a request to a member that is taking over etcd's data, while others may serve.
    /// It must not be "no leader", on which etcd's Go client gives up its watches and leases.
    fn takeover_rejection(&self, is_streaming: bool) -> Status {
        if is_streaming || self.is_gateway {
            return Status::unavailable("etcdserver: this member is taking over etcd's data; see its log");
        }
        Status::unavailable(NOT_EXECUTED)
    }

    /// Starts the metrics for a request, and its tracking if enabled.
    fn begin(
        &self,
        name: &'static str,
        is_streaming: bool,
        request_context: &mut RequestContext,
    ) -> InFlightRequest {
        self.track(name, is_streaming, request_context);
        let tracked = request_context.tracked.clone();
        InFlightRequest {
            timer: self.metrics().begin(name),
            name,
            connection_permit: None,
            permit: None,
            wait_state: None,
            body: None,
            code: None,
            tracked,
        }
    }

    /// Starts tracking a request, unless it is already tracked.
    fn track(&self, name: &'static str, is_streaming: bool, request_context: &mut RequestContext) {
        if let (Some(tracker), None) = (&self.admission().tracker, &request_context.tracked) {
            let is_streaming = is_streaming && name != RANGE_STREAM;
            let source = RequestSource { name: if self.is_gateway { "json" } else { "grpc" }, is_streaming };
            let traceparent = request_context.traceparent.as_ref().map(AsRef::as_ref);
            let tracked = tracker.begin(source, || name.into(), request_context.client.addr, traceparent);
            tracked.record_principal(|| request_context.principal().cloned());
            request_context.tracked = Some(tracked);
        }
    }

    /// Acquires the in-flight permit for a unary request. Unauthenticated requests use the pre-auth pool
    /// instead, leaving these permits to others.
    fn acquire_permit(
        &self,
        name: &str,
        request_context: &RequestContext,
    ) -> Result<Option<Reservation>, Status> {
        if request_context.preauth_permit().is_some() {
            return Ok(None);
        }
        let permit = self.admission().admit_headers(Api::Etcd, request_context.flow_key(), "POST", name);
        permit.map(Some).map_err(|_| too_many_requests(LimitKind::InflightRequests))
    }

    /// Admits the body of a JSON request, which is read before the request reaches the interceptor.
    ///
    /// # Errors
    /// An overload status if no permit is available or the user exceeds its in-flight limits. The request is
    /// then counted as rejected.
    pub(in crate::etcd_api) fn admit_json_body(
        &self,
        method: &Method,
        request_context: &mut RequestContext,
    ) -> Result<UploadMeter, Status> {
        let json = self.for_gateway();
        let is_streaming = method.client_streaming || method.server_streaming;
        json.track(method.path, is_streaming, request_context);

        let admitted = UploadMeter::from_context(request_context).and_then(|upload| {
            let mut upload = upload.unwrap_or_default();
            upload.permit = if method.client_streaming {
                None
            } else {
                self.acquire_permit(method.path, request_context)?
            };
            Ok(upload)
        });

        // A rejected request never reaches `call`, so count it here.
        admitted.inspect_err(|status| {
            json.begin(method.path, is_streaming, request_context).code = Some(status.code());
        })
    }

    /// Counts a request and acquires its permits. Returns them with its body's meter and its pre-auth permit.
    ///
    /// # Errors
    /// The status with which the request is rejected. It is then counted with that outcome.
    fn accept(
        &self,
        request: &mut Request<Body>,
        kind: RequestKind,
    ) -> Result<(AdmittedRequest, UploadMeter, Option<Arc<PreAuthPermit>>), Status> {
        let header_bytes: usize =
            request.headers().iter().map(|(name, value)| name.as_str().len() + value.len()).sum();
        let available = self.check_available(kind, request.headers());

        // A JSON request has an account already, in which the memory for this body is reserved.
        let json_bytes: Option<RequestBytes> = request.extensions_mut().remove();
        let request_context: &mut RequestContext =
            request.extensions_mut().get_mut().expect("every request has a context");
        let connection = request_context.connection.clone();
        let caller = request_context.flow_key();
        let budget = self.admission().memory_of(caller);
        let bytes = if kind.has_one_request() {
            Some(json_bytes.unwrap_or_else(|| RequestBytes::new(&budget, &self.admission().overload)))
        } else {
            None
        };

        // Start counting before anything can fail, so that rejections are counted too.
        let mut in_flight = self.begin(kind.name(), kind.is_streaming, request_context);
        let upload = self
            .admit(&mut in_flight, bytes.as_ref(), kind.is_streaming, kind.is_probe, request_context)
            .and(available)
            .and_then(|()| self.charge(header_bytes, &budget, request_context))
            .inspect_err(|status| in_flight.code = Some(status.code()))?;

        let preauth_permit = request_context.preauth_permit().cloned();
        Ok((AdmittedRequest { in_flight, kind, caller, connection, bytes }, upload, preauth_permit))
    }

    /// Reserves the memory of a request's headers in `budget`, and returns the meter for its body.
    fn charge(
        &self,
        header_bytes: usize,
        budget: &Arc<MemoryBudget>,
        request_context: &mut RequestContext,
    ) -> Result<UploadMeter, Status> {
        let Some(reserved) = budget.reserve_response(header_bytes) else {
            return Err(RequestBytes::new(budget, &self.admission().overload).overloaded());
        };
        request_context.header_bytes = reserved;

        // A JSON body has already been charged in its original encoding.
        if self.is_gateway {
            return Ok(UploadMeter::default());
        }
        Ok(UploadMeter::from_context(request_context)?.unwrap_or_default())
    }

    /// Acquires the request's permit, and for a stream also one of its connection. `body` is its memory.
    fn admit(
        &self,
        in_flight: &mut InFlightRequest,
        body: Option<&RequestBytes>,
        is_streaming: bool,
        is_probe: bool,
        request_context: &mut RequestContext,
    ) -> Result<(), Status> {
        if is_streaming {
            self.admit_stream(in_flight, body, is_probe, request_context)
        } else {
            self.admit_unary(in_flight, body, request_context)
        }
    }

    /// Acquires a stream's permits on the node and on its connection. `body` is the memory of its request.
    fn admit_stream(
        &self,
        in_flight: &mut InFlightRequest,
        body: Option<&RequestBytes>,
        is_probe: bool,
        request_context: &RequestContext,
    ) -> Result<(), Status> {
        if *self.shared.closed.borrow() {
            return Err(stopped());
        }

        // An unauthenticated stream needs a permit too, because it leaves the pre-auth pool once it authenticates.
        let admission = self.admission();
        let path = if is_probe { HEALTH_CHECK } else { in_flight.name };
        in_flight.permit = Some(admission.admit_stream(request_context.flow_key(), path)?);
        if in_flight.name == RANGE_STREAM {
            in_flight.body = body.cloned();
        }
        if let Some(connection) = &request_context.connection {
            in_flight.connection_permit = Some(connection.acquire_long_running(&admission.overload)?);
        }
        Ok(())
    }

    /// Acquires a unary request's permit. `body` is its memory.
    fn admit_unary(
        &self,
        in_flight: &mut InFlightRequest,
        body: Option<&RequestBytes>,
        request_context: &mut RequestContext,
    ) -> Result<(), Status> {
        let permit = self.acquire_permit(in_flight.name, request_context)?;
        if !BLOCKING_METHODS.contains(&in_flight.name) {
            in_flight.permit = permit;
            return Ok(());
        }

        // The service of a request that blocks exchanges its permit and memory for a waiting permit.
        let wait_state = in_flight
            .wait_state
            .insert(Arc::new(Mutex::new(WaitState::InFlight { _permit: permit, body: body.cloned() })));
        request_context.waiting = Some(WaitHandle {
            state: Arc::downgrade(wait_state),
            admission: Arc::clone(self.admission()),
            connection: request_context.connection.clone(),
            closed: self.shared.closed.subscribe(),
            tracked: in_flight.tracked.clone(),
        });
        Ok(())
    }
}

impl Service<Request<Body>> for Interceptor {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let kind = RequestKind::of(request.uri().path());
        self.metrics().record_client_version(kind.is_streaming, request.headers());

        let (admitted, upload, preauth_permit) = match self.accept(&mut request, kind) {
            Ok(admitted) => admitted,
            Err(status) => return Box::pin(async move { Ok(status.into_http()) }),
        };

        // A stream outlives its service's future, so its body must watch for shutdown, the deadline and eviction.
        let deadline = deadline(request.headers());
        let stream = kind.is_streaming.then(|| StreamContext {
            termination: termination(self.shared.closed.subscribe(), deadline, preauth_permit.clone()),
            shared: Arc::clone(&self.shared),
        });

        let future = self.dispatch(request, kind.name(), admitted.caller, upload, admitted.bytes.as_ref());
        let future = until_evicted(future, preauth_permit);
        Box::pin(async move {
            let response = until_deadline(future, deadline).await;
            Ok(admitted.observe(response, stream))
        })
    }
}

/// Ends an unauthenticated request with a status if it is evicted before its response is ready.
fn until_evicted(future: ResponseFuture, preauth_permit: Option<Arc<PreAuthPermit>>) -> ResponseFuture {
    if preauth_permit.is_none() {
        return future;
    }
    Box::pin(async move {
        tokio::select! {
            biased;
            status = evicted(preauth_permit) => Ok(status.into_http()),
            response = future => response,
        }
    })
}

/// Waits for a response, but no longer than the client's `deadline`.
async fn until_deadline(future: ResponseFuture, deadline: Option<Duration>) -> Response<Body> {
    let Ok(response) = match deadline {
        None => future.await,
        Some(deadline) => tokio::time::timeout(deadline, future)
            .await
            .unwrap_or_else(|_| Ok(deadline_exceeded().into_http())),
    };
    response
}

/// Resolves with the status at which a stream must be ended early.
type Termination = Pin<Box<dyn Future<Output = Status> + Send>>;

/// Ends a stream on shutdown, at the client's deadline, or on eviction from the pre-auth pool.
fn termination(
    mut closed: watch::Receiver<bool>,
    deadline: Option<Duration>,
    preauth_permit: Option<Arc<PreAuthPermit>>,
) -> Termination {
    let deadline = deadline.map(tokio::time::sleep);
    Box::pin(async move {
        let expired = async {
            match deadline {
                Some(deadline) => deadline.await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            // The sender lives as long as the interceptor, so a dropped sender also means closed.
            _ = closed.wait_for(|closed| *closed) => stopped(),
            () = expired => deadline_exceeded(),
            status = evicted(preauth_permit) => status,
        }
    })
}

/// Waits until the request is evicted from the pre-auth pool. Never completes for an authenticated request.
async fn evicted(preauth_permit: Option<Arc<PreAuthPermit>>) -> Status {
    match preauth_permit {
        Some(preauth_permit) => preauth_permit.evicted().await,
        None => std::future::pending().await,
    }
    too_many_requests(LimitKind::Unauthenticated)
}

fn deadline_exceeded() -> Status {
    Status::deadline_exceeded("context deadline exceeded")
}

/// A response body that records the request's outcome.
struct ObservedBody {
    body: MeteredResponse<Body>,
    in_flight: InFlightRequest,
    /// Set only for streams, which can be ended early.
    termination: Option<Termination>,
    backlog: Option<StreamBacklog>,
    /// Set only for unary responses, which the client is expected to read promptly.
    pending_response: Option<PendingResponse>,
}

impl HttpBody for ObservedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.in_flight.code.is_some() {
            return Poll::Ready(None);
        }
        if let Some(pending_response) = &mut self.pending_response {
            pending_response.progress();
        }

        // A stream may be ended early. If it needs a backlog permit, it produces nothing without one.
        if let Some(termination) = &mut self.termination
            && let Poll::Ready(status) = termination.as_mut().poll(context)
        {
            self.in_flight.code = Some(status.code());
            // Cannot fail: the message is plain text, and there is no metadata.
            return Poll::Ready(Some(trailers(&status)));
        }
        if let Some(backlog) = &mut self.backlog
            && let Err(status) = ready!(backlog.poll_permit(context))
        {
            self.in_flight.code = Some(status.code());
            return Poll::Ready(Some(trailers(&status)));
        }

        // The stream keeps that permit only while it has something to send.
        let frame = Pin::new(&mut self.body).poll_frame(context);
        if let Some(backlog) = &mut self.backlog {
            match &frame {
                Poll::Ready(Some(Ok(frame))) => backlog.record_sent(frame.data_ref().map_or(0, Bytes::len)),
                Poll::Ready(_) | Poll::Pending => backlog.record_idle(),
            }
        }

        // The trailers, an error or the end of the body give the outcome.
        let frame = ready!(frame);
        match &frame {
            Some(Ok(frame)) => {
                if let Some(trailers) = frame.trailers_ref() {
                    self.in_flight.record_status(trailers);
                }
            }
            Some(Err(status)) => self.in_flight.code = Some(status.code()),
            None => self.in_flight.code = Some(Code::Ok),
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        // The outcome is known only once the body has been read to its end.
        self.in_flight.code.is_some()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Returns whether a request with these `headers` requires a leader.
pub(in crate::etcd_api) fn requires_leader(headers: &HeaderMap) -> bool {
    headers.get(HAS_LEADER).is_some_and(|value| value == "true")
}

/// Parses the client's `grpc-timeout`: up to eight digits and a unit.
///
/// A malformed value means no deadline here. The client still enforces its own.
pub(in crate::etcd_api) fn deadline(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get("grpc-timeout")?.to_str().ok()?;
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if digits.len() > 8 || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let amount: u64 = digits.parse().ok()?;
    Some(match unit {
        "H" => Duration::from_secs(amount * 3_600),
        "M" => Duration::from_secs(amount * 60),
        "S" => Duration::from_secs(amount),
        "m" => Duration::from_millis(amount),
        "u" => Duration::from_micros(amount),
        "n" => Duration::from_nanos(amount),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use kvorum_core::memory_budget::MemoryBudget;

    use super::super::metrics::tests::RequestCount;
    use super::*;
    use crate::admission::controller::EXEMPT_ROUTES;

    fn interceptor(has_leader: bool) -> Interceptor {
        let admission = crate::etcd_api::tests::admission(2, &MemoryBudget::new(1 << 20));
        let metrics = GrpcMetrics::new(&admission, false);
        Interceptor::new(
            Dispatch::default(),
            admission,
            metrics,
            1 << 10,
            Duration::from_secs(1),
            move || has_leader,
            || false,
        )
    }

    fn headers(name: &'static str, value: &str) -> HeaderMap {
        HeaderMap::from_iter([(HeaderName::from_static(name), value.as_bytes().try_into().unwrap())])
    }

    #[test]
    fn grpc_timeout_parses_all_units_and_ignores_malformed() {
        let parse = |text| deadline(&headers("grpc-timeout", text));
        assert_eq!(parse("2H"), Some(Duration::from_secs(7_200)));
        assert_eq!(parse("99999999H"), Some(Duration::from_secs(99_999_999 * 3_600)));
        assert_eq!(parse("3M"), Some(Duration::from_secs(180)));
        assert_eq!(parse("4S"), Some(Duration::from_secs(4)));
        assert_eq!(parse("5m"), Some(Duration::from_millis(5)));
        assert_eq!(parse("6u"), Some(Duration::from_micros(6)));
        assert_eq!(parse("7n"), Some(Duration::from_nanos(7)));
        for text in ["", "S", "5", "5s", "-5S", "+5S", "123456789S", "5 S", "ü"] {
            assert_eq!(parse(text), None, "{text:?}");
        }
        assert_eq!(deadline(&HeaderMap::new()), None);
    }

    #[test]
    fn require_leader_rejects_unary_request_without_leader() {
        let require_leader = headers("hasleader", "true");
        let txn = RequestKind::of(TXN);
        let error = interceptor(false).check_leader(txn, &require_leader).unwrap_err();
        assert_eq!((error.code(), error.message()), (Code::Unavailable, "etcdserver: no leader"));
        interceptor(true).check_leader(txn, &require_leader).unwrap();
        interceptor(false).check_leader(RequestKind::of(LEASE_KEEP_ALIVE), &require_leader).unwrap();
        interceptor(false).check_leader(txn, &headers("hasleader", "false")).unwrap();
        interceptor(false).check_leader(txn, &HeaderMap::new()).unwrap();
    }

    #[test]
    fn login_that_requires_a_leader_waits_for_the_election() {
        let login = RequestKind::of("/etcdserverpb.Auth/Authenticate");
        interceptor(false).check_leader(login, &headers("hasleader", "true")).unwrap();
    }

    #[test]
    fn special_cased_methods_exist() {
        assert!(BLOCKING_METHODS.iter().chain([&TXN]).all(|path| method(path).is_some()));
        for (begin, end) in
            EXEMPT_ROUTES.iter().filter(|(begin, _)| begin.contains('.') && *begin != HEALTH_CHECK)
        {
            let matching = kvorum_etcd_proto::METHODS
                .iter()
                .filter(|it| it.path.starts_with(begin) && it.path.ends_with(end));
            assert_eq!(matching.count(), 1, "{begin}{end}");
        }
    }

    #[test]
    fn permits_are_released_and_outcomes_counted_once() {
        let interceptor = interceptor(true);
        let path = "/etcdserverpb.KV/Put";
        let admit = |name, is_streaming| {
            let request_context = &mut RequestContext::new(
                crate::admission::client_info::Client::default(),
                None,
                None,
                &HeaderMap::new(),
            );
            let mut call = interceptor.begin(name, is_streaming, request_context);
            interceptor
                .admit(&mut call, None, is_streaming, false, request_context)
                .inspect_err(|status| call.code = Some(status.code()))?;
            Ok::<_, Status>(call)
        };
        let one = admit(path, false).unwrap();
        let mut two = admit(path, false).unwrap();
        let error = admit(path, false).unwrap_err();
        assert_eq!(
            (error.code(), error.message()),
            (Code::ResourceExhausted, "etcdserver: too many requests")
        );
        assert_eq!(error.metadata().get("kvorum-limit").unwrap(), "inflight_requests");
        let revoke = "/etcdserverpb.Lease/LeaseRevoke";
        drop(admit(revoke, false).expect("lease revocation is exempt"));
        admit(OTHER, true).unwrap().code = Some(Code::Ok);
        assert_eq!(interceptor.metrics().inflight(), 2);
        two.code = Some(Code::Ok);
        drop((one, two));
        assert_eq!(interceptor.metrics().inflight(), 0);
        let count = |method, code| RequestCount { method, code, count: 1 };
        assert_eq!(
            interceptor.metrics().counts(),
            [
                count(path, Code::Ok),
                count(path, Code::Cancelled),
                count(path, Code::ResourceExhausted),
                count(revoke, Code::Cancelled),
                count(OTHER, Code::Ok)
            ]
        );
    }
}
