//! The gRPC server below etcd's services: listeners, connections, the interceptor, and the memory
//! accounting of request and response bodies.

pub(super) mod connection;
pub(super) mod dispatch;
pub(super) mod h2_authority_fix;
pub(super) mod interceptor;
pub(super) mod listener;
pub(super) mod lock_waiters;
pub(super) mod metered_body;
pub(super) mod metrics;
pub(super) mod preauth_eviction;
pub(super) mod prepaid_body;
mod read_ahead;
pub(super) mod request_body;
pub(super) mod request_context;
mod request_message;
pub(super) mod request_stream;
pub(super) mod response_body;
pub(super) mod server;
pub(super) mod stream_backlog;
