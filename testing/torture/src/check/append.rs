//! List-append checker, after Elle (Kingsbury & Alvaro, "Elle: Inferring Isolation Anomalies from
//! Experimental Observations", VLDB 2020).
//!
//! Elements are unique, so a list reveals which transactions wrote it and in which order. That yields
//! dependencies between transactions which, together with real-time order, must be acyclic. Revisions serve
//! only to identify the version of a list that a client had read.
//!
//! A transaction that puts `old,e` and compares the list's revision has atomically read `old` and appended
//! `e`.

use std::collections::HashSet;

use super::Verdict;
use super::elements::{AppendStatus, ListRead, Lists};
use super::graph::{CycleShape, Dependency, Edge, Graph};
use super::txn_response::TxnResponse;
use crate::history::{ClientRequest, Compare, History, Nanos, Operation, Outcome, keys};

/// The checker's name.
pub(super) const CHECK: &str = "append";

/// Anomalies, most severe first, with the shape of their cycles.
const ANOMALIES: [(&str, CycleShape); 8] = [
    (
        "G0",
        CycleShape { allows: |dependency| dependency == Dependency::WriteWrite, closed_by_read_write: false },
    ),
    ("G1c", CycleShape { allows: is_ww_or_wr, closed_by_read_write: false }),
    ("G-single", CycleShape { allows: is_ww_or_wr, closed_by_read_write: true }),
    (
        "G2",
        CycleShape { allows: |dependency| dependency != Dependency::RealTime, closed_by_read_write: true },
    ),
    (
        "G0-realtime",
        CycleShape {
            allows: |dependency| matches!(dependency, Dependency::WriteWrite | Dependency::RealTime),
            closed_by_read_write: false,
        },
    ),
    (
        "G1c-realtime",
        CycleShape { allows: |dependency| dependency != Dependency::ReadWrite, closed_by_read_write: false },
    ),
    (
        "G-single-realtime",
        CycleShape { allows: |dependency| dependency != Dependency::ReadWrite, closed_by_read_write: true },
    ),
    ("G2-realtime", CycleShape { allows: |_| true, closed_by_read_write: true }),
];

fn is_ww_or_wr(dependency: Dependency) -> bool {
    matches!(dependency, Dependency::WriteWrite | Dependency::WriteRead)
}

/// Checks all lists.
pub(super) fn check(history: &History, verdict: &mut Verdict) {
    let lists = Lists::collect(history, verdict);
    lists.check_elements(verdict);
    lists.check_final_states(history, verdict);
    let mut graph = Graph::default();
    let mut nodes: HashSet<usize> = HashSet::new();
    lists.add_writes(&mut graph, &mut nodes);
    for (index, operation) in history.operations.iter().enumerate() {
        if involves_lists(operation) {
            for read in lists.reads(index, operation) {
                nodes.insert(index);
                add_read(&lists, index, &read, &mut graph, verdict);
            }
        }
    }
    verdict.count("append.transactions", nodes.len() as u64);
    verdict.count("append.dependencies", graph.len() as u64);
    let total = add_real_time(history, &nodes, &mut graph);
    graph.finish(total);
    classify(&graph, history.operations.len(), verdict);
}

/// Returns whether a transaction either completed and involves a list, or has an unknown outcome.
fn involves_lists(operation: &Operation) -> bool {
    let ClientRequest::Txn { compares, .. } = &operation.request else { return false };
    let Some(response) = TxnResponse::from_operation(operation) else {
        return matches!(operation.outcome, Outcome::Unknown { .. });
    };
    compares.iter().map(Compare::key).any(|key| key.starts_with(keys::LIST))
        || response.steps.iter().any(|step| step.key().starts_with(keys::LIST))
}

/// Adds the dependencies implied by a transaction's read of a list prefix.
fn add_read(lists: &Lists<'_>, index: usize, read: &ListRead<'_>, graph: &mut Graph, verdict: &mut Verdict) {
    let last = read.len.checked_sub(1).and_then(|position| lists.writer(read.list, position));
    let next = lists.writer(read.list, read.len);
    if let Some((writer, _)) = last {
        graph.add(writer, Dependency::WriteRead, index);
    }
    if let Some((writer, _)) = next {
        graph.add(index, Dependency::ReadWrite, writer);
    }
    if let (Some((last, status)), Some((next, _))) = (last, next)
        && last == next
        && last != index
        && status != AppendStatus::Aborted
    {
        verdict.problem((CHECK, "G1b"), Some(read.list), &[last, index], || {
            format!("a transaction read an intermediate state of {} from another transaction", read.list)
        });
    }
}

/// Adds real-time edges. Each completion becomes a graph node chained to the previous one, so an operation
/// needs only one edge from that chain instead of one from every earlier operation. Returns the total number
/// of nodes.
fn add_real_time(history: &History, nodes: &HashSet<usize>, graph: &mut Graph) -> usize {
    let first = history.operations.len();
    let mut ends: Vec<(Nanos, usize)> = Vec::new();
    for index in nodes {
        if let Some(operation) = history.operations.get(*index)
            && matches!(operation.outcome, Outcome::Done { .. })
        {
            ends.push((operation.end, *index));
        }
    }
    ends.sort_unstable();
    for (position, (_, index)) in ends.iter().enumerate() {
        graph.add(*index, Dependency::RealTime, first + position);
        if position + 1 < ends.len() {
            graph.add(first + position, Dependency::RealTime, first + position + 1);
        }
    }
    for index in nodes {
        let Some(operation) = history.operations.get(*index) else { continue };
        // A local read may miss writes that completed before it started.
        if matches!(operation.request, ClientRequest::Txn { local: true, .. }) {
            continue;
        }
        if let Some(position) = ends.partition_point(|(end, _)| *end < operation.start).checked_sub(1) {
            graph.add(first + position, Dependency::RealTime, *index);
        }
    }
    first + ends.len()
}

/// Reports each cyclic component as the most severe anomaly that it exhibits.
fn classify(graph: &Graph, first: usize, verdict: &mut Verdict) {
    let Some((_, any_cycle)) = ANOMALIES.last() else { return };
    if graph.strong_components(*any_cycle).is_empty() {
        return;
    }
    let mut reported: HashSet<usize> = HashSet::new();
    for (kind, shape) in ANOMALIES {
        for component in graph.strong_components(shape) {
            if !component.iter().any(|node| reported.contains(node))
                && let Some(cycle) = graph.cycle(&component, shape)
            {
                report(first, kind, &cycle, verdict);
                reported.extend(component);
            }
        }
    }
}

/// Reports a cycle. Nodes from `first` on are completion markers, not operations.
fn report(first: usize, kind: &str, cycle: &[Edge], verdict: &mut Verdict) {
    let operations: Vec<usize> = cycle.iter().map(|(from, ..)| *from).filter(|node| *node < first).collect();
    verdict.problem((CHECK, kind), None, &operations, || {
        let mut text = String::from("dependency cycle: ");
        let mut first_node = None;
        for (from, dependency, _) in cycle {
            let name = match dependency {
                Dependency::WriteWrite => " was overwritten by ",
                Dependency::WriteRead => " was read by ",
                Dependency::ReadWrite => " did not see the write of ",
                Dependency::RealTime => " completed before the start of ",
            };
            if *from < first {
                text.push_str(&from.to_string());
                text.push_str(name);
                first_node.get_or_insert(*from);
            }
        }
        if let Some(start) = first_node {
            text.push_str(&start.to_string());
        }
        text
    });
}
