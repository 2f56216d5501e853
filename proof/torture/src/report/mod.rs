//! One page that shows a run to people: what was done to the cluster, what clients were told
//! meanwhile, and what the checkers say of it.
//!
//! The page needs nothing but itself: no network, no fonts, no files. It is the same for every run but for
//! the JSON in it, out of which `page.js` draws it. Nothing here judges.

mod format;
mod problem;
mod stats;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use serde_json::json;

use self::stats::{Figures, Workload};
pub use self::stats::{Recovery, Spread, recoveries, spread};
use crate::history::{History, Nanos};
use crate::timeline::Mishap;

/// The facts about a run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Run {
    /// The commit of the nodes' program.
    pub commit: String,
    /// When it began, as it is to be read.
    pub date: String,
    /// How many nodes there were.
    pub nodes: usize,
    /// The seed of all choices.
    pub seed: u64,
    /// How long clients worked.
    pub duration: Nanos,
    /// The command that repeats it.
    pub command: String,
    /// The mistake that was built into the nodes on purpose, if any.
    pub mutant: Option<String>,
}

/// The verdict of the checkers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verdict {
    /// Every promise that was broken.
    pub problems: Vec<Problem>,
    /// The checks that were made at all.
    pub checks: Vec<Check>,
}

/// A promise that was broken.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// The checker that found it.
    pub check: String,
    /// The problem, for people.
    pub text: String,
    /// The key that it is about, if it is about one.
    pub key: Option<String>,
    /// Places in [`History::operations`] that show it; as few as possible.
    pub operations: Vec<usize>,
}

/// A checker, and how much it looked at.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Check {
    /// Its name.
    pub name: String,
    /// How many things it looked at.
    pub checked: u64,
    /// The unit of that count, such as `operations`.
    pub unit: String,
    /// How many problems it found.
    pub problems: u64,
}

/// The page of a run.
pub fn page(run: &Run, history: &History, mishaps: &[Mishap], verdict: &Verdict) -> String {
    let problems = verdict.problems.iter().map(|problem| problem::with_calls(problem, history));
    let data = json!({
        "run": run,
        // A number of JavaScript does not hold every seed.
        "seed": run.seed.to_string(),
        "problems": problems.collect::<Vec<_>>(),
        "checks": verdict.checks,
        "mishaps": mishaps,
        "kinds": mishaps.iter().map(|mishap| mishap.kind).collect::<BTreeSet<_>>(),
        "workloads": Workload::ALL,
        "figures": Figures::of(history, mishaps, run.duration),
    });
    format!(
        include_str!("page.html"),
        style = include_str!("page.css"),
        script = include_str!("page.js"),
        // Words of nodes and checkers come from outside, and none may end the element in which they stand.
        data = data.to_string().replace('<', "\\u003c"),
    )
}
