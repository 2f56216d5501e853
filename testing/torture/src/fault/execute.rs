//! Executes a fault plan step by step, mapping its ranks to nodes.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use kvorum_harness::links::{CLIENTS, Link, RuleId};
use kvorum_harness::rng::SeededRng;
use serde_json::json;
use tokio::task::JoinHandle;

use super::plan::{Action, LinkEnd, Plan, Rank};
use crate::bit_flip::flip;
use crate::cluster::{Cluster, FaultCounts, Node, ReplaceMode};
use crate::history::{Nanos, NodeId};
use crate::timeline::FaultRecord;
use crate::workload::probes::{Probe, ProbeContext, ProbeResult};
use crate::workload::{Recorded, Shared};

/// Timeout of an admin request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Time allowed for a node with a corrupt file to either serve or exit.
const START_TIMEOUT: Duration = Duration::from_secs(20);

/// A fault plan that is being executed.
#[derive(Debug)]
pub(super) struct ActiveFault {
    plan: Plan,
    /// The nodes, indexed by rank.
    order: Vec<NodeId>,
    /// When the first step was executed; nothing earlier can be caused by this fault.
    started_at: Option<Nanos>,
    /// The origin of the steps' time offsets.
    base: Instant,
    /// Since when the current step has been blocked. Later steps are postponed by the same amount.
    blocked_since: Option<Instant>,
    next: usize,
    rules: Vec<RuleId>,
    faulty_disks: Vec<(NodeId, u64, FaultCounts)>,
    filled_disks: Vec<(NodeId, u64)>,
    shifted_clocks: Vec<(NodeId, u64)>,
    replacement: Option<NodeId>,
    saved_applied_index: Option<u64>,
    probes: Vec<JoinHandle<ProbeResult>>,
    /// What this fault's probes recorded, including failed checks.
    pub(super) recorded: Recorded,
    notes: Vec<String>,
}

/// The result of attempting a step.
enum StepStatus {
    Done,
    Blocked,
}

impl ActiveFault {
    /// Assigns ranks to the members and starts the plan. `leader` is given only if the plan reserves a rank
    /// for it.
    pub(super) fn start(plan: Plan, members: &[NodeId], leader: Option<NodeId>) -> Self {
        let mut order: Vec<_> = plan.order.iter().filter_map(|index| members.get(*index).copied()).collect();
        if let Some(leader) = leader.filter(|leader| order.contains(leader)) {
            order.retain(|id| *id != leader);
            order.insert(if plan.leader_first { 0 } else { order.len() }, leader);
        }
        Self {
            plan,
            order,
            started_at: None,
            base: Instant::now(),
            blocked_since: None,
            next: 0,
            rules: Vec::new(),
            faulty_disks: Vec::new(),
            filled_disks: Vec::new(),
            shifted_clocks: Vec::new(),
            replacement: None,
            saved_applied_index: None,
            probes: Vec::new(),
            recorded: Recorded::default(),
            notes: Vec::new(),
        }
    }

    /// Returns whether all steps have been executed.
    pub(super) fn is_done(&self) -> bool {
        self.next >= self.plan.steps.len()
    }

    /// Returns whether probes are still running. They finish in bounded time.
    pub(super) fn has_running_probes(&self) -> bool {
        !self.probes.is_empty()
    }

    /// Returns whether all steps, and any member replacement that they started, have finished.
    pub(super) fn is_over(&self, cluster: &Cluster) -> bool {
        self.is_done() && !self.replacement.is_some_and(|new| cluster.is_replacing(new))
    }

    /// Returns the timeline record of the finished fault.
    pub(super) fn to_record(&self, cluster: &Cluster) -> FaultRecord {
        let end = cluster.now();
        let parts: Vec<_> =
            std::iter::once(&self.plan.detail).chain(&self.notes).map(String::as_str).collect();
        FaultRecord {
            fault: self.plan.fault.name.to_owned(),
            kind: self.plan.fault.kind,
            detail: parts.join("; "),
            nodes: self.order.iter().take(self.plan.targets).copied().collect(),
            count: self.plan.count,
            start: self.started_at.unwrap_or(end),
            end,
        }
    }

    /// Executes all steps that are due or, with `immediately`, all remaining steps.
    pub(super) async fn advance(
        &mut self,
        cluster: &mut Cluster,
        shared: &Arc<Shared>,
        immediately: bool,
    ) -> Result<()> {
        while let Some(step) = self.plan.steps.get(self.next) {
            let due = self.base + step.after;
            if !immediately && Instant::now() < due {
                return Ok(());
            }
            let action = step.action.clone();
            let now = cluster.now();
            if let StepStatus::Blocked = self.execute(cluster, &action, shared).await? {
                self.blocked_since.get_or_insert_with(Instant::now);
                return Ok(());
            }
            self.started_at.get_or_insert(now);
            self.next += 1;
            if let Some(since) = self.blocked_since.take() {
                self.base += since.elapsed();
            }
        }
        Ok(())
    }

    fn id(&self, rank: Rank) -> Option<NodeId> {
        self.order.get(rank).copied()
    }

    fn ids(&self, links: &[(LinkEnd, LinkEnd)]) -> Vec<Link> {
        let id = |end: LinkEnd| match end {
            LinkEnd::Clients => Some(CLIENTS),
            LinkEnd::Node(rank) => self.id(rank),
        };
        links.iter().filter_map(|(from, to)| Some((id(*from)?, id(*to)?))).collect()
    }

    async fn execute(
        &mut self,
        cluster: &mut Cluster,
        action: &Action,
        shared: &Arc<Shared>,
    ) -> Result<StepStatus> {
        match action {
            Action::Kill(rank) => self.on_node(cluster, *rank, Node::kill)?,
            Action::LosePower(rank, journal) => {
                self.on_node(cluster, *rank, |node| node.lose_power(*journal))?;
            }
            Action::Terminate(rank) => self.on_node(cluster, *rank, Node::terminate)?,
            Action::Release(rank) => self.node(cluster, *rank).into_iter().for_each(Node::release),
            Action::Pause(rank) => self.on_node(cluster, *rank, Node::pause)?,
            Action::Resume(rank) => self.on_node(cluster, *rank, Node::resume)?,
            Action::Wipe(rank) => self.on_node(cluster, *rank, Node::wipe)?,
            Action::LoseData(rank) => self.on_node(cluster, *rank, Node::lose_data)?,
            Action::ReplaceCertificates(rank) => {
                self.id(*rank).map_or(Ok(()), |id| cluster.replace_certificates(id))?;
            }
            Action::RevokeCertificates => cluster.revoke_old_certificates()?,
            Action::StartProbe(probe, seed) => {
                self.start_probe(cluster, shared, probe.clone(), SeededRng::new(*seed));
            }
            Action::AwaitProbes => return Ok(self.collect_probes().await),
            Action::DisruptLinks { links, effect } => {
                self.rules.push(cluster.links.add_rule(self.ids(links), *effect));
            }
            Action::HealLinks => self.rules.drain(..).for_each(|rule| cluster.links.remove_rule(rule)),
            Action::ResetConnections(links) => cluster.links.reset(self.ids(links)),
            Action::BreakDisk(rank, faults) => {
                let Some(node) = self.node(cluster, *rank) else { return Ok(StepStatus::Done) };
                let before = node.control.counts()?;
                self.faulty_disks.push((node.id, node.begin_disk_faults(faults.clone())?, before));
            }
            Action::FillDisk(rank, free_bytes, when_full) => {
                let Some(node) = self.node(cluster, *rank) else { return Ok(StepStatus::Done) };
                self.filled_disks.push((node.id, node.fill_disk(*free_bytes, *when_full)?));
            }
            Action::RestoreDisks => self.restore_disks(cluster)?,
            Action::ShiftClock(rank, seconds) => {
                let Some(node) = self.node(cluster, *rank) else { return Ok(StepStatus::Done) };
                self.shifted_clocks.push((node.id, node.shift_clock(*seconds)?));
            }
            Action::RestoreClocks => {
                for (id, fault_id) in self.shifted_clocks.drain(..) {
                    cluster.node_mut(id).map_or(Ok(()), |node| node.shift_clock_back(fault_id))?;
                }
            }
            Action::Transfer { via: through, to } => {
                let to = json!({ "to": self.id(*to) }).to_string();
                self.post(cluster, *through, "/v1/leader/transfer", to);
            }
            Action::Snapshot(rank) => self.post(cluster, *rank, "/v1/snapshot", String::new()),
            Action::Compact(rank) => self.compact(cluster, *rank, shared),
            Action::Replace { rank, single_step, linger } => {
                let mode =
                    if *single_step { ReplaceMode::SingleStep } else { ReplaceMode::PromoteThenRemove };
                return self.replace(cluster, *rank, mode, *linger);
            }
            Action::Switchover(rank) => {
                return self.replace(cluster, *rank, ReplaceMode::Switchover, Duration::ZERO);
            }
            Action::SaveAppliedIndex(rank) => {
                let Some(id) = self.id(*rank) else { return Ok(StepStatus::Done) };
                self.saved_applied_index =
                    cluster.status(id).await.ok().and_then(|status| status.applied_index);
            }
            Action::CheckLog(rank) => return Ok(self.compare_log(cluster, *rank).await),
            Action::FlipBits { rank, file_kind: kind, seed, bits } => {
                return self.flip(cluster, *rank, |data| flip(data, *kind, *seed, *bits));
            }
        }
        Ok(StepStatus::Done)
    }

    /// Returns the node with this rank, or `None` if it has since been replaced.
    fn node<'c>(&self, cluster: &'c mut Cluster, rank: Rank) -> Option<&'c mut Node> {
        cluster.node_mut(self.id(rank)?)
    }

    /// Applies `action` to the node with this rank, if it still exists.
    fn on_node(
        &self,
        cluster: &mut Cluster,
        rank: Rank,
        action: impl FnOnce(&mut Node) -> Result<()>,
    ) -> Result<()> {
        self.node(cluster, rank).map_or(Ok(()), action)
    }

    fn restore_disks(&mut self, cluster: &mut Cluster) -> Result<()> {
        let state = |node: &Node| if node.is_running() { "is running" } else { "has exited" };
        for (id, fault_id, before) in self.faulty_disks.drain(..) {
            if let Some(node) = cluster.node_mut(id) {
                let counts = node.control.counts()?;
                self.notes.push(format!("node {id} {}, {}", state(node), counts.since(before)));
                node.end_disk_faults(fault_id)?;
            }
        }
        for (id, fault_id) in self.filled_disks.drain(..) {
            if let Some(node) = cluster.node_mut(id) {
                self.notes.push(format!("node {id} {}", state(node)));
                node.free_disk(fault_id)?;
            }
        }
        Ok(())
    }

    /// Sends a request to a node in the background.
    fn post(&self, cluster: &Cluster, rank: Rank, path: &str, body: String) {
        if let Some(node) = self.id(rank).and_then(|id| cluster.node(id)) {
            tokio::spawn(cluster.post_and_forget(node, path, body, REQUEST_TIMEOUT));
        }
    }

    fn compact(&mut self, cluster: &Cluster, rank: Rank, shared: &Shared) {
        let Some((node, revision)) = self.id(rank).zip(shared.safe_revision()) else {
            self.notes.push("nothing to compact".to_owned());
            return;
        };
        self.notes.push(format!("up to revision {revision}"));
        shared.announce_compaction(node, revision);
        self.post(cluster, rank, "/v1/compact", json!({ "revision": revision }).to_string());
    }

    fn replace(
        &mut self,
        cluster: &mut Cluster,
        rank: Rank,
        mode: ReplaceMode,
        linger: Duration,
    ) -> Result<StepStatus> {
        // Only one membership change at a time.
        if cluster.is_changing() {
            return Ok(StepStatus::Blocked);
        }
        let Some(old) = self.id(rank).filter(|id| cluster.node(*id).is_some()) else {
            return Ok(StepStatus::Done);
        };
        let new = cluster.replace(old, mode, linger)?;
        let state =
            cluster.node(old).map_or("", |node| if node.is_running() { "is running" } else { "is down" });
        self.notes.push(format!("node {old}, which {state}, is replaced by node {new}"));
        self.replacement = Some(new);
        Ok(StepStatus::Done)
    }

    /// Starts a probe in the background.
    fn start_probe(&mut self, cluster: &Cluster, shared: &Arc<Shared>, probe: Probe, rng: SeededRng) {
        let nodes = self.order.iter().filter_map(|id| cluster.node(*id)).map(Node::direct_endpoint).collect();
        let context =
            ProbeContext { nodes, shared: Arc::clone(shared), safe_revision: shared.safe_revision(), rng };
        self.probes.push(tokio::spawn(probe.run(context)));
    }

    /// Collects the probes' results once all have finished.
    async fn collect_probes(&mut self) -> StepStatus {
        if !self.probes.iter().all(JoinHandle::is_finished) {
            return StepStatus::Blocked;
        }
        for handle in self.probes.drain(..) {
            let ProbeResult { recorded, summary: note } = handle.await.unwrap_or_else(|error| {
                let violations = vec![format!("a probe task failed: {error}")];
                ProbeResult { recorded: Recorded { violations, ..Recorded::default() }, summary: None }
            });
            self.notes.extend(
                recorded.violations.iter().map(|violation| format!("BROKEN: {violation}")).chain(note),
            );
            self.recorded.merge(recorded);
        }
        StepStatus::Done
    }

    async fn compare_log(&mut self, cluster: &mut Cluster, rank: Rank) -> StepStatus {
        let waited = self.blocked_since.map_or_default(|since| since.elapsed());
        let Some((id, applied)) = self.id(rank).zip(self.saved_applied_index) else {
            return StepStatus::Done;
        };
        let Some(node) = cluster.node(id).filter(|node| node.corruption.is_some()) else {
            return StepStatus::Done;
        };
        if node.has_exited_on_corruption() {
            self.notes.push("the node refused to start".to_owned());
            return StepStatus::Done;
        }
        let status = match cluster.status(id).await {
            Ok(status) => status,
            Err(_) if cluster.reports_corrupt_log(id).await => {
                self.notes.push("the node is quarantined until its peers can spare it".to_owned());
                return StepStatus::Done;
            }
            Err(error) if waited > START_TIMEOUT => {
                cluster.add_problem(id, &format!("neither serving nor exiting with a corrupt file: {error}"));
                return StepStatus::Done;
            }
            Err(_) => return StepStatus::Blocked,
        };
        let last = status.last_log_index.unwrap_or(0);
        if last < applied {
            let corruption = self.notes.join("; ");
            cluster.add_problem(
                id, &format!("had applied its log up to {applied}, but after corruption ({corruption}) is running with a log that ends at {last}"),
            );
        }
        self.notes.push(format!("running with a log up to {last}; had applied {applied} before"));
        StepStatus::Done
    }

    fn flip(
        &mut self,
        cluster: &mut Cluster,
        rank: Rank,
        flip: impl FnOnce(&Path) -> Result<Option<String>>,
    ) -> Result<StepStatus> {
        let Some(node) = self.node(cluster, rank) else { return Ok(StepStatus::Done) };
        if node.is_running() {
            return Ok(StepStatus::Blocked);
        }
        match flip(&node.open_disk()?.data())? {
            Some(corruption) => {
                node.log_line(&format!("corrupted {corruption}"))?;
                self.notes.push(corruption.clone());
                node.set_corruption(corruption);
            }
            None => self.notes.push("no file to corrupt".to_owned()),
        }
        Ok(StepStatus::Done)
    }
}
