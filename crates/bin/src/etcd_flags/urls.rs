//! Parses the URLs in etcd's flags: a scheme and an address, without a path.

use std::net::{IpAddr, UdpSocket};
use std::path::PathBuf;

use kvorum_config::{ClientListener, ListenAddr};
use kvorum_core::command::dial_addr;

use super::error::FlagError;

/// A URL's scheme.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Scheme {
    Http,
    Https,
    /// A Unix socket without TLS.
    Unix,
    /// A Unix socket with TLS.
    Unixs,
}

/// A validated URL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Url {
    text: String,
    pub(super) scheme: Scheme,
    /// `host:port`, or the path of a socket.
    pub(super) addr: String,
}

/// Parses a comma-separated list of URLs, sorted and deduplicated as etcd reports them. An empty list yields
/// no URLs.
///
/// # Errors
/// The first invalid URL, with exit code 2.
pub(super) fn parse_urls(list: &str) -> Result<Vec<Url>, FlagError> {
    if list.trim().is_empty() {
        return Ok(Vec::new());
    }
    let mut urls = list.split(',').map(|url| Url::parse(url.trim())).collect::<Result<Vec<_>, _>>()?;
    urls.sort_by(|one, other| one.text.cmp(&other.text));
    urls.dedup();
    Ok(urls)
}

impl Url {
    /// Parses one URL.
    ///
    /// # Errors
    /// If the URL is invalid, with exit code 2.
    pub(super) fn parse(text: &str) -> Result<Self, FlagError> {
        let invalid = |reason: &str| FlagError::usage(format!("{reason}: {text}"));
        let (scheme, addr) = text.split_once("://").unwrap_or(("", text));
        let scheme_name = scheme.to_ascii_lowercase();
        let text_with = |addr: &str| format!("{scheme_name}://{addr}");
        let scheme = match scheme_name.as_str() {
            "http" => Scheme::Http,
            "https" => Scheme::Https,
            "unix" => Scheme::Unix,
            "unixs" => Scheme::Unixs,
            _ => return Err(invalid("URL scheme must be http, https, unix, or unixs")),
        };

        // A socket has a path. Any other URL has a host and a port, and nothing else.
        if matches!(scheme, Scheme::Unix | Scheme::Unixs) {
            let is_path = !addr.is_empty();
            let url = Self { text: text_with(addr), scheme, addr: addr.to_owned() };
            return if is_path { Ok(url) } else { Err(invalid("URL has no socket path")) };
        }

        let (addr, path) = addr.split_at(addr.find(['/', '?', '#']).unwrap_or(addr.len()));
        if !matches!(path, "" | "/") {
            return Err(invalid("URL must not contain a path"));
        }
        let is_host = |host: &str| {
            let is_bracketed = host.starts_with('[') && host.ends_with(']');
            !host.contains('@') && (is_bracketed || !host.contains(':'))
        };
        let port = addr.rsplit_once(':').filter(|(host, _)| is_host(host));
        if port.is_none_or(|(_, port)| port.parse::<u16>().is_err()) {
            return Err(invalid(r#"URL address does not have the form "host:port""#));
        }
        Ok(Self { text: text_with(addr), scheme, addr: addr.to_owned() })
    }

    /// Returns the URL as it was given.
    pub(super) fn text(&self) -> &str {
        &self.text
    }

    pub(super) fn uses_tls(&self) -> bool {
        matches!(self.scheme, Scheme::Https | Scheme::Unixs)
    }

    pub(super) fn is_socket(&self) -> bool {
        matches!(self.scheme, Scheme::Unix | Scheme::Unixs)
    }

    /// Returns the address that peers dial for this URL, if they can.
    pub(super) fn dial_addr(&self) -> Option<String> {
        dial_addr(&self.text)
    }

    /// Returns this URL with the source address of the default route as its host, if its host is `0.0.0.0` and
    /// there is such a route.
    pub(super) fn at_default_host(&self) -> Option<Self> {
        let (scheme, port) = self.text.split_once("://0.0.0.0:")?;
        // Connecting a UDP socket only looks up the route. The address is reserved for documentation.
        let socket = UdpSocket::bind("0.0.0.0:0").ok()?;
        socket.connect("192.0.2.1:9").ok()?;
        Self::parse(&format!("{scheme}://{}:{port}", socket.local_addr().ok()?.ip())).ok()
    }

    /// Returns the host of a TCP URL, without brackets.
    pub(super) fn host(&self) -> &str {
        let host = self.addr.rsplit_once(':').map_or("", |(host, _)| host);
        host.trim_start_matches('[').trim_end_matches(']')
    }

    /// Returns the address to listen on.
    ///
    /// # Errors
    /// If the host is neither an IP address nor `localhost`. Any other name could resolve to another machine.
    pub(super) fn listen_addr(&self) -> Result<String, FlagError> {
        let port = self.addr.rsplit_once(':').map_or("", |(_, port)| port);
        match self.host() {
            "localhost" => Ok(format!("127.0.0.1:{port}")),
            host if host.parse::<IpAddr>().is_ok() => Ok(self.addr.clone()),
            _ => Err(FlagError::failure(format!("expected IP in URL for binding ({})", self.text))),
        }
    }

    /// Returns the client listener for this URL.
    ///
    /// # Errors
    /// As for [`Self::listen_addr`].
    pub(super) fn client_listener(&self) -> Result<ClientListener, FlagError> {
        let addr = if self.is_socket() {
            ListenAddr::Socket(PathBuf::from(&self.addr))
        } else {
            ListenAddr::Port(self.listen_addr()?)
        };
        Ok(ClientListener { addr, uses_tls: self.uses_tls(), also_plaintext: false })
    }
}
