//! Split-brain detection: finds other clusters at the addresses of this node's members and listed peers.
//!
//! Clients and load balancers use the same machines, so they may write to both clusters. The node checks at startup,
//! until every listed peer has responded as a member of its own cluster, and whenever a message is rejected because
//! it comes from another cluster. A peer that is silent, is not Kvorum or has no leader does not count.
//!
//! Both clusters report the split brain. If they descend from the same data, the later one becomes unready, so a
//! restore cannot take a running cluster out of service.
//!
//! A recovery does, and never gives way to the cluster that it has replaced. A node that learns from one of its members
//! that a voter was recovered into a new cluster is **fenced**. It exits, and does not start again
//! (`store/data_dir/fence.rs`). It believes only the response to a request of its own, at that member's address and
//! authenticated like any peer, so neither a copy elsewhere nor a client can fence it. It does not pass the news on.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use kvorum_core::NodeId;
use subtle::ConstantTimeEq as _;
use tokio::sync::watch;

use super::peers::Peers;
use crate::consensus::raft_status::RaftStatus;
use crate::context::NodeContext;
use crate::members::peers::handshake::{HandshakeResponse, Origin};
use crate::openraft_network::Transport;
use crate::openraft_network::http_client::Authentication;
use crate::openraft_network::peer_status::SplitBrain;
use crate::store::data_dir::membership_cache::CachedMembership;
use crate::store::data_dir::{DataDirError, Fence};
use crate::tasks;

/// Minimum interval between checks.
const MIN_INTERVAL: Duration = Duration::from_secs(1);
/// Additional wait while a listed peer has not responded as a member. It may be gone for good.
const SILENT_PEER_BACKOFF: Duration = Duration::from_secs(4);

/// Checks for other clusters until Raft stops.
async fn run(fencing: Weak<Fencing>, transport: Transport, mut raft_status: watch::Receiver<RaftStatus>) {
    if raft_status.wait_for(|status| status.membership.nodes().next().is_some()).await.is_err() {
        return;
    }
    let checks = async {
        while let Some(fencing) = fencing.upgrade() {
            let backoff = fencing.check_for_other_clusters().await;
            drop(fencing);
            tokio::time::sleep(MIN_INTERVAL).await;
            let _ = tokio::time::timeout(backoff, transport.peer_status().other_cluster()).await;
        }
    };
    tokio::select! {
        () = checks => {}
        _ = raft_status.wait_for(|_| false) => {}
    }
}

/// Detects other clusters, and fences this node if one has replaced its own.
pub(crate) struct Fencing {
    node: Arc<NodeContext>,
    peers: Arc<Peers>,
    /// The addresses in this node's peer list.
    listed: Vec<String>,
    /// Set to the reason once this node is fenced.
    pub(super) fenced: watch::Sender<Option<String>>,
}

impl Fencing {
    pub(super) fn start(peers: Arc<Peers>, listed: Vec<String>) -> Arc<Self> {
        let node = Arc::clone(&peers.node);
        let status = peers.consensus.raft_status.clone();
        let fencing = Arc::new(Self { node, peers, listed, fenced: watch::Sender::new(None) });
        fencing.node.runtime.spawn(run(Arc::downgrade(&fencing), fencing.node.transport.clone(), status));
        fencing
    }

    /// Probes each address once and records the result. Returns how long the next check can wait.
    async fn check_for_other_clusters(&self) -> Duration {
        let Some(own) = self.node.cluster_id() else { return Duration::ZERO };

        // Probe the other members and the listed peers, and sort those that respond by cluster.
        let membership = self.peers.consensus.raft_status().membership;
        let listed = &self.listed;
        let others = membership.nodes().filter(|(id, _)| **id != self.node.id());
        let addrs: BTreeSet<_> =
            others.map(|(_, member)| member.addr.as_str()).chain(listed.iter().map(String::as_str)).collect();
        let probes = addrs.into_iter().map(async |addr| Some((addr, self.examine(&own, addr).await?)));
        let (ours, mut foreign): (Vec<_>, Vec<_>) = join_all(probes)
            .await
            .into_iter()
            .flatten()
            .partition(|(_, peer)| peer.cluster_id.as_ref() == Some(&own));

        // Another cluster counts as a split brain only while it has a leader.
        let is_leaderless = |peer: &HandshakeResponse| peer.log_progress.is_none_or(|it| it.leader.is_none());
        let has_other_cluster = foreign.iter().any(|(_, peer)| peer.cluster_id.is_some());
        foreign.retain(|(_, peer)| !is_leaderless(peer));
        let found = foreign.iter().map(|(addr, peer)| self.describe(&own, addr, peer));
        self.node.transport.peer_status().set_split_brain(found.max_by_key(|found| found.makes_unready));

        // Keep checking while there is another cluster, or a listed peer has not responded as a member of this one.
        if has_other_cluster {
            Duration::ZERO
        } else if listed.iter().all(|listed| ours.iter().any(|(addr, _)| addr == listed)) {
            Duration::MAX
        } else {
            SILENT_PEER_BACKOFF
        }
    }

    /// Returns the handshake of whichever node is at `addr`. If that has replaced the cluster `own`, fences this node
    /// without waiting for other probes.
    async fn examine(&self, own: &str, addr: &str) -> Option<HandshakeResponse> {
        let (response, authentication) = self.node.transport.identify(addr).await?;
        let peer: HandshakeResponse = serde_json::from_slice(&response).ok()?;
        let is_trusted = self.is_trusted(&peer, authentication);

        let membership = CachedMembership::from_membership(&self.peers.consensus.raft_status().membership);
        if is_trusted && let Some(fence) = fence_by(&peer, addr, (self.node.id(), own), &membership) {
            self.fence(fence).await;
        }
        Some(peer)
    }

    /// Returns whether `peer` has authenticated well enough to fence this node. While a secret or TLS is being
    /// introduced, the transport also accepts peers without.
    fn is_trusted(&self, peer: &HandshakeResponse, authentication: Authentication) -> bool {
        if self.node.secret().is_some() {
            return authentication == Authentication::Secret;
        }
        if authentication == Authentication::None && self.node.config.serves_peers_over_tls() {
            return false;
        }

        // If there is a peer key, the response must prove it.
        let auth_store = self.node.state_machine.auth_store();
        let Some(key) = auth_store.peer_key().or_else(|| self.node.transport.fallback_key()) else {
            return true;
        };
        let proof = peer.replaced_proof.as_deref().unwrap_or_default().as_bytes();
        peer.proof_with(key).as_bytes().ct_eq(proof).into()
    }

    /// Persists `fence` and stops the node, unless an operator has lifted it.
    async fn fence(&self, fence: Fence) {
        let data = Arc::clone(&self.node.data);
        let persist = move || {
            if data.has_lifted(&fence) {
                return None;
            }
            if let Err(error) = data.fence(&fence) {
                tracing::warn!(code = "metadata_write_failed", %error, "failed to record that this node is fenced");
            }
            tracing::error!(code = "fenced", reason = %fence, "this node's cluster has been replaced; exiting");
            Some(DataDirError::Fenced { path: data.root().to_owned(), fence }.to_string())
        };
        if let Ok(Some(reason)) = tasks::spawn_blocking(persist).await {
            self.fenced.send_replace(Some(reason));
        }
    }

    /// Waits until this node is fenced, and returns the reason. The node must then exit.
    #[cfg(not(feature = "simulation"))]
    pub(crate) async fn fenced(&self) -> String {
        let mut fenced = self.fenced.subscribe();
        let reason = fenced.wait_for(Option::is_some).await.expect("`self` owns the sender");
        reason.clone().unwrap_or_default()
    }

    /// Describes the split brain between cluster `own` and that of `peer`, which is at `addr`.
    fn describe(&self, own: &str, addr: &str, peer: &HandshakeResponse) -> SplitBrain {
        let other = peer.cluster_id.as_deref().unwrap_or_default();
        let is_replaced =
            self.peers.origin().is_some_and(|origin| replaces((own, &origin), (other, peer.origin.as_ref())));
        let node = self.node.id();
        let relation = if is_replaced { "that it replaces" } else { "instead" };
        SplitBrain {
            description: format!(
                "split brain: node {node} belongs to cluster {own}, but its peer at {addr} serves the cluster {other} \
                 {relation}; stop the nodes of the unwanted cluster, and restart them with empty data directories"
            ),
            makes_unready: is_replaced
                && self.peers.replaced().iter().all(|it| it.cluster_id != other)
                && !self.node.config.network.allow_split_brain,
        }
    }
}

/// Returns whether a restored cluster is meant to replace another. Each is given by its id and origin.
fn replaces((own, ours): (&str, &Origin), (other, theirs): (&str, Option<&Origin>)) -> bool {
    // Of two descendants of one cluster, the later one has the higher revision.
    let is_earlier =
        |it: &Origin| it.root_id == ours.root_id && it.cluster_id != own && it.revision < ours.revision;
    ours.cluster_id == other || ours.root_id == other || theirs.is_some_and(is_earlier)
}

/// Returns the fence that `peer`, which responds at `addr`, puts on the member `node` of the cluster `own`.
fn fence_by(
    peer: &HandshakeResponse,
    addr: &str,
    (node, own): (NodeId, &str),
    membership: &CachedMembership,
) -> Option<Fence> {
    let cluster_id = peer.cluster_id.clone().filter(|other| other != own)?;
    let replaced = peer.replaced.iter().find(|it| it.cluster_id == own)?;
    let is_at_own_addr = membership.addrs.get(&peer.node_id).is_some_and(|known| known == addr);
    // The survivor was a voter as far as it knew, but the later of the two memberships decides.
    let was_voter = membership.is_voter(replaced.survivor) || replaced.membership_index > membership.index;
    // The survivor has made sure that no quorum is running, but only among the members that it knew.
    let was_checked = replaced.members.contains(&node);
    let may_fence = is_at_own_addr && ((was_voter && was_checked) || replaced.is_explicit);
    may_fence.then(|| Fence { node_id: peer.node_id, addr: addr.to_owned(), cluster_id })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_member_at_its_own_address_fences_for_a_recovered_voter() {
        let addrs = (1..=4).map(|id| (id, format!("kv{id}:1"))).collect();
        let membership = CachedMembership { voters: vec![BTreeSet::from([1, 2, 3])], addrs, index: 10 };
        for (case, (node_id, survivor), addr, cluster_id, (replaced, index, is_explicit), fences) in [
            ("a voter", (3, 3), "kv3:1", "b", ("a", 10, false), true),
            ("a copy at another member's address", (3, 3), "kv2:1", "b", ("a", 10, true), false),
            ("a copy at a listed address", (3, 3), "kv9:1", "b", ("a", 10, true), false),
            ("a removed voter", (5, 5), "kv5:1", "b", ("a", 5, true), false),
            ("a node recovered from another cluster", (3, 3), "kv3:1", "b", ("c", 10, true), false),
            ("a node that has joined again", (3, 3), "kv3:1", "a", ("a", 10, true), false),
            ("a voter that has missed its demotion", (4, 4), "kv4:1", "b", ("a", 9, false), false),
            ("a voter whose promotion this node has missed", (4, 4), "kv4:1", "b", ("a", 11, false), true),
            ("a learner with --fence", (4, 4), "kv4:1", "b", ("a", 10, true), true),
            ("a learner that has joined a recovered voter", (4, 3), "kv4:1", "b", ("a", 10, false), true),
            ("a voter that has joined a recovered learner", (3, 4), "kv3:1", "b", ("a", 10, false), false),
            ("a new member at an old address", (5, 3), "kv2:1", "b", ("a", 10, true), false),
        ] {
            let peer = json!({
                "node_id": node_id, "cluster_id": cluster_id, "initialized": true, "feature_level": 1, "incarnation": "",
                "replaced": [{ "cluster_id": replaced, "survivor": survivor, "members": [1], "membership_index": index, "is_explicit": is_explicit }],
            });
            let fence = fence_by(&serde_json::from_value(peer).unwrap(), addr, (1, "a"), &membership);
            assert_eq!(fence.is_some(), fences, "{case}");
        }
    }
}
