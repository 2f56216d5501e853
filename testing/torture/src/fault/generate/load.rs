//! Overload and permission-change faults.

use std::time::Duration;

use super::PlanBuilder;
use crate::workload::probes::Probe;

/// Connections per node port; together they exceed the node's file descriptor limit.
const CONNECTIONS: usize = 600;

pub(in crate::fault) fn idle_clients(builder: &mut PlanBuilder<'_>) {
    builder.target(builder.nodes);
    let time = builder.rng.millis(5_000, 9_000);
    builder.run_probe(Duration::ZERO, Probe::IdleConnections { connections: CONNECTIONS, time });
    builder.plan.detail = format!("{CONNECTIONS} connections per port for {time:?}");
}

pub(in crate::fault) fn burst(builder: &mut PlanBuilder<'_>) {
    let leases = *builder.rng.pick(&[1_000, 2_000, 4_000]);
    builder.run_probe(Duration::ZERO, Probe::Burst { leases });
    builder.plan.detail = format!("{leases} leases from one client");
}

pub(in crate::fault) fn revoke_permission(builder: &mut PlanBuilder<'_>) {
    let time = builder.rng.millis(3_000, 15_000);
    builder.run_probe(Duration::ZERO, Probe::Permissions { time });
    builder.plan.detail = format!("repeatedly for {time:?}");
}
