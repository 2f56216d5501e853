//! Fails the renewals that wait on a leader whose disk has stalled, so that their clients move on in time.
//!
//! The other voters replace such a leader, but it cannot persist its successor's vote. So it still calls itself the leader,
//! and would hold each renewal until the request timeout. A leader that still has its quorum fails nothing, however slow
//! its disk is, because the others may be no faster.

use std::time::Duration;

use kvorum_core::error::Error;

use crate::consensus::Consensus;

/// Interval at which a waiting renewal checks the leader.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How long a deposed leader's fsync may run before its renewals stop waiting for it to become a follower.
const MAX_STEP_DOWN_FSYNC: Duration = Duration::from_millis(500);

/// Awaits `renewing`, unless this node is or becomes such a leader.
///
/// # Errors
/// [`Error::Unavailable`] if it does. The renewal may still take effect, which harms nobody.
pub(super) async fn unless_stalled<T>(
    consensus: &Consensus,
    renewing: impl Future<Output = T>,
) -> Result<T, Error> {
    tokio::select! {
        biased;
        renewed = renewing => Ok(renewed),
        () = wait_for_stall(consensus) => Err(Error::unavailable(format!(
            "the disk of node {} has stalled, and no quorum confirms it as the leader; try another node",
            consensus.node.id()
        ))),
    }
}

async fn wait_for_stall(consensus: &Consensus) {
    let log = &consensus.node.log;
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let cannot_step_down = log.is_saving_vote() && log.fsync_age() >= MAX_STEP_DOWN_FSYNC;
        if consensus.is_leader() && (cannot_step_down || (log.is_stalled() && !consensus.has_quorum())) {
            return;
        }
    }
}
