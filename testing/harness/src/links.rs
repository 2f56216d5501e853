//! Network faults on the links between two nodes, or between clients and a node.
//!
//! A link is directed. Its effect is the combination of all rules that apply to it. Each rule is removed by
//! the fault that added it, so faults can overlap. This module moves no bytes: the proxies do, and consult
//! it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::watch;

use crate::NodeId;

/// The pseudo node id that represents all clients.
pub const CLIENTS: NodeId = 0;

/// A directed link: sender and receiver.
pub type Link = (NodeId, NodeId);

/// What a link does to its traffic.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Effect {
    /// Bytes are held back, and delivered when the fault ends.
    pub cut: bool,
    /// Like `cut`, but for both directions of the connections that the sender opened. Connections that the
    /// receiver opened are unaffected.
    pub unreachable: bool,
    /// The sender's new connections wait until the fault ends. Existing ones are unaffected.
    pub blocks_connect: bool,
    /// Added latency.
    pub delay: Duration,
    /// Maximum random latency on top of `delay`.
    pub jitter: Duration,
    /// Bandwidth limit.
    pub bytes_per_second: Option<u64>,
}

impl Effect {
    /// Returns an effect that lets nothing through.
    pub fn cut() -> Self {
        Self { cut: true, ..Self::default() }
    }

    /// Returns an effect under which the sender cannot reach the receiver, but the receiver can reach the
    /// sender.
    pub fn unreachable() -> Self {
        Self { unreachable: true, ..Self::default() }
    }

    /// Returns an effect that blocks the sender's new connections to the receiver.
    pub fn blocks_connect() -> Self {
        Self { blocks_connect: true, ..Self::default() }
    }

    fn combine(self, other: Self) -> Self {
        let rates = [self.bytes_per_second, other.bytes_per_second];
        Self {
            cut: self.cut || other.cut,
            unreachable: self.unreachable || other.unreachable,
            blocks_connect: self.blocks_connect || other.blocks_connect,
            delay: self.delay + other.delay,
            jitter: self.jitter + other.jitter,
            bytes_per_second: rates.into_iter().flatten().min(),
        }
    }
}

/// Identifies a rule, so that it can be removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct RuleId(u64);

#[derive(Debug, Default)]
struct NetworkState {
    next_rule: u64,
    rules: BTreeMap<RuleId, (BTreeSet<Link>, Effect)>,
    /// For each link, how many times the connections opened over it have been reset.
    resets: BTreeMap<Link, u64>,
}

impl NetworkState {
    fn effect(&self, link: Link) -> Effect {
        let matching = self.rules.values().filter(|(links, _)| links.contains(&link));
        matching.fold(Effect::default(), |sum, (_, effect)| sum.combine(*effect))
    }
}

/// All links of a cluster. Clones share their state.
#[derive(Debug, Clone, Default)]
pub struct Links {
    state: Arc<watch::Sender<NetworkState>>,
    connections: Arc<AtomicU64>,
}

impl Links {
    /// Applies `effect` to `links` until the rule is removed.
    pub fn add_rule(&self, links: impl IntoIterator<Item = Link>, effect: Effect) -> RuleId {
        let links = links.into_iter().collect();
        let mut id = RuleId(0);
        self.state.send_modify(|state| {
            state.next_rule += 1;
            id = RuleId(state.next_rule);
            state.rules.insert(id, (links, effect));
        });
        id
    }

    /// Removes a rule. Does nothing if it was already removed.
    pub fn remove_rule(&self, rule: RuleId) {
        self.state.send_modify(|state| {
            state.rules.remove(&rule);
        });
    }

    /// Removes all rules.
    pub fn heal(&self) {
        self.state.send_modify(|state| state.rules.clear());
    }

    /// Resets all connections that use one of `links`, whichever side opened them.
    pub fn reset(&self, links: impl IntoIterator<Item = Link>) {
        self.reset_opened(links.into_iter().flat_map(|(from, to)| [(from, to), (to, from)]));
    }

    /// Resets only the connections that were opened by the sender of one of `links`.
    pub fn reset_opened(&self, links: impl IntoIterator<Item = Link>) {
        self.state.send_modify(|state| {
            for link in links {
                *state.resets.entry(link).or_default() += 1;
            }
        });
    }

    /// Returns a link's current effect.
    pub fn effect(&self, link: Link) -> Effect {
        self.state.borrow().effect(link)
    }

    /// Returns how many connections the proxies have accepted so far.
    pub fn connections(&self) -> u64 {
        self.connections.load(Ordering::Relaxed)
    }

    /// Counts a new connection and returns its number.
    pub(crate) fn count_connection(&self) -> u64 {
        self.connections.fetch_add(1, Ordering::Relaxed)
    }

    /// Waits until a new connection may be opened over `link`.
    pub(crate) async fn wait_until_connectable(&self, link: Link) {
        let admits = |effect: Effect| !(effect.cut || effect.unreachable || effect.blocks_connect);
        self.wait_until(|state| admits(state.effect(link))).await;
    }

    /// Waits until bytes may pass over `link`, on a connection that was opened over `opened`.
    pub(crate) async fn wait_until_passable(&self, link: Link, opened: Link) {
        self.wait_until(|state| !state.effect(link).cut && !state.effect(opened).unreachable).await;
    }

    /// Waits for the next reset, after this call, of the connections opened over `opened`.
    pub(crate) fn wait_for_reset(&self, opened: Link) -> impl Future<Output = ()> {
        let resets = move |state: &NetworkState| state.resets.get(&opened).copied();
        let seen = resets(&self.state.borrow());
        self.wait_until(move |state| resets(state) != seen)
    }

    async fn wait_until(&self, condition: impl FnMut(&NetworkState) -> bool) {
        // The sender lives in `self`, so the channel cannot close.
        let _ = self.state.subscribe().wait_for(condition).await;
    }
}

/// Returns all links between the two groups of nodes, in both directions.
pub fn between(some: &[NodeId], others: &[NodeId]) -> Vec<Link> {
    let pairs = some.iter().flat_map(|a| others.iter().map(move |b| (*a, *b)));
    pairs.filter(|(a, b)| a != b).flat_map(|(a, b)| [(a, b), (b, a)]).collect()
}
