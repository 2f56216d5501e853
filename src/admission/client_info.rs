//! The client of a request, as its front knows it before any credentials are looked at.

use std::net::SocketAddr;
use std::sync::Arc;

use crate::memory_budget::Holder;

/// The facts that a connection and the origin of a request tell.
#[derive(Debug, Clone, Default)]
pub struct Client {
    /// The address that it calls from; `None` for a socket of this machine, and for the node itself.
    pub addr: Option<SocketAddr>,
    /// The names in its certificate, if it had to show one: the common name first, then URIs.
    pub names: Arc<[String]>,
    /// Whether it speaks TLS, and so is to be told addresses at which others speak it.
    pub speaks_tls: bool,
    /// Whether it is a web page that may only read, whatever its user may do.
    pub reads_only: bool,
}

impl Client {
    /// Its place among all who hold a part of what is in flight, until its user is known.
    pub fn holder(&self) -> Holder {
        self.addr.map(|addr| Holder::at(addr.ip())).unwrap_or_default()
    }
}
