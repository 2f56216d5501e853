//! Maps errors to HTTP responses: a status, a stable error code and a uniform JSON body.
//!
//! [`HttpError`] extends [`Error`] with the errors specific to HTTP. The mapping is an exhaustive `match`, so
//! a new variant cannot silently become a 500.

use std::time::Duration;

use actix_web::http::StatusCode;
use actix_web::http::header::{self, HeaderName, HeaderValue};
use actix_web::{HttpResponse, ResponseError};
use kvorum_api::ErrorCode;
use kvorum_core::auth::AuthError;
use kvorum_core::error::{Error, whole_seconds};
use kvorum_tls::{PortInfo, WrongPort};
use serde::Serialize;
use serde_json::{Value, json};
use utoipa::ToSchema;

use crate::admission::cors::OriginError;

/// Header with the store revision that a response reflects.
pub(super) const REVISION: HeaderName = HeaderName::from_static("x-kvorum-revision");

/// Header that repeats the error code, for HEAD responses and to distinguish a node's 404 from a proxy's.
const ERROR_CODE: HeaderName = HeaderName::from_static("x-kvorum-error");

/// Longer messages are truncated, because they may quote a multi-megabyte request.
const MAX_MESSAGE_CHARS: usize = 512;

/// The cause of a non-2xx response.
#[derive(Debug, thiserror::Error)]
pub(super) enum HttpError {
    /// An error from the service layer.
    #[error(transparent)]
    Service(#[from] Error),
    /// The requested key does not exist.
    #[error("the key does not exist")]
    KeyNotFound {
        /// The store revision at which the key was absent.
        revision: i64,
    },
    /// A listing starts in a corrupt range.
    #[error("{error}")]
    CorruptRange {
        /// The corruption error.
        error: Error,
        /// Resumes after the corrupt range; `None` if nothing further is readable.
        cursor: Option<String>,
    },
    /// One operation in the request body was rejected.
    #[error("{path}: {error}")]
    Operation {
        /// Its JSON path, such as `operations[3].put`.
        path: String,
        /// Why it was rejected.
        error: Error,
    },
    /// Another failure, with one more field in its `details`.
    #[error("{http_error}")]
    WithDetail {
        /// The failure that determines the status, code and message.
        http_error: Box<Self>,
        /// The name of the field.
        name: &'static str,
        /// The value of the field.
        value: Value,
    },
    /// A batch failed partway through.
    #[error("{completed} of {total} operations were executed before this error: {}", batch_stop_reason(.error))]
    Batch {
        /// Number of leading operations that were definitely executed.
        completed: usize,
        /// Number of operations in the batch.
        total: usize,
        /// The error of the transaction that held the next operations.
        error: Error,
    },
    /// The client's cached copy is current.
    #[error("not modified")]
    NotModified {
        /// The key's modification revision.
        mod_revision: i64,
        /// The store revision.
        revision: i64,
    },
    /// No route matches the path.
    #[error("no such path; see /openapi.json for the available routes")]
    UnknownPath,
    /// The path is served on another port of this node.
    #[error("{wrong}")]
    WrongPort {
        /// The port to use instead.
        wrong: WrongPort,
        /// The listener that received the request.
        info: PortInfo,
    },
    /// The route does not support this method.
    #[error("method not allowed on this path; allowed methods: {allow}")]
    MethodNotAllowed {
        /// The value of the `Allow` header.
        allow: String,
    },
    /// The request came, or may have come, from a web page of a disallowed origin.
    #[error(transparent)]
    OriginNotAllowed(#[from] OriginError),
    /// The request body arrived too slowly.
    #[error("request body stalled: less than 64 KiB arrived within {0:?}; nothing was changed")]
    BodyStalled(Duration),
    /// The request body was truncated or wrongly encoded.
    #[error("failed to read the request body ({0}); nothing was changed")]
    BodyUnreadable(String),
}

impl HttpError {
    /// Creates the error for a malformed request.
    pub(super) fn invalid(message: impl Into<String>) -> Self {
        Self::Service(Error::Invalid(message.into()))
    }

    /// Adds a field to the error's `details`, so that clients need not parse the message.
    pub(super) fn with_detail(self, name: &'static str, value: impl Into<Value>) -> Self {
        Self::WithDetail { http_error: Box::new(self), name, value: value.into() }
    }

    /// Returns the JSON body sent to the client.
    pub(super) fn to_body(&self) -> ErrorResponse {
        let code = self.code();
        let message = truncate_message(self.to_string());
        ErrorResponse { error: ErrorBody { code, message, details: self.details() } }
    }

    pub(super) fn code(&self) -> ErrorCode {
        match self {
            Self::Service(error)
            | Self::CorruptRange { error, .. }
            | Self::Operation { error, .. }
            | Self::Batch { error, .. } => error.code(),
            Self::WithDetail { http_error, .. } => http_error.code(),
            Self::KeyNotFound { .. } => ErrorCode::NotFound,
            Self::UnknownPath => ErrorCode::UnknownRoute,
            Self::WrongPort { .. } => ErrorCode::WrongPort,
            Self::NotModified { .. } => ErrorCode::NotModified,
            Self::MethodNotAllowed { .. } => ErrorCode::MethodNotAllowed,
            Self::OriginNotAllowed(error) => error.code(),
            Self::BodyStalled(_) => ErrorCode::Timeout,
            Self::BodyUnreadable(_) => ErrorCode::InvalidRequest,
        }
    }

    fn details(&self) -> Value {
        match self {
            Self::Service(error) | Self::Operation { error, .. } => service_details(error),
            Self::Batch { completed, total: _, error } => {
                let mut details = service_details(error);
                if let Some(details) = details.as_object_mut() {
                    details.insert("completed".to_owned(), json!(completed));
                }
                details
            }
            Self::WithDetail { http_error, name, value } => {
                let mut details = http_error.details();
                if let Some(details) = details.as_object_mut() {
                    details.insert((*name).to_owned(), value.clone());
                }
                details
            }
            Self::CorruptRange { cursor, .. } => json!({ "cursor": cursor }),
            Self::KeyNotFound { revision } => json!({ "revision": revision }),
            Self::WrongPort { wrong, .. } => json!({ "port": wrong.port }),
            Self::MethodNotAllowed { allow } => json!({ "allow": allow }),
            Self::NotModified { .. }
            | Self::UnknownPath
            | Self::OriginNotAllowed(_)
            | Self::BodyStalled(_)
            | Self::BodyUnreadable(_) => json!({}),
        }
    }

    /// Adds the headers specific to this error.
    fn add_headers(&self, response: &mut HttpResponse) {
        let headers = response.headers_mut();
        if !matches!(self, Self::NotModified { .. }) {
            headers.insert(ERROR_CODE, HeaderValue::from_static(self.code().label()));
        }

        match self {
            Self::Service(error)
            | Self::CorruptRange { error, .. }
            | Self::Operation { error, .. }
            | Self::Batch { error, .. } => {
                if let Some((name, value)) = service_header(error) {
                    headers.insert(name, value);
                }
            }
            Self::WithDetail { http_error, .. } => http_error.add_headers(response),
            Self::KeyNotFound { revision } => {
                headers.insert(REVISION, HeaderValue::from(*revision));
            }
            Self::NotModified { mod_revision, revision } => {
                headers.insert(REVISION, HeaderValue::from(*revision));
                headers.insert(header::ETAG, super::http::etag::format(*mod_revision));
                let (name, value) = super::http::etag::NO_CACHE;
                headers.insert(name, value);
            }
            Self::WrongPort { info, .. } => {
                let info = HeaderValue::try_from(info.to_string()).expect("port info is ASCII");
                headers.insert(HeaderName::from_static(PortInfo::HEADER), info);
            }
            Self::MethodNotAllowed { allow } => {
                let allow = HeaderValue::from_str(allow).expect("method names are ASCII tokens");
                headers.insert(header::ALLOW, allow);
            }
            Self::UnknownPath
            | Self::OriginNotAllowed(_)
            | Self::BodyStalled(_)
            | Self::BodyUnreadable(_) => {}
        }
    }
}

impl ResponseError for HttpError {
    fn status_code(&self) -> StatusCode {
        match self {
            Self::Service(error)
            | Self::CorruptRange { error, .. }
            | Self::Operation { error, .. }
            | Self::Batch { error, .. } => service_status(error),
            Self::WithDetail { http_error, .. } => http_error.status_code(),
            Self::KeyNotFound { .. } | Self::UnknownPath => StatusCode::NOT_FOUND,
            Self::NotModified { .. } => StatusCode::NOT_MODIFIED,
            Self::MethodNotAllowed { .. } => StatusCode::METHOD_NOT_ALLOWED,
            Self::OriginNotAllowed(_) => StatusCode::FORBIDDEN,
            Self::BodyStalled(_) => StatusCode::REQUEST_TIMEOUT,
            // Not 404, which scripts would mistake for a missing key.
            Self::BodyUnreadable(_) | Self::WrongPort { .. } => StatusCode::BAD_REQUEST,
        }
    }

    fn error_response(&self) -> HttpResponse {
        let mut response = if matches!(self, Self::NotModified { .. }) {
            HttpResponse::NotModified().finish()
        } else {
            HttpResponse::build(self.status_code()).json(self.to_body())
        };
        self.add_headers(&mut response);
        response
    }
}

/// Maps a service error to its HTTP status.
fn service_status(error: &Error) -> StatusCode {
    match error {
        Error::Invalid(_)
        | Error::FutureRevision { .. }
        | Error::LeaseTtlTooLarge { .. }
        | Error::DuplicateKey
        | Error::TooManyOperations { .. } => StatusCode::BAD_REQUEST,
        Error::TooLarge { .. }
        | Error::DeletionTooLarge { .. }
        | Error::ScanTooLarge { .. }
        | Error::RewriteTooLarge { .. }
        | Error::ResponseTooLarge { .. } => StatusCode::PAYLOAD_TOO_LARGE,
        Error::NotFound(_) | Error::LeaseNotFound { .. } | Error::KeyNotFound => StatusCode::NOT_FOUND,
        Error::Unauthorized(_) | Error::RemoteAccessDenied(_) => StatusCode::UNAUTHORIZED,
        Error::ReadOnly { .. } | Error::PermissionDenied(_) => StatusCode::FORBIDDEN,
        Error::Auth(error) => auth_status(*error),
        Error::ConditionFailed { .. } => StatusCode::PRECONDITION_FAILED,
        Error::IdempotencyMismatch
        | Error::StaleStamp
        | Error::Conflict { .. }
        | Error::LeaseExists { .. }
        | Error::ResponseUnavailable { .. } => StatusCode::CONFLICT,
        Error::Compacted { .. } => StatusCode::GONE,
        Error::NotLeader { .. } | Error::Unavailable { .. } => StatusCode::SERVICE_UNAVAILABLE,
        Error::Overloaded { .. } => StatusCode::TOO_MANY_REQUESTS,
        Error::ReadTimeout(_) | Error::Unknown { .. } | Error::StillRunning(_) | Error::CatchUp { .. } => {
            StatusCode::GATEWAY_TIMEOUT
        }
        Error::NoSpace { .. } | Error::InsufficientSpace { .. } | Error::QuotaExceeded { .. } => {
            StatusCode::INSUFFICIENT_STORAGE
        }
        Error::CorruptAlarm { .. } | Error::StorageCorrupt { .. } | Error::Internal { .. } => {
            StatusCode::INTERNAL_SERVER_ERROR
        }
    }
}

/// Maps an authentication or RBAC error to its HTTP status.
fn auth_status(error: AuthError) -> StatusCode {
    match error {
        AuthError::Anonymous
        | AuthError::InvalidToken
        | AuthError::OldRevision
        | AuthError::WrongPassword
        | AuthError::NoPassword => StatusCode::UNAUTHORIZED,
        AuthError::Denied => StatusCode::FORBIDDEN,
        AuthError::EmptyUserName
        | AuthError::EmptyRoleName
        | AuthError::RootRequired
        | AuthError::BuiltIn
        | AuthError::NoPasswordToKeep
        | AuthError::NoKeys => StatusCode::BAD_REQUEST,
        AuthError::UserNotFound
        | AuthError::RoleNotFound
        | AuthError::RoleNotGranted
        | AuthError::PermissionNotGranted => StatusCode::NOT_FOUND,
        AuthError::NotEnabled
        | AuthError::UserExists
        | AuthError::OldPasswordExists
        | AuthError::RoleExists
        | AuthError::NoRootUser
        | AuthError::NoRootRole => StatusCode::CONFLICT,
        AuthError::TooMany => StatusCode::PAYLOAD_TOO_LARGE,
    }
}

/// Returns the extra response header for a service error, if any.
fn service_header(error: &Error) -> Option<(HeaderName, HeaderValue)> {
    if let Error::Unavailable { retry_after, .. } | Error::Overloaded { retry_after, .. } = error {
        return Some((header::RETRY_AFTER, HeaderValue::from(whole_seconds(*retry_after))));
    }
    match service_status(error) {
        StatusCode::SERVICE_UNAVAILABLE => Some((header::RETRY_AFTER, HeaderValue::from_static("1"))),
        // `Basic` makes a browser prompt for a name and password, which is wrong for the cluster secret.
        StatusCode::UNAUTHORIZED => {
            let scheme = if matches!(error, Error::Auth(_)) { "Basic realm=\"kvorum\"" } else { "Bearer" };
            Some((header::WWW_AUTHENTICATE, HeaderValue::from_static(scheme)))
        }
        _ => None,
    }
}

/// Describes why a batch stopped. Omits the retry advice given for a single write, because a batch takes no
/// idempotency key.
fn batch_stop_reason(error: &Error) -> String {
    if let Error::Unknown { reason } = error {
        return format!("the outcome of the next transaction is unknown ({reason}); it may still commit");
    }
    error.to_string()
}

/// Returns the machine-readable `details` of a service error.
fn service_details(error: &Error) -> Value {
    match error {
        Error::TooLarge { what, size, limit, option } => {
            json!({ "what": what, "size": size, "limit": limit, "option": option })
        }
        Error::ConditionFailed { mod_revision, revision } => {
            json!({ "mod_revision": mod_revision, "revision": revision })
        }
        Error::PermissionDenied(denial) => json!(denial),
        Error::Compacted { requested, oldest } => json!({ "requested": requested, "oldest": oldest }),
        Error::FutureRevision { requested, current } => {
            json!({ "requested": requested, "current": current })
        }
        Error::NotLeader { node: _, leader } => {
            let (id, addr) = leader.as_ref().map(|(id, addr)| (id, addr.as_str())).unzip();
            json!({ "leader_id": id, "leader_addr": addr })
        }
        Error::CatchUp { message: _, matched_index, last_log_index } => {
            json!({ "matched_index": matched_index, "last_log_index": last_log_index })
        }
        Error::LeaseNotFound { id } | Error::LeaseExists { id } => json!({ "lease": id }),
        Error::LeaseTtlTooLarge { ttl, limit } => json!({ "ttl": ttl, "limit": limit }),
        Error::TooManyOperations { count, limit } => json!({ "count": count, "limit": limit }),
        Error::RewriteTooLarge { max_bytes } => json!({ "max_bytes": max_bytes }),
        Error::InsufficientSpace { available_bytes, member } => {
            json!({ "available_bytes": available_bytes, "member": member })
        }
        Error::DeletionTooLarge { max_keys, max_bytes } | Error::ScanTooLarge { max_keys, max_bytes } => {
            json!({ "max_keys": max_keys, "max_bytes": max_bytes })
        }
        Error::Unavailable { has_no_cluster: true, .. } => json!({ "uninitialized": true }),
        Error::Overloaded { limit: bound, .. } => json!({ "limit": bound.name() }),
        Error::ResponseTooLarge { limit } => json!({ "limit": limit }),
        Error::ResponseUnavailable { revision, reason: _ } => json!({ "revision": revision }),
        Error::NoSpace { member } | Error::CorruptAlarm { member } => json!({ "member": member }),
        Error::QuotaExceeded { prefix, usage: Some((limit, bytes)) } => {
            json!({ "prefix": prefix, "limit": limit, "bytes": bytes })
        }
        Error::QuotaExceeded { prefix, usage: None } => json!({ "prefix": prefix }),
        Error::Invalid(_)
        | Error::KeyNotFound
        | Error::DuplicateKey
        | Error::NotFound(_)
        | Error::Unauthorized(_)
        | Error::RemoteAccessDenied(_)
        | Error::ReadOnly { .. }
        | Error::Auth(_)
        | Error::IdempotencyMismatch
        | Error::StaleStamp
        | Error::Conflict { .. }
        | Error::Unavailable { .. }
        | Error::ReadTimeout(_)
        | Error::Unknown { .. }
        | Error::StillRunning(_)
        | Error::StorageCorrupt { .. }
        | Error::Internal { .. } => json!({}),
    }
}

fn truncate_message(mut message: String) -> String {
    if let Some((cut, _)) = message.char_indices().nth(MAX_MESSAGE_CHARS) {
        message.truncate(cut);
        message.push('…');
    }
    message
}

/// Body of every error response.
#[derive(Serialize, ToSchema)]
pub(super) struct ErrorResponse {
    error: ErrorBody,
}

#[derive(Serialize, ToSchema)]
struct ErrorBody {
    /// Stable error code. A later release may add codes.
    #[schema(value_type = String, example = "invalid_request")]
    code: ErrorCode,
    /// Human-readable description of what failed and what to do about it.
    message: String,
    /// Values specific to the error code; an empty object if there are none.
    #[schema(value_type = Object)]
    details: Value,
}

#[cfg(test)]
mod tests {
    use kvorum_core::overload_limit::LimitKind;

    use super::*;

    #[test]
    fn long_messages_are_truncated_at_char_boundary() {
        assert_eq!(truncate_message("é".repeat(513)), format!("{}…", "é".repeat(512)));
        assert_eq!(truncate_message("é".repeat(512)), "é".repeat(512));
    }

    #[test]
    #[expect(clippy::too_many_lines, reason = "a table")]
    fn service_errors_map_to_documented_status_code_and_details() {
        let nothing = || json!({});
        let text = || "x".to_owned();
        let wait = Duration::from_millis(1500);
        let leader = || Some((2, "127.0.0.1:2".to_owned()));
        for (error, status, code, details) in [
            (Error::Invalid(text()), 400, "invalid_request", nothing()),
            (
                Error::TooLarge { what: "value", size: 2, limit: 1, option: "o" },
                413,
                "too_large",
                json!({"what": "value", "size": 2, "limit": 1, "option": "o"}),
            ),
            (Error::NotFound(text()), 404, "not_found", nothing()),
            (Error::Unauthorized(text()), 401, "invalid_cluster_secret", nothing()),
            (Error::RemoteAccessDenied(text()), 401, "remote_access_denied", nothing()),
            (Error::ReadOnly { node: 1 }, 403, "read_only", nothing()),
            (
                Error::ConditionFailed { mod_revision: 1, revision: 2 },
                412,
                "condition_failed",
                json!({"mod_revision": 1, "revision": 2}),
            ),
            (Error::IdempotencyMismatch, 409, "idempotency_mismatch", nothing()),
            (Error::StaleStamp, 409, "stale_stamp", nothing()),
            (
                Error::Conflict { code: ErrorCode::AlreadyInitialized, message: text() },
                409,
                "already_initialized",
                nothing(),
            ),
            (Error::LeaseNotFound { id: 7 }, 404, "lease_not_found", json!({"lease": 7})),
            (Error::LeaseExists { id: 7 }, 409, "lease_exists", json!({"lease": 7})),
            (
                Error::LeaseTtlTooLarge { ttl: 2, limit: 1 },
                400,
                "lease_ttl_too_large",
                json!({"ttl": 2, "limit": 1}),
            ),
            (
                Error::DeletionTooLarge { max_keys: 1, max_bytes: 2 },
                413,
                "deletion_too_large",
                json!({"max_keys": 1, "max_bytes": 2}),
            ),
            (
                Error::ScanTooLarge { max_keys: 1, max_bytes: 2 },
                413,
                "scan_too_large",
                json!({"max_keys": 1, "max_bytes": 2}),
            ),
            (Error::RewriteTooLarge { max_bytes: 2 }, 413, "rewrite_too_large", json!({"max_bytes": 2})),
            (
                Error::InsufficientSpace { available_bytes: 2, member: 3 },
                507,
                "insufficient_space",
                json!({"available_bytes": 2, "member": 3}),
            ),
            (Error::ResponseTooLarge { limit: 1 }, 413, "response_too_large", json!({"limit": 1})),
            (
                Error::ResponseUnavailable { revision: 5, reason: "x" },
                409,
                "response_unavailable",
                json!({"revision": 5}),
            ),
            (
                Error::Compacted { requested: 1, oldest: 2 },
                410,
                "compacted",
                json!({"requested": 1, "oldest": 2}),
            ),
            (
                Error::FutureRevision { requested: 2, current: 1 },
                400,
                "future_revision",
                json!({"requested": 2, "current": 1}),
            ),
            (
                Error::NotLeader { node: 1, leader: leader() },
                503,
                "not_leader",
                json!({"leader_id": 2, "leader_addr": "127.0.0.1:2"}),
            ),
            (
                Error::NotLeader { node: 1, leader: None },
                503,
                "not_leader",
                json!({"leader_id": null, "leader_addr": null}),
            ),
            (
                Error::Unavailable { reason: text(), retry_after: wait, has_no_cluster: false },
                503,
                "unavailable",
                nothing(),
            ),
            (
                Error::overloaded(1, LimitKind::InflightBytes),
                429,
                "overloaded",
                json!({"limit": "inflight_bytes"}),
            ),
            (
                Error::overloaded(1, LimitKind::UserInflight),
                429,
                "throttled",
                json!({"limit": "user_inflight"}),
            ),
            (Error::ReadTimeout(wait), 504, "timeout", nothing()),
            (Error::Unknown { reason: text() }, 504, "outcome_unknown", nothing()),
            (Error::StillRunning(text()), 504, "timeout", nothing()),
            (
                Error::CatchUp { message: text(), matched_index: None, last_log_index: Some(3) },
                504,
                "timeout",
                json!({"matched_index": null, "last_log_index": 3}),
            ),
            (Error::NoSpace { member: 1 }, 507, "no_space", json!({"member": 1})),
            (
                Error::QuotaExceeded { prefix: "a/".to_owned(), usage: Some((1, 2)) },
                507,
                "quota_exceeded",
                json!({"prefix": "a/", "limit": 1, "bytes": 2}),
            ),
            (Error::CorruptAlarm { member: 1 }, 500, "corrupt_alarm", json!({"member": 1})),
            (Error::StorageCorrupt { node: 1, reason: text() }, 500, "storage_corrupt", nothing()),
            (Error::Internal { node: 1, reason: text() }, 500, "internal", nothing()),
        ] {
            let retry = matches!(code, "not_leader" | "unavailable" | "overloaded" | "throttled");
            let http_error = HttpError::from(error);
            let response = http_error.error_response();
            assert_eq!((response.status().as_u16(), http_error.code().as_str()), (status, code));
            assert!(http_error.code().statuses().contains(&status), "{code} does not document {status}");
            assert_eq!(response.headers().contains_key(header::RETRY_AFTER), retry, "{code}");
            assert_eq!(http_error.details(), details, "{code}");
        }
    }

    #[test]
    fn batch_error_reports_cause_and_progress() {
        let wait = Duration::from_secs(2);
        for (error, status, retry_after, why) in [
            (
                Error::Unavailable {
                    reason: "no leader".to_owned(),
                    retry_after: wait,
                    has_no_cluster: false,
                },
                503,
                Some("2"),
                "no leader",
            ),
            (Error::NotLeader { node: 7, leader: None }, 503, Some("1"), "node 7 is not the leader"),
            (
                Error::Unknown { reason: "timed out".to_owned() },
                504,
                None,
                "the outcome of the next transaction is unknown (timed out); it may still commit",
            ),
        ] {
            let http_error = HttpError::Batch { completed: 128, total: 300, error };
            let response = http_error.error_response();
            let given = response.headers().get(header::RETRY_AFTER).map(|value| value.to_str().unwrap());
            assert_eq!((response.status().as_u16(), given), (status, retry_after));
            assert_eq!(
                http_error.to_string(),
                format!("128 of 300 operations were executed before this error: {why}")
            );
            assert_eq!(http_error.details()["completed"], 128);
        }
    }

    #[test]
    fn retry_after_rounds_up_to_whole_seconds() {
        let error = Error::Unavailable {
            reason: String::new(),
            retry_after: Duration::from_millis(1500),
            has_no_cluster: false,
        };
        let response = HttpError::from(error).error_response();
        assert_eq!(response.headers().get(header::RETRY_AFTER).unwrap(), "2");
    }
}
