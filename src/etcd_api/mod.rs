//! The etcd v3 API server, over gRPC and the JSON gateway.
//!
//! [`EtcdApi`] handles every request, whether it arrives on this module's listener ([`GrpcServer`]) or is
//! passed in as JSON by the HTTP server. All requests go through the same `interceptor`, so they are counted
//! and limited alike.
//!
//! Three guarantees hold whatever a client sends:
//!
//! 1. Connections that send nothing or garbage are dropped, as are those whose client has vanished. The
//!    number of connections is limited, and so are the streams and headers of each.
//! 2. Memory is bounded by the messages in flight: nothing is read ahead of them, and a client that does not
//!    read its responses exerts backpressure.
//! 3. Shutdown waits for unary requests, and ends streams with a status that makes clients fail over.
//!    Whatever remains is closed at the deadline.
//!
//! A request passes through `server` → `interceptor` (admitted by `admission/controller.rs`, counted by
//! `metrics`, its bytes metered by `request_body` and `response_body`) → `dispatch` → `services`. Before
//! that, `h2_authority_fix` and `inflate.rs` in `crates/etcd-proto` normalize unusual requests. The service
//! traits, their JSON mapping, the routes and the method table are generated from the definitions in that
//! crate.

mod grpc;
mod health;
pub mod services;
mod websocket;
mod whole_lines;

#[cfg(test)]
mod tests;

use std::convert::Infallible;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Either, Full};
use hyper::body::Body as _;
use hyper::header::{self, HeaderValue};
use hyper::{Request, Response, StatusCode, Version};
use kvorum_etcd_proto::gateway::{
    self, BodyRejection, Gateway, GatewayLimits, PartialRequestHook, TimeoutBody,
};
use kvorum_etcd_proto::{FILE_DESCRIPTOR_SET, method_at};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{Service as _, StdError};

pub use grpc::dispatch::Dispatch;
use grpc::interceptor::Interceptor;
pub use grpc::listener::Listener;
use grpc::metered_body::Metered;
pub use grpc::metrics::GrpcMetrics;
use grpc::prepaid_body::PrepaidBody;
use grpc::request_body::{RequestBytes, RequestMeter, UploadMeter};
use grpc::request_context::RequestContext;
pub use grpc::server::{GrpcServer, ServerOptions};
pub use health::HealthSource;
use health::{Health, Probe};

use crate::admission::client_info::Client;
use crate::admission::controller::AdmissionController;
pub use crate::admission::controller::MAX_STREAMED_BYTES;
use crate::admission::cors::{CorsRequest, Origin, OriginError, OriginPolicy};

/// Maximum size of a health or reflection request, which holds only names. Their streams keep its buffer, uncounted.
const MAX_LIBRARY_REQUEST_BYTES: usize = 4 << 10;

/// The etcd version whose API is served, as reported by `/version` and `Status`.
pub const ETCD_VERSION: &str = kvorum_config::ETCD_VERSION;

/// Allowance for a message's encoding overhead on top of the request size: field tags, headers, and the keys
/// of operations.
const MESSAGE_OVERHEAD_BYTES: usize = 512 << 10;

/// Returns the largest message that a service must decode, so that a request slightly above
/// `max_request_bytes` gets etcd's error rather than the decoder's.
///
/// Pass it to each service's `max_decoding_message_size`.
pub fn max_message_bytes(max_request_bytes: usize) -> usize {
    max_request_bytes.saturating_add(MESSAGE_OVERHEAD_BYTES)
}

/// Resource limits and the CORS policy of the etcd API.
#[derive(Clone)]
pub struct EtcdOptions {
    /// Maximum request size.
    pub max_request_bytes: usize,
    /// The node's admission controller.
    pub admission: Arc<AdmissionController>,
    /// Timeout for receiving each 64 KiB of a unary request body.
    pub body_timeout: Duration,
    /// The CORS policy.
    pub origins: Arc<OriginPolicy>,
    /// Whether `/metrics` includes request latency histograms.
    pub extensive_metrics: bool,
    /// Whether etcd's client ports serve the JSON gateway. The HTTP port always does, because the CLI and the console
    /// log in and manage users through it.
    pub serves_gateway: bool,
}

/// The body of a request or response carried by the HTTP server.
type GatewayBody = UnsyncBoxBody<Bytes, io::Error>;

/// Handler for JSON gateway requests, expressed in plain HTTP types. A response that holds memory until it has been
/// read has its `Arc<MemoryBudget>` as an extension.
pub type JsonHandler = Arc<
    dyn Fn(Client, Request<GatewayBody>) -> Pin<Box<dyn Future<Output = Response<GatewayBody>> + Send>>
        + Send
        + Sync,
>;

/// A pending response.
pub type ResponseFuture = Pin<Box<dyn Future<Output = Result<Response<Body>, Infallible>> + Send>>;

/// Everything served to etcd clients. Cheap to clone; clones share the interceptor.
#[derive(Clone)]
pub struct EtcdApi {
    interceptor: Interceptor,
    gateway: Gateway<Interceptor>,
    health: Arc<dyn HealthSource>,
    origins: Arc<OriginPolicy>,
    serves_gateway: bool,
}

impl EtcdApi {
    /// Serves `services`, together with reflection and health checks based on `health`.
    pub fn new(services: Dispatch, health: Arc<dyn HealthSource>, options: EtcdOptions) -> Self {
        let v1 = reflection().build_v1().expect("the descriptors were compiled with this crate");
        let v1alpha = reflection().build_v1alpha().expect("the descriptors were compiled with this crate");
        let services = services
            .with(Health::server(Arc::clone(&health)).max_decoding_message_size(MAX_LIBRARY_REQUEST_BYTES))
            .with(v1.max_decoding_message_size(MAX_LIBRARY_REQUEST_BYTES))
            .with(v1alpha.max_decoding_message_size(MAX_LIBRARY_REQUEST_BYTES));

        let limit = max_message_bytes(options.max_request_bytes);
        let metrics = GrpcMetrics::new(&options.admission, options.extensive_metrics);
        let node = Arc::clone(&health);
        let has_leader = move || node.has_leader();
        let node = Arc::clone(&health);
        let is_taking_over = move || node.is_taking_over();
        let interceptor = Interceptor::new(
            services,
            options.admission,
            metrics,
            limit,
            options.body_timeout,
            has_leader,
            is_taking_over,
        );

        // The gateway translates JSON to gRPC, and passes it through the same interceptor.
        let limits = GatewayLimits {
            max_message_bytes: limit,
            max_streamed_bytes: 2 * MAX_STREAMED_BYTES,
            // Base64 expands three bytes to four, and field names and quotes add more.
            max_document_bytes: limit.saturating_mul(2),
        };
        let gateway = Gateway::new(interceptor.for_gateway(), limits);

        Self {
            interceptor,
            gateway,
            health,
            origins: options.origins,
            serves_gateway: options.serves_gateway,
        }
    }

    /// Handles one request: gRPC, JSON gateway, or a health or version probe.
    ///
    /// The future is boxed because the connection moves it several times.
    fn handle<B>(&self, request: Request<B>) -> ResponseFuture
    where
        B: hyper::body::Body<Data = Bytes> + Send + 'static,
        B::Error: Into<StdError>,
    {
        // No origin check is needed: browsers do not use HTTP/2 without TLS, and other clients may use any
        // host name.
        if request.version() >= Version::HTTP_2 && is_grpc(&request) {
            return self.interceptor.clone().call(request.map(Body::new));
        }

        match check_origin(&self.origins, &request) {
            Ok(Origin::Direct | Origin::SameOrigin) => self.route(request),
            Ok(Origin::CrossOrigin(cors)) => {
                let future = if cors.is_preflight {
                    self.respond(&request, Response::default())
                } else {
                    self.route(request)
                };
                with_cors_headers(future, cors)
            }
            Err(error) => {
                let mut response = gateway::error_response(&Status::permission_denied(error.to_string()));
                if let OriginError::NotWhitelisted(_) = error {
                    *response.status_mut() = StatusCode::MISDIRECTED_REQUEST;
                }
                self.respond(&request, response)
            }
        }
    }

    /// Logs a `request` that reaches no RPC, and returns its `response`.
    fn respond<B>(&self, request: &Request<B>, response: Response<Body>) -> ResponseFuture {
        // A WebSocket is logged as its RPC.
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            self.log_unrouted(request, response.status());
        }
        Box::pin(std::future::ready(Ok(response)))
    }

    fn log_unrouted<B>(&self, request: &Request<B>, status: StatusCode) {
        if let Some(tracker) = &self.interceptor.admission().tracker {
            let context @ RequestContext { client, traceparent, .. } =
                RequestContext::from_extensions(request.extensions());
            let api = if is_grpc(request) { "grpc" } else { "json" };
            let line = [request.method().as_str(), request.uri().path(), status.as_str()];
            tracker.log_unrouted(
                api,
                line,
                client.addr,
                traceparent.as_ref().map(AsRef::as_ref),
                context.principal(),
                None,
            );
        }
    }

    /// Handles an HTTP/1.1 or non-gRPC request that has passed the origin check.
    fn route<B>(&self, request: Request<B>) -> ResponseFuture
    where
        B: hyper::body::Body<Data = Bytes> + Send + 'static,
        B::Error: Into<StdError>,
    {
        if is_grpc(&request) {
            return self.interceptor.clone().call(request.map(Body::new));
        }

        match Probe::from_request(&request) {
            Some(probe) => {
                let health = Arc::clone(&self.health);
                let metrics = Arc::clone(self.metrics());
                Box::pin(async move { Ok(probe.respond(health, &metrics).await) })
            }
            None if !self.serves_gateway => self.respond(&request, unknown_path()),
            None if request.version() == Version::HTTP_11 => {
                let caller = RequestContext::from_extensions(request.extensions()).flow_key();
                let interceptor = self.interceptor.clone();
                let response = self.json(request);
                Box::pin(async move {
                    let response = response.await?;
                    if response.body().size_hint().exact().is_some() {
                        return Ok(response);
                    }
                    Ok(whole_lines::join_response(
                        response,
                        interceptor.admission().json_lines.share_of(caller),
                    ))
                })
            }
            None => self.json(request),
        }
    }

    /// Handles a request on a listener that serves only probes.
    fn probe<B>(&self, request: &Request<B>) -> ResponseFuture {
        let health = Arc::clone(&self.health);
        let metrics = Arc::clone(self.metrics());
        let probe = Probe::from_request(request).map(Probe::without_secrets);
        Box::pin(async move {
            let Some(probe) = probe else { return Ok(unknown_path()) };
            Ok(probe.respond(health, &metrics).await)
        })
    }

    /// Handles a JSON gateway request, regardless of its content type.
    fn json<B>(&self, mut request: Request<B>) -> ResponseFuture
    where
        B: hyper::body::Body<Data = Bytes> + Send + 'static,
        B::Error: Into<StdError>,
    {
        let path = request.uri().path();
        if !path.starts_with("/v3/") && !path.starts_with("/v3beta/") {
            return self.respond(&request, unknown_path());
        }
        let method = method_at(path);
        if method.is_none() {
            self.log_unrouted(&request, StatusCode::NOT_FOUND);
        }

        // The gateway reads the body before the interceptor sees the request, so the body is admitted here.
        let request_context: &mut RequestContext =
            request.extensions_mut().get_mut().expect("every request has a context");
        let admitted = match method {
            Some(method) => self.interceptor.admit_json_body(method, request_context),
            None => Ok(UploadMeter::default()),
        };
        let meter = match admitted {
            Ok(upload) => upload,
            Err(status) => return Box::pin(async move { Ok(gateway::error_response(&status)) }),
        };
        let caller = request_context.flow_key();
        let tracked = request_context.tracked.clone();

        // A single request is charged to the memory budget. A stream of requests is charged for its unfinished one.
        let admission = self.interceptor.admission();
        let bytes = RequestBytes::new(&admission.memory_of(caller), &admission.overload);
        let has_one_request = method.is_some_and(|method| !method.client_streaming);
        let counted = has_one_request.then_some(bytes);
        let is_unary = method.is_some_and(|method| !method.server_streaming);
        let budget = is_unary.then(|| admission.memory_of(caller));
        let mut gateway = self.gateway.clone();
        if counted.is_none() {
            let unfinished = RequestBytes::new(&admission.streamed.share_of(caller), &admission.overload);
            gateway = gateway
                .with_partial_hook(PartialRequestHook(Arc::new(move |bytes| unfinished.resize(bytes))));
        }

        let gate = RequestContext::auth_gate(&request);
        let max_bytes = gateway.limits().max_document_bytes;
        let prepayment = counted.as_ref().map(|bytes| {
            // The interceptor continues with the same account.
            request.extensions_mut().insert(bytes.clone());
            self.interceptor.prepayment(caller, bytes, meter.preauth_permit().is_some())
        });
        // A stream of requests may be idle indefinitely.
        let timeout = prepayment.as_ref().map(|prepayment| prepayment.body_timeout);

        Box::pin(async move {
            let request = request.map(|body| {
                let length = body.size_hint().exact();
                // The timeout is the innermost layer, because the others wait for the server, not for the client.
                let body = match timeout {
                    Some(timeout) => Either::Left(TimeoutBody::new(body, timeout).map_err(BodyRejection)),
                    None => Either::Right(body),
                };
                let body =
                    PrepaidBody::json(Box::pin(gate.guard(body, timeout)), length, prepayment, max_bytes);
                Metered { body: RequestMeter::json(body, counted), meter }
            });
            let mut response = gateway.handle(request).await;

            // A long response holds memory there until it has been read.
            if let Some(budget) = budget
                && response.body().size_hint().exact().is_none()
            {
                response.extensions_mut().insert(budget);
            }

            // A request whose body was rejected never reached the interceptor.
            if let Some(tracked) = tracked
                && !response.status().is_success()
            {
                tracked.finish(response.status().as_str());
            }
            Ok(response)
        })
    }

    /// Returns the JSON gateway handler, for a server that manages its own connections.
    pub fn json_handler(&self) -> JsonHandler {
        let api = self.clone();
        Arc::new(move |client, mut request| {
            let auth_state = request.extensions_mut().remove().flatten();
            let request_context = RequestContext::new(client, None, auth_state, request.headers());
            request.extensions_mut().insert(request_context);
            let api = api.clone();
            Box::pin(async move {
                let Ok(response) = api.json(request).await;
                response.map(|body| body.map_err(io::Error::other).boxed_unsync())
            })
        })
    }

    /// Returns the request metrics.
    pub fn metrics(&self) -> &Arc<GrpcMetrics> {
        self.interceptor.metrics()
    }

    /// Ends all streams, including those carried by the HTTP server, and rejects new ones.
    pub fn close(&self) {
        self.interceptor.close();
    }
}

/// Marks the response to a path that is not part of etcd's API. The server adds which port the client has
/// reached.
#[derive(Debug, Clone, Copy)]
struct UnknownPath;

/// Builds etcd's response to a path outside `/v3/`. It is plain text, because v2 API clients would take a
/// JSON 404 for a missing key.
fn unknown_path() -> Response<Body> {
    let mut response = Response::new(Body::new(Full::new(Bytes::from_static(b"404 page not found\n"))));
    *response.status_mut() = StatusCode::NOT_FOUND;
    response.extensions_mut().insert(UnknownPath);
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

fn reflection() -> tonic_reflection::server::Builder<'static> {
    tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
}

fn check_origin<B>(origins: &OriginPolicy, request: &Request<B>) -> Result<Origin, OriginError> {
    let header = |name: &'static str| request.headers().get(name).map(HeaderValue::as_bytes);
    let uses_tls = RequestContext::from_extensions(request.extensions()).client.uses_tls;
    origins.check(request.method().as_str(), request.uri().path(), uses_tls, header)
}

/// Adds the headers that let a cross-origin page read the response.
fn with_cors_headers(future: ResponseFuture, cors: CorsRequest) -> ResponseFuture {
    Box::pin(async move {
        let mut response = future.await?;
        for (name, value) in cors.headers() {
            // The values echo request headers, so they are always valid.
            if let Ok(value) = HeaderValue::from_str(&value) {
                response.headers_mut().append(name, value);
            }
        }
        Ok(response)
    })
}

fn is_grpc<B>(request: &Request<B>) -> bool {
    let kind = request.headers().get(header::CONTENT_TYPE);
    kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}
