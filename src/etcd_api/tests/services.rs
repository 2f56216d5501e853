//! Stub services whose behavior depends on the names in the request.

use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use kvorum_etcd_proto::etcdserverpb::watch_server::Watch;
use kvorum_etcd_proto::etcdserverpb::{WatchRequest, WatchResponse};
use kvorum_etcd_proto::v3lockpb::lock_server::Lock;
use kvorum_etcd_proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Status, Streaming};

use crate::etcd_api::grpc::request_stream::RequestStream;

/// Returns each lock name as its key. `hang` never responds, `slow` responds after a delay, and `who` returns
/// the client's address.
pub(super) struct Locks;

#[tonic::async_trait]
impl Lock for Locks {
    async fn lock(&self, request: Request<LockRequest>) -> Result<Response<LockResponse>, Status> {
        let remote =
            crate::etcd_api::grpc::request_context::RequestContext::from_extensions(request.extensions())
                .client
                .addr;
        let name = request.into_inner().name;
        let key = match &*name {
            b"hang" => std::future::pending().await,
            b"slow" => {
                tokio::time::sleep(Duration::from_millis(300)).await;
                name
            }
            b"who" => remote.map_or_default(|remote| remote.ip().to_string()).into(),
            _ => name,
        };
        Ok(Response::new(LockResponse { header: None, key }))
    }

    async fn unlock(&self, _: Request<UnlockRequest>) -> Result<Response<UnlockResponse>, Status> {
        Err(Status::invalid_argument("etcdserver: key is not provided"))
    }
}

/// Responds to each request with its sequence number and, like etcd, stays open after the last one.
pub(super) struct Watches;

#[tonic::async_trait]
impl Watch for Watches {
    type WatchStream = BoxStream<WatchResponse>;

    async fn watch(
        &self,
        request: Request<Streaming<WatchRequest>>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let numbered =
            RequestStream::take::<_, WatchRequest>(&request).enumerate().map(|(number, request)| {
                request.map(|_| WatchResponse {
                    watch_id: number as i64,
                    created: true,
                    ..Default::default()
                })
            });
        Ok(Response::new(Box::pin(numbered.chain(stream::pending()))))
    }
}
