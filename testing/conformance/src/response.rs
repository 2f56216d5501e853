//! Server responses, normalized to remove what may differ between equivalent servers.
//!
//! Revisions become relative to the start of the sequence. Ids and terms are reduced to whether they are set,
//! which in etcd's nested responses they are not. A lease's remaining TTL is reduced to whether it is
//! positive.

use kvorum_etcd_proto::{etcdserverpb as pb, mvccpb};
use pb::response_op::Response;

/// The error for a request without a token.
pub const NO_USER: &str = "etcdserver: user name is empty";

/// The error for a request with an invalid token.
pub const INVALID_TOKEN: &str = "etcdserver: invalid auth token";

/// The error for a request that lacks a permission.
pub const DENIED: &str = "etcdserver: permission denied";

/// A response or an error status.
#[derive(Clone, Debug, PartialEq)]
pub enum Reply {
    /// Response to `Range`.
    Range(pb::RangeResponse),
    /// Response to `Put`.
    Put(pb::PutResponse),
    /// Response to `DeleteRange`.
    Delete(pb::DeleteRangeResponse),
    /// Response to `Txn`.
    Txn(pb::TxnResponse),
    /// Response to `Compact`.
    Compact(pb::CompactionResponse),
    /// Response to `LeaseGrant`.
    Grant(pb::LeaseGrantResponse),
    /// Response to `LeaseRevoke`.
    Revoke(pb::LeaseRevokeResponse),
    /// Response to `LeaseKeepAlive`.
    KeepAlive(pb::LeaseKeepAliveResponse),
    /// Response to `LeaseTimeToLive`.
    TimeToLive(pb::LeaseTimeToLiveResponse),
    /// Response to `LeaseLeases`.
    Leases(pb::LeaseLeasesResponse),
    /// Response to creating a watch.
    Watch {
        /// The assigned watch id.
        id: i64,
        /// The cancel reason, if the watch was cancelled immediately.
        cancelled: Option<String>,
    },
    /// Response to a change of users or roles, or to a login.
    Done(Option<pb::ResponseHeader>),
    /// Response to `AuthStatus`.
    AuthStatus(pb::AuthStatusResponse),
    /// A list of user or role names.
    Names(Option<pb::ResponseHeader>, Vec<String>),
    /// A role's permissions.
    Permissions(pb::AuthRoleGetResponse),
    /// An error status.
    Rejected {
        /// The gRPC status code.
        code: tonic::Code,
        /// The message, which etcd clients match exactly.
        message: String,
    },
}

impl Reply {
    /// Returns whether this is an error with exactly the message `expected`.
    pub fn is_error(&self, expected: &str) -> bool {
        matches!(self, Self::Rejected { message, .. } if message == expected)
    }

    /// Returns whether the request was denied for lack of a permission.
    pub fn is_denied(&self) -> bool {
        let is_cancelled =
            matches!(self, Self::Watch { cancelled: Some(reason), .. } if reason.ends_with(DENIED));
        is_cancelled || self.is_error(DENIED)
    }

    /// Returns whether the request failed authentication or authorization.
    pub fn is_auth_error(&self) -> bool {
        let messages = [NO_USER, INVALID_TOKEN, DENIED];
        messages.into_iter().any(|message| self.is_error(message))
            || matches!(self, Self::Watch { cancelled: Some(_), .. })
    }

    /// Returns a copy in which no key in the response to a range has a lease.
    #[must_use]
    pub fn without_leases(&self) -> Self {
        let mut reply = self.clone();
        if let Self::Range(response) = &mut reply {
            remove_leases(response);
        } else if let Self::Txn(response) = &mut reply {
            remove_nested_leases(response);
        }
        reply
    }

    /// Removes what may differ between equivalent servers, making revisions relative to `base`.
    #[must_use]
    pub fn normalised(mut self, base: i64) -> Self {
        match &mut self {
            Self::Range(response) => range(response, base),
            Self::Put(response) => put(response, base),
            Self::Delete(response) => delete(response, base),
            Self::Txn(response) => txn(response, base),
            Self::Compact(response) => header(&mut response.header, base),
            Self::Grant(response) => header(&mut response.header, base),
            Self::Revoke(response) => header(&mut response.header, base),
            Self::KeepAlive(response) => header(&mut response.header, base),
            Self::TimeToLive(response) => {
                header(&mut response.header, base);
                response.ttl = response.ttl.min(1);
                response.keys.sort();
            }
            Self::Leases(response) => {
                header(&mut response.header, base);
                response.leases.sort_by_key(|lease| lease.id);
            }
            Self::Done(response_header) | Self::Names(response_header, _) => header(response_header, base),
            Self::AuthStatus(response) => header(&mut response.header, base),
            Self::Permissions(response) => header(&mut response.header, base),
            Self::Watch { .. } | Self::Rejected { .. } => {}
        }
        self
    }
}

fn header(header: &mut Option<pb::ResponseHeader>, base: i64) {
    if let Some(header) = header {
        header.cluster_id = header.cluster_id.min(1);
        header.member_id = header.member_id.min(1);
        header.raft_term = header.raft_term.min(1);
        // Headers of nested transactions have no revision.
        if header.revision != 0 {
            header.revision -= base;
        }
    }
}

fn key_value(kv: &mut mvccpb::KeyValue, base: i64) {
    kv.create_revision -= base;
    kv.mod_revision -= base;
}

fn range(response: &mut pb::RangeResponse, base: i64) {
    header(&mut response.header, base);
    response.kvs.iter_mut().for_each(|kv| key_value(kv, base));
}

fn put(response: &mut pb::PutResponse, base: i64) {
    header(&mut response.header, base);
    response.prev_kv.iter_mut().for_each(|kv| key_value(kv, base));
}

fn delete(response: &mut pb::DeleteRangeResponse, base: i64) {
    header(&mut response.header, base);
    response.prev_kvs.iter_mut().for_each(|kv| key_value(kv, base));
}

fn txn(response: &mut pb::TxnResponse, base: i64) {
    header(&mut response.header, base);
    for op in &mut response.responses {
        match &mut op.response {
            Some(Response::ResponseRange(response)) => range(response, base),
            Some(Response::ResponsePut(response)) => put(response, base),
            Some(Response::ResponseDeleteRange(response)) => delete(response, base),
            Some(Response::ResponseTxn(response)) => txn(response, base),
            None => {}
        }
    }
}

fn remove_leases(response: &mut pb::RangeResponse) {
    for kv in &mut response.kvs {
        kv.lease = 0;
    }
}

fn remove_nested_leases(response: &mut pb::TxnResponse) {
    for operation in &mut response.responses {
        match &mut operation.response {
            Some(Response::ResponseRange(range)) => remove_leases(range),
            Some(Response::ResponseTxn(txn)) => remove_nested_leases(txn),
            Some(Response::ResponsePut(_) | Response::ResponseDeleteRange(_)) | None => {}
        }
    }
}
