//! Admits pending members. Runs on the leader.
//!
//! A member added through etcd's API need not be running yet. Its attributes mark it as pending, and it joins when the
//! leader can reach it. Until then it does not count towards the quorum, so a member that never starts does no harm.

use std::collections::BTreeMap;
use std::sync::Weak;
use std::time::Duration;

use kvorum_core::NodeId;
use kvorum_core::error::Error;
use openraft::ServerState;
use tokio::sync::watch;

use super::Changes;
use super::list::ClusterMember;
use crate::consensus::consistency::Consistency;
use crate::consensus::raft_status::RaftStatus;
use crate::openraft_network::transport::ANY_NODE;
use crate::tasks::housekeeping;

/// Interval between probes of the pending members.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// Admits pending members whenever this node leads, until Raft stops or the node is dropped.
pub(super) async fn run(changes: Weak<Changes>, mut raft_status: watch::Receiver<RaftStatus>) {
    // The last error logged for each pending member.
    let mut logged = BTreeMap::new();
    while raft_status.wait_for(|status| status.state == ServerState::Leader).await.is_ok() {
        housekeeping::sleep(PROBE_INTERVAL).await;
        let Some(changes) = changes.upgrade() else { return };
        changes.add_pending_members(&mut logged).await;
    }
}

impl Changes {
    /// Admits pending members that are now running. `logged` holds the errors already logged.
    async fn add_pending_members(&self, logged: &mut BTreeMap<NodeId, String>) {
        let all_attributes = self.member_attributes();
        self.node.transport.set_peer_urls(&all_attributes);
        logged.retain(|id, _| all_attributes.contains_key(id));
        for pending in self.pending_members() {
            // A pending member that is not running yet does not respond.
            let Ok(peer) = self.peers.probe(ANY_NODE, &pending.addr).await else { continue };
            // This is the removed member that is being replaced. It must not get a vote just before it is wiped.
            if peer.has_served && peer.cluster_id == self.node.cluster_id() {
                continue;
            }
            let id = pending.id;
            let addr = self.node.transport.selected_addr(&pending.addr);
            let Err(error) = self.admit(&pending, peer.node_id, &addr).await else { continue };
            if logged.insert(id, error.to_string()) != Some(error.to_string()) {
                tracing::warn!(code = "member_admission_failed", addr, %error, "failed to admit pending member");
            }
        }
    }

    /// Adds node `id` at `addr` as the `pending` member, unless that was removed or updated during the probe.
    async fn admit(&self, pending: &ClusterMember, id: NodeId, addr: &str) -> Result<(), Error> {
        let _membership_guard = self.leadership.membership_lock.lock().await;
        self.consensus.wait_for(Consistency::Linearizable, self.node.deadline()).await?;
        if self.consensus.is_leader() && self.pending_members().contains(pending) {
            self.join_local(id, addr, !pending.is_learner).await?;
            tracing::info!(node = id, addr, "pending member joined");
        }
        Ok(())
    }
}
