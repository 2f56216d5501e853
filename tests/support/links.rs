//! Directed links between nodes, cut and slowed down without root.
//!
//! In front of each node's port for peers stands a proxy of the rig, whose address is the
//! one that the node advertises. A cut link holds bytes back as a real partition does, and
//! delivers them late when it heals.

use std::time::Duration;

use kvorum::NodeId;
use kvorum_rig::links::{self, Effect, RuleId, between};
use kvorum_rig::proxy::{Callers, Proxy};

/// All links of a cluster, with the proxies that obey them.
#[derive(Debug, Default)]
pub(crate) struct Links {
    links: links::Links,
    proxies: Vec<(NodeId, Proxy)>,
}

impl Links {
    /// Nothing passes from `from` to `to` any more; the other way still does.
    pub(crate) fn cut(&self, from: NodeId, to: NodeId) -> RuleId {
        self.links.lay([(from, to)], Effect::cut())
    }

    /// Bytes that a cut holds back arrive, and the link is whole again.
    pub(crate) fn mend(&self, cut: RuleId) {
        self.links.lift(cut);
    }

    /// No new connection of `from` reaches `to`; those that are there go on, and so do
    /// answers on connections that `to` has made.
    pub(crate) fn bar(&self, from: NodeId, to: NodeId) {
        self.links.lay([(from, to)], Effect::barred());
    }

    /// Calls that `from` makes of its own accord do not reach `to` any more, as behind a
    /// firewall. `to` still calls `from` and is answered.
    pub(crate) fn refuse(&self, from: NodeId, to: NodeId) {
        self.bar(from, to);
        self.links.reset_opened([(from, to)]);
    }

    /// Closes the connections that `from` has made to `to`; new ones get through.
    pub(crate) fn reset(&self, from: NodeId, to: NodeId) {
        self.links.reset_opened([(from, to)]);
    }

    /// While `node` is shut, the system refuses new connections to it, as if its process were gone.
    pub(crate) fn shut(&self, node: NodeId, is_shut: bool) {
        for (_, proxy) in self.proxies.iter().filter(|(target, _)| *target == node) {
            proxy.set_open(!is_shut);
        }
    }

    /// Cuts `node` off from `others`, both ways.
    pub(crate) fn isolate(&self, node: NodeId, others: impl IntoIterator<Item = NodeId>) {
        let others: Vec<_> = others.into_iter().collect();
        self.links.lay(between(&[node], &others), Effect::cut());
    }

    /// Bytes from `from` to `to` take this much longer.
    pub(crate) fn delay(&self, from: NodeId, to: NodeId, delay: Duration) {
        self.links.lay([(from, to)], Effect { delay, ..Effect::default() });
    }

    /// How many connections were made between nodes so far.
    pub(crate) fn connections(&self) -> u64 {
        self.links.connections()
    }

    /// All links are whole and fast again.
    pub(crate) fn heal(&self) {
        self.links.heal();
    }

    /// Serves `target`'s advertised address `outer`, passing on to `inner`.
    pub(crate) fn serve(&mut self, target: NodeId, outer: String, inner: String) {
        let proxy = Proxy::new(&self.links, Callers::Peers, target, outer, inner);
        proxy.set_open(true);
        self.proxies.push((target, proxy));
    }
}
