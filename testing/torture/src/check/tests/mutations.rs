//! Mutation tests: a random valid history with one random violation must never pass.

use kvorum_harness::rng::SeededRng;
use proptest::prelude::*;

use super::check;
use super::mutators::{
    diverged_node, drop_revision, duplicate_revision, early_header, early_progress, failed_write,
    forge_event, lose_event, lost_key, other_value, overlapping_lock, reorder_messages, repeat_message,
    split_revision, stale_base_read, stale_fencing_token, stale_read, swap_reads, time_travel,
    truncated_list, wrong_compare, wrong_delete, wrong_total,
};
use super::simulated::simulate;
use crate::history::History;

/// Injects a violation, or returns `None` if the history offers no opportunity.
type Mutator = fn(&mut History, &mut SeededRng) -> Option<()>;

const MUTATIONS: [(&str, Mutator); 23] = [
    ("missing revision", drop_revision),
    ("stale read", stale_read),
    ("swapped reads", swap_reads),
    ("duplicate revision", duplicate_revision),
    ("lost event", lose_event),
    ("reordered messages", reorder_messages),
    ("repeated message", repeat_message),
    ("split revision", split_revision),
    ("early progress notification", early_progress),
    ("header ahead of its events", early_header),
    ("forged event", forge_event),
    ("wrong bank total", wrong_total),
    ("overlapping lock holds", overlapping_lock),
    ("stale fencing token", stale_fencing_token),
    ("diverged node", diverged_node),
    ("key lost on all nodes", lost_key),
    ("committed write reported as failed", failed_write),
    ("write of another value", other_value),
    ("stale base API read", stale_base_read),
    ("impossible compare", wrong_compare),
    ("write after its effect", time_travel),
    ("truncated list", truncated_list),
    ("wrong delete count", wrong_delete),
];

/// Applies mutation number `position`. Returns its name and the mutated history, or `None` if it does not
/// apply.
fn mutate(history: &History, position: usize, seed: u64) -> Option<(&'static str, History)> {
    let (name, mutate) = MUTATIONS[position];
    let mut mutated = history.clone();
    let applied = mutate(&mut mutated, &mut SeededRng::new(seed));
    (applied.is_some() && mutated != *history).then_some((name, mutated))
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn mutated_history_never_passes(seed in any::<u64>(), calls in 60..300_usize, clients in 2..7_usize) {
        let history = simulate(seed, calls, clients, 3);
        for position in 0..MUTATIONS.len() {
            if let Some((name, mutated)) = mutate(&history, position, seed) {
                let verdict = check(&mutated);
                prop_assert!(!verdict.passed(), "{name} was not detected");
            }
        }
    }
}

#[test]
fn mutations_are_detected_by_independent_checkers() {
    let histories: Vec<History> = (0..8).map(|seed| simulate(seed, 400, 5, 3)).collect();
    for (name, checkers) in [
        ("stale base API read", ["revision", "wgl"]),
        ("stale read", ["revision", "wgl"]),
        ("truncated list", ["revision", "append"]),
        ("key lost on all nodes", ["truth", "finals"]),
        ("overlapping lock holds", ["lock", "lock"]),
        ("missing revision", ["truth", "revision"]),
        ("committed write reported as failed", ["revision", "wgl"]),
        ("committed write reported as failed", ["revision", "append"]),
        ("wrong bank total", ["revision", "bank"]),
    ] {
        let position = MUTATIONS.iter().position(|(other, _)| *other == name).expect("the mutation exists");
        for checker in checkers {
            let mut mutated =
                histories.iter().zip(0..).filter_map(|(history, seed)| mutate(history, position, seed));
            let found = |(_, mutated): (_, History)| {
                check(&mutated).problems.iter().any(|problem| problem.check == checker)
            };
            assert!(mutated.any(found), "{checker} never detected {name}");
        }
    }
}

#[test]
fn every_mutation_is_applicable() {
    let histories: Vec<History> = (0..6).map(|seed| simulate(seed, 400, 5, 3)).collect();
    for (position, (name, _)) in MUTATIONS.iter().enumerate() {
        let applied = histories.iter().filter_map(|history| mutate(history, position, 3)).count();
        assert!(applied >= 3, "{name} was applied only {applied} times");
    }
}
