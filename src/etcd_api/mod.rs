//! The etcd front: tonic in, gRPC or JSON out.
//!
//! [`EtcdApi`] is what answers, wherever a call came from: the listener of this module
//! ([`GrpcServer`]) or the HTTP front, which hands JSON in. Every call passes the same
//! `interceptor`, so that all are counted and limited alike.
//!
//! Three things hold whatever a client sends:
//!
//! 1. A connection that says nothing or garbage is dropped, and so is one whose client has
//!    vanished; their number is bounded, and so are streams and headers of each.
//! 2. Memory is bounded by the messages under way: nothing is read ahead of them, and a client
//!    that does not read its answers stops them being made.
//! 3. Stopping waits for simple calls and ends streams with a status that clients go elsewhere
//!    for. The rest is cut at the deadline.
//!
//! A call runs `server` → `interceptor` (let in by `edge/gate.rs`, counted by `traffic`, its bytes by `arriving`
//! and `leaving`) → `dispatch` → `services`. `authority` and `inflate.rs` of `crates/etcd-proto` make usual
//! requests of unusual ones before anybody else sees them. The interface, its JSON form, the routes and the
//! table of methods are generated from the definitions in that crate.

mod grpc;
mod health;
pub mod services;
mod websocket;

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
use http_body_util::{BodyExt as _, Full};
use hyper::body::Body as _;
use hyper::header::{self, HeaderValue};
use hyper::{Request, Response, StatusCode, Version};
use kvorum_etcd_proto::gateway::{self, Gateway, GatewayLimits, Unfinished};
use kvorum_etcd_proto::{FILE_DESCRIPTOR_SET, method_at};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{Service as _, StdError};

pub use grpc::dispatch::Dispatch;
use grpc::interceptor::Interceptor;
pub use grpc::listener::Door;
use grpc::metered_body::Metered;
pub use grpc::metrics::Traffic;
use grpc::request_body::{Arriving, CallBytes, Upload, examined};
use grpc::request_context::Envelope;
use grpc::response_body::Leaving;
pub use grpc::server::{GrpcServer, ServerOptions};
pub use health::Condition;
use health::{Health, Probe};

use crate::admission::client_info::Client;
use crate::admission::controller::Gate;
pub use crate::admission::controller::MAX_STREAMED_BYTES;
use crate::admission::cors::{Origin, Origins};

/// The version of etcd whose interface is served, as `/version` and `Status` tell it.
pub const ETCD_LEVEL: &str = crate::config::LEVEL;

/// The bytes that a message may have beyond the request that it carries: field heads, headers, keys
/// of the operations.
const MESSAGE_OVERHEAD_BYTES: usize = 512 << 10;

/// The largest message that a service has to decode, so that a request somewhat above
/// `max_request_bytes` is refused in etcd's words rather than by the decoder.
///
/// Services are given it by `max_decoding_message_size`.
pub fn max_message_bytes(max_request_bytes: usize) -> usize {
    max_request_bytes.saturating_add(MESSAGE_OVERHEAD_BYTES)
}

/// The costs that calls may cause, and the web pages that may call.
#[derive(Clone)]
pub struct EtcdOptions {
    /// The largest request.
    pub max_request_bytes: usize,
    /// The bounds of the node.
    pub gate: Arc<Gate>,
    /// How long each 64 KiB of a simple call's body may take to arrive.
    pub body_patience: Duration,
    /// The web pages that may call.
    pub origins: Arc<Origins>,
    /// Whether `/metrics` has the times of calls.
    pub extensive_metrics: bool,
}

/// A body of a call that another front carries.
type CarriedBody = UnsyncBoxBody<Bytes, io::Error>;

/// Answers calls in JSON, in the vocabulary of HTTP alone.
pub type JsonCalls = Arc<
    dyn Fn(Client, Request<CarriedBody>) -> Pin<Box<dyn Future<Output = Response<CarriedBody>> + Send>>
        + Send
        + Sync,
>;

/// An answer on its way.
pub type ResponseFuture = Pin<Box<dyn Future<Output = Result<Response<Body>, Infallible>> + Send>>;

/// Everything that is served to clients of etcd. Cheap to clone; clones share the interceptor.
#[derive(Clone)]
pub struct EtcdApi {
    calls: Interceptor,
    gateway: Gateway<Interceptor>,
    condition: Arc<dyn Condition>,
    origins: Arc<Origins>,
}

impl EtcdApi {
    /// Serves `services`, and beside them health checks by the node's `condition`, and reflection.
    pub fn new(services: Dispatch, condition: Arc<dyn Condition>, options: EtcdOptions) -> Self {
        let (v1, v1alpha) = (reflection(), reflection());
        let services = services
            .with(Health::server(Arc::clone(&condition)))
            .with(v1.build_v1().expect("the descriptors were compiled with this crate"))
            .with(v1alpha.build_v1alpha().expect("the descriptors were compiled with this crate"));
        let node = Arc::clone(&condition);
        let limit = max_message_bytes(options.max_request_bytes);
        let (traffic, has_leader) =
            (Traffic::new(&options.gate, options.extensive_metrics), move || node.has_leader());
        let calls =
            Interceptor::new(services, options.gate, traffic, limit, options.body_patience, has_leader);
        let limits = GatewayLimits {
            max_streamed_bytes: 2 * MAX_STREAMED_BYTES,
            // Base64 takes four bytes for three, and names and quotes take some.
            max_document_bytes: limit.saturating_mul(2),
            body_patience: options.body_patience,
        };
        let gateway = Gateway::new(calls.inner(), limits);
        Self { calls, gateway, condition, origins: options.origins }
    }

    /// Answers one request: a gRPC call, a call in JSON, or a question for health or version.
    ///
    /// The future lies on the heap, for connections move what they are given several times.
    fn answer<B>(&self, request: Request<B>) -> ResponseFuture
    where
        B: hyper::body::Body<Data = Bytes> + Send + 'static,
        B::Error: Into<StdError>,
    {
        // Browsers speak no HTTP/2 without TLS, and other clients may call the node by any name.
        if request.version() >= Version::HTTP_2 && is_grpc(&request) {
            return self.calls.clone().call(request.map(Body::new));
        }
        let header = |name: &'static str| request.headers().get(name).map(HeaderValue::as_bytes);
        match self.origins.judge(request.method().as_str(), request.uri().path(), header) {
            Ok(Origin::Program | Origin::Own) => self.admitted(request),
            Ok(Origin::Foreign(page)) => {
                let answer = if page.is_question { None } else { Some(self.admitted(request)) };
                Box::pin(async move {
                    let mut response = match answer {
                        Some(answer) => answer.await?,
                        None => Response::new(Body::empty()),
                    };
                    for (name, value) in page.headers() {
                        // Browsers send what they ask for in this form, or it would not have been read.
                        if let Ok(value) = HeaderValue::from_str(&value) {
                            response.headers_mut().append(name, value);
                        }
                    }
                    Ok(response)
                })
            }
            Err(refusal) => {
                let refusal = gateway::failed(&Status::permission_denied(refusal.to_string()));
                Box::pin(async move { Ok(refusal) })
            }
        }
    }

    /// Answers a request over HTTP/1.1 or one that is no gRPC call, once it may come in.
    fn admitted<B>(&self, request: Request<B>) -> ResponseFuture
    where
        B: hyper::body::Body<Data = Bytes> + Send + 'static,
        B::Error: Into<StdError>,
    {
        if is_grpc(&request) {
            return self.calls.clone().call(request.map(Body::new));
        }
        match Probe::of(&request) {
            Some(probe) => {
                let (condition, traffic) = (Arc::clone(&self.condition), Arc::clone(self.traffic()));
                Box::pin(async move { Ok(probe.answer(condition, &traffic).await) })
            }
            None => self.json(request),
        }
    }

    /// Answers a request at a place where probes alone are served.
    fn probe<B>(&self, request: &Request<B>) -> ResponseFuture {
        let (condition, traffic) = (Arc::clone(&self.condition), Arc::clone(self.traffic()));
        let probe = Probe::of(request).map(Probe::without_secrets);
        Box::pin(async move {
            let Some(probe) = probe else { return Ok(unknown_path()) };
            Ok(probe.answer(condition, &traffic).await)
        })
    }

    /// Answers one call in JSON, whatever its content type says.
    fn json<B>(&self, mut request: Request<B>) -> ResponseFuture
    where
        B: hyper::body::Body<Data = Bytes> + Send + 'static,
        B::Error: Into<StdError>,
    {
        let path = request.uri().path();
        if !path.starts_with("/v3/") && !path.starts_with("/v3beta/") {
            return Box::pin(async { Ok(unknown_path()) });
        }
        let method = method_at(path);
        let envelope: &mut Envelope = request.extensions_mut().get_mut().expect("each call has an envelope");
        let meter = match method.map_or(Ok(Upload::default()), |method| self.calls.expect(method, envelope)) {
            Ok(upload) => upload,
            Err(status) => return Box::pin(async move { Ok(gateway::failed(&status)) }),
        };
        let Envelope { client, connection, visit, .. } = &*envelope;
        let visit = visit.clone();
        let (gate, connection) = (self.calls.gate(), connection.clone());
        let bytes = CallBytes::of(gate.memory_of(client.holder()), &gate.refusals);
        let counted = method.is_some_and(|method| !method.client_streaming).then(|| bytes.clone());
        let mut gateway = self.gateway.clone();
        if counted.is_none() {
            let unfinished = CallBytes::of(&gate.streamed, &gate.refusals);
            gateway = gateway.counting(Unfinished(Arc::new(move |bytes| unfinished.reach(bytes))));
        }
        let name = method.map_or("", |method| method.path);
        let examination = meter.pass().and(counted.as_ref()).and_then(|_| Envelope::examination(&request));
        Box::pin(async move {
            let request = request
                .map(|body| Metered { body: Arriving::json(examined(body, examination), counted), meter });
            let response = gateway.answer(request).await;
            // One whose body was refused has not come to the interceptor.
            if let Some(visit) = visit {
                visit.end(response.status().as_str());
            }
            let Some(size) =
                response.body().size_hint().exact().filter(|size| grpc::response_body::is_counted(*size))
            else {
                return Ok(response);
            };
            Ok(if bytes.grow(usize::try_from(size).unwrap_or(usize::MAX)) {
                response.map(|body| Body::new(Leaving::counted(body, name, bytes, connection)))
            } else {
                gateway::failed(&grpc::response_body::unanswered(name, &bytes))
            })
        })
    }

    /// Calls in JSON for a front that brings connections of its own.
    pub fn json_calls(&self) -> JsonCalls {
        let api = self.clone();
        Arc::new(move |client, mut request| {
            let standing = request.extensions_mut().remove().flatten();
            request.extensions_mut().insert(Envelope::new(client, None, standing));
            let api = api.clone();
            Box::pin(async move {
                let Ok(response) = api.json(request).await;
                response.map(|body| body.map_err(io::Error::other).boxed_unsync())
            })
        })
    }

    /// Counts all calls.
    pub fn traffic(&self) -> &Arc<Traffic> {
        self.calls.traffic()
    }

    /// Ends all streams, those of the HTTP front too, and takes no new ones.
    pub fn close(&self) {
        self.calls.close();
    }
}

/// Marks the response to a path that is not etcd's. The server adds which port the caller has reached.
#[derive(Debug, Clone, Copy)]
struct UnknownPath;

/// Builds etcd's response to a path outside of `/v3/`. It is plain text, because clients of API version 2
/// take a 404 in JSON for an absent key.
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

fn is_grpc<B>(request: &Request<B>) -> bool {
    let kind = request.headers().get(header::CONTENT_TYPE);
    kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}
