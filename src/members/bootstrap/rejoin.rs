//! Lets nodes with an empty data folder take part in the cluster that this node leads:
//! new ones, and members that lost theirs.
//!
//! Such a node may have voted and confirmed, and forgotten it; `suffrage.rs` says what it
//! makes of what it is told here. So only *the* leader may let it in: one that was deposed
//! without noticing could otherwise get its majority back from the node that has forgotten
//! the successor. A majority confirms it first, to which the node can't belong, for it
//! answers nobody before it is let in.

use std::collections::BTreeSet;
use std::sync::Weak;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::sync::watch;

use crate::NodeId;
use crate::consensus::raft_status::View;
use crate::error::Error;
use crate::members::Members;
use crate::members::handshake::{Introduction, unreachable};
use crate::openraft_network::Transport;
use crate::openraft_network::forward::ForwardError;
use crate::store::data_dir::LogPosition;

/// Pause between two rounds; heartbeats name those who are still outside.
const PAUSE: Duration = Duration::from_millis(200);

/// Lets members in that say that they belong to no cluster. Ends when Raft does, or when the node has gone.
pub(in crate::members) async fn run(
    members: Weak<Members>,
    transport: Transport,
    mut view: watch::Receiver<View>,
) {
    // Members of which the log says already that they can't be let in.
    let mut outside = BTreeSet::new();
    loop {
        let strangers = tokio::select! {
            strangers = transport.contacts().strangers() => strangers,
            _ = view.wait_for(|_| false) => return,
        };
        let Some(members) = members.upgrade() else { return };
        let membership = members.consensus.view().membership;
        for id in strangers.into_iter().filter(|_| members.consensus.is_leader()) {
            let Some(member) = membership.get_node(&id) else { continue };
            match members.let_back_in(id, &member.addr).await {
                Ok(was_outside) => {
                    outside.remove(&id);
                    if was_outside {
                        tracing::warn!(
                            node = id,
                            "a member lost its data folder; it gets a full copy and does not vote until then"
                        );
                    }
                }
                Err(error) if outside.insert(id) => {
                    tracing::warn!(node = id, %error, "a member with an empty data folder can't be let in yet");
                }
                Err(error) => {
                    tracing::debug!(node = id, %error, "a member with an empty data folder is still outside");
                }
            }
        }
        drop(members);
        tokio::time::sleep(PAUSE).await;
    }
}

impl Members {
    /// Lets member `id` at `addr` in if its folder is empty, and tells whether it was.
    async fn let_back_in(&self, id: NodeId, addr: &str) -> Result<bool, Error> {
        let known = self.probe(id, addr).await.map_err(|error| unreachable(id, &error))?;
        // A message from before it was let in may still name it.
        if known.cluster_id.is_some() {
            return Ok(false);
        }
        self.let_in(&known, addr).await?;
        Ok(true)
    }

    /// Lets the node at `addr`, whose folder was empty when it introduced itself as `known`,
    /// take part in this node's cluster.
    pub(in crate::members) async fn let_in(&self, known: &Introduction, addr: &str) -> Result<(), Error> {
        let not_leader =
            || Error::NotLeader { node: self.node.id(), leader: self.consensus.view().leader_addr() };
        // After the introduction, so that an earlier run of the node can't have had a part in it.
        self.consensus.read_index.get_as_leader().await.map_err(|error| match error {
            ForwardError::NotLeader { .. } | ForwardError::NotMember => not_leader(),
            ForwardError::Unavailable(reason) | ForwardError::Unknown(reason) => Error::unavailable(reason),
        })?;
        self.node.transport.contacts().followers.note_empty(known.node_id);
        let vote = self.node.raft.metrics().borrow_watched().vote;
        let leads = vote.is_committed() && vote.leader_id().node_id == self.node.id();
        // The log as it is after that: all that the node once confirmed to this leader is in it.
        let (true, Some(last), Some(belonging)) = (leads, self.node.log.end(), self.node.data.belonging())
        else {
            return Err(not_leader());
        };
        let log_end = LogPosition { term: vote.leader_id().term, index: last.index };
        self.invite(known, addr, belonging.cluster_id, Some(log_end)).await
    }
}
