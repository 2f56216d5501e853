//! Consensus: commits a proposal, confirms a read, and knows the leader. It knows no caller.
//!
//! Its users need not know who leads. A proposal is put into the log here if this node leads, and
//! carried to the leader if not. One that certainly was not carried out is tried again until its deadline,
//! on whichever node leads by then. One whose fate is unknown never is: trying again could do it twice.
//!
//! A follower waits for the leader that it asked only as long as it knows of no other, and half a second
//! more: a leader that lost its power says nothing on connections that are there.

pub(crate) mod consistency;
pub(crate) mod metrics;
pub(crate) mod raft_status;
pub mod read_index;
pub(crate) mod readiness;

mod backlog;
mod catch_up_guard;
mod failure_detector;
mod forward_handler;
mod forwarder;
mod idempotency_clock;
mod proposer;
mod quorum_check;
mod reads;
mod write_queue;

use std::sync::Arc;
use std::time::Duration;

use openraft::ServerState;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use self::backlog::Backlog;
use self::failure_detector::Vigil;
use self::idempotency_clock::TokenClock;
use self::metrics::ConsensusCounters;
use self::raft_status::{View, why_no_leader};
use self::read_index::ReadIndex;
use self::readiness::{Lookout, Readiness};
use self::write_queue::{Fate, WriteQueue};
use crate::admission::controller::Gate;
use crate::command::{Command, Outcome, Proposal, Write};
use crate::context::LocalNode;
use crate::deadline::Deadline;
use crate::error::Error;
use crate::openraft_network::forward::ForwardError;

/// The first pause before asking again when nothing new is known of the leader. It is short because a
/// new leader refuses writes until a majority has answered it once, which the view does not show.
const RETRY_PAUSE: Duration = Duration::from_millis(1);
/// The longest one.
const LONGEST_RETRY_PAUSE: Duration = Duration::from_millis(320);
/// The pause before a write of the node's own, whose fate is unknown, is proposed again.
const REPEAT_PAUSE: Duration = Duration::from_millis(20);

/// The ways to a cluster for a node that has no list.
const INIT: &str = "`kvorum init` (POST /init) makes a cluster of it, and `kvorum member add` adds it to one";

/// This node's part in consensus.
pub struct Consensus {
    pub(crate) node: Arc<LocalNode>,
    /// The cluster as this node sees it. It ends with Raft, and so do the tasks that follow it.
    pub(crate) view: watch::Receiver<View>,
    /// The way of writes into the log while this node leads.
    proposer: WriteQueue,
    /// Their way to the leader while it does not.
    forwarder: WriteQueue,
    pub(crate) read_index: ReadIndex,
    pub(crate) readiness: Readiness,
    pub(crate) backlog: Backlog,
    pub(crate) counters: Arc<ConsensusCounters>,
    /// Why this node is not about to get a cluster, and what to do. It counts only while the node has none.
    hindrance: Mutex<Option<String>>,
}

impl Consensus {
    /// Begins to follow Raft on `node`. Answers that the leader sends count in the memory of `gate`.
    pub(crate) fn start(node: &Arc<LocalNode>, gate: &Gate) -> Arc<Self> {
        let LocalNode { config, raft, store, data, transport, runtime, .. } = &**node;
        let counters = Arc::new(ConsensusCounters::default());
        let view = raft_status::follow(raft, runtime, Arc::clone(&counters));
        let clock = TokenClock::new(store.clone(), view.clone());
        let proposer = proposer::start(raft.clone(), clock, runtime, node.patience());
        let forwarder = forwarder::start(
            transport.clone(),
            view.clone(),
            store.watch_applied(),
            runtime,
            node.patience(),
            Arc::clone(gate.memory()),
        );
        let read_index = ReadIndex::new(node, view.clone(), Arc::clone(&counters));
        let lookout = Lookout {
            node: data.node_id(),
            advertised: node.addrs.advertise.clone(),
            raft: raft.clone(),
            read_index: read_index.clone(),
            suffrage: node.suffrage.clone(),
            applied: store.watch_applied(),
            view: view.clone(),
            heartbeat_interval: config.raft.heartbeat_interval,
            started: tokio::time::Instant::now(),
        };
        let readiness = Readiness::start(lookout, runtime);
        let vigil = Vigil {
            raft: raft.clone(),
            transport: transport.clone(),
            suffrage: node.suffrage.clone(),
            view: view.clone(),
            patience: config.raft.election_timeout_max,
        };
        runtime.spawn(vigil.run());
        let backlog = Backlog::new(gate.refusals.clone(), config.limits.max_inflight_requests);
        let has_list = config.etcd.is_some() || !config.network.join.is_empty();
        let hindrance = Mutex::new((!has_list).then(|| INIT.to_owned()));
        let node = Arc::clone(node);
        Arc::new(Self {
            node,
            view,
            proposer,
            forwarder,
            read_index,
            readiness,
            backlog,
            counters,
            hindrance,
        })
    }

    /// Notes why this node is not about to get a cluster, or that it is.
    pub fn note_hindrance(&self, hindrance: Option<String>) {
        *self.hindrance.lock() = hindrance;
    }

    /// Why this node has no cluster, and what to do; `None` if it has one or is about to get one.
    pub(crate) fn why_no_cluster(&self) -> Option<String> {
        let is_outside = self.view.borrow().leader.is_none()
            && self.node.data.belonging().is_none()
            && self.node.suffrage.claimed_by().is_none();
        let hindrance = is_outside.then(|| self.hindrance.lock().clone())??;
        Some(format!("node {} is not initialized: {hindrance}", self.node.id()))
    }

    pub(crate) fn view(&self) -> View {
        self.view.borrow().clone()
    }

    /// True if this node leads, as far as it knows without asking anyone.
    pub fn is_leader(&self) -> bool {
        self.view.borrow().state == ServerState::Leader
    }

    /// True if this node is a member without a vote.
    pub fn is_learner(&self) -> bool {
        let membership = &self.view.borrow().membership;
        let node = self.node.id();
        membership.get_node(&node).is_some() && !membership.voter_ids().any(|voter| voter == node)
    }

    pub(crate) fn require_leadership(&self) -> Result<(), Error> {
        let view = self.view.borrow();
        if view.state == ServerState::Leader {
            return Ok(());
        }
        Err(Error::NotLeader { node: self.node.id(), leader: view.leader_addr() })
    }

    /// How long a write would wait for those before it; `None` if nobody can tell. Without a leader they
    /// all wait for the next one, who may be there soon.
    pub(crate) fn expected_wait(&self) -> Option<Duration> {
        let expected = self.backlog.expected_wait(self.counters.leader_changes.get());
        expected.filter(|_| self.view.borrow().leader.is_some())
    }

    /// Waits until all writes that came through this node are answered, but no longer than `patience`. New
    /// ones are refused from now on.
    pub async fn finish_writes(&self, patience: Duration) {
        self.backlog.finish(patience).await;
    }

    /// Commits and applies `proposal`, wherever the leader is.
    pub(crate) async fn commit(&self, proposal: &Proposal, deadline: Deadline) -> Result<Outcome, Error> {
        self.on_leader(deadline, || async {
            if self.is_leader() {
                self.propose(proposal.clone(), deadline).await
            } else {
                self.counters.writes_forwarded.increment();
                self.hand_over(&self.forwarder, proposal.clone(), deadline).await
            }
        })
        .await
    }

    /// Commits and applies a write of the node's own, which takes no client's place.
    pub(crate) async fn commit_own(&self, write: Write) -> Result<Outcome, Error> {
        let (is_repeated, deadline) = (write.traits().is_repeated, self.node.deadline());
        let proposal = Command::of(write).encode();
        loop {
            match self.commit(&proposal, deadline).await {
                Err(Error::Unknown { .. }) if is_repeated && Instant::now() + REPEAT_PAUSE < deadline.at => {
                    tokio::time::sleep(REPEAT_PAUSE).await;
                }
                committed => return committed,
            }
        }
    }

    /// Tries `attempt` until it succeeds, its fate is unknown, or time is up.
    /// Attempts that certainly did nothing are repeated, at once when another
    /// leader is known and after a pause otherwise.
    async fn on_leader<T, F>(&self, deadline: Deadline, mut attempt: impl FnMut() -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, ForwardError>>,
    {
        let mut view = self.view.clone();
        let (mut failure, mut pause) = (None, RETRY_PAUSE);
        loop {
            // Others can serve the client, who would wait here in vain.
            self.node.refuse_if_diverged()?;
            self.readiness.refuse_if_left_out()?;
            view.borrow_and_update();
            let has_leader = self.view.borrow().leader.is_some();
            if !has_leader && let Some(reason) = self.why_no_cluster() {
                return Err(Error::unavailable(reason).without_cluster(true));
            }
            // An attempt that begins too late to be answered could only turn
            // "not carried out" into "unknown".
            if deadline.has_passed() {
                let reason = failure.or_else(|| (!has_leader).then(|| self.why_no_leader()));
                return Err(Error::unavailable(
                    reason.as_deref().unwrap_or("its time was up before it began"),
                ));
            }
            failure = Some(if has_leader {
                match attempt().await {
                    Ok(value) => return Ok(value),
                    Err(ForwardError::Unknown(reason)) => return Err(Error::Unknown { reason }),
                    Err(ForwardError::NotLeader { .. }) if self.is_leader() => format!(
                        "node {} leads but has lost its majority; a majority of the voters must be running and reachable",
                        self.node.id()
                    ),
                    Err(ForwardError::NotLeader { .. }) => "the leader is changing".to_owned(),
                    Err(error @ ForwardError::NotMember) => error.to_string(),
                    Err(ForwardError::Unavailable(reason)) => reason,
                }
            } else {
                self.why_no_leader()
            });
            pause = wait_to_retry(&mut view, pause, deadline.at).await.ok_or_else(|| {
                let reason = "the node is stopping".to_owned();
                Error::unavailable(reason)
            })?;
        }
    }

    fn why_no_leader(&self) -> String {
        let Some(cluster) = self.node.suffrage.claimed_by() else {
            return why_no_leader(&self.view.borrow(), self.node.id());
        };
        format!(
            "node {} has lost its data folder; a leader of cluster {cluster} lets it in again once a majority of the other members runs",
            self.node.id()
        )
    }

    /// Proposes as the leader and waits until it is applied here.
    pub(crate) async fn propose(
        &self,
        proposal: Proposal,
        deadline: Deadline,
    ) -> Result<Outcome, ForwardError> {
        if self.node.store.is_void() {
            // Nothing that rests on it may be asked for, by this node's own tasks either.
            return Err(ForwardError::Unavailable(
                "the leader has lost its state, and hands over".to_owned(),
            ));
        }
        self.hand_over(&self.proposer, proposal, deadline).await
    }

    async fn hand_over(&self, to: &WriteQueue, proposal: Proposal, deadline: Deadline) -> Fate {
        let handing_over = async { to.put(proposal)?.answer().await };
        tokio::time::timeout_at(deadline.at, handing_over).await.unwrap_or_else(|_| Err(unanswered(deadline)))
    }
}

/// Waits for `pause` before another attempt, but not past `deadline`, and no longer than until
/// the view changes. Gives the pause after that attempt; `None` if Raft has stopped, for there
/// will be no other view.
///
/// The pauses grow as long as the view stays the same. Thousands of writes that all ask again
/// every few milliseconds would take time from a leader that has to find its majority again.
pub(crate) async fn wait_to_retry(
    view: &mut watch::Receiver<View>,
    pause: Duration,
    deadline: Instant,
) -> Option<Duration> {
    let until = deadline.min(Instant::now() + pause);
    match tokio::time::timeout_at(until, view.changed()).await {
        Ok(Ok(())) => Some(RETRY_PAUSE),
        Ok(Err(_)) => None,
        Err(_) => Some(LONGEST_RETRY_PAUSE.min(pause * 2)),
    }
}

/// The fate of a write that had no answer by its deadline.
fn unanswered(deadline: Deadline) -> ForwardError {
    ForwardError::Unknown(format!("no answer within {:?}", deadline.patience))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::consensus::raft_status::View;
    use crate::node::replica::testing::{NOWHERE, Node};
    use crate::{StoredMembership, Vote};
    use openraft::ServerState;
    use std::time::Duration;
    use tokio::sync::watch;

    #[tokio::test]
    async fn attempts_grow_rarer_until_the_view_changes() {
        let vote = Vote::new_committed(1, 1);
        let membership = Arc::new(StoredMembership::default());
        let first = View { state: ServerState::Leader, vote, leader: Some(1), membership };
        let (sender, mut view) = watch::channel(first.clone());
        let deadline = Instant::now() + Duration::from_secs(60);
        let mut pause = RETRY_PAUSE;
        let mut pauses = Vec::new();
        for _ in 0..11 {
            pauses.push(pause.as_millis());
            pause = wait_to_retry(&mut view, pause, deadline).await.unwrap();
        }
        assert_eq!(pauses, [1, 2, 4, 8, 16, 32, 64, 128, 256, 320, 320]);
        sender.send(View { leader: Some(2), ..first }).unwrap();
        let begun = Instant::now();
        assert_eq!(wait_to_retry(&mut view, Duration::from_secs(60), deadline).await, Some(RETRY_PAUSE));
        // Nor does it wait past its time, or for a Raft that has stopped.
        let soon = Instant::now() + Duration::from_millis(10);
        wait_to_retry(&mut view, Duration::from_secs(60), soon).await.unwrap();
        drop(sender);
        assert_eq!(wait_to_retry(&mut view, Duration::from_secs(60), deadline).await, None);
        assert!(begun.elapsed() < Duration::from_secs(30));
    }

    #[test]
    fn a_write_waits_for_a_cluster_only_if_one_is_coming_and_is_told_why_there_is_none() {
        let refusal = |node: &Node, patience| {
            let refused = node.run(node.anyone().within(patience).write(Command::put("k", "v"))).unwrap_err();
            let Error::Unavailable { reason, has_no_cluster, .. } = refused else { panic!("{refused}") };
            (reason, has_no_cluster)
        };
        let alone = Node::start(NOWHERE, |_| {});
        assert_eq!(refusal(&alone, Duration::MAX), (format!("node 1 is not initialized: {INIT}"), true));

        let listed = Node::start(NOWHERE, |config| config.network.join = vec!["kv2:1".to_owned()]);
        assert_eq!(refusal(&listed, Duration::ZERO), ("node 1 is not initialized yet".to_owned(), false));
        listed.replica.members.consensus.note_hindrance(Some("start kv2".to_owned()));
        assert_eq!(
            refusal(&listed, Duration::MAX),
            ("node 1 is not initialized: start kv2".to_owned(), true)
        );
    }
}
