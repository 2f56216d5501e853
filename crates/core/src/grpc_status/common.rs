//! Refusals that the interceptor and the services have in common, in etcd's words.

use tonic::Status;
use tonic::metadata::MetadataValue;

use crate::limit::Bound;

/// So much is in flight that the call does not fit into `bound`.
pub fn too_many(bound: Bound) -> Status {
    refused_by(bound, Status::resource_exhausted("etcdserver: too many requests"))
}

/// Names `bound` in the metadata of `status`, because clients compare its text.
pub fn refused_by(bound: Bound, mut status: Status) -> Status {
    status.metadata_mut().insert("kvorum-limit", MetadataValue::from_static(bound.name()));
    status
}

/// No leader is confirmed, as far as this node knows.
pub fn no_leader() -> Status {
    Status::unavailable("etcdserver: no leader")
}

/// The node stops, or can't serve; clients go to another one.
pub fn stopped() -> Status {
    Status::unavailable("etcdserver: server stopped")
}
