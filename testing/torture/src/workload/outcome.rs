//! Classifies errors and timeouts by whether the request may have been executed.
//!
//! Invariant: an outcome is "failed" only if the server's documentation guarantees that the request was not
//! executed, or if it was definitely never sent. Everything else is "unknown": a checker can cope with
//! missing information, but not with false information.

use std::error::Error as _;

use kvorum_harness::http::{HttpResponse, SendError};
use tonic::{Code, ConnectError, Status};

use crate::history::{ClientRequest, Outcome};

/// HTTP error codes that guarantee that nothing was changed, for any request.
const DEFINITE_FAILURE_CODES: [&str; 26] = [
    "invalid_request",
    "future_revision",
    "duplicate_key",
    "too_many_operations",
    "lease_ttl_too_large",
    "invalid_cluster_secret",
    "unauthenticated",
    "invalid_token",
    "wrong_password",
    "permission_denied",
    "not_found",
    "lease_not_found",
    "key_not_found",
    "method_not_allowed",
    "lease_exists",
    "compacted",
    "condition_failed",
    "too_large",
    "deletion_too_large",
    "overloaded",
    "throttled",
    "corrupt_alarm",
    "not_leader",
    "unavailable",
    "no_space",
    "quota_exceeded",
];

/// Prefix of the reason for a request that was never sent.
pub(super) const NOT_SENT: &str = "not sent: ";

/// The prefix of the reason for a response that the API does not allow.
pub(super) const MALFORMED: &str = "malformed ";

/// The gRPC metadata with Kvorum's error code, on errors that etcd does not have.
const ERROR_CODE: &str = "kvorum-error";

/// Maximum length of a recorded error text.
const MAX_REASON_CHARS: usize = 200;

fn failed(reason: impl Into<String>) -> Outcome {
    Outcome::Failed { reason: truncate(reason.into()) }
}

/// Creates an unknown outcome with the given reason.
pub(super) fn unknown(reason: impl Into<String>) -> Outcome {
    Outcome::Unknown { reason: truncate(reason.into()) }
}

fn truncate(text: String) -> String {
    if text.chars().count() <= MAX_REASON_CHARS {
        text
    } else {
        text.chars().take(MAX_REASON_CHARS).collect()
    }
}

/// Classifies an HTTP error response.
pub(super) fn classify_http_error(request: &ClientRequest, response: &HttpResponse) -> Outcome {
    let Some(code) = response.code() else {
        return unknown(format!("{} without a valid error body", response.status));
    };
    let reason = format!("{} {code}", response.status);
    let is_definite = DEFINITE_FAILURE_CODES.contains(&code.as_str())
        || match (response.status, code.as_str()) {
            (408, "timeout") => true,
            (504, "timeout") | (413, "response_too_large") => request.is_read_only(),
            _ => false,
        };
    if is_definite { failed(reason) } else { unknown(reason) }
}

/// Classifies an HTTP request that got no response.
pub(super) fn classify_transport_error(error: &SendError) -> Outcome {
    match error {
        SendError::NotSent(reason) => failed(format!("{NOT_SENT}{reason}")),
        SendError::Lost(reason) => unknown(reason.clone()),
    }
}

/// Classifies a failed gRPC request.
pub(super) fn status(request: &ClientRequest, status: &Status) -> Outcome {
    if was_not_sent(status) {
        return failed(format!("{NOT_SENT}{}", status.message()));
    }
    let message = status.message();
    let reason = describe_status(status);
    // Only messages from the server itself have this prefix.
    let is_definite = message.starts_with("etcdserver: ")
        && match status.code() {
            Code::InvalidArgument
            | Code::NotFound
            | Code::AlreadyExists
            | Code::PermissionDenied
            | Code::Unauthenticated
            | Code::FailedPrecondition
            | Code::OutOfRange
            | Code::Unimplemented => true,
            Code::Unavailable => {
                message == "etcdserver: no leader"
                    || message == "etcdserver: request timed out" && request.is_read_only()
            }
            Code::ResourceExhausted => {
                matches!(
                    message,
                    "etcdserver: too many requests" | "etcdserver: mvcc: database space exceeded"
                ) || matches!(
                    status.metadata().get(ERROR_CODE).and_then(|code| code.to_str().ok()),
                    Some("overloaded" | "throttled" | "deletion_too_large")
                )
            }
            Code::DataLoss => message == "etcdserver: corrupt cluster",
            Code::Ok
            | Code::Cancelled
            | Code::Unknown
            | Code::DeadlineExceeded
            | Code::Aborted
            | Code::Internal => false,
        };
    if is_definite { failed(reason) } else { unknown(reason) }
}

/// Formats a status's code and message for the history.
pub(super) fn describe_status(status: &Status) -> String {
    format!("{:?} {}", status.code(), status.message())
}

/// Returns whether the request failed to connect, and so was never sent.
fn was_not_sent(status: &Status) -> bool {
    let mut cause = status.source();
    while let Some(error) = cause {
        if error.is::<ConnectError>() {
            return true;
        }
        cause = error.source();
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::Step;

    fn write() -> ClientRequest {
        let put = Step::Put { key: "k".to_owned(), value: "v".to_owned(), lease: None };
        let read = Step::Get { key: "k".to_owned() };
        ClientRequest::Txn { compares: Vec::new(), then: vec![put], otherwise: vec![read], local: false }
    }

    fn read() -> ClientRequest {
        let then = vec![Step::Get { key: "k".to_owned() }];
        ClientRequest::Txn { compares: Vec::new(), then, otherwise: Vec::new(), local: false }
    }

    fn is_failed(outcome: &Outcome) -> bool {
        match outcome {
            Outcome::Failed { .. } => true,
            Outcome::Unknown { .. } => false,
            Outcome::Done { .. } | Outcome::BaseWritten | Outcome::BaseFound { .. } | Outcome::Replied(_) => {
                panic!("an error became {outcome:?}")
            }
        }
    }

    #[test]
    fn http_only_documented_errors_are_definite() {
        let is_definite_failure = |request: &ClientRequest, code: u16, text: &str| {
            let body = format!(r#"{{"error":{{"code":"{text}","message":"m","details":{{}}}}}}"#);
            is_failed(&classify_http_error(request, &HttpResponse::new(code, &body)))
        };
        for (code, text) in [
            (503, "not_leader"),
            (503, "unavailable"),
            (429, "overloaded"),
            (412, "condition_failed"),
            (413, "deletion_too_large"),
            (404, "lease_not_found"),
            (408, "timeout"),
            (507, "no_space"),
            (507, "quota_exceeded"),
            (500, "corrupt_alarm"),
        ] {
            assert!(is_definite_failure(&write(), code, text), "{text}");
        }
        for (code, text) in [
            (504, "outcome_unknown"),
            (504, "timeout"),
            (500, "internal"),
            (409, "response_unavailable"),
            (409, "idempotency_mismatch"),
            (413, "response_too_large"),
            (503, "something_new"),
        ] {
            assert!(!is_definite_failure(&write(), code, text), "{text}");
        }
        assert!(is_definite_failure(&read(), 504, "timeout"));
        assert!(!is_definite_failure(&read(), 500, "internal"));
        assert!(!is_definite_failure(
            &ClientRequest::BaseWrite { key: "k".to_owned(), value: None },
            504,
            "timeout"
        ));
        for body in ["", "Bad Gateway", "{}", r#"{"error":"unavailable"}"#] {
            assert!(!is_failed(&classify_http_error(&write(), &HttpResponse::new(503, body))), "{body}");
        }
    }

    #[test]
    fn grpc_only_documented_errors_are_definite() {
        let is_definite_failure =
            |request: &ClientRequest, response: Status| is_failed(&status(request, &response));
        let exhausted = |code: &str| {
            let mut status = Status::resource_exhausted("etcdserver: any text");
            status.metadata_mut().insert(ERROR_CODE, code.parse().unwrap());
            status
        };
        for response in [
            Status::unavailable("etcdserver: no leader"),
            Status::resource_exhausted("etcdserver: too many requests"),
            exhausted("deletion_too_large"),
            exhausted("overloaded"),
            Status::invalid_argument("etcdserver: duplicate key given in txn request"),
            Status::not_found("etcdserver: requested lease not found"),
            Status::out_of_range("etcdserver: mvcc: required revision has been compacted"),
        ] {
            assert!(is_definite_failure(&write(), response.clone()), "{response}");
        }
        for response in [
            Status::unavailable("etcdserver: request timed out"),
            Status::unavailable("etcdserver: server stopped"),
            Status::unavailable("connection reset"),
            Status::unavailable("no leader"),
            Status::deadline_exceeded("context deadline exceeded"),
            Status::cancelled("Timeout expired"),
            Status::internal("etcdserver: node 1 failed: x"),
            Status::unknown("h2 protocol error"),
            Status::data_loss("etcdserver: the write was executed at revision 3"),
            exhausted("response_too_large"),
            Status::resource_exhausted("message too large"),
        ] {
            assert!(!is_definite_failure(&write(), response.clone()), "{response}");
        }
        assert!(is_definite_failure(&read(), Status::unavailable("etcdserver: request timed out")));
        assert!(!is_definite_failure(&read(), Status::unavailable("etcdserver: server stopped")));
    }

    #[tokio::test]
    async fn connection_refused_is_definite_failure() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        drop(listener);
        let channel =
            tonic::transport::Endpoint::from_shared(format!("http://{addr}")).unwrap().connect_lazy();
        let mut kv = kvorum_etcd_proto::etcdserverpb::kv_client::KvClient::new(channel);
        let response = kv.put(kvorum_etcd_proto::etcdserverpb::PutRequest::default()).await.unwrap_err();
        assert!(is_failed(&status(&write(), &response)), "{response:?}");
    }

    #[tokio::test]
    async fn connection_reset_during_request_is_unknown() {
        let server = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = server.local_addr().unwrap();
        let closer = tokio::spawn(async move {
            use tokio::io::AsyncReadExt as _;
            let (mut stream, _) = server.accept().await.unwrap();
            let _ = stream.read(&mut [0; 512]).await;
        });
        let channel =
            tonic::transport::Endpoint::from_shared(format!("http://{addr}")).unwrap().connect_lazy();
        let mut kv = kvorum_etcd_proto::etcdserverpb::kv_client::KvClient::new(channel);
        let response = kv.put(kvorum_etcd_proto::etcdserverpb::PutRequest::default()).await.unwrap_err();
        assert!(!is_failed(&status(&write(), &response)), "{response:?}");
        closer.await.unwrap();
    }

    #[test]
    fn long_reasons_are_truncated() {
        let Outcome::Unknown { reason } = unknown("ä".repeat(5000)) else { panic!("not unknown") };
        assert_eq!(reason.chars().count(), MAX_REASON_CHARS);
    }
}
