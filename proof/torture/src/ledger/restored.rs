//! Lines of the ledger for restores out of the archives of runs.

use super::table::{Cells, Line};

/// The heading of the table, and what it is about. Ledgers from before have none.
const TITLE: &str = "
## Restores

Each line is a run whose cluster archived everything. Random moments were restored out of that while
faults went on and after them, and all keys compared with what had been there.

";

const HEADS: [&str; 6] =
    ["date", "commit", "seed", "moments restored", "keys compared", "failed or different"];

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

impl Line for Restored {
    const TITLE: &str = TITLE;
    const HEADS: &[&str] = &HEADS;

    fn cells(&self) -> Vec<String> {
        let numbers = [self.seed, self.moments, self.keys, self.broken];
        [self.date.clone(), self.commit.clone()]
            .into_iter()
            .chain(numbers.map(|number| number.to_string()))
            .collect()
    }

    fn parse(cells: &mut Cells<'_>) -> Result<Self, String> {
        Ok(Self {
            date: cells.text(),
            commit: cells.text(),
            seed: cells.number()?,
            moments: cells.number()?,
            keys: cells.number()?,
            broken: cells.number()?,
        })
    }
}
