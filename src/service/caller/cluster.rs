//! Cluster administration: membership changes, status and diagnostics.
//!
//! This module authorizes the requests and delegates the work, which is documented where it is implemented.

use std::collections::BTreeSet;
use std::time::Duration;

use kvorum_config::RequestClass;
use kvorum_core::NodeId;
use kvorum_core::auth::{Principal, Request};
use kvorum_core::command::{
    AddressUpdate, Command, MemberAttributes, MemberChange, OutcomeResult, Write, dial_addr, member_id,
};
use kvorum_core::error::Error;
use kvorum_core::keyspace::KeyRange;

use super::Caller;
use crate::admission::controller::ConcurrencyPermit;
use crate::admission::slow_log::SlowRequest;
use crate::backups::revision_times::unix_ms;
use crate::consensus::consistency::Consistency;
use crate::members::changes::learners::check_member;
use crate::members::changes::list::ClusterMember;
use crate::members::peers::handshake::HandshakeResponse;
use crate::openraft_network::forward::{ManageRequest, ManageResponse};
use crate::service::hot_prefixes::LoadByPrefix;
use crate::service::load::TopLoad;
use crate::service::metrics::MetricsVisibility;
use crate::service::metrics_history::HistoryStep;
use crate::service::status::StateHash;
use kvorum_api::SnapshotInfo;
use kvorum_api::Status;
use kvorum_api::{ClusterStatus, ErrorCode, TopBy, TopMember};

/// Maximum number of unstarted members. The leader polls each of them.
const MAX_UNSTARTED_MEMBERS: usize = 100;
/// Maximum number of peer URLs of a member, and the maximum length of each.
const MAX_PEER_URLS: usize = 16;
const MAX_URL_BYTES: usize = 1_024;

impl Caller {
    /// Authorizes a membership or leadership change against the latest auth store, and returns the request's
    /// concurrency permit. Such a change is not a command, so apply does not authorize it again.
    pub(super) async fn authorize_membership_change(&self) -> Result<ConcurrencyPermit<'_>, Error> {
        // The secret does not depend on the auth store, and must work without a quorum.
        // An up-to-date leader without authentication goes on too, and can then say which voters are missing.
        let is_open = self.service.members.peers.is_up_to_date_leader() && !self.service.auth_enabled();
        if !self.has_secret() && !is_open {
            match self
                .catch_up_and_authorize(Request::Manage, Consistency::Linearizable, self.deadline())
                .await
            {
                // To a client, a timeout would mean that the change is still running.
                Err(error @ Error::ReadTimeout(_)) => return Err(Error::unavailable(error.to_string())),
                authorized => authorized?,
            }
        }
        self.authorize_admin_work(Request::Manage).await
    }

    /// Authorizes `request`, and has the leader execute it.
    async fn manage(&self, request: ManageRequest) -> Result<ManageResponse, Error> {
        if let ManageRequest::Switchover { voters } | ManageRequest::ChangeMembership { voters, .. } =
            &request
            && let Some(tracked) = &self.tracked
        {
            tracked.record_change(format!("set the voters to {:?}", Vec::from_iter(voters)));
        }
        let _permit = self.authorize_membership_change().await?;
        self.service.members.changes.manage(request, self.timeout()).await
    }

    async fn change_leader(&self, request: ManageRequest) -> Result<NodeId, Error> {
        let ManageResponse::Leader(id) = self.manage(request).await? else {
            return Err(self.service.node.internal("the leader's response names no successor"));
        };
        Ok(id)
    }

    /// Bootstraps a new cluster from `members` or, if that is empty, from this node and its configured
    /// members.
    ///
    /// # Errors
    /// [`Error::Conflict`] if this node already belongs to a cluster, [`Error::Invalid`] if `members` is
    /// invalid.
    pub async fn init(&self, members: Vec<(NodeId, String)>) -> Result<(), Error> {
        let _permit = self.authorize_admin_work(Request::Manage).await?;
        self.service.members.bootstrap.init(members).await
    }

    /// Adds a learner and waits until it has caught up.
    ///
    /// # Errors
    /// [`Error::CatchUp`] on timeout. The learner remains a member and keeps catching up.
    pub async fn add_learner(&self, id: NodeId, addr: String) -> Result<(), Error> {
        self.add_member(Some(id), addr, false).await.map(drop)
    }

    /// Adds the node at `addr` as a learner, waits until it has caught up, and promotes it if `votes` is set.
    /// Returns the id that the node reports, which must match `id` if that is given, and whether it is a voter.
    ///
    /// # Errors
    /// [`Error::CatchUp`] on timeout. The learner remains a member, keeps catching up, and is promoted later.
    pub async fn add_member(
        &self,
        id: Option<NodeId>,
        addr: String,
        votes: bool,
    ) -> Result<(NodeId, bool), Error> {
        let _permit = self.authorize_membership_change().await?;
        let id = self.service.members.changes.add_member(id, addr, votes, self.timeout()).await?;
        // Adding a voter again leaves it one.
        Ok((
            id,
            votes || self.service.consensus.raft_status().membership.voter_ids().any(|voter| voter == id),
        ))
    }

    /// Replaces the set of voters with `voters`.
    ///
    /// # Errors
    /// Returns an [`Error`] if the set is empty, contains unknown nodes, or has no reachable quorum and
    /// `force` is off. Even `force` cannot make the quorum depend on a voter that is barred from voting.
    pub async fn change_membership(&self, voters: BTreeSet<NodeId>, force: bool) -> Result<(), Error> {
        self.manage(ManageRequest::ChangeMembership { voters, force }).await.map(drop)
    }

    /// Makes the learners `voters` the voters, and the current voters learners. Returns the new leader. Idempotent.
    ///
    /// # Errors
    /// [`Error::Invalid`] if they are not all learners, and [`Error::Conflict`] if one is unhealthy or behind.
    pub async fn switchover(&self, voters: BTreeSet<NodeId>) -> Result<NodeId, Error> {
        self.change_leader(ManageRequest::Switchover { voters }).await
    }

    /// Promotes a caught-up learner to voter.
    ///
    /// # Errors
    /// Returns an [`Error`] if the node is not a learner or lags too far behind.
    pub async fn promote(&self, id: NodeId) -> Result<(), Error> {
        self.manage(ManageRequest::Promote { id }).await.map(drop)
    }

    /// Removes a voter, a learner or a pending member.
    ///
    /// # Errors
    /// Returns an [`Error`] if the node is not a member, is the last voter, or the remaining voters have no
    /// reachable quorum and `force` is off. Even `force` cannot make the quorum depend on a voter that is
    /// barred from voting.
    pub async fn remove_member(&self, id: NodeId, force: bool) -> Result<(), Error> {
        self.manage(ManageRequest::RemoveMember { id, successor: None, force }).await.map(drop)
    }

    /// Removes a member and promotes `successor`, a caught-up learner, in the same membership change.
    ///
    /// # Errors
    /// See [`Self::remove_member`]. Also fails if the successor cannot be promoted yet.
    pub async fn replace_member(&self, id: NodeId, successor: NodeId, force: bool) -> Result<(), Error> {
        self.manage(ManageRequest::RemoveMember { id, successor: Some(successor), force }).await.map(drop)
    }

    /// Updates the address of member `id`, or cancels a pending update if `addr` is its current address.
    /// Returns `None` if the update is complete, otherwise the reason why it is still pending. It stays
    /// pending until the member runs at `addr`.
    ///
    /// # Errors
    /// Returns an [`Error`] if the node is not a member, the address belongs to another member or is not a
    /// peer port, or another member's address update is in progress.
    pub async fn update_member(&self, id: NodeId, addr: String) -> Result<Option<String>, Error> {
        let _permit = self.authorize_membership_change().await?;
        self.service.members.peers.require_current_quorum().await?;
        self.service.consensus.wait_for(Consistency::Linearizable, self.deadline()).await?;
        let members = &self.service.members;
        let update = AddressUpdate { id, addr };

        // A member with attributes is updated through its peer URLs. Reuse its current or former ones if they include
        // the address.
        if let Some(attributes) =
            members.changes.known_members().into_iter().find(|it| it.id == id).and_then(|it| it.attributes)
        {
            let has_addr =
                |urls: &Vec<String>| urls.iter().any(|url| dial_addr(url).as_ref() == Some(&update.addr));
            let known = [attributes.peer_urls, attributes.former_peer_urls].into_iter().find(has_addr);
            check_member(id, &update.addr)?;
            return self
                .set_peer_urls(id, known.unwrap_or_else(|| vec![self.service.node.peer_url(&update.addr)]))
                .await;
        }

        if let Some(change) = members.changes.plan_address_update(&update)? {
            if matches!(change, MemberChange::UpdateAddress { next: Some(_), .. }) {
                members.peers.reject_wrong_port(&update.addr).await?;
            }
            self.write_attributes(change).await?;
            tracing::info!(node = id, addr = update.addr, "member address update requested");
        }
        members.changes.await_address_update(&update, self.timeout()).await
    }

    /// Replaces the peer URLs of member `id`, which is pending or has etcd's flags. Peers use the former ones
    /// until it responds at a new one.
    ///
    /// # Errors
    /// [`Error::Invalid`] if there are too many URLs, [`Error::Conflict`] if one belongs to another member or is
    /// not a peer port, or any error of [`Self::write`].
    pub async fn update_peer_urls(&self, id: NodeId, urls: Vec<String>) -> Result<(), Error> {
        let _permit = self.authorize_membership_change().await?;
        self.service.members.peers.require_current_quorum().await?;
        self.set_peer_urls(id, urls).await.map(drop)
    }

    /// Writes the peer URLs, and returns why the member does not have its new address yet, if it does not.
    async fn set_peer_urls(&self, id: NodeId, urls: Vec<String>) -> Result<Option<String>, Error> {
        check_peer_urls(&urls)?;
        let members = &self.service.members;
        let attributes = MemberAttributes { peer_urls: urls.clone(), ..MemberAttributes::default() };
        let update = members.changes.update_for_urls(id, &attributes);
        if let Some(update) = &update {
            members.peers.reject_wrong_port(&update.addr).await?;
        }
        self.write_attributes(MemberChange::SetPeerUrls { id, urls }).await?;
        tracing::info!(node = id, urls = attributes.peer_urls.join(","), "updated member's peer URLs");
        self.service.node.transport.set_peer_urls(&members.changes.member_attributes());
        match update {
            Some(update) => members.changes.await_address_update(&update, self.timeout()).await,
            None => Ok(None),
        }
    }

    /// Transfers leadership to `to`, or to a suitable voter if that is `None`. Returns the new leader.
    ///
    /// # Errors
    /// Returns an [`Error`] if no voter is eligible or the transfer times out.
    pub async fn transfer_leader(&self, to: Option<NodeId>) -> Result<NodeId, Error> {
        self.change_leader(ManageRequest::TransferLeader { to }).await
    }

    /// Raises the feature level to the highest that all members support, which ends the possibility of a rollback.
    /// Returns the level.
    ///
    /// # Errors
    /// [`Error::Conflict`] if a member does not respond or has not been upgraded.
    pub async fn finalize_upgrade(&self) -> Result<u8, Error> {
        let ManageResponse::FeatureLevel(level) = self.manage(ManageRequest::FinalizeUpgrade).await? else {
            return Err(self.service.node.internal("the leader's response has no feature level"));
        };
        Ok(level)
    }

    /// Fetches the identity of the node at `addr` with a handshake.
    ///
    /// # Errors
    /// Returns an [`Error`] if the node does not respond or cannot become a member.
    pub async fn identify(&self, addr: &str) -> Result<HandshakeResponse, Error> {
        let _permit = self.authorize_admin_work(Request::Manage).await?;
        self.service.members.peers.identify(addr).await
    }

    /// Builds a snapshot on this node and purges the log entries that it covers.
    ///
    /// # Errors
    /// [`Error::Conflict`] if there is nothing to snapshot.
    pub async fn build_snapshot(&self) -> Result<SnapshotInfo, Error> {
        let _permit = self.authorize_admin_work(Request::Manage).await?;
        self.service.maintenance.build_snapshot().await
    }

    /// Queries every member for its status.
    ///
    /// # Errors
    /// [`Error::Auth`] if permission is denied. An unreachable member is reported in the response and is
    /// not an error.
    pub async fn members(&self) -> Result<ClusterStatus, Error> {
        let principal = self.authorize(Request::ClusterInfo).await?;
        let _permit = self.admit(RequestClass::Administration, &principal)?;
        let mut cluster = self.service.cluster_status().await;
        for status in cluster.members.iter_mut().filter_map(|member| member.status.as_mut()) {
            self.redact_hash(&principal, status);
        }
        Ok(cluster)
    }

    /// Returns this node's status.
    ///
    /// # Errors
    /// [`Error::Auth`] if permission is denied.
    pub async fn status(&self) -> Result<Status, Error> {
        let principal = self.authorize(Request::ClusterInfo).await?;
        let mut status = self.service.status();
        self.redact_hash(&principal, &mut status);
        Ok(status)
    }

    /// Clears the state hash unless `principal` may read all keys, because guessed values could be checked
    /// against it.
    fn redact_hash(&self, principal: &Principal, status: &mut Status) {
        if self.service.node.state_machine.auth_store().authorize_read(principal, &KeyRange::all()).is_some()
        {
            status.state_hash = None;
        }
    }

    /// Returns which metrics the caller may see. Waits for a password check like any other request.
    pub async fn metrics_visibility(&self) -> MetricsVisibility {
        /// How long to wait for the leader if this node does not know the credentials. A node without a leader must
        /// serve its public metrics before the scraper gives up.
        const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

        // There are no users yet, so a scraper on another host has no credentials.
        if self.is_shut_out() && !self.service.node.awaits_root() {
            return MetricsVisibility::WithoutPrefixes;
        }

        let caller = self.clone().with_timeout(CATCH_UP_TIMEOUT);
        let authorized = caller.authorize(Request::ClusterInfo).await;
        authorized.map_or(MetricsVisibility::Public, MetricsVisibility::Authenticated)
    }

    /// Returns this node's latest slow requests, newest first, and the duration above which a request is slow.
    ///
    /// # Errors
    /// [`Error::Auth`] unless the caller has the `root` role, or the monitoring role and may read all keys.
    pub async fn slow_requests(&self) -> Result<(Vec<SlowRequest>, Duration), Error> {
        self.authorize(Request::SlowRequests).await?;
        Ok((self.service.stats.slow.recent(), self.service.node.config.logging.slow_request))
    }

    /// Returns this node's load in the last minute, and the members, each of which counts its own.
    ///
    /// # Errors
    /// As for [`Self::slow_requests`].
    pub async fn top(&self, by: TopBy) -> Result<(TopLoad, Vec<TopMember>), Error> {
        self.authorize(Request::SlowRequests).await?;

        let peers = &self.service.members.peers;
        peers.discover_client_addrs().await;
        let membership = self.service.consensus.raft_status().membership;
        let members = membership
            .nodes()
            .map(|(id, node)| TopMember { id: *id, client_addr: peers.http_addr(*id, &node.addr) })
            .collect();
        Ok((self.service.stats.load.last_minute(by), members))
    }

    /// Returns this node's recent reads and writes per key prefix, for the prefixes that the caller may read.
    ///
    /// # Errors
    /// [`Error::Auth`] if the caller may not read cluster information.
    pub async fn load_by_prefix(&self) -> Result<LoadByPrefix, Error> {
        let principal = self.authorize(Request::ClusterInfo).await?;
        let auth_store = self.service.node.state_machine.auth_store_arc();
        let LoadByPrefix { seconds, mut prefixes } = self.service.stats.load.last_hour();
        prefixes.retain(|load| {
            let keys = KeyRange::prefix(load.prefix.clone());
            auth_store.authorize_read(&principal, &keys).is_none()
        });
        Ok(LoadByPrefix { seconds, prefixes })
    }

    /// Returns this node's history of the cluster's metrics for the last hour, and its current Unix time in
    /// milliseconds.
    ///
    /// # Errors
    /// [`Error::Auth`] if the caller may not read cluster information.
    pub async fn metrics_history(&self) -> Result<(Vec<HistoryStep>, u64), Error> {
        self.authorize(Request::ClusterInfo).await?;
        let now_ms = unix_ms();
        Ok((self.service.stats.history.read(now_ms), now_ms))
    }

    /// Returns the hash of this node's state at `revision`, or at the current revision if that is zero.
    ///
    /// # Errors
    /// [`Error::Compacted`] or [`Error::FutureRevision`] if the revision cannot be read,
    /// [`Error::Unavailable`] while the node is empty or being refilled.
    pub async fn hash_at(&self, revision: i64) -> Result<StateHash, Error> {
        let _permit = self.authorize_admin_work(Request::Hash).await?;
        self.service.consensus.wait_caught_up(self.deadline()).await?;
        self.catch_up_to(Some(revision)).await;
        self.service
            .node
            .scan(self.flow_key(), self.deadline(), move |store, _| {
                let (revision, hash) = match revision {
                    0 => store.state_hash(),
                    past => (past, store.hash_at(past)?),
                };
                Ok(StateHash { hash, revision, compacted: store.compacted_revision() })
            })
            .await
    }

    /// Checks that the caller may run node-level maintenance. Used by requests that are no-ops in Kvorum.
    ///
    /// # Errors
    /// [`Error::Auth`] if permission is denied.
    pub async fn may_operate(&self) -> Result<(), Error> {
        self.authorize(Request::ListAuth).await.map(drop)
    }

    /// Returns all members, including unstarted ones, sorted by id and read at the given `consistency`.
    ///
    /// # Errors
    /// [`Error::Unavailable`] or [`Error::ReadTimeout`] if no leader confirms the read in time.
    pub async fn member_list(&self, consistency: Consistency) -> Result<Vec<ClusterMember>, Error> {
        self.catch_up_and_authorize(Request::ClusterInfo, consistency, self.deadline()).await?;
        self.service.members.peers.discover_client_addrs().await;
        let mut members = self.service.members.changes.known_members();
        members.extend(self.service.members.changes.pending_members());
        members.sort_by_key(|member| member.id);
        Ok(members)
    }

    /// Registers an unstarted member with these `peer_urls`. It will become a voter if `votes` is set.
    /// Returns its id and attributes.
    ///
    /// # Errors
    /// [`Error::Invalid`] if there are too many URLs or unstarted members, [`Error::Conflict`] if the member's
    /// ID or address is in use, or any error of [`Self::write`].
    pub async fn add_unstarted_member(
        &self,
        peer_urls: Vec<String>,
        votes: bool,
    ) -> Result<(NodeId, MemberAttributes), Error> {
        let _permit = self.authorize_membership_change().await?;

        let unstarted = self
            .service
            .members
            .changes
            .member_attributes()
            .values()
            .filter(|attributes| attributes.will_vote.is_some())
            .count();
        if unstarted >= MAX_UNSTARTED_MEMBERS {
            return Err(Error::Invalid(format!(
                "there are already {unstarted} unstarted members; start or remove some"
            )));
        }

        check_peer_urls(&peer_urls)?;
        let id = member_id(&peer_urls);
        let url = peer_urls.join(",");
        if self.service.consensus.raft_status().membership.get_node(&id).is_some() {
            let message = format!(
                "member ids are derived from the initial peer URL, and member {id:x} was added with {url}; give the new member another port or a name"
            );
            return Err(Error::Conflict { code: ErrorCode::NodeIdInUse, message });
        }

        self.service.members.changes.require_own_addr().await?;
        self.service.members.peers.require_current_quorum().await?;
        let attributes =
            MemberAttributes { peer_urls, will_vote: Some(votes), ..MemberAttributes::default() };
        self.write_attributes(MemberChange::Add { id, attributes: attributes.clone().into() }).await?;
        tracing::info!(node = id, url, "added unstarted member; it joins when it starts");
        Ok((id, attributes))
    }

    async fn write_attributes(&self, change: MemberChange) -> Result<(), Error> {
        let outcome = self.service.write(&Command::new(Write::Member(change)), self.deadline()).await?;
        if outcome.result != OutcomeResult::Nothing {
            return Err(self.service.node.unexpected("a member attributes update"));
        }
        Ok(())
    }
}

fn check_peer_urls(urls: &[String]) -> Result<(), Error> {
    if urls.len() <= MAX_PEER_URLS && urls.iter().all(|url| url.len() <= MAX_URL_BYTES) {
        return Ok(());
    }
    Err(Error::Invalid(format!("a member can have {MAX_PEER_URLS} peer URLs of {MAX_URL_BYTES} bytes each")))
}
