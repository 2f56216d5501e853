//! Changes of the voters, as the leader makes them.
//!
//! Each is checked before it is proposed: the nodes that it names exist and answer, a quorum of the voters
//! can vote (`quorum.rs`), and a leader that is to go hands leadership over first.

use tokio::time::Instant;

use std::collections::BTreeSet;
use std::future::Future;
use std::time::Duration;

use openraft::ChangeMembers;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};

use super::Members;
use super::admin_rpc::CHANGE_TIMEOUT;
use super::progress::{POLL, coming_voters, lacks_little};
use super::quorum::Availability;
use crate::consensus::raft_status::leader_of;
use crate::error::Error;
use crate::{Member, NodeId, TypeConfig};

type Change = ChangeMembers<NodeId, Member>;

impl Members {
    pub(crate) async fn change_voters_here(
        &self,
        voters: BTreeSet<NodeId>,
        force: bool,
        patience: Duration,
    ) -> Result<(), Error> {
        self.prepare_for(&voters, force).await?;
        self.change(ChangeMembers::ReplaceAllVoters(voters), "changing the membership", patience).await
    }

    /// Sees to it that the cluster can go on with these voters, and that this node can leave if it is none
    /// of them.
    async fn prepare_for(&self, voters: &BTreeSet<NodeId>, force: bool) -> Result<(), Error> {
        let membership = self.consensus.view().membership;
        let unknown: Vec<_> = voters.iter().filter(|id| membership.get_node(id).is_none()).collect();
        if !unknown.is_empty() {
            return Err(Error::Invalid(format!(
                "unknown nodes {unknown:?}: add them as learners first (POST /add-learner)"
            )));
        }
        self.require_quorums(Some(voters), force).await?;
        if !voters.contains(&self.node.id()) {
            self.hand_over_before_leaving(voters).await?;
        }
        Ok(())
    }

    /// Passes leadership to a voter that stays. The change itself is then the
    /// new leader's: the caller carries it there.
    async fn hand_over_before_leaving(&self, voters: &BTreeSet<NodeId>) -> Result<(), Error> {
        let staying: BTreeSet<_> =
            self.consensus.view().membership.voter_ids().filter(|id| voters.contains(id)).collect();
        if staying.is_empty() {
            // None of today's voters stays. Raft's joint change lets this leader
            // finish and then step down.
            return Ok(());
        }
        let successor = self.successor_among(&staying).await?;
        self.transfer_here(Some(successor)).await?;
        Err(Error::NotLeader { node: self.node.id(), leader: self.consensus.view().leader_addr() })
    }

    pub(crate) async fn promote_here(&self, id: NodeId, patience: Duration) -> Result<(), Error> {
        let membership = self.consensus.view().membership;
        let mut voters = coming_voters(&membership);
        if voters.contains(&id) {
            return Err(Error::Invalid(format!("node {id} is a voter already")));
        }
        if membership.get_node(&id).is_none() {
            return Err(Error::NotFound(format!("node {id} is not a member; add it as a learner first")));
        }
        self.require_caught_up(id).await?;
        voters.insert(id);
        self.prepare_for(&voters, false).await?;
        // Only this one: a change that was left alone may have come to its end since the look above.
        self.change(ChangeMembers::AddVoterIds(BTreeSet::from([id])), "promoting the learner", patience).await
    }

    /// Refuses a learner as a voter that still lacks much of the log, or does not answer: majorities would
    /// need more of the others then.
    async fn require_caught_up(&self, id: NodeId) -> Result<(), Error> {
        let (last_log_index, matched_index) = self.progress_of(id);
        let availability = if lacks_little(matched_index, last_log_index) {
            self.availability_of(id).await
        } else {
            Availability::CannotVote
        };
        let obstacle = match availability {
            Availability::Votes(_) => return Ok(()),
            Availability::CannotVote => "is still catching up; promote it when it has",
            Availability::Unreachable => "does not answer; start it first",
        };
        Err(Error::CatchUp { message: format!("learner {id} {obstacle}"), matched_index, last_log_index })
    }

    /// Takes a member out, and gives its vote to `successor` if there is one.
    ///
    /// It is one change of both, which is the safe way to replace a dead member. Every majority of the
    /// old voters that does without the dead one is a majority of the new ones too, for there are as
    /// many of them. The members that can decide now can therefore do so at each step of the change:
    /// none waits for the dead one or the new one, and a further failure does no more harm meanwhile
    /// than it would now. If the new one were promoted first, the majority of four voters would be
    /// three: with one of them dead, all that are left.
    pub(crate) async fn remove_here(
        &self,
        id: NodeId,
        successor: Option<NodeId>,
        force: bool,
        patience: Duration,
    ) -> Result<(), Error> {
        let membership = self.consensus.view().membership;
        if membership.get_node(&id).is_none() {
            return Err(Error::NotFound(format!("node {id} is not a member")));
        }
        if let Some(successor) = successor
            && (successor == id || membership.get_node(&successor).is_none())
        {
            return Err(Error::Invalid(format!(
                "node {successor} is not a member that could take the place of node {id}; add it as a learner first"
            )));
        }
        // Among the former voters too, if a change that takes it out was left half done.
        if !membership.voter_ids().any(|voter| voter == id) {
            self.require_present_quorum().await?;
            let learner = BTreeSet::from([id]);
            return self.change(ChangeMembers::RemoveNodes(learner), "removing the learner", patience).await;
        }
        let mut voters = coming_voters(&membership);
        let successor = successor.filter(|successor| !voters.contains(successor));
        if let Some(successor) = successor {
            self.require_caught_up(successor).await?;
        }
        voters.extend(successor);
        voters.remove(&id);
        if voters.is_empty() {
            return Err(Error::Invalid(format!("node {id} is the last voter and can't be removed")));
        }
        self.prepare_for(&voters, force).await?;
        // Only these two, as above.
        let coming = ChangeMembers::AddVoterIds(successor.into_iter().collect());
        let leaving = ChangeMembers::RemoveVoters(BTreeSet::from([id]));
        self.change(ChangeMembers::Batch(vec![coming, leaving]), "removing the voter", patience).await
    }

    async fn change(&self, change: Change, what: &str, patience: Duration) -> Result<(), Error> {
        let changing = || {
            let (raft, change) = (self.node.raft.clone(), change.clone());
            async move { raft.change_membership(change, false).await }
        };
        self.committed(changing, what, patience).await
    }

    /// Proposes `change` and waits until it is committed. It goes on also when nobody waits
    /// any more: a change of the voters takes two steps, and must not end between them.
    ///
    /// A leader can't change the membership before an entry of its own term is
    /// committed, and with it what its predecessor left. Right after an election,
    /// and so after `init`, that takes a moment, which is waited for here.
    pub(crate) async fn committed<T, F>(
        &self,
        change: impl Fn() -> F,
        what: &str,
        patience: Duration,
    ) -> Result<(), Error>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, RaftError<TypeConfig, ClientWriteError<TypeConfig>>>> + Send + 'static,
    {
        let deadline = Instant::now() + CHANGE_TIMEOUT;
        let settled_by = Instant::now() + patience;
        loop {
            let going_on = self.node.runtime.spawn(change());
            let Ok(ended) = tokio::time::timeout_at(deadline, going_on).await else {
                return Err(Error::StillRunning(format!(
                    "{what} did not commit within {CHANGE_TIMEOUT:?}; it goes on and may still do so, see GET /v1/members"
                )));
            };
            match ended.map_err(|error| self.node.internal(error))? {
                Ok(_) => return Ok(()),
                Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(
                    ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_),
                ))) if Instant::now() < settled_by => tokio::time::sleep(POLL).await,
                Err(RaftError::APIError(error)) => return Err(self.change_error(error)),
                Err(RaftError::Fatal(fatal)) => return Err(self.node.internal(fatal)),
            }
        }
    }

    fn change_error(&self, error: ClientWriteError<TypeConfig>) -> Error {
        match error {
            ClientWriteError::ForwardToLeader(forward) => {
                Error::NotLeader { node: self.node.id(), leader: leader_of(forward) }
            }
            ClientWriteError::ChangeMembershipError(
                ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_),
            ) => in_progress(),
            ClientWriteError::ChangeMembershipError(error) => Error::Invalid(error.to_string()),
            ClientWriteError::LogEntryDiscarded(_) => {
                Error::Unknown { reason: "the leader changed while the membership did".to_owned() }
            }
            ClientWriteError::PreconditionFailed(error) => {
                Error::Conflict { code: "membership_change_in_progress", message: error.to_string() }
            }
        }
    }
}

pub(crate) fn in_progress() -> Error {
    Error::Conflict {
        code: "membership_change_in_progress",
        message: "another change of the membership is going on; try again when it is done".to_owned(),
    }
}
