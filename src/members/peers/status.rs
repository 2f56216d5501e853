//! Node status, which each node reports about itself to clients and peers.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::join_all;
use kvorum_api::Status;
use serde::Serialize;

use super::Peers;
use super::client_addrs::{client_addr, with_port_of};
use crate::openraft_network::inbound::PeerRejection;
use crate::openraft_network::transport::{HANDSHAKE_TIMEOUT, PeerError, Purpose};
use crate::{NodeId, StoredMembership};

/// Timeout of a peer status request, which may need a new connection like a handshake.
pub(super) const STATUS_TIMEOUT: Duration = HANDSHAKE_TIMEOUT;
/// How long a listing waits for members that have no cached address.
const FIRST_REFRESH_TIMEOUT: Duration = Duration::from_millis(300);

impl Peers {
    /// Fetches another member's status, and caches its client addresses.
    pub(crate) async fn status_of(&self, id: NodeId, addr: &str) -> Result<Status, String> {
        self.request_status(id, addr, &serde_json::json!({})).await.map(|(status, _)| status)
    }

    /// Fetches another member's status with a custom `request` body. Also returns the raw response.
    pub(crate) async fn request_status(
        &self,
        id: NodeId,
        addr: &str,
        request: &(impl Serialize + Sync),
    ) -> Result<(Status, Bytes), String> {
        let transport = &self.node.transport;
        let rpc = transport.call_json(Purpose::Forward, id, addr, "/peer-status", request, STATUS_TIMEOUT);
        let body = rpc.await.map_err(|error| match error.code() {
            Some(PeerRejection::CORRUPT_LOG) => error.reason(),
            // The code that reports this error already names the member and its address.
            None if matches!(error, PeerError::Unreachable { .. }) => error.reason(),
            Some(_) | None => error.to_string(),
        })?;
        let status: Status = serde_json::from_slice(&body).map_err(|error| error.to_string())?;
        self.client_addrs.record(&status);
        Ok((status, body))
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
            let peers = Arc::clone(self);
            self.node.runtime.spawn(async move { peers.refresh_client_addrs(&raft_status.membership).await });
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
        let peers = Arc::clone(self);
        let refresh = self.node.runtime.spawn(async move {
            // `status_of` updates the cache.
            join_all(due.iter().map(|(id, addr)| peers.status_of(*id, addr))).await;
        });
        if is_new {
            let _ = tokio::time::timeout(FIRST_REFRESH_TIMEOUT, refresh).await;
        }
    }

    /// Returns the priority that member `id` has last reported to this process.
    pub(crate) fn priority_of(&self, id: NodeId) -> Option<u8> {
        if id == self.node.id() {
            Some(self.node.config.raft.leader_priority)
        } else {
            self.client_addrs.leader_priority(id)
        }
    }
}
