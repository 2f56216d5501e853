//! Member attributes: a member's name and URLs.
//!
//! A node started with etcd's flags publishes its own attributes once it is a member, and again whenever its
//! name or client URLs differ. As in etcd, its peer URLs then change only by an update.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use kvorum_core::NodeId;
use kvorum_core::command::{MemberAttributes, MemberChange};
use tokio::sync::watch;

use super::Changes;
use crate::consensus::raft_status::RaftStatus;
use crate::store::apply::{AttributesByMember, published, stored_attributes};
use crate::store::data_dir::membership_cache::save_peer_urls;
use crate::tasks::housekeeping;

/// Interval between attribute checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between attribute checks while startup waits for them to be published.
const PUBLISH_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Keeps the member attributes up to date until Raft stops or the node is dropped.
pub(super) async fn run(changes: Weak<Changes>, mut status: watch::Receiver<RaftStatus>) {
    let mut cached = BTreeMap::new();
    // This wait completes only when Raft stops.
    while tokio::time::timeout_at(housekeeping::next_run(CHECK_INTERVAL), status.wait_for(|_| false))
        .await
        .is_err()
    {
        let Some(changes) = changes.upgrade() else { return };
        changes.cache_peer_urls(&mut cached).await;
        if changes.consensus.has_leader() {
            changes.publish_attributes().await;
        }
    }
}

impl Changes {
    /// Returns all members' attributes from the local state.
    pub(crate) fn member_attributes(&self) -> AttributesByMember {
        stored_attributes(&self.node.state_machine.mvcc()).unwrap_or_else(|error| {
            self.node.state_machine.record_corruption(&error);
            AttributesByMember::new()
        })
    }

    /// Waits until this node's configured name and URLs are published to the cluster.
    ///
    /// # Cancel safety
    /// Cancel safe: the background task publishes them a little later.
    pub async fn wait_until_published(&self) {
        while !(self.consensus.has_leader() && self.publish_attributes().await) {
            tokio::time::sleep(PUBLISH_POLL_INTERVAL).await;
        }
    }

    /// Returns the attributes that this node has as a member at `addr`, once it has published them over the
    /// `stored` ones. Returns `None` if it was not started with etcd's flags.
    pub(super) fn own_attributes(
        &self,
        addr: &str,
        stored: Option<&MemberAttributes>,
    ) -> Option<MemberAttributes> {
        let mut own = self.node.config.etcd.as_ref()?.attributes.clone();
        // The node may have been added at another address than its flags name.
        if own.peer_addrs().next().is_some() && own.peer_addrs().all(|listed| listed != addr) {
            own.peer_urls = vec![self.node.peer_url(addr)];
        }
        Some(published(&own, stored.unwrap_or(&own)))
    }

    /// Returns whether this node's published attributes are current, and proposes an update if they are not.
    async fn publish_attributes(&self) -> bool {
        let id = self.node.id();
        let membership = self.consensus.raft_status().membership;
        let Some(member) = membership.get_node(&id) else { return false };
        if !self.node.is_member() {
            return false;
        }

        let stored = self.member_attributes().remove(&id);
        let own = self.own_attributes(&member.addr, stored.as_ref());
        if stored == own {
            return true;
        }

        // A node that no longer runs with etcd's flags is identified by its id again.
        self.update_attributes(match own {
            Some(attributes) => MemberChange::Publish { id, attributes: Box::new(attributes) },
            None => MemberChange::Unpublish { id },
        })
        .await;
        false
    }

    /// Writes the peer URLs to the data directory if they differ from those `cached` before.
    async fn cache_peer_urls(&self, cached: &mut BTreeMap<NodeId, Vec<String>>) {
        let all = self.member_attributes().into_iter();
        let urls: BTreeMap<_, _> =
            all.map(|(id, it)| (id, [it.peer_urls, it.former_peer_urls].concat())).collect();
        // A corrupt state has none.
        if urls.is_empty() || urls == *cached {
            return;
        }
        let data = Arc::clone(&self.node.data);
        match crate::tasks::spawn_blocking(move || save_peer_urls(&data, &urls).map(|()| urls)).await {
            Ok(Ok(urls)) => *cached = urls,
            Ok(Err(error)) => tracing::debug!(%error, "failed to cache the peer URLs; retrying"),
            // The node is stopping.
            Err(_) => {}
        }
    }

    pub(super) async fn update_attributes(&self, change: MemberChange) {
        if let Err(error) = self.commit_member_change(change).await {
            tracing::debug!(%error, "failed to update member attributes; retrying");
        }
    }
}
