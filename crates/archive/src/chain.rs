//! Chains: which segments lead on from each other.
//!
//! Names tell it, by the sums in them. Where two segments follow the same one, two leaders have gone on from
//! there: one that did not know yet that it was deposed, or whose request was on its way for long. Both have
//! written what the cluster did, and one of them is enough. If it was another cluster that has the same id,
//! each chain holds only what one of them did.

use std::collections::{BTreeMap, BTreeSet};

use crate::position::{Position, Stored};

/// A segment, and where it leads.
struct Step {
    segment: Stored,
    /// How far it leads: the last end that can be reached, and where the segment that has it begins.
    reach: (u64, Position),
    /// The next one on the way there.
    next: Option<usize>,
}

/// Of segments that follow the same one, leaves the one that leads furthest, with all that follow it. The
/// others are in their order. There may be holes between them, where segments are lost.
pub(crate) fn followed(mut segments: Vec<Stored>) -> Vec<Stored> {
    segments.sort_unstable_by_key(|segment| (segment.begin, segment.link));
    let (steps, mut kept) = (steps(segments), Vec::new());
    let known: BTreeSet<_> = steps.iter().filter_map(|step| Some(step.segment.link?.own)).collect();
    let is_first = |step: &&Step| step.segment.link.is_some_and(|link| !known.contains(&link.previous));
    let firsts: Vec<_> = steps.iter().filter(is_first).collect();
    let mut last = None;
    for rivals in firsts.chunk_by(|one, other| one.segment.begin == other.segment.begin) {
        let mut step = rivals.iter().copied().max_by_key(|step| step.reach);
        // A chain that begins within the one before does not follow it, but is left of another one.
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

/// The steps that segments are, which are in order.
fn steps(segments: Vec<Stored>) -> Vec<Step> {
    // For each segment that is followed, the best of those that do.
    let mut best: BTreeMap<u64, ((u64, Position), usize)> = BTreeMap::new();
    let alone = |segment: Stored| {
        let end = segment.link.map_or(0, |link| link.end);
        Step { segment, reach: (end, segment.begin), next: None }
    };
    let mut steps: Vec<_> = segments.into_iter().map(alone).collect();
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

/// The last of the `segments` that is not on the way to the one with the sum `end`.
pub(crate) fn stray(segments: &[Stored], end: u64) -> Option<Stored> {
    let by_own: BTreeMap<_, _> = segments.iter().filter_map(|it| Some((it.link?.own, it))).collect();
    let (mut own, mut next) = (BTreeSet::new(), end);
    while let Some(segment) = by_own.get(&next) {
        // A chain that leads back to itself is none.
        if !own.insert(next) {
            break;
        }
        next = segment.link.map_or(0, |link| link.previous);
    }
    let is_stray = |it: &&Stored| it.link.is_none_or(|link| !own.contains(&link.own));
    segments.iter().filter(is_stray).max_by_key(|it| it.begin).copied()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::position::Link;

    /// A segment with the entries from `index` to before `end`, which follows the one called `previous`.
    fn segment((index, end): (u64, u64), previous: u64, own: u64) -> Stored {
        let begin = Position { index, revision: 1, time_ms: index };
        Stored { begin, bytes: 1, link: Some(Link { end, previous, own }) }
    }

    fn names(segments: &[Stored]) -> Vec<u64> {
        segments.iter().map(|it| it.link.map_or(0, |link| link.own)).collect()
    }

    #[test]
    fn of_two_that_follow_one_segment_the_one_that_leads_further_stays_with_its_followers() {
        let chain = [segment((10, 20), 0, 1), segment((20, 30), 1, 2), segment((30, 40), 2, 4)];
        // It came late, from a leader that had gone.
        let late = segment((20, 35), 1, 3);
        assert_eq!(names(&followed([&chain[..], &[late]].concat())), [1, 2, 4]);
        assert_eq!(names(&followed([&chain[..2], &[late]].concat())), [1, 3], "it has more");
        // Another cluster has gone on from there for longer.
        let other = [segment((35, 45), 3, 5), segment((45, 55), 5, 6)];
        let all = [&chain[..], &[late], &other].concat();
        assert_eq!(names(&followed(all.clone())), [1, 3, 5, 6]);
        // From the middle on, what is before the first ones is not there.
        assert_eq!(names(&followed(all[1..5].to_vec())), [3, 5]);
    }

    #[test]
    fn segments_behind_a_hole_or_a_gap_stay() {
        let behind_a_hole = [segment((10, 20), 9, 1), segment((30, 40), 2, 4)];
        let behind_a_gap = [segment((50, 60), 0, 5), segment((60, 70), 5, 6)];
        let all = [&behind_a_hole[..], &behind_a_gap].concat();
        assert_eq!(followed(all.iter().rev().copied().collect()), all);
        assert!(followed(Vec::new()).is_empty());
    }

    #[test]
    fn a_stray_is_what_does_not_lead_to_the_end() {
        let chain = [segment((10, 20), 0, 1), segment((20, 30), 1, 2), segment((30, 40), 2, 4)];
        assert_eq!(stray(&chain, 4), None);
        let all = [&chain[..], &[segment((20, 25), 1, 3), segment((25, 27), 3, 5)]].concat();
        assert_eq!(stray(&all, 4).and_then(|it| it.link).map(|link| link.own), Some(5));
    }
}
