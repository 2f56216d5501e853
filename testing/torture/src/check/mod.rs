//! History checkers: verify that all responses are consistent with a single execution.
//!
//! Each checker examines a [`History`] independently, so one violation usually shows up in several. None
//! knows which faults were injected. All are near-linear in the length of the history, except for the
//! linearizability search and the shrinking of its counterexamples. Those are bounded, and abandoned searches
//! are counted.
//!
//! [`crate::history`] documents the structure that the checkers require of a run. In addition, the bank is
//! opened by one transaction that sets all accounts, and base API keys and leased registers are left to the
//! checkers that can handle them.

mod append;
mod attribute_writes;
mod bank;
mod compaction;
mod elements;
mod final_state;
mod graph;
mod lease;
mod linearizability;
mod lock;
mod range;
mod realtime_bounds;
mod reference_order;
mod register;
mod restores;
mod revision;
mod shrink;
mod txn_response;
mod verdict;
mod watch;

#[cfg(test)]
mod tests;

pub use verdict::{Problem, Verdict};

use crate::history::History;
use reference_order::EventOrder;

/// Checks the nodes' final states against the acknowledged writes only. For use after disaster recovery,
/// where the watchers did not see the end of the history.
pub fn check_final_states(history: &History) -> Verdict {
    let mut verdict = Verdict::default();
    final_state::check(history, &mut verdict);
    verdict
}

/// Runs all checkers on a history.
pub fn check(history: &History) -> Verdict {
    let mut verdict = Verdict::default();
    verdict.count("history.operations", history.operations.len() as u64);
    let order = EventOrder::from_history(history, &mut verdict);
    order.check(history, &mut verdict);
    let floors = revision::check(history, &order, &mut verdict);
    range::check(history, &order, &floors, &mut verdict);
    compaction::check(history, &floors, &mut verdict);
    lease::check(history, &order, &mut verdict);
    register::check(history, &mut verdict);
    append::check(history, &mut verdict);
    bank::check(history, &order, &mut verdict);
    lock::check(history, &order, &mut verdict);
    watch::check(history, &order, &mut verdict);
    final_state::check(history, &mut verdict);
    restores::check(history, &order, &mut verdict);
    verdict
}
