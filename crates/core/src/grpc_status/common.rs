//! etcd's error statuses that the interceptor and the services share.

use tonic::Status;
use tonic::metadata::MetadataValue;

use crate::overload_limit::LimitKind;

/// Returns the status for a request rejected by `limit`.
pub fn too_many_requests(limit: LimitKind) -> Status {
    with_limit(limit, Status::resource_exhausted("etcdserver: too many requests"))
}

/// Adds `limit` to the metadata of `status`. The message cannot name it, because clients compare its text.
pub fn with_limit(limit: LimitKind, mut status: Status) -> Status {
    status.metadata_mut().insert("kvorum-limit", MetadataValue::from_static(limit.name()));
    status
}

/// Returns the status for a node that knows no confirmed leader.
pub fn no_leader() -> Status {
    Status::unavailable("etcdserver: no leader")
}

/// Returns the status for a node that is stopping or cannot serve. Clients fail over to another node.
pub fn stopped() -> Status {
    Status::unavailable("etcdserver: server stopped")
}
