//! etcd's services: what each call means in terms of the service layer.
//!
//! A service here translates: a message into a request of ours, the outcome into a message,
//! and a failure into etcd's code and words. Only locks and elections decide something here:
//! `turn` says who holds one, by the keys that contenders have put. None touches Raft or the disk.

mod auth;
mod cluster;
mod context;
mod convert;
mod election;
mod etcd_metrics;
mod health_probe;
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
use kvorum_etcd_proto::v3electionpb::election_server::ElectionServer;
use kvorum_etcd_proto::v3lockpb::lock_server::LockServer;
use kvorum_etcd_proto::{LARGE_BYTES, Large, unary};
use tonic::Response;
use tonic::codegen::Service as _;
use tonic::server::NamedService as _;

use self::context::Services;
use super::{Dispatch, MAX_STREAMED_BYTES, max_message_bytes};
use crate::memory_budget::AnswerBytes;

/// The answer `message`, which goes on counting the `bytes` that it was made of: the interceptor takes
/// them over until it has left.
fn counted<T>(message: T, bytes: AnswerBytes) -> Response<T> {
    let mut response = Response::new(message);
    if bytes.count() >= LARGE_BYTES {
        response.extensions_mut().insert(Large);
    }
    if bytes.count() > 0 {
        response.extensions_mut().insert(bytes);
    }
    response
}

/// All services over `context`.
pub fn all(context: &Arc<Context>) -> Dispatch {
    let limit = max_message_bytes(context.max_request_bytes());
    let all = || Services { context: Arc::clone(context) };
    keys(Arc::new(all()), limit)
        .with(watch::InParts(WatchServer::new(all()).max_decoding_message_size(MAX_STREAMED_BYTES)))
        .with(LeaseServer::new(all()).max_decoding_message_size(MAX_STREAMED_BYTES))
        .with(LockServer::new(all()).max_decoding_message_size(limit))
        .with(ElectionServer::new(all()).max_decoding_message_size(limit))
        .with(ClusterServer::new(all()).max_decoding_message_size(limit))
        .with(MaintenanceServer::new(all()).max_decoding_message_size(limit))
        .with(AuthServer::new(all()).max_decoding_message_size(limit))
}

/// The service of keys, whose short calls are carried out the short way.
fn keys(service: Arc<Services>, limit: usize) -> Dispatch {
    let general = KvServer::from_arc(Arc::clone(&service)).max_decoding_message_size(limit);
    Dispatch::default().with_named(KvServer::<Services>::NAME, move |call| {
        if !unary::is_plain(call.headers()) {
            return general.clone().call(call);
        }
        let service = Arc::clone(&service);
        match call.uri().path() {
            "/etcdserverpb.KV/Range" => Box::pin(async move {
                Ok(unary::answer(call, limit, async |request| service.range(request).await).await)
            }),
            "/etcdserverpb.KV/Put" => Box::pin(async move {
                Ok(unary::answer(call, limit, async |request| service.put(request).await).await)
            }),
            "/etcdserverpb.KV/Txn" => Box::pin(async move {
                Ok(unary::answer(call, limit, async |request| service.txn(request).await).await)
            }),
            "/etcdserverpb.KV/DeleteRange" => Box::pin(async move {
                Ok(unary::answer(call, limit, async |request| service.delete_range(request).await).await)
            }),
            _ => general.clone().call(call),
        }
    })
}
