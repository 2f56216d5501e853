//! Counts of what a node was asked for.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use crate::error::Error;
use crate::metrics::{Counter, Histogram};

/// Counts of what was asked for; they only go up.
#[derive(Debug, Default)]
pub(super) struct RequestCounters {
    pub(super) writes: Counter,
    pub(super) write_times: Histogram,
    pub(super) write_failures: Failures,
    pub(super) txns: Counter,
}

/// How many writes failed, by the stable code of their error.
#[derive(Debug, Default)]
pub(super) struct Failures(Mutex<BTreeMap<&'static str, u64>>);

impl Failures {
    pub(super) fn add(&self, error: &Error) {
        *self.0.lock().entry(error.code()).or_default() += 1;
    }

    /// All codes that there were, and those of the cluster's own troubles in any case:
    /// only of a figure that was there before does a scraper see the first increase.
    pub(super) fn read(&self) -> BTreeMap<&'static str, u64> {
        let mut counts: BTreeMap<_, _> = TROUBLES.into_iter().map(|code| (code, 0)).collect();
        counts.extend(self.0.lock().iter());
        counts
    }

    /// The count of those that were not the clients' fault.
    pub(super) fn troubles(&self) -> u64 {
        let counts = self.0.lock();
        TROUBLES.iter().filter_map(|code| counts.get(code)).sum()
    }
}

/// The codes of writes that were in order, and that the cluster did not carry out or does
/// not know the fate of.
const TROUBLES: [&str; 6] =
    ["internal", "no_space", "not_leader", "outcome_unknown", "overloaded", "unavailable"];

impl RequestCounters {
    /// Counts a write that was refused before it began.
    pub(super) fn refuse_write(&self, refusal: &Error) {
        self.writes.increment();
        self.write_failures.add(refusal);
    }
}
