//! Tests of fault names and plan generation, which need no nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use kvorum_harness::rng::SeededRng;

use super::nemesis::{Round, generate_round};
use super::plan::{Action, Plan};
use super::{Fault, Nemesis, generate};
use crate::cluster::Cluster;

#[test]
fn fault_names_are_unique() {
    let names: BTreeSet<_> = Fault::ALL.iter().map(|fault| fault.name).collect();
    assert_eq!(names.len(), Fault::ALL.len());
    for fault in Fault::ALL {
        assert!(Fault::select(&[fault.name.to_owned()]).unwrap().contains(&fault));
    }
    let error = Fault::select(&["kill-two".to_owned()]).unwrap_err().to_string();
    assert!(error.contains("kill-two") && error.contains("kill-one"), "{error}");
}

#[test]
fn select_matches_prefixes_dedupes_and_sorts() {
    let select =
        |names: &str| Fault::select(&names.split(',').map(str::to_owned).collect::<Vec<_>>()).unwrap();
    assert_eq!(
        select("wipe,pause-leader,pause"),
        ["pause", "pause-leader", "wipe", "wipe-same-id", "pause-all"].map(named)
    );
    assert_eq!((select("all"), select("none")), (Fault::ALL.to_vec(), Vec::new()));
}

fn named(name: &str) -> Fault {
    Fault::ALL.into_iter().find(|fault| fault.name == name).unwrap()
}

#[test]
fn plans_are_deterministic_per_seed() {
    let rounds = |seed| {
        let mut rng = SeededRng::new(seed);
        (0..200).map(|_| generate_round(&Fault::ALL, 5, &mut rng)).collect::<Vec<_>>()
    };
    assert_eq!(rounds(1), rounds(1));
    assert_ne!(rounds(1), rounds(2));
    let overlapping = rounds(1).iter().filter(|round| round.plans.len() > 1).count();
    assert!((20..180).contains(&overlapping), "{overlapping}");
}

fn many_plans(fault: Fault, nodes: usize) -> Vec<Plan> {
    (0..300).map(|seed| generate::plan(fault, nodes, &mut SeededRng::new(seed))).collect()
}

/// Returns the nodes, links, disks and probes that a plan has not cleaned up after its last step.
fn leftovers(plan: &Plan, nodes: usize) -> Vec<String> {
    let (mut down, mut paused) = (vec![0_i32; nodes], vec![0_i32; nodes]);
    let (mut links, mut disks, mut probes) = (0, 0, 0);
    for step in &plan.steps {
        match &step.action {
            Action::Kill(rank) | Action::LosePower(rank, _) | Action::Terminate(rank) => down[*rank] += 1,
            Action::Release(rank) => down[*rank] -= 1,
            Action::Pause(rank) => paused[*rank] += 1,
            Action::Resume(rank) => paused[*rank] -= 1,
            Action::DisruptLinks { links: some, .. } => {
                assert!(!some.is_empty(), "{plan:?}");
                links += 1;
            }
            Action::HealLinks => links = 0,
            Action::BreakDisk(..) | Action::FillDisk(..) => disks += 1,
            Action::RestoreDisks => disks = 0,
            Action::StartProbe(..) => probes += 1,
            Action::AwaitProbes => probes = 0,
            Action::ResetConnections(_)
            | Action::ShiftClock(..)
            | Action::RestoreClocks
            | Action::Transfer { .. }
            | Action::Snapshot(_)
            | Action::Compact(_)
            | Action::Replace { .. }
            | Action::Switchover(_)
            | Action::Wipe(_)
            | Action::LoseData(_)
            | Action::SaveAppliedIndex(_)
            | Action::CheckLog(_)
            | Action::ReplaceCertificates(_)
            | Action::RevokeCertificates
            | Action::FlipBits { .. } => {}
        }
    }
    let mut left = Vec::new();
    left.extend((0..nodes).filter(|rank| down[*rank] != 0).map(|rank| format!("{rank} is down")));
    left.extend((0..nodes).filter(|rank| paused[*rank] != 0).map(|rank| format!("{rank} is paused")));
    left.extend((links > 0).then(|| "links".to_owned()));
    left.extend((disks > 0).then(|| "disks".to_owned()));
    left.extend((probes > 0).then(|| "probes".to_owned()));
    left
}

#[test]
fn every_plan_heals_its_faults() {
    for nodes in [3, 5] {
        for fault in Fault::ALL {
            for plan in many_plans(fault, nodes) {
                assert_eq!(plan.fault, fault);
                assert_eq!(leftovers(&plan, nodes), Vec::<String>::new(), "{plan:?}");
                let order: BTreeSet<_> = plan.order.iter().copied().collect();
                assert_eq!(order, (0..nodes).collect(), "each node has a rank");
                assert!((1..=nodes).contains(&plan.targets) && plan.count > 0, "{plan:?}");
                assert!(!plan.detail.is_empty() && plan.duration() < Duration::from_secs(40), "{plan:?}");
                assert!(plan.steps.is_sorted_by_key(|step| step.after), "{plan:?}");
            }
        }
    }
}

#[test]
fn plans_match_fault_names() {
    for nodes in [3, 5] {
        for (fault, targets) in [
            (named("kill-one"), 1),
            (named("kill-majority"), nodes / 2 + 1),
            (named("kill-all"), nodes),
            (named("pause-all"), nodes),
            (named("power-loss-majority"), nodes / 2 + 1),
            (named("power-loss-all"), nodes),
        ] {
            assert!(many_plans(fault, nodes).iter().all(|plan| plan.targets == targets), "{fault:?}");
        }
        let leads = |fault| many_plans(fault, nodes).iter().filter(|plan| plan.leader_first).count();
        for fault in
            [named("kill-leader"), named("pause-leader"), named("isolate-leader"), named("one-way-leader")]
        {
            assert_eq!(leads(fault), 300, "{fault:?}");
        }
        assert!(
            (100..260).contains(&leads(named("partition-majority"))),
            "the leader is often in the minority"
        );
        for plan in many_plans(named("partition-majority"), nodes) {
            assert!(plan.targets * 2 < nodes, "{plan:?}");
        }
    }
}

#[test]
fn exclusive_faults_run_alone() {
    let mut rng = SeededRng::new(5);
    let rounds: Vec<_> = (0..500).map(|_| generate_round(&Fault::ALL, 3, &mut rng)).collect();
    let has_exclusive = |round: &&Round| round.plans.iter().any(|(_, plan)| plan.fault.is_exclusive());
    assert!(rounds.iter().filter(has_exclusive).all(|round| round.plans.len() == 1));
}

/// Generates 200 s of faults per run. With half as much again for recoveries, that is the default duration.
#[test]
fn twenty_runs_cover_every_fault() {
    for seed in [1, 1_000, 1_000_000] {
        let mut counts = BTreeMap::<_, u64>::new();
        for run in 0..20 {
            let mut rng = SeededRng::new(seed + run);
            let mut time = Duration::ZERO;
            while time < Duration::from_secs(200) {
                let round = generate_round(&Fault::ALL, 3, &mut rng.fork());
                time += round.plans.iter().map(|(after, plan)| *after + plan.duration()).max().unwrap();
                time += round.quiet_period.unwrap_or(Duration::from_secs(2));
                for (_, plan) in round.plans {
                    *counts.entry(plan.fault.name).or_default() += 1;
                }
            }
        }
        assert!(
            Fault::ALL.iter().all(|fault| counts.get(fault.name).is_some_and(|times| *times > 1)),
            "{counts:?}"
        );
    }
}

#[test]
fn wipe_same_id_leaves_acknowledged_writes_on_no_running_node() {
    for nodes in [3, 5] {
        for plan in many_plans(named("wipe-same-id"), nodes) {
            let (mut runs, mut is_up_to_date) = (vec![true; nodes], vec![true; nodes]);
            let mut is_reached = false;
            for step in &plan.steps {
                if let Action::Kill(rank) = step.action {
                    runs[rank] = false;
                    // The others keep writing if they still form a quorum.
                    is_up_to_date[rank] &= runs.iter().filter(|runs| **runs).count() <= nodes / 2;
                }
                if let Action::Release(rank) = step.action {
                    runs[rank] = true;
                }
                if let Action::LoseData(rank) = step.action {
                    is_up_to_date[rank] = false;
                }
                let running = (0..nodes).filter(|rank| runs[*rank]);
                is_reached |=
                    running.clone().count() > nodes / 2 && running.clone().all(|rank| !is_up_to_date[rank]);
            }
            assert!(is_reached, "{plan:?}");
        }
    }
}

/// Compiles only if a run's future is `Send`, as the runner's tasks must be.
const _: fn(&mut Nemesis, &mut Cluster, &mut SeededRng) = |nemesis, cluster, rng| {
    fn assert_send<T: Send>(_: T) {}
    assert_send(nemesis.run(cluster, Instant::now(), rng));
};
