//! Lines of the ledger for restores out of the archives of runs.

use super::{cells, row};

/// The heading of the table, and what it is about. Ledgers from before have none.
pub(super) const TITLE: &str = "
## Restores

Each line is a run whose cluster archived everything. Random moments were restored out of that while
faults went on and after them, and all keys compared with what had been there.

";

pub(super) const HEADS: [&str; 6] =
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

impl Restored {
    pub(super) fn line(&self) -> String {
        let mut cells = vec![self.date.clone(), self.commit.clone()];
        cells.extend([self.seed, self.moments, self.keys, self.broken].map(|number| number.to_string()));
        row(&cells)
    }

    pub(super) fn parse(line: &str) -> Result<Self, String> {
        let [date, commit, numbers @ ..] = cells::<{ HEADS.len() }>(line)?;
        let mut numbers = HEADS.into_iter().skip(2).zip(numbers);
        let mut next = || {
            let (head, cell) = numbers.next().unwrap_or_default();
            cell.parse::<u64>().map_err(|_| format!("{head} is {cell:?}"))
        };
        Ok(Self {
            date: date.to_owned(),
            commit: commit.to_owned(),
            seed: next()?,
            moments: next()?,
            keys: next()?,
            broken: next()?,
        })
    }
}
