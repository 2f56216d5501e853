//! Suppresses the heartbeats of a leader that has lost its quorum, so that it can be replaced.
//!
//! A follower refuses to vote while it receives heartbeats, and the others may need its vote. So once no quorum has
//! responded for a while, the leader alternates between silence, for long enough that an election can start, and
//! heartbeats, in case its quorum is back. This takes the place of etcd's `CheckQuorum`.
//!
//! Only a partial partition needs this, whereas a needless silence costs an election. So the leader waits well beyond
//! its lease, does not count its own pauses, and resumes as soon as a quorum has responded.
//!
//! Openraft's `quorum_loss_probe_interval` is similar, but counts a new leader's lease from before it and its
//! followers save its vote. If those two fsyncs outlast the lease, it silences every leader as soon as it is elected.
//! See `testing/upstream/openraft-quorum-loss-probe-silences-a-new-leader.sh`.
//!
//! By default, the silence begins after two seconds without a quorum. It covers retransmissions too.

use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::sync::watch;
use tokio::time::Instant;

use super::raft_status::RaftStatus;
use crate::openraft_network::Transport;
use crate::openraft_network::connection::ELECTION_RPC_TIMEOUT;
use crate::raft_types::is_quorum;
use crate::tasks::housekeeping;
use crate::{Raft, Vote};

/// Exceeds the round trip of a link around the globe.
const MAX_ROUND_TRIP: Duration = Duration::from_millis(500);
/// How long after its lease a leader still waits for a quorum to respond.
const STALL_TOLERANCE: Duration = Duration::from_millis(1_400);

/// Monitors this node's quorum whenever it leads, until Raft stops.
pub(super) async fn run(raft: Raft, transport: Transport, mut status: watch::Receiver<RaftStatus>) {
    let is_leader = |status: &RaftStatus| status.state == ServerState::Leader;
    while let Ok(vote) = status.wait_for(is_leader).await.map(|status| status.vote) {
        tokio::select! {
            biased;
            changed = status.wait_for(|status| status.vote != vote || !is_leader(status)) => {
                if changed.is_err() {
                    return;
                }
            }
            () = monitor_quorum(&raft, &transport, vote) => {}
        }
        set_heartbeats(&raft, &transport, true);
    }
}

fn set_heartbeats(raft: &Raft, transport: &Transport, enabled: bool) {
    raft.runtime_config().heartbeat(enabled);
    transport.peer_status().is_suppressed.send_replace(!enabled);
}

/// Alternates between heartbeats and silence while no quorum responds to the leader with `vote`. Never returns.
async fn monitor_quorum(raft: &Raft, transport: &Transport, vote: Vote) {
    let peers = transport.peer_status();
    let check_interval = Duration::from_millis(raft.config().heartbeat_interval);
    let lease = Duration::from_millis(raft.config().election_timeout_max);
    let heartbeat_period = lease + STALL_TOLERANCE;
    // A follower campaigns after the lease and an election timeout, and a heartbeat would cancel its pre-vote.
    let silent_period = 2 * lease + MAX_ROUND_TRIP;

    let mut sends_heartbeats = true;
    let mut period_start = Instant::now();
    // The first acknowledgement takes as long as a vote: a new connection, and an fsync.
    let mut period = heartbeat_period.max(ELECTION_RPC_TIMEOUT);
    loop {
        housekeeping::sleep(check_interval).await;
        let mut responders = peers.followers.responders(vote, period_start);
        responders.insert(transport.node_id());
        let has_quorum =
            is_quorum(raft.metrics().borrow_watched().membership_config.membership(), &responders);

        let should_send = if has_quorum {
            peers.record_leader_contact(vote.leader_id.term, lease);
            true
        } else if peers.pauses.running_time(period_start) >= period {
            !sends_heartbeats
        } else {
            continue;
        };
        if should_send != sends_heartbeats {
            sends_heartbeats = should_send;
            set_heartbeats(raft, transport, sends_heartbeats);
        }

        // Earlier responses do not count for the next period, or one quorum would be enough for ever.
        period_start = Instant::now();
        period = if sends_heartbeats { heartbeat_period } else { silent_period };
    }
}
