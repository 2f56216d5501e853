//! HTML report of a run: the injected faults, the clients' results over time, and the checkers' verdict.
//!
//! The page is self-contained: no network, fonts or other files. It is identical for every run except for the
//! embedded JSON, which `page.js` renders. This module does no checking.

mod format;
mod problem;
mod stats;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use serde_json::json;

pub use self::stats::{Recovery, Spread, recoveries, spread};
use self::stats::{RunStats, Workload};
use crate::history::{History, Nanos};
use crate::timeline::FaultRecord;

/// Metadata of a run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunMetadata {
    /// The commit of the server.
    pub commit: String,
    /// The start date, formatted for display.
    pub date: String,
    /// Number of nodes.
    pub nodes: usize,
    /// The seed of all random choices.
    pub seed: u64,
    /// Duration of the workload.
    pub duration: Nanos,
    /// The command that reproduces the run.
    pub command: String,
    /// The mutant that was activated in the nodes, if any.
    pub mutant: Option<String>,
}

/// The verdict of the checkers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verdict {
    /// All violations.
    pub problems: Vec<Problem>,
    /// The checks that were run.
    pub checks: Vec<Check>,
}

/// A violated guarantee.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// The checker that found it.
    pub check: String,
    /// Human-readable description.
    pub text: String,
    /// The affected key, if any.
    pub key: Option<String>,
    /// Indexes into [`History::operations`] of a minimal set that demonstrates it.
    pub operations: Vec<usize>,
}

/// A checker and its coverage.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Check {
    /// Its name.
    pub name: String,
    /// Number of items checked.
    pub checked: u64,
    /// The unit of that count, such as `operations`.
    pub unit: String,
    /// Number of problems found.
    pub problems: u64,
}

/// Renders the report page of a run.
pub fn page(
    run: &RunMetadata,
    history: &History,
    fault_records: &[FaultRecord],
    verdict: &Verdict,
) -> String {
    let problems = verdict.problems.iter().map(|problem| problem::with_operations(problem, history));
    let data = json!({
        "run": run,
        // As a string, because a JavaScript number cannot represent every seed.
        "seed": run.seed.to_string(),
        "problems": problems.collect::<Vec<_>>(),
        "checks": verdict.checks,
        "fault_records": fault_records,
        "kinds": fault_records.iter().map(|fault_record| fault_record.kind).collect::<BTreeSet<_>>(),
        "workloads": Workload::ALL,
        "stats": RunStats::new(history, fault_records, run.duration),
    });
    format!(
        include_str!("page.html"),
        style = include_str!("page.css"),
        script = include_str!("page.js"),
        // Text from nodes and checkers is untrusted, and must not be able to close the `<script>` element.
        data = data.to_string().replace('<', "\\u003c"),
    )
}
