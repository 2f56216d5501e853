//! Starts an election as soon as the leader's process is gone, without waiting for heartbeats to stay away.
//!
//! When a process ends, its system closes its connections and refuses new ones. A voter that sees both ends
//! its own lease on that leader and asks for pre-votes. It ends nobody else's lease and never skips the
//! pre-vote, so a leader that a majority still reaches keeps its term. A machine that loses its power or its
//! network says nothing, and the election timeout applies as ever. After a false alarm the voter refuses
//! pre-votes again as soon as it hears the leader (`openraft_network/inbound.rs`).
//!
//! No read and no lease of a client rests on Raft's lease (`leadership.rs`), so ending it early risks an
//! election and nothing else.

use std::time::Duration;

use openraft::raft::TransferLeaderRequest;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::raft_status::View;
use crate::openraft_network::Transport;
use crate::openraft_network::transport::{ANY_NODE, Knock};
use crate::openraft_network::vote_guard::Suffrage;
use crate::raft_types::look_at;
use crate::{Raft, Vote};

/// How often a leader is called that neither answers nor refuses. A process that ends closes its connections
/// and its listener one after the other.
const KNOCKS: u32 = 20;
const KNOCK_PAUSE: Duration = Duration::from_millis(2);
/// The longest wait before a round of pre-votes, in milliseconds. Each wait is drawn by chance, so that voters
/// seldom stand at once.
const LONGEST_WAIT_MS: u64 = 30;

/// The parts that watch the leader.
pub(super) struct Vigil {
    pub(super) raft: Raft,
    pub(super) transport: Transport,
    pub(super) suffrage: Suffrage,
    pub(super) view: watch::Receiver<View>,
    /// How long it tries. After that Raft's own timer has begun an election.
    pub(super) patience: Duration,
}

impl Vigil {
    /// Watches until Raft ends.
    pub(super) async fn run(self) {
        let mut view = self.view.clone();
        loop {
            tokio::select! {
                biased;
                _ = view.wait_for(|_| false) => return,
                () = self.transport.contacts().hangup() => {}
            }
            let now = view.borrow().clone();
            let node = self.transport.node_id();
            let is_voter = now.membership.voter_ids().any(|voter| voter == node);
            let Some((leader, addr)) = now.leader_addr().filter(|(leader, _)| is_voter && *leader != node)
            else {
                continue;
            };
            let replacing = async {
                if self.is_gone(&addr).await {
                    tracing::info!(leader, "the leader has closed its connections and refuses new ones");
                    self.replace(now.vote, &addr).await;
                }
            };
            tokio::select! {
                biased;
                _ = view.wait_for(|view| view.vote != now.vote) => {}
                _ = timeout(self.patience, replacing) => {}
            }
        }
    }

    /// True if nothing listens at `addr` any more.
    async fn is_gone(&self, addr: &str) -> bool {
        for _ in 0..KNOCKS {
            match self.transport.knock(addr).await {
                Knock::Answered => return false,
                Knock::Refused => return true,
                Knock::Unclear => sleep(KNOCK_PAUSE).await,
            }
        }
        false
    }

    /// Ends this node's lease on the leader that has `vote`, and asks for pre-votes until an election begins or
    /// something listens at its `addr` again.
    async fn replace(&self, vote: Vote, addr: &str) {
        // Openraft ends the lease of any node that is told of a handover. Naming this node as the successor
        // would skip the pre-vote and override the others' leases, so it names nobody.
        let handover = TransferLeaderRequest::new(vote, ANY_NODE, None);
        let _ = self.raft.handle_transfer_leader(handover).await;
        loop {
            // Each round, because the leader's last heartbeat may still have been on its way.
            self.transport.contacts().note_doubt();
            sleep(Duration::from_millis(1 + getrandom::u64().unwrap_or(0) % LONGEST_WAIT_MS)).await;
            // The view is a little behind, and another round would disturb an election that has begun.
            let is_unchanged = look_at(&self.raft, move |state| *state.vote_ref() == vote).await;
            if !matches!(is_unchanged, Ok(true)) || !self.suffrage.stands() {
                return;
            }
            let _ = self.raft.trigger().elect(true).await;
            if !self.is_gone(addr).await {
                return;
            }
        }
    }
}
