//! Leadership transfer, on request or before this node is removed or shut down.
//!
//! Openraft stops serving immediately and has the target campaign, so the target must be able to win the
//! election. If no other node takes over, this one campaigns again, provided that the vote guard allows it.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;

use super::Leadership;
use crate::NodeId;
use crate::consensus::raft_status::RaftStatus;
use crate::deadline::millis;
use crate::error::Error;
use crate::members::peers::handshake::HandshakeResponse;
use crate::members::peers::progress::{POLL_INTERVAL, is_caught_up};
use crate::members::peers::quorum::{Availability, Voters};
use crate::openraft_network::connection::ELECTION_RPC_TIMEOUT;
use crate::openraft_network::forward::ManageRequest;

/// Timeout for the target to become ready, and again for it to take over.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);
/// A leader with faster fsyncs than this never gives way for its disk (`slow_disk.rs`).
const SLOW_FSYNC_MS: u64 = 50;

/// Returns whether a certificate with `seconds` of validity left has expired. `None` never expires.
pub(super) fn has_expired(seconds: Option<i64>) -> bool {
    seconds.is_some_and(|seconds| seconds < 0)
}

/// Checks that node `id` could lead the other `voters`, and has applied the log up to `index`.
///
/// # Errors
/// The reason, as a predicate whose subject is the node.
pub(crate) fn check_successor(id: NodeId, voters: &Voters, index: u64) -> Result<&HandshakeResponse, String> {
    let node = voters.get(&id).ok_or("is unreachable, cannot vote yet, or has a stalled disk")?;
    let applied = node.log_progress.ok_or("may have corrupt data")?.applied;
    let cut_off =
        voters.iter().find(|(peer, it)| node.unreachable.contains(peer) || it.unreachable.contains(&id));
    if let Some((peer, _)) = cut_off {
        Err(format!("is not connected to node {peer} in both directions"))
    } else if has_expired(node.cert_expires_in_seconds) {
        Err("has an expired certificate".to_owned())
    } else if node.low_on_disk {
        Err("is low on disk space".to_owned())
    } else if applied < index {
        Err(format!("has not caught up (it has applied entry {applied} of {index})"))
    } else {
        Ok(node)
    }
}

impl Leadership {
    /// Transfers leadership to `to`, or to the best successor. Returns the new leader, which may be a third node.
    pub(crate) async fn transfer_local(&self, to: Option<NodeId>) -> Result<NodeId, Error> {
        let own_id = self.node.id();
        let membership = self.consensus.raft_status().membership;
        let others: BTreeSet<_> = membership.voter_ids().filter(|id| *id != own_id).collect();
        let to = match to {
            Some(to) if to == own_id => return Ok(own_id),
            Some(to) => to,
            None => self.successor_among(&others).await?,
        };
        self.wait_until_ready_to_lead(to).await?;
        // After one election timeout, Openraft would take leadership back from a target with a slow disk.
        let pause = self.node.vote_guard.pause_campaigning();
        let triggered = self.node.raft.trigger().transfer_leader(to).await;
        triggered.map_err(|fatal| Error::Internal { node: own_id, reason: fatal.to_string() })?;
        let mut status = self.consensus.raft_status.clone();
        let deadline = Instant::now() + TRANSFER_TIMEOUT;
        let is_replaced = |status: &RaftStatus| status.leader.is_some_and(|leader| leader != own_id);
        let _ = tokio::time::timeout(ELECTION_RPC_TIMEOUT, status.wait_for(is_replaced)).await;
        drop(pause);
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
        let leader = self.transfer_local(to).await?;
        if let Some(to) = to.filter(|to| *to != leader) {
            return Err(Error::Conflict {
                code: "unreachable_successor",
                message: format!(
                    "node {leader} won the election instead of node {to}; check node {to}, and try again"
                ),
            });
        }
        let status = self.consensus.raft_status();
        if leader == self.node.id() {
            *self.chosen_manually.lock() = Some((Instant::now(), status.vote));
        } else if let Some(member) = status.membership.get_node(&leader) {
            // The new leader takes the branch above. The transfer has succeeded even if it does not respond.
            let request = ManageRequest::TransferLeader { to: Some(leader) };
            let _ = tokio::time::timeout(
                ELECTION_RPC_TIMEOUT,
                self.peers.manage_remote(&request, leader, &member.addr),
            )
            .await;
        }
        Ok(leader)
    }

    /// Returns the most up-to-date node that may vote, preferring nodes with a valid certificate and disk space.
    /// Health breaks ties, and then priority.
    pub(crate) async fn successor_among(&self, voters: &BTreeSet<NodeId>) -> Result<NodeId, Error> {
        if voters.is_empty() {
            return Err(Error::Conflict {
                code: "not_a_voter",
                message: "there is no other voter to transfer leadership to".to_owned(),
            });
        }
        let reachable = self.peers.survey(voters.iter().copied()).await.into_iter();
        let replication = self.node.metrics().replication.unwrap_or_default();
        let best = reachable.max_by_key(|(id, it)| {
            (
                !has_expired(it.cert_expires_in_seconds),
                !it.low_on_disk,
                replication.get(id).copied().flatten(),
                it.log_progress.is_some() && !self.has_slower_disk(it),
                it.leader_priority,
            )
        });
        best.map(|(id, _)| id).ok_or_else(|| Error::Conflict {
            code: "unreachable_successor",
            message: format!(
                "no successor can take over: none of the voters {voters:?} is reachable and able to vote"
            ),
        })
    }

    /// Returns whether the last fsync of `node` was slow, also compared with this node's.
    pub(super) fn has_slower_disk(&self, node: &HandshakeResponse) -> bool {
        node.fsync_ms > SLOW_FSYNC_MS.max(millis(self.node.log.fsync_latency()) * 3 / 2)
    }

    /// Waits until voter `id` is reachable, may vote and has nearly caught up. Writes are blocked during a
    /// transfer, and if the target cannot take over they stay blocked until the next election.
    async fn wait_until_ready_to_lead(&self, id: NodeId) -> Result<(), Error> {
        let deadline = Instant::now() + TRANSFER_TIMEOUT;
        loop {
            self.consensus.require_leadership()?;
            let membership = self.consensus.raft_status().membership;
            if !membership.voter_ids().any(|voter| voter == id) {
                return Err(Error::Conflict {
                    code: "not_a_voter",
                    message: format!("node {id} is not a voter; only a voter can lead"),
                });
            }
            let successor = self.peers.probe_member(id).await.map_err(|error| Error::Conflict {
                code: "unreachable_successor",
                message: format!(
                    "{error}, so it cannot become leader; start it first, or choose another node"
                ),
            })?;
            if has_expired(successor.cert_expires_in_seconds)
                && !has_expired(self.peers.cert_expires_in_seconds())
            {
                return Err(Error::Conflict {
                    code: "unreachable_successor",
                    message: format!(
                        "the certificate of node {id} has expired, so it cannot become leader; renew it \
                         first, or choose another node"
                    ),
                });
            }
            let (last_log_index, matched_index) = self.peers.progress_of(id);
            let purged_index = self.node.metrics().purged.map(|log_id| log_id.index);
            // Purged entries would have to be sent as a snapshot.
            let is_close = matched_index >= purged_index && is_caught_up(matched_index, last_log_index);
            if is_close && matches!(self.peers.availability_of(id).await, Availability::Votes(_)) {
                return Ok(());
            }
            if Instant::now() >= deadline {
                return Err(Error::CatchUp {
                    message: format!(
                        "node {id} is too far behind to become leader; wait until it has caught up, or \
                         choose another node"
                    ),
                    matched_index,
                    last_log_index,
                });
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Transfers leadership before a shutdown, if this node is the leader and another voter can take over. A
    /// failure is only logged.
    pub async fn resign(&self) {
        if !self.consensus.is_leader() {
            return;
        }
        match self.transfer_local(None).await {
            Ok(id) => tracing::info!(leader = id, "transferred leadership"),
            Err(error) => tracing::info!(%error, "stopping without transferring leadership"),
        }
    }
}
