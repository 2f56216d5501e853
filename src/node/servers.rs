//! The servers of a node: one for each place where it listens.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::FutureExt as _;
use futures_util::future::{join_all, select_all};
use tokio::runtime::Handle;

use super::listeners::{Listeners, SocketFile};
use super::tls::Links;
use crate::etcd_api::{EtcdApi, GrpcServer, ServerOptions};
use crate::network::{self, HttpOptions, HttpServer};
use crate::openraft_network::Inbound;
use crate::service::Service;

/// The parts of a node that servers stand before.
pub(super) struct Behind<'a> {
    pub(super) service: &'a Arc<Service>,
    pub(super) inbound: &'a Inbound,
    pub(super) etcd: &'a EtcdApi,
    /// The TLS of all of them.
    pub(super) links: &'a Links,
    pub(super) http: &'a HttpOptions,
    pub(super) grpc: ServerOptions,
    /// The threads that serve clients of etcd.
    pub(super) runtime: &'a Handle,
}

/// Running servers. Dropping them stops them at once.
pub(super) struct Servers {
    /// For clients, and for members if these have none of their own.
    http: Option<HttpServer>,
    /// For members alone.
    peers: Vec<HttpServer>,
    grpc: Vec<GrpcServer>,
    /// The first port for clients of etcd.
    grpc_addr: Option<SocketAddr>,
    /// Last, so that they are there as long as somebody answers.
    files: Vec<SocketFile>,
}

impl Servers {
    /// Has all `listeners` served.
    ///
    /// # Errors
    /// When one of them can't be used, or threads can't be started.
    pub(super) fn start(listeners: Listeners, behind: &Behind<'_>) -> io::Result<Self> {
        let Behind { service, inbound, etcd, links, http: options, grpc, runtime } = behind;
        let grpc_addr = listeners.grpc_addr()?;
        let raft_routes = network::raft::routes(inbound, service);
        let etcd_routes = network::etcd_gateway::routes(etcd.json_calls());
        let of_peers = HttpOptions { acceptor: links.peer(), ..HttpOptions::clone(options) };
        let start_peer = |listener| network::start_peer(listener, &of_peers, raft_routes.clone());
        let peers = listeners.peers.into_iter().map(start_peer).collect::<io::Result<Vec<_>>>()?;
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
        let (mut servers, mut files) = (Vec::new(), Vec::new());
        for listener in listeners.grpc {
            let acceptor = links.grpc(listener.speaks_tls, listener.only_probes);
            let options = ServerOptions { acceptor, only_probes: listener.only_probes, ..grpc.clone() };
            servers.push(GrpcServer::start(listener.door, EtcdApi::clone(etcd), options, runtime)?);
            files.extend(listener.file);
        }
        Ok(Self { http, peers, grpc: servers, grpc_addr, files })
    }

    /// The address on which clients are served over HTTP, or else members.
    pub(super) fn http_addr(&self) -> SocketAddr {
        let first = self.http.iter().chain(&self.peers).next();
        first.expect("a node listens to its members at least").addr()
    }

    /// The address on which members are served.
    pub(super) fn peer_addr(&self) -> SocketAddr {
        self.peers.first().map_or_else(|| self.http_addr(), HttpServer::addr)
    }

    /// The first port on which clients of etcd are served.
    pub(super) fn grpc_addr(&self) -> Option<SocketAddr> {
        self.grpc_addr
    }

    /// Waits until one of them has ended by itself, and says which.
    ///
    /// # Cancel safety
    /// May be dropped and called again.
    pub(super) async fn failed(&mut self) -> String {
        let http = self.http.iter_mut().chain(&mut self.peers);
        let http = http.map(|server| async move { ("HTTP", server.ended().await) }.boxed());
        let grpc = self.grpc.iter_mut();
        let grpc = grpc.map(|server| async move { ("gRPC", server.ended().await) }.boxed());
        let ((what, ended), _, _) = select_all(http.chain(grpc)).await;
        match ended {
            Ok(()) => format!("the {what} server ended"),
            Err(error) => format!("the {what} server failed: {error}"),
        }
    }

    /// Stops all of them in order: requests in flight end.
    ///
    /// # Errors
    /// When one of them has failed.
    pub(super) async fn stop(self) -> io::Result<()> {
        let Self { http, peers, grpc, files, .. } = self;
        let http = join_all(http.into_iter().chain(peers).map(|server| server.stop(true)));
        let grpc = join_all(grpc.into_iter().map(|server| server.stop(true)));
        let (http, grpc) = tokio::join!(http, grpc);
        drop(files);
        http.into_iter().chain(grpc).collect()
    }
}
