//! Membership changes, from the node that receives the request to the leader that executes it.
//!
//! The leader executes one change at a time. Other nodes forward the request, and retry on the next leader
//! after a failover. Each wait has its own timeout, and the error says if the operation continues after it.

use std::time::Duration;

use kvorum_core::NodeId;
use kvorum_core::error::{Error, RETRY_AFTER};
use tokio::time::Instant;

use super::Changes;
use super::learners::check_member;
use super::voters::in_progress;
use crate::consensus::wait_to_retry;
use crate::members::peers::handshake::HandshakeResponse;
use crate::members::peers::progress::POLL_INTERVAL;
use crate::openraft_network::forward::{ManageRequest, ManageResponse};

/// How long a status request waits for the leader to report the replication progress.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(1);
/// Backoff between handshakes with a node that is being added.
const HANDSHAKE_BACKOFF: Duration = Duration::from_millis(200);
/// If a request fails with `NotLeader` after this long, the deposed leader may have started executing it.
const MAY_HAVE_STARTED_AFTER: Duration = Duration::from_secs(1);

impl Changes {
    /// Adds the node at `addr` as a learner, waits until it has caught up, and promotes it if `votes` is set.
    /// Returns its id, which is fetched from the node unless `id` is given.
    ///
    /// # Errors
    /// [`Error::CatchUp`] on timeout. The learner remains a member, keeps catching up, and is promoted later.
    /// So it is after [`Error::Conflict`] with `no_quorum`, if its promotion waits for a voter.
    pub(crate) async fn add_member(
        &self,
        id: Option<NodeId>,
        addr: String,
        votes: bool,
        timeout: Duration,
    ) -> Result<NodeId, Error> {
        let id = if let Some(id) = id {
            id
        } else {
            let handshake = self.await_new_node(&addr, timeout).await?;
            // Check the cluster before comparing ids, because another cluster may use the same node ids.
            self.check_new_node(handshake.node_id, &addr, &handshake)?;
            handshake.node_id
        };
        check_member(id, &addr)?;
        self.manage(ManageRequest::AddLearner { id, addr, votes }, timeout).await.map(|_| id)
    }

    /// Identifies the node at `addr`, retrying in case it is still starting.
    async fn await_new_node(&self, addr: &str, timeout: Duration) -> Result<HandshakeResponse, Error> {
        let deadline = Instant::now() + timeout;
        loop {
            match self.peers.identify(addr).await {
                Err(Error::Unavailable { .. }) if Instant::now() < deadline => {
                    tokio::time::sleep(HANDSHAKE_BACKOFF).await;
                }
                // The cluster itself is available, so retrying on another node would not help.
                Err(Error::Unavailable { reason, .. }) => return Err(Error::Invalid(reason)),
                result => return result,
            }
        }
    }

    /// Executes a management request on the leader, forwarding it if necessary.
    pub(crate) async fn manage(
        &self,
        request: ManageRequest,
        timeout: Duration,
    ) -> Result<ManageResponse, Error> {
        let mut deadline = Instant::now() + timeout;
        let final_deadline = Instant::now() + 2 * self.peers.max_change_duration();
        let mut may_be_done = false;
        let mut status = self.consensus.raft_status.clone();

        loop {
            let started = Instant::now();
            let leader = status.borrow_and_update().leader_addr();
            let result = match leader {
                Some((id, _)) if id == self.node.id() => self.manage_local(request.clone()).await,
                Some((id, addr)) => self.peers.manage_remote(&request, id, &addr).await,
                None => Err(Error::unavailable(format!("node {} has no known leader", self.node.id()))),
            };
            let Err(error) = result else { return result };
            if may_be_done && indicates_already_done(&request, &error) {
                return Ok(ManageResponse::Done);
            }

            // The deposed leader may have executed some or all of the request. Extend the deadline so that
            // the next leader can finish it.
            if matches!(error, Error::NotLeader { .. }) && started.elapsed() >= MAY_HAVE_STARTED_AFTER {
                may_be_done = true;
                deadline = deadline.max(final_deadline.min(Instant::now() + timeout));
            }

            // Retry until the deadline while the leader is changing or unavailable.
            let may_retry = matches!(error, Error::NotLeader { .. } | Error::Unavailable { .. });
            let has_no_leader = matches!(error, Error::NotLeader { leader: None, .. });
            let is_final = !may_retry || Instant::now() >= deadline || self.consensus.is_cut_off();
            if is_final && has_no_leader {
                let reason = "no leader has a quorum to commit this change; a majority of the voters must \
                              be running and reachable";
                return Err(Error::unavailable(reason));
            }

            // A leader without a quorum also rejects the request, and Openraft logs an error each time, so back off
            // longer.
            let backoff = if has_no_leader { RETRY_AFTER } else { POLL_INTERVAL };
            if is_final || wait_to_retry(&mut status, backoff, deadline).await.is_none() {
                return Err(error);
            }
        }
    }

    /// Executes a management request on this node, which must be the leader.
    pub(crate) async fn manage_local(&self, request: ManageRequest) -> Result<ManageResponse, Error> {
        self.consensus.require_leadership()?;
        if let ManageRequest::Replication = request {
            return Ok(self.peers.replication());
        }

        // A joining node sends this request every second until it is admitted. Check it before taking the
        // lock, so that it does not block operators' changes.
        // A member that has lost its data directory sends it too, and keeps its role whatever it asks for.
        if let ManageRequest::Join { id, addr, .. } = &request
            && self.check_join(*id, addr, false).await?.is_none()
        {
            return Ok(ManageResponse::Done);
        }

        // Only one change runs at a time.
        let Ok(change_guard) = self.change_lock.try_lock() else {
            return Err(in_progress());
        };
        // The leader holds this lock briefly for its own work. That is not a conflicting membership change, so
        // the request waits instead of failing.
        let membership_guard = self.leadership.membership_lock.lock().await;
        self.consensus.require_leadership()?;

        match request {
            ManageRequest::AddLearner { id, addr, votes } => {
                self.join_local(id, &addr, votes).await?;
                // A learner that is slow, or has died, must not hold up other changes, such as its own removal.
                drop((change_guard, membership_guard));
                self.wait_caught_up(id, votes).await?;
                if votes {
                    self.wait_until_promoted(id).await?;
                }
            }
            ManageRequest::Join { id, addr, votes } => self.join_local(id, &addr, votes).await?,
            ManageRequest::ChangeMembership { voters, force } => {
                self.change_voters_local(voters, force).await?;
            }
            ManageRequest::Switchover { voters } => {
                return self.switchover_local(&voters).await.map(ManageResponse::Leader);
            }
            ManageRequest::Promote { id } => self.promote_local(id).await?,
            ManageRequest::RemoveMember { id, successor, force } => {
                self.remove_local(id, successor, force).await?;
            }
            ManageRequest::TransferLeader { to } => {
                return Ok(ManageResponse::Leader(self.leadership.transfer_manually(to).await?));
            }
            ManageRequest::FinalizeUpgrade => {
                return self.raise_feature_level(true).await.map(ManageResponse::FeatureLevel);
            }
            ManageRequest::Replication
            | ManageRequest::Fingerprint { .. }
            | ManageRequest::SendState { .. }
            | ManageRequest::Init { .. } => {
                return Err(Error::Invalid("this request is not a membership change".to_owned()));
            }
        }
        Ok(ManageResponse::Done)
    }

    /// Returns the leader's last log index and each member's match index, if a leader responds.
    pub(crate) async fn known_progress(&self) -> (Option<u64>, Vec<(NodeId, Option<u64>)>) {
        if self.consensus.raft_status().leader.is_none() {
            return (None, Vec::new());
        }
        let request = self.manage(ManageRequest::Replication, PROGRESS_TIMEOUT);
        match tokio::time::timeout(PROGRESS_TIMEOUT, request).await {
            Ok(Ok(ManageResponse::Replication { last_log_index, matched })) => (last_log_index, matched),
            Ok(_) | Err(_) => (None, Vec::new()),
        }
    }
}

/// Returns whether `error` indicates that an earlier attempt of `request` already succeeded.
fn indicates_already_done(request: &ManageRequest, error: &Error) -> bool {
    matches!(
        (request, error),
        (ManageRequest::Promote { .. }, Error::Invalid(_))
            | (ManageRequest::RemoveMember { .. }, Error::NotFound(_))
    )
}
