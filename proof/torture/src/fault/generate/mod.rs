//! Draws plans from a seed.
//!
//! Draws must depend on the dice and the number of nodes alone, not on what the machine
//! can do or the cluster does.

pub(super) mod disks;
pub(super) mod links;
pub(super) mod load;
pub(super) mod members;
pub(super) mod processes;

use std::time::Duration;

use kvorum_rig::rng::Dice;

use super::Fault;
use super::plan::{Act, Plan, Step};
use crate::workload::probes::Demand;

/// Draws a plan of a fault for a cluster of so many nodes.
pub(super) fn plan(fault: Fault, nodes: usize, dice: &mut Dice) -> Plan {
    let mut draft = Draft::new(fault, nodes, dice);
    (fault.draw)(&mut draft);
    draft.finish()
}

/// A plan that is being drawn.
pub(super) struct Draft<'d> {
    plan: Plan,
    pub(super) nodes: usize,
    dice: &'d mut Dice,
}

impl<'d> Draft<'d> {
    fn new(fault: Fault, nodes: usize, dice: &'d mut Dice) -> Self {
        let order = shuffled(nodes, dice);
        let plan = Plan {
            fault,
            order,
            leader_first: false,
            leader_last: false,
            struck: 1,
            count: 1,
            detail: String::new(),
            steps: Vec::new(),
        };
        Self { plan, nodes, dice }
    }

    pub(super) fn majority(&self) -> usize {
        self.nodes / 2 + 1
    }

    fn at(&mut self, after: Duration, act: Act) {
        self.plan.steps.push(Step { after, act });
    }

    /// Lets clients look whether something holds.
    fn begin(&mut self, after: Duration, demand: Demand) {
        let seed = self.dice.next();
        self.at(after, Act::Begin(demand, seed));
    }

    /// The same, and waits until they know.
    fn demand(&mut self, after: Duration, demand: Demand) {
        self.begin(after, demand);
        self.at(after, Act::Await);
    }

    /// Strikes the nodes of the first so many ranks.
    fn strike(&mut self, nodes: usize) {
        self.plan.struck = nodes;
        self.plan.count = nodes as u64;
    }

    fn finish(mut self) -> Plan {
        // Stable: what is planned for the same moment keeps its order.
        self.plan.steps.sort_by_key(|step| step.after);
        self.plan
    }
}

/// The numbers below `count`, in any order.
fn shuffled(count: usize, dice: &mut Dice) -> Vec<usize> {
    let mut order: Vec<_> = (0..count).collect();
    for last in (1..count).rev() {
        order.swap(last, dice.below(last + 1));
    }
    order
}

fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}
