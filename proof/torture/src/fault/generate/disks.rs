//! Disks that are full, fail or are slow, and an archive of backups that does.

use std::time::Duration;

use kvorum_rig::rng::Dice;

use super::{Draft, millis};
use crate::cluster::{ArchiveTrouble, DiskFaults, Folders, IMAGE_BYTES, Journal, WhenFull};
use crate::fault::plan::Act;
use crate::workload::probes::Demand;

fn folders(dice: &mut Dice) -> Folders {
    let choices = [
        Folders::all(),
        Folders { log: true, ..Folders::default() },
        Folders { state: true, ..Folders::default() },
        Folders { state: true, other: true, log: false },
    ];
    *dice.pick(&choices)
}

fn name(folders: Folders) -> &'static str {
    match (folders.log, folders.state) {
        (true, true) => "of all files",
        (true, false) => "of the log",
        (false, _) => "of the state",
    }
}

fn break_and_mend(draft: &mut Draft<'_>, faults: DiskFaults) -> Duration {
    let time = draft.dice.millis(1_000, 7_000);
    draft.at(Duration::ZERO, Act::BreakDisk(0, faults));
    draft.at(time, Act::MendDisks);
    time
}

pub(in crate::fault) fn full(draft: &mut Draft<'_>) {
    draft.plan.leader_first = draft.dice.chance(40);
    let most = *draft.dice.pick(&[1, 20_000, 3_000_000]);
    let left = draft.dice.below(most) as u64;
    // Both are drawn in any case, so that a machine without such disks draws the same.
    let is_real = draft.dice.chance(60);
    let folders = folders(draft.dice);
    let time = if is_real {
        let time = draft.dice.millis(1_000, 7_000);
        draft.at(Duration::ZERO, Act::FillDisk(0, left, WhenFull::MayEnd));
        draft.at(time, Act::MendDisks);
        draft.plan.detail = format!("{left} bytes left on the disk");
        time
    } else {
        draft.plan.detail = format!("room for {left} bytes {}", name(folders));
        break_and_mend(draft, DiskFaults { folders, room_bytes: Some(left), ..DiskFaults::default() })
    };
    draft.plan.detail = format!("{} for {time:?}", draft.plan.detail);
}

/// All disks are equal, and hold the same: so they are full together.
pub(in crate::fault) fn all_full(draft: &mut Draft<'_>) {
    draft.strike(draft.nodes);
    // Nodes keep an eighth of the disk free. Some other program takes up to half of that, or all.
    let is_nearly = draft.dice.chance(60);
    let (left, when_full) = if is_nearly {
        (IMAGE_BYTES / 1_600 * (100 + draft.dice.below(80) as u64), WhenFull::GoesOn)
    } else {
        (draft.dice.below(3_000_000) as u64, WhenFull::StartsAgain)
    };
    let (keys, others) = (draft.dice.next(), draft.dice.next());
    draft.demand(Duration::ZERO, Demand::Writes { keys });
    for rank in 0..draft.nodes {
        draft.at(millis(10), Act::FillDisk(rank, left, when_full));
    }
    draft.demand(millis(20), Demand::NoSpace);
    draft.demand(millis(30), Demand::Reads);
    // With nothing left, a deletion may be refused too: it is a write.
    if is_nearly {
        draft.demand(millis(40), Demand::Removal { keys });
    }
    let time = draft.dice.millis(500, 4_000);
    draft.at(time, Act::MendDisks);
    draft.demand(time, Demand::Writes { keys: others });
    draft.plan.detail = format!("{left} bytes left on each disk");
}

pub(in crate::fault) fn write_error(draft: &mut Draft<'_>) {
    draft.plan.leader_first = draft.dice.chance(40);
    let folders = folders(draft.dice);
    let torn = draft.dice.chance(50);
    let (write_errors, write_error_per_mille) = how_often(draft.dice);
    let faults = DiskFaults { folders, write_error_per_mille, write_errors, torn, ..DiskFaults::default() };
    let time = break_and_mend(draft, faults);
    let often = describe(write_errors, write_error_per_mille);
    let torn = if torn { ", half done," } else { "" };
    draft.plan.detail = format!("{often} writes {}{torn} for {time:?}", name(folders));
}

pub(in crate::fault) fn sync_error(draft: &mut Draft<'_>) {
    draft.plan.leader_first = draft.dice.chance(40);
    let folders = folders(draft.dice);
    let (sync_errors, sync_error_per_mille) = how_often(draft.dice);
    let faults = DiskFaults { folders, sync_error_per_mille, sync_errors, ..DiskFaults::default() };
    let mut time = break_and_mend(draft, faults);
    let often = describe(sync_errors, sync_error_per_mille);
    draft.plan.detail = format!("{often} syncs {} for {time:?}", name(folders));
    // Data that a failed sync was asked to save is often gone.
    if draft.dice.chance(50) {
        draft.at(time, Act::LosePower(0, Journal::Lost));
        time += draft.dice.millis(50, 1_000);
        draft.at(time, Act::LetRun(0));
        draft.plan.detail += ", then the power is lost";
    }
}

/// A few of the next ones, or some in a thousand.
fn how_often(dice: &mut Dice) -> (u64, u64) {
    let (few, often) = (1 + dice.below(3) as u64, 5 + dice.below(500) as u64);
    if dice.chance(50) { (few, 0) } else { (0, often) }
}

fn describe(next: u64, per_mille: u64) -> String {
    if next > 0 { format!("the next {next}") } else { format!("{per_mille} in 1000") }
}

pub(in crate::fault) fn slow(draft: &mut Draft<'_>) {
    draft.plan.leader_first = draft.dice.chance(40);
    let nodes = *draft.dice.pick(&[1, 1, draft.majority(), draft.nodes]);
    draft.strike(nodes);
    let longest = if draft.dice.chance(60) { 80 } else { 600 };
    let sync_delay = draft.dice.millis(5, longest);
    let write_delay = draft.dice.millis(0, 4);
    let time = draft.dice.millis(1_500, 8_000);
    let folders = folders(draft.dice);
    for rank in 0..nodes {
        let faults = DiskFaults { folders, sync_delay, write_delay, ..DiskFaults::default() };
        draft.at(Duration::ZERO, Act::BreakDisk(rank, faults));
    }
    draft.at(time, Act::MendDisks);
    draft.plan.detail = format!(
        "{nodes} nodes: syncs {} take {sync_delay:?} more, writes {write_delay:?}, for {time:?}",
        name(folders)
    );
}

pub(in crate::fault) fn archive(draft: &mut Draft<'_>) {
    draft.plan.leader_first = draft.dice.chance(50);
    let nodes = *draft.dice.pick(&[1, draft.nodes]);
    let time = draft.dice.millis(1_000, 9_000);
    spoil_archive(draft, nodes);
    draft.at(time, Act::MendDisks);
    draft.plan.detail = format!("{} for {time:?}", draft.plan.detail);
}

/// Writes have to go on meanwhile as if nothing were wrong.
pub(in crate::fault) fn archive_of_all(draft: &mut Draft<'_>) {
    let (nodes, keys) = (draft.nodes, draft.dice.next());
    // By then, much waits to be archived.
    let time = draft.dice.millis(2_000, 5_000);
    spoil_archive(draft, nodes);
    draft.demand(time, Demand::PromptWrites { keys });
    draft.at(time, Act::MendDisks);
}

fn spoil_archive(draft: &mut Draft<'_>, nodes: usize) {
    draft.strike(nodes);
    let delay = match draft.dice.below(3) {
        0 => draft.dice.millis(50, 500),
        1 => draft.dice.millis(1_000, 4_000),
        // The node gives up before that, and what it has written arrives all the same.
        _ => draft.dice.millis(16_000, 20_000),
    };
    let troubles = [ArchiveTrouble::Fails, ArchiveTrouble::IsFull, ArchiveTrouble::IsLate(delay)];
    let trouble = *draft.dice.pick(&troubles);
    for rank in 0..nodes {
        let faults = DiskFaults { archive: Some(trouble), ..DiskFaults::default() };
        draft.at(Duration::ZERO, Act::BreakDisk(rank, faults));
    }
    let how = match trouble {
        ArchiveTrouble::Fails => "can't write to it".to_owned(),
        ArchiveTrouble::IsFull => "find it full".to_owned(),
        ArchiveTrouble::IsLate(delay) => format!("wait {delay:?} for each write to it"),
    };
    draft.plan.detail = format!("{nodes} nodes {how}");
}
