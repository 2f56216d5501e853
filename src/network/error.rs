//! Failures as HTTP answers: one status, one stable code, one JSON form.
//!
//! [`Failure`] adds to [`Error`] what only HTTP can get wrong. The mapping is
//! one exhaustive `match`, so that a new error can't go out unnoticed as a 500.

use std::time::Duration;

use actix_web::http::StatusCode;
use actix_web::http::header::{self, HeaderName, HeaderValue};
use actix_web::{HttpResponse, ResponseError};
use kvorum_tls::{PortInfo, WrongPort};
use serde::Serialize;
use serde_json::{Value, json};
use utoipa::ToSchema;

use crate::admission::cors::Refusal;
use crate::auth::AccessRefusal;
use crate::error::{Error, whole_seconds};

/// The store's revision that an answer reflects.
pub(super) const REVISION: HeaderName = HeaderName::from_static("x-kvorum-revision");

/// Repeats an error's code, for responses to HEAD, and to tell a node's 404 from a proxy's.
const ERROR_CODE: HeaderName = HeaderName::from_static("x-kvorum-error");

/// Longer messages are cut: they may quote a request of megabytes.
const MAX_MESSAGE_CHARS: usize = 512;

/// Why a request is not answered with a 2xx.
#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
    /// The layer below refused or failed.
    #[error(transparent)]
    Service(#[from] Error),
    /// A key that does not exist was read.
    #[error("the key does not exist")]
    KeyAbsent {
        /// The store's revision of which that is true.
        revision: i64,
    },
    /// The start of a listing can't be read.
    #[error("{error}")]
    Gap {
        /// The damage.
        error: Error,
        /// Goes on behind it; `None` if nothing more can be read.
        cursor: Option<String>,
    },
    /// A part of the request is refused.
    #[error("{place}: {error}")]
    Part {
        /// The part, such as `operations[3].put`.
        place: String,
        /// The mistake in it.
        error: Error,
    },
    /// Another failure, with one more field in its `details`.
    #[error("{failure}")]
    WithDetail {
        /// The failure that determines the status, code and message.
        failure: Box<Self>,
        /// The name of the field.
        name: &'static str,
        /// The value of the field.
        value: Value,
    },
    /// A batch stopped midway.
    #[error("{completed} of {total} operations were carried out, and then: {}", what_stopped(.error))]
    Batch {
        /// How many operations certainly were carried out: the first ones.
        completed: usize,
        /// How many the batch has.
        total: usize,
        /// The failure of the transaction with the next ones.
        error: Error,
    },
    /// The client's copy is the current one.
    #[error("not modified")]
    NotModified {
        /// The key's modification revision.
        mod_revision: i64,
        /// The store's revision.
        revision: i64,
    },
    /// No such path.
    #[error("no such path; /openapi.json lists what is served")]
    UnknownPath,
    /// The path is served on another port of this node.
    #[error("{wrong}")]
    WrongPort {
        /// The port that the request needs.
        wrong: WrongPort,
        /// The listener that got it.
        info: PortInfo,
    },
    /// The path exists, but not with this method.
    #[error("this path does not take that method; it takes {allow}")]
    MethodNotAllowed {
        /// The value of the `Allow` header.
        allow: String,
    },
    /// A web page from elsewhere has sent the request, or may have.
    #[error(transparent)]
    Foreign(#[from] Refusal),
    /// The body arrived too slowly.
    #[error("the request's body stalled: less than 64 KiB arrived within {0:?}; nothing was changed")]
    BodyStalled(Duration),
    /// The body ended early or its encoding is broken.
    #[error("the request's body broke off ({0}); nothing was changed")]
    BodyBroken(String),
}

impl Failure {
    /// A malformed request.
    pub(super) fn invalid(message: impl Into<String>) -> Self {
        Self::Service(Error::Invalid(message.into()))
    }

    /// Adds a field to the error's `details`, so that clients need not parse the message.
    pub(super) fn with_detail(self, name: &'static str, value: impl Into<Value>) -> Self {
        Self::WithDetail { failure: Box::new(self), name, value: value.into() }
    }

    /// The failure as clients read it.
    pub(super) fn answer(&self) -> ErrorAnswer {
        let (code, message) = (self.code(), shortened(self.to_string()));
        ErrorAnswer { error: ErrorBody { code, message, details: self.details() } }
    }

    pub(super) fn code(&self) -> &'static str {
        match self {
            Self::Service(error)
            | Self::Gap { error, .. }
            | Self::Part { error, .. }
            | Self::Batch { error, .. } => error.code(),
            Self::WithDetail { failure, .. } => failure.code(),
            Self::KeyAbsent { .. } => "not_found",
            Self::UnknownPath => "unknown_route",
            Self::WrongPort { .. } => WrongPort::CODE,
            Self::NotModified { .. } => "not_modified",
            Self::MethodNotAllowed { .. } => "method_not_allowed",
            Self::Foreign(refusal) => refusal.code(),
            Self::BodyStalled(_) => "timeout",
            Self::BodyBroken(_) => "invalid_request",
        }
    }

    fn details(&self) -> Value {
        match self {
            Self::Service(error) | Self::Part { error, .. } => service_details(error),
            Self::Batch { completed, total: _, error } => {
                let mut details = service_details(error);
                if let Some(details) = details.as_object_mut() {
                    details.insert("completed".to_owned(), json!(completed));
                }
                details
            }
            Self::WithDetail { failure, name, value } => {
                let mut details = failure.details();
                if let Some(details) = details.as_object_mut() {
                    details.insert((*name).to_owned(), value.clone());
                }
                details
            }
            Self::Gap { cursor, .. } => json!({ "cursor": cursor }),
            Self::KeyAbsent { revision } => json!({ "revision": revision }),
            Self::WrongPort { wrong, .. } => json!({ "port": wrong.port }),
            Self::MethodNotAllowed { allow } => json!({ "allow": allow }),
            Self::NotModified { .. }
            | Self::UnknownPath
            | Self::Foreign(_)
            | Self::BodyStalled(_)
            | Self::BodyBroken(_) => json!({}),
        }
    }

    /// Headers that belong to the status, beside the body's.
    fn headers(&self, response: &mut HttpResponse) {
        let headers = response.headers_mut();
        if !matches!(self, Self::NotModified { .. }) {
            headers.insert(ERROR_CODE, HeaderValue::from_static(self.code()));
        }
        match self {
            Self::Service(error)
            | Self::Gap { error, .. }
            | Self::Part { error, .. }
            | Self::Batch { error, .. } => {
                if let Some((name, value)) = service_header(error) {
                    headers.insert(name, value);
                }
            }
            Self::WithDetail { failure, .. } => failure.headers(response),
            Self::KeyAbsent { revision } => {
                headers.insert(REVISION, HeaderValue::from(*revision));
            }
            Self::NotModified { mod_revision, revision } => {
                headers.insert(REVISION, HeaderValue::from(*revision));
                headers.insert(header::ETAG, super::http::etag::format(*mod_revision));
                let (name, value) = super::http::etag::NO_CACHE;
                headers.insert(name, value);
            }
            Self::WrongPort { info, .. } => {
                let info = HeaderValue::try_from(info.to_string()).expect("words and numbers are ASCII");
                headers.insert(HeaderName::from_static(PortInfo::HEADER), info);
            }
            Self::MethodNotAllowed { allow } => {
                let allow = HeaderValue::from_str(allow).expect("method names are ASCII tokens");
                headers.insert(header::ALLOW, allow);
            }
            Self::UnknownPath | Self::Foreign(_) | Self::BodyStalled(_) | Self::BodyBroken(_) => {}
        }
    }
}

impl ResponseError for Failure {
    fn status_code(&self) -> StatusCode {
        match self {
            Self::Service(error)
            | Self::Gap { error, .. }
            | Self::Part { error, .. }
            | Self::Batch { error, .. } => service_status(error),
            Self::WithDetail { failure, .. } => failure.status_code(),
            Self::KeyAbsent { .. } | Self::UnknownPath => StatusCode::NOT_FOUND,
            Self::NotModified { .. } => StatusCode::NOT_MODIFIED,
            Self::MethodNotAllowed { .. } => StatusCode::METHOD_NOT_ALLOWED,
            Self::Foreign(_) => StatusCode::FORBIDDEN,
            Self::BodyStalled(_) => StatusCode::REQUEST_TIMEOUT,
            // Not 404, which scripts take for an absent key.
            Self::BodyBroken(_) | Self::WrongPort { .. } => StatusCode::BAD_REQUEST,
        }
    }

    fn error_response(&self) -> HttpResponse {
        let mut response = if matches!(self, Self::NotModified { .. }) {
            HttpResponse::NotModified().finish()
        } else {
            HttpResponse::build(self.status_code()).json(self.answer())
        };
        self.headers(&mut response);
        response
    }
}

/// The status of each error of the layer below.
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
        | Error::AnswerTooLarge { .. } => StatusCode::PAYLOAD_TOO_LARGE,
        Error::NotFound(_) | Error::LeaseNotFound { .. } | Error::KeyNotFound => StatusCode::NOT_FOUND,
        Error::Unauthorized(_) => StatusCode::UNAUTHORIZED,
        Error::ReadOnly { .. } => StatusCode::FORBIDDEN,
        Error::Access(refusal) => access_status(*refusal),
        Error::ConditionFailed { .. } => StatusCode::PRECONDITION_FAILED,
        Error::IdempotencyMismatch
        | Error::StaleStamp
        | Error::Conflict { .. }
        | Error::LeaseExists { .. }
        | Error::AnswerLost { .. } => StatusCode::CONFLICT,
        Error::Compacted { .. } => StatusCode::GONE,
        Error::NotLeader { .. } | Error::Unavailable { .. } => StatusCode::SERVICE_UNAVAILABLE,
        Error::Overloaded { .. } => StatusCode::TOO_MANY_REQUESTS,
        Error::ReadTimeout(_) | Error::Unknown { .. } | Error::StillRunning(_) | Error::CatchUp { .. } => {
            StatusCode::GATEWAY_TIMEOUT
        }
        Error::NoSpace { .. } | Error::QuotaExceeded { .. } => StatusCode::INSUFFICIENT_STORAGE,
        Error::Corrupt { .. } | Error::Damaged { .. } | Error::Internal { .. } => {
            StatusCode::INTERNAL_SERVER_ERROR
        }
    }
}

/// The status of each refusal by the rules of users and roles.
fn access_status(refusal: AccessRefusal) -> StatusCode {
    match refusal {
        AccessRefusal::Anonymous
        | AccessRefusal::InvalidToken
        | AccessRefusal::OldRevision
        | AccessRefusal::WrongPassword
        | AccessRefusal::NoPassword => StatusCode::UNAUTHORIZED,
        AccessRefusal::Denied => StatusCode::FORBIDDEN,
        AccessRefusal::EmptyUserName
        | AccessRefusal::EmptyRoleName
        | AccessRefusal::RootRequired
        | AccessRefusal::BuiltIn
        | AccessRefusal::NoKeys => StatusCode::BAD_REQUEST,
        AccessRefusal::UserNotFound
        | AccessRefusal::RoleNotFound
        | AccessRefusal::RoleNotGranted
        | AccessRefusal::PermissionNotGranted => StatusCode::NOT_FOUND,
        AccessRefusal::NotEnabled
        | AccessRefusal::UserExists
        | AccessRefusal::RoleExists
        | AccessRefusal::NoRootUser
        | AccessRefusal::NoRootRole => StatusCode::CONFLICT,
        AccessRefusal::TooMany => StatusCode::PAYLOAD_TOO_LARGE,
    }
}

/// The header that belongs to an error of the layer below, if one does.
fn service_header(error: &Error) -> Option<(HeaderName, HeaderValue)> {
    if let Error::Unavailable { retry_after, .. } | Error::Overloaded { retry_after, .. } = error {
        return Some((header::RETRY_AFTER, HeaderValue::from(whole_seconds(*retry_after))));
    }
    match service_status(error) {
        StatusCode::SERVICE_UNAVAILABLE => Some((header::RETRY_AFTER, HeaderValue::from_static("1"))),
        // A browser asks its user for a name and a password then; the cluster's secret is none.
        StatusCode::UNAUTHORIZED => {
            let scheme = if matches!(error, Error::Access(_)) { "Basic realm=\"kvorum\"" } else { "Bearer" };
            Some((header::WWW_AUTHENTICATE, HeaderValue::from_static(scheme)))
        }
        _ => None,
    }
}

/// The reason why a batch stopped. A batch takes no idempotency key, so that of the
/// advice for a single write none is left.
fn what_stopped(error: &Error) -> String {
    if let Error::Unknown { reason } = error {
        return format!(
            "the outcome of the transaction after them is unknown ({reason}); it may still commit"
        );
    }
    error.to_string()
}

/// The machine-readable part of each error of the layer below.
fn service_details(error: &Error) -> Value {
    match error {
        Error::TooLarge { what, size, limit, option } => {
            json!({ "what": what, "size": size, "limit": limit, "option": option })
        }
        Error::ConditionFailed { mod_revision, revision } => {
            json!({ "mod_revision": mod_revision, "revision": revision })
        }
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
        Error::DeletionTooLarge { max_keys, max_bytes } | Error::ScanTooLarge { max_keys, max_bytes } => {
            json!({ "max_keys": max_keys, "max_bytes": max_bytes })
        }
        Error::Unavailable { has_no_cluster: true, .. } => json!({ "no_cluster": true }),
        Error::Overloaded { bound, .. } => json!({ "limit": bound.name() }),
        Error::AnswerTooLarge { limit } => json!({ "limit": limit }),
        Error::AnswerLost { revision, reason: _ } => json!({ "revision": revision }),
        Error::NoSpace { member } | Error::Corrupt { member } => json!({ "member": member }),
        Error::QuotaExceeded { prefix, limit, bytes } => {
            json!({ "prefix": prefix, "limit": limit, "bytes": bytes })
        }
        Error::Invalid(_)
        | Error::KeyNotFound
        | Error::DuplicateKey
        | Error::NotFound(_)
        | Error::Unauthorized(_)
        | Error::ReadOnly { .. }
        | Error::Access(_)
        | Error::IdempotencyMismatch
        | Error::StaleStamp
        | Error::Conflict { .. }
        | Error::Unavailable { .. }
        | Error::ReadTimeout(_)
        | Error::Unknown { .. }
        | Error::StillRunning(_)
        | Error::Damaged { .. }
        | Error::Internal { .. } => json!({}),
    }
}

fn shortened(mut message: String) -> String {
    if let Some((cut, _)) = message.char_indices().nth(MAX_MESSAGE_CHARS) {
        message.truncate(cut);
        message.push('…');
    }
    message
}

/// Every answer that is not 2xx.
#[derive(Serialize, ToSchema)]
pub(super) struct ErrorAnswer {
    error: ErrorBody,
}

#[derive(Serialize, ToSchema)]
struct ErrorBody {
    /// One of a short documented list.
    #[schema(example = "invalid_request")]
    code: &'static str,
    /// Says what was wrong with which input, and what to do.
    message: String,
    /// Numbers and names that belong to the code; an empty object if there are none.
    #[schema(value_type = Object)]
    details: Value,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limit::Bound;

    #[test]
    fn long_messages_are_cut_between_characters() {
        assert_eq!(shortened("é".repeat(513)), format!("{}…", "é".repeat(512)));
        assert_eq!(shortened("é".repeat(512)), "é".repeat(512));
    }

    #[test]
    #[expect(clippy::too_many_lines, reason = "a table")]
    fn every_service_error_has_the_documented_status_code_and_details() {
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
                Error::Conflict { code: "already_initialized", message: text() },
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
            (Error::AnswerTooLarge { limit: 1 }, 413, "response_too_large", json!({"limit": 1})),
            (
                Error::AnswerLost { revision: 5, reason: "x" },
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
            (Error::overloaded(1, Bound::Memory), 429, "overloaded", json!({"limit": "inflight_bytes"})),
            (Error::overloaded(1, Bound::User), 429, "throttled", json!({"limit": "user_inflight"})),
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
                Error::QuotaExceeded { prefix: "a/".to_owned(), limit: 1, bytes: 2 },
                507,
                "quota_exceeded",
                json!({"prefix": "a/", "limit": 1, "bytes": 2}),
            ),
            (Error::Corrupt { member: 1 }, 500, "corrupt_alarm", json!({"member": 1})),
            (Error::Damaged { node: 1, reason: text() }, 500, "storage_corrupt", nothing()),
            (Error::Internal { node: 1, reason: text() }, 500, "internal", nothing()),
        ] {
            let retry = matches!(code, "not_leader" | "unavailable" | "overloaded" | "throttled");
            let failure = Failure::from(error);
            let response = failure.error_response();
            assert_eq!((response.status().as_u16(), failure.code()), (status, code));
            assert_eq!(response.headers().contains_key(header::RETRY_AFTER), retry, "{code}");
            assert_eq!(failure.details(), details, "{code}");
        }
    }

    #[test]
    fn a_batch_that_stopped_says_why_and_how_far_it_came() {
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
                "the outcome of the transaction after them is unknown (timed out); it may still commit",
            ),
        ] {
            let failure = Failure::Batch { completed: 128, total: 300, error };
            let response = failure.error_response();
            let given = response.headers().get(header::RETRY_AFTER).map(|value| value.to_str().unwrap());
            assert_eq!((response.status().as_u16(), given), (status, retry_after));
            assert_eq!(
                failure.to_string(),
                format!("128 of 300 operations were carried out, and then: {why}")
            );
            assert_eq!(failure.details()["completed"], 128);
        }
    }

    #[test]
    fn retry_after_is_in_whole_seconds_rounded_up() {
        let error = Error::Unavailable {
            reason: String::new(),
            retry_after: Duration::from_millis(1500),
            has_no_cluster: false,
        };
        let response = Failure::from(error).error_response();
        assert_eq!(response.headers().get(header::RETRY_AFTER).unwrap(), "2");
    }
}
