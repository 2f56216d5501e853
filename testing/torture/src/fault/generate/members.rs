//! Membership changes, lost and corrupt disks, and admin operations.

use std::time::Duration;

use kvorum_harness::links::Effect;

use super::{PlanBuilder, links, millis};
use crate::bit_flip::FileKind;
use crate::fault::plan::Action;
use crate::workload::probes::Probe;

pub(in crate::fault) fn membership(builder: &mut PlanBuilder<'_>) {
    builder.plan.leader_first = builder.rng.chance(30);
    let single_step = builder.rng.chance(50);
    let linger = builder.rng.millis(0, 3_000);
    builder.at(Duration::ZERO, Action::Replace { rank: 0, single_step, linger });
    let mode = if single_step { "in one step" } else { "promote, then remove" };
    builder.plan.detail = format!("{mode}; the old node keeps running for {linger:?}");
}

pub(in crate::fault) fn switchover(builder: &mut PlanBuilder<'_>) {
    builder.at(Duration::ZERO, Action::Switchover(0));
    "to a new node and back".clone_into(&mut builder.plan.detail);
}

pub(in crate::fault) fn wipe(builder: &mut PlanBuilder<'_>) {
    builder.plan.leader_first = builder.rng.chance(40);
    let single_step = builder.rng.chance(50);
    let delay = builder.rng.millis(0, 2_500);
    builder.at(Duration::ZERO, Action::Wipe(0));
    builder.at(delay, Action::Replace { rank: 0, single_step, linger: Duration::ZERO });
    builder.plan.detail = format!("replaced after {delay:?}");
}

/// The first node loses entries that it acknowledged. The rest of the quorum that stored them is down when
/// the lagging nodes return, so some acknowledged writes are on no running node.
pub(in crate::fault) fn wipe_same_id(builder: &mut PlanBuilder<'_>) {
    builder.plan.leader_first = builder.rng.chance(40);
    let keys = builder.rng.next();
    let (up_to_date, lagging) = (1..builder.majority(), builder.majority()..builder.nodes);
    for rank in lagging.clone() {
        builder.at(Duration::ZERO, Action::Kill(rank));
    }
    let mut time = builder.rng.millis(1_500, 4_000);
    builder.at(time, Action::LoseData(0));
    // By now the wiped node may have received nothing, or only part of the log.
    time += builder.rng.millis(50, 2_500);
    for rank in up_to_date.clone() {
        builder.at(time, Action::Kill(rank));
    }
    time += builder.rng.millis(10, 300);
    for rank in lagging {
        builder.at(time, Action::Release(rank));
    }
    let downtime = builder.rng.millis(3_000, 7_000);
    time += downtime;
    for rank in up_to_date {
        builder.at(time, Action::Release(rank));
    }
    builder.run_probe(time, Probe::Writes { keys });
    builder.plan.detail = format!("the up-to-date nodes are down for {downtime:?}");
    // Otherwise the node catches up and votes again.
    if builder.rng.chance(30) {
        let single_step = builder.rng.chance(50);
        builder.at(time, Action::Replace { rank: 0, single_step, linger: Duration::ZERO });
        builder.plan.detail += ", then it is replaced";
    }
}

pub(in crate::fault) fn bit_flip(builder: &mut PlanBuilder<'_>) {
    builder.plan.leader_first = builder.rng.chance(40);
    let kind = *builder.rng.pick(&[
        FileKind::LogTable,
        FileKind::LogWal,
        FileKind::StateTable,
        FileKind::StateTable,
    ]);
    let bits = 1 + builder.rng.below(8);
    let seed = builder.rng.next();
    let is_killed = builder.rng.chance(50);
    let single_step = builder.rng.chance(50);
    builder.at(Duration::ZERO, Action::SaveAppliedIndex(0));
    // By now, everything it had applied is on disk.
    builder.at(millis(400), if is_killed { Action::Kill(0) } else { Action::Terminate(0) });
    builder.at(millis(450), Action::FlipBits { rank: 0, file_kind: kind, seed, bits });
    builder.at(
        millis(450),
        Action::DisruptLinks { links: links::links_of_first(builder.nodes), effect: Effect::cut() },
    );
    builder.at(millis(500), Action::Release(0));
    builder.at(millis(1_500), Action::CheckLog(0));
    builder.at(millis(1_500), Action::HealLinks);
    // Replace the node even if it started, so that latent corruption does not remain.
    let replace_after = builder.rng.millis(2_500, 6_000);
    builder.at(replace_after, Action::Replace { rank: 0, single_step, linger: Duration::ZERO });
    builder.plan.detail = format!("{bits} bits in {kind:?}");
}

pub(in crate::fault) fn transfer(builder: &mut PlanBuilder<'_>) {
    let times = 1 + builder.rng.below(3);
    let mut time = Duration::ZERO;
    for _ in 0..times {
        let (via, to) = (builder.rng.below(builder.nodes), builder.rng.below(builder.nodes));
        builder.at(time, Action::Transfer { via, to });
        time += builder.rng.millis(100, 1_500);
    }
    builder.plan.targets = builder.nodes;
    builder.plan.count = times as u64;
    builder.plan.detail = format!("{times} times");
}

pub(in crate::fault) fn snapshot(builder: &mut PlanBuilder<'_>) {
    let nodes = if builder.rng.chance(40) { builder.nodes } else { 1 };
    builder.target(nodes);
    for rank in 0..nodes {
        let time = builder.rng.millis(0, 500);
        builder.at(time, Action::Snapshot(rank));
    }
    builder.plan.detail = format!("on {nodes} nodes");
}

pub(in crate::fault) fn compact(builder: &mut PlanBuilder<'_>) {
    builder.at(Duration::ZERO, Action::Compact(0));
    "up to the safe revision".clone_into(&mut builder.plan.detail);
}

/// Nodes poll their certificate files every two seconds, and report them as unusable only after two failed
/// polls.
pub(in crate::fault) fn replace_certificate(builder: &mut PlanBuilder<'_>) {
    builder.plan.leader_first = builder.rng.chance(50);
    let revoked = builder.rng.millis(8_000, 10_000);
    let time = revoked + millis(6_000);
    // The probe connects with the clients' old certificate, whose revocation closes its connections.
    let open_for = revoked.saturating_sub(millis(1_000));
    builder.start_probe(Duration::ZERO, Probe::CertificateRotation { open_for, time });
    builder.at(millis(2_000), Action::ReplaceCertificates(0));
    builder.at(revoked, Action::RevokeCertificates);
    builder.at(time, Action::AwaitProbes);
    builder.plan.detail = format!("of one node and of the clients; the old ones are revoked at {revoked:?}");
}
