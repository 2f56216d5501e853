//! Checker results.
//!
//! Only the first problems of each checker are kept and the rest are counted, so that a badly broken run
//! still yields a readable report.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

/// Maximum problems kept per checker; further ones are only counted.
const MAX_KEPT_PROBLEMS: u64 = 50;

/// One detected violation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// The checker, such as `revision`.
    pub check: String,
    /// The kind of violation, such as `stale-read`.
    pub kind: String,
    /// A one-sentence description.
    pub text: String,
    /// The affected key, if any.
    pub key: Option<String>,
    /// The conflicting operations, as indexes into the history.
    pub operations: Vec<usize>,
}

impl fmt::Display for Problem {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}/{}: {}", self.check, self.kind, self.text)?;
        if !self.operations.is_empty() {
            write!(out, " (operations {:?})", self.operations)?;
        }
        Ok(())
    }
}

/// The problems that the checkers found, and how much they checked.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verdict {
    /// The first problems of each checker.
    pub problems: Vec<Problem>,
    /// Coverage counters named `checker.item`, which expose a vacuous pass. `checker.problems` counts all
    /// problems, including those not kept.
    pub counts: BTreeMap<String, u64>,
}

impl Verdict {
    /// Returns whether no violation was found.
    pub fn passed(&self) -> bool {
        self.problems.is_empty()
    }

    /// Returns the value of the counter `name`.
    pub fn counted(&self, name: &str) -> u64 {
        self.counts.get(name).copied().unwrap_or_default()
    }

    /// Adds to the counter `name`.
    pub(super) fn count(&mut self, name: &str, amount: u64) {
        match self.counts.get_mut(name) {
            Some(count) => *count += amount,
            None => drop(self.counts.insert(name.to_owned(), amount)),
        }
    }

    /// Records a problem, or only counts it if the checker has reached its limit.
    pub(super) fn problem(
        &mut self,
        (check, kind): (&str, &str),
        key: Option<&str>,
        operations: &[usize],
        text: impl FnOnce() -> String,
    ) {
        let counter = format!("{check}.problems");
        self.count(&counter, 1);
        if self.counted(&counter) > MAX_KEPT_PROBLEMS {
            return;
        }
        self.problems.push(Problem {
            check: check.to_owned(),
            kind: kind.to_owned(),
            text: text(),
            key: key.map(str::to_owned),
            operations: operations.to_vec(),
        });
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.passed() {
            writeln!(out, "no contradiction found")?;
        }
        for problem in &self.problems {
            writeln!(out, "{problem}")?;
        }
        for (name, count) in &self.counts {
            writeln!(out, "{name}: {count}")?;
        }
        Ok(())
    }
}
