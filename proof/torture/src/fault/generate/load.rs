//! More at once than nodes are used to.

use std::time::Duration;

use super::Draft;
use crate::workload::probes::Demand;

/// Connections to each port of a node: together they are more than it may have open.
const CONNECTIONS: usize = 600;

pub(in crate::fault) fn idle_clients(draft: &mut Draft<'_>) {
    draft.strike(draft.nodes);
    let time = draft.dice.millis(5_000, 9_000);
    draft.demand(Duration::ZERO, Demand::Crowd { connections: CONNECTIONS, time });
    draft.plan.detail = format!("{CONNECTIONS} on each port for {time:?}");
}

pub(in crate::fault) fn burst(draft: &mut Draft<'_>) {
    let leases = *draft.dice.pick(&[1_000, 2_000, 4_000]);
    draft.demand(Duration::ZERO, Demand::Burst { leases });
    draft.plan.detail = format!("{leases} leases of one client");
}

pub(in crate::fault) fn take_right(draft: &mut Draft<'_>) {
    let time = draft.dice.millis(3_000, 15_000);
    draft.demand(Duration::ZERO, Demand::Rights { time });
    draft.plan.detail = format!("again and again for {time:?}");
}
