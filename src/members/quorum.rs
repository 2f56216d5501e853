//! The safety check before a membership change: the voters must still be able to elect a leader.
//!
//! A voter that is being refilled answers requests, but votes only once a leader has refilled it. If a change made
//! its vote necessary and the leader then stopped, no leader could ever be elected again. So the check counts it
//! as unreachable, and `force` does not override that. It still counts towards the size of the quorum.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;

use super::Members;
use super::handshake::Introduction;
use crate::NodeId;
use crate::error::Error;
use crate::openraft_network::inbound::Refusal;

/// What an election could expect of a member now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Availability {
    /// It answers and may vote.
    Votes(Box<Introduction>),
    /// It may not vote until a leader has refilled it.
    CannotVote,
    /// It does not answer as a member of this cluster.
    Unreachable,
}

/// The members that an election could not count on now.
#[derive(Debug, Default)]
pub(super) struct Unavailable {
    pub(super) cannot_vote: BTreeSet<NodeId>,
    pub(super) unreachable: BTreeSet<NodeId>,
}

impl Unavailable {
    /// Checks that a quorum of `voters` can vote. With `force`, unreachable voters are expected back soon, but
    /// only if no voter waits for a refill.
    fn require_quorum(&self, voters: &BTreeSet<NodeId>, force: bool) -> Result<(), Error> {
        let (cannot_vote, unreachable) = (&self.cannot_vote & voters, &self.unreachable & voters);
        let voting = voters.len() - cannot_vote.len() - unreachable.len();
        if voting > voters.len() / 2 || (force && cannot_vote.is_empty()) {
            return Ok(());
        }
        let (cannot_vote, unreachable) = (Vec::from_iter(cannot_vote), Vec::from_iter(unreachable));
        let message = if cannot_vote.is_empty() {
            format!(
                "of the voters {voters:?} nodes {unreachable:?} can't be reached, so that the new cluster would have no majority; start them first, or insist with --force (?force=true)"
            )
        } else {
            let others = if unreachable.is_empty() {
                String::new()
            } else {
                format!(" and nodes {unreachable:?} can't be reached")
            };
            format!(
                "of the voters {voters:?} nodes {cannot_vote:?} may not vote yet{others}, so the rest is no quorum; wait until `kvorum status` shows them ready. --force does not skip this check"
            )
        };
        Err(Error::Conflict { code: "no_quorum", message })
    }
}

impl Members {
    /// Asks member `id` whether it could vote now.
    pub(super) async fn availability_of(&self, id: NodeId) -> Availability {
        // Read before the request, so that the response reflects all of it.
        let (_, matched) = self.progress_of(id);
        let response = self.probe_member(id).await;
        let followers = &self.node.transport.contacts().followers;
        // The member itself learns that with the next heartbeat, and may be down since.
        if self.consensus.is_leader() && followers.refill_to(id).is_some() {
            return Availability::CannotVote;
        }
        match response {
            Ok(it) if it.cannot_vote => Availability::CannotVote,
            Ok(it) if it.cluster_id != self.node.cluster_id() => Availability::Unreachable,
            // It has lost entries, and no heartbeat has shown that yet.
            Ok(it) if it.log_progress.is_some_and(|holding| Some(holding.log_end) < matched) => {
                Availability::CannotVote
            }
            Ok(it) => Availability::Votes(Box::new(it)),
            Err(error) if error.code() == Some(Refusal::DAMAGED_LOG) => Availability::CannotVote,
            Err(_) => Availability::Unreachable,
        }
    }

    /// Returns those of `members` that an election could not count on now.
    pub(super) async fn unavailable_among(&self, members: &BTreeSet<NodeId>) -> Unavailable {
        let mine = self.node.id();
        let others = members.iter().filter(|id| **id != mine);
        let asked = others.map(|id| async move { (*id, self.availability_of(*id).await) });
        let mut found: BTreeMap<_, _> = join_all(asked).await.into_iter().collect();
        if members.contains(&mine) && self.node.why_cannot_vote().is_some() {
            found.insert(mine, Availability::CannotVote);
        }
        let those = |wanted| found.iter().filter(|(_, it)| **it == wanted).map(|(id, _)| *id).collect();
        Unavailable {
            cannot_vote: those(Availability::CannotVote),
            unreachable: those(Availability::Unreachable),
        }
    }

    /// Checks a change that leaves the voters as they are. The present voters have to commit it.
    ///
    /// # Errors
    /// [`Error::Conflict`] with `no_quorum` when they have no quorum without one that may not vote.
    pub(crate) async fn require_present_quorum(&self) -> Result<(), Error> {
        self.require_quorums(None, true).await
    }

    /// Checks a change that makes `next` the voters, if it changes them. Both sets decide while it is under way.
    ///
    /// # Errors
    /// [`Error::Conflict`] with `no_quorum` when either has no quorum without a voter that may not vote,
    /// or, without `force`, when no quorum of `next` is reachable.
    pub(super) async fn require_quorums(
        &self,
        next: Option<&BTreeSet<NodeId>>,
        force: bool,
    ) -> Result<(), Error> {
        let membership = self.consensus.view().membership;
        let present = membership.membership().get_joint_config();
        let unavailable =
            self.unavailable_among(&present.iter().chain(next).flatten().copied().collect()).await;
        next.map_or(Ok(()), |next| unavailable.require_quorum(next, force))?;
        // If too many of these are merely unreachable, Raft refuses the change by itself.
        present.iter().try_for_each(|voters| unavailable.require_quorum(voters, true))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn force_waives_unreachable_voters_but_none_that_may_not_vote() {
        let unavailable = Unavailable { cannot_vote: [3].into(), unreachable: [4, 5].into() };
        for (voters, passes, passes_with_force) in [
            (&[1, 2, 3][..], true, true),
            (&[1, 3], false, false),
            (&[3], false, false),
            (&[1, 4], false, true),
            (&[1, 3, 4], false, false),
            // Node 3 still counts towards the size of the quorum.
            (&[1, 2, 3, 4], false, false),
            (&[1, 2, 3, 4, 6], true, true),
        ] {
            let voters = voters.iter().copied().collect();
            let check = |force| unavailable.require_quorum(&voters, force).is_ok();
            assert_eq!((check(false), check(true)), (passes, passes_with_force), "{voters:?}");
        }
    }
}
