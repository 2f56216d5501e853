//! Blocks local reads and watches on a node that is empty or catching up after losing its data.

use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use super::Consensus;
use crate::deadline::Deadline;
use crate::error::Error;

/// How long a request waits on a node that already has the log and only needs to apply it.
const APPLY_TIMEOUT: Duration = Duration::from_secs(1);

impl Consensus {
    /// Checks that the local state may be served without contacting the leader.
    ///
    /// `/init` and `/add-learner` return as soon as a member has the log, so a request sent right afterwards
    /// waits briefly for the member to apply it. Any other request fails immediately, so that the client can
    /// try another node.
    ///
    /// # Errors
    /// [`Error::Unavailable`] while the node is empty or catching up.
    pub(crate) async fn wait_caught_up(&self, deadline: Deadline) -> Result<(), Error> {
        let node = &self.node;
        let checked = node.ensure_caught_up();
        if checked.is_ok() || node.data.cluster_state().is_none() || node.is_refilling_log() {
            return checked;
        }
        let until = deadline.at.min(Instant::now() + APPLY_TIMEOUT);
        let mut applied = node.state_machine.watch_applied();
        loop {
            let checked = node.ensure_caught_up();
            if checked.is_ok() || !matches!(timeout_at(until, applied.changed()).await, Ok(Ok(()))) {
                return checked;
            }
        }
    }
}
