//! Detects that a client or a node has connected to the wrong port of a node.
//!
//! A node can listen on separate ports for clients, peers, etcd's API and metrics. A listener that
//! gets a request meant for another one describes itself in the response header [`PortInfo::HEADER`].
//! A failed TLS handshake has no such response, so the caller then asks with [`PortInfo::probe`].
//!
//! The header is not authenticated. It names no host, and only ever explains a failure: nothing is
//! sent to the port that it names.

use std::fmt;
use std::io;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Timeout of a probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum bytes of response headers that a probe reads.
const MAX_HEAD_BYTES: u64 = 4 << 10;

/// What a port serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum PortKind {
    /// Kvorum's HTTP API.
    Client,
    /// Messages between nodes.
    Peer,
    /// etcd's API.
    Etcd,
    /// Health checks and metrics.
    Metrics,
}

impl PortKind {
    const ALL: [Self; 4] = [Self::Client, Self::Peer, Self::Etcd, Self::Metrics];

    fn name(self) -> &'static str {
        match self {
            Self::Client => "client",
            Self::Peer => "peer",
            Self::Etcd => "etcd",
            Self::Metrics => "metrics",
        }
    }
}

/// A listener's description of itself, and the ports at which its node serves clients and peers.
/// It displays as the value of [`Self::HEADER`]: `peer; client=21001; peer=21002`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PortInfo {
    /// What this listener serves.
    pub kind: PortKind,
    /// The port of Kvorum's HTTP API; `None` if the node serves only etcd's.
    pub client_port: Option<u16>,
    /// The port that the node advertises to its peers.
    pub peer_port: Option<u16>,
}

impl PortInfo {
    /// The response header that carries it.
    pub const HEADER: &str = "x-kvorum-port";

    /// The HTTP method of a probe, by which a TLS listener distinguishes it from a misconfigured client.
    pub const PROBE_METHOD: &str = "OPTIONS";

    /// Parses the value of [`Self::HEADER`]; `None` if it is malformed.
    pub fn parse(value: &[u8]) -> Option<Self> {
        let mut parts = str::from_utf8(value).ok()?.split(';').map(str::trim);
        let kind = parts.next()?;
        let kind = PortKind::ALL.into_iter().find(|known| known.name() == kind)?;
        let port = |prefix: &str| parts.clone().find_map(|part| part.strip_prefix(prefix)?.parse().ok());
        Some(Self { kind, client_port: port("client="), peer_port: port("peer=") })
    }

    /// Returns a [`WrongPort`] error unless this is the `wanted` port.
    pub fn mismatch(self, wanted: PortKind) -> Option<WrongPort> {
        let port = match wanted {
            PortKind::Client => self.client_port,
            PortKind::Peer => self.peer_port,
            PortKind::Etcd | PortKind::Metrics => None,
        };
        (self.kind != wanted).then_some(WrongPort { found: self.kind, wanted, port })
    }

    /// Asks the listener at the other end of `connecting` whether it is the `wanted` port, in plain text and
    /// without credentials. Returns `None` if it is, or does not respond within a second.
    pub async fn probe<E>(
        connecting: impl Future<Output = Result<TcpStream, E>>,
        wanted: PortKind,
    ) -> Option<WrongPort> {
        let query = async {
            let stream = connecting.await.ok()?;
            Self::query(stream, wanted).await.ok()?
        };
        timeout(PROBE_TIMEOUT, query).await.ok()??.mismatch(wanted)
    }

    async fn query(mut stream: TcpStream, wanted: PortKind) -> io::Result<Option<Self>> {
        // Use a path that belongs to the wanted port, where this method executes nothing.
        let path = if wanted == PortKind::Peer { "/handshake" } else { "/v1/status" };
        let method = Self::PROBE_METHOD;
        let request = format!("{method} {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await?;
        let mut lines = BufReader::new(stream.take(MAX_HEAD_BYTES)).lines();
        while let Some(line) = lines.next_line().await?.filter(|line| !line.is_empty()) {
            match line.split_once(':') {
                Some((name, value)) if name.eq_ignore_ascii_case(Self::HEADER) => {
                    return Ok(Self::parse(value.as_bytes()));
                }
                Some(_) | None => {}
            }
        }
        Ok(None)
    }
}

impl fmt::Display for PortInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.kind.name())?;
        if let Some(port) = self.client_port {
            write!(f, "; client={port}")?;
        }
        if let Some(port) = self.peer_port {
            write!(f, "; peer={port}")?;
        }
        Ok(())
    }
}

/// A connection reached a different port of a node than the caller needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WrongPort {
    /// The port that was reached.
    pub found: PortKind,
    /// The port that the caller needs.
    pub wanted: PortKind,
    /// Its number, if the node has such a port.
    pub port: Option<u16>,
}

impl fmt::Display for WrongPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let found = self.found.name();
        let wanted = self.wanted.name();
        match self.port {
            Some(port) => write!(f, "this is the node's {found} port; use its {wanted} port, {port}"),
            None => write!(
                f,
                "this is the node's {found} port, and it has no {wanted} port; use etcdctl, or restart the node with \
                 KVORUM_HTTP_ADDR=HOST:PORT"
            ),
        }
    }
}

impl std::error::Error for WrongPort {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_round_trips_and_rejects_unknown_kinds() {
        for kind in PortKind::ALL {
            for client_port in [None, Some(21_001)] {
                let info = PortInfo { kind, client_port, peer_port: Some(21_002) };
                assert_eq!(PortInfo::parse(info.to_string().as_bytes()), Some(info));
            }
        }
        assert_eq!(PortInfo::parse(b"proxy; client=1"), None);
    }

    #[test]
    fn mismatch_names_correct_port() {
        let info = PortInfo::parse(b"peer; client=21001; peer=21002").unwrap();
        assert_eq!(info.mismatch(PortKind::Peer), None);
        let wrong = info.mismatch(PortKind::Client).unwrap();
        assert_eq!(wrong.to_string(), "this is the node's peer port; use its client port, 21001");
        let info = PortInfo { kind: PortKind::Etcd, client_port: None, peer_port: Some(2_380) };
        assert!(info.mismatch(PortKind::Client).unwrap().to_string().ends_with("KVORUM_HTTP_ADDR=HOST:PORT"));
    }
}
