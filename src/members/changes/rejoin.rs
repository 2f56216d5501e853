//! Admits nodes with an empty data directory to the cluster that this node leads: new nodes, and members that
//! lost their data.
//!
//! Such a node may have forgotten earlier votes and acknowledgements; `vote_guard.rs` describes how it uses
//! the join grant. Only the *current* leader may admit it. Otherwise a leader that was deposed without
//! noticing could regain a quorum through a node that has forgotten the successor. The leader therefore
//! confirms its leadership with a quorum first. The node cannot be part of that quorum, because it rejects
//! Raft messages until it is admitted.

use std::collections::BTreeSet;
use std::sync::Weak;
use std::time::Duration;

use kvorum_core::NodeId;
use kvorum_core::error::Error;
use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::sync::watch;

use super::Changes;
use crate::consensus::raft_status::RaftStatus;
use crate::members::peers::handshake::{HandshakeResponse, handshake_error};
use crate::openraft_network::Transport;
use crate::openraft_network::forward::ForwardError;
use crate::store::data_dir::LogPosition;

/// Interval between rounds. Heartbeats keep reporting the members that have not been readmitted.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Readmits members that report belonging to no cluster. Runs until Raft stops or the node is dropped.
pub(super) async fn run(
    changes: Weak<Changes>,
    transport: Transport,
    mut status: watch::Receiver<RaftStatus>,
) {
    // Members whose failed readmission has already been logged.
    let mut logged = BTreeSet::new();
    loop {
        let empty_members = tokio::select! {
            empty_members = transport.peer_status().uninitialized() => empty_members,
            _ = status.wait_for(|_| false) => return,
        };

        let Some(changes) = changes.upgrade() else { return };
        let membership = changes.consensus.raft_status().membership;
        for id in empty_members {
            // Leadership can be lost while an earlier member is readmitted.
            if changes.consensus.is_leader()
                && let Some(member) = membership.get_node(&id)
            {
                let result = changes.rejoin_if_empty(id, &member.addr).await;
                log_readmission(id, result, &mut logged);
            }
        }

        // Do not keep the node alive while waiting.
        drop(changes);
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Logs the `result` of readmitting member `id`. Warns of a failure only if the member is not in `logged` yet.
fn log_readmission(id: NodeId, result: Result<bool, Error>, logged: &mut BTreeSet<NodeId>) {
    match result {
        Ok(was_empty) => {
            logged.remove(&id);
            if was_empty {
                tracing::warn!(
                    code = "data_dir_lost",
                    node = id,
                    "member lost its data directory; it will receive a full copy and cannot vote until then"
                );
            }
        }
        Err(error) if logged.insert(id) => {
            tracing::warn!(
                code = "member_admission_failed",
                node = id,
                %error,
                "failed to readmit a member with an empty data directory; retrying"
            );
        }
        Err(error) => {
            tracing::debug!(node = id, %error, "still cannot readmit a member with an empty data directory");
        }
    }
}

impl Changes {
    /// Readmits member `id` at `addr` if its data directory is empty. Returns whether it was empty.
    async fn rejoin_if_empty(&self, id: NodeId, addr: &str) -> Result<bool, Error> {
        let peer = self.peers.probe(id, addr).await.map_err(|error| handshake_error(id, &error))?;
        // The report may predate the member's readmission.
        if peer.cluster_id.is_some() {
            return Ok(false);
        }
        self.join_empty_node(&peer, addr).await?;
        Ok(true)
    }

    /// Admits `peer` at `addr` to this node's cluster. Its handshake must have shown an empty data directory.
    pub(super) async fn join_empty_node(&self, peer: &HandshakeResponse, addr: &str) -> Result<(), Error> {
        let not_leader =
            || Error::NotLeader { node: self.node.id(), leader: self.consensus.raft_status().leader_addr() };
        // Confirm leadership after the handshake, so that no earlier incarnation of the node can be part of
        // the quorum.
        self.consensus.read_index.get_as_leader().await.map_err(|error| match error {
            ForwardError::NotLeader { .. } | ForwardError::NotMember => not_leader(),
            ForwardError::Unavailable(reason) | ForwardError::Unknown(reason) => Error::unavailable(reason),
        })?;
        self.node.transport.peer_status().followers.record_empty(peer.node_id);
        let vote = self.node.raft.metrics().borrow_watched().vote;
        let is_leader = vote.is_committed() && vote.leader_id().node_id == self.node.id();
        if !is_leader {
            return Err(not_leader());
        }

        // Read the log end afterwards, so that it covers everything that the node ever acknowledged to this
        // leader.
        let last = self.node.log.end().ok_or_else(not_leader)?;
        let cluster_state = self.node.data.cluster_state().ok_or_else(not_leader)?;
        let log_end = LogPosition { term: vote.leader_id().term, index: last.index };
        self.peers.grant_join(peer, addr, cluster_state.cluster_id, Some(log_end)).await
    }
}
