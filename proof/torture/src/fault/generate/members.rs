//! Members that change, lost and damaged disks, and what operators ask for.

use std::time::Duration;

use kvorum_rig::links::Effect;

use super::{Draft, links, millis};
use crate::bit_flip::FileKind;
use crate::fault::plan::Act;
use crate::workload::probes::Demand;

pub(in crate::fault) fn membership(draft: &mut Draft<'_>) {
    draft.plan.leader_first = draft.dice.chance(30);
    let at_once = draft.dice.chance(50);
    let linger = draft.dice.millis(0, 3_000);
    draft.at(Duration::ZERO, Act::Replace { rank: 0, at_once, linger });
    let way = if at_once { "in one step" } else { "one by one" };
    draft.plan.detail = format!("{way}; it runs on for {linger:?}");
}

pub(in crate::fault) fn wipe(draft: &mut Draft<'_>) {
    draft.plan.leader_first = draft.dice.chance(40);
    let at_once = draft.dice.chance(50);
    let pause = draft.dice.millis(0, 2_500);
    draft.at(Duration::ZERO, Act::Wipe(0));
    draft.at(pause, Act::Replace { rank: 0, at_once, linger: Duration::ZERO });
    draft.plan.detail = format!("replaced from {pause:?} on");
}

/// The first node forgets what it has confirmed; of a majority that had, the others are away when
/// those come back that lag. Writes that were acknowledged then are on no node that runs.
pub(in crate::fault) fn wipe_same_id(draft: &mut Draft<'_>) {
    draft.plan.leader_first = draft.dice.chance(40);
    let keys = draft.dice.next();
    let (knowing, lagging) = (1..draft.majority(), draft.majority()..draft.nodes);
    for rank in lagging.clone() {
        draft.at(Duration::ZERO, Act::Kill(rank));
    }
    let mut time = draft.dice.millis(1_500, 4_000);
    draft.at(time, Act::LoseData(0));
    // It may have been sent nothing yet, or a part.
    time += draft.dice.millis(50, 2_500);
    for rank in knowing.clone() {
        draft.at(time, Act::Kill(rank));
    }
    time += draft.dice.millis(10, 300);
    for rank in lagging {
        draft.at(time, Act::LetRun(rank));
    }
    let away = draft.dice.millis(3_000, 7_000);
    time += away;
    for rank in knowing {
        draft.at(time, Act::LetRun(rank));
    }
    draft.demand(time, Demand::Writes { keys });
    draft.plan.detail = format!("those who know more are away for {away:?}");
    // Else it is sent everything anew, and votes again.
    if draft.dice.chance(30) {
        let at_once = draft.dice.chance(50);
        draft.at(time, Act::Replace { rank: 0, at_once, linger: Duration::ZERO });
        draft.plan.detail += ", then it is replaced";
    }
}

pub(in crate::fault) fn bit_flip(draft: &mut Draft<'_>) {
    draft.plan.leader_first = draft.dice.chance(40);
    let place = *draft.dice.pick(&[
        FileKind::LogTable,
        FileKind::LogAhead,
        FileKind::StateTable,
        FileKind::StateTable,
    ]);
    let bits = 1 + draft.dice.below(8);
    let seed = draft.dice.next();
    let is_killed = draft.dice.chance(50);
    let at_once = draft.dice.chance(50);
    draft.at(Duration::ZERO, Act::NoteLog(0));
    // By then, what it had applied is on its disk.
    draft.at(millis(400), if is_killed { Act::Kill(0) } else { Act::Terminate(0) });
    draft.at(millis(450), Act::Flip { rank: 0, place, seed, bits });
    draft.at(millis(450), Act::Lay { links: links::around_first(draft.nodes), effect: Effect::cut() });
    draft.at(millis(500), Act::LetRun(0));
    draft.at(millis(1_500), Act::CompareLog(0));
    draft.at(millis(1_500), Act::LiftAll);
    // Refused or not, damage that nobody has met yet must not stay.
    let watched = draft.dice.millis(2_500, 6_000);
    draft.at(watched, Act::Replace { rank: 0, at_once, linger: Duration::ZERO });
    draft.plan.detail = format!("{bits} bits in {place:?}");
}

pub(in crate::fault) fn transfer(draft: &mut Draft<'_>) {
    let times = 1 + draft.dice.below(3);
    let mut time = Duration::ZERO;
    for _ in 0..times {
        let (through, to) = (draft.dice.below(draft.nodes), draft.dice.below(draft.nodes));
        draft.at(time, Act::Transfer { through, to });
        time += draft.dice.millis(100, 1_500);
    }
    draft.plan.struck = draft.nodes;
    draft.plan.count = times as u64;
    draft.plan.detail = format!("{times} times");
}

pub(in crate::fault) fn snapshot(draft: &mut Draft<'_>) {
    let nodes = if draft.dice.chance(40) { draft.nodes } else { 1 };
    draft.strike(nodes);
    for rank in 0..nodes {
        let time = draft.dice.millis(0, 500);
        draft.at(time, Act::Snapshot(rank));
    }
    draft.plan.detail = format!("on {nodes} nodes");
}

pub(in crate::fault) fn compact(draft: &mut Draft<'_>) {
    draft.at(Duration::ZERO, Act::Compact(0));
    "up to what nobody needs".clone_into(&mut draft.plan.detail);
}

/// Nodes look at their files every other second, and twice before they say that these can't be used.
pub(in crate::fault) fn replace_certificate(draft: &mut Draft<'_>) {
    draft.plan.leader_first = draft.dice.chance(50);
    let revoked = draft.dice.millis(8_000, 10_000);
    let time = revoked + millis(6_000);
    draft.begin(Duration::ZERO, Demand::NewCertificate { time });
    draft.at(millis(2_000), Act::ReplaceCertificates(0));
    draft.at(revoked, Act::RevokeCertificates);
    draft.at(time, Act::Await);
    draft.plan.detail =
        format!("those of a node and of the clients; the former ones are revoked at {revoked:?}");
}
