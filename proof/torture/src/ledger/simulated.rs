//! Rows of the ledger for simulated clusters.

use super::table::{Cell, Row};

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

impl Row for Simulated {
    const TITLE: &str = "\n## Simulated clusters\n\n";

    fn columns(&mut self) -> Vec<(&'static str, Cell<'_>)> {
        vec![
            ("date", Cell::Text(&mut self.date)),
            ("commit", Cell::Text(&mut self.commit)),
            ("first seed", Cell::Number(&mut self.from)),
            ("seeds", Cell::Number(&mut self.seeds)),
            ("simulated seconds", Cell::Number(&mut self.seconds)),
            ("steps of tasks", Cell::Number(&mut self.steps)),
            ("operations told", Cell::Number(&mut self.operations)),
            ("operations unknown", Cell::Number(&mut self.unknown)),
            ("seeds with a broken promise", Cell::Number(&mut self.broken)),
        ]
    }
}
