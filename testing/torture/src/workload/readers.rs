//! Chooses the nodes that get watchers and linearizable reads.
//!
//! A leader defers neither commits nor entries for a follower that has either, so some followers must be left alone. A
//! few requests go to them nevertheless, and meet what has been deferred.

use kvorum_harness::rng::SeededRng;

/// Consecutive positions in a list of nodes, which wrap around.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Readers {
    first: usize,
    count: usize,
}

impl Readers {
    /// All nodes.
    pub const ALL: Self = Self { first: 0, count: usize::MAX };

    /// Chooses one, two or all nodes, starting at one of the first three.
    pub fn random(rng: &mut SeededRng) -> Self {
        Self { first: rng.below(3), count: *rng.pick(&[1, 1, 2, usize::MAX]) }
    }

    /// Picks one of `nodes` for a watch.
    pub fn for_watch<'n, T>(self, nodes: &'n [T], rng: &mut SeededRng) -> Option<&'n T> {
        self.pick(nodes, 30, rng)
    }

    /// Picks one of `nodes` for a linearizable read.
    pub fn for_read<'n, T>(self, nodes: &'n [T], rng: &mut SeededRng) -> Option<&'n T> {
        self.pick(nodes, 200, rng)
    }

    /// One pick in `period` is among all nodes.
    fn pick<'n, T>(self, nodes: &'n [T], period: usize, rng: &mut SeededRng) -> Option<&'n T> {
        let count = if rng.below(period) == 0 { nodes.len() } else { self.count.min(nodes.len()) };
        nodes.iter().cycle().nth(self.first + rng.below(count.max(1)))
    }
}
