//! Lines of the ledger for simulated clusters.

use super::table::{Cells, Line};

/// The heading of the table.
const TITLE: &str = "\n## Simulated clusters\n\n";

const HEADS: [&str; 9] = [
    "date",
    "commit",
    "first seed",
    "seeds",
    "simulated seconds",
    "steps of tasks",
    "operations told",
    "operations unknown",
    "seeds with a broken promise",
];

/// Many seeds of the simulation, one after the other.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Simulated {
    /// When they began, such as `2026-01-31 12:00`.
    pub date: String,
    /// The commit of the nodes' code.
    pub commit: String,
    /// The first seed.
    pub from: u64,
    /// How many.
    pub seeds: u64,
    /// How much time passed in all of them.
    pub seconds: u64,
    /// How often a task took a step.
    pub steps: u64,
    /// Operations whose outcome is known.
    pub operations: u64,
    /// Operations whose outcome is unknown.
    pub unknown: u64,
    /// Seeds in which a promise was broken.
    pub broken: u64,
}

impl Line for Simulated {
    const TITLE: &str = TITLE;
    const HEADS: &[&str] = &HEADS;

    fn cells(&self) -> Vec<String> {
        let numbers =
            [self.from, self.seeds, self.seconds, self.steps, self.operations, self.unknown, self.broken];
        [self.date.clone(), self.commit.clone()]
            .into_iter()
            .chain(numbers.map(|number| number.to_string()))
            .collect()
    }

    fn parse(cells: &mut Cells<'_>) -> Result<Self, String> {
        Ok(Self {
            date: cells.text(),
            commit: cells.text(),
            from: cells.number()?,
            seeds: cells.number()?,
            seconds: cells.number()?,
            steps: cells.number()?,
            operations: cells.number()?,
            unknown: cells.number()?,
            broken: cells.number()?,
        })
    }
}
