//! Peer-to-peer transport: Openraft's network traits over HTTP POST.
//!
//! Each message type has its own path (`/append`, `/vote`, `/pre-vote`, `/snapshot`, `/transfer-leader`,
//! `/forward`), and each purpose its own connection pool, so that a snapshot or a full append pipeline never
//! delays a heartbeat. Log replication uses one long-lived exchange per follower, in which requests and
//! responses stream independently.
//!
//! Every message carries its cluster, sender and recipient, which [`Inbound`] verifies before acting on it. A
//! transport error is always reported as an error, never as a response, which could be counted as a vote.

pub mod append_stream;
pub mod coalescing;
pub mod connection;
pub mod factory;
mod flow_control;
pub mod forward;
pub mod http_client;
pub mod inbound;
pub mod log_loss_detector;
pub mod metrics;
pub mod pause_detector;
pub mod peer_key;
pub mod peer_status;
mod peer_urls;
mod shared_calls;
pub mod snapshot_receiver;
pub mod snapshot_sender;
pub mod thrifty;
pub mod transport;
pub mod validate;
pub mod vote_guard;
pub(crate) mod vote_hold;
pub mod wire;

pub use connection::Peer;
pub use factory::Network;
#[cfg(not(feature = "simulation"))]
pub use http_client::DialOptions;
pub use http_client::PeerHttpClient;
pub use inbound::Inbound;
pub use transport::Transport;
pub use vote_guard::{JoinError, VoteGuard};
