//! Management RPCs: membership changes go to the leader, and node-local requests to the node concerned.

use std::time::Duration;

use kvorum_core::NodeId;
use kvorum_core::error::Error;

use super::Peers;
use crate::openraft_network::forward::{ManageRequest, ManageResponse};
use crate::openraft_network::transport::{HANDSHAKE_TIMEOUT, PeerError, Purpose};

/// How long a membership change may take to commit.
pub(crate) const CHANGE_TIMEOUT: Duration = Duration::from_secs(15);
/// Extra time allowed for forwarding a management request.
const FORWARD_MARGIN: Duration = Duration::from_secs(10);

impl Peers {
    /// Returns how long the leader may take for a membership change.
    pub(crate) fn max_change_duration(&self) -> Duration {
        self.node.config.raft.learner_catch_up_timeout.max(CHANGE_TIMEOUT)
    }

    /// Returns whether member `id` confirms that its data is corrupt. Its handshake does not tell that from a hash
    /// mismatch that is still undecided.
    pub(crate) async fn is_corrupt(&self, id: NodeId) -> bool {
        let request = ManageRequest::Fingerprint { at: None };
        let addr = self.addr_of(id).unwrap_or_default();
        let response = tokio::time::timeout(HANDSHAKE_TIMEOUT, self.manage_remote(&request, id, &addr)).await;
        matches!(response, Ok(Ok(ManageResponse::Fingerprint(it))) if !it.is_healthy)
    }

    /// Sends a management request to node `target`, which must be the leader unless the request is
    /// node-local.
    pub(crate) async fn manage_remote(
        &self,
        request: &ManageRequest,
        target: NodeId,
        addr: &str,
    ) -> Result<ManageResponse, Error> {
        let timeout = self.max_change_duration() + FORWARD_MARGIN;
        let rpc = self.node.transport.call_json(Purpose::Forward, target, addr, "/manage", request, timeout);
        let body = rpc.await.map_err(|error| match error {
            PeerError::Unreachable { .. } | PeerError::Rejected { .. } => {
                Error::unavailable(error.to_string())
            }
            PeerError::Broken { .. } | PeerError::Timeout { .. } => {
                Error::Unknown { reason: error.to_string() }
            }
        })?;
        match serde_json::from_slice(&body) {
            Ok(ManageResponse::Failed(error)) => Err(error.into_error()),
            Ok(response) => Ok(response),
            Err(error) => {
                Err(Error::Unknown { reason: format!("node {target} returned an invalid response: {error}") })
            }
        }
    }
}
