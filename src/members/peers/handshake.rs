//! The peer handshake, which identifies the node at an address and reports its cluster state.
//!
//! It works between nodes that do not share a cluster yet, and also carries the join grant that admits a node
//! to one. If a cluster secret is configured, the connection has already been authenticated with it.

use std::sync::atomic::Ordering;

use kvorum_api::ErrorCode;
use kvorum_config::JoinAs;
use kvorum_core::NodeId;
use kvorum_core::error::Error;
use serde::{Deserialize, Serialize};

use super::Peers;
pub use super::takeover_status::TakeoverStatus;
use crate::LogId;
use crate::context::is_loopback;
use crate::deadline::millis;
use crate::openraft_network::transport::{ANY_NODE, HANDSHAKE_PATH, HANDSHAKE_TIMEOUT, PeerError, Purpose};
use crate::openraft_network::{JoinError, Transport, peer_key};
use crate::store::Level;
use crate::store::data_dir::membership_cache::CachedMembership;
use crate::store::data_dir::{ClusterId, LogPosition};
use crate::store::lineage::{
    ReplacedCluster, cluster_of, former_archive, replaced_clusters, restored_from, root_cluster,
};

/// The request of a handshake.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HandshakeRequest {
    /// Admits the recipient to a cluster, if it belongs to none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub join_grant: Option<JoinGrant>,
}

/// Admits a node to a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinGrant {
    /// The cluster id, as 16 hexadecimal digits.
    pub cluster_id: String,
    /// The end of the leader's log. Absent during bootstrap.
    pub log_end: Option<LogPosition>,
    /// The incarnation of the node that the grant is valid for, as reported in its [`HandshakeResponse`].
    pub incarnation: String,
}

/// A node's identity and cluster state.
#[expect(
    clippy::struct_excessive_bools,
    reason = "the flags are independent, and each may be omitted from the message"
)]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HandshakeResponse {
    /// The node's id.
    pub node_id: NodeId,
    /// The id of its cluster, as 16 hexadecimal digits.
    pub cluster_id: Option<String>,
    /// Whether it has any Raft log or state.
    pub initialized: bool,
    /// The highest feature level that it supports.
    pub feature_level: u8,
    /// Whether it forbids raising the cluster's feature level without an operator's command.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub holds_feature_level: bool,
    /// Identifies the node's incarnation. Changes at every start.
    pub incarnation: String,
    /// Whether it has etcd's flags, and this incarnation has been a member. If it is none now, it is about to exit.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_served: bool,
    /// Its log progress. Absent if its data is corrupt or lacks entries that it once acknowledged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log_progress: Option<LogProgress>,
    /// Seconds until its peer certificate expires; negative once expired. Absent if it has no expiring
    /// certificate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cert_expires_in_seconds: Option<i64>,
    /// Whether it cannot vote because it may lack entries that it once acknowledged.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub cannot_vote: bool,
    /// Whether its disk has stalled, so that it could not persist a vote.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub disk_stalled: bool,
    /// Whether its free space is below the reserve on either disk, or it is a learner that is over its quota.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub low_on_disk: bool,
    /// The latency of the latest fsync of its Raft log, in milliseconds.
    #[serde(default)]
    pub fsync_ms: u64,
    /// Its `leader_priority`.
    #[serde(default)]
    pub leader_priority: u8,
    /// The members to which its last attempt to connect failed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unreachable: Vec<NodeId>,
    /// Its view of the membership. Absent if it has no cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub membership: Option<CachedMembership>,
    /// Identifies the initial cluster that it was started with, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub initial_cluster_key: Option<String>,
    /// Its progress in taking over etcd's data. Absent once that is complete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub takeover: Option<TakeoverStatus>,
    /// Whether a cluster lists it as a member although it has lost its data directory.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lost_data_dir: bool,
    /// Whether it was admitted to a cluster that has no log yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub join_granted: bool,
    /// The address at which it would be a voter in a new cluster. Absent if it has a log or joins as a
    /// learner.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bootstrap_addr: Option<String>,
    /// Whether it has started to bootstrap a cluster that has no log yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub bootstrap_started: bool,
    /// Where its cluster's data came from. Absent unless that was restored or recovered from a Kvorum cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<Origin>,
    /// Identifies the snapshot that its cluster was restored from, if it was.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored_from: Option<String>,
    /// The clusters that its own has replaced through recoveries.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub replaced: Vec<ReplacedCluster>,
    /// Proves that the list comes from a holder of the peer key. Absent without a list or a key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaced_proof: Option<String>,
}

impl HandshakeResponse {
    /// Computes [`Self::replaced_proof`] with the peer key `key`.
    pub(crate) fn proof_with(&self, key: &str) -> String {
        peer_key::proof(
            key,
            &serde_json::to_string(&(self.node_id, &self.cluster_id, &self.replaced))
                .expect("it serializes to JSON"),
        )
    }
}

/// The source of a restored or recovered cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// The id of the source cluster, as 16 hexadecimal digits.
    pub cluster_id: String,
    /// The id of the first cluster in the series of restores and recoveries.
    pub root_id: String,
    /// The revision that the restored cluster has reached.
    pub revision: i64,
}

/// How much of the cluster's data a node has. A peer uses it to decide whether its own copy is safe to wipe.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogProgress {
    /// Index of its last log entry, which may not be durable yet.
    pub log_end: u64,
    /// Index of its last applied entry, which is durable.
    pub applied: u64,
    /// Index of its current membership entry.
    pub members: u64,
    /// The leader that a quorum follows.
    pub leader: Option<NodeId>,
}

impl Peers {
    /// Handles a handshake: accepts the join grant in `request`, if any, and returns this node's state.
    /// `knows_secret` is whether the caller presented the cluster secret.
    ///
    /// # Errors
    /// [`Error::Invalid`] for a malformed cluster id, [`Error::Conflict`] if the node cannot accept the
    /// grant, and [`Error::Internal`] if Raft has stopped.
    pub async fn handle_handshake(
        &self,
        request: HandshakeRequest,
        knows_secret: bool,
    ) -> Result<HandshakeResponse, Error> {
        if let Some(JoinGrant { cluster_id, log_end, incarnation: run }) = request.join_grant {
            let cluster_id = cluster_id
                .parse()
                .map_err(|error| Error::Invalid(format!("{cluster_id:?} is not a cluster id: {error}")))?;
            self.node.vote_guard.join(cluster_id, log_end, &run).map_err(|error| {
                let code = match error {
                    JoinError::Restarted => ErrorCode::WrongNode,
                    JoinError::Restored | JoinError::DataDir(_) => ErrorCode::WrongCluster,
                };
                Error::Conflict { code, message: error.to_string() }
            })?;
        }
        self.handshake_response(knows_secret).await
    }

    /// Builds this node's handshake response.
    pub(crate) async fn handshake_response(&self, knows_secret: bool) -> Result<HandshakeResponse, Error> {
        // In this order, a node that is bootstrapping reports its import or its cluster, and never neither.
        let takeover = self.takeover_status();
        let initialized = self.node.is_initialized().await?;
        let cluster_state = self.node.data.cluster_state();
        let network = &self.node.config.network;
        let would_vote = network.join_as == JoinAs::Voter || network.join.is_empty();
        // With authentication enabled, unauthenticated callers must not learn member addresses.
        let shows_membership =
            cluster_state.is_some() && (knows_secret || !self.node.state_machine.auth_store().is_enabled());

        let mut response = HandshakeResponse {
            node_id: self.node.id(),
            cluster_id: cluster_state.map(|it| it.cluster_id.to_string()),
            initialized,
            feature_level: self.node.config.feature_level,
            holds_feature_level: !self.node.config.auto_finalize,
            incarnation: self.node.vote_guard.incarnation().to_owned(),
            has_served: self.has_served.load(Ordering::Relaxed),
            log_progress: self.log_progress(),
            cert_expires_in_seconds: self.cert_expires_in_seconds(),
            cannot_vote: cluster_state.is_none() || self.node.vote_guard.may_vote().is_err(),
            disk_stalled: self.node.log.is_stalled(),
            low_on_disk: self.node.space.fullest().level() <= Level::Low
                || (self.consensus.is_learner() && self.node.backend_quota.level() <= Level::Low),
            fsync_ms: millis(self.node.log.fsync_latency()),
            leader_priority: self.node.config.raft.leader_priority,
            unreachable: self.node.transport.peer_status().unreachable(),
            membership: shows_membership
                .then(|| CachedMembership::from_membership(&self.consensus.raft_status().membership)),
            initial_cluster_key: self.node.config.initial_cluster_key(),
            takeover,
            lost_data_dir: self.node.vote_guard.claimed_by().is_some(),
            // A grant for a cluster that already has a log includes the log's end.
            join_granted: !initialized && cluster_state.is_some_and(|it| it.vote_after.is_none()),
            bootstrap_addr: (!initialized && would_vote).then(|| self.node.addrs.advertise.clone()),
            bootstrap_started: !initialized && cluster_state.is_some_and(|it| !it.joined),
            origin: self.origin(),
            restored_from: restored_from(&self.node.state_machine.mvcc()).unwrap_or_default(),
            replaced: self.replaced(),
            replaced_proof: None,
        };

        // Without a cluster secret, a node that has a peer key fences itself only if the response proves that key.
        if !response.replaced.is_empty() {
            response.replaced_proof =
                self.node.state_machine.auth_store().peer_key().map(|key| response.proof_with(key));
        }
        Ok(response)
    }

    fn takeover_status(&self) -> Option<TakeoverStatus> {
        let node = &self.node;
        let (_, position) = node.config.takeover()?;
        if !node.data.etcd_files().is_taking_over() {
            return None;
        }

        let disk = node.space.refresh().unwrap_or_else(|_| node.space.usage());
        Some(TakeoverStatus {
            position,
            imported_bytes: node
                .data
                .needs_force_new_cluster()
                .then(|| node.state_machine.mvcc().disk_bytes()),
            available_bytes: disk.free.saturating_sub(node.space.reserve()),
            is_locked_out: node.data.etcd_files().is_locked_out(),
            hashes: Some(self.takeover_hashes.lock().clone()),
        })
    }

    /// Returns the clusters that this node's has replaced, if the state is readable.
    pub(crate) fn replaced(&self) -> Vec<ReplacedCluster> {
        replaced_clusters(&self.node.state_machine.mvcc()).unwrap_or_default()
    }

    /// Returns the source of this node's cluster, if it has one and the state is readable.
    pub(crate) fn origin(&self) -> Option<Origin> {
        let store = self.node.state_machine.mvcc();
        let cluster_id = cluster_of(&former_archive(&store).ok()??).to_owned();
        Some(Origin { cluster_id, root_id: root_cluster(&store).ok()??, revision: store.revision() })
    }

    /// Returns the seconds until this node's peer certificate expires, if it has one that does.
    pub(crate) fn cert_expires_in_seconds(&self) -> Option<i64> {
        self.cert_expires_in_seconds.get().map(|seconds| seconds())
    }

    /// Returns this node's log progress, if peers can rely on its data.
    fn log_progress(&self) -> Option<LogProgress> {
        // No replica may be wiped while a hash mismatch is unresolved.
        if !self.node.is_healthy() || self.node.health.is_undecided() {
            return None;
        }
        let index = |log_id: Option<LogId>| log_id.map_or(0, |it| it.index);
        Some(LogProgress {
            log_end: index(self.node.log.end()),
            applied: self.node.state_machine.applied_index().load(Ordering::Acquire),
            members: index(*self.consensus.raft_status().membership.log_id()),
            leader: self.consensus.readiness.leader(),
        })
    }

    /// Performs a handshake with the node at `addr`, which rejects it unless its id is `id`.
    pub(crate) async fn probe(&self, id: NodeId, addr: &str) -> Result<HandshakeResponse, PeerError> {
        send_handshake(&self.node.transport, id, addr, None).await
    }

    /// Admits `peer`, which is at `addr` and belongs to no cluster, to `cluster_id`. The caller guarantees
    /// that the log ends at `log_end` (see `vote_guard.rs`).
    pub(crate) async fn grant_join(
        &self,
        peer: &HandshakeResponse,
        addr: &str,
        cluster_id: ClusterId,
        log_end: Option<LogPosition>,
    ) -> Result<(), Error> {
        // It would follow this node, but could never forward a request to it or get its vote.
        if self.node.rejects_remote_peers() && !is_loopback(addr).await {
            return Err(Error::Conflict {
                code: ErrorCode::WrongNode,
                message: self.node.remote_peer_refusal(),
            });
        }

        let id = peer.node_id;
        let cluster_id = cluster_id.to_string();
        let grant = JoinGrant { cluster_id, log_end, incarnation: peer.incarnation.clone() };
        let result = send_handshake(&self.node.transport, id, addr, Some(grant)).await;
        result.map(drop).map_err(|error| handshake_error(id, &error))
    }

    /// Returns another member that responds and belongs to this cluster, if there is one.
    #[cfg(not(feature = "simulation"))]
    pub(crate) async fn reachable_peer(&self) -> Option<NodeId> {
        use futures_util::stream::{FuturesUnordered, StreamExt as _};

        let membership = self.consensus.raft_status().membership;
        let others = membership.nodes().map(|(id, _)| *id).filter(|id| *id != self.node.id());
        let mut probes: FuturesUnordered<_> = others.map(|id| self.probe_member(id)).collect();
        while let Some(response) = probes.next().await {
            if let Some(peer) = response.ok().filter(|peer| peer.cluster_id == self.node.cluster_id()) {
                return Some(peer.node_id);
            }
        }
        None
    }

    /// Performs a handshake with member `id` at its address in the membership.
    pub(crate) async fn probe_member(&self, id: NodeId) -> Result<HandshakeResponse, PeerError> {
        self.probe(id, &self.addr_of(id).unwrap_or_default()).await
    }

    /// Returns the address of member `id` in the membership.
    pub(crate) fn addr_of(&self, id: NodeId) -> Option<String> {
        self.consensus.raft_status.borrow().membership.get_node(&id).map(|member| member.addr.clone())
    }

    /// Checks a peer address at which no node needs to be running yet.
    ///
    /// # Errors
    /// [`Error::Conflict`] with the code `wrong_port` if the address is a node's non-peer port.
    pub(crate) async fn reject_wrong_port(&self, addr: &str) -> Result<(), Error> {
        if let Err(error) = self.probe(ANY_NODE, addr).await
            && let Some(wrong_port) = error.wrong_port()
        {
            return Err(wrong_port);
        }
        Ok(())
    }

    /// Performs a handshake with the node at `addr`, whatever its id.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if no node responds, and [`Error::Conflict`] if it rejects the handshake, as a
    /// node of another cluster does.
    pub(crate) async fn identify(&self, addr: &str) -> Result<HandshakeResponse, Error> {
        let result = self.probe(ANY_NODE, addr).await;
        if let Some(error) = result.as_ref().err().and_then(PeerError::wrong_port) {
            return Err(error);
        }
        match result {
            Ok(response) => Ok(response),
            Err(PeerError::Rejected { message, .. }) => Err(Error::Conflict {
                code: ErrorCode::WrongNode,
                message: format!("the node at {addr} cannot be a member of this cluster: {message}"),
            }),
            Err(error) => Err(Error::unavailable(format!(
                "no node responds at {addr} ({}); start the node first",
                error.reason()
            ))),
        }
    }
}

/// Sends a handshake to the node at `addr`, with an optional join grant.
///
/// # Errors
/// [`PeerError`] if the node does not respond, is not node `id`, or does not have the cluster secret.
pub(crate) async fn send_handshake(
    transport: &Transport,
    id: NodeId,
    addr: &str,
    grant: Option<JoinGrant>,
) -> Result<HandshakeResponse, PeerError> {
    let request = HandshakeRequest { join_grant: grant };
    let body = transport
        .call_json(Purpose::Heartbeat, id, addr, HANDSHAKE_PATH, &request, HANDSHAKE_TIMEOUT)
        .await?;
    serde_json::from_slice(&body).map_err(|error| {
        let reason = format!("it is not a Kvorum node: {error}");
        PeerError::Broken { target: id, addr: addr.to_owned(), reason }
    })
}

/// Converts a failed handshake with a prospective member to the client's error.
pub(crate) fn handshake_error(id: NodeId, error: &PeerError) -> Error {
    if let Some(wrong_port) = error.wrong_port() {
        return wrong_port;
    }
    match error {
        PeerError::Rejected { message, .. } => Error::Conflict {
            code: ErrorCode::WrongNode,
            message: format!(
                "the node at the given address cannot join this cluster as node {id}: {message}"
            ),
        },
        PeerError::Unreachable { .. } | PeerError::Broken { .. } | PeerError::Timeout { .. } => {
            Error::Invalid(format!("{error}; start it first, and check the address"))
        }
    }
}
