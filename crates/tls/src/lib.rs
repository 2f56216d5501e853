//! TLS for a node: the certificates that it shows, and the ones that it accepts.
//!
//! [`Tls`] is made of files and takes them up again when their content changes. An [`Acceptor`] meets
//! those who connect to a listener, and a [`Connector`] makes connections to peers. Neither knows
//! what is said on a connection afterwards.
//!
//! Members may share a listener with clients. They are told apart by the protocol that they name
//! first ([`PEER_PROTOCOL`]), so that other authorities and names may count for them. Nothing here
//! needs or sets a provider of cryptography for the whole process.
//!
//! - Members that have a [`ClusterSecret`] speak TLS with or without files, and prove the secret to each other
//!   as the last step of the handshake.
//! - The first byte of a connection tells TLS from plain text, so one port serves both.
//! - Files are looked at every two seconds, by their content, and not watched. That notices links that were
//!   moved, and files that are replaced one after the other count once they fit each other. A new
//!   configuration is for new handshakes; connections that are there go on.
//! - Handshakes are work for strangers. They have 10 seconds, and the node bounds their number. An address
//!   that is refused is named once a minute in the log.
//! - Sessions are not taken up again where a certificate is demanded, nor between members: that would pass by
//!   the look at it.

mod accept;
mod connect;
mod files;
mod handshake_error;
mod rejections;
mod secret;
mod self_signed;
mod stream;
mod tls;
mod verify;

pub use accept::{Accepted, Acceptor, Policy};
pub use connect::{ConnectError, Connector, refused_certificate};
pub use files::{Error, Expiry, Files, Owner};
pub use handshake_error::{Cause, OWN_EXPIRED};
pub use kvorum_client_tls::{AnyServer, Flaw, PortInfo, PortKind, WrongPort, provider};
pub use rejections::Refusals;
pub use secret::ClusterSecret;
pub use self_signed::SelfSigned;
pub use stream::Stream;
pub use tls::{Look, Settings, Tls, Version, keep_up_to_date};
pub use verify::Names;

/// The protocol that members name in their handshakes with each other.
pub const PEER_PROTOCOL: &[u8] = b"kvorum-peer";

/// The protocol of members who prove the cluster's secret, and have no certificates of the operator's.
pub const SECRET_PROTOCOL: &[u8] = b"kvorum-secret";

/// The protocol of members who show such certificates, and prove the secret too.
pub const PEER_AND_SECRET_PROTOCOL: &[u8] = b"kvorum-peer+secret";

/// HTTP/1.1, as handshakes name it.
pub const HTTP_1: &[u8] = b"http/1.1";

/// HTTP/2, as handshakes name it.
pub const HTTP_2: &[u8] = b"h2";

#[cfg(test)]
mod tests;
