//! Admission control: the limits and accounting applied to every request, on either API.
//!
//! In the order in which a request meets them:
//!
//! 1. [`connections`] allocates the file descriptor budget (`fd_limit`) and confines unauthenticated clients
//!    to the `preauth_pool`. `sockets` configures each connection and records its [`client_info`].
//! 2. `cors` decides which web origins may send requests.
//! 3. `request_metrics` counts the request, and `request_tracker` applies per-user limits and writes the
//!    access log.
//! 4. The [`controller`] grants an in-flight permit and a share of the memory budget, and after authorization a
//!    concurrency permit. Otherwise it sheds the request with an `overload` error that names the limit. A scan also
//!    waits in the `fair_queue` of the `scan_limiter`.
//! 5. `slow_log` reports a slow request, with the time of its `stages`.
//! 6. `slow_client` disconnects a client that stops reading responses.
//!
//! Each API server accepts connections, times out headers, reads bodies and encodes rejections itself.

mod access_log;
mod preauth_pool;
mod rate_limit;
#[cfg(not(feature = "simulation"))]
pub mod sockets;
mod user_limits;

pub mod client_info;
pub mod connections;
pub mod controller;
pub mod cors;
pub(crate) mod fair_queue;
pub mod overload;
pub(crate) mod point_reads;
pub mod request_metrics;
pub mod request_tracker;
pub(crate) mod scan_limiter;
pub mod slow_client;
pub mod slow_log;
pub mod stages;
