//! This node's Raft status (role, vote, leader, membership), and the explanation given when there is no
//! leader.

use std::sync::Arc;

use kvorum_core::NodeId;
use openraft::ServerState;
use openraft::alias::WatchReceiverOf;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{Fatal, ForwardToLeader};
use openraft::metrics::RaftServerMetrics;
use tokio::sync::watch;

use super::metrics::ConsensusCounters;
use crate::tasks::Handle;
use crate::{Raft, StoredMembership, TypeConfig, Vote};

/// This node's role, vote, leader and membership, as last reported by Openraft.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RaftStatus {
    pub(crate) state: ServerState,
    pub(crate) vote: Vote,
    pub(crate) leader: Option<NodeId>,
    pub(crate) membership: Arc<StoredMembership>,
}

impl RaftStatus {
    /// Returns the leader's id and peer address, if both are known.
    pub(crate) fn leader_addr(&self) -> Option<(NodeId, String)> {
        let leader = self.leader?;
        let node = self.membership.get_node(&leader)?;
        Some((leader, node.addr.clone()))
    }
}

/// Mirrors Openraft's metrics into one small value that is cheap for requests to read, and counts leader
/// changes.
pub(super) fn watch_raft_status(
    raft: &Raft,
    runtime: &Handle,
    counters: Arc<ConsensusCounters>,
) -> watch::Receiver<RaftStatus> {
    let mut metrics = raft.server_metrics();
    let read = |metrics: &WatchReceiverOf<TypeConfig, RaftServerMetrics<TypeConfig>>| {
        let metrics = metrics.borrow_watched();
        RaftStatus {
            state: metrics.state,
            vote: metrics.vote,
            leader: metrics.current_leader,
            membership: Arc::clone(&metrics.membership_config),
        }
    };
    let (sender, receiver) = watch::channel(read(&metrics));

    runtime.spawn(async move {
        let mut leader_vote = None;
        while metrics.changed().await.is_ok() {
            let now = read(&metrics);
            // Re-election of the same leader counts as a change.
            if now.leader.is_some() && leader_vote.replace(now.vote) != Some(now.vote) {
                counters.leader_changes.increment();
            }

            // A follower's metrics change with every heartbeat, which must not wake the receivers
            // (`testing/upstream/openraft-server-metrics-change-with-every-heartbeat.sh`).
            sender.send_if_modified(|status| {
                let changed = *status != now;
                *status = now;
                changed
            });
        }
    });
    receiver
}

/// Explains why `node`, given its Raft status, has no leader.
pub(super) fn no_leader_reason(status: &RaftStatus, node: NodeId) -> String {
    if status.membership.log_id().is_none() && status.membership.nodes().next().is_none() {
        return format!("node {node} is not initialized yet");
    }
    match status.state {
        ServerState::Candidate => "no leader: an election is in progress".to_owned(),
        ServerState::Learner | ServerState::Follower | ServerState::Leader | ServerState::Shutdown => {
            "no leader is known; a majority of the voters must be running and reachable".to_owned()
        }
    }
}

/// Explains to a client why the leader's Raft no longer runs. The node logs the details of a failure as it exits.
pub(super) fn describe_fatal(fatal: &Fatal<TypeConfig>) -> String {
    let reason = if matches!(fatal, Fatal::Stopped) {
        "the leader is stopping"
    } else {
        "the leader has failed; see its log"
    };
    reason.to_owned()
}

pub(crate) fn leader_of(forward: ForwardToLeader<TypeConfig>) -> Option<(NodeId, String)> {
    let addr = forward.leader_node.map(|node| node.addr);
    forward.leader_id.zip(addr)
}
