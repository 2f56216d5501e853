//! Read index: the log index that a linearizable read must have applied.
//!
//! The leader takes its commit index, confirms with a majority that it still leads
//! (`leadership.rs`), and answers with that index and its own leader id, as one log id. Readers share
//! confirmations: while one is under way the next readers gather for the next
//! one. They must not join the one under way, since it may have begun before a
//! write that they have to see was acknowledged.
//!
//! A client's read that finds no round under way has one run on its own thread, because the way to Raft's
//! thread and back would be a fifth of its time. All other rounds run on Raft's runtime, so that a busy
//! thread holds other readers up for one round at most.

use std::mem;
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::Instant as _;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{LinearizableReadError, RaftError};
use openraft::{LinearizerOption, ServerState};
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

use super::forwarder::{to_forward_error, unless_deposed};
use super::metrics::ConsensusCounters;
use super::quorum_check::{Leadership, Unconfirmed};
use super::raft_status::View;
use crate::context::LocalNode;
use crate::openraft_network::Transport;
use crate::openraft_network::forward::{FORWARD, ForwardError, ForwardRequest, ForwardResponse};
use crate::openraft_network::transport::Purpose;
use crate::store::RocksLogStore;
use crate::tasks::{self, Handle};
use crate::{LogId, NodeId, Raft};

/// Pause between looks whether followers have answered.
const POLL: Duration = Duration::from_millis(5);
/// How often readers may gather before a round goes without those that would still come.
const MAX_TURNS: usize = 8;
/// A round that takes longer counts as slow.
const SLOW: Duration = Duration::from_millis(500);

/// How long ago a majority may have followed a leader that still counts as one, at least.
const LATELY: Duration = Duration::from_secs(1);
/// The same in heartbeats: an idle leader hears nothing between two of them.
const LATE_HEARTBEATS: u32 = 3;

/// A read index with the id of the leader that has confirmed it.
type Confirmation = Result<LogId, ForwardError>;
/// A commit index that no quorum has confirmed.
type Committed = Result<u64, ForwardError>;

#[derive(Debug, Default)]
struct Queue {
    /// True while a task is confirming.
    busy: bool,
    /// Readers of the next confirmation.
    waiting: Vec<oneshot::Sender<Confirmation>>,
}

/// The thread on which a read waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reader {
    /// One that serves calls and never blocks, so others may wait for a round that runs there.
    Front,
    /// Any other.
    Node,
}

/// Confirms reads; clones share it.
#[derive(Clone)]
pub(crate) struct ReadIndex {
    inner: Arc<Inner>,
}

struct Inner {
    raft: Raft,
    log: RocksLogStore,
    transport: Transport,
    leadership: Leadership,
    view: watch::Receiver<View>,
    runtime: Handle,
    deadline: Duration,
    /// How long ago a majority may have followed this node.
    lately: Duration,
    counters: Arc<ConsensusCounters>,
    /// Confirmations for this node's own readers, through the leader if need be.
    own: Mutex<Queue>,
    /// Confirmations that this node gives as the leader.
    led: Mutex<Queue>,
}

/// The duty to confirm for those who wait. It passes to Raft's runtime when it is dropped, so also when the
/// thread of a reader ends.
struct Duty(ReadIndex, Which);

impl Duty {
    async fn one_round(self) {
        self.0.let_gather(self.1).await;
        self.0.round(self.1).await;
    }
}

impl Drop for Duty {
    fn drop(&mut self) {
        let (this, which) = (self.0.clone(), self.1);
        if !this.rests(which) {
            self.0.inner.runtime.spawn(async move { this.serve(which).await });
        }
    }
}

impl ReadIndex {
    pub(super) fn new(
        node: &LocalNode,
        view: watch::Receiver<View>,
        counters: Arc<ConsensusCounters>,
    ) -> Self {
        let LocalNode { raft, log, transport, runtime, config, .. } = node;
        let inner = Inner {
            raft: raft.clone(),
            log: log.clone(),
            leadership: Leadership::new(transport.clone(), runtime.clone()),
            transport: transport.clone(),
            view,
            runtime: runtime.clone(),
            deadline: node.patience(),
            lately: lately(config.raft.heartbeat_interval),
            counters,
            own: Mutex::default(),
            led: Mutex::default(),
        };
        Self { inner: Arc::new(inner) }
    }

    /// Returns the index that a read which begins now must have applied.
    pub(crate) async fn get(&self, reader: Reader) -> Confirmation {
        let committed = self.inner.log.committed();
        let leads = self.inner.view.borrow().leader == Some(self.inner.transport.node_id());
        let read = self.join(if leads { Which::Led } else { Which::Own }, reader).await?;
        // Once a later leader has committed an entry, only a quorum with a rolled-back node confirms this
        // one.
        if committed.is_some_and(|committed| committed.leader_id > read.leader_id) {
            return Err(ForwardError::Unavailable(format!(
                "this node has committed entries of a later term than leader {} has; a node was rolled back",
                read.leader_id.node_id
            )));
        }
        Ok(read)
    }

    /// The same, answered only if this node leads.
    pub(crate) async fn get_as_leader(&self) -> Confirmation {
        self.join(Which::Led, Reader::Node).await
    }

    /// The same for a peer.
    pub(super) async fn get_for_peer(&self) -> Confirmation {
        self.join(Which::Led, Reader::Front).await
    }

    async fn join(&self, which: Which, reader: Reader) -> Confirmation {
        let (sender, receiver) = oneshot::channel();
        let was_busy = {
            let mut queue = self.queue(which).lock();
            queue.waiting.push(sender);
            mem::replace(&mut queue.busy, true)
        };
        if !was_busy {
            let duty = Duty(self.clone(), which);
            match reader {
                Reader::Front => drop(tasks::nearest(&self.inner.runtime).spawn(duty.one_round())),
                Reader::Node => drop(duty),
            }
        }
        receiver.await.unwrap_or_else(|_| Err(ForwardError::Unavailable("the node is stopping".to_owned())))
    }

    fn queue(&self, which: Which) -> &Mutex<Queue> {
        match which {
            Which::Own => &self.inner.own,
            Which::Led => &self.inner.led,
        }
    }

    /// Confirms for all who wait, again and again until nobody does.
    async fn serve(&self, which: Which) {
        loop {
            self.let_gather(which).await;
            if self.rests(which) {
                return;
            }
            self.round(which).await;
        }
    }

    /// Ends the confirming if nobody waits, and tells whether it did.
    fn rests(&self, which: Which) -> bool {
        let mut queue = self.queue(which).lock();
        queue.busy = !queue.waiting.is_empty();
        !queue.busy
    }

    /// Confirms once, for all who wait.
    async fn round(&self, which: Which) {
        let waiting = mem::take(&mut self.queue(which).lock().waiting);
        let (counters, begun) = (&self.inner.counters, Instant::now());
        counters.read_index_rounds.increment();
        let answer = match which {
            Which::Own => self.ask_leader().await,
            Which::Led => self.confirm().await,
        };
        if begun.elapsed() > SLOW {
            counters.read_index_slow.increment();
        }
        if answer.is_err() {
            counters.read_index_failed.increment();
        }
        for reader in waiting {
            let _ = reader.send(answer.clone());
        }
    }

    /// Lets the tasks that are ready run, as long as readers come with each turn. A round of
    /// answers makes many readers ready together, and what they make ready are the next readers.
    async fn let_gather(&self, which: Which) {
        let mut gathered = 0;
        for _ in 0..MAX_TURNS {
            tokio::task::yield_now().await;
            let waiting = self.queue(which).lock().waiting.len();
            if waiting <= gathered {
                return;
            }
            gathered = waiting;
        }
    }

    /// The index of what is committed, once a majority confirms that this node led
    /// when it was taken.
    async fn confirm(&self) -> Confirmation {
        let until = Instant::now() + self.inner.deadline;
        let before = self.inner.raft.metrics().borrow_watched().vote;
        let index = self.committed(until).await?;
        let (vote, membership) = {
            let metrics = self.inner.raft.metrics();
            let metrics = metrics.borrow_watched();
            (metrics.vote, Arc::clone(&metrics.membership_config))
        };
        let transport = &self.inner.transport;
        // Another's, if this node has just been deposed: it must not speak for that one.
        // Nor may a later vote of its own confirm an index that an earlier one left behind.
        if vote != before || !vote.is_committed() || vote.leader_id().node_id != transport.node_id() {
            return Err(ForwardError::NotLeader { leader: None });
        }
        let left = until.saturating_duration_since(Instant::now());
        match self.inner.leadership.confirm(vote, membership.membership(), left).await {
            Ok(()) => Ok(LogId::new(vote.leader_id, index)),
            Err(Unconfirmed::Deposed) => Err(ForwardError::NotLeader { leader: None }),
            Err(Unconfirmed::TooFew { confirmed }) => Err(too_few(transport.node_id(), confirmed)),
        }
    }

    /// The index that a leader has committed, all of earlier terms included.
    ///
    /// Openraft answers if a majority has followed not long ago, and waits for it
    /// otherwise; that is no proof, but a reason not to ask.
    async fn committed(&self, until: Instant) -> Committed {
        if let Some(index) = self.idle_end() {
            return Ok(index);
        }
        let recently_followed = LinearizerOption::new(None, true);
        let taking = self.inner.raft.get_read_linearizer(recently_followed);
        match tokio::time::timeout_at(until, taking).await {
            Ok(Ok(linearizer)) => Ok(linearizer.read_log_id().index()),
            Ok(Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward)))) => {
                let addr = forward.leader_node.map(|node| node.addr);
                Err(ForwardError::NotLeader { leader: forward.leader_id.zip(addr) })
            }
            Ok(Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(missing)))) => {
                Err(too_few(self.inner.transport.node_id(), missing.got))
            }
            Ok(Err(RaftError::Fatal(fatal))) => Err(ForwardError::Unavailable(fatal.to_string())),
            Err(_) => Err(ForwardError::Unavailable(format!(
                "no majority confirmed the leader within {:?}",
                self.inner.deadline
            ))),
        }
    }

    /// The end of the log, if this node leads, a majority has followed it lately, and it has applied all of its
    /// log. A leader's log has all that is committed, so Raft need not be woken to tell how much that is.
    fn idle_end(&self) -> Option<u64> {
        self.committed_lately().ok()?;
        let end = self.inner.log.end()?.index;
        let voted = self.inner.log.vote()?.leader_id;
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        // The round takes its vote and its voters from the metrics, so they must not lag behind the log.
        (metrics.vote.leader_id == voted && metrics.last_applied?.index == end).then_some(end)
    }

    async fn ask_leader(&self) -> Confirmation {
        let leader = self.inner.view.borrow().leader_addr();
        let Some((id, addr)) = leader else {
            return Err(ForwardError::NotLeader { leader: None });
        };
        if id == self.inner.transport.node_id() {
            // Elected since the readers came.
            return self.confirm().await;
        }
        self.ask(id, &addr).await
    }

    /// The index of what is committed, if this node leads and a majority has followed it lately. It
    /// costs no message, and a leader that has just been deposed may say so too: nothing may be
    /// read by it.
    pub(super) fn committed_lately(&self) -> Committed {
        let me = self.inner.transport.node_id();
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        if metrics.state != ServerState::Leader {
            // Raft must not wait for this lock while another one is waited for here.
            drop(metrics);
            let leader = self.inner.view.borrow().leader_addr().filter(|(id, _)| *id != me);
            return Err(ForwardError::NotLeader { leader });
        }
        let is_alone = metrics.membership_config.voter_ids().all(|voter| voter == me);
        let silence = metrics.last_quorum_acked.as_ref().map(|acked| acked.elapsed());
        if !is_alone && silence.is_none_or(|silence| silence > self.inner.lately) {
            return Err(ForwardError::Unavailable(format!(
                "no majority follows node {me}; a majority of the voters must be running and reachable"
            )));
        }
        Ok(metrics.local_committed.map_or(0, |committed| committed.index))
    }

    /// The same, of a leader that was just elected once its followers have had time to answer.
    pub(super) async fn committed_lately_or_soon(&self) -> Committed {
        let has_begun = || {
            let metrics = self.inner.raft.metrics();
            let metrics = metrics.borrow_watched();
            metrics.state != ServerState::Leader || metrics.last_quorum_acked.is_some()
        };
        let until = Instant::now() + self.inner.lately;
        loop {
            let answer = self.committed_lately();
            if answer.is_ok() || has_begun() || Instant::now() >= until {
                return answer;
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// Asks `leader` the same.
    pub(super) async fn ask_committed(&self, leader: NodeId, addr: &str) -> Committed {
        match self.ask_for(&ForwardRequest::Committed, leader, addr).await? {
            ForwardResponse::Committed(index) => index,
            ForwardResponse::ReadLogId(_) | ForwardResponse::Write { .. } => Err(misunderstood(leader)),
        }
    }

    async fn ask(&self, leader: NodeId, addr: &str) -> Confirmation {
        match self.ask_for(&ForwardRequest::ReadLogId, leader, addr).await? {
            ForwardResponse::ReadLogId(read) => read,
            ForwardResponse::Committed(_) | ForwardResponse::Write { .. } => Err(misunderstood(leader)),
        }
    }

    /// Sends `request` to `leader` and decodes the response.
    async fn ask_for(
        &self,
        request: &ForwardRequest,
        leader: NodeId,
        addr: &str,
    ) -> Result<ForwardResponse, ForwardError> {
        let body = request.encode();
        let transport = &self.inner.transport;
        let call = transport.call_as(
            Purpose::Confirmation,
            leader,
            addr,
            "/forward",
            FORWARD,
            body,
            self.inner.deadline,
        );
        let Some(answer) = unless_deposed(self.inner.view.clone(), leader, call).await else {
            return Err(ForwardError::NotLeader { leader: None });
        };
        let answer = answer.map_err(|error| to_forward_error(&error))?;
        ForwardResponse::decode(answer).map_err(|_| misunderstood(leader))
    }
}

fn misunderstood(leader: NodeId) -> ForwardError {
    ForwardError::Unavailable(format!("node {leader} answered something else"))
}

#[derive(Debug, Clone, Copy)]
enum Which {
    Own,
    Led,
}

/// How long ago a majority may have followed a leader that sends heartbeats so often.
fn lately(heartbeat_interval: Duration) -> Duration {
    LATELY.max(LATE_HEARTBEATS * heartbeat_interval)
}

/// The refusal of a `leader` that only these nodes have `answered`.
fn too_few(leader: NodeId, answered: impl IntoIterator<Item = NodeId>) -> ForwardError {
    let others: Vec<_> = answered.into_iter().filter(|id| *id != leader).map(|id| id.to_string()).collect();
    let told = match others.as_slice() {
        [] => "no other node answered".to_owned(),
        [one] => format!("only node {one} answered"),
        [first @ .., last] => format!("only nodes {} and {last} answered", first.join(", ")),
    };
    ForwardError::Unavailable(format!("no majority confirms that node {leader} leads: {told}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leader_keeps_its_majority_between_two_heartbeats() {
        for heartbeat in [10, 100, 1_000, 60_000].map(Duration::from_millis) {
            assert!(lately(heartbeat) >= 2 * heartbeat, "{heartbeat:?}");
        }
        assert_eq!(lately(Duration::from_millis(100)), LATELY);
    }

    #[test]
    fn the_nodes_that_answered_are_named_in_words() {
        for (answered, words) in [
            (&[1][..], "leads: no other node answered"),
            (&[1, 2], "leads: only node 2 answered"),
            (&[1, 2, 4, 7], "leads: only nodes 2, 4 and 7 answered"),
        ] {
            let refusal = too_few(1, answered.iter().copied());
            assert!(
                matches!(&refusal, ForwardError::Unavailable(told) if told.ends_with(words)),
                "{refusal:?}"
            );
        }
    }
}
