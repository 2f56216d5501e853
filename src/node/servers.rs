//! The HTTP and gRPC servers of a node, one per listener.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::FutureExt as _;
use futures_util::future::{join_all, select_all};
use tokio::runtime::Handle;

use super::listeners::{Listeners, SocketFile};
use super::tls::NodeTls;
use crate::etcd_api::{EtcdApi, GrpcServer, ServerOptions};
use crate::network::{self, HttpOptions, HttpServer};
use crate::openraft_network::Inbound;
use crate::service::Service;

/// The node components that the servers are built on.
pub(super) struct Backends<'a> {
    pub(super) service: &'a Arc<Service>,
    pub(super) inbound: &'a Inbound,
    pub(super) etcd: &'a EtcdApi,
    /// TLS configuration of all listeners.
    pub(super) tls: &'a NodeTls,
    pub(super) http: &'a HttpOptions,
    pub(super) grpc: ServerOptions,
    /// The runtime that serves etcd clients.
    pub(super) runtime: &'a Handle,
}

/// The running servers. Dropping them stops them immediately.
pub(super) struct Servers {
    /// Serves clients, and also peers if they have no listener of their own.
    http: Option<HttpServer>,
    /// Peer-only servers.
    peers: Vec<HttpServer>,
    grpc: Vec<GrpcServer>,
    /// The first TCP address that serves etcd clients.
    grpc_addr: Option<SocketAddr>,
    /// Declared last, so that the socket files outlive their servers.
    files: Vec<SocketFile>,
}

impl Servers {
    /// Starts a server on each listener.
    ///
    /// # Errors
    /// An [`io::Error`] if a listener cannot be used or threads cannot be spawned.
    pub(super) fn start(listeners: Listeners, backends: &Backends<'_>) -> io::Result<Self> {
        let Backends { service, inbound, etcd, tls, http: options, grpc, runtime } = backends;
        let grpc_addr = listeners.grpc_addr()?;
        let raft_routes = network::raft::routes(inbound, service);
        let etcd_routes = network::etcd_gateway::routes(etcd.json_handler());

        let start_peer = |(listener, uses_tls)| {
            let options = HttpOptions { acceptor: tls.peer(uses_tls), ..HttpOptions::clone(options) };
            network::start_peer(listener, &options, raft_routes.clone())
        };
        let peers = listeners.peers.into_iter().map(start_peer).collect::<io::Result<Vec<_>>>()?;

        // Without a peer listener, the HTTP port serves the Raft routes too.
        let http = match listeners.http {
            Some(listener) if peers.is_empty() => {
                let routes = move |config: &mut _| {
                    raft_routes(config);
                    etcd_routes(config);
                };
                Some(network::start(listener, Arc::clone(service), options, routes)?)
            }
            Some(listener) => Some(network::start(listener, Arc::clone(service), options, etcd_routes)?),
            None => None,
        };

        let mut servers = Vec::new();
        let mut files = Vec::new();
        for listener in listeners.grpc {
            let acceptor = tls.grpc(&listener);
            let options = ServerOptions { acceptor, only_probes: listener.only_probes, ..grpc.clone() };
            servers.push(GrpcServer::start(listener.listener, EtcdApi::clone(etcd), options, runtime)?);
            files.extend(listener.file);
        }
        Ok(Self { http, peers, grpc: servers, grpc_addr, files })
    }

    /// Returns the address of the HTTP server or, if there is none, of the first peer server.
    pub(super) fn http_addr(&self) -> SocketAddr {
        let first = self.http.iter().chain(&self.peers).next();
        first.expect("a node has at least one listener for peers").addr()
    }

    /// Returns the address on which peers are served.
    pub(super) fn peer_addr(&self) -> SocketAddr {
        self.peers.first().map_or_else(|| self.http_addr(), HttpServer::addr)
    }

    /// Returns the first TCP address that serves etcd clients.
    pub(super) fn grpc_addr(&self) -> Option<SocketAddr> {
        self.grpc_addr
    }

    /// Waits until a server exits unexpectedly, and returns the reason.
    ///
    /// # Cancel safety
    /// Cancel safe.
    pub(super) async fn failed(&mut self) -> String {
        let http = self.http.iter_mut().chain(&mut self.peers);
        let http = http.map(|server| async move { ("HTTP", server.exited().await) }.boxed());
        let grpc = self.grpc.iter_mut();
        let grpc = grpc.map(|server| async move { ("gRPC", server.exited().await) }.boxed());
        let ((protocol, result), _, _) = select_all(http.chain(grpc)).await;
        match result {
            Ok(()) => format!("the {protocol} server exited"),
            Err(error) => format!("the {protocol} server failed: {error}"),
        }
    }

    /// Stops all servers gracefully, draining in-flight requests.
    ///
    /// # Errors
    /// The [`io::Error`] of the first server that failed.
    pub(super) async fn stop(self) -> io::Result<()> {
        let Self { http, peers, grpc, files, .. } = self;
        let http = join_all(http.into_iter().chain(peers).map(|server| server.stop(true)));
        let grpc = join_all(grpc.into_iter().map(|server| server.stop(true)));
        let (http, grpc) = tokio::join!(http, grpc);
        drop(files);
        http.into_iter().chain(grpc).collect()
    }
}
