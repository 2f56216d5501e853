//! The members as clients of etcd are told them: with where those reach each one.
//!
//! The membership knows where peers reach a member. Its address for clients is known to the member
//! alone, which tells it with its status. It is remembered here, so that a list needs no answer
//! from anyone once each member has been heard of, and names a member that is down by what it last
//! said. Nothing of it is stored: a member that has not answered since this node started has no
//! address for clients. One that has a card (`cards.rs`) is told by that, which all nodes have.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;

use super::Members;
use super::client_addrs::at_port_of;
use crate::command::{MemberCard, place_of};
use crate::{NodeId, StoredMembership};

/// How long a list waits for members that were never heard of.
const PATIENCE: Duration = Duration::from_millis(300);

/// A member, with where it is reached.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterMember {
    /// The member's id.
    pub id: NodeId,
    /// The address at which peers reach it, or will once it has moved, `host:port`.
    pub addr: String,
    /// The address at which clients of etcd reach it, `host:port`; `None` if it was not heard of
    /// since this node started.
    pub client_addr: Option<String>,
    /// True if it only follows, without a vote.
    pub is_learner: bool,
    /// Its names, if it has any.
    pub card: Option<MemberCard>,
}

impl ClusterMember {
    /// Whether it is to come, and does not belong to the cluster yet.
    pub fn is_awaited(&self) -> bool {
        self.card.as_ref().is_some_and(|card| card.will_vote.is_some())
    }
}

impl Members {
    /// All members in the order of their ids, as far as this node has heard of them.
    pub(crate) fn known_members(&self) -> Vec<ClusterMember> {
        let membership = self.consensus.view().membership;
        let voters: std::collections::BTreeSet<_> = membership.voter_ids().collect();
        let mut cards = self.member_cards();
        let moving = self.pending_move();
        let listed = membership.nodes().map(|(id, member)| {
            // etcd lists a new address at once, and scripts look for it.
            let addr = moving.as_ref().filter(|it| it.id == *id).map_or(&member.addr, |it| &it.addr);
            // This node knows its own before the others do.
            let own = (*id == self.node.id()).then(|| self.own_card(addr)).flatten();
            let card = own.or_else(|| cards.remove(id)).map(|card| self.card_at(card, addr));
            ClusterMember {
                id: *id,
                addr: addr.clone(),
                client_addr: self.client_addrs.known(*id),
                is_learner: !voters.contains(id),
                // It has come, also if it has not said so yet.
                card: card.map(|card| MemberCard { will_vote: None, ..card }),
            }
        });
        listed.collect()
    }

    /// The members that are to come.
    pub(crate) fn awaited_members(&self) -> Vec<ClusterMember> {
        let membership = self.consensus.view().membership;
        let is_there = |id, addr: &str| {
            membership.get_node(&id).is_some() || membership.nodes().any(|(_, member)| member.addr == addr)
        };
        let awaited = self.member_cards().into_iter().filter_map(|(id, card)| {
            let addr = card.peer_urls.first().map_or("", |url| place_of(url)).to_owned();
            let votes = card.will_vote.filter(|_| !is_there(id, &addr))?;
            Some(ClusterMember { id, addr, client_addr: None, is_learner: !votes, card: Some(card) })
        });
        awaited.collect()
    }

    /// The URLs at which clients reach the members over HTTP, without waiting for anybody. Members that
    /// were never heard of are taken to be configured as this node is, and asked for the next time.
    pub fn http_urls(self: &Arc<Self>) -> Vec<String> {
        let view = self.consensus.view();
        let own = self.node.addrs.http.to_string();
        let has_one_port = at_port_of(&self.node.addrs.advertise, &own) == self.node.addrs.advertise;
        let mut is_new = false;
        let urls = view.membership.nodes().map(|(id, member)| {
            let addr = self.client_addrs.known_http(*id).unwrap_or_else(|| {
                is_new = true;
                if has_one_port { member.addr.clone() } else { at_port_of(&member.addr, &own) }
            });
            self.node.client_url(&addr)
        });
        let urls: Vec<_> = urls.collect();
        if is_new {
            let members = Arc::clone(self);
            self.node.runtime.spawn(async move { members.hear_of(&view.membership).await });
        }
        urls
    }

    /// Asks members for their status, if it is time to: in the background, unless
    /// one was never heard of.
    pub(crate) async fn hear_of(self: &Arc<Self>, membership: &StoredMembership) {
        let addrs = &self.client_addrs;
        let own = &self.node.addrs;
        addrs.remember(self.node.id(), &own.advertise, &own.http.to_string(), own.advertised_grpc());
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
        let asking = self.node.runtime.spawn(async move {
            // Their answers are remembered where they arrive.
            join_all(due.iter().map(|(id, addr)| members.status_of(*id, addr))).await;
        });
        if is_new {
            let _ = tokio::time::timeout(PATIENCE, asking).await;
        }
    }
}
