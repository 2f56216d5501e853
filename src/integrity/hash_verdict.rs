//! The judgement of copies by their hashes: whose is damaged, if that can be told.
//!
//! A hash covers all changes up to a revision, and that of an earlier revision never changes. So answers
//! from different moments may be compared, if they are for one revision. Nothing here asks anybody.

use std::collections::{BTreeMap, BTreeSet};

use crate::NodeId;

/// The finding of one comparison, for the node that made it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Verdict {
    /// There was nothing to compare with.
    Unknown,
    /// All that could be compared are the same.
    Same,
    /// A majority of the voters has this hash, and the node has another one.
    Damaged {
        /// The right hash.
        right: u64,
    },
    /// The node is one of a majority that agrees, and these have something else.
    Others(BTreeSet<NodeId>),
    /// They differ, and no majority says which is right.
    Split,
}

/// Whether `nodes` are a majority of the voters: of both sets while one takes the place of the other.
pub(super) fn is_majority(voters: &[BTreeSet<NodeId>], nodes: &BTreeSet<NodeId>) -> bool {
    !voters.is_empty() && voters.iter().all(|set| set.intersection(nodes).count() > set.len() / 2)
}

/// The newest revision that a majority of the voters has, or all that answered if they are fewer. Nodes that
/// lag say nothing there, and keep nobody from comparing what is new.
pub(super) fn common_revision(voters: &[BTreeSet<NodeId>], revisions: &BTreeMap<NodeId, i64>) -> Option<i64> {
    let is_voter = |id: &NodeId| voters.iter().any(|set| set.contains(id));
    let mut reached: Vec<i64> =
        revisions.iter().filter(|(id, _)| is_voter(id)).map(|(_, revision)| *revision).collect();
    reached.sort_unstable_by(|one, other| other.cmp(one));
    let others = voters.iter().map(BTreeSet::len).max().unwrap_or(0) / 2;
    reached.get(others).or(reached.last()).copied()
}

/// The hash on which a majority of the voters agrees, and all who have it.
pub(super) fn agreed(
    voters: &[BTreeSet<NodeId>],
    hashes: &BTreeMap<NodeId, u64>,
) -> Option<(u64, BTreeSet<NodeId>)> {
    let mut by_hash: BTreeMap<u64, BTreeSet<NodeId>> = BTreeMap::new();
    for (id, hash) in hashes {
        by_hash.entry(*hash).or_default().insert(*id);
    }
    by_hash.into_iter().find(|(_, nodes)| is_majority(voters, nodes))
}

/// The verdict of node `me` on the `hashes` of members, all for one revision.
pub(super) fn judge(me: NodeId, voters: &[BTreeSet<NodeId>], hashes: &BTreeMap<NodeId, u64>) -> Verdict {
    let Some(mine) = hashes.get(&me).filter(|_| hashes.len() > 1) else { return Verdict::Unknown };
    if hashes.values().all(|hash| hash == mine) {
        return Verdict::Same;
    }
    match agreed(voters, hashes) {
        Some((right, _)) if right != *mine => Verdict::Damaged { right },
        Some((_, same)) => Verdict::Others(hashes.keys().filter(|id| !same.contains(*id)).copied().collect()),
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

    /// Nodes by their hashes, in the order of their ids; zero did not answer.
    fn hashes(all: &[u64]) -> BTreeMap<NodeId, u64> {
        (1..).zip(all.iter().copied()).filter(|(_, hash)| *hash != 0).collect()
    }

    #[test]
    fn a_node_is_damaged_if_a_majority_of_all_voters_agrees_on_something_else() {
        let others = |ids: &[NodeId]| Verdict::Others(ids.iter().copied().collect());
        let damaged = Verdict::Damaged { right: 7 };
        for (count, told, verdict) in [
            (3, &[7, 7, 7][..], Verdict::Same),
            (3, &[8, 7, 7], damaged.clone()),
            (3, &[7, 8, 7], others(&[2])),
            (3, &[8, 9, 7], Verdict::Split),
            // One is down: the two that are left can't tell.
            (3, &[8, 7, 0], Verdict::Split),
            (3, &[7, 7, 0], Verdict::Same),
            (3, &[7, 0, 0], Verdict::Unknown),
            // It is behind, or was just taken in.
            (3, &[0, 7, 7], Verdict::Unknown),
            (2, &[8, 7], Verdict::Split),
            (5, &[8, 7, 7, 0, 0], Verdict::Split),
            (5, &[8, 7, 7, 7, 0], damaged.clone()),
            (5, &[8, 8, 7, 7, 7], damaged),
            (5, &[7, 8, 7, 7, 9], others(&[2, 5])),
            (1, &[7], Verdict::Unknown),
        ] {
            assert_eq!(judge(1, &voters(count), &hashes(told)), verdict, "{told:?} of {count}");
        }
    }

    #[test]
    fn learners_are_judged_and_don_t_decide() {
        let three = voters(3);
        assert_eq!(judge(4, &three, &hashes(&[7, 7, 0, 8])), Verdict::Damaged { right: 7 });
        assert_eq!(judge(1, &three, &hashes(&[7, 0, 0, 8, 8])), Verdict::Split);
    }

    #[test]
    fn while_voters_change_both_sets_have_to_agree() {
        let joint = vec![BTreeSet::from([1, 2, 3]), BTreeSet::from([3, 4, 5])];
        assert_eq!(judge(1, &joint, &hashes(&[8, 7, 7, 0, 0])), Verdict::Split);
        assert_eq!(judge(1, &joint, &hashes(&[8, 7, 7, 7, 0])), Verdict::Damaged { right: 7 });
        assert!(!is_majority(&[], &BTreeSet::from([1])));
    }

    #[test]
    fn a_node_that_lags_keeps_nobody_from_comparing_what_is_new() {
        let at = |revisions: &[i64]| {
            let revisions = (1..).zip(revisions.iter().copied()).collect();
            common_revision(&voters(3), &revisions)
        };
        assert_eq!(at(&[90, 100, 20]), Some(90));
        assert_eq!(at(&[90, 100]), Some(90));
        assert_eq!(at(&[90]), Some(90));
        assert_eq!(at(&[]), None);
        // The fourth is a learner.
        assert_eq!(at(&[90, 100, 20, 100]), Some(90));
    }

    proptest! {
        /// This holds whatever is damaged, and whoever does not answer.
        #[test]
        fn as_long_as_most_voters_are_right_none_of_them_takes_itself_for_damaged(
            count in 1..8_u64,
            told in proptest::collection::vec(0..4_u64, 7),
        ) {
            let all = hashes(told.get(..count as usize).unwrap_or_default());
            let right: BTreeSet<NodeId> =
                all.iter().filter(|(_, hash)| **hash == 3).map(|(id, _)| *id).collect();
            for me in 1..=count {
                let verdict = judge(me, &voters(count), &all);
                if is_majority(&voters(count), &right) {
                    let is_damaged = all.get(&me).is_some_and(|hash| *hash != 3);
                    prop_assert_eq!(verdict == Verdict::Damaged { right: 3 }, is_damaged);
                } else if let Verdict::Damaged { right } = verdict {
                    prop_assert!(right != 3);
                }
            }
        }
    }
}
