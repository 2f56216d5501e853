//! etcd's gRPC services, implemented on top of the service layer.
//!
//! A service only translates: a message into one of our requests, the outcome into a message, and a failure
//! into etcd's status code and text. Only locks and elections have logic of their own: `wait_queue`
//! determines the owner from the keys that the waiters have put. No service touches Raft or the disk.

mod auth;
mod cluster;
mod context;
mod convert;
mod election;
mod etcd_metrics;
mod health_probe_backend;
mod kv;
mod lease;
mod lock;
mod maintenance;
mod range_stream;
mod require_leader;
mod snapshot;
mod wait_queue;
mod watch;

pub use context::Context;

use std::sync::Arc;

use kvorum_etcd_proto::etcdserverpb::auth_server::AuthServer;
use kvorum_etcd_proto::etcdserverpb::cluster_server::ClusterServer;
use kvorum_etcd_proto::etcdserverpb::kv_server::{Kv as _, KvServer};
use kvorum_etcd_proto::etcdserverpb::lease_server::LeaseServer;
use kvorum_etcd_proto::etcdserverpb::maintenance_server::MaintenanceServer;
use kvorum_etcd_proto::etcdserverpb::watch_server::WatchServer;
use kvorum_etcd_proto::unary;
use kvorum_etcd_proto::v3electionpb::election_server::ElectionServer;
use kvorum_etcd_proto::v3lockpb::lock_server::LockServer;
use tonic::codegen::Service as _;
use tonic::server::NamedService as _;

use self::context::{Services, with_reservation};
use super::{Dispatch, MAX_STREAMED_BYTES, max_message_bytes};

/// Returns the router for all services.
pub fn all(context: &Arc<Context>) -> Dispatch {
    let limit = max_message_bytes(context.max_request_bytes());
    let all = || Services { context: Arc::clone(context) };
    kv_service(Arc::new(all()), limit)
        .with(watch::ChunkedWatchServer(
            WatchServer::new(all()).max_decoding_message_size(MAX_STREAMED_BYTES),
        ))
        .with(LeaseServer::new(all()).max_decoding_message_size(MAX_STREAMED_BYTES))
        .with(LockServer::new(all()).max_decoding_message_size(limit))
        .with(ElectionServer::new(all()).max_decoding_message_size(limit))
        .with(ClusterServer::new(all()).max_decoding_message_size(limit))
        .with(MaintenanceServer::new(all()).max_decoding_message_size(limit))
        .with(AuthServer::new(all()).max_decoding_message_size(limit))
}

/// Returns the KV service, with a fast path for its unary methods.
fn kv_service(service: Arc<Services>, limit: usize) -> Dispatch {
    let general = KvServer::from_arc(Arc::clone(&service)).max_decoding_message_size(limit);
    Dispatch::default().with_named(KvServer::<Services>::NAME, move |call| {
        let service = Arc::clone(&service);
        match call.uri().path() {
            "/etcdserverpb.KV/Range" => Box::pin(async move {
                Ok(unary::serve(call, |request| kv::range(&service.context, request)).await)
            }),
            "/etcdserverpb.KV/Put" => {
                Box::pin(
                    async move { Ok(unary::serve(call, async |request| service.put(request).await).await) },
                )
            }
            "/etcdserverpb.KV/Txn" => {
                Box::pin(
                    async move { Ok(unary::serve(call, |request| kv::txn(&service.context, request)).await) },
                )
            }
            "/etcdserverpb.KV/DeleteRange" => Box::pin(async move {
                Ok(unary::serve(call, async |request| service.delete_range(request).await).await)
            }),
            _ => general.clone().call(call),
        }
    })
}
