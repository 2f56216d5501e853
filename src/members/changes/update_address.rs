//! Updates a member's peer address without copying its data again.
//!
//! An operator's request is stored in the replicated state, which holds one pending update at a time. The
//! member keeps its old address until the node at the new one identifies itself as that member of this
//! cluster, so a mistyped address is harmless. The leader then writes the address to the membership.
//!
//! A member started with etcd's flags has peer URLs instead, which an update replaces at once, for any number
//! of members. Such a member has a pending update for as long as none of them has its address.
//!
//! Every node probes the new address itself, and sends Raft messages there once it finds the member. The
//! cluster may have no quorum without that member, and hence no leader to change the membership.

use std::collections::BTreeMap;
use std::sync::Weak;
use std::time::Duration;

use futures_util::future::join_all;
use kvorum_api::ErrorCode;
use kvorum_core::NodeId;
use kvorum_core::command::{AddressUpdate, MemberAttributes, MemberChange, dial_addr};
use kvorum_core::error::Error;
use openraft::ChangeMembers;
use tokio::sync::watch;

use super::Changes;
use super::learners::check_member;
use super::voters::in_progress;
use crate::Member;
use crate::consensus::raft_status::RaftStatus;
use crate::members::peers::handshake::HandshakeResponse;
use crate::openraft_network::transport::ANY_NODE;
use crate::store::apply::stored_address_update;

/// Interval between probes of a member's new address.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);

/// Processes address updates until Raft stops or the node is dropped.
pub(super) async fn run(changes: Weak<Changes>, mut raft_status: watch::Receiver<RaftStatus>) {
    let mut found = Vec::new();
    let mut logged = BTreeMap::new();
    while !matches!(tokio::time::timeout(PROBE_INTERVAL, raft_status.changed()).await, Ok(Err(_))) {
        let Some(changes) = changes.upgrade() else { return };
        changes.node.transport.set_peer_urls(&changes.member_attributes());
        let updates = changes.pending_address_updates();

        // Refresh the routes first: the probes take time, and other members may have changed.
        found.retain(|found| updates.contains(found));
        changes.update_routes(&found);
        let verified = join_all(updates.iter().map(|update| changes.verify_new_address(update))).await;
        found =
            updates.iter().zip(&verified).filter(|(_, it)| it.is_ok()).map(|(it, _)| it.clone()).collect();
        changes.update_routes(&found);

        logged.retain(|node, _| updates.iter().any(|update| update.id == *node));
        // Only the leader writes a verified address to the membership.
        if !changes.consensus.is_leader() {
            continue;
        }
        for (update, verified) in updates.iter().zip(verified) {
            let blocker = match verified {
                Ok(()) => changes.complete_address_update(update).await.err().map(|error| error.to_string()),
                Err(blocker) => Some(blocker),
            };
            log_update(update, blocker, &mut logged);
        }
        changes.clear_address_update().await;
        changes.confirm_peer_urls().await;
    }
}

/// Logs that `update` is complete, or else its `blocker`, unless that is the one last `logged` for the member.
fn log_update(update: &AddressUpdate, blocker: Option<String>, logged: &mut BTreeMap<NodeId, String>) {
    let AddressUpdate { id: node, addr } = update;
    match blocker {
        None => tracing::info!(node, addr, "member address updated"),
        Some(reason) if logged.get(node) != Some(&reason) => {
            tracing::warn!(
                code = "address_update_in_progress",
                node,
                addr,
                reason,
                "member address update is still pending"
            );
            logged.insert(*node, reason);
        }
        Some(_) => {}
    }
}

impl Changes {
    /// Returns the last requested update unless it was cleared. It may already be complete.
    fn stored_address_update(&self) -> Option<AddressUpdate> {
        stored_address_update(&self.node.state_machine.mvcc()).unwrap_or_else(|error| {
            self.node.state_machine.record_corruption(&error);
            None
        })
    }

    /// Returns the stored update if its member still has the old address.
    fn pending_address_update(&self) -> Option<AddressUpdate> {
        self.stored_address_update()
            .filter(|it| self.peers.addr_of(it.id).is_some_and(|addr| addr != it.addr))
    }

    /// Returns the update of member `id` if none of its `attributes`' peer URLs has its address.
    pub(crate) fn update_for_urls(&self, id: NodeId, attributes: &MemberAttributes) -> Option<AddressUpdate> {
        let current = self.peers.addr_of(id)?;
        if attributes.peer_addrs().any(|it| it == current) {
            return None;
        }
        let addr = attributes.peer_addrs().next()?;
        Some(AddressUpdate { id, addr })
    }

    /// Returns all pending updates, at most one for each member.
    pub(crate) fn pending_address_updates(&self) -> Vec<AddressUpdate> {
        let stored = self.pending_address_update();
        let mut attributes = self.member_attributes();
        attributes.retain(|id, _| stored.as_ref().is_none_or(|stored| stored.id != *id));
        attributes.iter().filter_map(|(id, it)| self.update_for_urls(*id, it)).chain(stored).collect()
    }

    /// Forgets the former peer URLs of the members that respond at a new one. Runs on the leader.
    async fn confirm_peer_urls(&self) {
        for (id, attributes) in self.member_attributes() {
            if attributes.former_peer_urls.is_empty() || self.update_for_urls(id, &attributes).is_some() {
                continue;
            }
            let urls = attributes.peer_urls;
            let dialable = urls.iter().filter(|url| dial_addr(url).is_some());
            let responses = join_all(dialable.map(|url| self.peers.probe(ANY_NODE, url))).await;
            if responses.iter().flatten().any(|peer| peer.node_id == id) {
                self.update_attributes(MemberChange::ConfirmPeerUrls { id, urls }).await;
            }
        }
    }

    /// Returns the change that requests `wanted`, or that cancels the pending update if `wanted` is the
    /// member's current address. Returns `None` if nothing needs to change.
    ///
    /// # Errors
    /// [`Error::NotFound`] if the node is not a member. [`Error::Conflict`] if the address belongs to another
    /// member, or another member has a pending update.
    pub(crate) fn plan_address_update(&self, wanted: &AddressUpdate) -> Result<Option<MemberChange>, Error> {
        let AddressUpdate { id, addr } = wanted;
        check_member(*id, addr)?;
        let membership = self.consensus.raft_status().membership;
        let member = membership.get_node(id);
        let is_unchanged =
            member.ok_or_else(|| Error::NotFound(format!("node {id} is not a member")))?.addr == *addr;
        if let Some((other, _)) = membership.nodes().find(|(other, it)| *other != id && it.addr == *addr) {
            let message =
                format!("the address {addr} belongs to member {other}; update or remove that member first");
            return Err(Error::Conflict { code: ErrorCode::NodeIdInUse, message });
        }

        // The replicated state holds only one pending update.
        let expected = self.stored_address_update();
        match self.pending_address_update() {
            Some(pending) if pending == *wanted => Ok(None),
            Some(pending) if pending.id != *id && !is_unchanged => {
                Err(self.update_in_progress_error(&pending))
            }
            pending if is_unchanged && pending.as_ref().is_none_or(|it| it.id != *id) => Ok(None),
            _ => Ok(Some(MemberChange::UpdateAddress {
                expected,
                next: (!is_unchanged).then(|| wanted.clone()),
            })),
        }
    }

    fn update_in_progress_error(&self, AddressUpdate { id, addr }: &AddressUpdate) -> Error {
        let old = self.peers.addr_of(*id).unwrap_or_default();
        let message = format!(
            "member {id} ({id:x} in etcdctl) has a pending address update to {addr}, and only one update can be pending; start it there, or cancel the update by setting its address back to {old}"
        );
        Error::Conflict { code: ErrorCode::AddressUpdateInProgress, message }
    }

    /// Waits for a newly requested update to complete, if the member is already running at its new address.
    /// Returns why it is still pending, or `None` once it is complete.
    ///
    /// # Errors
    /// [`Error::Conflict`] if another update was requested concurrently.
    pub(crate) async fn await_address_update(
        &self,
        wanted: &AddressUpdate,
        timeout: Duration,
    ) -> Result<Option<String>, Error> {
        // The update may be complete already, or have lost to a concurrent one.
        match self.pending_address_update() {
            _ if self.pending_address_updates().contains(wanted) => {}
            Some(pending) if pending.id == wanted.id => return Err(in_progress()),
            _ if self.peers.addr_of(wanted.id).as_ref() == Some(&wanted.addr) => return Ok(None),
            pending => {
                return Err(
                    pending.map_or_else(in_progress, |pending| self.update_in_progress_error(&pending))
                );
            }
        }

        if let Err(blocker) = self.verify_new_address(wanted).await {
            return Ok(Some(blocker));
        }

        // The member runs at its new address, which the leader has yet to write to the membership.
        let mut raft_status = self.consensus.raft_status.clone();
        let is_complete = |raft_status: &RaftStatus| {
            raft_status.membership.get_node(&wanted.id).is_some_and(|it| it.addr == wanted.addr)
        };
        let completed = self.consensus.unless_cut_off(raft_status.wait_for(is_complete));
        if matches!(tokio::time::timeout(timeout, completed).await, Ok(Some(Ok(_)))) {
            return Ok(None);
        }
        Ok(Some("the member responds at the new address, but the leader has not reached it yet".to_owned()))
    }

    /// Verifies that the member is running at its new address.
    ///
    /// # Errors
    /// A message with the reason and the remedy.
    async fn verify_new_address(&self, AddressUpdate { id, addr }: &AddressUpdate) -> Result<(), String> {
        // Read before the probe, so that the response must cover this index. Only the leader knows it.
        let (_, acked_index) = self.peers.progress_of(*id);

        // Probe without an id. Otherwise a failure would mark the member unreachable while it still runs at
        // its old address.
        let at_new = self.peers.probe(ANY_NODE, addr).await;
        let at_new = at_new.map_err(|error| format!("no node responds at {addr}: {}", error.reason()))?;
        let old = self.peers.addr_of(*id).unwrap_or_default();
        let at_old = self.peers.probe(ANY_NODE, &old).await.ok();

        match address_update_blocker(
            *id,
            self.node.cluster_id().as_deref(),
            &at_new,
            at_old.as_ref(),
            acked_index,
        ) {
            Some(blocker) => Err(format!("the node at {addr} {blocker}")),
            None => Ok(()),
        }
    }

    /// Routes Raft messages to the members' addresses, using the new addresses of those that were `found`
    /// there.
    fn update_routes(&self, found: &[AddressUpdate]) {
        let membership = self.consensus.raft_status().membership;
        let addrs = membership.nodes().map(|(id, member)| (*id, member.addr.clone()));
        self.node
            .transport
            .set_routes(addrs.chain(found.iter().map(|it| (it.id, it.addr.clone()))).collect());
    }

    /// Writes the new address to the membership. Runs on the leader.
    async fn complete_address_update(&self, found: &AddressUpdate) -> Result<(), Error> {
        let membership = self.consensus.raft_status().membership;
        if membership.get_node(&found.id).is_none() || !self.pending_address_updates().contains(found) {
            return Err(in_progress());
        }
        // Without the precondition, `SetNodes` would re-add a member that was removed since the check above.
        let nodes = BTreeMap::from([(found.id, Member { addr: found.addr.clone() })]);
        self.change_if(&membership, ChangeMembers::SetNodes(nodes), "updating the member's address").await
    }

    /// Clears a completed update on the leader. Otherwise it would become pending again if its member
    /// rejoined at another address.
    async fn clear_address_update(&self) {
        let expected = self.stored_address_update();
        if expected.is_some() && self.pending_address_update() != expected {
            self.update_attributes(MemberChange::UpdateAddress { expected, next: None }).await;
        }
    }
}

/// Returns why the node `at_new` is not member `id` of `cluster`, if it is not. `at_old` is the node at the
/// old address, and `acked_index` is the last log index that the member has acknowledged.
fn address_update_blocker(
    id: NodeId,
    cluster: Option<&str>,
    at_new: &HandshakeResponse,
    at_old: Option<&HandshakeResponse>,
    acked_index: Option<u64>,
) -> Option<String> {
    let is_member = |node: &HandshakeResponse| node.node_id == id && node.cluster_id.as_deref() == cluster;
    Some(match &at_new.cluster_id {
        None => "has an empty data directory; start it with the member's data directory, or remove the member and add a new one"
            .to_owned(),
        Some(other) if Some(other.as_str()) != cluster => format!("belongs to another cluster, {other}"),
        Some(_) if !is_member(at_new) => format!("is node {} and not {id}", at_new.node_id),
        // The copy lacks the entries that the member has acknowledged since it was made.
        Some(_) if at_old.is_some_and(|at_old| is_member(at_old) && at_old.incarnation != at_new.incarnation) => {
            "has a copy of the member's data directory, but the member is still running at its old address; stop both, and copy the directory again"
                .to_owned()
        }
        Some(_) if at_new.log_progress.is_some_and(|progress| Some(progress.log_end) < acked_index) => {
            "lacks log entries that the member has acknowledged; stop it, and copy the member's data directory again".to_owned()
        }
        Some(_) => return None,
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn new_address_must_be_served_by_the_member_itself() {
        let node = |id: NodeId, cluster: Option<&str>, run: &str| -> HandshakeResponse {
            let response = json!({
                "node_id": id, "cluster_id": cluster, "initialized": true, "feature_level": 5, "incarnation": run,
                "log_progress": { "log_end": 7, "applied": 7, "members": 1, "leader": null },
            });
            serde_json::from_value(response).unwrap()
        };
        let blocker = |at_new, at_old: Option<_>| {
            address_update_blocker(3, Some("a"), &at_new, at_old.as_ref(), Some(7))
        };
        let member = |run| node(3, Some("a"), run);
        assert_eq!(blocker(member("new"), None), None);
        assert_eq!(
            blocker(member("new"), Some(member("new"))),
            None,
            "both addresses reach the same process"
        );
        assert_eq!(
            blocker(member("new"), Some(node(3, Some("b"), "old"))),
            None,
            "the old address now belongs to another cluster"
        );
        assert!(blocker(member("new"), Some(member("old"))).unwrap().starts_with("has a copy"));
        assert!(
            address_update_blocker(3, Some("a"), &member("new"), None, Some(8))
                .unwrap()
                .starts_with("lacks log")
        );
        assert!(blocker(node(3, None, "new"), None).unwrap().starts_with("has an empty data directory"));
        assert_eq!(blocker(node(3, Some("b"), "new"), None).unwrap(), "belongs to another cluster, b");
        assert_eq!(blocker(node(2, Some("a"), "new"), None).unwrap(), "is node 2 and not 3");
    }
}
