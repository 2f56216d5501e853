//! Takes nodes into the cluster, as the leader.
//!
//! Each begins as a learner. A learner counts for no majority, so that one which is slow, or gone
//! again, holds nothing up. If it is to vote, it is told so before it is a member, and asks for that
//! itself once it has everything (`promotion.rs`): neither this leader nor whoever waits for the
//! node need be there by then.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;

use super::Members;
use super::handshake::{Introduction, unreachable};
use super::progress::{POLL, coming_voters, lacks_little};
use crate::error::Error;
use crate::openraft_network::forward::ManageRequest;
use crate::openraft_network::transport::ANY_NODE;
use crate::{Member, NodeId, StoredMembership};

/// The longest name of a host, with a port.
const MAX_ADDR_BYTES: usize = 255 + 6;

impl Members {
    /// Adds a learner and waits until it has caught up, and then votes if it is to.
    pub(super) async fn add_learner_here(
        &self,
        id: NodeId,
        addr: &str,
        votes: bool,
        patience: Duration,
    ) -> Result<(), Error> {
        self.take_in_here(id, addr, votes, patience).await?;
        self.wait_caught_up(id).await?;
        if votes && !coming_voters(&self.consensus.view().membership).contains(&id) {
            self.promote_here(id, patience).await?;
        }
        Ok(())
    }

    /// Looks whether there is anything to do for a node that is to be a member, and to vote once it has
    /// everything if it `votes`; answers how it introduces itself then. Changes nothing.
    ///
    /// # Errors
    /// When it can't be a member.
    pub(super) async fn examine(
        &self,
        id: NodeId,
        addr: &str,
        votes: bool,
    ) -> Result<Option<Introduction>, Error> {
        check_member(id, addr)?;
        let membership = self.consensus.view().membership;
        let is_member = is_member_at(&membership, id, addr)?;
        // A learner that is to go on as it is need not answer.
        if is_member && (!votes || coming_voters(&membership).contains(&id)) {
            return Ok(None);
        }
        if !is_member {
            self.require_own_addr().await?;
        }
        let introduction = self.probe(id, addr).await.map_err(|error| unreachable(id, &error))?;
        self.check_newcomer(id, addr, &introduction)?;
        Ok(Some(introduction).filter(|known| !is_member || known.wants_promotion != votes))
    }

    /// Makes a node a learner, unless it is a member, and does not wait for it to catch up.
    pub(super) async fn take_in_here(
        &self,
        id: NodeId,
        addr: &str,
        votes: bool,
        patience: Duration,
    ) -> Result<(), Error> {
        let Some(introduction) = self.examine(id, addr, votes).await? else { return Ok(()) };
        let is_member = self.consensus.view().membership.get_node(&id).is_some();
        if !is_member {
            self.require_present_quorum().await?;
        }
        // A member that lost its folder is let in by `invitation.rs`.
        if !is_member && introduction.cluster_id.is_none() {
            self.let_in(&introduction, addr).await?;
        }
        if introduction.wants_promotion != votes {
            self.manage_there(&ManageRequest::SetWantsPromotion { wanted: votes }, id, addr).await?;
        }
        if is_member {
            return Ok(());
        }
        let adding = || {
            let (raft, addr) = (self.node.raft.clone(), addr.to_owned());
            async move { raft.add_learner(id, Member { addr }, false).await }
        };
        self.committed(adding, "adding the learner", patience).await
    }

    /// Refuses a node that can't be a member of this cluster, by what it says of itself.
    pub(super) fn check_newcomer(
        &self,
        id: NodeId,
        addr: &str,
        introduction: &Introduction,
    ) -> Result<(), Error> {
        let (ours, level) = (self.node.cluster_id(), self.node.feature_level());
        let Introduction { cluster_id, feature_level, .. } = introduction;
        let obstacle = match cluster_id {
            Some(theirs) if *cluster_id != ours => {
                format!("belongs to another cluster ({theirs}); start it with an empty data folder")
            }
            _ if *feature_level < level => format!(
                "runs a release that understands feature level {feature_level}, and this cluster uses {level}; start it with the release of the others"
            ),
            _ => return Ok(()),
        };
        Err(Error::Conflict { code: "wrong_node", message: format!("node {id} at {addr} {obstacle}") })
    }

    /// Refuses new members while this node is not where its cluster lists it: they could never call it.
    ///
    /// # Errors
    /// [`Error::Conflict`], which says how to move it.
    pub(crate) async fn require_own_addr(&self) -> Result<(), Error> {
        let (id, started) = (self.node.id(), &self.node.addrs.advertise);
        let listed = self.consensus.view().membership.get_node(&id).map(|member| member.addr.clone());
        let Some(listed) = listed.filter(|listed| listed != started) else { return Ok(()) };
        // A name and a number may both lead here.
        if self.probe(ANY_NODE, &listed).await.is_ok_and(|it| it.incarnation == self.node.suffrage.run()) {
            return Ok(());
        }
        let url = self.node.peer_url(started);
        let message = format!(
            "member {id} is listed at {listed} and runs at {started}, so a new member could not reach it; first run `kvorum member update {id} {started}` or `etcdctl member update {id:x} --peer-urls={url}`"
        );
        Err(Error::Conflict { code: "member_address_mismatch", message })
    }

    async fn wait_caught_up(&self, id: NodeId) -> Result<(), Error> {
        let patience = self.node.config.raft.learner_catch_up_timeout;
        let deadline = Instant::now() + patience;
        // Beyond where the log ended when the node was let in, which it has to reach before it votes.
        let (wanted, _) = self.progress_of(id);
        loop {
            self.consensus.require_leadership()?;
            let (last, matched) = self.progress_of(id);
            let has_applied = self.node.store.applied_index().load(Ordering::Acquire) > 0;
            if has_applied && matched >= wanted && lacks_little(matched, last) {
                return Ok(());
            }
            if Instant::now() >= deadline {
                return Err(Error::CatchUp {
                    message: format!(
                        "learner {id} is added but has not caught up within {patience:?}; it goes on, see GET /v1/members for its progress"
                    ),
                    matched_index: matched,
                    last_log_index: last,
                });
            }
            tokio::time::sleep(POLL).await;
        }
    }
}

/// Whether node `id` is a member, which is reached at `addr`.
///
/// # Errors
/// [`Error::Conflict`] when another node has the id, or the address.
fn is_member_at(membership: &StoredMembership, id: NodeId, addr: &str) -> Result<bool, Error> {
    let in_use = |message| Error::Conflict { code: "node_id_in_use", message };
    if let Some(known) = membership.get_node(&id) {
        if known.addr == addr {
            return Ok(true);
        }
        let taken: Vec<_> = membership.nodes().map(|(id, _)| *id).collect();
        // Beyond all of them, for a removed node may still run under its own.
        let free = taken.iter().max().map_or(1, |last| last.saturating_add(1));
        return Err(in_use(format!(
            "node {id} is a member at {}; if it has moved, run `kvorum member update {id} {addr}`; a new node needs a new id and an empty data folder: {taken:?} are taken, {free} is free",
            known.addr
        )));
    }
    match membership.nodes().find(|(_, member)| member.addr == addr) {
        Some((other, _)) => Err(in_use(format!(
            "the address {addr} belongs to member {other}; start the node there under that id with an empty data folder, or remove the member first"
        ))),
        None => Ok(false),
    }
}

pub(super) fn check_member(id: NodeId, addr: &str) -> Result<(), Error> {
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
        Some(_) | None => Err(Error::Invalid(format!("{addr:?} is not an address; give host:port"))),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;
    use crate::Membership;

    #[test]
    fn an_id_or_address_of_another_member_is_refused_with_what_is_free() {
        let nodes = [1, 2, 7].map(|id| (id, Member { addr: format!("10.0.0.{id}:21001") }));
        let membership = Membership::new(vec![BTreeSet::from([1, 2])], BTreeMap::from(nodes)).unwrap();
        let membership = StoredMembership::new(None, membership);
        let look = |id, addr| is_member_at(&membership, id, addr).map_err(|error| error.to_string());
        assert_eq!(look(7, "10.0.0.7:21001"), Ok(true));
        assert_eq!(look(8, "10.0.0.8:21001"), Ok(false));
        let taken = look(2, "10.0.0.8:21001").unwrap_err();
        assert!(taken.contains("10.0.0.2:21001"), "{taken}");
        assert!(taken.ends_with("[1, 2, 7] are taken, 8 is free"), "{taken}");
        let taken = look(8, "10.0.0.2:21001").unwrap_err();
        assert!(taken.contains("belongs to member 2"), "{taken}");
    }
}
