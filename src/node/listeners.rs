//! The places where a node listens. All are bound before the databases open, so that one which is taken is
//! known at once.

use std::fs;
use std::io::{self, ErrorKind};
use std::net::{SocketAddr, TcpListener, ToSocketAddrs as _};
use std::os::unix::fs::FileTypeExt as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};

use super::StartError;
use crate::config::{Config, Entrance, ListenAddr};
use crate::etcd_api::Door;
use crate::network;
use crate::service::Reach;

/// The bound listeners of a node, at least one of them for other members.
pub(super) struct Listeners {
    /// The one for clients over HTTP, and for members if these have none of their own.
    pub(super) http: Option<TcpListener>,
    /// Those for members alone.
    pub(super) peers: Vec<TcpListener>,
    /// Those for clients of etcd.
    pub(super) grpc: Vec<GrpcListener>,
}

/// A listener for clients of etcd.
pub(super) struct GrpcListener {
    pub(super) door: Door,
    /// Whether TLS is spoken there, if the node has certificates for clients.
    pub(super) speaks_tls: bool,
    pub(super) only_probes: bool,
    /// The file of a socket.
    pub(super) file: Option<SocketFile>,
}

/// The file of a Unix socket, which goes with its listener.
pub(super) struct SocketFile(PathBuf);

impl Drop for SocketFile {
    fn drop(&mut self) {
        // The next start removes it too.
        let _ = fs::remove_file(&self.0);
    }
}

impl Listeners {
    /// Binds all that `config` names.
    pub(super) fn bind(config: &Config) -> Result<Self, StartError> {
        let all = |addrs: &[String]| addrs.iter().map(|addr| listen(addr)).collect::<Result<Vec<_>, _>>();
        let Some(etcd) = &config.etcd else {
            let grpc = config.network.grpc_addr.iter().map(|addr| port(addr, true, false));
            return Ok(Self {
                http: Some(listen(&config.network.http_addr)?),
                peers: all(config.network.peer_addr.as_slice())?,
                grpc: grpc.collect::<Result<_, _>>()?,
            });
        };
        let http = etcd.serves_http.then(|| listen(&config.network.http_addr)).transpose()?;
        let peers = all(&etcd.peers)?;
        let places = etcd.clients.iter().map(|place| (place, false));
        let places = places.chain(etcd.probes.iter().map(|place| (place, true)));
        let grpc = places.map(|(Entrance { place, speaks_tls }, only_probes)| match place {
            ListenAddr::Port(addr) => port(addr, *speaks_tls, only_probes),
            ListenAddr::Socket(path) => socket(path, only_probes),
        });
        Ok(Self { http, peers, grpc: grpc.collect::<Result<_, _>>()? })
    }

    /// The address at which clients are served over HTTP, or else members.
    pub(super) fn http_addr(&self) -> io::Result<SocketAddr> {
        let first = self.http.iter().chain(&self.peers).next();
        first.ok_or_else(|| io::Error::other("the node listens to nobody"))?.local_addr()
    }

    /// The address at which members are served.
    pub(super) fn peer_addr(&self) -> io::Result<SocketAddr> {
        self.peers.first().map_or_else(|| self.http_addr(), TcpListener::local_addr)
    }

    /// All ports, but for those that answer nothing but probes.
    pub(super) fn reach(&self) -> io::Result<Reach> {
        let all =
            |ports: &[TcpListener]| ports.iter().map(TcpListener::local_addr).collect::<Result<Vec<_>, _>>();
        let clients = all(self.http.as_slice())?;
        let peers = if self.peers.is_empty() { clients.clone() } else { all(&self.peers)? };
        let mut reach = Reach { clients, plain_clients: Vec::new(), peers };
        for listener in self.grpc.iter().filter(|listener| !listener.only_probes) {
            if let Door::Port(port) = &listener.door {
                let kind = if listener.speaks_tls { &mut reach.clients } else { &mut reach.plain_clients };
                kind.push(port.local_addr()?);
            }
        }
        Ok(reach)
    }

    /// The first port at which clients of etcd are served.
    pub(super) fn grpc_addr(&self) -> io::Result<Option<SocketAddr>> {
        let ports = self.grpc.iter().filter(|listener| !listener.only_probes);
        let first = ports.filter_map(|listener| match &listener.door {
            Door::Port(port) => Some(port),
            Door::Socket(_) => None,
        });
        first.map(TcpListener::local_addr).next().transpose()
    }
}

fn port(addr: &str, speaks_tls: bool, only_probes: bool) -> Result<GrpcListener, StartError> {
    Ok(GrpcListener { door: listen(addr)?.into(), speaks_tls, only_probes, file: None })
}

fn socket(path: &Path, only_probes: bool) -> Result<GrpcListener, StartError> {
    // A process that was killed has left its own, at which nobody answers.
    let is_socket = fs::symlink_metadata(path).is_ok_and(|metadata| metadata.file_type().is_socket());
    let is_silent = |error: io::Error| error.kind() == ErrorKind::ConnectionRefused;
    if is_socket && UnixStream::connect(path).is_err_and(is_silent) {
        // Whatever keeps it there is told by the next step.
        let _ = fs::remove_file(path);
    }
    let listener = UnixListener::bind(path);
    let listener =
        listener.map_err(|error| StartError::Listen { addr: path.display().to_string(), error })?;
    let file = Some(SocketFile(path.to_owned()));
    Ok(GrpcListener { door: Door::Socket(listener), speaks_tls: false, only_probes, file })
}

fn listen(addr: &str) -> Result<TcpListener, StartError> {
    let failed = |error| StartError::Listen { addr: addr.to_owned(), error };
    let mut resolved = addr.to_socket_addrs().map_err(failed)?;
    let first = resolved.next().ok_or_else(|| failed(io::Error::other("the name has no address")))?;
    network::bind(first).map_err(failed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_port_but_those_for_probes_counts_for_those_who_are_served_there() {
        let any = "127.0.0.1:0";
        let grpc = [(true, false), (false, false), (false, true)]
            .map(|(tls, probes)| port(any, tls, probes).unwrap());
        let mut listeners = Listeners { http: listen(any).ok(), peers: Vec::new(), grpc: grpc.into() };
        let Reach { clients, plain_clients, peers } = listeners.reach().unwrap();
        assert_eq!(clients, [listeners.http_addr().unwrap(), listeners.grpc_addr().unwrap().unwrap()]);
        assert_eq!((plain_clients.len(), &peers[..]), (1, &clients[..1]));
        listeners.peers.push(listen(any).unwrap());
        assert_eq!(listeners.reach().unwrap().peers, [listeners.peer_addr().unwrap()]);
    }

    #[test]
    fn a_socket_that_nobody_answers_is_replaced_and_nothing_else() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("s.sock");
        // As a process leaves it that is killed.
        drop(UnixListener::bind(&path).unwrap());
        let first = socket(&path, false).unwrap();
        assert!(matches!(socket(&path, false), Err(StartError::Listen { .. })), "it is in use");
        drop(first);
        assert!(!path.exists());
        fs::write(&path, "a file of somebody's").unwrap();
        assert!(matches!(socket(&path, false), Err(StartError::Listen { .. })));
        assert!(path.exists());
    }
}
