//! The node's listeners. All are bound before the databases open, so that an address in use fails startup
//! immediately.

use std::fs;
use std::io::{self, ErrorKind};
use std::net::{SocketAddr, TcpListener, ToSocketAddrs as _};
use std::os::unix::fs::FileTypeExt as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};

use kvorum_config::{ClientListener, Config, EtcdNode, ListenAddr};

use super::StartError;
use crate::etcd_api::Listener;
use crate::network::{self, BindOptions};
use crate::service::ListenAddrs;

/// The bound listeners of a node. At least one of them serves peers.
pub(super) struct Listeners {
    /// Serves HTTP clients, and also peers if they have no listener of their own.
    pub(super) http: Option<TcpListener>,
    /// Peer-only listeners, each with whether it uses TLS, provided that TLS is configured for peers.
    pub(super) peers: Vec<(TcpListener, bool)>,
    /// Listeners for etcd clients.
    pub(super) grpc: Vec<GrpcListener>,
}

/// A listener for etcd clients.
pub(super) struct GrpcListener {
    pub(super) listener: Listener,
    /// Whether the listener uses TLS, provided that TLS is configured for clients.
    pub(super) uses_tls: bool,
    /// Whether it accepts plaintext as well, whatever the configuration for clients says.
    pub(super) also_plaintext: bool,
    pub(super) only_probes: bool,
    /// The socket file, for a Unix socket.
    pub(super) file: Option<SocketFile>,
}

/// The file of a Unix socket, removed on drop.
pub(super) struct SocketFile(PathBuf);

impl Drop for SocketFile {
    fn drop(&mut self) {
        // If this fails, the next start removes it.
        let _ = fs::remove_file(&self.0);
    }
}

impl Listeners {
    /// Binds all listeners in `config`.
    pub(super) fn bind(config: &Config) -> Result<Self, StartError> {
        let reuse_port = config.etcd.as_ref().is_some_and(|etcd| etcd.reuses_ports);
        let options = BindOptions { dual_stack: config.etcd.is_some(), reuse_port };
        match &config.etcd {
            Some(etcd) => Self::bind_etcd(config, etcd, options),
            None => Self::bind_native(config, options),
        }
    }

    /// Binds the listeners of a node that was started with Kvorum's own options.
    fn bind_native(config: &Config, options: BindOptions) -> Result<Self, StartError> {
        let http = Some(listen(&config.network.http_addr, options)?);
        let mut peers = Vec::new();
        if let Some(addr) = &config.network.peer_addr {
            peers.push((listen(addr, options)?, true));
        }
        let mut grpc = Vec::new();
        if let Some(addr) = &config.network.grpc_addr {
            grpc.push(port(addr, options, true, false)?);
        }
        Ok(Self { http, peers, grpc })
    }

    /// Binds the listeners of a node that was started with etcd's flags.
    fn bind_etcd(config: &Config, etcd: &EtcdNode, options: BindOptions) -> Result<Self, StartError> {
        let http = if etcd.serves_http { Some(listen(&config.network.http_addr, options)?) } else { None };

        let mut peers = Vec::new();
        for peer in &etcd.peers {
            peers.push((listen(&peer.addr, options)?, peer.uses_tls));
        }

        let clients = etcd.clients.iter().map(|listener| (listener, false));
        let probes = etcd.probes.iter().map(|listener| (listener, true));
        let mut grpc = Vec::new();
        for (ClientListener { addr, uses_tls, also_plaintext }, only_probes) in clients.chain(probes) {
            let listener = match addr {
                ListenAddr::Port(addr) => port(addr, options, *uses_tls, only_probes)?,
                ListenAddr::Socket(path) => socket(path, *uses_tls, only_probes)?,
            };
            grpc.push(GrpcListener { also_plaintext: *also_plaintext, ..listener });
        }
        Ok(Self { http, peers, grpc })
    }

    /// Returns the address of the HTTP listener or, if there is none, of the first peer listener.
    pub(super) fn http_addr(&self) -> io::Result<SocketAddr> {
        let first = self.http.iter().chain(self.peers.iter().map(|(port, _)| port)).next();
        first.ok_or_else(|| io::Error::other("the node has no listener"))?.local_addr()
    }

    /// Returns the address on which peers are served.
    pub(super) fn peer_addr(&self) -> io::Result<SocketAddr> {
        self.peers.first().map_or_else(|| self.http_addr(), |(port, _)| port.local_addr())
    }

    /// Returns the addresses of all TCP listeners, except those that serve only health probes.
    pub(super) fn listen_addrs(&self) -> io::Result<ListenAddrs> {
        let clients = self.http.iter().map(TcpListener::local_addr).collect::<Result<Vec<_>, _>>()?;
        let peers = self.peers.iter().map(|(port, _)| port.local_addr()).collect::<Result<Vec<_>, _>>()?;
        let peers = if peers.is_empty() { clients.clone() } else { peers };
        let mut addrs = ListenAddrs { clients, plaintext_clients: Vec::new(), peers };
        for listener in self.grpc.iter().filter(|listener| !listener.only_probes) {
            if let Listener::Tcp(port) = &listener.listener {
                let kind = if listener.uses_tls && !listener.also_plaintext {
                    &mut addrs.clients
                } else {
                    &mut addrs.plaintext_clients
                };
                kind.push(port.local_addr()?);
            }
        }
        Ok(addrs)
    }

    /// Returns the first TCP address that serves etcd clients.
    pub(super) fn grpc_addr(&self) -> io::Result<Option<SocketAddr>> {
        let ports = self.grpc.iter().filter(|listener| !listener.only_probes);
        let first = ports.filter_map(|listener| match &listener.listener {
            Listener::Tcp(port) => Some(port),
            Listener::Unix(_) => None,
        });
        first.map(TcpListener::local_addr).next().transpose()
    }
}

fn port(
    addr: &str,
    options: BindOptions,
    uses_tls: bool,
    only_probes: bool,
) -> Result<GrpcListener, StartError> {
    Ok(GrpcListener {
        listener: listen(addr, options)?.into(),
        uses_tls,
        also_plaintext: false,
        only_probes,
        file: None,
    })
}

fn socket(path: &Path, uses_tls: bool, only_probes: bool) -> Result<GrpcListener, StartError> {
    // A killed process leaves a stale socket file behind.
    let is_socket = fs::symlink_metadata(path).is_ok_and(|metadata| metadata.file_type().is_socket());
    let is_stale = |error: io::Error| error.kind() == ErrorKind::ConnectionRefused;
    if is_socket && UnixStream::connect(path).is_err_and(is_stale) {
        // If removal fails, `bind` reports the problem.
        let _ = fs::remove_file(path);
    }
    let listener = UnixListener::bind(path);
    let listener =
        listener.map_err(|error| StartError::Listen { addr: path.display().to_string(), error })?;
    let file = Some(SocketFile(path.to_owned()));
    Ok(GrpcListener {
        listener: Listener::Unix(listener),
        uses_tls,
        also_plaintext: false,
        only_probes,
        file,
    })
}

fn listen(addr: &str, options: BindOptions) -> Result<TcpListener, StartError> {
    let failed = |error| StartError::Listen { addr: addr.to_owned(), error };
    let mut resolved = addr.to_socket_addrs().map_err(failed)?;
    let first = resolved.next().ok_or_else(|| failed(io::Error::other("the name resolves to no address")))?;
    network::bind_with(first, options).map_err(failed)
}

#[cfg(test)]
mod tests {
    use std::net::TcpStream;

    use kvorum_config::EtcdNode;

    use super::*;

    #[test]
    fn listen_addrs_are_grouped_by_role_without_probe_ports() {
        let (any, options) = ("127.0.0.1:0", BindOptions::default());
        let grpc = [(true, false), (false, false), (false, true)]
            .map(|(tls, probes)| port(any, options, tls, probes).unwrap());
        let mut listeners =
            Listeners { http: listen(any, options).ok(), peers: Vec::new(), grpc: grpc.into() };
        let ListenAddrs { clients, plaintext_clients: plain_clients, peers } =
            listeners.listen_addrs().unwrap();
        assert_eq!(clients, [listeners.http_addr().unwrap(), listeners.grpc_addr().unwrap().unwrap()]);
        assert_eq!((plain_clients.len(), &peers[..]), (1, &clients[..1]));
        listeners.peers.push((listen(any, options).unwrap(), true));
        assert_eq!(listeners.listen_addrs().unwrap().peers, [listeners.peer_addr().unwrap()]);
    }

    #[test]
    fn wildcard_covers_both_families_only_with_etcd_flags() {
        let has_ipv6 = TcpListener::bind("[::1]:0").is_ok();
        for is_etcd in [false, true] {
            let mut config = Config::with_defaults(1, "data");
            config.network.http_addr = "0.0.0.0:0".to_owned();
            config.etcd = is_etcd.then(|| EtcdNode { serves_http: true, ..EtcdNode::default() });
            let listeners = Listeners::bind(&config).unwrap();
            let addr = listeners.http_addr().unwrap();
            TcpStream::connect(("127.0.0.1", addr.port())).unwrap();
            assert!(is_etcd || addr.is_ipv4());
            assert!(!is_etcd || !has_ipv6 || TcpStream::connect(("::1", addr.port())).is_ok());
        }
        if !has_ipv6 {
            kvorum_test_support::skip("it needs IPv6 on the loopback interface");
        }
    }

    #[test]
    fn port_is_shared_only_on_request() {
        let shared = BindOptions { reuse_port: true, ..BindOptions::default() };
        let first = listen("127.0.0.1:0", shared).unwrap();
        let addr = first.local_addr().unwrap().to_string();
        assert!(listen(&addr, shared).is_ok() && listen(&addr, BindOptions::default()).is_err());
    }

    #[test]
    fn only_stale_unix_socket_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("s.sock");
        // Leave a stale socket file, as a killed process would.
        drop(UnixListener::bind(&path).unwrap());
        let first = socket(&path, false, false).unwrap();
        assert!(
            matches!(socket(&path, false, false), Err(StartError::Listen { .. })),
            "the socket is in use"
        );
        drop(first);
        assert!(!path.exists());
        fs::write(&path, "an unrelated file").unwrap();
        assert!(matches!(socket(&path, false, false), Err(StartError::Listen { .. })));
        assert!(path.exists());
    }
}
