//! Changes to the set of voters. Runs on the leader.
//!
//! Each change is validated before it is proposed: the nodes that it names exist and respond, and a quorum of
//! the voters can vote (`peers/quorum.rs`). A leader that is being removed transfers leadership first.

use kvorum_api::ErrorCode;
use kvorum_core::NodeId;
use kvorum_core::auth::Principal;
use kvorum_core::command::{MemberChange, OutcomeResult, Write};
use kvorum_core::error::Error;
use tokio::time::Instant;

use std::collections::BTreeSet;

use futures_util::future::join_all;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::raft::Precondition;
use openraft::{ChangeMembers, ServerState};

use super::Changes;
use crate::consensus::raft_status::{RaftStatus, leader_of};
use crate::members::peers::admin_rpc::CHANGE_TIMEOUT;
use crate::members::peers::progress::{POLL_INTERVAL, is_caught_up, is_switchover, target_voters};
use crate::members::peers::quorum::Availability;
use crate::{Member, Raft, StoredMembership, TypeConfig};

type Change = ChangeMembers<NodeId, Member>;

impl Changes {
    pub(crate) async fn change_voters_local(
        &self,
        voters: BTreeSet<NodeId>,
        force: bool,
    ) -> Result<(), Error> {
        let change = ChangeMembers::ReplaceAllVoters(voters.clone());
        self.change_voters(change, &voters, force, "changing the membership").await
    }

    /// Validates and commits `change`, which results in `voters`.
    async fn change_voters(
        &self,
        change: Change,
        voters: &BTreeSet<NodeId>,
        force: bool,
        what: &str,
    ) -> Result<(), Error> {
        self.prepare_voter_change(voters, force).await?;
        tokio::select! {
            biased;
            result = self.change(change, what) => result,
            Some(()) = self.confirm_own_removal(voters) => Ok(()),
        }
    }

    /// Waits until this node has been deposed after proposing the configuration `voters`, which excludes it,
    /// and one of them has committed that configuration. Returns `None` if Raft stops.
    ///
    /// The new voters can elect a leader as soon as they have the entry. That leader does not replicate to this
    /// node, so Openraft would never report the commit here.
    async fn confirm_own_removal(&self, voters: &BTreeSet<NodeId>) -> Option<()> {
        let is_deposed = |status: &RaftStatus| {
            status.state != ServerState::Leader
                && status.membership.get_node(&self.node.id()).is_none()
                && status.membership.voter_ids().eq(voters.iter().copied())
        };
        let mut status = self.consensus.raft_status.clone();
        let index = (*status.wait_for(is_deposed).await.ok()?.membership.log_id())?.index;

        // Ask the new voters until one of them has applied the configuration.
        loop {
            let handshakes = join_all(voters.iter().map(|id| self.peers.probe_member(*id))).await;
            // If the entry was lost, the new leader completes the joint configuration at a later index.
            let is_committed = handshakes
                .into_iter()
                .flatten()
                .filter(|peer| peer.cluster_id == self.node.cluster_id())
                .filter(|peer| peer.membership.as_ref().is_none_or(|it| it.voters.iter().eq([voters])))
                .filter_map(|peer| peer.log_progress)
                .any(|progress| (index..=progress.applied).contains(&progress.members));
            if is_committed {
                return Some(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Checks that `voters` can form a quorum, and transfers leadership if this node is not among them.
    async fn prepare_voter_change(&self, voters: &BTreeSet<NodeId>, force: bool) -> Result<(), Error> {
        let membership = self.consensus.raft_status().membership;
        let unknown: Vec<_> = voters.iter().filter(|id| membership.get_node(id).is_none()).collect();
        if !unknown.is_empty() {
            return Err(Error::Invalid(format!(
                "unknown nodes {unknown:?}: add them as learners first (POST /add-learner)"
            )));
        }
        self.peers.require_quorums(Some(voters), force).await?;
        if !voters.contains(&self.node.id()) {
            self.transfer_before_leaving(voters).await?;
        }
        Ok(())
    }

    /// Transfers leadership to a remaining voter and returns [`Error::NotLeader`], so that the caller retries
    /// the change on the new leader.
    async fn transfer_before_leaving(&self, voters: &BTreeSet<NodeId>) -> Result<(), Error> {
        let remaining = &self.leadership.other_voters() & voters;
        if remaining.is_empty() {
            // No current voter remains. Joint consensus lets this leader finish the change and then step
            // down.
            return Ok(());
        }
        self.leadership.transfer(remaining).await?;
        Err(Error::NotLeader { node: self.node.id(), leader: self.consensus.raft_status().leader_addr() })
    }

    pub(crate) async fn promote_local(&self, id: NodeId) -> Result<(), Error> {
        let membership = self.consensus.raft_status().membership;
        let mut voters = target_voters(&membership);
        if voters.contains(&id) {
            return Err(Error::Invalid(format!("node {id} is already a voter")));
        }
        if membership.get_node(&id).is_none() {
            return Err(Error::NotFound(format!("node {id} is not a member; add it as a learner first")));
        }
        self.require_caught_up(id).await?;
        voters.insert(id);
        // Add only this voter: an interrupted change may have completed since the membership was read.
        let change = ChangeMembers::AddVoterIds(BTreeSet::from([id]));
        self.change_voters(change, &voters, false, "promoting the learner").await
    }

    /// Checks that a learner is reachable and has caught up. Otherwise its promotion would make the quorum
    /// depend on more of the other voters.
    async fn require_caught_up(&self, id: NodeId) -> Result<(), Error> {
        let (last_log_index, matched_index) = self.peers.progress_of(id);
        let availability = if is_caught_up(matched_index, last_log_index) {
            self.peers.availability_of(id).await
        } else {
            Availability::CannotVote
        };
        let blocker = match availability {
            Availability::Votes(_) => return Ok(()),
            Availability::CannotVote => "is still catching up; promote it once it has caught up",
            Availability::Unreachable => "is unreachable; start it first",
        };
        Err(Error::CatchUp { message: format!("learner {id} {blocker}"), matched_index, last_log_index })
    }

    /// Returns a learner that awaits promotion and has caught up.
    pub(super) async fn promotable(&self) -> Option<NodeId> {
        // An entry that is not applied yet may end its intent.
        if *self.consensus.raft_status().membership.log_id() > self.node.state_machine.applied_log_id() {
            return None;
        }
        let check = async |id| self.require_caught_up(id).await.is_ok().then_some(id);
        join_all(self.peers.awaiting_promotion().into_iter().map(check)).await.into_iter().flatten().next()
    }

    /// Removes a member, and promotes `successor` in its place, or else a learner that awaits promotion.
    ///
    /// Doing both in one change is the safe way to replace a dead member. The old and new voter sets have the
    /// same size, so every old quorum without the dead member is also a new quorum. The members that form a
    /// quorum now therefore do so at every step: no step waits for the dead member or the new one, and
    /// another failure does no more harm than it would now. Promoting first would give four voters with a
    /// quorum of three, which needs every live voter.
    pub(crate) async fn remove_local(
        &self,
        id: NodeId,
        successor: Option<NodeId>,
        force: bool,
    ) -> Result<(), Error> {
        let membership = self.consensus.raft_status().membership;
        if membership.get_node(&id).is_none() {
            // It may be pending. The caller's lock keeps it from being admitted meanwhile.
            let term = self.leader_term()?;
            self.commit_member_change(MemberChange::Remove { id, term }).await?;
            // If another leader has appended the change, it was a no-op, and the request is retried.
            if self.leader_term()? != term {
                return Err(Error::unavailable(format!("the leader changed before node {id} was removed")));
            }
            return Ok(());
        }

        if let Some(successor) = successor
            && (successor == id || membership.get_node(&successor).is_none())
        {
            return Err(Error::Invalid(format!(
                "node {successor} is not a member that could replace node {id}; add it as a learner first"
            )));
        }

        // Removing a learner changes no quorum. The old voters of an interrupted change still count as voters here.
        if !membership.voter_ids().any(|voter| voter == id) {
            self.peers.require_current_quorum().await?;
            let learner = BTreeSet::from([id]);
            return self.change(ChangeMembers::RemoveNodes(learner), "removing the learner").await;
        }

        // Choose the learner, if any, that becomes a voter in the same change.
        let mut voters = target_voters(&membership);
        let successor = match successor {
            Some(successor) if !voters.contains(&successor) => {
                self.require_caught_up(successor).await?;
                Some(successor)
            }
            None if voters.len() > 1 && membership.membership().get_joint_config().len() == 1 => {
                self.promotable().await
            }
            Some(_) | None => None,
        };
        voters.extend(successor);
        voters.remove(&id);
        if voters.is_empty() {
            return Err(Error::Invalid(format!("node {id} is the last voter and cannot be removed")));
        }

        // Change only these two nodes, as in `promote_local`.
        let adding = ChangeMembers::AddVoterIds(successor.into_iter().collect());
        let removing = ChangeMembers::RemoveVoters(BTreeSet::from([id]));
        let change = ChangeMembers::Batch(vec![adding, removing]);
        self.change_voters(change, &voters, force, "removing the voter").await
    }

    async fn change(&self, change: Change, what: &str) -> Result<(), Error> {
        // Any change would also complete an interrupted switchover, and remove the old voters. Only the
        // repetition of a change that replaces all voters may mean that.
        let membership = self.consensus.raft_status().membership;
        if is_switchover(&membership) && change != Change::ReplaceAllVoters(target_voters(&membership)) {
            return Err(in_progress());
        }
        self.commit_change(|raft| async move { raft.change_membership(change, false).await }, what).await
    }

    /// Commits `change` unless another one has replaced the membership `base`.
    pub(super) async fn change_if(
        &self,
        base: &StoredMembership,
        change: Change,
        what: &str,
    ) -> Result<(), Error> {
        let last_membership_log_id = *base.log_id();
        let unchanged = Precondition::LastMembershipLogId { last_membership_log_id };
        self.commit_change(
            |raft| async move { raft.change_membership_if(change, false, [unchanged]).await },
            what,
        )
        .await
    }

    /// Proposes `change` and waits until it is committed. The change continues if the caller is dropped,
    /// because a voter change has two steps and must not stop between them.
    ///
    /// A leader cannot change the membership until it has committed an entry of its own term, and with it its
    /// predecessor's entries. This takes a moment after an election, including after `init`, so the change is
    /// retried until the request timeout.
    pub(crate) async fn commit_change<T, F>(
        &self,
        change: impl FnOnce(Raft) -> F + Clone,
        what: &str,
    ) -> Result<(), Error>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, RaftError<TypeConfig, ClientWriteError<TypeConfig>>>> + Send + 'static,
    {
        let retry_until = Instant::now() + self.node.request_timeout();

        // Openraft logs an error for each attempt that is too early.
        let is_new_leader = || {
            let metrics = self.node.metrics();
            let committed_term = metrics.local_committed.map(|log_id| log_id.leader_id.term);
            metrics.state == ServerState::Leader && committed_term < Some(metrics.current_term)
        };
        while is_new_leader() && Instant::now() < retry_until {
            tokio::time::sleep(POLL_INTERVAL).await;
        }

        // The change runs in a task of its own, which neither the timeout nor the caller cancels.
        let deadline = Instant::now() + CHANGE_TIMEOUT;
        loop {
            let task = self.node.runtime.spawn(change.clone()(self.node.raft.clone()));
            let Ok(joined) = tokio::time::timeout_at(deadline, task).await else {
                return Err(Error::StillRunning(format!(
                    "{what} did not commit within {CHANGE_TIMEOUT:?}; it is still running and may yet commit, see `kvorum member list` or `etcdctl member list`"
                )));
            };
            match joined.map_err(|error| self.node.internal(error))? {
                Ok(_) => return Ok(()),
                Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(
                    ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_),
                ))) if Instant::now() < retry_until => tokio::time::sleep(POLL_INTERVAL).await,
                Err(RaftError::APIError(error)) => return Err(self.change_error(error)),
                Err(RaftError::Fatal(fatal)) => return Err(self.node.internal(fatal)),
            }
        }
    }

    /// Returns the term in which this node leads. A change that relies on this leader's locks carries it, because
    /// the write would be forwarded to the next leader.
    pub(super) fn leader_term(&self) -> Result<u64, Error> {
        let term = self.consensus.raft_status().vote.leader_id.term;
        self.consensus.require_leadership().map(|()| term)
    }

    /// Commits `change`, and fails if apply rejects it.
    pub(super) async fn commit_member_change(&self, change: MemberChange) -> Result<(), Error> {
        let outcome = self.consensus.commit_internal(Write::Member(change)).await?;
        if let OutcomeResult::Rejected(rejection) = outcome.result {
            return Err(self.node.rejection_error(rejection, &Principal::Operator, outcome.revision));
        }
        Ok(())
    }

    fn change_error(&self, error: ClientWriteError<TypeConfig>) -> Error {
        match error {
            ClientWriteError::ForwardToLeader(forward) => {
                Error::NotLeader { node: self.node.id(), leader: leader_of(forward) }
            }
            ClientWriteError::ChangeMembershipError(
                ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_),
            )
            | ClientWriteError::PreconditionFailed(_) => in_progress(),
            ClientWriteError::ChangeMembershipError(error) => Error::Invalid(error.to_string()),
            ClientWriteError::LogEntryDiscarded(_) => {
                Error::Unknown { reason: "the leader changed during the membership change".to_owned() }
            }
        }
    }
}

pub(crate) fn in_progress() -> Error {
    Error::Conflict {
        code: ErrorCode::MembershipChangeInProgress,
        message: "another membership change is in progress; try again when it is done".to_owned(),
    }
}
