//! Decides from the members' state hashes which replica is corrupt, if that can be determined.
//!
//! A hash covers all changes up to a revision and never changes afterwards, so hashes for the same revision
//! are comparable whenever they were taken. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_core::NodeId;

/// The result of a hash check, from the perspective of the node that ran it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Verdict {
    /// No hash was available for comparison.
    Unknown,
    /// All hashes received are equal.
    Same,
    /// A quorum of voters agrees on a hash that differs from this node's.
    Corrupt {
        /// The quorum's hash.
        expected: u64,
    },
    /// This node is part of a quorum that agrees, and these nodes differ from it.
    OthersDiffer(BTreeSet<NodeId>),
    /// The hashes differ, and no quorum agrees on one.
    Split,
}

/// Returns whether `nodes` are a quorum of the voters: a majority of both sets during joint consensus.
pub(super) fn is_quorum(voters: &[BTreeSet<NodeId>], nodes: &BTreeSet<NodeId>) -> bool {
    !voters.is_empty() && voters.iter().all(|set| set.intersection(nodes).count() > set.len() / 2)
}

/// Returns the latest revision that a quorum of voters has reached, or all that responded if they are fewer.
/// Lagging nodes are left out, so that they do not keep recent changes from being checked.
pub(super) fn common_revision(voters: &[BTreeSet<NodeId>], revisions: &BTreeMap<NodeId, i64>) -> Option<i64> {
    let is_voter = |id: &NodeId| voters.iter().any(|set| set.contains(id));
    let mut reached: Vec<i64> =
        revisions.iter().filter(|(id, _)| is_voter(id)).map(|(_, revision)| *revision).collect();
    reached.sort_unstable_by(|one, other| other.cmp(one));
    let others = voters.iter().map(BTreeSet::len).max().unwrap_or(0) / 2;
    reached.get(others).or(reached.last()).copied()
}

/// Returns the hash on which a quorum of voters agrees, and all nodes that have it.
pub(super) fn quorum_hash(
    voters: &[BTreeSet<NodeId>],
    hashes: &BTreeMap<NodeId, u64>,
) -> Option<(u64, BTreeSet<NodeId>)> {
    let mut by_hash: BTreeMap<u64, BTreeSet<NodeId>> = BTreeMap::new();
    for (id, hash) in hashes {
        by_hash.entry(*hash).or_default().insert(*id);
    }
    by_hash.into_iter().find(|(_, nodes)| is_quorum(voters, nodes))
}

/// Returns the verdict for node `me`, given the members' `hashes` at one revision.
pub(super) fn evaluate(me: NodeId, voters: &[BTreeSet<NodeId>], hashes: &BTreeMap<NodeId, u64>) -> Verdict {
    let Some(mine) = hashes.get(&me) else { return Verdict::Unknown };
    if hashes.len() == 1 {
        return Verdict::Unknown;
    }
    if hashes.values().all(|hash| hash == mine) {
        return Verdict::Same;
    }
    match quorum_hash(voters, hashes) {
        Some((expected, _)) if expected != *mine => Verdict::Corrupt { expected },
        Some((_, same)) => {
            Verdict::OthersDiffer(hashes.keys().filter(|id| !same.contains(*id)).copied().collect())
        }
        None => Verdict::Split,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn voters(count: u64) -> Vec<BTreeSet<NodeId>> {
        vec![(1..=count).collect()]
    }

    /// Maps node IDs, starting at 1, to hashes. Zero means no response.
    fn hashes(all: &[u64]) -> BTreeMap<NodeId, u64> {
        (1..).zip(all.iter().copied()).filter(|(_, hash)| *hash != 0).collect()
    }

    #[test]
    fn node_is_corrupt_if_quorum_agrees_on_other_hash() {
        let others = |ids: &[NodeId]| Verdict::OthersDiffer(ids.iter().copied().collect());
        let corrupt = Verdict::Corrupt { expected: 7 };
        for (count, reported, verdict) in [
            (3, &[7, 7, 7][..], Verdict::Same),
            (3, &[8, 7, 7], corrupt.clone()),
            (3, &[7, 8, 7], others(&[2])),
            (3, &[8, 9, 7], Verdict::Split),
            // With one node down, the other two cannot decide.
            (3, &[8, 7, 0], Verdict::Split),
            (3, &[7, 7, 0], Verdict::Same),
            (3, &[7, 0, 0], Verdict::Unknown),
            // The node is lagging, or has just joined.
            (3, &[0, 7, 7], Verdict::Unknown),
            (2, &[8, 7], Verdict::Split),
            (5, &[8, 7, 7, 0, 0], Verdict::Split),
            (5, &[8, 7, 7, 7, 0], corrupt.clone()),
            (5, &[8, 8, 7, 7, 7], corrupt),
            (5, &[7, 8, 7, 7, 9], others(&[2, 5])),
            (1, &[7], Verdict::Unknown),
        ] {
            assert_eq!(evaluate(1, &voters(count), &hashes(reported)), verdict, "{reported:?} of {count}");
        }
    }

    #[test]
    fn learners_are_checked_but_do_not_count_towards_quorum() {
        let three = voters(3);
        assert_eq!(evaluate(4, &three, &hashes(&[7, 7, 0, 8])), Verdict::Corrupt { expected: 7 });
        assert_eq!(evaluate(1, &three, &hashes(&[7, 0, 0, 8, 8])), Verdict::Split);
    }

    #[test]
    fn joint_consensus_requires_both_voter_sets_to_agree() {
        let joint = vec![BTreeSet::from([1, 2, 3]), BTreeSet::from([3, 4, 5])];
        assert_eq!(evaluate(1, &joint, &hashes(&[8, 7, 7, 0, 0])), Verdict::Split);
        assert_eq!(evaluate(1, &joint, &hashes(&[8, 7, 7, 7, 0])), Verdict::Corrupt { expected: 7 });
        assert!(!is_quorum(&[], &BTreeSet::from([1])));
    }

    #[test]
    fn lagging_node_does_not_hold_back_common_revision() {
        let at = |revisions: &[i64]| {
            let revisions = (1..).zip(revisions.iter().copied()).collect();
            common_revision(&voters(3), &revisions)
        };
        assert_eq!(at(&[90, 100, 20]), Some(90));
        assert_eq!(at(&[90, 100]), Some(90));
        assert_eq!(at(&[90]), Some(90));
        assert_eq!(at(&[]), None);
        // Node 4 is a learner.
        assert_eq!(at(&[90, 100, 20, 100]), Some(90));
    }

    proptest! {
        /// Holds whichever nodes are corrupt or unresponsive.
        #[test]
        fn healthy_quorum_member_never_considers_itself_corrupt(
            count in 1..8_u64,
            reported in proptest::collection::vec(0..4_u64, 7),
        ) {
            let all = hashes(reported.get(..count as usize).unwrap_or_default());
            let expected: BTreeSet<NodeId> =
                all.iter().filter(|(_, hash)| **hash == 3).map(|(id, _)| *id).collect();
            for me in 1..=count {
                let verdict = evaluate(me, &voters(count), &all);
                if is_quorum(&voters(count), &expected) {
                    let is_corrupt = all.get(&me).is_some_and(|hash| *hash != 3);
                    prop_assert_eq!(verdict == Verdict::Corrupt { expected: 3 }, is_corrupt);
                } else if let Verdict::Corrupt { expected } = verdict {
                    prop_assert!(expected != 3);
                }
            }
        }
    }
}
