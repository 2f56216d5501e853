//! Node status, which each node reports about itself to clients and peers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::{OptionFuture, join_all};
use kvorum_api::{ErrorCode, Status};
use kvorum_core::NodeId;
use serde::Serialize;

use super::Peers;
use super::client_addrs::{client_addr, with_port_of};
use crate::openraft_network::transport::{HANDSHAKE_TIMEOUT, PeerError, Purpose};

/// How long a listing waits for members that have no cached address.
const FIRST_REFRESH_TIMEOUT: Duration = Duration::from_millis(300);

/// The status of each member, or why it has not responded.
pub(crate) type Statuses = BTreeMap<NodeId, Result<Status, String>>;

impl Peers {
    /// Returns the least applied index that the other members have reported, or `u64::MAX` if there are none. It lags by up
    /// to the interval of the status poll, and is zero until all of them have responded to this process.
    pub(crate) fn least_applied_index(&self) -> u64 {
        let membership = self.consensus.raft_status().membership;
        let others = membership.nodes().map(|(id, _)| *id).filter(|id| *id != self.node.id());
        let reported = self.applied_indexes.lock();
        others.map(|id| reported.get(&id).copied().unwrap_or(0)).min().unwrap_or(u64::MAX)
    }

    /// Fetches the statuses of all other members, on the connections for `purpose`.
    pub(crate) async fn fetch_statuses(&self, purpose: Purpose) -> Statuses {
        let membership = self.consensus.raft_status().membership;
        let request = serde_json::json!({});
        let others: Vec<_> =
            membership.nodes().map(|(id, _)| *id).filter(|id| *id != self.node.id()).collect();
        let fetch =
            async |id| (id, self.request_status(purpose, id, &request).await.map(|(status, _)| status));
        join_all(others.into_iter().map(fetch)).await.into_iter().collect()
    }

    /// Fetches another member's status with a `request` body, and caches its client addresses. Also returns the raw response.
    pub(crate) async fn request_status(
        &self,
        purpose: Purpose,
        id: NodeId,
        request: &(impl Serialize + Sync),
    ) -> Result<(Status, Bytes), String> {
        let transport = &self.node.transport;
        let addr = self.addr_of(id).unwrap_or_default();
        let rpc = transport.call_json(purpose, id, &addr, "/peer-status", request, HANDSHAKE_TIMEOUT);
        let body = rpc.await.map_err(|error| match error.code() {
            Some(ErrorCode::CorruptLog) => error.reason(),
            // The code that reports this error already names the member and its address.
            None if matches!(error, PeerError::Unreachable { .. }) => error.reason(),
            Some(_) | None => error.to_string(),
        })?;
        let status: Status = serde_json::from_slice(&body)
            .map_err(|error| format!("its status cannot be decoded: {error}"))?;
        self.client_addrs.record(&status);
        self.applied_indexes.lock().insert(id, status.applied_index.unwrap_or(0));
        Ok((status, body))
    }

    /// Returns the HTTP address of member `id`, whose peer address is `addr`. A member with no cached address is
    /// assumed to be configured like this node.
    pub(crate) fn http_addr(&self, id: NodeId, addr: &str) -> String {
        let advertised = &self.node.addrs.advertise;
        let own = self.node.addrs.http.to_string();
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
        let membership = self.consensus.raft_status().membership;
        if membership.nodes().any(|(id, _)| self.client_addrs.http_addr(*id).is_none()) {
            drop(self.discover_client_addrs());
        }
        membership.nodes().map(|(id, it)| self.node.client_url(&self.http_addr(*id, &it.addr))).collect()
    }

    /// Queries the members in the background if one has no cached address. The future waits briefly for that.
    pub(crate) fn discover_client_addrs(self: &Arc<Self>) -> impl Future<Output = ()> + use<> {
        let ids: Vec<_> = self.consensus.raft_status().membership.nodes().map(|(id, _)| *id).collect();
        let own = &self.node.addrs;
        let peers = Arc::clone(self);
        self.client_addrs.insert(
            self.node.id(),
            &own.advertise,
            &own.http.to_string(),
            own.advertised_grpc(),
        );
        let fetch = async move { drop(peers.fetch_statuses(Purpose::Forward).await) };
        let task = self.client_addrs.is_due(&ids, Instant::now()).then(|| self.node.runtime.spawn(fetch));
        async { drop(tokio::time::timeout(FIRST_REFRESH_TIMEOUT, OptionFuture::from(task)).await) }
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
