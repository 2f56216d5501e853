//! A JSON-over-HTTP gateway to any gRPC service.
//!
//! Each HTTP request becomes an in-memory gRPC request and passes through the same service and layers as one
//! from a gRPC connection. The gateway knows only the method table, not what any method means.
//!
//! Only the current message is buffered: streams are read and written incrementally, with backpressure from
//! the slower side. No task is spawned; dropping the response body cancels the RPC.

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, stream};
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, StatusCode, Version, header};
use http_body::Frame;
use http_body_util::{BodyExt, Full, Limited, StreamBody};
use tokio::sync::oneshot;
use tonic::Status;
use tonic::body::Body;
use tower_service::Service;

use crate::{MalformedRequest, Method, method_at, offload};
use frames::{Messages, frame};
use json_stream::Documents;

mod body_timeout;
mod frames;
mod json_stream;
mod response;
#[cfg(test)]
mod tests;

pub use body_timeout::TimeoutBody;
pub use response::{BodyRejection, error_response, http_status};

/// Limits on request bodies.
#[derive(Debug, Clone, Copy)]
pub struct GatewayLimits {
    /// Maximum size of the JSON body of a single-request RPC.
    pub max_document_bytes: usize,
    /// Maximum size of one request in a stream.
    pub max_streamed_bytes: usize,
    /// Timeout for each 64 KiB of a single-request body. Streams may be idle indefinitely.
    pub body_timeout: Duration,
}

/// Callback that receives the buffered size of a partially received stream request, and may reject it.
#[derive(Clone)]
pub struct PartialRequestHook(pub Arc<dyn Fn(usize) -> Result<(), Status> + Send + Sync>);

/// Translates JSON requests into gRPC requests to `S`. Cheap to clone if `S` is.
#[derive(Clone)]
pub struct Gateway<S> {
    service: S,
    limits: GatewayLimits,
    on_partial: Option<PartialRequestHook>,
}

impl<S> Gateway<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>,
{
    /// Creates a gateway to `service`.
    pub fn new(service: S, limits: GatewayLimits) -> Self {
        Self { service, limits, on_partial: None }
    }

    /// Sets the callback for partially received stream requests.
    #[must_use]
    pub fn with_partial_hook(self, on_partial: PartialRequestHook) -> Self {
        Self { on_partial: Some(on_partial), ..self }
    }

    /// Handles one request. Errors are returned as HTTP responses.
    ///
    /// The service receives the request's extensions and these headers: `Authorization`, `Grpc-Timeout`,
    /// `Idempotency-Key`, `X-Kvorum-Stamp`, and those that start with `Grpc-Metadata-`.
    pub async fn handle<B>(mut self, request: Request<B>) -> Response<Body>
    where
        B: http_body::Body<Data = Bytes> + Send + 'static,
        B::Error: Into<tonic::codegen::StdError>,
    {
        let (head, body) = request.into_parts();
        let Some(method) = method_at(head.uri.path()) else {
            return response::error_response(&Status::not_found("Not Found"));
        };
        if head.method != http::Method::POST {
            return response::error_response(&Status::unimplemented("Method Not Allowed"));
        }
        let grpc_request = |body| {
            let mut grpc_request = Request::new(body);
            *grpc_request.method_mut() = http::Method::POST;
            *grpc_request.version_mut() = Version::HTTP_2;
            *grpc_request.uri_mut() = http::Uri::from_static(method.path);
            *grpc_request.headers_mut() = metadata(&head.headers);
            *grpc_request.extensions_mut() = head.extensions;
            grpc_request
        };
        if method.client_streaming {
            let (error_tx, request_error) = oneshot::channel();
            let documents = Documents::new(self.limits.max_streamed_bytes, self.on_partial.take());
            let requests = requests(body, method, documents, error_tx);
            self.stream(method, grpc_request(Body::new(StreamBody::new(requests))), Some(request_error)).await
        } else {
            let message = match message(method, body, self.limits).await {
                Ok(message) => message,
                Err(status) => return response::error_response(&status),
            };
            let grpc_request = grpc_request(Body::new(Full::new(frame(&message))));
            if method.server_streaming {
                self.stream(method, grpc_request, None).await
            } else {
                self.unary(method, grpc_request).await
            }
        }
    }

    async fn unary(&mut self, method: &Method, request: Request<Body>) -> Response<Body> {
        let response = self.call(request).await;
        if let Some(status) = error_status(response.headers()) {
            return response::error_response(&status);
        }
        let mut responses = Responses::new(response.into_body());
        let message = match responses.next().await {
            Some(Ok(message)) => message,
            Some(Err(status)) => return response::error_response(&status),
            None => return response::error_response(&Status::internal("the RPC ended without a response")),
        };
        // The status follows the message, and only the status says whether the RPC succeeded.
        match responses.next().await {
            None => {}
            Some(Err(status)) => return response::error_response(&status),
            Some(Ok(_)) => {
                return response::error_response(&Status::internal(
                    "the RPC returned more than one response",
                ));
            }
        }
        match to_json(method, message).await {
            Ok(json) => response::json(StatusCode::OK, json),
            Err(status) => response::error_response(&status),
        }
    }

    /// Handles a streaming RPC. `request_error` reports a client error that ended the request stream.
    ///
    /// The first response determines the HTTP status, as in etcd: lease keep-alive clients check it, and read
    /// only one response.
    async fn stream(
        &mut self,
        method: &'static Method,
        request: Request<Body>,
        mut request_error: Option<oneshot::Receiver<Status>>,
    ) -> Response<Body> {
        let response = tokio::select! {
            biased;
            status = wait_for_request_error(&mut request_error) => return response::stream_error_response(&status),
            response = self.call(request) => response,
        };
        if let Some(status) = error_status(response.headers()) {
            return response::stream_error_response(&status);
        }
        let mut responses = Responses::new(response.into_body());
        let first = match line(&mut responses, method, &mut request_error).await {
            Some(Ok(line)) => line,
            Some(Err(status)) => return response::stream_error_response(&status),
            None => return response::with_body(StatusCode::OK, Body::empty()),
        };
        let first = stream::iter([Ok(Frame::data(first))]);
        let lines = first.chain(lines(responses, method, request_error));
        response::with_body(StatusCode::OK, Body::new(StreamBody::new(lines)))
    }

    async fn call(&mut self, request: Request<Body>) -> Response<Body> {
        let Ok(()) = poll_fn(|context| self.service.poll_ready(context)).await;
        let Ok(response) = self.service.call(request).await;
        response
    }
}

/// Builds the headers of the gRPC request.
fn metadata(http_headers: &HeaderMap) -> HeaderMap {
    const PREFIX: &str = "grpc-metadata-";
    const FORWARDED_HEADERS: [&str; 3] = ["grpc-timeout", "idempotency-key", "x-kvorum-stamp"];
    let mut headers = HeaderMap::new();
    for (name, value) in http_headers {
        let Some(name) = name.as_str().strip_prefix(PREFIX) else { continue };
        // The client may not set headers that belong to the protocol itself.
        let reserved =
            name.starts_with("grpc-") || ["te", "content-type", "content-length", "host"].contains(&name);
        if let (false, Ok(name)) = (reserved, HeaderName::try_from(name)) {
            headers.append(name, value.clone());
        }
    }
    if let Some(credentials) = http_headers.get(header::AUTHORIZATION) {
        for name in [HeaderName::from_static("token"), header::AUTHORIZATION] {
            headers.entry(name).or_insert_with(|| credentials.clone());
        }
    }
    for name in FORWARDED_HEADERS {
        if let Some(value) = http_headers.get(name) {
            headers.insert(HeaderName::from_static(name), value.clone());
        }
    }
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    headers.insert(header::TE, HeaderValue::from_static("trailers"));
    headers
}

/// Reads the single message of a request. An empty or blank body is an empty message.
async fn message<B>(method: &Method, body: B, limits: GatewayLimits) -> Result<Bytes, Status>
where
    B: http_body::Body<Data = Bytes>,
    B::Error: Into<tonic::codegen::StdError>,
{
    let max = limits.max_document_bytes;
    if body.size_hint().lower() > max as u64 {
        return Err(response::too_large());
    }
    let bytes = Limited::new(TimeoutBody::new(body, limits.body_timeout), max).collect().await;
    let bytes = bytes.map_err(|error| match error.downcast::<Status>() {
        Ok(status) => *status,
        Err(_) => response::too_large(),
    })?;
    let bytes = bytes.to_bytes();
    if bytes.trim_ascii().is_empty() {
        return Ok(Bytes::new());
    }
    let to_protobuf = method.to_protobuf;
    offload(bytes.len(), move || to_protobuf(&bytes)).await?.map_err(|error| malformed(&error))
}

async fn to_json(method: &Method, message: Bytes) -> Result<Vec<u8>, Status> {
    let to_json = method.to_json;
    let json = offload(message.len(), move || to_json(message)).await?;
    json.map_err(|error| Status::internal(error.to_string()))
}

/// Converts a stream of JSON requests into gRPC frames as they arrive.
///
/// The first invalid request ends the stream. Its error also goes to `error_tx`, because the service may
/// handle a broken stream in any way.
fn requests<B>(
    body: B,
    method: &'static Method,
    documents: Documents,
    error_tx: oneshot::Sender<Status>,
) -> impl Stream<Item = Result<Frame<Bytes>, Status>> + Send + 'static
where
    B: http_body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<tonic::codegen::StdError>,
{
    struct ReadState<B> {
        body: Pin<Box<B>>,
        documents: Documents,
        error_tx: oneshot::Sender<Status>,
    }
    let state = ReadState { body: Box::pin(body), documents, error_tx };
    stream::unfold(Some(state), move |state| async move {
        let mut state = state?;
        let next = loop {
            match state.documents.next() {
                Ok(None) => {}
                Ok(Some(document)) => {
                    break (method.to_protobuf)(&document).map_err(|error| malformed(&error));
                }
                Err(status) => break Err(status),
            }
            match state.body.frame().await {
                // Request trailers are ignored.
                Some(Ok(chunk)) => state.documents.push(chunk.data_ref().map_or(&[], |data| data)),
                Some(Err(error)) => break Err(response::body_error(&error.into())),
                None => match state.documents.finish() {
                    Ok(()) => return None,
                    Err(status) => break Err(status),
                },
            }
        };
        match next {
            Ok(message) => Some((Ok(Frame::data(frame(&message))), Some(state))),
            Err(status) => {
                // There is no receiver if the client has gone.
                let _ = state.error_tx.send(status.clone());
                Some((Err(status), None))
            }
        }
    })
}

/// Returns the next response as a JSON line, or `None` after the last.
async fn line(
    responses: &mut Responses,
    method: &Method,
    request_error: &mut Option<oneshot::Receiver<Status>>,
) -> Option<Result<Bytes, Status>> {
    let next = tokio::select! {
        biased;
        status = wait_for_request_error(request_error) => Some(Err(status)),
        next = responses.next() => next,
    };
    Some(match next? {
        Ok(message) => to_json(method, message).await.map(|json| response::stream_line(&json)),
        Err(status) => Err(status),
    })
}

/// Returns the lines of a streamed response: one per message, and one for the error, if any.
fn lines(
    responses: Responses,
    method: &'static Method,
    request_error: Option<oneshot::Receiver<Status>>,
) -> impl Stream<Item = Result<Frame<Bytes>, Status>> + Send + 'static {
    stream::unfold(Some((responses, request_error)), move |state| async move {
        let (mut responses, mut request_error) = state?;
        Some(match line(&mut responses, method, &mut request_error).await? {
            Ok(line) => (Ok(Frame::data(line)), Some((responses, request_error))),
            Err(status) => (Ok(Frame::data(response::stream_error_line(&status))), None),
        })
    })
}

/// Waits for a client error that ends the request stream. Never returns if there is none.
async fn wait_for_request_error(request_error: &mut Option<oneshot::Receiver<Status>>) -> Status {
    if let Some(receiver) = request_error {
        if let Ok(status) = receiver.await {
            return status;
        }
        // The request stream ended cleanly, and a completed receiver must not be polled again.
        *request_error = None;
    }
    std::future::pending().await
}

/// Reads the response messages of an RPC as they arrive.
struct Responses {
    body: Body,
    messages: Messages,
}

impl Responses {
    fn new(body: Body) -> Self {
        Self { body, messages: Messages::default() }
    }

    /// Returns the next response, or `None` after the last one of a successful RPC.
    async fn next(&mut self) -> Option<Result<Bytes, Status>> {
        loop {
            match self.messages.next() {
                Ok(None) => {}
                Ok(Some(message)) => return Some(Ok(message)),
                Err(status) => return Some(Err(status)),
            }
            match self.body.frame().await {
                Some(Ok(chunk)) => match chunk.into_data() {
                    Ok(data) => self.messages.push(data),
                    Err(chunk) => return error_status(chunk.trailers_ref()?).map(Err),
                },
                Some(Err(status)) => return Some(Err(status)),
                None => return None,
            }
        }
    }
}

/// Returns the error status in headers or trailers, if any.
fn error_status(headers: &HeaderMap) -> Option<Status> {
    Status::from_header_map(headers).filter(|status| status.code() != tonic::Code::Ok)
}

fn malformed(error: &MalformedRequest) -> Status {
    Status::invalid_argument(format!("the request is malformed: {error}"))
}
