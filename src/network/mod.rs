//! The HTTP API server, built on Actix Web. Every request yields JSON or an [`Error`](kvorum_core::error::Error).
//!
//! This layer only validates and translates. It knows nothing of RocksDB or Openraft: every client request
//! goes through its [`Caller`](crate::service::Caller). Peer routes are mounted from outside (see [`start`])
//! and share the listener, but not the limits.
//!
//! These guarantees hold for any client input:
//!
//! 1. No input panics a worker. A failed request that Actix can parse gets the documented JSON error. Actix
//!    itself responds to any other with an empty 400, 408 or 431, and closes the connection.
//! 2. Memory is bounded. In-flight requests and their body bytes are counted (`admission/controller.rs`), an
//!    oversized body is rejected at the byte that crosses the limit, and a large response is sent in chunks
//!    that stay counted until the client has read them (`streaming_body`).
//! 3. Connections are limited by the process's file descriptors, and are closed if request headers take too
//!    long (`connection`). Idle connections are evicted to admit new ones.
//! 4. This layer never times out a write that was passed to the service. If the connection breaks, the
//!    response is dropped, and the write may still commit.
//! 5. A truncated response cannot be mistaken for a complete one: the connection is aborted and the JSON is
//!    left unterminated.
//! 6. Unknown query parameters and fields are rejected, so that a mistyped `prefix` does not list the whole
//!    store.
//!
//! A request passes through `middleware` (concurrency limits, CORS) → `routes` (metrics) → `request`
//! (credentials, admission, body, query) → a handler in `api`, `kv`, `history`, `txn`, `batch`, `watch`,
//! `leases`, `alarms`, `quotas`, `compaction`, `backup`, `management`, `stats` or `status` → the `Caller`.
//! `error` converts failures to responses, and `console` serves static files. `openapi` describes all routes,
//! and a test checks it against `routes`.

pub mod etcd_gateway;
pub mod raft;

mod api;
mod console;
mod error;
mod http;
mod management;
mod openapi;
mod routes;
mod status;
mod unavailable;
mod v1;

#[cfg(test)]
mod tests;

pub use http::metrics::HttpMetrics;
pub use http::server::{BindOptions, HttpOptions, HttpServer, bind, bind_with, start, start_peer};
pub use unavailable::{Unavailable, serve_unavailable};
