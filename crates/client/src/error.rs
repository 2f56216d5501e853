//! The client's error type.
//!
//! The variants tell the caller whether a retry is worthwhile, and whether a write may have been executed.
//! Only [`Error::OutcomeUnknown`] leaves the latter open.

use kvorum_api::ErrorCode;
use kvorum_client_tls::TlsFault;
use serde::Deserialize;
use serde_json::{Map, Value};

/// Why a request failed.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The request is invalid, and nothing was sent.
    #[error("{0}")]
    InvalidInput(String),
    /// The write's condition did not hold; nothing was changed.
    #[error("{message}")]
    ConditionFailed {
        /// The key's `mod_revision`; zero if the key is absent.
        mod_revision: i64,
        /// The store's revision at that time.
        revision: i64,
        /// The server's message.
        message: String,
    },
    /// The cluster requires authentication, and the credentials were missing or invalid. The request was not
    /// executed.
    #[error("{message}")]
    Unauthenticated {
        /// `unauthenticated` if no credentials were sent; otherwise `wrong_password`, `invalid_token` or
        /// `no_password`.
        code: ErrorCode,
        /// The cause, and what to do.
        message: String,
    },
    /// The user lacks the required permission. The request was not executed.
    #[error("{message}")]
    PermissionDenied {
        /// The server's message.
        message: String,
    },
    /// The cluster rejected the request with an error that a retry does not fix.
    #[error("{message}")]
    Api {
        /// The HTTP status.
        status: u16,
        /// The stable error code, such as `invalid_cluster_secret` or `compacted`.
        code: ErrorCode,
        /// The cause, and what to do.
        message: String,
        /// Additional values, which depend on the code.
        details: Map<String, Value>,
    },
    /// The cluster cannot serve the request now: it has no leader or quorum, or is overloaded. The request
    /// was not executed.
    #[error("{message}")]
    Unavailable {
        /// The message from the last node tried.
        message: String,
        /// Why that node could not serve the request.
        cause: UnavailableCause,
    },
    /// No endpoint could be reached. The request was not executed.
    #[error("{message}")]
    Transport {
        /// Each endpoint with its connection error.
        message: String,
        /// Set if an endpoint failed because of TLS or a wrong port.
        tls: Option<TlsFault>,
    },
    /// A read timed out, or a cluster operation is still running after the timeout (its progress is in
    /// `details`).
    #[error("{message}")]
    Timeout {
        /// What the client was waiting for.
        message: String,
        /// Additional values, such as the operation's progress.
        details: Map<String, Value>,
    },
    /// A write was sent, but its outcome is unknown. Read the key, or retry the write with its idempotency
    /// key.
    ///
    /// For a write with a key, it means that no node responded in time, or that a response was lost and the retry was
    /// rejected, for example because of an expired token or an alarm. The write may still execute once.
    #[error("{message}")]
    OutcomeUnknown {
        /// What happened to the request.
        message: String,
        /// The key with which to retry the write so that it executes once. `None` if the method takes no key,
        /// the write had none, or the cluster no longer remembers the outcome.
        idempotency_key: Option<String>,
    },
    /// A batch stopped partway. The completed operations are not rolled back.
    #[error("{cause}")]
    BatchStopped {
        /// Number of leading operations that were certainly executed.
        completed: u64,
        /// Why it stopped. With `OutcomeUnknown`, some of the following operations may also have been
        /// executed; with any other error, none were.
        cause: Box<Error>,
    },
    /// The lease has ended or could not be renewed within its TTL, or a lock's key was deleted. Another client may
    /// now hold the lock.
    #[error("{message}")]
    LeaseLost {
        /// The known details.
        message: String,
    },
    /// The lock is in use with another limit on its holders. The session has left its queue.
    #[error("{message}")]
    LimitMismatch {
        /// Both limits, and the key that has the other one.
        message: String,
    },
    /// The endpoint responded, but not like a Kvorum node.
    #[error("{endpoint} does not respond like a Kvorum node: {message}")]
    Protocol {
        /// The endpoint.
        endpoint: String,
        /// What was wrong with the response.
        message: String,
    },
}

/// The cause of an [`Error::Unavailable`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum UnavailableCause {
    /// Admission control rejected the request.
    Overloaded,
    /// The node has no cluster, or its Raft log is corrupt. The message says what an operator can do.
    NeedsOperator,
    /// Any other cause, such as a lost quorum or a broken connection.
    Other,
}

impl Error {
    /// Creates an [`Error::Unavailable`] that the client detected itself.
    pub(crate) fn unavailable(message: String) -> Self {
        Self::Unavailable { message, cause: UnavailableCause::Other }
    }

    /// Returns the error for a write that may have been executed.
    pub(crate) fn outcome_unknown(message: String) -> Self {
        Self::OutcomeUnknown { message, idempotency_key: None }
    }

    /// Returns the stable, machine-readable code: the cluster's own, or one for an error that the client detected.
    pub fn code(&self) -> ErrorCode {
        match self {
            Self::InvalidInput(_) => ErrorCode::InvalidInput,
            Self::ConditionFailed { .. } => ErrorCode::ConditionFailed,
            Self::Unauthenticated { code, .. } | Self::Api { code, .. } => code.clone(),
            Self::PermissionDenied { .. } => ErrorCode::PermissionDenied,
            Self::Unavailable { .. } => ErrorCode::Unavailable,
            Self::Transport { tls: Some(TlsFault::WrongPort(_)), .. } => ErrorCode::WrongPort,
            Self::Transport { .. } => ErrorCode::Unreachable,
            Self::Timeout { .. } => ErrorCode::Timeout,
            Self::OutcomeUnknown { .. } => ErrorCode::OutcomeUnknown,
            Self::BatchStopped { cause, .. } => cause.code(),
            Self::LeaseLost { .. } => ErrorCode::LeaseLost,
            Self::LimitMismatch { .. } => "limit_mismatch".into(),
            Self::Protocol { .. } => ErrorCode::Protocol,
        }
    }

    /// Returns whether the credentials were rejected, so that others may succeed.
    pub(crate) fn is_auth_failure(&self) -> bool {
        matches!(self, Self::Unauthenticated { .. } | Self::Api { status: 401, .. })
    }

    /// Returns whether the credentials were rejected, or lack a permission.
    pub(crate) fn is_denial(&self) -> bool {
        self.is_auth_failure() || matches!(self, Self::PermissionDenied { .. })
    }
}

/// The body of every non-2xx API response.
#[derive(Debug, Deserialize)]
pub(crate) struct ErrorBody {
    pub(crate) error: ErrorParts,
}

#[derive(Debug, Deserialize)]
pub(crate) struct ErrorParts {
    pub(crate) code: ErrorCode,
    pub(crate) message: String,
    #[serde(default)]
    pub(crate) details: Map<String, Value>,
}

impl ErrorParts {
    /// Converts the body into a non-retryable error.
    #[expect(clippy::wildcard_enum_match_arm, reason = "only a few codes have a variant of their own")]
    pub(crate) fn into_error(self, status: u16) -> Error {
        let Self { code, message, details } = self;
        match code {
            ErrorCode::Unauthenticated
            | ErrorCode::WrongPassword
            | ErrorCode::InvalidToken
            | ErrorCode::NoPassword => Error::Unauthenticated { code, message },
            ErrorCode::PermissionDenied => Error::PermissionDenied { message },
            _ => Error::Api { status, code, message, details },
        }
    }

    /// Converts the response into an [`Error::Unavailable`].
    pub(crate) fn unavailable(self) -> Error {
        let cause = if matches!(self.code, ErrorCode::Overloaded | ErrorCode::Throttled) {
            UnavailableCause::Overloaded
        } else if self.details.contains_key("uninitialized") || self.details.contains_key("corrupt_log") {
            UnavailableCause::NeedsOperator
        } else {
            UnavailableCause::Other
        };
        Error::Unavailable { message: self.message, cause }
    }

    pub(crate) fn integer(&self, name: &str) -> i64 {
        self.details.get(name).and_then(Value::as_i64).unwrap_or_default()
    }
}

/// Returns the error for a malformed response.
pub(crate) fn protocol_error(endpoint: &str, message: impl Into<String>) -> Error {
    Error::Protocol { endpoint: endpoint.to_owned(), message: message.into() }
}

/// Returns the first error of type `E` in the source chain.
pub(crate) fn find_cause<'a, E: std::error::Error + 'static>(
    error: &'a (dyn std::error::Error + 'static),
) -> Option<&'a E> {
    std::iter::successors(Some(error), |error| error.source()).find_map(|error| error.downcast_ref())
}
