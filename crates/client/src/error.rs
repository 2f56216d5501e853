//! Why a call did not give what was asked for.
//!
//! The variants answer the caller's next question: is it worth trying again, and
//! may the write have happened? Only [`Error::OutcomeUnknown`] leaves the second
//! one open.

use kvorum_client_tls::{Fault, WrongPort};
use serde::Deserialize;
use serde_json::{Map, Value};

/// Why a call failed.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum Error {
    /// The call makes no sense, and nothing was sent.
    #[error("{0}")]
    InvalidInput(String),
    /// The write's condition did not hold; nothing was changed.
    #[error("{message}")]
    ConditionFailed {
        /// The key's modification revision; zero if absent.
        mod_revision: i64,
        /// The store's revision at that time.
        revision: i64,
        /// The cluster's words.
        message: String,
    },
    /// The cluster requires a login, and was told nothing, or nothing that it believes. The call
    /// was not carried out.
    #[error("{message}")]
    Unauthenticated {
        /// `unauthenticated` if nothing was shown, else `wrong_password`, `invalid_token` or
        /// `no_password`.
        code: String,
        /// The fault, and the way out.
        message: String,
    },
    /// The user has no right to do this. The call was not carried out.
    #[error("{message}")]
    PermissionDenied {
        /// The cluster's words.
        message: String,
    },
    /// The cluster refused the call for a reason that a retry does not mend.
    #[error("{message}")]
    Api {
        /// The HTTP status.
        status: u16,
        /// The stable code, such as `invalid_cluster_secret` or `compacted`.
        code: String,
        /// The fault, and the way out.
        message: String,
        /// Values that belong to the code.
        details: Map<String, Value>,
    },
    /// The cluster cannot serve the call now: no leader, no majority, or
    /// overload. It was not carried out.
    #[error("{message}")]
    Unavailable {
        /// The last node's words.
        message: String,
        /// Why that node could not serve the request.
        cause: UnavailableCause,
    },
    /// No endpoint could be reached. The call was not carried out.
    #[error("{message}")]
    Transport {
        /// Each endpoint and what kept it from answering.
        message: String,
        /// The fault, if TLS or a wrong port is what keeps the client and one of them apart.
        tls: Option<Fault>,
    },
    /// A read was not answered in time, or an operation of the cluster goes on
    /// beyond the time limit (its progress is in `details`).
    #[error("{message}")]
    Timeout {
        /// The thing that was waited for.
        message: String,
        /// Values that belong to it.
        details: Map<String, Value>,
    },
    /// A write was sent, and whether it takes effect cannot be known. Read the
    /// key, or repeat the write with its idempotency key.
    #[error("{message}")]
    OutcomeUnknown {
        /// The fate of the request.
        message: String,
        /// The key with which to retry the write so that it happens once. `None` if the method takes no key,
        /// the write had none, or the cluster no longer remembers the outcome.
        idempotency_key: Option<String>,
    },
    /// A batch ended midway: what was completed stays.
    #[error("{cause}")]
    BatchStopped {
        /// How many operations, from the first one on, were certainly carried out.
        completed: u64,
        /// Why it ended. With `OutcomeUnknown` some of the operations that follow
        /// may have been carried out too, with anything else certainly none.
        cause: Box<Error>,
    },
    /// The lease has ended, or could not be renewed for as long as it lives: what
    /// rested on it may belong to someone else by now.
    #[error("{message}")]
    LeaseLost {
        /// The details that are known.
        message: String,
    },
    /// The endpoint answers, but not as Kvorum does.
    #[error("{endpoint} does not answer as a Kvorum node does: {message}")]
    Protocol {
        /// The endpoint.
        endpoint: String,
        /// The fault of the answer.
        message: String,
    },
}

/// The cause of an [`Error::Unavailable`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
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

    /// The error of a write that may have happened.
    pub(crate) fn unknown(message: String) -> Self {
        Self::OutcomeUnknown { message, idempotency_key: None }
    }

    /// A stable machine-readable code: the cluster's own, or one of
    /// `invalid_input`, `unreachable`, `wrong_port`, `lease_lost` and `protocol` for
    /// what the client found.
    pub fn code(&self) -> &str {
        match self {
            Self::InvalidInput(_) => "invalid_input",
            Self::ConditionFailed { .. } => "condition_failed",
            Self::Unauthenticated { code, .. } | Self::Api { code, .. } => code,
            Self::PermissionDenied { .. } => PERMISSION_DENIED,
            Self::Unavailable { .. } => "unavailable",
            Self::Transport { tls: Some(Fault::WrongPort(_)), .. } => WrongPort::CODE,
            Self::Transport { .. } => "unreachable",
            Self::Timeout { .. } => "timeout",
            Self::OutcomeUnknown { .. } => "outcome_unknown",
            Self::BatchStopped { cause, .. } => cause.code(),
            Self::LeaseLost { .. } => "lease_lost",
            Self::Protocol { .. } => "protocol",
        }
    }

    /// True if other credentials may be believed where these were not.
    pub(crate) fn is_disbelief(&self) -> bool {
        matches!(self, Self::Unauthenticated { .. } | Self::Api { status: 401, .. })
    }
}

const PERMISSION_DENIED: &str = "permission_denied";
/// The code with which a node asks for the cluster's secret.
pub(crate) const UNAUTHORIZED: &str = "invalid_cluster_secret";
/// The code with which a node tells that its files are damaged where it was to read.
pub(crate) const DAMAGED: &str = "storage_corrupt";

/// The body of every answer of the API that is not 2xx.
#[derive(Debug, Deserialize)]
pub(crate) struct ErrorBody {
    pub(crate) error: ErrorParts,
}

#[derive(Debug, Deserialize)]
pub(crate) struct ErrorParts {
    pub(crate) code: String,
    pub(crate) message: String,
    #[serde(default)]
    pub(crate) details: Map<String, Value>,
}

impl ErrorParts {
    /// A refusal that no retry mends.
    pub(crate) fn refusal(self, status: u16) -> Error {
        let Self { code, message, details } = self;
        match code.as_str() {
            "unauthenticated" | "wrong_password" | "invalid_token" | "no_password" => {
                Error::Unauthenticated { code, message }
            }
            PERMISSION_DENIED => Error::PermissionDenied { message },
            _ => Error::Api { status, code, message, details },
        }
    }

    /// Converts the response into an [`Error::Unavailable`].
    pub(crate) fn unavailable(self) -> Error {
        let cause = if matches!(self.code.as_str(), "overloaded" | "user_overloaded") {
            UnavailableCause::Overloaded
        } else if self.details.contains_key("no_cluster") || self.details.contains_key("corrupt_log") {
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

/// The error of an answer that does not mean anything.
pub(crate) fn strange(endpoint: &str, message: impl Into<String>) -> Error {
    Error::Protocol { endpoint: endpoint.to_owned(), message: message.into() }
}

/// The first cause of this type.
pub(crate) fn find_cause<'a, E: std::error::Error + 'static>(
    error: &'a (dyn std::error::Error + 'static),
) -> Option<&'a E> {
    std::iter::successors(Some(error), |error| error.source()).find_map(|error| error.downcast_ref())
}

/// The innermost cause, which is the part of a transport error that tells a
/// person something ("Connection refused").
pub(crate) fn root_cause(error: &(dyn std::error::Error + 'static)) -> String {
    let mut cause = error;
    while let Some(next) = cause.source() {
        cause = next;
    }
    cause.to_string()
}
