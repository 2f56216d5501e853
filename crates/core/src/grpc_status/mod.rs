//! Failures in etcd's words: clients compare code and text.
//!
//! An error that etcd has too is answered exactly as etcd answers it; any other says what happened
//! after the same prefix. A failure of a write that may have been carried out is never told in words
//! that make clients try again by themselves.

use tonic::metadata::MetadataValue;
mod common;

use tonic::{Code, Status};

pub use self::common::{no_leader, refused_by, stopped, too_many};
use crate::auth::AccessRefusal;
use crate::error::Error;
use crate::limit::Bound;

/// The longest message; the rest of a longer one is cut off.
const MAX_MESSAGE_CHARS: usize = 512;

/// The status that etcd would answer for `error`.
pub fn of(error: &Error) -> Status {
    let (code, message) = match error {
        Error::Invalid(_) | Error::IdempotencyMismatch => return ours(Code::InvalidArgument, error),
        Error::StaleStamp => return ours(Code::Aborted, error),
        Error::TooLarge { .. } => return request_too_large(),
        Error::NotFound(_) => return ours(Code::NotFound, error),
        Error::Unauthorized(_) | Error::ReadOnly { .. } => return ours(Code::PermissionDenied, error),
        Error::Access(refusal) => return of_access(*refusal, error),
        Error::ConditionFailed { .. } | Error::Conflict { .. } => {
            return ours(Code::FailedPrecondition, error);
        }
        Error::LeaseNotFound { .. } => (Code::NotFound, "etcdserver: requested lease not found"),
        Error::LeaseExists { .. } => (Code::FailedPrecondition, "etcdserver: lease already exists"),
        Error::LeaseTtlTooLarge { .. } => (Code::OutOfRange, "etcdserver: too large lease TTL"),
        Error::KeyNotFound => (Code::InvalidArgument, "etcdserver: key not found"),
        Error::DuplicateKey => (Code::InvalidArgument, "etcdserver: duplicate key given in txn request"),
        Error::TooManyOperations { .. } => {
            (Code::InvalidArgument, "etcdserver: too many operations in txn request")
        }
        Error::DeletionTooLarge { .. } => {
            let message = "etcdserver: too much to delete at once; delete smaller ranges";
            return with_error_code(Status::resource_exhausted(message), error);
        }
        Error::ScanTooLarge { .. } | Error::AnswerTooLarge { .. } | Error::QuotaExceeded { .. } => {
            return ours(Code::ResourceExhausted, error);
        }
        Error::NoSpace { .. } => (Code::ResourceExhausted, "etcdserver: mvcc: database space exceeded"),
        Error::Corrupt { .. } => (Code::DataLoss, "etcdserver: corrupt cluster"),
        Error::AnswerLost { .. } => return ours(Code::DataLoss, error),
        Error::Compacted { .. } => {
            (Code::OutOfRange, "etcdserver: mvcc: required revision has been compacted")
        }
        Error::FutureRevision { .. } => {
            (Code::OutOfRange, "etcdserver: mvcc: required revision is a future revision")
        }
        Error::NotLeader { .. } | Error::Unavailable { .. } => return no_leader(),
        // etcd has no such bounds, and their reasons tell more than its words would.
        Error::Overloaded { bound, .. } if bound.is_one_callers() || *bound == Bound::Time => {
            return refused_by(*bound, ours(Code::ResourceExhausted, error));
        }
        Error::Overloaded { bound, .. } => return too_many(*bound),
        Error::ReadTimeout(_) | Error::StillRunning(_) | Error::CatchUp { .. } | Error::Unknown { .. } => {
            (Code::Unavailable, "etcdserver: request timed out")
        }
        Error::Damaged { .. } | Error::Internal { .. } => return ours(Code::Internal, error),
    };
    Status::new(code, message)
}

/// Clients log in again, or go on without, by exactly these words.
fn of_access(refusal: AccessRefusal, error: &Error) -> Status {
    let (code, message) = match refusal {
        AccessRefusal::Anonymous | AccessRefusal::EmptyUserName => {
            (Code::InvalidArgument, "etcdserver: user name is empty")
        }
        AccessRefusal::InvalidToken => (Code::Unauthenticated, "etcdserver: invalid auth token"),
        AccessRefusal::OldRevision => (Code::InvalidArgument, "etcdserver: revision of auth store is old"),
        AccessRefusal::Denied => (Code::PermissionDenied, "etcdserver: permission denied"),
        AccessRefusal::WrongPassword => {
            (Code::InvalidArgument, "etcdserver: authentication failed, invalid user ID or password")
        }
        AccessRefusal::NoPassword => {
            (Code::Unknown, "auth: authentication failed, password was given for no password user")
        }
        AccessRefusal::NotEnabled => (Code::FailedPrecondition, "etcdserver: authentication is not enabled"),
        AccessRefusal::UserExists => (Code::FailedPrecondition, "etcdserver: user name already exists"),
        AccessRefusal::UserNotFound => (Code::FailedPrecondition, "etcdserver: user name not found"),
        AccessRefusal::EmptyRoleName => (Code::InvalidArgument, "etcdserver: role name is empty"),
        AccessRefusal::RoleExists => (Code::FailedPrecondition, "etcdserver: role name already exists"),
        AccessRefusal::RoleNotFound => (Code::FailedPrecondition, "etcdserver: role name not found"),
        AccessRefusal::RoleNotGranted => {
            (Code::FailedPrecondition, "etcdserver: role is not granted to the user")
        }
        AccessRefusal::PermissionNotGranted => {
            (Code::FailedPrecondition, "etcdserver: permission is not granted to the role")
        }
        AccessRefusal::NoRootUser => (Code::FailedPrecondition, "etcdserver: root user does not exist"),
        AccessRefusal::NoRootRole => {
            (Code::FailedPrecondition, "etcdserver: root user does not have root role")
        }
        AccessRefusal::RootRequired | AccessRefusal::BuiltIn | AccessRefusal::NoKeys => {
            (Code::InvalidArgument, "etcdserver: invalid auth management")
        }
        AccessRefusal::TooMany => return ours(Code::ResourceExhausted, error),
    };
    Status::new(code, message)
}

/// Maps an error of the lock or election service, where etcd keeps the message and sends the code
/// `Unknown`. Failures that call for a retry keep their code, so that clients fail over or back off.
pub fn of_turn(error: &Error) -> Status {
    let status = of(error);
    let is_retryable = status.code() == Code::Unavailable || matches!(error, Error::Overloaded { .. });
    if is_retryable { status } else { Status::unknown(status.message()) }
}

/// Returns [`empty_key`] as the lock and election services report it.
pub fn empty_turn_key() -> Status {
    Status::unknown(empty_key().message())
}

/// A failure that etcd does not know.
fn ours(code: Code, error: &Error) -> Status {
    let message: String = error.to_string().chars().take(MAX_MESSAGE_CHARS).collect();
    with_error_code(Status::new(code, format!("etcdserver: {message}")), error)
}

/// Adds the stable code of `error` to the metadata, so that clients need not match the message.
fn with_error_code(mut status: Status, error: &Error) -> Status {
    status.metadata_mut().insert("kvorum-error", MetadataValue::from_static(error.code()));
    status
}

/// Returns etcd's status for a request that is too large.
pub fn request_too_large() -> Status {
    Status::invalid_argument("etcdserver: request is too large")
}

/// Returns etcd's status for a request without a key.
pub fn empty_key() -> Status {
    Status::invalid_argument("etcdserver: key is not provided")
}

/// Returns etcd's status for an unknown sort order or target.
pub fn invalid_sort_option() -> Status {
    Status::invalid_argument("etcdserver: invalid sort option")
}

/// Returns etcd's status for a put with both a value and `ignore_value`.
pub fn value_provided() -> Status {
    Status::invalid_argument("etcdserver: value is provided")
}

/// Returns etcd's status for a put with both a lease and `ignore_lease`.
pub fn lease_provided() -> Status {
    Status::invalid_argument("etcdserver: lease is provided")
}

/// Returns etcd's status for a transaction with too many operations.
pub fn too_many_operations() -> Status {
    of(&Error::TooManyOperations { count: 0, limit: 0 })
}

impl From<Error> for Status {
    fn from(error: Error) -> Self {
        of(&error)
    }
}
