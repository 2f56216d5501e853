//! Adds nodes to the cluster. Runs on the leader.
//!
//! Every node joins as a learner. Learners do not count towards the quorum, so a slow or dead one blocks
//! nothing. If the node is to vote, that intent is committed first, so that any leader promotes it
//! (`promotion.rs`).

use std::sync::atomic::Ordering;

use kvorum_api::ErrorCode;
use kvorum_core::NodeId;
use kvorum_core::command::{MemberAttributes, MemberChange};
use kvorum_core::error::Error;
use kvorum_units::shell_quote;
use tokio::time::Instant;

use super::Changes;
use crate::members::peers::handshake::{HandshakeResponse, handshake_error};
use crate::members::peers::progress::{POLL_INTERVAL, is_caught_up, target_voters};
use crate::openraft_network::transport::ANY_NODE;
use crate::{Member, Raft, StoredMembership};

/// Maximum length of a host name plus port.
const MAX_ADDR_BYTES: usize = 255 + 6;

impl Changes {
    /// Validates a request to add a node, to be promoted later if `votes` is set. Returns the node's
    /// handshake response, or `None` if there is nothing to do. Has no side effects.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the id or address is invalid or the node is unreachable, and [`Error::Conflict`]
    /// if it cannot be a member.
    pub(super) async fn check_join(
        &self,
        id: NodeId,
        addr: &str,
        votes: bool,
    ) -> Result<Option<HandshakeResponse>, Error> {
        check_member(id, addr)?;
        let membership = self.consensus.raft_status().membership;
        let is_member = is_member_at(&membership, id, addr)?;
        // An existing member that needs no change does not have to be reachable.
        if is_member && (!votes || target_voters(&membership).contains(&id)) {
            return Ok(None);
        }
        if !is_member {
            self.require_own_addr().await?;
        }
        let handshake = self.peers.probe(id, addr).await.map_err(|error| handshake_error(id, &error))?;
        self.check_new_node(id, addr, &handshake)?;
        Ok(Some(handshake))
    }

    /// Adds a node as a learner unless it is already a member. Does not wait for it to catch up.
    pub(super) async fn join_local(&self, id: NodeId, addr: &str, votes: bool) -> Result<(), Error> {
        let term = self.leader_term()?;
        let Some(handshake) = self.check_join(id, addr, votes).await? else { return Ok(()) };
        let is_member = self.consensus.raft_status().membership.get_node(&id).is_some();
        if !is_member {
            self.peers.require_current_quorum().await?;
        }

        // A member that lost its data directory is readmitted by `rejoin.rs` instead.
        if !is_member && handshake.cluster_id.is_none() {
            self.join_empty_node(&handshake, addr).await?;
        }

        // Record whether the node is to be promoted before adding it, so that a later leader knows too.
        let is_pending_voter =
            |it: &MemberAttributes| it.will_vote == Some(true) && it.peer_addrs().any(|it| it == addr);
        let votes = votes || self.member_attributes().values().any(is_pending_voter);
        // An earlier addition of this ID may have failed after it had recorded the intent.
        if votes || self.peers.awaiting_promotion().contains(&id) {
            self.commit_member_change(MemberChange::SetIntent { id, votes, term }).await?;
            if self.peers.awaiting_promotion().contains(&id) != votes
                && !self.node.state_machine.has_voter(id)
            {
                return Err(Error::unavailable(format!("the leader changed before node {id} was added")));
            }
        }

        if is_member {
            return Ok(());
        }
        let member = Member { addr: addr.to_owned() };
        let adding = move |raft: Raft| async move { raft.add_learner(id, member, false).await };
        self.commit_change(adding, "adding the learner").await
    }

    /// Checks from its handshake response that a node can join this cluster.
    pub(super) fn check_new_node(
        &self,
        id: NodeId,
        addr: &str,
        handshake: &HandshakeResponse,
    ) -> Result<(), Error> {
        let ours = self.node.cluster_id();
        let level = self.node.feature_level();
        let HandshakeResponse { cluster_id, feature_level, .. } = handshake;
        let blocker = match cluster_id {
            Some(theirs) if *cluster_id != ours => {
                format!("belongs to another cluster ({theirs}); start it with an empty data directory")
            }
            _ if *feature_level < level => format!(
                "runs a release that supports feature level {feature_level}, but this cluster uses {level}; start it with the same release as the other members"
            ),
            _ => return Ok(()),
        };
        Err(Error::Conflict { code: ErrorCode::WrongNode, message: format!("node {id} at {addr} {blocker}") })
    }

    /// Checks that this node runs at its address in the membership. Otherwise a new member could never reach
    /// it.
    ///
    /// # Errors
    /// [`Error::Conflict`], with instructions for updating the address.
    pub(crate) async fn require_own_addr(&self) -> Result<(), Error> {
        let id = self.node.id();
        let advertised = &self.node.addrs.advertise;
        let listed = self.peers.addr_of(id);
        let Some(listed) = listed.filter(|listed| listed != advertised) else { return Ok(()) };
        // A host name and an IP address may both refer to this node.
        if self
            .peers
            .probe(ANY_NODE, &listed)
            .await
            .is_ok_and(|it| it.incarnation == self.node.vote_guard.incarnation())
        {
            return Ok(());
        }
        let addr = shell_quote(advertised);
        let url = shell_quote(&self.node.peer_url(advertised));
        let message = format!(
            "member {id} is listed at {listed} but runs at {advertised}, so a new member could not reach it; first run `kvorum member update {id} {addr}` or `etcdctl member update {id:x} --peer-urls={url}`"
        );
        Err(Error::Conflict { code: ErrorCode::MemberAddressMismatch, message })
    }

    /// Checks that this node still leads, and that no other change has canceled the addition of node `id`. A retry
    /// would undo that change, so it takes precedence.
    pub(super) fn require_addition(&self, id: NodeId, votes: bool) -> Result<(), Error> {
        let has_intent = self.peers.awaiting_promotion().contains(&id);
        let membership = self.consensus.raft_status().membership;
        let is_voter = self.node.state_machine.has_voter(id) || target_voters(&membership).contains(&id);
        let is_member = self.node.state_machine.has_member(id) || membership.get_node(&id).is_some();
        if has_intent || is_voter || (is_member && !votes) {
            return self.consensus.require_leadership();
        }
        Err(Error::NotFound(format!(
            "node {id} was added, but a removal or a switchover came before it was ready"
        )))
    }

    /// Waits until learner `id` has caught up.
    pub(super) async fn wait_caught_up(&self, id: NodeId, votes: bool) -> Result<(), Error> {
        let timeout = self.node.config.raft.learner_catch_up_timeout;
        let deadline = Instant::now() + timeout;
        // This is at or beyond the log end in the node's join grant, which it must reach before it may vote.
        let (target_index, _) = self.peers.progress_of(id);

        loop {
            self.require_addition(id, votes)?;
            let (last, matched) = self.peers.progress_of(id);
            let has_applied = self.node.state_machine.applied_index().load(Ordering::Acquire) > 0;
            if has_applied && matched >= target_index && is_caught_up(matched, last) {
                return Ok(());
            }

            if Instant::now() >= deadline {
                return Err(Error::CatchUp {
                    message: format!(
                        "learner {id} was added but has not caught up within {timeout:?}; replication continues, see `kvorum status` or `etcdctl endpoint status` for its progress"
                    ),
                    matched_index: matched,
                    last_log_index: last,
                });
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Returns whether node `id` is a member at `addr`.
///
/// # Errors
/// [`Error::Conflict`] if another member has the id or the address.
fn is_member_at(membership: &StoredMembership, id: NodeId, addr: &str) -> Result<bool, Error> {
    let in_use = |message| Error::Conflict { code: ErrorCode::NodeIdInUse, message };
    if let Some(member) = membership.get_node(&id) {
        if member.addr == addr {
            return Ok(true);
        }
        let taken: Vec<_> = membership.nodes().map(|(id, _)| *id).collect();
        // Suggest an id above all current ones, because a removed node may still be running with its old id.
        let free = taken.iter().max().map_or(1, |last| last.saturating_add(1));
        return Err(in_use(format!(
            "node {id} is a member at {}; if it has moved, run `kvorum member update {id} {}` or `etcdctl member update {id:x} --peer-urls=URL`; a new node needs a new id and an empty data directory: {taken:?} are taken, {free} is free",
            member.addr,
            shell_quote(addr)
        )));
    }
    match membership.nodes().find(|(_, member)| member.addr == addr) {
        Some((other, _)) => Err(in_use(format!(
            "the address {addr} belongs to member {other}; start the node there with that id and an empty data directory, or remove the member first"
        ))),
        None => Ok(false),
    }
}

pub(crate) fn check_member(id: NodeId, addr: &str) -> Result<(), Error> {
    if id == 0 {
        return Err(Error::Invalid("node ids start at 1".to_owned()));
    }
    let port =
        addr.rsplit_once(':').filter(|(host, _)| !host.is_empty()).and_then(|(_, port)| port.parse().ok());
    match port {
        Some(1_u16..)
            if addr.len() <= MAX_ADDR_BYTES && addr.parse::<hyper::http::uri::Authority>().is_ok() =>
        {
            Ok(())
        }
        Some(_) | None => Err(Error::Invalid(format!("{addr:?} is not an address; use host:port"))),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;
    use crate::Membership;

    #[test]
    fn duplicate_id_or_address_is_rejected_with_free_id() {
        let nodes = [1, 2, 7].map(|id| (id, Member { addr: format!("10.0.0.{id}:21001") }));
        let membership = Membership::new(vec![BTreeSet::from([1, 2])], BTreeMap::from(nodes)).unwrap();
        let membership = StoredMembership::new(None, membership);
        let check = |id, addr| is_member_at(&membership, id, addr).map_err(|error| error.to_string());
        assert_eq!(check(7, "10.0.0.7:21001"), Ok(true));
        assert_eq!(check(8, "10.0.0.8:21001"), Ok(false));
        let taken = check(2, "10.0.0.8:21001").unwrap_err();
        assert!(taken.contains("10.0.0.2:21001"), "{taken}");
        assert!(taken.ends_with("[1, 2, 7] are taken, 8 is free"), "{taken}");
        let taken = check(8, "10.0.0.2:21001").unwrap_err();
        assert!(taken.contains("belongs to member 2"), "{taken}");
    }
}
