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
//!
//! # Sharing between callers
//!
//! Whatever a request holds or waits for is charged to its caller: its user as soon as that is known, and
//! otherwise its address. Raft traffic and probes are not charged. In a pool with a *reserve*, a sole caller
//! may use the whole limit, and another quarter is for callers that hold less than four times what is free.
//! `docs/reference/guarantees.md` has the limits.
//!
//! - Connections: if none is idle, the greediest caller loses its newest to one with less than half as many.
//! - Requests in flight on each API, lock waiters, forwarded writes and streaming RPCs: a reserve each.
//!   Renewals, deletes, repairs and health checks have 64 spare permits, shared likewise.
//! - Executing requests: a caller gets four fifths of what its class may use.
//! - Streams whose responses wait for their client (1,024 per GiB of memory, and two per connection): a
//!   reserve. A connection is closed only if it reads nothing for 30 seconds while further streams wait.
//! - Memory of requests and responses: a caller's reads get half, and its bodies four fifths of the rest; a
//!   single request may take all. If a caller holds over half while another waits three seconds for at most a
//!   third, its slow requests are canceled. Listings wait for memory as other reads do, unless they need at
//!   most 16 KiB. Status and statistics do not grow with the data, and never wait.
//! - Bodies that wait for memory, unread input of streams with their queued renewals and `Observe` responses,
//!   and long responses of the JSON gateway: a reserve each.
//! - Point reads from disk, scans, catch-up of watchers and reads of large revisions: round-robin. The
//!   permission check for a lease's keys, and the byte rate limit for a put that keeps its value, read on the
//!   thread that serves the request instead.
//! - Pinned views: one hour each, or 30 seconds if they keep a full disk from being freed.
//! - Queues of writes and of lease renewals: round-robin. Renewals wait behind no caller's queued writes. One
//!   caller can fill the deferred renewals, so that those of others are queued here too.
//! - Apply: of its writes that scan, delete ranges or revoke leases, a caller has 100 ms in flight, estimated
//!   from its last ones: at least two writes, and otherwise at most 64 ranges. The time that they take while
//!   another caller waits on that node delays its next ones, by at most a second.
//! - Watchers, their long keys and their unsent events: a reserve each. A watcher without memory for an event
//!   falls behind and catches up.
//! - Password checks: round-robin by address, connection and name.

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
