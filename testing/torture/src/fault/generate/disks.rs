//! Disk and backup archive faults: full, failing or slow.

use std::time::Duration;

use kvorum_harness::rng::SeededRng;

use super::{PlanBuilder, millis};
use crate::cluster::{ArchiveFault, DiskFaults, FaultDirs, IMAGE_BYTES, Journal, WhenFull};
use crate::fault::plan::Action;
use crate::workload::probes::Probe;

fn random_dirs(rng: &mut SeededRng) -> FaultDirs {
    let choices = [
        FaultDirs::all(),
        FaultDirs { log: true, ..FaultDirs::default() },
        FaultDirs { state: true, ..FaultDirs::default() },
        FaultDirs { state: true, other: true, log: false },
    ];
    *rng.pick(&choices)
}

fn describe_dirs(dirs: FaultDirs) -> &'static str {
    match (dirs.log, dirs.state) {
        (true, true) => "of all files",
        (true, false) => "of the log",
        (false, _) => "of the state",
    }
}

fn inject_and_restore(builder: &mut PlanBuilder<'_>, faults: DiskFaults) -> Duration {
    let time = builder.rng.millis(1_000, 7_000);
    builder.at(Duration::ZERO, Action::BreakDisk(0, faults));
    builder.at(time, Action::RestoreDisks);
    time
}

pub(in crate::fault) fn full(builder: &mut PlanBuilder<'_>) {
    builder.plan.leader_first = builder.rng.chance(40);
    let max_free = *builder.rng.pick(&[1, 20_000, 3_000_000]);
    let free = builder.rng.below(max_free) as u64;
    // Generate both values unconditionally, so that machines without disk images get the same plans.
    let is_real = builder.rng.chance(60);
    let dirs = random_dirs(builder.rng);
    let time = if is_real {
        let time = builder.rng.millis(1_000, 7_000);
        builder.at(Duration::ZERO, Action::FillDisk(0, free, WhenFull::MayExit));
        builder.at(time, Action::RestoreDisks);
        builder.plan.detail = format!("{free} bytes free on the disk");
        time
    } else {
        builder.plan.detail = format!("space for {free} more bytes {}", describe_dirs(dirs));
        inject_and_restore(builder, DiskFaults { dirs, free_bytes: Some(free), ..DiskFaults::default() })
    };
    builder.plan.detail = format!("{} for {time:?}", builder.plan.detail);
}

/// All disks have the same size and contents, so they fill up together.
pub(in crate::fault) fn all_full(builder: &mut PlanBuilder<'_>) {
    builder.target(builder.nodes);
    // Nodes keep an eighth of the disk free. Another program uses up to half of that reserve, or all of it.
    let is_nearly_full = builder.rng.chance(60);
    let (free, when_full) = if is_nearly_full {
        (IMAGE_BYTES / 1_600 * (100 + builder.rng.below(80) as u64), WhenFull::MustKeepRunning)
    } else {
        (builder.rng.below(3_000_000) as u64, WhenFull::MustRestart)
    };
    let (keys, others) = (builder.rng.next(), builder.rng.next());
    builder.run_probe(Duration::ZERO, Probe::Writes { keys });
    for rank in 0..builder.nodes {
        builder.at(millis(10), Action::FillDisk(rank, free, when_full));
    }
    builder.run_probe(millis(20), Probe::NoSpace);
    builder.run_probe(millis(30), Probe::Reads);
    // With no space at all, even a delete may be rejected, because it is a write.
    if is_nearly_full {
        builder.run_probe(millis(40), Probe::Removal { keys });
    }
    let time = builder.rng.millis(500, 4_000);
    builder.at(time, Action::RestoreDisks);
    builder.run_probe(time, Probe::Writes { keys: others });
    builder.plan.detail = format!("{free} bytes free on each disk");
}

pub(in crate::fault) fn write_error(builder: &mut PlanBuilder<'_>) {
    builder.plan.leader_first = builder.rng.chance(40);
    let dirs = random_dirs(builder.rng);
    let torn = builder.rng.chance(50);
    let (write_errors, write_error_per_mille) = random_frequency(builder.rng);
    let faults = DiskFaults { dirs, write_error_per_mille, write_errors, torn, ..DiskFaults::default() };
    let time = inject_and_restore(builder, faults);
    let frequency = describe(write_errors, write_error_per_mille);
    let torn = if torn { ", torn," } else { "" };
    builder.plan.detail = format!("{frequency} writes {}{torn} for {time:?}", describe_dirs(dirs));
}

pub(in crate::fault) fn sync_error(builder: &mut PlanBuilder<'_>) {
    builder.plan.leader_first = builder.rng.chance(40);
    let dirs = random_dirs(builder.rng);
    let (sync_errors, sync_error_per_mille) = random_frequency(builder.rng);
    let faults = DiskFaults { dirs, sync_error_per_mille, sync_errors, ..DiskFaults::default() };
    let mut time = inject_and_restore(builder, faults);
    let frequency = describe(sync_errors, sync_error_per_mille);
    builder.plan.detail = format!("{frequency} syncs {} for {time:?}", describe_dirs(dirs));
    // Data whose sync failed is often lost.
    if builder.rng.chance(50) {
        builder.at(time, Action::LosePower(0, Journal::Lost));
        time += builder.rng.millis(50, 1_000);
        builder.at(time, Action::Release(0));
        builder.plan.detail += ", then power loss";
    }
}

/// Chooses a failure frequency: either the next few operations, or a rate per 1,000.
fn random_frequency(rng: &mut SeededRng) -> (u64, u64) {
    let (few, frequency) = (1 + rng.below(3) as u64, 5 + rng.below(500) as u64);
    if rng.chance(50) { (few, 0) } else { (0, frequency) }
}

fn describe(next: u64, per_mille: u64) -> String {
    if next > 0 { format!("the next {next}") } else { format!("{per_mille} in 1000") }
}

pub(in crate::fault) fn slow(builder: &mut PlanBuilder<'_>) {
    builder.plan.leader_first = builder.rng.chance(40);
    let nodes = *builder.rng.pick(&[1, 1, builder.majority(), builder.nodes]);
    builder.target(nodes);
    let max_delay_ms = if builder.rng.chance(60) { 80 } else { 600 };
    let sync_delay = builder.rng.millis(5, max_delay_ms);
    let write_delay = builder.rng.millis(0, 4);
    let time = builder.rng.millis(1_500, 8_000);
    let dirs = random_dirs(builder.rng);
    for rank in 0..nodes {
        let faults = DiskFaults { dirs, sync_delay, write_delay, ..DiskFaults::default() };
        builder.at(Duration::ZERO, Action::BreakDisk(rank, faults));
    }
    builder.at(time, Action::RestoreDisks);
    builder.plan.detail = format!(
        "{nodes} nodes: syncs {} delayed by {sync_delay:?}, writes by {write_delay:?}, for {time:?}",
        describe_dirs(dirs)
    );
}

pub(in crate::fault) fn archive(builder: &mut PlanBuilder<'_>) {
    builder.plan.leader_first = builder.rng.chance(50);
    let nodes = *builder.rng.pick(&[1, builder.nodes]);
    let time = builder.rng.millis(1_000, 9_000);
    inject_archive_fault(builder, nodes);
    builder.at(time, Action::RestoreDisks);
    builder.plan.detail = format!("{} for {time:?}", builder.plan.detail);
}

/// Client writes must remain unaffected.
pub(in crate::fault) fn archive_all(builder: &mut PlanBuilder<'_>) {
    let (nodes, keys) = (builder.nodes, builder.rng.next());
    // Long enough to build up an archiving backlog.
    let time = builder.rng.millis(2_000, 5_000);
    inject_archive_fault(builder, nodes);
    builder.run_probe(time, Probe::PromptWrites { keys });
    builder.at(time, Action::RestoreDisks);
}

fn inject_archive_fault(builder: &mut PlanBuilder<'_>, nodes: usize) {
    builder.target(nodes);
    let delay = match builder.rng.below(3) {
        0 => builder.rng.millis(50, 500),
        1 => builder.rng.millis(1_000, 4_000),
        // Longer than the node's timeout, but the write still lands afterwards.
        _ => builder.rng.millis(16_000, 20_000),
    };
    let choices = [ArchiveFault::WriteError, ArchiveFault::Full, ArchiveFault::Slow(delay)];
    let archive_fault = *builder.rng.pick(&choices);
    for rank in 0..nodes {
        let faults = DiskFaults { archive: Some(archive_fault), ..DiskFaults::default() };
        builder.at(Duration::ZERO, Action::BreakDisk(rank, faults));
    }
    let effect = match archive_fault {
        ArchiveFault::WriteError => "cannot write to the archive".to_owned(),
        ArchiveFault::Full => "find the archive full".to_owned(),
        ArchiveFault::Slow(delay) => format!("wait {delay:?} for each archive write"),
    };
    builder.plan.detail = format!("{nodes} nodes {effect}");
}
