//! What an API server knows about a request's client before checking credentials.

use std::net::SocketAddr;
use std::sync::Arc;

use kvorum_core::memory_budget::FlowKey;

/// Client properties derived from the connection and the request's origin.
#[derive(Debug, Clone, Default)]
#[expect(clippy::struct_excessive_bools, reason = "independent properties")]
pub struct Client {
    /// The source address. `None` for a Unix socket and for the node's own requests.
    pub addr: Option<SocketAddr>,
    /// The names in the client certificate, if one was required: the common name first, then URIs.
    pub names: Arc<[String]>,
    /// Whether it has presented a valid certificate, with or without such names.
    pub has_certificate: bool,
    /// Whether the client uses TLS, and should therefore be given the TLS addresses of other members.
    pub uses_tls: bool,
    /// Whether the client is a web page restricted to reads, regardless of its user's permissions.
    pub is_read_only: bool,
    /// Whether the client is a web page that only the wildcard origin allows. The certificate and the cookies are
    /// then those of the browser, and not its own.
    pub is_foreign_page: bool,
}

impl Client {
    /// Returns whether it connects from beyond loopback, and its handshake has not authenticated it.
    pub fn is_stranger(&self) -> bool {
        !self.has_certificate && self.addr.is_some_and(|addr| !addr.ip().to_canonical().is_loopback())
    }

    /// Returns the fair-share key to use until the user is known.
    pub fn flow_key(&self) -> FlowKey {
        self.addr.map_or_default(|addr| FlowKey::from_addr(addr.ip()))
    }
}
