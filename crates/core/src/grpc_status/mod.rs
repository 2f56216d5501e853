//! Maps errors to etcd's gRPC statuses, whose codes and messages clients compare.
//!
//! An error that etcd also has is returned exactly as etcd returns it. Any other gets its own description
//! after the same prefix. A write that may have been executed never gets a status that makes clients retry
//! automatically.

use kvorum_api::ErrorCode;
use tonic::metadata::MetadataValue;
mod common;

use tonic::{Code, Status};

pub use self::common::{no_leader, stopped, too_many_requests, with_limit};
use crate::auth::AuthError;
use crate::error::{Error, REQUEST_MEMORY};
use crate::overload_limit::LimitKind;

/// Messages are truncated to this length.
const MAX_MESSAGE_CHARS: usize = 512;

/// Returns the status that etcd would return for `error`.
pub fn from_error(error: &Error) -> Status {
    let (code, message) = match error {
        Error::Invalid(_) | Error::IdempotencyMismatch => return kvorum_status(Code::InvalidArgument, error),
        Error::StaleStamp => return kvorum_status(Code::Aborted, error),
        // etcd has no memory budget, and its message alone would point to the wrong option.
        Error::TooLarge { what: REQUEST_MEMORY, .. } => {
            let message = format!("etcdserver: request is too large: {error}");
            return with_error_code(Status::invalid_argument(message), error);
        }
        Error::TooLarge { .. } => return request_too_large(),
        Error::NotFound(_) => return kvorum_status(Code::NotFound, error),
        Error::Unauthorized(_) | Error::RemoteAccessDenied(_) | Error::ReadOnly { .. } => {
            return kvorum_status(Code::PermissionDenied, error);
        }
        Error::Auth(auth_error) => return from_auth_error(*auth_error, error),
        Error::PermissionDenied(_) => return from_auth_error(AuthError::Denied, error),
        Error::LeaseNotFound { .. } => (Code::NotFound, "etcdserver: requested lease not found"),
        Error::LeaseExists { .. } => (Code::FailedPrecondition, "etcdserver: lease already exists"),
        Error::LeaseTtlTooLarge { .. } => (Code::OutOfRange, "etcdserver: too large lease TTL"),
        Error::KeyNotFound => (Code::InvalidArgument, "etcdserver: key not found"),
        Error::DuplicateKey => (Code::InvalidArgument, "etcdserver: duplicate key given in txn request"),
        Error::TooManyOperations { .. } => {
            (Code::InvalidArgument, "etcdserver: too many operations in txn request")
        }
        Error::DeletionTooLarge { .. } => {
            let message = "etcdserver: too much to delete at once; delete smaller ranges with `etcdctl del FROM TO`, or run `kvorum del --prefix --chunked PREFIX`";
            return with_error_code(Status::resource_exhausted(message), error);
        }
        Error::ScanTooLarge { .. }
        | Error::RewriteTooLarge { .. }
        | Error::InsufficientSpace { .. }
        | Error::ResponseTooLarge { .. }
        | Error::QuotaExceeded { .. }
        | Error::Conflict { code: ErrorCode::TooManyLeases, .. } => {
            return kvorum_status(Code::ResourceExhausted, error);
        }
        Error::ConditionFailed { .. } | Error::Conflict { .. } => {
            return kvorum_status(Code::FailedPrecondition, error);
        }
        Error::NoSpace { .. } => (Code::ResourceExhausted, "etcdserver: mvcc: database space exceeded"),
        Error::CorruptAlarm { .. } => (Code::DataLoss, "etcdserver: corrupt cluster"),
        Error::ResponseUnavailable { .. } => return kvorum_status(Code::DataLoss, error),
        Error::Compacted { .. } => {
            (Code::OutOfRange, "etcdserver: mvcc: required revision has been compacted")
        }
        Error::FutureRevision { .. } => {
            (Code::OutOfRange, "etcdserver: mvcc: required revision is a future revision")
        }
        Error::NotLeader { .. } | Error::Unavailable { .. } => return no_leader(),
        // etcd has no such limits, and our messages are more informative than its generic one.
        Error::Overloaded { limit, .. } if limit.is_per_caller() || *limit == LimitKind::Deadline => {
            return with_limit(*limit, kvorum_status(Code::ResourceExhausted, error));
        }
        Error::Overloaded { limit, .. } => return too_many_requests(*limit),
        Error::ReadTimeout(_) | Error::StillRunning(_) | Error::CatchUp { .. } | Error::Unknown { .. } => {
            (Code::Unavailable, "etcdserver: request timed out")
        }
        Error::StorageCorrupt { .. } | Error::Internal { .. } => return kvorum_status(Code::Internal, error),
    };
    Status::new(code, message)
}

/// Maps an auth error. Clients match these exact messages to decide whether to log in again or continue
/// without a token.
fn from_auth_error(auth_error: AuthError, error: &Error) -> Status {
    let (code, message) = match auth_error {
        AuthError::Anonymous | AuthError::EmptyUserName => {
            (Code::InvalidArgument, "etcdserver: user name is empty")
        }
        AuthError::InvalidToken => (Code::Unauthenticated, "etcdserver: invalid auth token"),
        AuthError::OldRevision => (Code::InvalidArgument, "etcdserver: revision of auth store is old"),
        AuthError::Denied => (Code::PermissionDenied, "etcdserver: permission denied"),
        AuthError::WrongPassword => {
            (Code::InvalidArgument, "etcdserver: authentication failed, invalid user ID or password")
        }
        AuthError::NoPassword => {
            (Code::Unknown, "auth: authentication failed, password was given for no password user")
        }
        AuthError::NotEnabled => (Code::FailedPrecondition, "etcdserver: authentication is not enabled"),
        AuthError::UserExists => (Code::FailedPrecondition, "etcdserver: user name already exists"),
        AuthError::UserNotFound => (Code::FailedPrecondition, "etcdserver: user name not found"),
        AuthError::EmptyRoleName => (Code::InvalidArgument, "etcdserver: role name is empty"),
        AuthError::RoleExists => (Code::FailedPrecondition, "etcdserver: role name already exists"),
        AuthError::RoleNotFound => (Code::FailedPrecondition, "etcdserver: role name not found"),
        AuthError::RoleNotGranted => {
            (Code::FailedPrecondition, "etcdserver: role is not granted to the user")
        }
        AuthError::PermissionNotGranted => {
            (Code::FailedPrecondition, "etcdserver: permission is not granted to the role")
        }
        AuthError::NoRootUser => (Code::FailedPrecondition, "etcdserver: root user does not exist"),
        AuthError::NoRootRole => (Code::FailedPrecondition, "etcdserver: root user does not have root role"),
        AuthError::RootRequired | AuthError::BuiltIn | AuthError::NoKeys => {
            (Code::InvalidArgument, "etcdserver: invalid auth management")
        }
        AuthError::OldPasswordExists => return kvorum_status(Code::FailedPrecondition, error),
        AuthError::NoPasswordToKeep => return kvorum_status(Code::InvalidArgument, error),
        AuthError::TooMany => return kvorum_status(Code::ResourceExhausted, error),
    };
    Status::new(code, message)
}

/// Maps an error of the lock or election service, where etcd keeps the message and sends the code `Unknown`.
/// Retryable failures keep their code, so that clients fail over or back off.
pub fn from_lock_error(error: &Error) -> Status {
    let status = from_error(error);
    let is_retryable = status.code() == Code::Unavailable || matches!(error, Error::Overloaded { .. });
    if is_retryable { status } else { Status::unknown(status.message()) }
}

/// Returns [`empty_key`] as the lock and election services report it.
pub fn empty_lock_key() -> Status {
    Status::unknown(empty_key().message())
}

/// Returns the status for an error that etcd does not have.
fn kvorum_status(code: Code, error: &Error) -> Status {
    let message: String = error.to_string().chars().take(MAX_MESSAGE_CHARS).collect();
    with_error_code(Status::new(code, format!("etcdserver: {message}")), error)
}

/// Adds the stable code of `error` to the metadata, so that clients need not match the message.
fn with_error_code(mut status: Status, error: &Error) -> Status {
    status.metadata_mut().insert("kvorum-error", MetadataValue::from_static(error.code().label()));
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
    from_error(&Error::TooManyOperations { count: 0, limit: 0 })
}

impl From<Error> for Status {
    fn from(error: Error) -> Self {
        from_error(&error)
    }
}
