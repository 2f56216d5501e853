//! The HTTP front: Actix-web in, [`Error`](crate::error::Error) or JSON out.
//!
//! This layer validates and translates, nothing more. It knows neither `RocksDB`
//! nor Openraft: all that a client asks for goes through its
//! [`Caller`](crate::service::Caller). Peers' calls are mounted
//! from outside (see [`start`]) and share the listener, not the limits.
//!
//! These things hold whatever a client sends:
//!
//! 1. No input panics a worker. A request that Actix can parse is answered with
//!    the documented JSON error; any other is answered by Actix itself with
//!    an empty 400, 408 or 431, and the connection is closed.
//! 2. Memory is bounded. Requests and the bytes of their bodies are counted
//!    while they are in flight (`edge/gate.rs`), an oversized body is refused at
//!    the byte that crosses the limit, and a large answer leaves in slices that
//!    stay counted until the client has taken them (`paced`).
//! 3. Connections are bounded by what the process may open, and end when the head of a request
//!    takes too long (`connection`). Idle ones make room for others.
//! 4. A write that was handed to the service is never timed out here. If its
//!    connection breaks, the answer is abandoned, and the write may still commit.
//! 5. An answer that breaks off can't be taken for a whole one: the connection
//!    is aborted and the JSON is left open.
//! 6. Unknown query parameters and fields are refused. A mistyped `prefix` must
//!    not list the whole store.
//!
//! A request runs `entrance` (places, foreign pages) → `routes` (counting) → `call` (credentials, the gate,
//! body, query) → a handler in `api`, `kv`, `history`, `txn`, `batch`, `watch`, `leases`, `alarms`, `quotas`,
//! `compaction`, `backup`, `management`, `load` or `status` → the caller; failures become answers in `error`.
//! `console` serves files. `openapi` describes all routes, and a test holds it equal to what `routes` serves.

pub mod etcd_gateway;
pub mod raft;

mod api;
mod console;
mod error;
mod http;
mod management;
mod openapi;
mod quarantine;
mod routes;
mod status;
mod v1;

#[cfg(test)]
mod tests;

pub use http::metrics::HttpTraffic;
pub use http::server::{HttpOptions, HttpServer, bind, start, start_peer};
pub use quarantine::answer_while_waiting;
