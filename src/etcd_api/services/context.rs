//! State shared by all services: the service layer, and the response header.

use std::sync::Arc;

use kvorum_config::EtcdNode;
use kvorum_core::memory_budget::ResponseReservation;
use kvorum_etcd_proto::etcdserverpb::ResponseHeader;
use kvorum_etcd_proto::{LARGE_BYTES, Large};
use tokio::runtime::Handle;
use tonic::metadata::MetadataValue;
use tonic::{Request, Response, Status};

use crate::etcd_api::grpc::interceptor::deadline;
use crate::etcd_api::grpc::request_context::RequestContext;
use crate::service::stamps::{KEY_HEADER, STAMP_HEADER};
use crate::service::{Caller, Credentials, Service};

/// The service layer, with helpers for building etcd responses.
pub struct Context {
    service: Arc<Service>,
    runtime: Handle,
}

impl Context {
    /// Creates a context for `service`. Tasks that outlive a request run on `runtime`.
    pub fn new(service: Arc<Service>, runtime: Handle) -> Self {
        Self { service, runtime }
    }

    pub(super) fn admission(&self) -> &crate::admission::controller::AdmissionController {
        &self.service.admission
    }

    /// Returns the settings from etcd's flags, if the node was started with them.
    pub(super) fn etcd_flags(&self) -> Option<&EtcdNode> {
        self.service.node.config.etcd.as_ref()
    }

    /// Returns the caller of `request`, through which all its operations go. gRPC clients send their auth
    /// token as `token`, and JSON clients as `authorization`.
    pub(super) fn caller<T>(&self, request: &Request<T>) -> Caller {
        // An unreadable token counts as invalid, not as absent.
        let metadata =
            |name: &str| request.metadata().get(name).map(|value| value.to_str().unwrap_or_default());
        let presented =
            metadata("authorization").or_else(|| metadata("token")).map(Credentials::from_authorization);
        let request_context @ RequestContext { client, tracked, .. } =
            RequestContext::from_extensions(request.extensions());
        let credentials = Credentials { client: client.clone(), ..presented.unwrap_or_default() };
        let caller = self
            .service
            .caller(credentials)
            .with_tracker(tracked.clone())
            .with_preauth(request_context.preauth_permit().cloned());
        caller.with_client_deadline(deadline(request.metadata().as_ref()))
    }

    /// Returns [`Self::caller`] for a write that may carry a stamped idempotency key, as writes from Kvorum's
    /// own client do. A key without a stamp is ignored, as it is by etcd.
    ///
    /// # Errors
    /// As for [`Caller::stamped_idempotency`].
    pub(super) fn idempotent_caller<T>(&self, request: &Request<T>) -> Result<Caller, Status> {
        let caller = self.caller(request);
        let metadata = |name: &'static str| request.metadata().get(name).map(MetadataValue::as_encoded_bytes);
        let Some(stamp) = metadata(STAMP_HEADER) else { return Ok(caller) };
        Ok(caller.with_idempotency(caller.stamped_idempotency(metadata(KEY_HEADER), Some(stamp))?))
    }

    /// Adds a stamp to the metadata of `response`, if the cluster issues stamps.
    pub(super) fn stamped<T>(&self, mut response: Response<T>) -> Response<T> {
        if let Some(Ok(stamp)) = self.service.stamp().map(MetadataValue::try_from) {
            response.metadata_mut().insert(STAMP_HEADER, stamp);
        }
        response
    }

    /// Returns the service layer, for operations that have no caller.
    pub(super) fn service(&self) -> &Arc<Service> {
        &self.service
    }

    /// Returns the runtime for tasks that must outlive any server. It lives as long as the node, and is
    /// separate from Raft's.
    pub(super) fn runtime(&self) -> &Handle {
        &self.runtime
    }

    /// Returns the maximum request size.
    pub(super) fn max_request_bytes(&self) -> usize {
        self.service.limits().max_request_bytes
    }

    /// Returns the header for a response at `revision`.
    pub(super) fn header(&self, revision: i64) -> ResponseHeader {
        let identity = self.service.identity();
        ResponseHeader {
            cluster_id: identity.cluster_id,
            member_id: identity.member_id,
            revision,
            raft_term: identity.term,
        }
    }

    /// Returns a header with this node's current revision, for a response that is not tied to a revision.
    pub(super) fn current_header(&self) -> ResponseHeader {
        self.header(self.service.revision())
    }
}

/// The result of an RPC.
pub(super) type Reply<T> = Result<Response<T>, Status>;

/// Implements all of etcd's services, one per file in this directory.
pub(super) struct Services {
    pub(super) context: Arc<Context>,
}

/// Returns a response that carries the reservation `bytes` for its data. The interceptor holds it until the
/// response is sent.
pub(super) fn with_reservation<T>(message: T, bytes: ResponseReservation) -> Response<T> {
    let mut response = Response::new(message);
    if bytes.count() >= LARGE_BYTES {
        response.extensions_mut().insert(Large);
    }
    if bytes.count() > 0 {
        response.extensions_mut().insert(bytes);
    }
    response
}
