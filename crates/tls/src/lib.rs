//! TLS for a node: the certificates that it presents, and those that it accepts.
//!
//! [`Tls`] is loaded from files and reloads them when their content changes. An [`Acceptor`] performs the
//! handshake for incoming connections, and a [`Connector`] connects to peers. Neither knows about the
//! application protocol.
//!
//! Peers may share a listener with clients. They are recognized by their first ALPN protocol
//! ([`PEER_PROTOCOL`]), so that different CAs and names can apply to them. This crate neither needs nor
//! installs a process-wide crypto provider.
//!
//! - Peers that have a [`ClusterSecret`] use TLS with or without certificate files, and authenticate each
//!   other with the secret as the last step of the handshake.
//! - The first byte of a connection distinguishes TLS from plaintext, so one port serves both.
//! - Files are polled by content every two seconds rather than watched. This detects swapped symlinks, and
//!   files that are replaced one at a time take effect once they match again. A new configuration applies to
//!   new handshakes; existing connections continue, unless it revokes the remote end's certificate.
//! - Handshakes are work done for unauthenticated clients, so they time out after 10 seconds and the node
//!   limits their number. Failures are logged at most once a minute per address.
//! - Session resumption is disabled with mTLS and between peers, because it would bypass certificate
//!   verification.

mod accept;
mod connect;
mod files;
mod handshake_error;
mod open_connections;
mod peer_names;
mod rejections;
mod revocable;
mod revocation;
mod secret;
mod self_signed;
mod socket;
mod stream;
mod tls;
mod verify;

pub use accept::{Accepted, Acceptor, Policy};
pub use connect::{CertificateRejection, ConnectError, Connector, certificate_rejection};
pub use files::{CertificateKind, Error, Expiry, Files};
pub use handshake_error::HandshakeError;
pub use kvorum_client_tls::{
    AnyServer, CertLint, PortInfo, PortKind, WrongPort, describe_network_error, provider,
};
pub use peer_names::PeerNameRules;
pub use rejections::HandshakeFailures;
pub use revocable::RevocableStream;
pub use secret::ClusterSecret;
pub use self_signed::SelfSigned;
pub use socket::Socket;
pub use stream::Stream;
pub use tls::{ReloadOutcome, Settings, Tls, Version, reload_periodically, tls12_cipher_suites};
pub use verify::AllowedNames;

/// ALPN protocol for handshakes between peers.
pub const PEER_PROTOCOL: &[u8] = b"kvorum-peer";

/// ALPN protocol for peers that authenticate with the cluster secret and have no operator-provided
/// certificates.
pub const SECRET_PROTOCOL: &[u8] = b"kvorum-secret";

/// ALPN protocol for peers that authenticate with both a certificate and the cluster secret.
pub const PEER_AND_SECRET_PROTOCOL: &[u8] = b"kvorum-peer+secret";

/// ALPN protocol for HTTP/1.1.
pub const HTTP_1: &[u8] = b"http/1.1";

/// ALPN protocol for HTTP/2.
pub const HTTP_2: &[u8] = b"h2";

#[cfg(test)]
mod tests;
