//! Queries between members.

pub(crate) mod admin_rpc;
pub(crate) mod client_addrs;
pub mod handshake;
pub(crate) mod poll;
pub(crate) mod progress;
pub(crate) mod quorum;
pub(crate) mod status;
