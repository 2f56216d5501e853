//! The needs of all services: the layer below, and the header of every answer.

use std::sync::Arc;

use kvorum_etcd_proto::etcdserverpb::ResponseHeader;
use tokio::runtime::Handle;
use tonic::metadata::MetadataValue;
use tonic::{Request, Response, Status};

use crate::etcd_api::grpc::interceptor::deadline;
use crate::etcd_api::grpc::request_context::Envelope;
use crate::service::stamps::{KEY_HEADER, STAMP_HEADER};
use crate::service::{Caller, Credentials, Service};

/// The service layer, with what answers to etcd's clients carry besides.
pub struct Context {
    service: Arc<Service>,
    runtime: Handle,
}

impl Context {
    /// Answers by `service`; what outlives a call runs on `runtime`.
    pub fn new(service: Arc<Service>, runtime: Handle) -> Self {
        Self { service, runtime }
    }

    /// The caller of a request, which all that it asks for goes through. etcd's clients send the
    /// token of their login as `token`, those in JSON as `authorization`.
    pub(super) fn caller<T>(&self, request: &Request<T>) -> Caller {
        // One that can't be read is a wrong one, and not none.
        let given = |name: &str| request.metadata().get(name).map(|value| value.to_str().unwrap_or_default());
        let shown = given("authorization").or_else(|| given("token")).map(Credentials::of_authorization);
        let envelope @ Envelope { client, visit, .. } = Envelope::of(request.extensions());
        let credentials = Credentials { client: client.clone(), ..shown.unwrap_or_default() };
        let caller =
            self.service.caller(credentials).during(visit.clone()).with_pass(envelope.pass().cloned());
        caller.staying(deadline(request.metadata().as_ref()))
    }

    /// Returns [`Self::caller`] for a write that may carry an idempotency key with a stamp, as those of
    /// Kvorum's own client do. A key without a stamp is ignored, as etcd ignores it.
    ///
    /// # Errors
    /// As [`Caller::stamped_idempotency`].
    pub(super) fn caller_once<T>(&self, request: &Request<T>) -> Result<Caller, Status> {
        let caller = self.caller(request);
        let given = |name: &'static str| request.metadata().get(name).map(MetadataValue::as_encoded_bytes);
        let Some(stamp) = given(STAMP_HEADER) else { return Ok(caller) };
        Ok(caller.once(caller.stamped_idempotency(given(KEY_HEADER), Some(stamp))?))
    }

    /// Adds a stamp to the metadata of `response`, if the cluster issues stamps.
    pub(super) fn stamped<T>(&self, mut response: Response<T>) -> Response<T> {
        if let Some(Ok(stamp)) = self.service.stamp().map(MetadataValue::try_from) {
            response.metadata_mut().insert(STAMP_HEADER, stamp);
        }
        response
    }

    /// The layer that carries requests out, for what is no caller's.
    pub(super) fn service(&self) -> &Arc<Service> {
        &self.service
    }

    /// The runtime that lives as long as the node, for tasks that no server may end. It is not
    /// the one on which Raft runs.
    pub(super) fn runtime(&self) -> &Handle {
        &self.runtime
    }

    /// The largest request.
    pub(super) fn max_request_bytes(&self) -> usize {
        self.service.limits().max_request_bytes
    }

    /// The header of an answer that reflects `revision`.
    pub(super) fn header(&self, revision: i64) -> ResponseHeader {
        let identity = self.service.identity();
        ResponseHeader {
            cluster_id: identity.cluster_id,
            member_id: identity.member_id,
            revision,
            raft_term: identity.term,
        }
    }

    /// The header of an answer that speaks of no state: with the revision of this node.
    pub(super) fn header_now(&self) -> ResponseHeader {
        self.header(self.service.revision())
    }
}

/// The answer of a call.
pub(super) type Reply<T> = Result<Response<T>, Status>;

/// All of etcd's services. Each file of this folder implements one.
pub(super) struct Services {
    pub(super) context: Arc<Context>,
}
