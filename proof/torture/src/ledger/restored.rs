//! Rows of the ledger for restores out of the archives of runs.

use super::table::{Cell, Row};

/// The heading of the table, and what it is about. Ledgers from before have none.
const TITLE: &str = "
## Restores

Each line is a run whose cluster archived everything. Random moments were restored out of that while
faults went on and after them, and all keys compared with what had been there.

";

/// The restores of a run.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Restored {
    /// When the run began, such as `2026-01-31 12:00`.
    pub date: String,
    /// The commit of the nodes' program.
    pub commit: String,
    /// The seed of the run.
    pub seed: u64,
    /// Moments whose state was restored.
    pub moments: u64,
    /// Keys in all of these.
    pub keys: u64,
    /// Promises that were broken: a restore that failed, or another state than there had been.
    pub broken: u64,
}

impl Row for Restored {
    const TITLE: &str = TITLE;

    fn columns(&mut self) -> Vec<(&'static str, Cell<'_>)> {
        vec![
            ("date", Cell::Text(&mut self.date)),
            ("commit", Cell::Text(&mut self.commit)),
            ("seed", Cell::Number(&mut self.seed)),
            ("moments restored", Cell::Number(&mut self.moments)),
            ("keys compared", Cell::Number(&mut self.keys)),
            ("failed or different", Cell::Number(&mut self.broken)),
        ]
    }
}
