//! Does one thing after the other, and several at once, until it is told to end.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use kvorum_rig::rng::Dice;

use super::execute::Ongoing;
use super::generate;
use super::plan::{Act, Plan};
use super::{Fault, Overlap};
use crate::cluster::{Cluster, Settings};
use crate::timeline::Mishap;
use crate::workload::probes::{Demand, Scene};
use crate::workload::{Recorded, Shared};

/// How often it is looked what is due.
const LOOK: Duration = Duration::from_millis(15);
/// How long a cluster that is whole may take to recover.
const RECOVERY_LIMIT: Duration = Duration::from_secs(90);

/// True if a cluster was made with all that a plan needs.
fn is_possible(plan: &Plan, settings: &Settings) -> bool {
    let has_preload = settings.preload.is_some();
    plan.steps.iter().all(|step| match &step.act {
        Act::LosePower(..) | Act::FillDisk(..) => settings.image_bytes.is_some(),
        Act::BreakDisk(_, faults) if faults.archive.is_some() => has_preload && settings.archive.is_some(),
        Act::BreakDisk(..) | Act::ShiftClock(..) => has_preload,
        Act::Begin(Demand::Rights { .. }, _) => settings.has_users,
        Act::ReplaceCertificates(_) | Act::RevokeCertificates => settings.has_tls,
        Act::Begin(..)
        | Act::Await
        | Act::Kill(_)
        | Act::Terminate(_)
        | Act::LetRun(_)
        | Act::Pause(_)
        | Act::Resume(_)
        | Act::Lay { .. }
        | Act::LiftAll
        | Act::Reset(_)
        | Act::MendDisks
        | Act::ShiftClocksBack
        | Act::Transfer { .. }
        | Act::Snapshot(_)
        | Act::Compact(_)
        | Act::Replace { .. }
        | Act::Wipe(_)
        | Act::LoseData(_)
        | Act::NoteLog(_)
        | Act::CompareLog(_)
        | Act::Flip { .. } => true,
    })
}

/// Some plans that overlap, and what comes after them.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Round {
    /// Each with the time after the beginning of the round at which it begins.
    pub(super) plans: Vec<(Duration, Plan)>,
    /// How long nothing new happens afterwards; `None` is until the cluster has
    /// recovered.
    pub(super) rest: Option<Duration>,
}

/// The source of all faults.
pub struct Nemesis {
    faults: Vec<Fault>,
    /// The state of the clients, whom those of a fault join.
    shared: Arc<Shared>,
    ongoing: Vec<Ongoing>,
    /// The faults that are over.
    pub mishaps: Vec<Mishap>,
    /// The records of clients that came with faults, and their demands that failed.
    pub recorded: Recorded,
    skipped: BTreeMap<&'static str, u64>,
}

impl Nemesis {
    /// Does these faults and no others.
    pub fn new(faults: Vec<Fault>, shared: Arc<Shared>) -> Self {
        let (ongoing, mishaps, recorded) = (Vec::new(), Vec::new(), Recorded::default());
        Self { faults, shared, ongoing, mishaps, recorded, skipped: BTreeMap::new() }
    }

    /// Which faults were drawn and could not be done on this machine, and how often.
    pub fn skipped(&self) -> Vec<(&'static str, u64)> {
        self.faults.iter().filter_map(|fault| Some((fault.name, *self.skipped.get(fault.name)?))).collect()
    }

    /// Does one round of faults after the other until `until`, then makes everything
    /// whole and waits until the cluster has recovered.
    ///
    /// # Errors
    /// When the cluster does not recover though everything is whole, or the harness
    /// itself fails; [`Self::mishaps`] then tells what was done before.
    pub async fn run(&mut self, cluster: &mut Cluster, until: Instant, dice: &mut Dice) -> Result<()> {
        while Instant::now() < until && !self.faults.is_empty() {
            let round = draw_round(&self.faults, cluster.settings.nodes as usize, &mut dice.fork());
            self.play(cluster, round, until).await?;
        }
        self.end(cluster).await
    }

    /// Does one fault, makes everything whole and waits until each node carries writes out again. False if
    /// the fault can't be done on this machine.
    ///
    /// # Errors
    /// When the cluster does not recover, or the fault has left a problem.
    pub async fn inflict(&mut self, cluster: &mut Cluster, fault: Fault, dice: &mut Dice) -> Result<bool> {
        let plan = generate::plan(fault, cluster.settings.nodes as usize, dice);
        let is_done = is_possible(&plan, &cluster.settings);
        let until = Instant::now() + plan.length() + RECOVERY_LIMIT;
        let round = Round { plans: vec![(Duration::ZERO, plan)], rest: Some(Duration::ZERO) };
        self.play(cluster, round, until).await?;
        self.end(cluster).await?;
        let (nodes, shared) = (cluster.endpoints().borrow().clone(), Arc::clone(&self.shared));
        let scene = Scene { nodes, shared, safe_revision: None, dice: dice.fork() };
        self.recorded.take_in(Demand::PromptWrites { keys: dice.next() }.look(scene).await.recorded);
        let problem = self.recorded.broken.first().or(cluster.problems.first());
        problem.map_or(Ok(is_done), |problem| Err(anyhow!("after {}: {problem}", fault.name)))
    }

    async fn play(&mut self, cluster: &mut Cluster, round: Round, until: Instant) -> Result<()> {
        let begun = Instant::now();
        let mut waiting = round.plans.into_iter().peekable();
        loop {
            while let Some((_, plan)) = waiting.next_if(|(after, _)| begun.elapsed() >= *after) {
                self.begin(cluster, plan).await?;
            }
            self.look(cluster, false).await?;
            let is_played = waiting.peek().is_none() && self.ongoing.iter().all(Ongoing::is_done);
            if is_played || Instant::now() >= until {
                break;
            }
            tokio::time::sleep(LOOK).await;
        }
        let Some(rest) = round.rest else { return self.finish(cluster).await };
        let end = until.min(Instant::now() + rest);
        while Instant::now() < end {
            self.look(cluster, false).await?;
            tokio::time::sleep(LOOK).await;
        }
        Ok(())
    }

    async fn begin(&mut self, cluster: &mut Cluster, plan: Plan) -> Result<()> {
        if !is_possible(&plan, &cluster.settings) {
            *self.skipped.entry(plan.fault.name).or_default() += 1;
            return Ok(());
        }
        if plan.fault.overlap != Overlap::Any {
            // Data that is lost now must be on all the others.
            self.finish(cluster).await?;
        }
        let has_rank = plan.leader_first || plan.leader_last;
        let leader = if has_rank { cluster.leader().await } else { None };
        // All nodes but those that are still to become members.
        let members: Vec<_> = cluster.endpoints().borrow().iter().map(|endpoint| endpoint.node).collect();
        self.ongoing.push(Ongoing::begin(plan, &members, leader));
        Ok(())
    }

    /// Does what is due, or `at_once` all that is left, and notes what is over.
    async fn look(&mut self, cluster: &mut Cluster, at_once: bool) -> Result<()> {
        for ongoing in &mut self.ongoing {
            ongoing.go_on(cluster, &self.shared, at_once).await?;
        }
        cluster.tick().await?;
        for ongoing in self.ongoing.extract_if(.., |ongoing| ongoing.is_over(cluster)) {
            self.mishaps.push(ongoing.mishap(cluster));
            self.recorded.take_in(ongoing.recorded);
        }
        Ok(())
    }

    /// Does all that is left of what has begun, and waits until the cluster has
    /// recovered from it.
    async fn finish(&mut self, cluster: &mut Cluster) -> Result<()> {
        let end = Instant::now() + RECOVERY_LIMIT;
        while !self.ongoing.is_empty()
            && (Instant::now() < end || self.ongoing.iter().any(Ongoing::is_looked_at))
        {
            self.look(cluster, true).await?;
            tokio::time::sleep(LOOK).await;
        }
        cluster.settle(RECOVERY_LIMIT).await
    }

    async fn end(&mut self, cluster: &mut Cluster) -> Result<()> {
        self.finish(cluster).await?;
        cluster.heal()?;
        cluster.settle(RECOVERY_LIMIT).await
    }
}

/// Draws what happens next.
pub(super) fn draw_round(faults: &[Fault], nodes: usize, dice: &mut Dice) -> Round {
    let count = match dice.below(100) {
        0..60 => 1,
        60..88 => 2,
        _ => 3,
    };
    let mut chosen: Vec<_> = (0..count).map(|_| choose(faults, dice)).collect();
    if let Some(alone) = chosen.iter().copied().find(|fault| fault.stands_alone()) {
        chosen = vec![alone];
    }
    let mut plans = Vec::new();
    let mut after = Duration::ZERO;
    for fault in chosen {
        let plan = generate::plan(fault, nodes, dice);
        let length = plan.length().as_millis() as usize;
        plans.push((after, plan));
        // The next one begins before this one is over.
        after += dice.millis(0, length.clamp(1, 4_000));
    }
    let rest = match dice.below(100) {
        0..35 => Some(dice.millis(20, 500)),
        35..75 => Some(dice.millis(500, 3_000)),
        _ => None,
    };
    Round { plans, rest }
}

/// Any of the faults, in proportion to their weights.
fn choose(faults: &[Fault], dice: &mut Dice) -> Fault {
    let lots: Vec<_> = faults.iter().flat_map(|fault| std::iter::repeat_n(*fault, fault.weight())).collect();
    *dice.pick(&lots)
}
