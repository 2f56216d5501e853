//! Directed links between nodes, for injecting partitions and delays without root.
//!
//! Each node advertises the address of a harness proxy in front of its peer port. A cut link holds bytes back, as
//! a real partition does, and delivers them late when it heals.

use std::time::Duration;

use kvorum_core::NodeId;
use kvorum_harness::links::{self, Effect, RuleId, between};
use kvorum_harness::proxy::{Callers, Proxy};

/// All links of a cluster, and the proxies that implement them.
#[derive(Debug, Default)]
pub(crate) struct Links {
    links: links::Links,
    proxies: Vec<(NodeId, Proxy)>,
}

impl Links {
    /// Blocks traffic from `from` to `to`. The reverse direction is unaffected.
    pub(crate) fn cut(&self, from: NodeId, to: NodeId) -> RuleId {
        self.links.add_rule([(from, to)], Effect::cut())
    }

    /// Removes a cut and delivers the bytes that it held back.
    pub(crate) fn restore(&self, cut: RuleId) {
        self.links.remove_rule(cut);
    }

    /// Blocks new connections from `from` to `to`. Existing connections keep working, as do responses on
    /// connections opened by `to`.
    pub(crate) fn block_new_connections(&self, from: NodeId, to: NodeId) {
        self.links.add_rule([(from, to)], Effect::blocks_connect());
    }

    /// Blocks all requests from `from` to `to`, as a firewall would. Requests from `to` still get responses.
    pub(crate) fn block_requests(&self, from: NodeId, to: NodeId) {
        self.block_new_connections(from, to);
        self.links.reset_opened([(from, to)]);
    }

    /// Resets the connections that `from` has opened to `to`. New ones are allowed.
    pub(crate) fn reset(&self, from: NodeId, to: NodeId) {
        self.links.reset_opened([(from, to)]);
    }

    /// Closes or reopens `node`'s port. While it is closed, connections fail with `ECONNREFUSED`, as if the
    /// process had exited.
    pub(crate) fn set_port_closed(&self, node: NodeId, is_closed: bool) {
        for (_, proxy) in self.proxies.iter().filter(|(target, _)| *target == node) {
            proxy.set_open(!is_closed);
        }
    }

    /// Partitions `node` from `others` in both directions.
    pub(crate) fn isolate(&self, node: NodeId, others: impl IntoIterator<Item = NodeId>) {
        let others: Vec<_> = others.into_iter().collect();
        self.links.add_rule(between(&[node], &others), Effect::cut());
    }

    /// Adds latency to traffic from `from` to `to`.
    pub(crate) fn delay(&self, from: NodeId, to: NodeId, delay: Duration) {
        self.links.add_rule([(from, to)], Effect { delay, ..Effect::default() });
    }

    /// Returns the number of peer connections opened so far.
    pub(crate) fn connections(&self) -> u64 {
        self.links.connections()
    }

    /// Removes all faults.
    pub(crate) fn heal(&self) {
        self.links.heal();
    }

    /// Proxies `target`'s advertised address `outer` to `inner`.
    pub(crate) fn serve(&mut self, target: NodeId, outer: String, inner: String) {
        let proxy = Proxy::new(&self.links, Callers::Peers, target, outer, inner);
        proxy.set_open(true);
        self.proxies.push((target, proxy));
    }
}
