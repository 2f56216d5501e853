//! The lock service: a lock is held by the oldest key under its name.

use kvorum_etcd_proto::v3lockpb as pb;
use kvorum_etcd_proto::v3lockpb::lock_server::Lock;
use tonic::{Request, Response};

use super::context::{Reply, Services};
use super::wait_queue::{self, Contender};
use crate::command::{Command, Write};
use crate::etcd_api::grpc::request_context::Envelope;
use crate::grpc_status;

#[tonic::async_trait]
impl Lock for Services {
    async fn lock(&self, request: Request<pb::LockRequest>) -> Reply<pb::LockResponse> {
        let waiting = Envelope::of(request.extensions()).waiting.clone();
        let caller = self.context.caller(&request);
        let pb::LockRequest { name, lease } = request.into_inner();
        let contender = Contender { name, lease, value: None, lost: "mutex: session is expired" };
        let turn = wait_queue::take(&self.context, caller, waiting, contender).await?;
        Ok(Response::new(pb::LockResponse {
            header: Some(self.context.header(turn.revision)),
            key: turn.key,
        }))
    }

    async fn unlock(&self, request: Request<pb::UnlockRequest>) -> Reply<pb::UnlockResponse> {
        let caller = self.context.caller(&request);
        let key = request.into_inner().key;
        if key.is_empty() {
            return Err(grpc_status::empty_turn_key());
        }
        let deleted = caller.write(Command::of(Write::Delete { key })).await;
        let revision = deleted.map_err(|error| grpc_status::of_turn(&error))?.revision;
        Ok(Response::new(pb::UnlockResponse { header: Some(self.context.header(revision)) }))
    }
}
