//! Blocks local reads and watches on a node that is empty or catching up after losing its data, and local reads
//! on one that may not have applied again what it had before a crash.
//!
//! After a restart, local reads wait until the node has applied or truncated the end of its log, or, without a leader,
//! until an election is overdue: by default, four seconds after its start.

use std::time::Duration;

use kvorum_config::RaftConfig;
use kvorum_core::error::Error;
use tokio::time::{Instant, timeout_at};

use super::Consensus;
use crate::deadline::Deadline;

/// How long a request waits on a node that already has the log and only needs to apply it.
const APPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for a restarted node to connect and to apply its log, apart from the election.
const RESTART_MARGIN: Duration = Duration::from_secs(2);
/// Shorter election timeouts do not make the other nodes restart sooner.
const MIN_TAIL_TIMEOUT: Duration = Duration::from_secs(4);

/// Returns how long after its start a node waits for a leader to resolve the tail of its log. It allows for a split
/// vote, and is shorter than the default request timeout of etcd's flags.
fn tail_timeout(raft: &RaftConfig) -> Duration {
    MIN_TAIL_TIMEOUT.max(RESTART_MARGIN + 2 * raft.campaign_delay())
}

impl Consensus {
    /// Waits until the entries with which this node started are applied or truncated. It may have acknowledged them
    /// without having recorded their commit. Without a leader, it gives up once an election is overdue.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if the deadline passes first, or if they are still unresolved then under a leader.
    pub(super) async fn wait_tail_resolved(&self, deadline: Deadline) -> Result<(), Error> {
        let node = &self.node;
        let (tail, started) = self.startup_tail;

        // An entry that replaces the tail is from a later leader, and so has a higher log id.
        let is_resolved = || node.state_machine.applied_log_id() >= tail;
        if is_resolved() {
            return Ok(());
        }

        let until = started + tail_timeout(&node.config.raft);
        let _ = timeout_at(until.min(deadline.at), self.wait_for_state(is_resolved)).await;

        // Only a leader can resolve the tail, and local reads must remain possible without one.
        if is_resolved() || (Instant::now() >= until && self.readiness.leader().is_none()) {
            return Ok(());
        }
        Err(Error::unavailable(format!(
            "node {} has restarted, and has not applied the end of its log yet; retry, or use another node",
            node.id()
        )))
    }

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

#[cfg(test)]
mod tests {
    use kvorum_config::Config;

    use super::*;

    #[test]
    fn wait_for_the_tail_outlasts_an_election() {
        let mut raft = Config::with_defaults(1, "data").raft;
        assert_eq!(tail_timeout(&raft), Duration::from_secs(4));
        raft.election_timeout_min = Duration::from_secs(20);
        raft.election_timeout_max = Duration::from_secs(30);
        // The old leader's lease, and two rounds of voting.
        assert!(tail_timeout(&raft) > 3 * raft.election_timeout_max);
    }
}
