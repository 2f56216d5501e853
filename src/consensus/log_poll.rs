//! Polls the other voters for the ends of their logs, from this node's start until a leader calls or the first
//! election is overdue. The results delay its votes (`openraft_network/vote_hold.rs`).
//!
//! A probe is a pre-vote request that names no candidate. It changes no term, and a voter that may not vote rejects it.
//! A voter that is ahead of this node takes it as a reason to campaign, as soon as its lease allows.
//!
//! By default the poll ends 2.2 s after the start, so a voter that is ahead but cannot lead delays the first election
//! by only about a second (I14).

use std::pin::pin;
use std::time::Duration;

use futures_util::future::join_all;
use kvorum_core::NodeId;
use openraft::raft::{VoteRequest, VoteResponse};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::raft_status::RaftStatus;
use crate::context::NodeContext;
use crate::openraft_network::Transport;
use crate::openraft_network::connection::ELECTION_RPC_TIMEOUT;
use crate::openraft_network::transport::{ANY_NODE, Purpose};
use crate::openraft_network::wire::Message as _;
use crate::raft_types::with_raft_state;
use crate::{LogId, Raft, TypeConfig, Vote};

/// Interval between probes of a voter, and the minimum if a vote waits for one.
const INTERVAL: Duration = Duration::from_millis(100);
const MIN_INTERVAL: Duration = Duration::from_millis(10);
/// How long a vote waits for a probe. That is enough for a node to open its data after it has bound its port. A dead
/// voter counts as silent before the default lease, which a follower renews at its start, lets this node vote.
const PATIENCE: Duration = Duration::from_millis(500);
/// How long the election of a voter that is ahead may take.
const ELECTION_TIME: Duration = Duration::from_millis(400);

/// The background task that polls the voters.
struct LogPoll {
    raft: Raft,
    transport: Transport,
    probe: VoteRequest<TypeConfig>,
}

/// Starts the poll of `node`, unless it may not vote anyway.
pub(super) fn start(node: &NodeContext, status: watch::Receiver<RaftStatus>) {
    let Some(end) = node.log.end() else { return };
    if node.vote_guard.may_vote().is_err() {
        return;
    }

    // The first election starts within a lease and a timeout. A voter that has started by then needs one more lease.
    let duration = 3 * node.config.raft.election_timeout_max + ELECTION_TIME;
    let probe = VoteRequest::new(Vote::new(end.leader_id.term + 1, ANY_NODE), Some(end));
    let poll = LogPoll { raft: node.raft.clone(), transport: node.transport.clone(), probe };
    node.runtime.spawn(poll.run(duration, status));
}

impl LogPoll {
    /// Polls for `duration`, or until a leader calls or Raft stops.
    async fn run(self, duration: Duration, mut status: watch::Receiver<RaftStatus>) {
        // The cached status may not have the membership yet.
        let voters = with_raft_state(&self.raft, |state| {
            let membership = state.membership_state.effective();
            let with_addr = |id: NodeId| Some((id, membership.get_node(&id)?.addr.clone()));
            membership.voter_ids().filter_map(with_addr).collect::<Vec<_>>()
        });
        let mut voters = voters.await.unwrap_or_default();
        let Some(own) = voters.iter().position(|(id, _)| *id == self.transport.node_id()) else { return };
        voters.remove(own);

        let hold = &self.transport.peer_status().vote_hold;
        hold.begin(voters.iter().map(|(id, _)| *id));
        let mut polls = Vec::new();
        for (id, addr) in voters {
            polls.push(self.poll(id, addr));
        }
        tokio::select! {
            biased;
            _ = status.wait_for(|_| false) => {}
            () = hold.led() => {}
            () = sleep(duration) => {}
            _ = join_all(polls) => {}
        }
        hold.end();
    }

    /// Probes `voter` again and again. Never returns.
    async fn poll(&self, voter: NodeId, addr: String) {
        let hold = &self.transport.peer_status().vote_hold;
        loop {
            // A slow probe continues, because the response of a distant voter still counts for later votes.
            let mut probing = pin!(self.fetch_log_end(voter, &addr));
            let prompt = timeout(PATIENCE, &mut probing).await.ok();
            hold.set_silent(voter, prompt.is_none());
            let log_end = if let Some(log_end) = prompt { log_end } else { probing.await };

            let demand = hold.demand();
            hold.record_probe(voter, log_end);
            sleep(MIN_INTERVAL).await;
            let _ = timeout(INTERVAL, demand).await;
        }
    }

    /// Returns the end of the log of `voter`, unless it is unreachable or may not vote.
    async fn fetch_log_end(&self, voter: NodeId, addr: &str) -> Option<LogId> {
        let transport = &self.transport;
        let addr = transport.route_to(voter).unwrap_or_else(|| addr.to_owned());
        let body = self.probe.encode(transport.encoding());
        let call = transport.call(Purpose::Heartbeat, voter, &addr, "/pre-vote", body, ELECTION_RPC_TIMEOUT);
        let response = Box::pin(call).await.ok()?;
        VoteResponse::<TypeConfig>::decode(transport.encoding(), response).ok()?.last_log_id
    }
}
