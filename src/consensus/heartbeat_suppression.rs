//! Suppresses the heartbeats of a leader that has lost its quorum, so that it can be replaced.
//!
//! A follower refuses to vote while it receives heartbeats, and the others may need its vote. So once the leader's
//! lease has expired, it alternates between silence, for long enough that an election can start, and heartbeats, in
//! case its quorum is back. This takes the place of etcd's `CheckQuorum`.
//!
//! Openraft's `quorum_loss_probe_interval` is similar, but counts a new leader's lease from before it and its
//! followers save its vote. If those two fsyncs outlast the lease, it silences every leader as soon as it is elected.

use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::Instant as _;
use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::raft_status::RaftStatus;
use crate::Raft;
use crate::openraft_network::connection::ELECTION_RPC_TIMEOUT;

/// Exceeds the round trip of a link around the globe.
const MAX_ROUND_TRIP: Duration = Duration::from_millis(500);

/// Monitors this node's lease whenever it leads, until Raft stops.
pub(super) async fn run(raft: Raft, mut status: watch::Receiver<RaftStatus>) {
    let is_leader = |status: &RaftStatus| status.state == ServerState::Leader;
    while let Ok(vote) = status.wait_for(is_leader).await.map(|status| status.vote) {
        tokio::select! {
            biased;
            changed = status.wait_for(|status| status.vote != vote || !is_leader(status)) => {
                if changed.is_err() {
                    return;
                }
            }
            () = monitor_lease(&raft) => {}
        }
        raft.runtime_config().heartbeat(true);
    }
}

async fn monitor_lease(raft: &Raft) {
    let config = raft.config();
    let lease = Duration::from_millis(config.election_timeout_max);
    // A follower campaigns after the lease and an election timeout, and a heartbeat would cancel its pre-vote.
    let period = 2 * lease + MAX_ROUND_TRIP;
    // The first acknowledgement takes as long as a vote: a new connection, and an fsync.
    let mut wait = lease.max(ELECTION_RPC_TIMEOUT);
    loop {
        sleep(wait).await;
        if remaining_lease(raft, lease).is_none() {
            raft.runtime_config().heartbeat(false);
            let end = Instant::now() + period;
            while Instant::now() < end && remaining_lease(raft, lease).is_none() {
                sleep(Duration::from_millis(config.heartbeat_interval)).await;
            }
            raft.runtime_config().heartbeat(true);
        }
        wait = remaining_lease(raft, lease).unwrap_or(period);
    }
}

/// Returns how much of its `lease` the leader has left, or `None` if it has expired.
fn remaining_lease(raft: &Raft, lease: Duration) -> Option<Duration> {
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    if metrics.membership_config.voter_ids().all(|voter| voter == metrics.id) {
        return Some(lease);
    }
    lease.checked_sub(metrics.last_quorum_acked?.elapsed()).filter(|left| !left.is_zero())
}
