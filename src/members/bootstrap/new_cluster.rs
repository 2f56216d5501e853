//! Bootstraps a new cluster, either automatically after discovery or on an operator's `init`.
//!
//! The node with the lowest id bootstraps, and other nodes forward `init` to it. If it crashes halfway, its
//! next incarnation resumes the same cluster, even after losing its data directory, because the other nodes
//! know the cluster id. A data directory from `kvorum restore` bootstraps a cluster by itself, so only one
//! member of an etcd-style initial cluster may start from one.
//!
//! A cluster has a random 64-bit id. Each initial member writes it to its `IDENTITY` before Raft is
//! initialized, and rejects every other cluster from then on.

use std::collections::BTreeMap;

use kvorum_api::ErrorCode;
use kvorum_core::NodeId;
use kvorum_core::error::Error;
use openraft::errors::{InitializeError, RaftError};

use super::Bootstrap;
use super::discovery::DiscoveryResult;
use crate::Member;
use crate::members::changes::learners::check_member;
use crate::members::peers::handshake::handshake_error;
use crate::openraft_network::forward::ManageRequest;
use crate::store::data_dir::{ClusterId, DataDirError};

impl Bootstrap {
    /// Bootstraps a cluster on an operator's request, from the `given` members or else from this node and its
    /// reachable listed peers.
    ///
    /// # Errors
    /// [`Error::Conflict`] if this node or a listed peer already belongs to a cluster, or if no majority of
    /// the list is reachable. [`Error::Invalid`] if the member list is invalid.
    pub(crate) async fn init(&self, given: Vec<(NodeId, String)>) -> Result<(), Error> {
        self.ensure_unclaimed().await?;
        if self.node.config.takeover().is_some() {
            let message = "this node takes over etcd's data, and bootstraps its cluster once all members are running; its log says what it waits for";
            return Err(Error::Conflict { code: ErrorCode::AlreadyInitialized, message: message.to_owned() });
        }

        let discovery = self.discover().await;
        if !discovery.blockers.is_empty() {
            return Err(Error::Conflict {
                code: ErrorCode::AlreadyInitialized,
                message: discovery.blockers.join("; "),
            });
        }

        // Choose the members, and the one that bootstraps. With given members, this node resumes its own interrupted
        // attempt.
        let (bootstrap_node, members) = if given.is_empty() {
            (discovery.bootstrap_node(), discovery.voters.clone())
        } else {
            let pending_id = self.pending_cluster_id();
            let checked = self.check_initial_members(given.clone(), pending_id).await?;
            let lowest = if pending_id.is_none() { checked.keys().next().copied() } else { None };
            (lowest, checked.into_iter().map(|(id, member)| (id, member.addr)).collect())
        };

        // Only listed nodes count. Otherwise the rest of the list could still form a majority of its own.
        let (needed, all) = discovery.quorum();
        let count = discovery.voters.keys().filter(|id| members.contains_key(id)).count();
        if count < needed {
            let missing: String = discovery.unreachable.iter().flat_map(|node| [node, "; "]).collect();
            return Err(Error::Conflict {
                code: ErrorCode::NoQuorum,
                message: format!(
                    "{missing}a new cluster needs {needed} of the {all} nodes on this node's list, or the others could form a second one. Start more of them; for a single-node cluster, start this node without --join"
                ),
            });
        }

        // Forward the request if another member is to bootstrap.
        if let Some(id) = bootstrap_node
            && id != self.node.id()
            && let Some(addr) = members.get(&id)
        {
            self.peers.manage_remote(&ManageRequest::Init { members: given }, id, addr).await?;
            if members.contains_key(&self.node.id()) {
                self.await_first_entry().await;
            }
            return Ok(());
        }
        self.bootstrap(members, &discovery).await
    }

    /// Bootstraps a cluster from all voters in `discovery`. This node must be its bootstrap node.
    ///
    /// # Errors
    /// [`Error::Invalid`] if a node has become unreachable, and [`Error::Conflict`] if one has joined another
    /// cluster. The call can be retried.
    pub(crate) async fn bootstrap_from(&self, discovery: &DiscoveryResult) -> Result<(), Error> {
        self.bootstrap(discovery.voters.clone(), discovery).await
    }

    fn already_initialized_error(&self) -> Error {
        Error::Conflict {
            code: ErrorCode::AlreadyInitialized,
            message: format!(
                "node {} already belongs to a cluster; `kvorum status` or `etcdctl member list` shows it, and `kvorum member add` (POST /add-learner) or `etcdctl member add` adds nodes",
                self.node.id()
            ),
        }
    }

    async fn ensure_unclaimed(&self) -> Result<(), Error> {
        if self.node.is_initialized().await? {
            return Err(self.already_initialized_error());
        }
        if let Some(it) = self.node.data.cluster_state().filter(|it| it.joined) {
            return Err(Error::Conflict {
                code: ErrorCode::AlreadyInitialized,
                message: self.awaiting_leader_message(it.cluster_id),
            });
        }
        let Some(cluster) = self.node.vote_guard.claimed_by() else { return Ok(()) };
        Err(Error::Conflict {
            code: ErrorCode::AlreadyInitialized,
            message: format!(
                "node {} is a member of cluster {cluster} and has lost its data directory; start the other members, and the leader readmits it. To use it in another cluster, stop the members that contact it and wait 30 seconds, or give it a new id",
                self.node.id()
            ),
        })
    }

    /// Returns the cluster id of this node's earlier bootstrap attempt, if any.
    fn pending_cluster_id(&self) -> Option<ClusterId> {
        self.node.data.cluster_state().map(|it| it.cluster_id).or(self.cluster_id.get().copied())
    }

    async fn bootstrap(
        &self,
        members: BTreeMap<NodeId, String>,
        discovery: &DiscoveryResult,
    ) -> Result<(), Error> {
        let own_id = self.node.id();
        let _guard = self.lock.lock().await;
        self.ensure_unclaimed().await?;

        // Resume an earlier attempt that was interrupted between the steps below.
        let resumable =
            if discovery.bootstrap_node() == Some(own_id) { discovery.resumable_cluster() } else { None };
        let pending_id = self.pending_cluster_id().or(resumable);
        let members = self.check_initial_members(members.into_iter().collect(), pending_id).await?;
        let cluster_id =
            pending_id.map_or_else(ClusterId::random, Ok).map_err(|error| self.node.internal(error))?;
        let cluster_id = *self.cluster_id.get_or_init(|| cluster_id);

        // Go in id order, so that of two concurrent attempts one wins the first node and the other fails
        // there.
        for (id, member) in &members {
            if *id == own_id {
                self.node.data.bootstrap(cluster_id).map_err(|error| {
                    let has_cluster = matches!(error, DataDirError::OtherCluster { .. });
                    if has_cluster { self.already_initialized_error() } else { self.node.internal(error) }
                })?;
            } else {
                let peer = self
                    .peers
                    .probe(*id, &member.addr)
                    .await
                    .map_err(|error| handshake_error(*id, &error))?;
                self.peers.grant_join(&peer, &member.addr, cluster_id, None).await?;
            }
        }

        // Every member now has the cluster id, and accepts this node's Raft messages.
        self.node.raft.initialize(members).await.map_err(|error| match error {
            RaftError::APIError(InitializeError::NotAllowed(_)) => self.already_initialized_error(),
            RaftError::APIError(
                error @ (InitializeError::NotInMembers(_) | InitializeError::InvalidMembership(_)),
            ) => Error::Invalid(error.to_string()),
            RaftError::Fatal(fatal) => self.node.internal(fatal),
        })?;
        tracing::info!(%cluster_id, "initialized a new cluster");
        self.await_first_entry().await;
        Ok(())
    }

    /// Waits until there is a leader and a quorum knows the membership. Until then, the other nodes hold only
    /// join grants and would be stuck if the bootstrap node lost its data directory. The cluster is
    /// initialized even if this times out.
    async fn await_first_entry(&self) {
        let mut status = self.peers.consensus.raft_status.clone();
        let mut applied = self.node.state_machine.watch_applied();
        let settled = async {
            let _ = status.wait_for(|status| status.leader.is_some()).await;
            // Wait for the leader's first entry, which follows the membership entry.
            let _ = applied.wait_for(|applied| *applied > 0).await;
        };
        let _ = tokio::time::timeout(self.node.request_timeout(), settled).await;
    }

    /// Validates the initial members. `pending_id` is the cluster id of an earlier attempt, if any.
    async fn check_initial_members(
        &self,
        members: Vec<(NodeId, String)>,
        pending_id: Option<ClusterId>,
    ) -> Result<BTreeMap<NodeId, Member>, Error> {
        let own_id = self.node.id();
        let mut checked = BTreeMap::new();
        for (id, addr) in members {
            check_member(id, &addr)?;
            if checked.values().any(|member: &Member| member.addr == addr) {
                return Err(Error::Invalid(format!("duplicate member address {addr}")));
            }
            if checked.insert(id, Member { addr }).is_some() {
                return Err(Error::Invalid(format!("duplicate node id {id}")));
            }
        }

        if !checked.contains_key(&own_id) {
            return Err(Error::Invalid(format!(
                "this is node {own_id}, and it is not among the given members"
            )));
        }
        if let Some(own) = checked.get(&own_id)
            && own.addr != self.node.addrs.advertise
        {
            self.peers.reject_wrong_port(&own.addr).await?;
        }

        // The others must be running, and belong to no cluster except that of the earlier attempt.
        for (id, member) in checked.iter().filter(|(id, _)| **id != own_id) {
            let handshake =
                self.peers.probe(*id, &member.addr).await.map_err(|error| handshake_error(*id, &error))?;
            let pending_id = pending_id.map(|cluster_id| cluster_id.to_string());
            if handshake.initialized || (handshake.cluster_id.is_some() && handshake.cluster_id != pending_id)
            {
                return Err(Error::Conflict {
                    code: ErrorCode::AlreadyInitialized,
                    message: format!("node {id} at {} already belongs to a cluster", member.addr),
                });
            }
        }
        Ok(checked)
    }
}
