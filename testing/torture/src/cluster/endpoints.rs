//! A node's listen addresses and the proxies in front of them.

use anyhow::Result;
use kvorum_harness::links::Links;
use kvorum_harness::proxy::{Callers, Proxy};

use super::ports::Ports;
use crate::history::NodeId;

/// The addresses on which a node listens, and the proxies through which peers and clients reach it.
#[derive(Debug)]
pub(super) struct NodeEndpoints {
    pub(super) inner_http: String,
    pub(super) inner_grpc: String,
    pub(super) peers: Proxy,
    pub(super) http: Proxy,
    pub(super) grpc: Proxy,
}

impl NodeEndpoints {
    pub(super) fn new(id: NodeId, ports: &mut Ports, links: &Links) -> Result<Self> {
        let (inner_http, inner_grpc) = (ports.address()?, ports.address()?);
        let mut proxy = |callers, inner: &str| {
            ports.address().map(|address| Proxy::new(links, callers, id, address, inner.to_owned()))
        };
        Ok(Self {
            peers: proxy(Callers::Peers, &inner_http)?,
            http: proxy(Callers::Clients, &inner_http)?,
            grpc: proxy(Callers::Clients, &inner_grpc)?,
            inner_http,
            inner_grpc,
        })
    }

    pub(super) fn set_open(&self, is_open: bool) {
        for proxy in [&self.peers, &self.http, &self.grpc] {
            proxy.set_open(is_open);
        }
    }
}
