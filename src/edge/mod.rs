//! The edge: all that stands around a call, whichever front it comes through.
//!
//! [`descriptors`] bounds connections, [`origins`] says which web pages may call, [`inflight`] bounds the
//! memory of requests and answers, `gate` keeps callers from each other's load, and [`visits`] has users'
//! limits and the access log.

#[cfg(not(feature = "simulation"))]
pub(crate) mod sockets;

pub mod bound;
pub mod client;
pub mod descriptors;
pub mod gate;
pub mod inflight;
pub mod origins;
pub mod pool;
pub mod refusals;
pub mod stall;
pub mod visits;
