//! Network faults: complete and partial partitions, and degraded links.

use std::ops::Range;
use std::time::Duration;

use kvorum_harness::links::Effect;

use super::{PlanBuilder, millis};
use crate::fault::plan::{Action, LinkEnd, Rank};
use crate::workload::probes::Probe;

fn both_ways(some: Range<Rank>, others: Range<Rank>) -> Vec<(LinkEnd, LinkEnd)> {
    let pairs = some.flat_map(|a| others.clone().map(move |b| (LinkEnd::Node(a), LinkEnd::Node(b))));
    pairs.flat_map(|(a, b)| [(a, b), (b, a)]).collect()
}

/// Returns all links between the first node and the others.
pub(super) fn links_of_first(nodes: usize) -> Vec<(LinkEnd, LinkEnd)> {
    both_ways(0..1, 1..nodes)
}

fn with_clients(ranks: Range<Rank>) -> impl Iterator<Item = (LinkEnd, LinkEnd)> {
    ranks.map(LinkEnd::Node).flat_map(|node| [(LinkEnd::Clients, node), (node, LinkEnd::Clients)])
}

fn cut(builder: &mut PlanBuilder<'_>, links: Vec<(LinkEnd, LinkEnd)>) {
    // From shorter than the election timeout to much longer.
    let time = builder.rng.millis(300, 6_000);
    builder.at(Duration::ZERO, Action::DisruptLinks { links, effect: Effect::cut() });
    builder.at(time, Action::HealLinks);
    builder.plan.detail = format!("{} for {time:?}", builder.plan.detail);
}

pub(in crate::fault) fn partition(builder: &mut PlanBuilder<'_>) {
    let minority = 1 + builder.rng.below((builder.nodes - 1) / 2);
    builder.plan.leader_first = builder.rng.chance(60);
    split(builder, minority);
}

pub(in crate::fault) fn isolate(builder: &mut PlanBuilder<'_>) {
    builder.plan.leader_first = true;
    split(builder, 1);
}

fn split(builder: &mut PlanBuilder<'_>, minority: usize) {
    let mut links = both_ways(0..minority, minority..builder.nodes);
    builder.plan.targets = minority;
    builder.plan.detail = format!("{minority} of {} nodes", builder.nodes);
    if builder.rng.chance(25) {
        links.extend(with_clients(0..minority));
        builder.plan.detail += ", from clients too,";
    }
    cut(builder, links);
}

pub(in crate::fault) fn one_way(builder: &mut PlanBuilder<'_>) {
    builder.plan.targets = 2;
    builder.plan.leader_first = builder.rng.chance(30);
    "the first cannot reach the second".clone_into(&mut builder.plan.detail);
    let mut links = vec![(LinkEnd::Node(0), LinkEnd::Node(1))];
    if builder.rng.chance(20) {
        links.push((LinkEnd::Node(0), LinkEnd::Clients));
        builder.plan.detail += ", or clients,";
    }
    cut(builder, links);
}

pub(in crate::fault) fn one_way_leader(builder: &mut PlanBuilder<'_>) {
    builder.plan.leader_first = true;
    let others = (1..builder.nodes).map(LinkEnd::Node);
    let links = if builder.rng.chance(50) {
        "the leader can send but not receive".clone_into(&mut builder.plan.detail);
        others.map(|other| (other, LinkEnd::Node(0))).collect()
    } else {
        "the leader can receive but not send".clone_into(&mut builder.plan.detail);
        others.map(|other| (LinkEnd::Node(0), other)).collect()
    };
    cut(builder, links);
}

/// Models a firewall change, or a member that is registered under an outdated address.
pub(in crate::fault) fn inbound(builder: &mut PlanBuilder<'_>) {
    // Usually spare the leader: it connects to the others, so they would still hear from it.
    builder.plan.leader_last = builder.rng.chance(80);
    let links: Vec<_> = (1..builder.nodes).map(|other| (LinkEnd::Node(other), LinkEnd::Node(0))).collect();
    let time = builder.rng.millis(15_000, 18_000);
    builder.start_probe(Duration::ZERO, Probe::Unreachable { time: time + millis(1_000) });
    // Existing connections are either reset or silently blackholed.
    if builder.rng.chance(50) {
        builder.at(millis(1_000), Action::ResetConnections(links.clone()));
    }
    builder.at(millis(1_000), Action::DisruptLinks { links, effect: Effect::unreachable() });
    // The probe checks what the node reports while it is still unreachable.
    builder.at(millis(1_000) + time, Action::AwaitProbes);
    builder.at(millis(1_000) + time, Action::HealLinks);
    builder.plan.detail = format!("peers cannot connect to it for {time:?}");
}

pub(in crate::fault) fn bridge(builder: &mut PlanBuilder<'_>) {
    builder.plan.leader_first = builder.rng.chance(30);
    builder.plan.targets = builder.nodes;
    let middle = 1 + (builder.nodes - 1) / 2;
    "the first reaches all, the others are partitioned into halves".clone_into(&mut builder.plan.detail);
    cut(builder, both_ways(1..middle, middle..builder.nodes));
}

pub(in crate::fault) fn flapping(builder: &mut PlanBuilder<'_>) {
    builder.plan.leader_first = builder.rng.chance(50);
    let all = links_of_first(builder.nodes);
    let links = if builder.rng.chance(50) { all } else { all.into_iter().step_by(2).collect() };
    let times = 3 + builder.rng.below(8);
    let mut time = Duration::ZERO;
    for _ in 0..times {
        builder.at(time, Action::DisruptLinks { links: links.clone(), effect: Effect::cut() });
        time += builder.rng.millis(50, 900);
        builder.at(time, Action::HealLinks);
        time += builder.rng.millis(20, 600);
    }
    builder.plan.count = times as u64;
    builder.plan.detail = format!("{} links flap {times} times", links.len());
}

/// Chooses the links of one node or of all nodes, with or without their client links.
fn random_links(builder: &mut PlanBuilder<'_>) -> Vec<(LinkEnd, LinkEnd)> {
    builder.plan.leader_first = builder.rng.chance(40);
    let targets = if builder.rng.chance(40) { builder.nodes } else { 1 };
    builder.plan.targets = targets;
    let mut links = both_ways(0..targets, 0..builder.nodes);
    links.retain(|(from, to)| from != to);
    if builder.rng.chance(30) {
        links.extend(with_clients(0..targets));
    }
    links
}

pub(in crate::fault) fn slow(builder: &mut PlanBuilder<'_>) {
    let links = random_links(builder);
    let max_delay_ms = if builder.rng.chance(50) { 60 } else { 500 };
    let delay = builder.rng.millis(5, max_delay_ms);
    let jitter = builder.rng.millis(0, 200);
    let time = builder.rng.millis(1_000, 8_000);
    builder.plan.detail =
        format!("{} links, latency {delay:?} plus up to {jitter:?} jitter for {time:?}", links.len());
    builder.at(
        Duration::ZERO,
        Action::DisruptLinks { links, effect: Effect { delay, jitter, ..Effect::default() } },
    );
    builder.at(time, Action::HealLinks);
}

pub(in crate::fault) fn trickle(builder: &mut PlanBuilder<'_>) {
    let links = random_links(builder);
    let rate = 400 + builder.rng.below(20_000) as u64;
    let time = builder.rng.millis(1_000, 8_000);
    builder.plan.detail = format!("{} links, {rate} bytes per second for {time:?}", links.len());
    let effect = Effect { bytes_per_second: Some(rate), ..Effect::default() };
    builder.at(Duration::ZERO, Action::DisruptLinks { links, effect });
    builder.at(time, Action::HealLinks);
}

pub(in crate::fault) fn drop_connections(builder: &mut PlanBuilder<'_>) {
    let links = random_links(builder);
    let times = 1 + builder.rng.below(12);
    let mut time = Duration::ZERO;
    for _ in 0..times {
        builder.at(time, Action::ResetConnections(links.clone()));
        time += builder.rng.millis(5, 600);
    }
    builder.plan.count = times as u64;
    builder.plan.detail = format!("{} links, {times} times in {:?}", links.len(), time.max(millis(1)));
}
