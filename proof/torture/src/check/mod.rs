//! The checkers: is what clients were told one story?
//!
//! Each looks at a [`History`] in its own way, so that one lie usually shows in several.
//! None knows which faults there were. All of them are near-linear in the length of the
//! history, but for the searches of `wgl` and the smallest parts of what they find,
//! which are bounded: what was given up is counted.
//!
//! The form that a run must have for them is written down in [`crate::history`]. Besides,
//! the bank opens with one transaction that sets all accounts, and keys of the seed's
//! calls and registers with a lease are left to the checkers that can judge them.

mod append;
mod attribute_writes;
mod bank;
mod elements;
mod event_order;
mod final_state;
mod graph;
mod linearizability;
mod lock;
mod realtime_bounds;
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
use event_order::Truth;

/// Judges what nodes hold by the acknowledged writes alone: where a cluster was made anew of what was left,
/// watchers did not see the end.
pub fn check_holdings(history: &History) -> Verdict {
    let mut verdict = Verdict::default();
    final_state::check(history, &mut verdict);
    verdict
}

/// Judges a run by all checkers.
pub fn check(history: &History) -> Verdict {
    let mut verdict = Verdict::default();
    verdict.count("history.operations", history.operations.len() as u64);
    let truth = Truth::gather(history, &mut verdict);
    truth.check(history, &mut verdict);
    revision::check(history, &truth, &mut verdict);
    register::check(history, &mut verdict);
    append::check(history, &mut verdict);
    bank::check(history, &truth, &mut verdict);
    lock::check(history, &truth, &mut verdict);
    watch::check(history, &truth, &mut verdict);
    final_state::check(history, &mut verdict);
    restores::check(history, &truth, &mut verdict);
    verdict
}
