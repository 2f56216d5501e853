//! Join requests: how a node without a cluster asks to be added.
//!
//! The node contacts the members in its `--join` list. They forward the request to the leader, which adds the
//! node as it does on an operator's request (`changes/learners.rs`). The cluster secret is never sent to the node:
//! the operator configures it.

use std::time::Duration;

use hyper::StatusCode;
use kvorum_core::NodeId;
use kvorum_units::shell_quote;
use serde::{Deserialize, Serialize};

use super::Bootstrap;
use crate::openraft_network::forward::ManageResponse;
use crate::openraft_network::transport::{ANY_NODE, JOIN_PATH, PeerError, Purpose};

/// How long the cluster may take to add the node.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);

/// A node's request to become a member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRequest {
    /// The node's id.
    pub id: NodeId,
    /// The node's peer address.
    pub addr: String,
    /// Whether to promote it once it has caught up.
    pub votes: bool,
}

/// The reason that a join request failed. Each message includes the remedy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum JoinRejected {
    /// The cluster has authentication enabled, and the new node has no credentials.
    #[error(
        "the cluster of node {id} at {addr} requires authentication and has no cluster secret to authenticate a new node: start all nodes with the same --cluster-secret-file, or add this node as a user with the root role, with `kvorum member add {own_id} {word} --promote`", word = shell_quote(own_addr)
    )]
    Unauthenticated {
        /// The id of the contacted node.
        id: NodeId,
        /// Its address.
        addr: String,
        /// The id of the joining node.
        own_id: NodeId,
        /// The peer address of the joining node.
        own_addr: String,
    },
    /// The contacted node was unreachable or rejected the request.
    #[error("cannot join through the node at {addr}: {reason}")]
    Failed {
        /// The contacted address.
        addr: String,
        /// The cause and its remedy.
        reason: String,
    },
}

impl Bootstrap {
    /// Asks the node at `addr` to add this node to its cluster as a learner, to be promoted later if `votes`
    /// is set.
    ///
    /// # Errors
    /// See [`JoinRejected`]. If only the response was lost, the node may have been added anyway.
    pub(crate) async fn request_join(&self, addr: &str, votes: bool) -> Result<(), JoinRejected> {
        let failed = |reason: String| JoinRejected::Failed { addr: addr.to_owned(), reason };
        let peer = self.peers.probe(ANY_NODE, addr).await.map_err(|error| failed(describe(&error)))?;
        let id = peer.node_id;

        let own_id = self.node.id();
        let own_addr = self.node.addrs.advertise.clone();
        let request = JoinRequest { id: own_id, addr: own_addr.clone(), votes };
        let rpc =
            self.node.transport.call_json(Purpose::Forward, id, addr, JOIN_PATH, &request, JOIN_TIMEOUT);
        let body = match rpc.await {
            Ok(body) => body,
            // The handshake succeeded, so the cause is not a wrong cluster secret.
            Err(PeerError::Rejected { status: StatusCode::UNAUTHORIZED, .. }) => {
                return Err(JoinRejected::Unauthenticated { id, addr: addr.to_owned(), own_id, own_addr });
            }
            Err(error) => return Err(failed(describe(&error))),
        };

        match serde_json::from_slice(&body) {
            Ok(ManageResponse::Done) => Ok(()),
            Ok(ManageResponse::Failed(error)) => Err(failed(error.into_error().to_string())),
            Ok(other) => Err(failed(format!("unexpected response: {other:?}"))),
            Err(error) => Err(failed(format!("invalid response: {error}"))),
        }
    }
}

/// Describes `error` without the node's id, because only its address is known.
fn describe(error: &PeerError) -> String {
    let reason = error.reason();
    let is_unreachable = matches!(error, PeerError::Unreachable { .. });
    if is_unreachable { format!("{reason}; start it, or correct --join") } else { reason }
}

#[cfg(test)]
mod tests {
    use crate::node::replica::testing::{NOWHERE, Node};

    #[test]
    fn unreachable_join_address_is_reported_with_remedy() {
        let node = Node::start(NOWHERE, |_| {});
        let members = &node.replica.members;
        let failed =
            node.run(members.bootstrap.request_join(&NOWHERE.to_string(), true)).unwrap_err().to_string();
        assert!(failed.contains(&NOWHERE.to_string()) && failed.contains("--join"), "{failed}");
        assert!(!members.node.is_member());
    }
}
