//! Resolves segments into a hash chain.
//!
//! The checksums in the names define the chain. A fork, where two segments follow the same one, means that
//! two leaders continued from there: one did not know yet that it was deposed, or its request was delayed.
//! Both recorded the same history, so either branch will do. If the fork is from another cluster with the
//! same ID, each branch holds the history of only one cluster.

use std::collections::{BTreeMap, BTreeSet};

use crate::position::{Position, StoredObject};

/// A segment, and the longest chain that starts with it.
struct Step {
    segment: StoredObject,
    /// How far the chain reaches: its end index, and the start of its last segment.
    reach: (u64, Position),
    /// The index of the next step on that chain.
    next: Option<usize>,
}

/// Resolves each fork by keeping the branch that reaches furthest, and returns the remaining segments in
/// order. There may be holes where segments were lost.
pub(crate) fn resolve_forks(mut segments: Vec<StoredObject>) -> Vec<StoredObject> {
    segments.sort_unstable_by_key(|segment| (segment.begin, segment.link));
    let steps = steps(segments);
    let mut kept = Vec::new();

    // A chain starts at a segment whose predecessor is not in the archive.
    let known: BTreeSet<_> = steps.iter().filter_map(|step| Some(step.segment.link?.own)).collect();
    let is_root = |step: &&Step| step.segment.link.is_some_and(|link| !known.contains(&link.previous));
    let roots: Vec<_> = steps.iter().filter(is_root).collect();

    let mut last = None;
    for branches in roots.chunk_by(|one, other| one.segment.begin == other.segment.begin) {
        let mut step = branches.iter().copied().max_by_key(|step| step.reach);
        // A chain that starts inside the previous one is the remainder of a losing branch.
        if last >= step.map(|step| step.segment.begin) {
            continue;
        }
        while let Some(Step { segment, next, .. }) = step {
            kept.push(*segment);
            last = Some(segment.begin);
            step = next.and_then(|next| steps.get(next));
        }
    }
    kept.sort_by_key(|segment| segment.begin);
    kept
}

/// Links the sorted `segments` into steps.
fn steps(segments: Vec<StoredObject>) -> Vec<Step> {
    // The best successor of each segment.
    let mut best: BTreeMap<u64, ((u64, Position), usize)> = BTreeMap::new();
    let leaf = |segment: StoredObject| {
        let end = segment.link.map_or(0, |link| link.end);
        Step { segment, reach: (end, segment.begin), next: None }
    };
    let mut steps: Vec<_> = segments.into_iter().map(leaf).collect();
    for (nth, step) in steps.iter_mut().enumerate().rev() {
        let Some(link) = step.segment.link else { continue };
        if let Some((reach, next)) = best.get(&link.own) {
            (step.reach, step.next) = (*reach, Some(*next));
        }
        let here = (step.reach, nth);
        best.entry(link.previous).and_modify(|best| *best = here.max(*best)).or_insert(here);
    }
    steps
}

/// Returns the last of `segments` that is not on the chain ending in checksum `end`.
pub(crate) fn find_stray(segments: &[StoredObject], end: u64) -> Option<StoredObject> {
    let by_own: BTreeMap<_, _> = segments.iter().filter_map(|it| Some((it.link?.own, it))).collect();
    let mut on_chain = BTreeSet::new();
    let mut next = end;
    while let Some(segment) = by_own.get(&next) {
        // Guard against cycles.
        if !on_chain.insert(next) {
            break;
        }
        next = segment.link.map_or(0, |link| link.previous);
    }
    let is_stray = |it: &&StoredObject| it.link.is_none_or(|link| !on_chain.contains(&link.own));
    segments.iter().filter(is_stray).max_by_key(|it| it.begin).copied()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::position::Link;

    /// Returns a segment with the entries `index..end` that follows the one with checksum `previous`.
    fn segment((index, end): (u64, u64), previous: u64, own: u64) -> StoredObject {
        let begin = Position { index, revision: 1, time_ms: index };
        StoredObject { begin, bytes: 1, link: Some(Link { end, previous, own }) }
    }

    fn names(segments: &[StoredObject]) -> Vec<u64> {
        segments.iter().map(|it| it.link.map_or(0, |link| link.own)).collect()
    }

    #[test]
    fn fork_keeps_branch_that_reaches_furthest() {
        let chain = [segment((10, 20), 0, 1), segment((20, 30), 1, 2), segment((30, 40), 2, 4)];
        // A delayed write from a deposed leader.
        let late = segment((20, 35), 1, 3);
        assert_eq!(names(&resolve_forks([&chain[..], &[late]].concat())), [1, 2, 4]);
        assert_eq!(names(&resolve_forks([&chain[..2], &[late]].concat())), [1, 3], "it reaches further");
        // Another cluster has continued from there for longer.
        let other = [segment((35, 45), 3, 5), segment((45, 55), 5, 6)];
        let all = [&chain[..], &[late], &other].concat();
        assert_eq!(names(&resolve_forks(all.clone())), [1, 3, 5, 6]);
        // A listing from the middle lacks the predecessors of its first segments.
        assert_eq!(names(&resolve_forks(all[1..5].to_vec())), [3, 5]);
    }

    #[test]
    fn segments_behind_a_hole_or_a_gap_stay() {
        let after_hole = [segment((10, 20), 9, 1), segment((30, 40), 2, 4)];
        let after_gap = [segment((50, 60), 0, 5), segment((60, 70), 5, 6)];
        let all = [&after_hole[..], &after_gap].concat();
        assert_eq!(resolve_forks(all.iter().rev().copied().collect()), all);
        assert!(resolve_forks(Vec::new()).is_empty());
    }

    #[test]
    fn stray_segment_is_one_off_the_chain() {
        let chain = [segment((10, 20), 0, 1), segment((20, 30), 1, 2), segment((30, 40), 2, 4)];
        assert_eq!(find_stray(&chain, 4), None);
        let all = [&chain[..], &[segment((20, 25), 1, 3), segment((25, 27), 3, 5)]].concat();
        assert_eq!(find_stray(&all, 4).and_then(|it| it.link).map(|link| link.own), Some(5));
    }
}
