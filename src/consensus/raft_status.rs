//! The cluster as this node sees it, and what it says of it to those who find no leader.

use std::sync::Arc;

use openraft::ServerState;
use openraft::alias::WatchReceiverOf;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::ForwardToLeader;
use openraft::metrics::RaftServerMetrics;
use tokio::sync::watch;

use super::metrics::ConsensusCounters;
use crate::tasks::Handle;
use crate::{NodeId, Raft, StoredMembership, TypeConfig, Vote};

/// The cluster as this node sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct View {
    pub(crate) state: ServerState,
    pub(crate) vote: Vote,
    pub(crate) leader: Option<NodeId>,
    pub(crate) membership: Arc<StoredMembership>,
}

impl View {
    /// The leader's id and peer address, when both are known.
    pub(crate) fn leader_addr(&self) -> Option<(NodeId, String)> {
        let leader = self.leader?;
        let node = self.membership.get_node(&leader)?;
        Some((leader, node.addr.clone()))
    }
}

/// Follows Openraft's metrics, so that a request looks at one small value, and counts leaders.
pub(super) fn follow(
    raft: &Raft,
    runtime: &Handle,
    counters: Arc<ConsensusCounters>,
) -> watch::Receiver<View> {
    let mut metrics = raft.server_metrics();
    let read = |metrics: &WatchReceiverOf<TypeConfig, RaftServerMetrics<TypeConfig>>| {
        let metrics = metrics.borrow_watched();
        View {
            state: metrics.state,
            vote: metrics.vote,
            leader: metrics.current_leader,
            membership: Arc::clone(&metrics.membership_config),
        }
    };
    let (sender, receiver) = watch::channel(read(&metrics));
    runtime.spawn(async move {
        let mut reign = None;
        while metrics.changed().await.is_ok() {
            let now = read(&metrics);
            // A leader that was elected again begins anew.
            if now.leader.is_some() && reign.replace(now.vote) != Some(now.vote) {
                counters.leader_changes.increment();
            }
            sender.send_if_modified(|view| {
                let changed = *view != now;
                *view = now;
                changed
            });
        }
    });
    receiver
}

/// Why `node`, which sees the cluster as `view`, knows no leader.
pub(super) fn why_no_leader(view: &View, node: NodeId) -> String {
    if view.membership.log_id().is_none() && view.membership.nodes().next().is_none() {
        return format!("node {node} is not initialized yet");
    }
    match view.state {
        ServerState::Candidate => "no leader: an election is going on".to_owned(),
        ServerState::Learner | ServerState::Follower | ServerState::Leader | ServerState::Shutdown => {
            "no leader is known; a majority of the voters must be running and reachable".to_owned()
        }
    }
}

pub(crate) fn leader_of(forward: ForwardToLeader<TypeConfig>) -> Option<(NodeId, String)> {
    let addr = forward.leader_node.map(|node| node.addr);
    forward.leader_id.zip(addr)
}
