//! The fate of bytes on the way between two nodes, or between clients and a node.
//!
//! A link has a direction. Its effect is the sum of rules that were laid on it; each rule
//! is lifted by whoever laid it, so that faults may overlap. Nothing here moves bytes: the
//! proxies do, and ask here.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::watch;

use crate::NodeId;

/// The sender or receiver that stands for all clients.
pub const CLIENTS: NodeId = 0;

/// From whom to whom.
pub type Link = (NodeId, NodeId);

/// The effect of a link on its bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Effect {
    /// They are held back, and delivered when that is over.
    pub cut: bool,
    /// The same for both ways of the connections that the sender has opened; those that the
    /// receiver has opened go on.
    pub unreachable: bool,
    /// New connections of the sender wait until that is over; those that are there go on.
    pub barred: bool,
    /// They take so much longer.
    pub delay: Duration,
    /// They take up to so much longer again.
    pub jitter: Duration,
    /// So many of them pass in a second.
    pub bytes_per_second: Option<u64>,
}

impl Effect {
    /// Nothing passes.
    pub fn cut() -> Self {
        Self { cut: true, ..Self::default() }
    }

    /// The sender can't call the receiver, which can call the sender.
    pub fn unreachable() -> Self {
        Self { unreachable: true, ..Self::default() }
    }

    /// The sender makes no new connection to the receiver.
    pub fn barred() -> Self {
        Self { barred: true, ..Self::default() }
    }

    fn and(self, other: Self) -> Self {
        let rates = [self.bytes_per_second, other.bytes_per_second];
        Self {
            cut: self.cut || other.cut,
            unreachable: self.unreachable || other.unreachable,
            barred: self.barred || other.barred,
            delay: self.delay + other.delay,
            jitter: self.jitter + other.jitter,
            bytes_per_second: rates.into_iter().flatten().min(),
        }
    }
}

/// Names a rule, to lift it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct RuleId(u64);

#[derive(Debug, Default)]
struct Weather {
    next_rule: u64,
    rules: BTreeMap<RuleId, (BTreeSet<Link>, Effect)>,
    /// How often the connections were broken that were opened over a link.
    resets: BTreeMap<Link, u64>,
}

impl Weather {
    fn effect(&self, link: Link) -> Effect {
        let of_link = self.rules.values().filter(|(links, _)| links.contains(&link));
        of_link.fold(Effect::default(), |sum, (_, effect)| sum.and(*effect))
    }
}

/// All links of a cluster; clones share them.
#[derive(Debug, Clone, Default)]
pub struct Links {
    weather: Arc<watch::Sender<Weather>>,
    connections: Arc<AtomicU64>,
}

impl Links {
    /// Lays a rule on some links, until it is lifted.
    pub fn lay(&self, links: impl IntoIterator<Item = Link>, effect: Effect) -> RuleId {
        let links = links.into_iter().collect();
        let mut id = RuleId(0);
        self.weather.send_modify(|weather| {
            weather.next_rule += 1;
            id = RuleId(weather.next_rule);
            weather.rules.insert(id, (links, effect));
        });
        id
    }

    /// Lifts a rule; nothing happens if it was lifted before.
    pub fn lift(&self, rule: RuleId) {
        self.weather.send_modify(|weather| {
            weather.rules.remove(&rule);
        });
    }

    /// Lifts all rules.
    pub fn heal(&self) {
        self.weather.send_modify(|weather| weather.rules.clear());
    }

    /// Breaks all connections that pass over one of the links, with a reset.
    pub fn reset(&self, links: impl IntoIterator<Item = Link>) {
        self.reset_opened(links.into_iter().flat_map(|(from, to)| [(from, to), (to, from)]));
    }

    /// Breaks only the connections that the sender of one of the links has opened.
    pub fn reset_opened(&self, links: impl IntoIterator<Item = Link>) {
        self.weather.send_modify(|weather| {
            for link in links {
                *weather.resets.entry(link).or_default() += 1;
            }
        });
    }

    /// The effect of a link now.
    pub fn effect(&self, link: Link) -> Effect {
        self.weather.borrow().effect(link)
    }

    /// How many connections came to the proxies so far.
    pub fn connections(&self) -> u64 {
        self.connections.load(Ordering::Relaxed)
    }

    /// Counts a connection, and gives it a number.
    pub(crate) fn count_connection(&self) -> u64 {
        self.connections.fetch_add(1, Ordering::Relaxed)
    }

    /// Waits until a new connection may be opened over a link.
    pub(crate) async fn admitted(&self, link: Link) {
        let admits = |effect: Effect| !(effect.cut || effect.unreachable || effect.barred);
        self.until(|weather| admits(weather.effect(link))).await;
    }

    /// Waits until bytes may pass over a link, on a connection that was opened over `opened`.
    pub(crate) async fn passable(&self, link: Link, opened: Link) {
        self.until(|weather| !weather.effect(link).cut && !weather.effect(opened).unreachable).await;
    }

    /// Waits until the connections that were opened over a link are broken, from this call on.
    pub(crate) fn broken(&self, opened: Link) -> impl Future<Output = ()> {
        let resets = move |weather: &Weather| weather.resets.get(&opened).copied();
        let seen = resets(&self.weather.borrow());
        self.until(move |weather| resets(weather) != seen)
    }

    async fn until(&self, holds: impl FnMut(&Weather) -> bool) {
        // The sender lives in `self`, so that it can't be closed.
        let _ = self.weather.subscribe().wait_for(holds).await;
    }
}

/// All links between nodes of one group and of another, both ways.
pub fn between(some: &[NodeId], others: &[NodeId]) -> Vec<Link> {
    let pairs = some.iter().flat_map(|a| others.iter().map(move |b| (*a, *b)));
    pairs.filter(|(a, b)| a != b).flat_map(|(a, b)| [(a, b), (b, a)]).collect()
}
