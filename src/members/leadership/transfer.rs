//! The mechanics of a leadership transfer.
//!
//! Openraft stops serving immediately and has the target campaign, so the target must be able to win the
//! election. If no other node takes over, this one campaigns again, provided that the vote guard allows it.
//! That needs Openraft 0.10.2 (`testing/upstream/openraft-failed-transfer-is-never-abandoned.sh`).

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use kvorum_api::ErrorCode;
use kvorum_core::NodeId;
use kvorum_core::error::Error;
use tokio::time::Instant;

use super::Leadership;
use super::policy::{Reason, View};
use crate::consensus::raft_status::RaftStatus;
use crate::deadline::millis;
use crate::members::peers::progress::{CAUGHT_UP_LAG, POLL_INTERVAL, is_caught_up};
use crate::openraft_network::connection::ELECTION_RPC_TIMEOUT;
use crate::openraft_network::forward::ManageRequest;

/// Timeout for the target to become ready, and again for it to take over.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a better successor may take to catch up, while a worse one has.
const CATCH_UP_GRACE: Duration = Duration::from_millis(300);

/// Returns the error for a transfer or a switchover that has no fit target.
pub(crate) fn unfit(message: String) -> Error {
    Error::Conflict { code: ErrorCode::UnreachableSuccessor, message }
}

impl Leadership {
    /// Returns the voters other than this node.
    pub(crate) fn other_voters(&self) -> BTreeSet<NodeId> {
        self.consensus.raft_status().membership.voter_ids().filter(|id| *id != self.node.id()).collect()
    }

    /// Queries the `candidates`, and returns what the policy needs to know.
    pub(crate) async fn view(&self, candidates: impl IntoIterator<Item = NodeId>) -> View {
        let peers = self.peers.survey(candidates).await;
        // If no node is intact, a corrupt one may be the last copy, which does not refuse.
        let mut suspects: Vec<_> = peers.keys().copied().collect();
        let is_any_intact = self.node.is_healthy() || peers.values().any(|it| it.log_progress.is_some());
        suspects.retain(|id| is_any_intact && peers.get(id).is_some_and(|it| it.log_progress.is_none()));
        let quarantined = suspects.into_iter().map(async |id| self.peers.is_corrupt(id).await.then_some(id));
        View {
            quarantined: join_all(quarantined).await.into_iter().flatten().collect(),
            id: self.node.id(),
            membership: self.consensus.raft_status().membership.membership().clone(),
            fsync_ms: millis(self.node.log.fsync_latency()),
            cert_expires_in_seconds: self.peers.cert_expires_in_seconds(),
            matched: self.peers.matched(),
            peers,
        }
    }

    /// Returns the best of `candidates` that may take over for `reason`.
    pub(super) async fn choose(&self, reason: Reason, candidates: BTreeSet<NodeId>) -> Result<NodeId, Error> {
        if candidates.is_empty() {
            let message = "there is no other voter to transfer leadership to".to_owned();
            return Err(Error::Conflict { code: ErrorCode::NotAVoter, message });
        }
        let end = self.node.metrics().last_log_index;
        let deadline = Instant::now() + CATCH_UP_GRACE;
        let mut view = self.view(candidates).await;
        loop {
            // A follower that steadily lags reaches any fixed index, but would not be ready to lead.
            let recent = self.node.metrics().last_log_index.map(|last| last.saturating_sub(CAUGHT_UP_LAG));
            let best = view.choose(reason, end.max(recent));
            if best == view.choose(reason, None) || Instant::now() >= deadline {
                return best.map_err(|why| unfit(format!("no successor can take over: {why}")));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
            view.matched = self.peers.matched();
        }
    }

    /// Transfers leadership to the best of `candidates`. Returns the new leader, which may be a third node.
    ///
    /// # Errors
    /// [`Error::Conflict`] if none may take over, [`Error::CatchUp`] if the best is too far behind, and
    /// [`Error::StillRunning`] if it does not take over in time.
    pub(crate) async fn transfer(&self, candidates: BTreeSet<NodeId>) -> Result<NodeId, Error> {
        self.transfer_to(self.choose(Reason::Resignation, candidates).await?).await
    }

    /// Transfers leadership for `reason`, if this node leads and another voter may take over. The result is only
    /// logged.
    pub(crate) async fn resign(&self, reason: Reason) {
        if self.consensus.is_leader() && !self.other_voters().is_empty() {
            match self.choose(reason, self.other_voters()).await {
                Ok(to) => _ = self.give_way(to).await,
                Err(error) => tracing::warn!(code = "leader_transfer_failed", %error, "found no successor"),
            }
        }
    }

    /// Transfers leadership to `to`, and logs the result. Returns whether the transfer was started: a faulty node may
    /// never learn whether it has succeeded.
    pub(super) async fn give_way(&self, to: NodeId) -> bool {
        let result = self.transfer_to(to).await;
        match &result {
            Ok(leader) => tracing::info!(leader, "transferred leadership"),
            Err(error) => {
                tracing::warn!(code = "leader_transfer_failed", to, %error, "failed to transfer leadership");
            }
        }
        matches!(result, Ok(_) | Err(Error::StillRunning(_)))
    }

    async fn transfer_to(&self, to: NodeId) -> Result<NodeId, Error> {
        let own_id = self.node.id();
        // Without the lock, so that a target that is behind does not hold up a stop.
        self.wait_until_ready_to_lead(to).await?;
        let guard = self.transfer_lock.lock().await;
        self.consensus.require_leadership()?;

        // After one election timeout, Openraft would take leadership back from a target with a slow disk.
        let pause = self.node.vote_guard.pause_campaigning();
        let triggered = self.node.raft.trigger().transfer_leader(to).await;
        triggered.map_err(|fatal| self.node.internal(fatal))?;

        // The lock and the pause last only as long as the target's vote request may take. The wait for a new leader
        // continues without them.
        let mut status = self.consensus.raft_status.clone();
        let deadline = Instant::now() + TRANSFER_TIMEOUT;
        let is_replaced = |status: &RaftStatus| status.leader.is_some_and(|leader| leader != own_id);
        let _ = tokio::time::timeout(ELECTION_RPC_TIMEOUT, status.wait_for(is_replaced)).await;
        drop((pause, guard));
        match tokio::time::timeout_at(deadline, status.wait_for(is_replaced)).await {
            Ok(Ok(status)) => Ok(status.leader.unwrap_or(to)),
            Ok(Err(_)) => Err(Error::Internal { node: own_id, reason: "Raft has stopped".to_owned() }),
            Err(_) => Err(Error::StillRunning(format!(
                "node {to} did not become leader within {TRANSFER_TIMEOUT:?}; it may be down or behind"
            ))),
        }
    }

    /// Transfers leadership at an operator's request, and fails if another node than `to` takes over. The new
    /// leader then disregards priorities for a while.
    pub(crate) async fn transfer_manually(&self, to: Option<NodeId>) -> Result<NodeId, Error> {
        let leader = match to {
            Some(to) if to == self.node.id() => to,
            Some(to) => self.transfer_to(to).await?,
            None => self.transfer(self.other_voters()).await?,
        };
        if let Some(to) = to.filter(|to| *to != leader) {
            return Err(unfit(format!(
                "node {leader} won the election instead of node {to}; check node {to}, and try again"
            )));
        }
        let status = self.consensus.raft_status();
        if leader == self.node.id() {
            *self.chosen_manually.lock() = Some((Instant::now(), status.vote));
        } else if let Some(member) = status.membership.get_node(&leader) {
            // The new leader takes the branch above. The transfer has succeeded even if it does not respond.
            let request = ManageRequest::TransferLeader { to: Some(leader) };
            let request = self.peers.manage_remote(&request, leader, &member.addr);
            let _ = tokio::time::timeout(ELECTION_RPC_TIMEOUT, request).await;
        }
        Ok(leader)
    }

    /// Waits until voter `id` is reachable, may vote and has nearly caught up. Writes are blocked during a
    /// transfer, and if the target cannot take over they stay blocked until the next election.
    async fn wait_until_ready_to_lead(&self, id: NodeId) -> Result<(), Error> {
        let deadline = Instant::now() + TRANSFER_TIMEOUT;
        loop {
            self.consensus.require_leadership()?;
            if !self.other_voters().contains(&id) {
                let message = format!("node {id} is not a voter; only a voter can lead");
                return Err(Error::Conflict { code: ErrorCode::NotAVoter, message });
            }

            // A target that is unhealthy or does not respond is rejected at once. One that is behind, cannot vote yet
            // or has a stalled disk gets until the deadline.
            let reject =
                |why| unfit(format!("{why}, so it cannot become leader; fix that, or choose another node"));
            let view = self.view([id]).await;
            let (last_log_index, matched_index) = self.peers.progress_of(id);
            if view.peers.contains_key(&id) {
                view.check(id, Reason::Resignation).map_err(|why| reject(format!("node {id} {why}")))?;
                // Purged entries would have to be sent as a snapshot.
                let purged_index = self.node.metrics().purged.map(|log_id| log_id.index);
                if matched_index >= purged_index && is_caught_up(matched_index, last_log_index) {
                    return Ok(());
                }
            } else if let Err(error) = self.peers.probe_member(id).await {
                return Err(reject(error.to_string()));
            }

            if Instant::now() >= deadline {
                let message = format!("node {id} is too far behind to lead; wait, or choose another node");
                return Err(Error::CatchUp { message, matched_index, last_log_index });
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
