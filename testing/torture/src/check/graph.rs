//! Dependency graph, with strongly connected components and shortest cycles.
//!
//! Knows nothing about transactions, except that edges have a dependency kind.

#![expect(clippy::indexing_slicing, reason = "nodes are valid indexes into the vectors")]

use std::collections::{HashMap, VecDeque};

/// Maximum cycles examined per component when looking for the shortest.
const MAX_TRIES: usize = 500;

/// Approximate limit on node visits per component, since a broken history may be one large component.
const MAX_STEPS: usize = 4_000_000;

/// The kind of dependency that orders one transaction before another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Dependency {
    /// The first wrote the version that the second overwrote.
    WriteWrite,
    /// The second read what the first wrote.
    WriteRead,
    /// The first read the version that the second overwrote.
    ReadWrite,
    /// The first completed before the second started.
    RealTime,
}

/// A class of cycles: the allowed edge kinds, and whether a read-write edge must close the cycle.
#[derive(Debug, Clone, Copy)]
pub(super) struct CycleShape {
    /// Which edge kinds the cycle may follow.
    pub(super) allows: fn(Dependency) -> bool,
    /// Whether one additional read-write edge closes the cycle.
    pub(super) closed_by_read_write: bool,
}

impl CycleShape {
    /// Returns whether a cycle of this shape may contain this kind of edge.
    fn has(self, kind: Dependency) -> bool {
        (self.allows)(kind) || self.closes(kind)
    }

    /// Returns whether this kind of edge can be the closing edge, from which the cycle search starts.
    fn closes(self, kind: Dependency) -> bool {
        if self.closed_by_read_write { kind == Dependency::ReadWrite } else { (self.allows)(kind) }
    }
}

/// An edge of a cycle.
pub(super) type Edge = (usize, Dependency, usize);

/// A directed graph.
#[derive(Debug, Default)]
pub(super) struct Graph {
    edges: Vec<(u32, Dependency, u32)>,
    /// Offset of each node's first edge in the sorted `edges`.
    starts: Vec<u32>,
}

impl Graph {
    /// Adds an edge. Self-loops are ignored.
    pub(super) fn add(&mut self, from: usize, kind: Dependency, to: usize) {
        if from != to {
            let node = |node: usize| u32::try_from(node).expect("a run has fewer than 2^32 operations");
            self.edges.push((node(from), kind, node(to)));
        }
    }

    /// Returns the number of edges.
    pub(super) fn len(&self) -> usize {
        self.edges.len()
    }

    /// Prepares a graph of `nodes` nodes for traversal.
    pub(super) fn finish(&mut self, nodes: usize) {
        self.edges.sort_unstable();
        self.edges.dedup();
        self.starts = vec![0; nodes + 1];
        for (from, ..) in &self.edges {
            self.starts[*from as usize + 1] += 1;
        }
        for node in 0..nodes {
            self.starts[node + 1] += self.starts[node];
        }
    }

    fn edges_from(&self, node: usize) -> &[(u32, Dependency, u32)] {
        &self.edges[self.starts[node] as usize..self.starts[node + 1] as usize]
    }

    /// Returns the strongly connected components with more than one node, using only the edges of `shape`
    /// (Tarjan, SIAM J. Comput. 1972). Iterative, because a component may be as long as the history.
    pub(super) fn strong_components(&self, shape: CycleShape) -> Vec<Vec<usize>> {
        const NEW: u32 = u32::MAX;
        let nodes = self.starts.len().saturating_sub(1);
        let mut found = vec![NEW; nodes];
        let mut low = vec![0_u32; nodes];
        let mut on_stack = vec![false; nodes];
        let (mut stack, mut dfs_stack, mut components) =
            (Vec::new(), Vec::<(usize, usize)>::new(), Vec::new());
        let mut count = 0;
        for root in 0..nodes {
            if found[root] != NEW {
                continue;
            }
            dfs_stack.push((root, 0));
            while let Some((node, edge)) = dfs_stack.last_mut() {
                let node = *node;
                if *edge == 0 && found[node] == NEW {
                    (found[node], low[node]) = (count, count);
                    count += 1;
                    on_stack[node] = true;
                    stack.push(node);
                }
                if let Some((_, kind, to)) = self.edges_from(node).get(*edge) {
                    *edge += 1;
                    let to = *to as usize;
                    if !shape.has(*kind) {
                        continue;
                    }
                    if found[to] == NEW {
                        dfs_stack.push((to, 0));
                    } else if on_stack[to] {
                        low[node] = low[node].min(found[to]);
                    }
                    continue;
                }
                dfs_stack.pop();
                if let Some((parent, _)) = dfs_stack.last() {
                    low[*parent] = low[*parent].min(low[node]);
                }
                if low[node] == found[node] {
                    let from = stack.iter().rposition(|other| *other == node).unwrap_or_default();
                    let component = stack.split_off(from);
                    for member in &component {
                        on_stack[*member] = false;
                    }
                    if component.len() > 1 {
                        components.push(component);
                    }
                }
            }
        }
        components
    }

    /// Returns the shortest cycle of `shape` that a bounded search finds within a component.
    pub(super) fn cycle(&self, component: &[usize], shape: CycleShape) -> Option<Vec<Edge>> {
        let members: HashMap<usize, usize> =
            component.iter().enumerate().map(|(position, node)| (*node, position)).collect();
        let tries = (MAX_STEPS / component.len().max(1)).clamp(1, MAX_TRIES);
        let edges = component.iter().flat_map(|node| self.edges_from(*node));
        let closing =
            edges.filter(|(_, kind, to)| shape.closes(*kind) && members.contains_key(&(*to as usize)));
        let cycles = closing.take(tries).filter_map(|(from, kind, to)| {
            let (from, to) = (*from as usize, *to as usize);
            let mut cycle = vec![(from, *kind, to)];
            cycle.extend(self.path(to, from, &members, shape.allows)?);
            Some(cycle)
        });
        cycles.min_by_key(Vec::len)
    }

    /// Returns the shortest path between two nodes of a component.
    fn path(
        &self,
        from: usize,
        to: usize,
        members: &HashMap<usize, usize>,
        allows: fn(Dependency) -> bool,
    ) -> Option<Vec<Edge>> {
        let mut predecessors: Vec<Option<Edge>> = vec![None; members.len()];
        let mut queue = VecDeque::from([from]);
        while let Some(node) = queue.pop_front() {
            if node == to {
                break;
            }
            for (_, kind, next) in self.edges_from(node) {
                let next = *next as usize;
                if let Some(position) = members.get(&next)
                    && allows(*kind)
                    && next != from
                    && predecessors[*position].is_none()
                {
                    predecessors[*position] = Some((node, *kind, next));
                    queue.push_back(next);
                }
            }
        }
        let mut path = Vec::new();
        let mut node = to;
        while node != from {
            let edge = predecessors[*members.get(&node)?]?;
            path.push(edge);
            node = edge.0;
        }
        path.reverse();
        Some(path)
    }
}
