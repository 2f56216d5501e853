//! The member list for etcd clients, including each member's client address.
//!
//! The Raft membership holds only peer addresses. Each member reports its client address in its status, and
//! the result is cached. Once every member has responded, listing needs no RPC, and a member that is
//! down is listed with its last known address. The cache is not persisted, so a member that has not responded
//! since this node started has no client address. A member with attributes (`attributes.rs`) is described by
//! those, which are replicated.

use kvorum_core::NodeId;
use kvorum_core::command::MemberAttributes;

use super::Changes;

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

impl Changes {
    /// Returns all members in id order, from local knowledge only.
    pub(crate) fn known_members(&self) -> Vec<ClusterMember> {
        let membership = self.consensus.raft_status().membership;
        let voters: std::collections::BTreeSet<_> = membership.voter_ids().collect();
        let mut all_attributes = self.member_attributes();
        let updates = self.pending_address_updates();

        // Read before the intents, which precede a learner's entry in the log and are then sure to be applied too.
        let applied: Vec<_> =
            membership.nodes().map(|(id, _)| self.node.state_machine.has_member(*id)).collect();
        let awaiting = self.peers.awaiting_promotion();

        let listed = membership.nodes().zip(applied).map(|((id, member), is_applied)| {
            // etcd lists a new address immediately, and scripts rely on that.
            let addr = updates.iter().find(|it| it.id == *id).map_or(&member.addr, |it| &it.addr);

            // This node knows its own attributes before they are published.
            let stored = all_attributes.remove(id);
            let own = if *id == self.node.id() { self.own_attributes(addr, stored.as_ref()) } else { None };
            let attributes = own.or(stored);

            ClusterMember {
                id: *id,
                addr: addr.clone(),
                client_addr: self.peers.client_addrs.etcd_addr(*id),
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
            if has_joined {
                return None;
            }

            let votes = attributes.will_vote?;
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
        let reported = if id == self.node.id() {
            self.node.config.name.clone()
        } else {
            self.peers.client_addrs.name(id)
        };
        reported.or_else(|| Some(self.member_attributes().remove(&id)?.name)).filter(|name| !name.is_empty())
    }
}
