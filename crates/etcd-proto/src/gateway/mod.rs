//! A JSON-over-HTTP gateway to any gRPC service.
//!
//! Each HTTP request becomes an in-memory gRPC request and passes through the same service and layers as one
//! from a gRPC connection. The gateway knows only the method table, not what any method means.
//!
//! Only the current request and a piece of the current response are buffered: both are converted incrementally,
//! with backpressure from the slower side. An error after the first piece of a response aborts the body, so that
//! no client takes it for a complete one. No task is spawned; dropping the response body cancels the RPC.

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{Stream, stream};
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, StatusCode, Version, header};
use http_body::Frame;
use http_body_util::{BodyExt, Full, Limited, StreamBody};
use kvorum_api::MAX_TXN_JSON_DEPTH;
use kvorum_json::Outline;
use tokio::sync::oneshot;
use tonic::Status;
use tonic::body::Body;
use tower_service::Service;

use crate::{MalformedRequest, Method, method_at, offload};
use frames::{Piece, Responses, error_status, frame};
use json_stream::Documents;

mod body_timeout;
mod frames;
mod json_stream;
mod response;
#[cfg(test)]
mod tests;

pub use body_timeout::TimeoutBody;
pub use response::{BodyRejection, error_response, http_status};

/// An extension of a unary response whose JSON is produced in pieces: the length of its message in bytes.
#[derive(Debug, Clone, Copy)]
pub struct ProtobufLength(pub usize);

/// Limits on request bodies.
#[derive(Debug, Clone, Copy)]
pub struct GatewayLimits {
    /// Maximum size of the JSON body of a single-request RPC.
    pub max_document_bytes: usize,
    /// Maximum size of that request as protobuf, unless its method has a limit of its own.
    pub max_message_bytes: usize,
    /// Maximum size of one request in a stream.
    pub max_streamed_bytes: usize,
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

    /// Returns the limits on request bodies.
    pub fn limits(&self) -> GatewayLimits {
        self.limits
    }

    /// Sets the callback for partially received stream requests.
    #[must_use]
    pub fn with_partial_hook(self, on_partial: PartialRequestHook) -> Self {
        Self { on_partial: Some(on_partial), ..self }
    }

    /// Handles one request. Errors are returned as HTTP responses. It waits for the body indefinitely; see
    /// [`TimeoutBody`].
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

        // A stream of requests is converted as it arrives. A single request is read in full before the call.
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

    async fn unary(&mut self, method: &'static Method, request: Request<Body>) -> Response<Body> {
        let response = self.call(request).await;
        if let Some(status) = error_status(response.headers()) {
            return response::error_response(&status);
        }
        let mut responses = Responses::new(method, response.into_body());
        match unary_piece(&mut responses).await {
            Ok(Piece { json, is_last: true }) => response::json(StatusCode::OK, json),
            Ok(Piece { json, is_last: false }) => {
                let length = ProtobufLength(responses.message_bytes);
                let rest = stream::try_unfold(Some(responses), async |responses| {
                    let Some(mut responses) = responses else { return Ok(None) };
                    let Piece { json, is_last } = unary_piece(&mut responses).await?;
                    Ok(Some((json.into(), (!is_last).then_some(responses))))
                });
                let mut response = response::chunked(json.into(), rest);
                response.extensions_mut().insert(length);
                response
            }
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
        let responses = Responses::new(method, response.into_body());
        let mut lines = Lines { responses, request_error, is_in_line: false };
        match lines.next().await {
            Ok(Some(first)) => response::chunked(first, lines.into_stream()),
            Ok(None) => response::with_body(StatusCode::OK, Body::empty()),
            Err(status) => response::stream_error_response(&status),
        }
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
        if !reserved && let Ok(name) = HeaderName::try_from(name) {
            headers.append(name, value.clone());
        }
    }

    // An explicit `Grpc-Metadata-` header takes precedence over the HTTP credentials.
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
    let body = body.map_err(|error| response::body_error(&error.into()));
    let bytes = Limited::new(body, max).collect().await;
    let bytes = bytes.map_err(|error| match error.downcast::<Status>() {
        Ok(status) => *status,
        Err(_) => response::too_large(),
    })?;
    let bytes = bytes.to_bytes();

    // Checked only now, because a client that is still sending would not see the error. Base64, escapes and white
    // space make JSON longer than protobuf.
    if method.max_request_bytes().is_some_and(|max| bytes.len() > 4 * max) {
        return Err(response::too_large());
    }
    if bytes.trim_ascii().is_empty() {
        return Ok(Bytes::new());
    }
    if method.path == "/etcdserverpb.KV/Txn" && Outline::of(&bytes).depth > MAX_TXN_JSON_DEPTH {
        return Err(response::too_deep());
    }
    let to_protobuf = method.to_protobuf;
    let message =
        offload(bytes.len(), move || to_protobuf(&bytes)).await?.map_err(|error| malformed(&error))?;

    // The service's own error would become a 429, which invites a retry.
    match method.max_request_bytes() {
        Some(max) if message.len() > max => Err(response::too_large()),
        None if message.len() > limits.max_message_bytes => Err(response::beyond_max_request_bytes()),
        Some(_) | None => Ok(message),
    }
}

/// Returns the next piece of the response to a unary RPC.
async fn unary_piece(responses: &mut Responses) -> Result<Piece, Status> {
    let piece =
        responses.next().await?.ok_or_else(|| Status::internal("the RPC ended without a response"))?;
    // The status follows the message, and only the status says whether the RPC succeeded.
    if piece.is_last && responses.next().await?.is_some() {
        return Err(Status::internal("the RPC returned more than one response"));
    }
    Ok(piece)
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

        // Read the body only until the next document is complete.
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

        // After an error there is no next state, which ends the stream.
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

/// The lines of a streamed response.
struct Lines {
    responses: Responses,
    request_error: Option<oneshot::Receiver<Status>>,
    /// Whether a line has begun and not ended.
    is_in_line: bool,
}

impl Lines {
    /// Returns the next line or piece of a line, or `None` after the last.
    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        let piece = tokio::select! {
            biased;
            status = wait_for_request_error(&mut self.request_error), if !self.is_in_line => Err(status),
            piece = self.responses.next() => piece,
        }?;
        self.is_in_line = piece.as_ref().is_some_and(|piece| !piece.is_last);
        Ok(piece.map(|piece| piece.json.into()))
    }

    /// Returns the remaining lines, and one for the error, if any.
    fn into_stream(self) -> impl Stream<Item = Result<Bytes, Status>> + Send + 'static {
        stream::try_unfold(Some(self), async |lines| {
            let Some(mut lines) = lines else { return Ok(None) };
            match lines.next().await {
                Ok(piece) => Ok(piece.map(|piece| (piece, Some(lines)))),
                Err(status) if lines.is_in_line => Err(status),
                Err(status) => Ok(Some((response::stream_error_line(&status), None))),
            }
        })
    }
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

fn malformed(error: &MalformedRequest) -> Status {
    Status::invalid_argument(format!("the request is malformed: {error}"))
}
