//! The member list for etcd clients, including each member's client address.
//!
//! The Raft membership holds only peer addresses. Each member reports its client address in its status, and
//! the result is cached here. Once every member has responded, listing needs no RPC, and a member that is
//! down is listed with its last known address. The cache is not persisted, so a member that has not responded
//! since this node started has no client address. A member with attributes (`attributes.rs`) is described by
//! those, which are replicated.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;

use crate::command::MemberAttributes;
use crate::members::Members;
use crate::members::peers::client_addrs::{client_addr, with_port_of};
use crate::{NodeId, StoredMembership};

/// How long a listing waits for members that have no cached address.
const FIRST_REFRESH_TIMEOUT: Duration = Duration::from_millis(300);

/// A member and its addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterMember {
    /// The member's id.
    pub id: NodeId,
    /// Its peer address as `host:port`, or the new address if an update is pending.
    pub addr: String,
    /// Its address for etcd clients as `host:port`. `None` if it has not responded since this node started.
    pub client_addr: Option<String>,
    /// Whether it is a learner, and is not to be promoted automatically.
    pub is_learner: bool,
    /// Whether it has joined and, if it was added as a voter, votes.
    pub is_started: bool,
    /// Its name and URLs, if published.
    pub attributes: Option<MemberAttributes>,
}

impl ClusterMember {
    /// Returns whether `addr` is the member's peer address, or that of one of its peer URLs.
    pub fn is_at(&self, addr: &str) -> bool {
        self.addr == addr
            || self.attributes.iter().flat_map(MemberAttributes::peer_addrs).any(|it| it == addr)
    }

    /// Returns whether the member was added but has not joined yet.
    pub fn is_pending(&self) -> bool {
        self.attributes.as_ref().is_some_and(|attributes| attributes.will_vote.is_some())
    }
}

impl Members {
    /// Returns all members in id order, from local knowledge only.
    pub(crate) fn known_members(&self) -> Vec<ClusterMember> {
        let membership = self.consensus.raft_status().membership;
        let voters: std::collections::BTreeSet<_> = membership.voter_ids().collect();
        let mut all_attributes = self.member_attributes();
        let updates = self.pending_address_updates();
        // Read before the intents, which precede a learner's entry in the log and are then sure to be applied too.
        let applied: Vec<_> =
            membership.nodes().map(|(id, _)| self.node.state_machine.has_member(*id)).collect();
        let awaiting = self.awaiting_promotion();
        let listed = membership.nodes().zip(applied).map(|((id, member), is_applied)| {
            // etcd lists a new address immediately, and scripts rely on that.
            let addr = updates.iter().find(|it| it.id == *id).map_or(&member.addr, |it| &it.addr);
            // This node knows its own attributes before they are published.
            let stored = all_attributes.remove(id);
            let own = (*id == self.node.id()).then(|| self.own_attributes(addr, stored.as_ref())).flatten();
            let attributes = own.or(stored);
            ClusterMember {
                id: *id,
                addr: addr.clone(),
                client_addr: self.client_addrs.etcd_addr(*id),
                is_learner: !voters.contains(id) && !awaiting.contains(id),
                is_started: is_applied && !awaiting.contains(id),
                // It has joined, even if its attributes still mark it as pending.
                attributes: attributes.map(|attributes| MemberAttributes { will_vote: None, ..attributes }),
            }
        });
        listed.collect()
    }

    /// Returns the members that were added but have not joined yet.
    pub(crate) fn pending_members(&self) -> Vec<ClusterMember> {
        let membership = self.consensus.raft_status().membership;
        let is_taken = |addr: String| membership.nodes().any(|(_, member)| member.addr == addr);
        let pending = self.member_attributes().into_iter().filter_map(|(id, attributes)| {
            let addr = attributes.peer_addrs().next().unwrap_or_default();
            let has_joined = membership.get_node(&id).is_some() || attributes.peer_addrs().any(is_taken);
            let votes = attributes.will_vote.filter(|_| !has_joined)?;
            Some(ClusterMember {
                id,
                addr,
                client_addr: None,
                is_learner: !votes,
                is_started: false,
                attributes: Some(attributes),
            })
        });
        pending.collect()
    }

    /// Returns the name of member `id`: the one that it has last reported, or else has published.
    pub(crate) fn name_of(&self, id: NodeId) -> Option<String> {
        let reported =
            if id == self.node.id() { self.node.config.name.clone() } else { self.client_addrs.name(id) };
        reported.or_else(|| Some(self.member_attributes().remove(&id)?.name)).filter(|name| !name.is_empty())
    }

    /// Returns the HTTP address of member `id`, whose peer address is `addr`. A member with no cached address is
    /// assumed to be configured like this node.
    pub(crate) fn http_addr(&self, id: NodeId, addr: &str) -> String {
        let (advertised, own) = (&self.node.addrs.advertise, self.node.addrs.http.to_string());
        if id == self.node.id() {
            return client_addr(advertised, &own);
        }
        let has_one_port = with_port_of(advertised, &own) == *advertised;
        let assumed = || if has_one_port { addr.to_owned() } else { with_port_of(addr, &own) };
        self.client_addrs.http_addr(id).unwrap_or_else(assumed)
    }

    /// Returns the members' HTTP URLs without blocking. A member with no cached address is queried in the
    /// background.
    pub fn http_urls(self: &Arc<Self>) -> Vec<String> {
        let raft_status = self.consensus.raft_status();
        let mut is_new = false;
        let urls = raft_status.membership.nodes().map(|(id, member)| {
            is_new |= self.client_addrs.http_addr(*id).is_none();
            self.node.client_url(&self.http_addr(*id, &member.addr))
        });
        let urls: Vec<_> = urls.collect();
        if is_new {
            let members = Arc::clone(self);
            self.node
                .runtime
                .spawn(async move { members.refresh_client_addrs(&raft_status.membership).await });
        }
        urls
    }

    /// Refreshes stale client addresses in the background. Waits briefly if a member has no cached address.
    pub(crate) async fn refresh_client_addrs(self: &Arc<Self>, membership: &StoredMembership) {
        let addrs = &self.client_addrs;
        let own = &self.node.addrs;
        addrs.insert(self.node.id(), &own.advertise, &own.http.to_string(), own.advertised_grpc());
        let ids: Vec<_> = membership.nodes().map(|(id, _)| *id).collect();
        let (due, is_new) = addrs.due(&ids, Instant::now());
        let due: Vec<_> = due
            .into_iter()
            .filter(|id| *id != self.node.id())
            .filter_map(|id| Some((id, membership.get_node(&id)?.addr.clone())))
            .collect();
        if due.is_empty() {
            return;
        }
        let members = Arc::clone(self);
        let refresh = self.node.runtime.spawn(async move {
            // `status_of` updates the cache.
            join_all(due.iter().map(|(id, addr)| members.status_of(*id, addr))).await;
        });
        if is_new {
            let _ = tokio::time::timeout(FIRST_REFRESH_TIMEOUT, refresh).await;
        }
    }
}
