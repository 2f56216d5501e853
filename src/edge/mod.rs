//! The edge: the bounds and counts around a call, whichever front it comes through.
//!
//! In the order in which a call meets them: [`connections`] share the [`descriptors`] and keep strangers to a
//! `crowd`, `sockets` sets each up and finds its [`client`], [`origins`] says which web pages may call,
//! [`tally`] counts the call, and [`visits`] has users' limits and the access log. The [`gate`] gives it a
//! place out of a [`pool`] and room in memory ([`inflight`]), or else one of the [`refusals`], which names
//! its [`bound`]. [`stall`] cuts a client off that takes no answer.
//!
//! Each front accepts its connections, times their heads, reads their bodies and writes refusals itself.

mod crowd;
#[cfg(not(feature = "simulation"))]
pub(crate) mod sockets;

pub mod bound;
pub mod client;
pub mod connections;
pub mod descriptors;
pub mod gate;
pub mod inflight;
pub mod origins;
pub mod pool;
pub mod refusals;
pub mod stall;
pub mod tally;
pub mod visits;
