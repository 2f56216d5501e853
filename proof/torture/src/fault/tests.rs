//! Tests of names and of drawing, which need no node.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use kvorum_rig::rng::Dice;

use super::nemesis::{Round, draw_round};
use super::plan::{Act, Plan};
use super::{Fault, Nemesis, generate};
use crate::cluster::Cluster;

#[test]
fn each_fault_has_a_name_of_its_own() {
    let names: BTreeSet<_> = Fault::ALL.iter().map(|fault| fault.name).collect();
    assert_eq!(names.len(), Fault::ALL.len());
    for fault in Fault::ALL {
        assert!(Fault::select(&[fault.name.to_owned()]).unwrap().contains(&fault));
    }
    let error = Fault::select(&["kill-two".to_owned()]).unwrap_err().to_string();
    assert!(error.contains("kill-two") && error.contains("kill-one"), "{error}");
}

#[test]
fn faults_are_selected_by_the_first_words_of_their_names_once_each_and_in_one_order() {
    let select =
        |names: &str| Fault::select(&names.split(',').map(str::to_owned).collect::<Vec<_>>()).unwrap();
    assert_eq!(
        select("wipe,pause-leader,pause"),
        ["pause", "pause-leader", "wipe", "wipe-same-id"].map(named)
    );
    assert_eq!((select("all"), select("none")), (Fault::ALL.to_vec(), Vec::new()));
}

fn named(name: &str) -> Fault {
    Fault::ALL.into_iter().find(|fault| fault.name == name).unwrap()
}

#[test]
fn the_same_seed_gives_the_same_plans() {
    let rounds = |seed| {
        let mut dice = Dice::new(seed);
        (0..200).map(|_| draw_round(&Fault::ALL, 5, &mut dice)).collect::<Vec<_>>()
    };
    assert_eq!(rounds(1), rounds(1));
    assert_ne!(rounds(1), rounds(2));
    let overlapping = rounds(1).iter().filter(|round| round.plans.len() > 1).count();
    assert!((20..180).contains(&overlapping), "{overlapping}");
}

fn many_plans(fault: Fault, nodes: usize) -> Vec<Plan> {
    (0..300).map(|seed| generate::plan(fault, nodes, &mut Dice::new(seed))).collect()
}

/// The nodes, links, disks and clients that a plan leaves broken when all its steps are done.
fn left_broken(plan: &Plan, nodes: usize) -> Vec<String> {
    let (mut down, mut still) = (vec![0_i32; nodes], vec![0_i32; nodes]);
    let (mut links, mut disks, mut looking) = (0, 0, 0);
    for step in &plan.steps {
        match &step.act {
            Act::Kill(rank) | Act::LosePower(rank, _) | Act::Terminate(rank) => down[*rank] += 1,
            Act::LetRun(rank) => down[*rank] -= 1,
            Act::Pause(rank) => still[*rank] += 1,
            Act::Resume(rank) => still[*rank] -= 1,
            Act::Lay { links: some, .. } => {
                assert!(!some.is_empty(), "{plan:?}");
                links += 1;
            }
            Act::LiftAll => links = 0,
            Act::BreakDisk(..) | Act::FillDisk(..) => disks += 1,
            Act::MendDisks => disks = 0,
            Act::Begin(..) => looking += 1,
            Act::Await => looking = 0,
            Act::Reset(_)
            | Act::ShiftClock(..)
            | Act::ShiftClocksBack
            | Act::Transfer { .. }
            | Act::Snapshot(_)
            | Act::Compact(_)
            | Act::Replace { .. }
            | Act::Wipe(_)
            | Act::LoseData(_)
            | Act::NoteLog(_)
            | Act::CompareLog(_)
            | Act::ReplaceCertificates(_)
            | Act::RevokeCertificates
            | Act::Flip { .. } => {}
        }
    }
    let mut left = Vec::new();
    left.extend((0..nodes).filter(|rank| down[*rank] != 0).map(|rank| format!("{rank} is down")));
    left.extend((0..nodes).filter(|rank| still[*rank] != 0).map(|rank| format!("{rank} is still")));
    left.extend((links > 0).then(|| "links".to_owned()));
    left.extend((disks > 0).then(|| "disks".to_owned()));
    left.extend((looking > 0).then(|| "clients".to_owned()));
    left
}

#[test]
fn each_plan_ends_with_all_whole() {
    for nodes in [3, 5] {
        for fault in Fault::ALL {
            for plan in many_plans(fault, nodes) {
                assert_eq!(plan.fault, fault);
                assert_eq!(left_broken(&plan, nodes), Vec::<String>::new(), "{plan:?}");
                let order: BTreeSet<_> = plan.order.iter().copied().collect();
                assert_eq!(order, (0..nodes).collect(), "each node has a rank");
                assert!((1..=nodes).contains(&plan.struck) && plan.count > 0, "{plan:?}");
                assert!(!plan.detail.is_empty() && plan.length() < Duration::from_secs(40), "{plan:?}");
                assert!(plan.steps.is_sorted_by_key(|step| step.after), "{plan:?}");
            }
        }
    }
}

#[test]
fn faults_do_what_their_names_say() {
    for nodes in [3, 5] {
        for (fault, struck) in [
            (named("kill-one"), 1),
            (named("kill-majority"), nodes / 2 + 1),
            (named("kill-all"), nodes),
            (named("power-loss-majority"), nodes / 2 + 1),
            (named("power-loss-all"), nodes),
        ] {
            assert!(many_plans(fault, nodes).iter().all(|plan| plan.struck == struck), "{fault:?}");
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
            assert!(plan.struck * 2 < nodes, "{plan:?}");
        }
    }
}

#[test]
fn faults_that_stand_alone_have_no_company() {
    let mut dice = Dice::new(5);
    let rounds: Vec<_> = (0..500).map(|_| draw_round(&Fault::ALL, 3, &mut dice)).collect();
    let alone = |round: &&Round| round.plans.iter().any(|(_, plan)| plan.fault.stands_alone());
    assert!(rounds.iter().filter(alone).all(|round| round.plans.len() == 1));
}

/// As long as a run is by default, with half as much time again for recoveries.
#[test]
fn twenty_runs_meet_each_fault() {
    for seed in [1, 1_000, 1_000_000] {
        let mut met = BTreeMap::<_, u64>::new();
        for run in 0..20 {
            let mut dice = Dice::new(seed + run);
            let mut time = Duration::ZERO;
            while time < Duration::from_secs(200) {
                let round = draw_round(&Fault::ALL, 3, &mut dice.fork());
                time += round.plans.iter().map(|(after, plan)| *after + plan.length()).max().unwrap();
                time += round.rest.unwrap_or(Duration::from_secs(2));
                for (_, plan) in round.plans {
                    *met.entry(plan.fault.name).or_default() += 1;
                }
            }
        }
        assert!(
            Fault::ALL.iter().all(|fault| met.get(fault.name).is_some_and(|times| *times > 1)),
            "{met:?}"
        );
    }
}

#[test]
fn what_was_acknowledged_is_on_no_node_that_runs_when_one_has_forgotten_it() {
    for nodes in [3, 5] {
        for plan in many_plans(named("wipe-same-id"), nodes) {
            let (mut runs, mut knows) = (vec![true; nodes], vec![true; nodes]);
            let mut is_met = false;
            for step in &plan.steps {
                if let Act::Kill(rank) = step.act {
                    runs[rank] = false;
                    // The others go on and write, if they are enough.
                    knows[rank] &= runs.iter().filter(|runs| **runs).count() <= nodes / 2;
                }
                if let Act::LetRun(rank) = step.act {
                    runs[rank] = true;
                }
                if let Act::LoseData(rank) = step.act {
                    knows[rank] = false;
                }
                let running = (0..nodes).filter(|rank| runs[*rank]);
                is_met |= running.clone().count() > nodes / 2 && running.clone().all(|rank| !knows[rank]);
            }
            assert!(is_met, "{plan:?}");
        }
    }
}

/// Compiles only if a run can be moved to another thread, as a runner's tasks are.
const _: fn(&mut Nemesis, &mut Cluster, &mut Dice) = |nemesis, cluster, dice| {
    fn may_move<T: Send>(_: T) {}
    may_move(nemesis.run(cluster, Instant::now(), dice));
};
