//! Process faults: kills, power losses, pauses, restarts and clock jumps.

use std::time::Duration;

use super::{PlanBuilder, millis};
use crate::cluster::Journal;
use crate::fault::plan::Action;
use crate::workload::probes::Probe;

pub(in crate::fault) fn kill_leader(builder: &mut PlanBuilder<'_>) {
    builder.plan.leader_first = true;
    kill(builder, 1);
}

pub(in crate::fault) fn kill(builder: &mut PlanBuilder<'_>, nodes: usize) {
    builder.target(nodes);
    let mut kills = 0;
    for rank in 0..nodes {
        let mut time = builder.rng.millis(0, 60);
        // Sometimes kill a node again while it is still recovering.
        let times = if builder.rng.chance(25) { 1 + builder.rng.below(3) } else { 1 };
        for _ in 0..times {
            builder.at(time, Action::Kill(rank));
            time += builder.rng.millis(1, 3_000);
            builder.at(time, Action::Release(rank));
            time += builder.rng.millis(20, 900);
            kills += 1;
        }
    }
    builder.plan.count = kills;
    builder.plan.detail = format!("{kills} kills of {nodes} nodes");
}

pub(in crate::fault) fn one_loses_power(builder: &mut PlanBuilder<'_>) {
    builder.plan.leader_first = builder.rng.chance(40);
    lose_power(builder, 1);
}

pub(in crate::fault) fn majority_loses_power(builder: &mut PlanBuilder<'_>) {
    lose_power(builder, builder.majority());
}

pub(in crate::fault) fn lose_power(builder: &mut PlanBuilder<'_>, nodes: usize) {
    builder.target(nodes);
    let mut lost = 0;
    for rank in 0..nodes {
        // A common cause cuts the power of all nodes at once, or in quick succession.
        let time = builder.rng.millis(0, 40);
        let journal = if builder.rng.chance(75) { Journal::Lost } else { Journal::Written };
        lost += u32::from(journal == Journal::Lost);
        builder.at(time, Action::LosePower(rank, journal));
        let down = builder.rng.millis(50, 3_000);
        builder.at(time + down, Action::Release(rank));
    }
    builder.plan.detail = format!("{nodes} nodes lose power, {lost} of them their unwritten journal too");
}

pub(in crate::fault) fn pause_leader(builder: &mut PlanBuilder<'_>) {
    builder.plan.leader_first = true;
    pause(builder);
}

pub(in crate::fault) fn pause(builder: &mut PlanBuilder<'_>) {
    let time = builder.rng.millis(700, 6_000);
    builder.at(Duration::ZERO, Action::Pause(0));
    builder.at(time, Action::Resume(0));
    builder.plan.detail = format!("for {time:?}");
}

pub(in crate::fault) fn pause_all(builder: &mut PlanBuilder<'_>) {
    let (nodes, time) = (builder.nodes, builder.rng.millis(700, 6_000));
    builder.target(nodes);
    for rank in 0..nodes {
        builder.at(Duration::ZERO, Action::Pause(rank));
        let delay = builder.rng.millis(0, 60);
        builder.at(time + delay, Action::Resume(rank));
    }
    builder.plan.detail = format!("{nodes} nodes for {time:?}");
}

pub(in crate::fault) fn restart(builder: &mut PlanBuilder<'_>) {
    let nodes = builder.nodes;
    builder.target(nodes);
    let mut time = Duration::ZERO;
    for rank in 0..nodes {
        builder.at(time, Action::Terminate(rank));
        let down = builder.rng.millis(50, 1_500);
        builder.at(time + down, Action::Release(rank));
        time += down + builder.rng.millis(1_000, 3_500);
    }
    builder.plan.detail = format!("rolling restart of {nodes} nodes");
}

pub(in crate::fault) fn stop(builder: &mut PlanBuilder<'_>) {
    builder.target(1);
    let stop_at = builder.rng.millis(300, 600);
    let end = stop_at + millis(1_500);
    builder.start_probe(Duration::ZERO, Probe::GracefulStop { time: end });
    builder.at(stop_at, Action::Terminate(0));
    builder.at(end, Action::AwaitProbes);
    builder.at(end, Action::Release(0));
    "SIGTERM while it serves reads and writes".clone_into(&mut builder.plan.detail);
}

pub(in crate::fault) fn clock_jump(builder: &mut PlanBuilder<'_>) {
    let nodes = if builder.rng.chance(30) { builder.nodes } else { 1 };
    builder.target(nodes);
    let same_for_all = builder.rng.chance(50).then(|| random_offset(builder));
    let mut jumps = Vec::new();
    for rank in 0..nodes {
        let seconds = same_for_all.unwrap_or_else(|| random_offset(builder));
        builder.at(builder.plan.steps.len() as u32 * millis(10), Action::ShiftClock(rank, seconds));
        jumps.push(format!("{seconds} s"));
    }
    // Otherwise the offset stays until the end of the run.
    if builder.rng.chance(70) {
        let back = builder.rng.millis(1_000, 8_000);
        builder.at(back, Action::RestoreClocks);
        jumps.push(format!("and back after {back:?}"));
    }
    builder.plan.detail = jumps.join(", ");
}

/// Returns a random clock offset of one minute to about six hours, in either direction.
fn random_offset(builder: &mut PlanBuilder<'_>) -> i64 {
    let max_seconds = if builder.rng.chance(50) { 600 } else { 6 * 3_600 };
    let seconds = 60 + builder.rng.below(max_seconds) as i64;
    if builder.rng.chance(50) { seconds } else { -seconds }
}
