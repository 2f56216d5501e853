//! Failure detector for fast failover: starts an election as soon as the leader's process exits, without
//! waiting for the election timeout.
//!
//! When a process exits, the OS closes its connections and refuses new ones. A voter that observes both
//! expires its own lease on that leader and requests pre-votes. It never expires another node's lease and
//! never skips the pre-vote, so a leader that a quorum can still reach keeps its term. A machine that loses
//! power or network sends nothing, so the usual election timeout applies. After a false alarm, the voter
//! rejects pre-votes again as soon as it hears from the leader (`openraft_network/peer_status.rs`).
//!
//! Neither reads nor client leases depend on Raft's leader lease (`quorum_check.rs`), so expiring it early
//! risks only an unnecessary election.
//!
//! A follower that restarts assumes that its leader's lease has just been renewed, which can delay an election by that
//! long.

use std::time::Duration;

use openraft::raft::TransferLeaderRequest;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::raft_status::RaftStatus;
use crate::openraft_network::Transport;
use crate::openraft_network::transport::{ANY_NODE, ProbeResult};
use crate::openraft_network::vote_guard::VoteGuard;
use crate::raft_types::with_raft_state;
use crate::{Raft, Vote};

/// Maximum number of probes of a leader that neither responds nor refuses the connection. An exiting process
/// does not close its connections and its listener at the same instant.
const MAX_PROBES: u32 = 20;
const PROBE_INTERVAL: Duration = Duration::from_millis(2);
/// Maximum jitter before each pre-vote round, in milliseconds, so that voters rarely campaign simultaneously.
const MAX_JITTER_MS: u64 = 30;

/// The background task that detects the exit of the leader's process.
pub(super) struct LeaderFailureDetector {
    pub(super) raft: Raft,
    pub(super) transport: Transport,
    pub(super) vote_guard: VoteGuard,
    pub(super) status: watch::Receiver<RaftStatus>,
    /// How long to keep trying. By then, Raft's own timer has started an election.
    pub(super) timeout: Duration,
}

impl LeaderFailureDetector {
    /// Runs until Raft stops. On a leader, it also resumes replication as soon as a follower is back.
    pub(super) async fn run(self) {
        let mut status = self.status.clone();
        loop {
            let is_recovery = tokio::select! {
                biased;
                _ = status.wait_for(|_| false) => return,
                () = self.transport.peer_status().hangup() => false,
                () = self.transport.peer_status().recovery() => true,
            };
            if is_recovery {
                // Otherwise a restarted follower gets no entries for seconds, and its clients wait. An error means that
                // Raft has stopped.
                let _ = self.raft.trigger().reset_backoff([]).await;
                continue;
            }

            // A peer has closed a connection. Only a voter that follows another node can act on that.
            let current = status.borrow().clone();
            let node = self.transport.node_id();
            let is_voter = current.membership.voter_ids().any(|voter| voter == node);
            let Some((leader, addr)) = current.leader_addr() else { continue };
            if !is_voter || leader == node {
                continue;
            }

            // Campaign if the leader is gone, until the vote changes or Raft's own election timeout takes over.
            let failover = async {
                if self.is_gone(&addr).await {
                    tracing::info!(leader, "leader closed its connections and refuses new ones");
                    self.campaign(current.vote, &addr).await;
                }
            };
            tokio::select! {
                biased;
                _ = status.wait_for(|status| status.vote != current.vote) => {}
                _ = timeout(self.timeout, failover) => {}
            }
        }
    }

    /// Returns whether nothing is listening at `addr` any more.
    async fn is_gone(&self, addr: &str) -> bool {
        for _ in 0..MAX_PROBES {
            match self.transport.probe(addr).await {
                ProbeResult::Responded => return false,
                ProbeResult::Refused => return true,
                ProbeResult::Inconclusive => sleep(PROBE_INTERVAL).await,
            }
        }
        false
    }

    /// Expires this node's lease on the leader that holds `vote`, then requests pre-votes until an election
    /// starts or `addr` accepts connections again.
    async fn campaign(&self, vote: Vote, addr: &str) {
        // Openraft expires the lease on any node that receives a leadership transfer. Naming this node as the
        // target would skip the pre-vote and override the other nodes' leases, so the request names no node.
        let transfer = TransferLeaderRequest::new(vote, ANY_NODE, None);
        let _ = self.raft.handle_transfer_leader(transfer).await;

        loop {
            // Repeated every round, because the leader's last heartbeat may still have been in flight.
            self.transport.peer_status().record_leader_suspected();
            sleep(Duration::from_millis(1 + getrandom::u64().unwrap_or(0) % MAX_JITTER_MS)).await;

            // The cached status lags slightly, and another round would disrupt an election that has already
            // started.
            let is_unchanged = with_raft_state(&self.raft, move |state| *state.vote_ref() == vote).await;
            if !matches!(is_unchanged, Ok(true)) || !self.vote_guard.may_campaign() {
                return;
            }

            let _ = self.raft.trigger().elect(true).await;
            if !self.is_gone(addr).await {
                return;
            }
        }
    }
}
