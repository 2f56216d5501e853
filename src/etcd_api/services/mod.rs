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
use kvorum_etcd_proto::etcdserverpb::kv_server;
use kvorum_etcd_proto::etcdserverpb::lease_server::LeaseServer;
use kvorum_etcd_proto::etcdserverpb::maintenance_server::MaintenanceServer;
use kvorum_etcd_proto::etcdserverpb::watch_server::WatchServer;
use kvorum_etcd_proto::v3electionpb::election_server::ElectionServer;
use kvorum_etcd_proto::v3lockpb::lock_server::LockServer;

use self::context::{Services, with_reservation};
use super::{Dispatch, MAX_STREAMED_BYTES, max_message_bytes};

/// Returns the router for all services.
pub fn all(context: &Arc<Context>) -> Dispatch {
    let limit = max_message_bytes(context.max_request_bytes());
    let all = || Services { context: Arc::clone(context) };
    let kv_context = Arc::clone(context);
    Dispatch::default()
        .with_named(kv_server::SERVICE_NAME, move |call| kv::route(Arc::clone(&kv_context), call))
        .with(watch::ChunkedServer(WatchServer::new(all())))
        .with(LeaseServer::new(all()).max_decoding_message_size(MAX_STREAMED_BYTES))
        .with(LockServer::new(all()).max_decoding_message_size(limit))
        .with(watch::ChunkedServer(ElectionServer::new(all()).max_decoding_message_size(limit)))
        .with(ClusterServer::new(all()).max_decoding_message_size(limit))
        .with(MaintenanceServer::new(all()).max_decoding_message_size(limit))
        .with(AuthServer::new(all()).max_decoding_message_size(limit))
}
