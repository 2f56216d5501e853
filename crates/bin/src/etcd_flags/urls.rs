//! URLs as etcd's options have them: a scheme and a place, and nothing else.

use std::net::IpAddr;
use std::path::PathBuf;

use kvorum::config::{Entrance, ListenAddr};

use super::error::Refusal;

/// How a place is spoken to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Scheme {
    Http,
    Https,
    /// A Unix socket, in plain text.
    Unix,
    /// A Unix socket with TLS.
    Unixs,
}

/// A URL that was checked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Url {
    text: String,
    pub(super) scheme: Scheme,
    /// `host:port`, or the path of a socket.
    pub(super) place: String,
}

/// The URLs in a list that is separated by commas, each once and in the order of their letters, as etcd tells
/// them; none if it is empty.
///
/// # Errors
/// The first that is none, with 2 as the exit code.
pub(super) fn parse_urls(list: &str) -> Result<Vec<Url>, Refusal> {
    if list.trim().is_empty() {
        return Ok(Vec::new());
    }
    let mut urls = list.split(',').map(|url| Url::parse(url.trim())).collect::<Result<Vec<_>, _>>()?;
    urls.sort_by(|one, other| one.text.cmp(&other.text));
    urls.dedup();
    Ok(urls)
}

impl Url {
    /// Reads one URL.
    ///
    /// # Errors
    /// When it is none, with 2 as the exit code.
    pub(super) fn parse(text: &str) -> Result<Self, Refusal> {
        let refused = |reason: &str| Refusal::usage(format!("{reason}: {text}"));
        let (scheme, place) = text.split_once("://").unwrap_or(("", text));
        let scheme = match scheme {
            "http" => Scheme::Http,
            "https" => Scheme::Https,
            "unix" => Scheme::Unix,
            "unixs" => Scheme::Unixs,
            _ => return Err(refused("URL scheme must be http, https, unix, or unixs")),
        };
        if matches!(scheme, Scheme::Unix | Scheme::Unixs) {
            let is_path = !place.is_empty();
            let url = Self { text: text.to_owned(), scheme, place: place.to_owned() };
            return if is_path { Ok(url) } else { Err(refused("URL names no socket")) };
        }
        let (place, path) = place.split_at(place.find(['/', '?', '#']).unwrap_or(place.len()));
        if !matches!(path, "" | "/") {
            return Err(refused("URL must not contain a path"));
        }
        let is_host = |host: &str| {
            let is_bracketed = host.starts_with('[') && host.ends_with(']');
            !host.contains('@') && (is_bracketed || !host.contains(':'))
        };
        let port = place.rsplit_once(':').filter(|(host, _)| is_host(host));
        if port.is_none_or(|(_, port)| port.parse::<u16>().is_err()) {
            return Err(refused(r#"URL address does not have the form "host:port""#));
        }
        Ok(Self { text: text.trim_end_matches('/').to_owned(), scheme, place: place.to_owned() })
    }

    /// The URL as it was given.
    pub(super) fn text(&self) -> &str {
        &self.text
    }

    pub(super) fn speaks_tls(&self) -> bool {
        matches!(self.scheme, Scheme::Https | Scheme::Unixs)
    }

    pub(super) fn is_socket(&self) -> bool {
        matches!(self.scheme, Scheme::Unix | Scheme::Unixs)
    }

    /// Whether others can call it: neither a socket nor all addresses of a machine.
    pub(super) fn is_callable(&self) -> bool {
        !self.is_socket() && !self.host().parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified())
    }

    /// The host of a port, without brackets.
    pub(super) fn host(&self) -> &str {
        let host = self.place.rsplit_once(':').map_or("", |(host, _)| host);
        host.trim_start_matches('[').trim_end_matches(']')
    }

    /// The address to listen at.
    ///
    /// # Errors
    /// When it is no address of a machine: names may lead anywhere, `localhost` alone does not.
    pub(super) fn listen_addr(&self) -> Result<String, Refusal> {
        let port = self.place.rsplit_once(':').map_or("", |(_, port)| port);
        match self.host() {
            "localhost" => Ok(format!("127.0.0.1:{port}")),
            host if host.parse::<IpAddr>().is_ok() => Ok(self.place.clone()),
            _ => Err(Refusal::failure(format!("expected IP in URL for binding ({})", self.text))),
        }
    }

    /// The place at which clients are to be met.
    ///
    /// # Errors
    /// As [`Self::listen_addr`], and for TLS on a socket.
    pub(super) fn entrance(&self) -> Result<Entrance, Refusal> {
        if self.scheme == Scheme::Unixs {
            let why = "nothing is encrypted on a socket of this machine; use unix:// instead of unixs://";
            return Err(Refusal::failure(format!("{}: {why}", self.text)));
        }
        let place = if self.is_socket() {
            ListenAddr::Socket(PathBuf::from(&self.place))
        } else {
            ListenAddr::Port(self.listen_addr()?)
        };
        Ok(Entrance { place, speaks_tls: self.speaks_tls() })
    }
}
