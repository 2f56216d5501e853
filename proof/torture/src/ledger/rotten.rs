//! Lines of the ledger for short runs in which bits flip.

use super::table::{Cells, Line, optional};

/// The heading of the table, and what it is about. Ledgers from before have none.
const TITLE: &str = "
## Flipped bits

Each line is a short run in which bits flipped in the files of one or two of three nodes. Nobody
mended anything, unless `kvorum status` named a command.

";

const HEADS: [&str; 8] =
    ["date", "commit", "seed", "damaged nodes", "flipped", "what followed", "seconds until whole", "verdict"];

/// A short run with flipped bits.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Rotten {
    /// When it began, such as `2026-01-31 12:00`.
    pub date: String,
    /// The commit of the nodes' program.
    pub commit: String,
    /// The seed of all choices.
    pub seed: u64,
    /// On how many nodes bits flipped.
    pub damaged: u64,
    /// Where.
    pub flipped: String,
    /// The events that followed.
    pub followed: String,
    /// Seconds until all nodes were whole again; none if they never were.
    pub mended_after: Option<u64>,
    /// Promises that were broken.
    pub broken: u64,
}

impl Line for Rotten {
    const TITLE: &str = TITLE;
    const HEADS: &[&str] = &HEADS;

    fn cells(&self) -> Vec<String> {
        vec![
            self.date.clone(),
            self.commit.clone(),
            self.seed.to_string(),
            self.damaged.to_string(),
            self.flipped.clone(),
            self.followed.clone(),
            optional(self.mended_after),
            if self.broken == 0 { "held".to_owned() } else { format!("{} broken", self.broken) },
        ]
    }

    fn parse(cells: &mut Cells<'_>) -> Result<Self, String> {
        Ok(Self {
            date: cells.text(),
            commit: cells.text(),
            seed: cells.number()?,
            damaged: cells.number()?,
            flipped: cells.text(),
            followed: cells.text(),
            mended_after: cells.optional()?,
            broken: super::verdict_count(&cells.text())?,
        })
    }
}
