//! The safety check before a membership change: the voters must still be able to elect a leader.
//!
//! A voter that is being refilled responds to requests, but votes only once a leader has refilled it. If a
//! change made its vote necessary and the leader then stopped, no leader could ever be elected again. The
//! check therefore counts it as unreachable, and `force` does not override that. It still counts towards the
//! quorum size.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use kvorum_api::ErrorCode;
use kvorum_core::NodeId;
use kvorum_core::error::Error;

use super::Peers;
use super::handshake::HandshakeResponse;

/// Whether a member could take part in an election now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Availability {
    /// The member responds and may vote.
    Votes(Box<HandshakeResponse>),
    /// The member may not vote until a leader has replicated the log to it.
    CannotVote,
    /// The node does not respond as a member of this cluster, or its disk has stalled.
    Unreachable,
}

/// The handshake responses of other voters that could take part in an election.
pub(crate) type Voters = BTreeMap<NodeId, HandshakeResponse>;

/// The members that could not take part in an election now.
#[derive(Debug, Default)]
pub(crate) struct Unavailable {
    pub(crate) cannot_vote: BTreeSet<NodeId>,
    pub(crate) unreachable: BTreeSet<NodeId>,
}

impl Unavailable {
    /// Checks that a quorum of `voters` can vote. With `force`, unreachable voters are expected back soon, but
    /// only if no voter waits for a refill.
    fn require_quorum(&self, voters: &BTreeSet<NodeId>, force: bool) -> Result<(), Error> {
        let cannot_vote = &self.cannot_vote & voters;
        let unreachable = &self.unreachable & voters;
        let voting = voters.len() - cannot_vote.len() - unreachable.len();
        if voting > voters.len() / 2 || (force && cannot_vote.is_empty()) {
            return Ok(());
        }

        let cannot_vote = Vec::from_iter(cannot_vote);
        let unreachable = Vec::from_iter(unreachable);
        let message = if cannot_vote.is_empty() {
            format!(
                "of the voters {voters:?}, nodes {unreachable:?} are unreachable, so the new configuration would have no quorum; start them first, or override with --force (?force=true)"
            )
        } else {
            let others = if unreachable.is_empty() {
                String::new()
            } else {
                format!(" and nodes {unreachable:?} are unreachable")
            };
            format!(
                "of the voters {voters:?}, nodes {cannot_vote:?} cannot vote yet{others}, so the rest is not a quorum; wait until `kvorum status` shows them ready. --force does not skip this check"
            )
        };
        Err(Error::Conflict { code: ErrorCode::NoQuorum, message })
    }
}

impl Peers {
    /// Asks member `id` whether it could vote now.
    pub(crate) async fn availability_of(&self, id: NodeId) -> Availability {
        // Read before the request, so that the response must cover this index.
        let (_, matched) = self.progress_of(id);
        let response = self.probe_member(id).await;

        let followers = &self.node.transport.peer_status().followers;
        // The member only learns of the refill with the next heartbeat, and may have gone down since.
        if self.consensus.is_leader() && followers.refill_to(id).is_some() {
            return Availability::CannotVote;
        }

        match response {
            Ok(it) if it.cannot_vote => Availability::CannotVote,
            Ok(it) if it.cluster_id != self.node.cluster_id() => Availability::Unreachable,
            // Like a node that is down, it may be back soon.
            Ok(it) if it.disk_stalled => Availability::Unreachable,
            // It has lost entries, and no heartbeat has revealed that yet.
            Ok(it) if it.log_progress.is_some_and(|progress| Some(progress.log_end) < matched) => {
                Availability::CannotVote
            }
            Ok(it) => Availability::Votes(Box::new(it)),
            Err(error) if error.code() == Some(ErrorCode::CorruptLog) => Availability::CannotVote,
            Err(_) => Availability::Unreachable,
        }
    }

    /// Performs a handshake with each of `voters`.
    pub(crate) async fn survey(&self, voters: impl IntoIterator<Item = NodeId>) -> Voters {
        let probes = voters.into_iter().map(async |id| match self.availability_of(id).await {
            Availability::Votes(response) => Some((id, *response)),
            Availability::CannotVote | Availability::Unreachable => None,
        });
        join_all(probes).await.into_iter().flatten().collect()
    }

    /// Returns those of `members` that could not take part in an election now.
    pub(crate) async fn unavailable_among(&self, members: &BTreeSet<NodeId>) -> Unavailable {
        let own_id = self.node.id();
        let others = members.iter().filter(|id| **id != own_id);
        let probes = others.map(|id| async move { (*id, self.availability_of(*id).await) });
        let mut found: BTreeMap<_, _> = join_all(probes).await.into_iter().collect();
        if members.contains(&own_id) && self.node.vote_blocker().is_some() {
            found.insert(own_id, Availability::CannotVote);
        }
        let with_state = |wanted| found.iter().filter(|(_, it)| **it == wanted).map(|(id, _)| *id).collect();
        Unavailable {
            cannot_vote: with_state(Availability::CannotVote),
            unreachable: with_state(Availability::Unreachable),
        }
    }

    /// Checks that the current voters can commit a change that leaves the voter set unchanged.
    ///
    /// # Errors
    /// [`Error::Conflict`] with `no_quorum` if their quorum needs a voter that may not vote.
    pub(crate) async fn require_current_quorum(&self) -> Result<(), Error> {
        self.require_quorums(None, true).await
    }

    /// Checks a change of the voters to `next`, if given. Joint consensus needs a quorum of both sets.
    ///
    /// # Errors
    /// [`Error::Conflict`] with `no_quorum` if either quorum needs a voter that may not vote, or, without
    /// `force`, if no quorum of `next` is reachable.
    pub(crate) async fn require_quorums(
        &self,
        next: Option<&BTreeSet<NodeId>>,
        force: bool,
    ) -> Result<(), Error> {
        let membership = self.consensus.raft_status().membership;
        let current = membership.membership().get_joint_config();
        let unavailable =
            self.unavailable_among(&current.iter().chain(next).flatten().copied().collect()).await;
        if let Some(next) = next {
            unavailable.require_quorum(next, force)?;
        }

        // If too many current voters are merely unreachable, Raft rejects the change itself.
        for voters in current {
            unavailable.require_quorum(voters, true)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn force_overrides_unreachable_voters_but_not_refilling_ones() {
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
