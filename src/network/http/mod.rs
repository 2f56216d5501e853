//! The HTTP server below the handlers: listeners, connections, middleware, and request and response bodies.

pub(super) mod connection;
pub(super) mod etag;
pub(super) mod expect_continue;
pub(super) mod json_path;
pub(super) mod metrics;
pub(super) mod middleware;
pub(super) mod offload;
pub(super) mod query;
pub(super) mod request;
pub(super) mod request_body_channel;
pub(super) mod server;
pub(super) mod streaming_body;
