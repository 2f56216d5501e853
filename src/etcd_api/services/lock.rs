//! The Lock service: the oldest key under a lock's prefix holds the lock.

use kvorum_core::command::{Command, Write};
use kvorum_core::grpc_status;
use kvorum_etcd_proto::v3lockpb as pb;
use kvorum_etcd_proto::v3lockpb::lock_server::Lock;
use tonic::{Request, Response};

use super::context::{Reply, Services};
use super::wait_queue::{self, LockWaiter};
use crate::etcd_api::grpc::request_context::RequestContext;

#[tonic::async_trait]
impl Lock for Services {
    async fn lock(&self, request: Request<pb::LockRequest>) -> Reply<pb::LockResponse> {
        let waiting = RequestContext::from_extensions(request.extensions()).waiting.clone();
        let caller = self.context.caller(&request);
        let pb::LockRequest { name, lease } = request.into_inner();
        let waiter = LockWaiter { name, lease, value: None, lost_message: "mutex: session is expired" };
        let ownership = wait_queue::acquire(&self.context, caller, waiting, waiter).await?;
        Ok(Response::new(pb::LockResponse {
            header: Some(self.context.header(ownership.revision)),
            key: ownership.key,
        }))
    }

    async fn unlock(&self, request: Request<pb::UnlockRequest>) -> Reply<pb::UnlockResponse> {
        let caller = self.context.caller(&request);
        let key = request.into_inner().key;
        if key.is_empty() {
            return Err(grpc_status::empty_lock_key());
        }
        let deleted = caller.write(Command::new(Write::Delete { key })).await;
        let revision = deleted.map_err(|error| grpc_status::from_lock_error(&error))?.revision;
        Ok(Response::new(pb::UnlockResponse { header: Some(self.context.header(revision)) }))
    }
}
