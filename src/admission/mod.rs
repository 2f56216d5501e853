//! The edge: the bounds and counts around a call, whichever front it comes through.
//!
//! In the order in which a call meets them: [`connections`] share the [`descriptors`] and keep strangers to a
//! `crowd`, `sockets` sets each up and finds its [`client`], [`origins`] says which web pages may call,
//! [`tally`] counts the call, and [`visits`] has users' limits and the access log. The [`gate`] gives it a
//! place out of a [`pool`] and room in memory ([`inflight`]), or else one of the [`refusals`], which names
//! its [`bound`]. [`stall`] cuts a client off that takes no answer.
//!
//! Each front accepts its connections, times their heads, reads their bodies and writes refusals itself.

mod access_log;
mod concurrency;
mod fair_queue;
mod preauth_pool;
mod rate_limit;
mod slow_log;
#[cfg(not(feature = "simulation"))]
pub mod sockets;
mod user_limits;

pub mod client_info;
pub mod connections;
pub mod controller;
pub mod cors;
pub mod overload;
pub mod request_metrics;
pub mod request_tracker;
pub(crate) mod scan_limiter;
pub mod semaphore;
pub mod slow_client;
