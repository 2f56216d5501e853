//! Changes of the membership, from whichever node they are asked of to the leader.
//!
//! The leader makes one at a time. Another node carries the call there, and to the next leader if that one
//! is deposed on the way. Waiting has limits of its own; what goes on after one says so.

use super::progress::POLL;

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;

use super::Members;
use super::handshake::Introduction;
use super::learners::check_member;
use super::status::STATUS_TIMEOUT;
use super::voters::in_progress;
use crate::NodeId;
use crate::consensus::wait_to_retry;
use crate::error::{Error, RETRY_AFTER};
use crate::openraft_network::forward::{ManageRequest, ManageResponse};

/// Pause before a node that is to be added is asked again who it is.
const NEWCOMER_PAUSE: Duration = Duration::from_millis(200);
/// A leader that is deposed after this long had begun with what it was asked for.
const ON_THE_WAY: Duration = Duration::from_secs(1);

impl Members {
    /// Adds a learner and waits until it has caught up.
    ///
    /// # Errors
    /// [`Error::CatchUp`] when it takes too long: the learner stays and goes on.
    pub(crate) async fn add_learner(
        &self,
        id: NodeId,
        addr: String,
        patience: Duration,
    ) -> Result<(), Error> {
        check_member(id, &addr)?;
        self.manage(ManageRequest::AddLearner { id, addr, votes: false }, patience).await.map(|_| ())
    }

    /// Adds the node at `addr` as a learner, waits until it has caught up, and has it vote then if it
    /// is to. Answers its id, which it is asked for unless it must be `id`.
    ///
    /// # Errors
    /// [`Error::CatchUp`] when it takes too long: the learner stays, goes on, and asks for its vote
    /// itself.
    pub(crate) async fn add_member(
        &self,
        id: Option<NodeId>,
        addr: String,
        votes: bool,
        patience: Duration,
    ) -> Result<NodeId, Error> {
        let id = if let Some(id) = id {
            id
        } else {
            let introduction = self.await_newcomer(&addr, patience).await?;
            // Before its id is compared with those of members: another cluster has the same ones.
            self.check_newcomer(introduction.node_id, &addr, &introduction)?;
            introduction.node_id
        };
        check_member(id, &addr)?;
        self.manage(ManageRequest::AddLearner { id, addr, votes }, patience).await.map(|_| id)
    }

    /// Asks the node at `addr` who it is, which may have been started a moment ago.
    async fn await_newcomer(&self, addr: &str, patience: Duration) -> Result<Introduction, Error> {
        let deadline = Instant::now() + patience;
        loop {
            match self.identify(addr).await {
                Err(Error::Unavailable { .. }) if Instant::now() < deadline => {
                    tokio::time::sleep(NEWCOMER_PAUSE).await;
                }
                // It is not the cluster that is unavailable, and no other node would know better.
                Err(Error::Unavailable { reason, .. }) => return Err(Error::Invalid(reason)),
                answer => return answer,
            }
        }
    }

    /// Makes exactly `voters` the voters.
    ///
    /// # Errors
    /// When the set is empty, names unknown nodes, or no majority of it is
    /// reachable and `force` is off. Also, whatever `force` says, when a quorum needs a voter that may not vote.
    pub(crate) async fn change_membership(
        &self,
        voters: BTreeSet<NodeId>,
        force: bool,
        patience: Duration,
    ) -> Result<(), Error> {
        if voters.is_empty() {
            return Err(Error::Invalid(
                "the set of voters is empty; a cluster needs at least one".to_owned(),
            ));
        }
        self.manage(ManageRequest::ChangeMembership { voters, force }, patience).await.map(|_| ())
    }

    /// Makes a learner that has caught up a voter.
    ///
    /// # Errors
    /// When it is no learner or is too far behind.
    pub(crate) async fn promote(&self, id: NodeId, patience: Duration) -> Result<(), Error> {
        self.manage(ManageRequest::Promote { id }, patience).await.map(|_| ())
    }

    /// Removes a voter or learner. A `successor`, which is a learner that has caught up, gets its
    /// vote in the same change.
    ///
    /// # Errors
    /// When it is no member, is the last voter, or no majority of the rest is
    /// reachable and `force` is off; when the successor can't vote yet, or a quorum needs a voter that may not vote.
    pub(crate) async fn remove_member(
        &self,
        id: NodeId,
        successor: Option<NodeId>,
        force: bool,
        patience: Duration,
    ) -> Result<(), Error> {
        self.manage(ManageRequest::RemoveMember { id, successor, force }, patience).await.map(|_| ())
    }

    /// Carries a management call out here or on the leader.
    pub(super) async fn manage(
        &self,
        request: ManageRequest,
        patience: Duration,
    ) -> Result<ManageResponse, Error> {
        let mut deadline = Instant::now() + patience;
        let end = Instant::now() + 2 * self.longest_change();
        let mut may_be_done = false;
        let mut view = self.consensus.view.clone();
        loop {
            let begun = Instant::now();
            let leader = view.borrow_and_update().leader_addr();
            let answer = match leader {
                Some((id, _)) if id == self.node.id() => self.manage_here(request.clone(), patience).await,
                Some((id, addr)) => self.manage_there(&request, id, &addr).await,
                None => Err(Error::unavailable(format!("node {} knows no leader", self.node.id()))),
            };
            let Err(error) = answer else { return answer };
            if may_be_done && says_done(&request, &error) {
                return Ok(ManageResponse::Done);
            }
            // A leader that was deposed on the way has done all or a part of it. The next one goes on
            // with that, and needs time of its own.
            if matches!(error, Error::NotLeader { .. }) && begun.elapsed() >= ON_THE_WAY {
                may_be_done = true;
                deadline = deadline.max(end.min(Instant::now() + patience));
            }
            let may_retry = matches!(error, Error::NotLeader { .. } | Error::Unavailable { .. });
            // One that leads without a majority refuses too, and Raft logs that as an error each time.
            let has_no_leader = matches!(error, Error::NotLeader { leader: None, .. });
            let is_over = !may_retry || Instant::now() >= deadline;
            if is_over && has_no_leader {
                let reason = "no leader has a majority, which has to agree to this; a majority of the voters must \
                              be running and reachable";
                return Err(Error::unavailable(reason));
            }
            let pause = if has_no_leader { RETRY_AFTER } else { POLL };
            if is_over || wait_to_retry(&mut view, pause, deadline).await.is_none() {
                return Err(error);
            }
        }
    }

    /// Carries a management call out, as the leader unless it is about this node alone.
    pub(crate) async fn manage_here(
        &self,
        request: ManageRequest,
        patience: Duration,
    ) -> Result<ManageResponse, Error> {
        if let ManageRequest::SetWantsPromotion { wanted: seeks } = request {
            return self.seek_vote(seeks).map(|()| ManageResponse::Done);
        }
        self.consensus.require_leadership()?;
        if let ManageRequest::Replication = request {
            return Ok(self.replication());
        }
        // A node asks for this every second until it is taken in, and must not keep operators' changes
        // from their turn meanwhile.
        if let ManageRequest::Admit { id, addr, votes } = &request
            && self.examine(*id, addr, *votes).await?.is_none()
        {
            return Ok(ManageResponse::Done);
        }
        let Ok(_one_at_a_time) = self.changing.try_lock() else {
            return Err(in_progress());
        };
        // The leader holds this lock briefly while it raises the feature level. That is not a conflicting
        // membership change, so the request waits instead of failing.
        let _members = self.joining.lock().await;
        match request {
            ManageRequest::AddLearner { id, addr, votes } => {
                self.add_learner_here(id, &addr, votes, patience).await?;
            }
            ManageRequest::Admit { id, addr, votes } => {
                self.take_in_here(id, &addr, votes, patience).await?;
            }
            ManageRequest::ChangeMembership { voters, force } => {
                self.change_voters_here(voters, force, patience).await?;
            }
            ManageRequest::Promote { id } => self.promote_here(id, patience).await?,
            ManageRequest::RemoveMember { id, successor, force } => {
                self.remove_here(id, successor, force, patience).await?;
            }
            ManageRequest::TransferLeader { to } => {
                return Ok(ManageResponse::Leader(self.transfer_here(to).await?));
            }
            ManageRequest::Replication => return Ok(self.replication()),
            ManageRequest::SetWantsPromotion { wanted: seeks } => self.seek_vote(seeks)?,
            ManageRequest::Fingerprint { .. }
            | ManageRequest::SendState { .. }
            | ManageRequest::Init { .. } => {
                return Err(Error::Invalid("this call is no change of a cluster's members".to_owned()));
            }
        }
        Ok(ManageResponse::Done)
    }

    /// Hands leadership to `to`, or to the most up-to-date other voter.
    ///
    /// # Errors
    /// When there is no such voter or it does not take over in time.
    pub(crate) async fn transfer_leader(
        &self,
        to: Option<NodeId>,
        patience: Duration,
    ) -> Result<NodeId, Error> {
        let answer = self.manage(ManageRequest::TransferLeader { to }, patience).await?;
        let ManageResponse::Leader(id) = answer else {
            return Err(self.node.internal(format!("unexpected answer {answer:?}")));
        };
        Ok(id)
    }

    /// The leader's last index and each member's matching one, if a leader tells.
    pub(crate) async fn known_progress(
        &self,
        patience: Duration,
    ) -> (Option<u64>, Vec<(NodeId, Option<u64>)>) {
        if self.consensus.view().leader.is_none() {
            return (None, Vec::new());
        }
        let asked =
            tokio::time::timeout(STATUS_TIMEOUT, self.manage(ManageRequest::Replication, patience)).await;
        match asked {
            Ok(Ok(ManageResponse::Replication { last_log_index, matched })) => (last_log_index, matched),
            Ok(_) | Err(_) => (None, Vec::new()),
        }
    }
}

/// Tells whether a request that was perhaps carried out before fails because it was.
fn says_done(request: &ManageRequest, error: &Error) -> bool {
    matches!(
        (request, error),
        (ManageRequest::Promote { .. }, Error::Invalid(_))
            | (ManageRequest::RemoveMember { .. }, Error::NotFound(_))
    )
}
