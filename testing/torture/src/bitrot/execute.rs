//! Executes a run's script and waits for the nodes to repair themselves.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use kvorum_harness::rng::SeededRng;
use tokio::task::JoinHandle;

use super::recover;
use super::script::{BitFlip, Event, NodeCondition, Script};
use super::unreadable::describe_unreadable;
use crate::bit_flip::flip;
use crate::cluster::{Cluster, Node, ReplaceMode, read_records};
use crate::history::{Nanos, NodeId, NodeState, RestoreTarget, RestoredState};
use crate::restores;
use crate::timeline::{FaultKind, FaultRecord};
use crate::workload::{Recorded, Shared, write_cold_data};

/// Number of keys written before the first bit flips, and how many are written at once.
const INITIAL_WRITES: (usize, usize) = (240, 12);
/// Number of keys written, one at a time, while a node is down: more than the log retains.
const WRITES_WHILE_DOWN: (usize, usize) = (130, 1);
/// Timeout of an admin request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// Time allowed for the cluster to serve again, or for a node replacement to finish.
const AVAILABILITY_TIMEOUT: Duration = Duration::from_secs(60);
/// Time allowed for all nodes to become healthy, on a busy machine.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(60);
/// Time within which two nodes elect a leader, if they are able to, on a busy machine.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(6);
/// Polling interval.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The events of a run, and the violations that were found outside the checkers.
#[derive(Debug, Default)]
pub(super) struct RunOutcome {
    pub(super) fault_records: Vec<FaultRecord>,
    pub(super) violations: Vec<String>,
}

/// A run in progress.
pub(super) struct ScriptRunner<'c> {
    cluster: &'c mut Cluster,
    script: Script,
    shared: Arc<Shared>,
    rng: SeededRng,
    /// Nodes, indexed by their rank in the script.
    order: Vec<NodeId>,
    /// Writers that timed out before finishing; they stop together with the clients.
    late_writers: Vec<JoinHandle<Recorded>>,
    recorded: Recorded,
    backups: Vec<PathBuf>,
    /// Whether the quorum is lost, so that only an operator can help.
    has_lost_quorum: bool,
    pub(super) outcome: RunOutcome,
}

/// The data at the end of a run.
pub(super) enum FinalState {
    /// Every node's state, each with a read at an earlier revision.
    Healthy(Vec<(NodeState, RestoredState)>),
    /// The only node of the cluster that `kvorum recover` created.
    Recovered(NodeState),
    /// No state could be read.
    Unavailable,
}

impl<'c> ScriptRunner<'c> {
    pub(super) fn new(cluster: &'c mut Cluster, script: Script, shared: Arc<Shared>, rng: SeededRng) -> Self {
        Self {
            cluster,
            script,
            shared,
            rng,
            order: Vec::new(),
            late_writers: Vec::new(),
            recorded: Recorded::default(),
            backups: Vec::new(),
            has_lost_quorum: false,
            outcome: RunOutcome::default(),
        }
    }

    /// Executes the script.
    pub(super) async fn run_script(&mut self) -> Result<()> {
        ensure!(self.write(INITIAL_WRITES).await?, "the healthy cluster accepts no writes");
        self.build_snapshots().await;
        self.order = self.cluster.ids();
        let leader = self.cluster.leader().await;
        if let Some(rank) = self.order.iter().position(|id| Some(*id) == leader) {
            self.order.swap(rank, usize::from(!self.script.targets_leader));
        }
        let Script { is_one_down: is_one_away, flips, events, .. } = self.script.clone();
        if is_one_away {
            self.on_node(2, Node::kill)?;
            self.write(WRITES_WHILE_DOWN).await?;
            self.build_snapshots().await;
        }
        for (rank, bit_flip) in flips.iter().enumerate() {
            self.flip_bit(rank, bit_flip).await?;
        }
        for event in events {
            self.run_event(event).await?;
        }
        self.cluster.heal()?;
        if !self.write((1, 1)).await? {
            let status = self.status().await;
            self.has_lost_quorum = self.advises_recovery(&status);
            if !self.has_lost_quorum {
                let text =
                    format!("no write succeeded for {AVAILABILITY_TIMEOUT:?}; `kvorum status`: {status}");
                self.outcome.violations.push(text);
            }
        }
        Ok(())
    }

    /// Adds an event that ends now to the report's timeline.
    fn record(
        &mut self,
        (fault, kind, rank): (&str, FaultKind, Option<usize>),
        started_at: Nanos,
        detail: String,
    ) {
        let (fault, end) = (fault.to_owned(), self.cluster.now());
        let nodes = rank.and_then(|rank| self.order.get(rank)).copied().into_iter().collect();
        self.outcome.fault_records.push(FaultRecord {
            fault,
            kind,
            detail,
            nodes,
            count: 1,
            start: started_at,
            end,
        });
    }

    /// Returns whether a majority was corrupted and `status` advises disaster recovery.
    fn advises_recovery(&self, status: &str) -> bool {
        self.script.flips.len() > 1 && status.contains("`kvorum recover`")
    }

    async fn flip_bit(&mut self, rank: usize, bit_flip: &BitFlip) -> Result<()> {
        match bit_flip.condition {
            NodeCondition::Running => {}
            NodeCondition::Stopped => self.on_node(rank, Node::terminate)?,
            NodeCondition::Crashed => self.on_node(rank, Node::kill)?,
        }
        if bit_flip.condition != NodeCondition::Running {
            self.wait_until_down(rank).await?;
        }
        // In this script the node only starts once the up-to-date node is down.
        let starts_later = self.script.events.contains(&Event::RejoinWhileHealthyNodeDown);
        let Some(node) = self.order.get(rank).and_then(|id| self.cluster.node_mut(*id)) else {
            return Ok(());
        };
        let corruption = flip(&node.disk.data(), bit_flip.file_kind, bit_flip.seed, 1)?;
        let corruption = corruption.unwrap_or_else(|| "nothing".to_owned());
        node.log_line(&format!("corrupted {corruption}"))?;
        node.set_corruption(corruption.clone());
        let detail = format!("node {} {}: {corruption}", node.id, bit_flip.condition);
        if bit_flip.condition != NodeCondition::Running && !starts_later {
            node.release();
        }
        self.record(("bit-flip", FaultKind::BitFlip, Some(rank)), self.cluster.now(), detail);
        self.cluster.tick().await
    }

    async fn run_event(&mut self, event: Event) -> Result<()> {
        let order = self.order.clone();
        let id = |rank: usize| order.get(rank).copied().unwrap_or_default();
        let started_at = self.cluster.now();
        let description = match event {
            Event::Rejoin => {
                self.release(2);
                format!("node {} rejoined", id(2))
            }
            Event::RejoinWhileHealthyNodeDown => {
                self.on_node(1, Node::kill)?;
                self.release(0);
                self.release(2);
                let deadline = Instant::now() + ELECTION_TIMEOUT;
                while self.cluster.leader().await.is_none() && Instant::now() < deadline {
                    self.cluster.supervise_for(POLL_INTERVAL).await?;
                }
                let time = self.rng.millis(1_000, 3_000);
                self.cluster.supervise_for(time).await?;
                self.release(1);
                format!("node {} rejoined while node {} was down", id(2), id(1))
            }
            Event::Restart(rank) => {
                self.on_node(rank, Node::terminate)?;
                self.wait_until_down(rank).await?;
                self.release(rank);
                format!("node {} was restarted", id(rank))
            }
            Event::PowerCut => {
                for rank in 0..self.order.len() {
                    self.on_node(rank, Node::kill)?;
                }
                for rank in 0..self.order.len() {
                    self.release(rank);
                }
                "all nodes crashed at once".to_owned()
            }
            Event::Replace(rank) => self.replace(rank).await?,
            Event::Snapshots => {
                self.build_snapshots().await;
                "all nodes built snapshots".to_owned()
            }
            Event::Backup(rank) => self.back_up(rank).await,
        };
        self.record(event.fault(), started_at, description);
        // Allow time for the event's consequences.
        let delay = self.rng.millis(200, 2_000);
        self.cluster.supervise_for(delay).await
    }

    async fn replace(&mut self, rank: usize) -> Result<String> {
        let Some(old) = self.order.get(rank).copied() else { return Ok(String::new()) };
        // Removing a node that is still joining would keep its own replacement from ever finishing.
        if self.cluster.is_replacing(old) {
            return Ok(format!("node {old} was not replaced because it was still joining"));
        }
        let new = self.cluster.replace(old, ReplaceMode::SingleStep, Duration::ZERO)?;
        if let Some(slot) = self.order.get_mut(rank) {
            *slot = new;
        }
        let deadline = Instant::now() + AVAILABILITY_TIMEOUT;
        while self.cluster.is_replacing(new) {
            if Instant::now() > deadline {
                return Ok(format!("node {new} did not replace node {old} within {AVAILABILITY_TIMEOUT:?}"));
            }
            self.cluster.supervise_for(POLL_INTERVAL).await?;
        }
        Ok(format!("node {new} replaced node {old}"))
    }

    /// Takes a backup through a node. It may fail, but a backup that succeeds must be correct.
    async fn back_up(&mut self, rank: usize) -> String {
        let Some(node) = self.node(rank) else {
            return String::new();
        };
        let id = node.id;
        let path = self.cluster.settings.dir.join(format!("{}.backup", self.backups.len()));
        let mut command = restores::command(&self.cluster.settings.binary);
        command.args(["backup", "create"]).arg(&path).args(["--endpoints", node.direct()]);
        if !restores::run(command).await.is_ok_and(|output| output.status.success()) {
            return format!("the backup through node {id} failed");
        }
        self.backups.push(path);
        format!("a backup was taken through node {id}")
    }

    async fn build_snapshots(&self) {
        for node in self.cluster.nodes() {
            // A node that is down or corrupt builds none.
            self.cluster.post_and_forget(node, "/v1/snapshot", String::new(), REQUEST_TIMEOUT).await;
        }
    }

    fn node(&self, rank: usize) -> Option<&Node> {
        self.cluster.node(*self.order.get(rank)?)
    }

    fn on_node(&mut self, rank: usize, action: fn(&mut Node) -> Result<()>) -> Result<()> {
        self.order.get(rank).and_then(|id| self.cluster.node_mut(*id)).map_or(Ok(()), action)
    }

    fn release(&mut self, rank: usize) {
        if let Some(node) = self.order.get(rank).and_then(|id| self.cluster.node_mut(*id)) {
            node.release();
        }
    }

    async fn wait_until_down(&mut self, rank: usize) -> Result<()> {
        while self.node(rank).is_some_and(Node::is_running) {
            self.cluster.supervise_for(POLL_INTERVAL).await?;
        }
        Ok(())
    }

    /// Writes new keys while supervising the cluster. Returns false on timeout.
    async fn write(&mut self, (count, batch_size): (usize, usize)) -> Result<bool> {
        let writer =
            tokio::spawn(write_cold_data(Arc::clone(&self.shared), self.rng.fork(), count, batch_size));
        let deadline = Instant::now() + AVAILABILITY_TIMEOUT;
        while !writer.is_finished() {
            if Instant::now() > deadline {
                self.late_writers.push(writer);
                return Ok(false);
            }
            self.cluster.supervise_for(POLL_INTERVAL).await?;
        }
        self.join_writer(writer).await;
        Ok(true)
    }

    async fn join_writer(&mut self, writer: JoinHandle<Recorded>) {
        match writer.await {
            Ok(recorded) => self.recorded.merge(recorded),
            Err(error) => self.outcome.violations.push(format!("a client failed: {error}")),
        }
    }

    /// Returns the human-readable output of `kvorum status`.
    async fn status(&self) -> String {
        let addresses = self.cluster.nodes().map(Node::direct);
        let mut command = restores::command(&self.cluster.settings.binary);
        command.args(["status", "--endpoints", &addresses.collect::<Vec<_>>().join(",")]);
        match restores::run(command).await {
            Ok(output) => String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned(),
            Err(error) => format!("{error:#}"),
        }
    }

    /// Restarts all nodes to clear their caches, then waits until each is healthy and fully readable, at the
    /// current and at an earlier revision.
    pub(super) async fn read_final_state(&mut self) -> FinalState {
        let (started_at, restarted) = (Instant::now(), self.cluster.now());
        let started = self.cluster.stop().await.and_then(|()| self.cluster.heal());
        let mut last_error = started.err().map_or_default(|error| format!("{error:#}"));
        while started_at.elapsed() < REPAIR_TIMEOUT
            && !self.cluster.nodes().any(Node::is_crash_looping)
            && !self.has_lost_quorum
        {
            match self.try_read_all().await {
                Ok(states) => {
                    let detail =
                        format!("all nodes were healthy {:.0?} after a restart", started_at.elapsed());
                    self.record(("restart", FaultKind::Restart, None), restarted, detail);
                    return FinalState::Healthy(states);
                }
                Err(error) => last_error = format!("{error:#}"),
            }
            if let Err(error) = self.cluster.supervise_for(POLL_INTERVAL).await {
                last_error = format!("{error:#}");
            }
        }
        let time = started_at.elapsed();
        let unreadable_summary = describe_unreadable(self.cluster, &self.recorded.operations).await;
        let status = self.status().await;
        if self.has_lost_quorum || self.advises_recovery(&status) {
            let detail = "`kvorum recover`, as advised by `kvorum status`".to_owned();
            self.record(("recover", FaultKind::Maintenance, None), self.cluster.now(), detail);
            match recover::recover(self.cluster).await {
                Ok(state) => return FinalState::Recovered(state),
                Err(error) => self.outcome.violations.push(format!("{error:#}")),
            }
        }
        let text = format!(
            "the nodes are not healthy after {time:?}: {last_error}; {unreadable_summary}; `kvorum status`: {status}"
        );
        self.outcome.violations.push(text);
        FinalState::Unavailable
    }

    async fn try_read_all(&mut self) -> Result<Vec<(NodeState, RestoredState)>> {
        for (id, status) in self.cluster.statuses().await {
            if let Some(corruption) = status.map_err(|error| anyhow!("node {id}: {error}"))?.corruption {
                bail!("node {id} is corrupt: {corruption}");
            }
        }
        let mut all = Vec::new();
        for state in self.cluster.final_states(Duration::from_secs(10)).await? {
            let earlier = self.read_earlier_revision(&state).await?;
            all.push((state, earlier));
        }
        Ok(all)
    }

    /// Reads a node's records at a random earlier revision.
    async fn read_earlier_revision(&mut self, state: &NodeState) -> Result<RestoredState> {
        let revision = 2 + self.rng.below(state.revision.max(3) as usize - 2) as i64;
        let node = self.cluster.node(state.node).context("no such node")?;
        let at = format!("&revision={revision}");
        let (id, records) = (node.id, read_records(&self.cluster.http, node.direct(), &at, revision).await);
        let records = records.with_context(|| format!("node {id} at revision {revision}"))?;
        let records = records.with_context(|| format!("node {id} does not serve revision {revision}"))?;
        Ok(RestoredState { wanted: RestoreTarget::Revision(revision), revision, records })
    }

    /// Returns the operations of the script's own writers. The clients must have been told to stop.
    pub(super) async fn take_recorded(&mut self) -> Recorded {
        for writer in std::mem::take(&mut self.late_writers) {
            self.join_writer(writer).await;
        }
        std::mem::take(&mut self.recorded)
    }

    /// Checks that corruption has not spread to other nodes, even if they have repaired it since.
    fn check_no_spread(&mut self) {
        for node in self.cluster.nodes().filter(|node| node.corruption.is_none()) {
            if let Some(line) = node.log().lines().find(|line| line.contains(r#"event="storage_corrupt""#)) {
                let text = format!(
                    "node {} reports corruption although none of its bits were flipped: {line}",
                    node.id
                );
                self.outcome.violations.push(text);
            }
        }
    }

    /// Stops all nodes. Returns the outcome and the backups to verify.
    pub(super) async fn finish(mut self) -> (RunOutcome, Vec<PathBuf>) {
        self.cluster.shut_down().await;
        self.check_no_spread();
        (self.outcome, self.backups)
    }
}
