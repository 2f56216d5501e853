//! Generates fault plans from a seed.
//!
//! A plan must depend only on the RNG and the number of nodes, not on the machine's capabilities or the
//! cluster's behaviour.

pub(super) mod disks;
pub(super) mod links;
pub(super) mod load;
pub(super) mod members;
pub(super) mod processes;

use std::time::Duration;

use kvorum_harness::rng::SeededRng;

use super::Fault;
use super::plan::{Action, Plan, Step};
use crate::workload::probes::Probe;

/// Generates a plan for `fault` in a cluster of `nodes` nodes.
pub(super) fn plan(fault: Fault, nodes: usize, rng: &mut SeededRng) -> Plan {
    let mut builder = PlanBuilder::new(fault, nodes, rng);
    (fault.generate)(&mut builder);
    builder.finish()
}

/// A plan under construction.
pub(super) struct PlanBuilder<'d> {
    plan: Plan,
    pub(super) nodes: usize,
    rng: &'d mut SeededRng,
}

impl<'d> PlanBuilder<'d> {
    fn new(fault: Fault, nodes: usize, rng: &'d mut SeededRng) -> Self {
        let order = shuffled(nodes, rng);
        let plan = Plan {
            fault,
            order,
            leader_first: false,
            leader_last: false,
            targets: 1,
            count: 1,
            detail: String::new(),
            steps: Vec::new(),
        };
        Self { plan, nodes, rng }
    }

    pub(super) fn majority(&self) -> usize {
        self.nodes / 2 + 1
    }

    fn at(&mut self, after: Duration, action: Action) {
        self.plan.steps.push(Step { after, action });
    }

    /// Starts a probe in the background.
    fn start_probe(&mut self, after: Duration, probe: Probe) {
        let seed = self.rng.next();
        self.at(after, Action::StartProbe(probe, seed));
    }

    /// Starts a probe and waits for its result.
    fn run_probe(&mut self, after: Duration, probe: Probe) {
        self.start_probe(after, probe);
        self.at(after, Action::AwaitProbes);
    }

    /// Marks the first `nodes` ranks as the fault's targets.
    fn target(&mut self, nodes: usize) {
        self.plan.targets = nodes;
        self.plan.count = nodes as u64;
    }

    fn finish(mut self) -> Plan {
        // The sort is stable, so steps planned for the same time keep their order.
        self.plan.steps.sort_by_key(|step| step.after);
        self.plan
    }
}

/// Returns a random permutation of `0..count`.
fn shuffled(count: usize, rng: &mut SeededRng) -> Vec<usize> {
    let mut order: Vec<_> = (0..count).collect();
    for last in (1..count).rev() {
        order.swap(last, rng.below(last + 1));
    }
    order
}

fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}
