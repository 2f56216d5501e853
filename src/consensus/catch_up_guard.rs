//! Keeps local reads and watches away from a node that is empty or being refilled.

use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use super::Consensus;
use crate::deadline::Deadline;
use crate::error::Error;

/// How long a request waits for a node that has its log and only needs to apply it.
const APPLY_TIMEOUT: Duration = Duration::from_secs(1);

impl Consensus {
    /// Checks that the local state may be served without asking the leader.
    ///
    /// `/init` and `/add-learner` return once a member has the log. A request that follows at once waits
    /// briefly for the member to apply it. Any other fails at once, so that its client tries another node.
    ///
    /// # Errors
    /// [`Error::Unavailable`] while the node is empty or being refilled.
    pub(crate) async fn wait_caught_up(&self, deadline: Deadline) -> Result<(), Error> {
        let node = &self.node;
        let checked = node.ensure_caught_up();
        if checked.is_ok() || node.data.belonging().is_none() || node.is_refilling_log() {
            return checked;
        }
        let until = deadline.at.min(Instant::now() + APPLY_TIMEOUT);
        let mut applied = node.store.watch_applied();
        loop {
            let checked = node.ensure_caught_up();
            if checked.is_ok() || !matches!(timeout_at(until, applied.changed()).await, Ok(Ok(()))) {
                return checked;
            }
        }
    }
}
