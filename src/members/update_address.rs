//! Moves a member to another address, without a new copy of its data.
//!
//! An operator announces the move, which goes into the replicated state; there is room for one. The member
//! keeps its address until the node at the new one has said that it is this member of this cluster, so a
//! mistyped address does no harm. The leader then writes the address into the membership.
//!
//! Every node looks for the member by itself, and sends Raft's messages where it has found it. The cluster
//! may have no majority without that member, and so no leader that could change anything.

use std::collections::BTreeMap;
use std::sync::Weak;
use std::time::Duration;

use openraft::ChangeMembers;
use openraft::raft::Precondition;
use tokio::sync::watch;

use super::Members;
use super::handshake::Introduction;
use super::learners::check_member;
use super::voters::in_progress;
use crate::command::{MemberChange, MemberMove, Write};
use crate::consensus::raft_status::View;
use crate::error::Error;
use crate::openraft_network::transport::ANY_NODE;
use crate::store::apply::stored_move;
use crate::{Member, NodeId};

/// Pause between two looks for a member that moves.
const PAUSE: Duration = Duration::from_millis(500);

/// Follows moves; ends when Raft does, or when the node has gone.
pub(super) async fn run(members: Weak<Members>, mut view: watch::Receiver<View>) {
    let (mut found, mut told) = (None, None);
    while !matches!(tokio::time::timeout(PAUSE, view.changed()).await, Ok(Err(_))) {
        let Some(members) = members.upgrade() else { return };
        let Some(announced) = members.pending_move() else {
            (found, told) = (None, None);
            members.route(None);
            members.clear_move().await;
            continue;
        };
        // A look takes time, and other members may have changed.
        members.route(found.as_ref().filter(|found| **found == announced));
        let looked = members.find(&announced).await;
        found = looked.is_ok().then(|| announced.clone());
        members.route(found.as_ref());
        if !members.consensus.is_leader() {
            continue;
        }
        let obstacle = match looked {
            Ok(()) => members.complete(&announced).await.err().map(|error| error.to_string()),
            Err(obstacle) => Some(obstacle),
        };
        let MemberMove { id: node, addr } = &announced;
        match &obstacle {
            None => tracing::info!(node, addr, "a member has moved"),
            Some(reason) if obstacle != told => {
                tracing::warn!(node, addr, reason, "a member has not moved yet");
            }
            Some(_) => {}
        }
        told = obstacle;
    }
}

impl Members {
    /// The move that was announced last, unless it was cleared; it may be over.
    fn announced_move(&self) -> Option<MemberMove> {
        stored_move(&self.node.store.store()).unwrap_or_else(|error| {
            self.node.store.note_damage(&error);
            None
        })
    }

    /// The move of a member that still has its old address.
    pub(crate) fn pending_move(&self) -> Option<MemberMove> {
        self.announced_move().filter(|it| self.addr_of(it.id).is_some_and(|addr| addr != it.addr))
    }

    fn addr_of(&self, id: NodeId) -> Option<String> {
        self.consensus.view.borrow().membership.get_node(&id).map(|member| member.addr.clone())
    }

    /// The change that announces `wanted`, or that calls a move off if the member has that address. `None` if
    /// there is nothing to change.
    ///
    /// # Errors
    /// [`Error::NotFound`] when the node is no member, [`Error::Conflict`] when the address is another
    /// member's or another member is moving.
    pub(crate) fn plan_move(&self, wanted: &MemberMove) -> Result<Option<MemberChange>, Error> {
        let MemberMove { id, addr } = wanted;
        check_member(*id, addr)?;
        let membership = self.consensus.view().membership;
        let member = membership.get_node(id);
        let stays =
            member.ok_or_else(|| Error::NotFound(format!("node {id} is not a member")))?.addr == *addr;
        if let Some((other, _)) = membership.nodes().find(|(other, it)| *other != id && it.addr == *addr) {
            let message =
                format!("the address {addr} belongs to member {other}; move or remove that one first");
            return Err(Error::Conflict { code: "node_id_in_use", message });
        }
        let expected = self.announced_move();
        match self.pending_move() {
            Some(pending) if pending == *wanted => Ok(None),
            Some(pending) if pending.id != *id && !stays => Err(self.is_moving(&pending)),
            pending if stays && pending.as_ref().is_none_or(|it| it.id != *id) => Ok(None),
            _ => Ok(Some(MemberChange::UpdateAddress { expected, next: (!stays).then(|| wanted.clone()) })),
        }
    }

    fn is_moving(&self, MemberMove { id, addr }: &MemberMove) -> Error {
        let old = self.addr_of(*id).unwrap_or_default();
        let message = format!(
            "member {id} ({id:x} to etcdctl) is to move to {addr}, and members move one at a time; start it there, or call its move off by moving it to {old}"
        );
        Error::Conflict { code: "address_update_in_progress", message }
    }

    /// Waits for the end of a move that was just announced, if the member is at its new address already.
    /// Answers why the move is still pending, or `None` if it is over.
    ///
    /// # Errors
    /// [`Error::Conflict`] when another move was announced at the same moment.
    pub(crate) async fn await_move(
        &self,
        wanted: &MemberMove,
        patience: Duration,
    ) -> Result<Option<String>, Error> {
        match self.pending_move() {
            Some(pending) if pending == *wanted => {}
            Some(pending) if pending.id == wanted.id => return Err(in_progress()),
            _ if self.addr_of(wanted.id).as_ref() == Some(&wanted.addr) => return Ok(None),
            pending => return Err(pending.map_or_else(in_progress, |pending| self.is_moving(&pending))),
        }
        if let Err(obstacle) = self.find(wanted).await {
            return Ok(Some(obstacle));
        }
        let mut view = self.consensus.view.clone();
        let is_over =
            |view: &View| view.membership.get_node(&wanted.id).is_some_and(|it| it.addr == wanted.addr);
        let is_over = matches!(tokio::time::timeout(patience, view.wait_for(is_over)).await, Ok(Ok(_)));
        Ok((!is_over).then(|| "it answers there, and the leader has not found it yet".to_owned()))
    }

    /// Looks for a member at its new address.
    ///
    /// # Errors
    /// Why it does not count as found, and what to do.
    async fn find(&self, MemberMove { id, addr }: &MemberMove) -> Result<(), String> {
        // Before the question, so that the answer has all of it. Only a leader knows.
        let (_, confirmed) = self.progress_of(*id);
        // Of any node, or the member would count as unreachable while it runs at its old address.
        let there = self.probe(ANY_NODE, addr).await;
        let there = there.map_err(|error| format!("no node answers at {addr}: {}", error.reason()))?;
        let old = self.addr_of(*id).unwrap_or_default();
        let left = self.probe(ANY_NODE, &old).await.ok();
        why_not_moved(*id, self.node.cluster_id().as_deref(), &there, left.as_ref(), confirmed)
            .map_or(Ok(()), |why| Err(format!("the node at {addr} {why}")))
    }

    /// Has Raft's messages go to the members' addresses, and to where one that moves was `found`.
    fn route(&self, found: Option<&MemberMove>) {
        let membership = self.consensus.view().membership;
        let addrs = membership.nodes().map(|(id, member)| (*id, member.addr.clone()));
        self.node.transport.route(addrs.chain(found.map(|it| (it.id, it.addr.clone()))).collect());
    }

    /// Writes the new address into the membership, as the leader.
    async fn complete(&self, found: &MemberMove) -> Result<(), Error> {
        let membership = self.consensus.view().membership;
        if membership.get_node(&found.id).is_none() || self.pending_move().as_ref() != Some(found) {
            return Err(in_progress());
        }
        // `SetNodes` would bring a member back that was removed since this look.
        let unchanged = || Precondition::LastMembershipLogId { last_membership_log_id: *membership.log_id() };
        let moving = || {
            let moved = BTreeMap::from([(found.id, Member { addr: found.addr.clone() })]);
            let (raft, unchanged) = (self.node.raft.clone(), unchanged());
            async move { raft.change_membership_if(ChangeMembers::SetNodes(moved), false, [unchanged]).await }
        };
        self.committed(moving, "moving the member", self.node.patience()).await
    }

    /// Clears a move that is over, as the leader: it would begin again if its member came back elsewhere.
    async fn clear_move(&self) {
        let Some(over) = self.announced_move().filter(|_| self.consensus.is_leader()) else { return };
        let change = MemberChange::UpdateAddress { expected: Some(over.clone()), next: None };
        if self.pending_move() != Some(over)
            && let Err(error) = self.consensus.commit_own(Write::Member(change)).await
        {
            tracing::debug!(%error, "a move that is over is not cleared yet; retrying");
        }
    }
}

/// Why the node that is `there`, at the new address, is not member `id` of `cluster`, if so. `left` is the
/// node at the old address, and `confirmed` the log index up to which the member is known to have the log.
fn why_not_moved(
    id: NodeId,
    cluster: Option<&str>,
    there: &Introduction,
    left: Option<&Introduction>,
    confirmed: Option<u64>,
) -> Option<String> {
    let is_member = |node: &Introduction| node.node_id == id && node.cluster_id.as_deref() == cluster;
    Some(match &there.cluster_id {
        None => "has an empty data folder; start it with the member's folder, or remove the member and add a new one"
            .to_owned(),
        Some(other) if Some(other.as_str()) != cluster => format!("belongs to another cluster, {other}"),
        Some(_) if !is_member(there) => format!("is node {} and not {id}", there.node_id),
        // The copy lacks what the member has confirmed since it was made.
        Some(_) if left.is_some_and(|left| is_member(left) && left.incarnation != there.incarnation) => {
            "has a copy of the member's folder, and the member still runs at its old address; stop both, and copy the folder anew"
                .to_owned()
        }
        Some(_) if there.log_progress.is_some_and(|holding| Some(holding.log_end) < confirmed) => {
            "lacks log entries that the member has confirmed; stop it, and copy the member's folder anew".to_owned()
        }
        Some(_) => return None,
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_the_member_itself_counts_at_its_new_address() {
        let node = |id: NodeId, cluster: Option<&str>, run: &str| -> Introduction {
            let said = json!({
                "node_id": id, "cluster_id": cluster, "initialized": true, "feature_level": 5, "incarnation": run,
                "log_progress": { "log_end": 7, "applied": 7, "members": 1, "leader": null },
            });
            serde_json::from_value(said).unwrap()
        };
        let why = |there, left: Option<_>| why_not_moved(3, Some("a"), &there, left.as_ref(), Some(7));
        let member = |run| node(3, Some("a"), run);
        assert_eq!(why(member("new"), None), None);
        assert_eq!(why(member("new"), Some(member("new"))), None, "both addresses lead to it");
        assert_eq!(why(member("new"), Some(node(3, Some("b"), "old"))), None, "another cluster is there now");
        assert!(why(member("new"), Some(member("old"))).unwrap().starts_with("has a copy"));
        assert!(why_not_moved(3, Some("a"), &member("new"), None, Some(8)).unwrap().starts_with("lacks log"));
        assert!(why(node(3, None, "new"), None).unwrap().starts_with("has an empty data folder"));
        assert_eq!(why(node(3, Some("b"), "new"), None).unwrap(), "belongs to another cluster, b");
        assert_eq!(why(node(2, Some("a"), "new"), None).unwrap(), "is node 2 and not 3");
    }
}
