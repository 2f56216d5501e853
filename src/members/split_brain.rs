//! Split-brain detection: finds other clusters at the addresses of this node's members and listed peers.
//!
//! Clients and load balancers use the same machines, so they may write to both clusters. The node checks at startup,
//! until every listed peer has responded as a member of its own cluster, and whenever a message is rejected because
//! it comes from another cluster. A peer that is silent, is not Kvorum or has no leader does not count.
//!
//! Both clusters report the split brain. Only one that was restored from the other becomes unready, so a restore
//! cannot take a running cluster out of service.

use std::collections::BTreeSet;
use std::sync::Weak;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::watch;

use super::Members;
use super::handshake::HandshakeResponse;
use crate::consensus::raft_status::RaftStatus;
use crate::openraft_network::Transport;
use crate::openraft_network::peer_status::SplitBrain;
use crate::openraft_network::transport::ANY_NODE;

/// Minimum interval between checks.
const MIN_INTERVAL: Duration = Duration::from_secs(1);
/// Additional wait while a listed peer has not responded as a member. It may be gone for good.
const SILENT_PEER_BACKOFF: Duration = Duration::from_secs(4);

/// Checks for other clusters until Raft stops.
pub(super) async fn run(
    members: Weak<Members>,
    transport: Transport,
    mut raft_status: watch::Receiver<RaftStatus>,
) {
    if raft_status.wait_for(|status| status.membership.nodes().next().is_some()).await.is_err() {
        return;
    }
    let checks = async {
        while let Some(members) = members.upgrade() {
            let backoff = members.check_for_other_clusters().await;
            drop(members);
            tokio::time::sleep(MIN_INTERVAL).await;
            let _ = tokio::time::timeout(backoff, transport.peer_status().other_cluster()).await;
        }
    };
    tokio::select! {
        () = checks => {}
        _ = raft_status.wait_for(|_| false) => {}
    }
}

impl Members {
    /// Probes each address once and records the result. Returns how long the next check can wait.
    async fn check_for_other_clusters(&self) -> Duration {
        let Some(own) = self.node.cluster_id() else { return Duration::ZERO };
        let (membership, listed) = (self.consensus.raft_status().membership, self.listed_addrs());
        let others = membership.nodes().filter(|(id, _)| **id != self.node.id());
        let addrs: BTreeSet<_> =
            others.map(|(_, member)| member.addr.as_str()).chain(listed.clone()).collect();
        // Accept any id, because a restored node may have another one.
        let probes =
            addrs.into_iter().map(|addr| async move { Some((addr, self.probe(ANY_NODE, addr).await.ok()?)) });
        let (fellows, mut strangers): (Vec<_>, Vec<_>) = join_all(probes)
            .await
            .into_iter()
            .flatten()
            .partition(|(_, peer)| peer.cluster_id.as_ref() == Some(&own));
        let is_leaderless = |peer: &HandshakeResponse| peer.log_progress.is_none_or(|it| it.leader.is_none());
        let has_strangers = strangers.iter().any(|(_, peer)| peer.cluster_id.is_some());
        strangers.retain(|(_, peer)| !is_leaderless(peer));
        let found = strangers.iter().map(|(addr, peer)| self.describe(&own, addr, peer));
        self.node.transport.peer_status().set_split_brain(found.max_by_key(|found| found.makes_unready));
        if has_strangers {
            Duration::ZERO
        } else if listed.iter().all(|listed| fellows.iter().any(|(addr, _)| addr == listed)) {
            Duration::MAX
        } else {
            SILENT_PEER_BACKOFF
        }
    }

    /// Describes the split brain between cluster `own` and that of `peer`, which is at `addr`.
    fn describe(&self, own: &str, addr: &str, peer: &HandshakeResponse) -> SplitBrain {
        let other = peer.cluster_id.as_deref().unwrap_or_default();
        let is_replaced = self.origin().is_some_and(|origin| {
            // Of two restores from one source, the later one has the higher revision.
            let is_earlier_restore = peer
                .origin
                .as_ref()
                .is_some_and(|it| it.cluster_id == origin.cluster_id && it.revision < origin.revision);
            origin.cluster_id == other || is_earlier_restore
        });
        let (node, relation) = (self.node.id(), if is_replaced { "that it replaces" } else { "instead" });
        SplitBrain {
            description: format!(
                "split brain: node {node} belongs to cluster {own}, but its peer at {addr} serves the cluster {other} \
                 {relation}; stop the nodes of the unwanted cluster, and restart them with empty data directories"
            ),
            makes_unready: is_replaced && !self.node.config.network.allow_split_brain,
        }
    }
}
