//! The cards of members: who writes them, and what becomes of members that have one before they run.
//!
//! A node that was started by etcd's options writes its own card, once it is a member and whenever the card
//! says something else. A member that an operator adds through etcd's API need not run yet: it gets a
//! card that says so, and is a member from when the leader finds it there. Until then it counts for no
//! majority, so that one which never comes does no harm.

use std::collections::BTreeMap;
use std::sync::Weak;
use std::time::Duration;

use tokio::sync::watch;

use super::Members;
use crate::NodeId;
use crate::command::{MemberCard, MemberChange, Write, place_of};
use crate::consensus::raft_status::View;
use crate::openraft_network::forward::ManageRequest;
use crate::openraft_network::transport::ANY_NODE;
use crate::store::apply::{MemberCards, stored_cards};

/// Pause between two looks at the cards.
const PAUSE: Duration = Duration::from_secs(1);
/// The same while somebody waits for what will be found.
const SHORT_PAUSE: Duration = Duration::from_millis(20);

/// Keeps the cards right; ends when Raft does, or when the node has gone.
pub(super) async fn run(members: Weak<Members>, mut view: watch::Receiver<View>) {
    // The obstacles of awaited members that the log has told of.
    let mut told = BTreeMap::new();
    // Nothing but the end of Raft ends this wait.
    while tokio::time::timeout(PAUSE, view.wait_for(|_| false)).await.is_err() {
        let Some(members) = members.upgrade() else { return };
        if members.consensus.has_leader() {
            members.keep_own_card().await;
            if members.consensus.is_leader() {
                members.look_for_awaited(&mut told).await;
            }
        }
    }
}

impl Members {
    /// The cards that this node knows of.
    pub(crate) fn member_cards(&self) -> MemberCards {
        stored_cards(&self.node.store.store()).unwrap_or_else(|error| {
            self.node.store.note_damage(&error);
            MemberCards::new()
        })
    }

    /// Waits until all members know this one by the name and the URLs with which it was started.
    ///
    /// # Cancel safety
    /// May be dropped: they get to know it a little later.
    pub async fn introduced(&self) {
        while !(self.consensus.has_leader() && self.keep_own_card().await) {
            tokio::time::sleep(SHORT_PAUSE).await;
        }
    }

    /// The card of this node, which is a member at `addr`; `None` if it was started without one.
    pub(super) fn own_card(&self, addr: &str) -> Option<MemberCard> {
        Some(self.card_at(self.node.config.etcd.as_ref()?.card.clone(), addr))
    }

    /// A member's `card` with the address at which the others call it, whatever it was started with.
    pub(super) fn card_at(&self, card: MemberCard, addr: &str) -> MemberCard {
        let is_there = |url: &String| place_of(url) == addr || url.starts_with("unix");
        let is_right = card.peer_urls.iter().any(is_there);
        let peer_urls = if is_right { card.peer_urls } else { vec![self.node.peer_url(addr)] };
        MemberCard { peer_urls, ..card }
    }

    /// Says whether the members know this node by its card, and has them know it if not.
    async fn keep_own_card(&self) -> bool {
        let id = self.node.id();
        let membership = self.consensus.view().membership;
        let Some(member) = membership.get_node(&id).filter(|_| self.node.is_member()) else { return false };
        let own = self.own_card(&member.addr);
        if self.member_cards().get(&id) == own.as_ref() {
            return true;
        }
        // One that was started otherwise before is told by its number again.
        self.change_card(match own {
            Some(card) => MemberChange::Write { id, attributes: card },
            None => MemberChange::Remove { id },
        })
        .await;
        false
    }

    async fn change_card(&self, change: MemberChange) {
        if let Err(error) = self.consensus.commit_own(Write::Member(change)).await {
            tracing::debug!(%error, "the card of a member is not changed yet; retrying");
        }
    }

    /// Takes members in that are awaited and run by now, as the leader, and clears the cards of those that
    /// are gone. `told` are the obstacles that the log knows of.
    async fn look_for_awaited(&self, told: &mut BTreeMap<NodeId, String>) {
        let membership = self.consensus.view().membership;
        let cards = self.member_cards();
        told.retain(|id, _| cards.contains_key(id));
        for (id, card) in cards {
            if membership.get_node(&id).is_some() {
                continue;
            }
            let addr = card.peer_urls.first().map_or("", |url| place_of(url));
            let has_come = membership.nodes().any(|(_, member)| member.addr == addr);
            // One that came under another id needs no card of this one.
            let Some(votes) = card.will_vote.filter(|_| !has_come) else {
                self.change_card(MemberChange::Remove { id }).await;
                continue;
            };
            // Whoever does not run yet does not answer.
            let Ok(known) = self.probe(ANY_NODE, addr).await else { continue };
            let request = ManageRequest::Admit { id: known.node_id, addr: addr.to_owned(), votes };
            match self.manage(request, self.node.patience()).await {
                Ok(_) => tracing::info!(node = known.node_id, addr, "a member that was awaited has come"),
                Err(error) => {
                    let obstacle = error.to_string();
                    if told.get(&id) != Some(&obstacle) {
                        tracing::warn!(
                            "the node at {addr} can't be the member that is awaited there: {obstacle}"
                        );
                        told.insert(id, obstacle);
                    }
                }
            }
        }
    }
}
