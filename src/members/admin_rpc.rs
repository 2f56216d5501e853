//! Management calls to another node: to the leader for a change, and to any node for what concerns it alone.

use std::time::Duration;

use super::Members;
use crate::NodeId;
use crate::error::Error;
use crate::openraft_network::forward::{ManageRequest, ManageResponse};
use crate::openraft_network::transport::{CallError, Purpose};

/// How long a change of the membership may take to commit.
pub(super) const CHANGE_TIMEOUT: Duration = Duration::from_secs(15);
/// The time that a forwarded management call may take beyond the work itself.
const FORWARD_MARGIN: Duration = Duration::from_secs(10);

impl Members {
    /// How long the leader may take for a change of the members.
    pub(crate) fn longest_change(&self) -> Duration {
        self.node.config.raft.learner_catch_up_timeout.max(CHANGE_TIMEOUT)
    }

    /// Has another node carry a management call out: the leader, but for what any node does.
    pub(crate) async fn manage_there(
        &self,
        request: &ManageRequest,
        target: NodeId,
        addr: &str,
    ) -> Result<ManageResponse, Error> {
        let patience = self.longest_change() + FORWARD_MARGIN;
        let asking = self.node.transport.ask(Purpose::Forward, target, addr, "/manage", request, patience);
        let answer = asking.await.map_err(|error| match error {
            CallError::Unreachable { .. } | CallError::Refused { .. } => {
                Error::unavailable(error.to_string())
            }
            CallError::Broken { .. } | CallError::Timeout { .. } => {
                Error::Unknown { reason: error.to_string() }
            }
        })?;
        match serde_json::from_slice(&answer) {
            Ok(ManageResponse::Failed(error)) => Err(error.into_error()),
            Ok(response) => Ok(response),
            Err(error) => Err(Error::Unknown { reason: format!("node {target} answered nonsense: {error}") }),
        }
    }
}
