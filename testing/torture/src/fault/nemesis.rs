//! The nemesis: injects rounds of possibly overlapping faults until its deadline.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use kvorum_harness::rng::SeededRng;

use super::execute::ActiveFault;
use super::generate;
use super::plan::{Action, Plan};
use super::{Fault, Overlap};
use crate::cluster::{Cluster, Settings};
use crate::timeline::FaultRecord;
use crate::workload::probes::{Probe, ProbeContext};
use crate::workload::{Recorded, Shared};

/// Interval at which due steps are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(15);
/// Time allowed for a healed cluster to recover.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(90);

/// Returns whether the cluster's settings support everything that a plan needs.
fn is_supported(plan: &Plan, settings: &Settings) -> bool {
    let has_preload = settings.preload.is_some();
    plan.steps.iter().all(|step| match &step.action {
        Action::LosePower(..) | Action::FillDisk(..) => settings.image_bytes.is_some(),
        Action::BreakDisk(_, faults) if faults.archive.is_some() => has_preload && settings.archive.is_some(),
        Action::BreakDisk(..) | Action::ShiftClock(..) => has_preload,
        Action::StartProbe(Probe::Permissions { .. }, _) => settings.auth_enabled,
        Action::ReplaceCertificates(_) | Action::RevokeCertificates => settings.tls_enabled,
        Action::StartProbe(..)
        | Action::AwaitProbes
        | Action::Kill(_)
        | Action::Terminate(_)
        | Action::Release(_)
        | Action::Pause(_)
        | Action::Resume(_)
        | Action::DisruptLinks { .. }
        | Action::HealLinks
        | Action::ResetConnections(_)
        | Action::RestoreDisks
        | Action::RestoreClocks
        | Action::Transfer { .. }
        | Action::Snapshot(_)
        | Action::Compact(_)
        | Action::Replace { .. }
        | Action::Switchover(_)
        | Action::Wipe(_)
        | Action::LoseData(_)
        | Action::SaveAppliedIndex(_)
        | Action::CheckLog(_)
        | Action::FlipBits { .. } => true,
    })
}

/// A group of overlapping plans and the quiet period after them.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Round {
    /// Each plan with its start offset within the round.
    pub(super) plans: Vec<(Duration, Plan)>,
    /// The quiet period after the plans; `None` waits until the cluster has recovered.
    pub(super) quiet_period: Option<Duration>,
}

/// The fault injector.
pub struct Nemesis {
    faults: Vec<Fault>,
    /// State shared with the workload clients, which probes also use.
    shared: Arc<Shared>,
    active: Vec<ActiveFault>,
    /// The faults that have finished.
    pub fault_records: Vec<FaultRecord>,
    /// What the faults' probes recorded, including failed checks.
    pub recorded: Recorded,
    skipped: BTreeMap<&'static str, u64>,
}

impl Nemesis {
    /// Creates a nemesis that injects only `faults`.
    pub fn new(faults: Vec<Fault>, shared: Arc<Shared>) -> Self {
        let (active, fault_records, recorded) = (Vec::new(), Vec::new(), Recorded::default());
        Self { faults, shared, active, fault_records, recorded, skipped: BTreeMap::new() }
    }

    /// Returns the faults that were selected but are unsupported on this machine, and how often.
    pub fn skipped(&self) -> Vec<(&'static str, u64)> {
        self.faults.iter().filter_map(|fault| Some((fault.name, *self.skipped.get(fault.name)?))).collect()
    }

    /// Injects rounds of faults until `until`, then heals everything and waits for the cluster to recover.
    ///
    /// # Errors
    /// An `anyhow::Error` if the healed cluster does not recover or the harness itself fails.
    /// [`Self::fault_records`] then lists the faults that had finished.
    pub async fn run(&mut self, cluster: &mut Cluster, until: Instant, rng: &mut SeededRng) -> Result<()> {
        while Instant::now() < until && !self.faults.is_empty() {
            let round = generate_round(&self.faults, cluster.settings.nodes as usize, &mut rng.fork());
            self.run_round(cluster, round, until).await?;
        }
        self.heal_and_recover(cluster).await
    }

    /// Injects one fault, heals everything, and waits until every node executes writes again. Returns false
    /// if the fault is unsupported on this machine.
    ///
    /// # Errors
    /// An `anyhow::Error` if the cluster does not recover or the fault caused a problem.
    pub async fn inject_one(
        &mut self,
        cluster: &mut Cluster,
        fault: Fault,
        rng: &mut SeededRng,
    ) -> Result<bool> {
        let plan = generate::plan(fault, cluster.settings.nodes as usize, rng);
        let was_supported = is_supported(&plan, &cluster.settings);
        let until = Instant::now() + plan.duration() + RECOVERY_TIMEOUT;
        let round = Round { plans: vec![(Duration::ZERO, plan)], quiet_period: Some(Duration::ZERO) };
        self.run_round(cluster, round, until).await?;
        self.heal_and_recover(cluster).await?;
        let (nodes, shared) = (cluster.endpoints().borrow().clone(), Arc::clone(&self.shared));
        let context = ProbeContext { nodes, shared, safe_revision: None, rng: rng.fork() };
        self.recorded.merge(Probe::PromptWrites { keys: rng.next() }.run(context).await.recorded);
        let problem = self.recorded.violations.first().or(cluster.problems.first());
        problem.map_or(Ok(was_supported), |problem| Err(anyhow!("after {}: {problem}", fault.name)))
    }

    async fn run_round(&mut self, cluster: &mut Cluster, round: Round, until: Instant) -> Result<()> {
        let started = Instant::now();
        let mut waiting = round.plans.into_iter().peekable();
        loop {
            while let Some((_, plan)) = waiting.next_if(|(after, _)| started.elapsed() >= *after) {
                self.start_plan(cluster, plan).await?;
            }
            self.poll(cluster, false).await?;
            let is_finished = waiting.peek().is_none() && self.active.iter().all(ActiveFault::is_done);
            if is_finished || Instant::now() >= until {
                break;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let Some(quiet_period) = round.quiet_period else { return self.finish(cluster).await };
        let deadline = until.min(Instant::now() + quiet_period);
        while Instant::now() < deadline {
            self.poll(cluster, false).await?;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn start_plan(&mut self, cluster: &mut Cluster, plan: Plan) -> Result<()> {
        if !is_supported(&plan, &cluster.settings) {
            *self.skipped.entry(plan.fault.name).or_default() += 1;
            return Ok(());
        }
        if plan.fault.overlap != Overlap::Any {
            // Any data that this fault destroys must first be replicated to all other nodes.
            self.finish(cluster).await?;
        }
        let has_rank = plan.leader_first || plan.leader_last;
        let leader = if has_rank { cluster.leader().await } else { None };
        // All nodes except those that are still joining.
        let members: Vec<_> = cluster.endpoints().borrow().iter().map(|endpoint| endpoint.node).collect();
        self.active.push(ActiveFault::start(plan, &members, leader));
        Ok(())
    }

    /// Executes the due steps (or, with `immediately`, all remaining ones) and records finished faults.
    async fn poll(&mut self, cluster: &mut Cluster, immediately: bool) -> Result<()> {
        for active in &mut self.active {
            active.advance(cluster, &self.shared, immediately).await?;
        }
        cluster.tick().await?;
        for active in self.active.extract_if(.., |active| active.is_over(cluster)) {
            self.fault_records.push(active.to_record(cluster));
            self.recorded.merge(active.recorded);
        }
        Ok(())
    }

    /// Executes the remaining steps of all active faults and waits for the cluster to recover.
    async fn finish(&mut self, cluster: &mut Cluster) -> Result<()> {
        let deadline = Instant::now() + RECOVERY_TIMEOUT;
        while !self.active.is_empty()
            && (Instant::now() < deadline || self.active.iter().any(ActiveFault::has_running_probes))
        {
            self.poll(cluster, true).await?;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        cluster.wait_for_convergence(RECOVERY_TIMEOUT).await
    }

    async fn heal_and_recover(&mut self, cluster: &mut Cluster) -> Result<()> {
        self.finish(cluster).await?;
        cluster.heal()?;
        cluster.wait_for_convergence(RECOVERY_TIMEOUT).await
    }
}

/// Generates the next round.
pub(super) fn generate_round(faults: &[Fault], nodes: usize, rng: &mut SeededRng) -> Round {
    let count = match rng.below(100) {
        0..60 => 1,
        60..88 => 2,
        _ => 3,
    };
    let mut chosen: Vec<_> = (0..count).map(|_| choose(faults, rng)).collect();
    if let Some(exclusive) = chosen.iter().copied().find(|fault| fault.is_exclusive()) {
        chosen = vec![exclusive];
    }
    let mut plans = Vec::new();
    let mut after = Duration::ZERO;
    for fault in chosen {
        let plan = generate::plan(fault, nodes, rng);
        let length = plan.duration().as_millis() as usize;
        plans.push((after, plan));
        // Start the next plan before this one ends.
        after += rng.millis(0, length.clamp(1, 4_000));
    }
    let quiet_period = match rng.below(100) {
        0..35 => Some(rng.millis(20, 500)),
        35..75 => Some(rng.millis(500, 3_000)),
        _ => None,
    };
    Round { plans, quiet_period }
}

/// Picks a fault at random, in proportion to the weights.
fn choose(faults: &[Fault], rng: &mut SeededRng) -> Fault {
    let weighted: Vec<_> =
        faults.iter().flat_map(|fault| std::iter::repeat_n(*fault, fault.weight())).collect();
    *rng.pick(&weighted)
}
