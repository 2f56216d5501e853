//! The gateway's HTTP responses: bodies, errors, and the HTTP status of each gRPC code.

use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, TryStreamExt as _, stream};
use http::{HeaderValue, Response, StatusCode, header};
use http_body::Frame;
use http_body_util::{Full, StreamBody};
use kvorum_api::{ErrorCode, TXN_TOO_DEEP};
use serde::Serialize;
use tonic::body::Body;
use tonic::codegen::StdError;
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

/// An error body with the fields that clients of etcd's gateway expect: older ones read `error`, newer ones
/// `message`. The field order is that of etcd 3.4, for scripts that compare text.
#[derive(Serialize)]
struct ErrorBody<'a> {
    error: &'a str,
    message: &'a str,
    code: i32,
}

/// The error that ends a stream, likewise with the fields of all etcd versions.
#[derive(Serialize)]
struct StreamErrorBody<'a> {
    error: StreamError<'a>,
}

#[derive(Serialize)]
struct StreamError<'a> {
    grpc_code: i32,
    http_code: u16,
    message: &'a str,
    http_status: &'a str,
    code: i32,
    details: [(); 0],
}

/// Builds a response with a complete JSON body.
pub(super) fn json(status: StatusCode, body: impl Into<Bytes>) -> Response<Body> {
    with_body(status, Body::new(Full::new(body.into())))
}

/// Builds a successful response whose body is `first` followed by `rest`.
pub(super) fn chunked(
    first: Bytes,
    rest: impl Stream<Item = Result<Bytes, Status>> + Send + 'static,
) -> Response<Body> {
    let frames = stream::iter([Ok(first)]).chain(rest).map_ok(Frame::data);
    with_body(StatusCode::OK, Body::new(StreamBody::new(frames)))
}

/// Builds a JSON response with any body.
pub(super) fn with_body(status: StatusCode, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

/// Builds the response to a failed request.
pub fn error_response(status: &Status) -> Response<Body> {
    let message = status.message();
    let body = ErrorBody { error: message, message, code: status.code().into() };
    let mut response = json(error_http_status(status), serialize_body(&body));
    // The body must stay as etcd writes it, so Kvorum's own error code goes into a header.
    let code = status.metadata().get("kvorum-error").and_then(|code| code.as_bytes().try_into().ok());
    if let Some(code) = code {
        response.headers_mut().insert("x-kvorum-error", code);
    }
    response
}

/// Returns the HTTP status of an error. What can never fit gets 413, for which gRPC has no code.
fn error_http_status(status: &Status) -> StatusCode {
    let code = status.metadata().get("kvorum-error").and_then(|code| code.to_str().ok());
    if matches!(
        code.map(ErrorCode::from),
        Some(
            ErrorCode::TooLarge
                | ErrorCode::ResponseTooLarge
                | ErrorCode::DeletionTooLarge
                | ErrorCode::RewriteTooLarge
                | ErrorCode::ScanTooLarge
        )
    ) {
        return StatusCode::PAYLOAD_TOO_LARGE;
    }
    http_status(status.code())
}

/// Builds the response to a stream that failed before its first message.
pub(super) fn stream_error_response(status: &Status) -> Response<Body> {
    json(error_http_status(status), stream_error_line(status))
}

/// Returns the last line of a failed stream.
pub(super) fn stream_error_line(status: &Status) -> Bytes {
    let http = error_http_status(status);
    let code = status.code().into();
    let error = StreamError {
        grpc_code: code,
        http_code: http.as_u16(),
        message: status.message(),
        http_status: http.canonical_reason().unwrap_or("Client Closed Request"),
        code,
        details: [],
    };
    let mut line = serialize_body(&StreamErrorBody { error });
    line.push(b'\n');
    line.into()
}

/// Returns the error for an oversized request, in etcd's wording.
pub(super) fn too_large() -> Status {
    Status::invalid_argument("etcdserver: request is too large")
}

/// Returns the error for a request with values that is too large for the service to receive.
pub(super) fn beyond_max_request_bytes() -> Status {
    let mut status = Status::invalid_argument("etcdserver: request is too large: see max_request_bytes");
    status.metadata_mut().insert("kvorum-error", MetadataValue::from_static("too_large"));
    status
}

/// Returns the error for a transaction that is nested too deeply, as the service would.
pub(super) fn too_deep() -> Status {
    let mut status = Status::invalid_argument(format!("etcdserver: {TXN_TOO_DEEP}"));
    status
        .metadata_mut()
        .insert("kvorum-error", MetadataValue::from_static(ErrorCode::InvalidRequest.label()));
    status
}

/// A body error with which the transport rejects a request. The client receives its status.
#[derive(Debug, Clone)]
pub struct BodyRejection(pub Status);

impl std::fmt::Display for BodyRejection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.0.message())
    }
}

impl std::error::Error for BodyRejection {
    // tonic looks for a status among the sources.
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        Some(&self.0)
    }
}

/// Converts a request body error, either a connection failure or a [`BodyRejection`], into a status.
pub(super) fn body_error(error: &StdError) -> Status {
    if let Some(BodyRejection(status)) = error.downcast_ref() {
        return status.clone();
    }
    Status::cancelled(format!("the request body was interrupted: {error}"))
}

fn serialize_body(body: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(body).expect("strings and numbers always serialize")
}

/// Returns the HTTP status for a gRPC code.
pub fn http_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        // Non-standard, but widely known as "client closed request".
        Code::Cancelled => StatusCode::from_u16(499).expect("499 is a valid status code"),
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
    }
}
