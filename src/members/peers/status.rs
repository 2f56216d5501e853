//! Node status, which each node reports about itself to clients and peers.

use std::time::Duration;

use bytes::Bytes;
use kvorum_api::Status;
use serde::Serialize;

use crate::NodeId;
use crate::members::Members;
use crate::openraft_network::inbound::PeerRejection;
use crate::openraft_network::transport::{HANDSHAKE_TIMEOUT, PeerError, Purpose};

/// Timeout of a peer status request, which may need a new connection like a handshake.
pub(super) const STATUS_TIMEOUT: Duration = HANDSHAKE_TIMEOUT;

impl Members {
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
}
