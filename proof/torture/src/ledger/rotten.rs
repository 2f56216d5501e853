//! Lines of the ledger for short runs in which bits flip.

use super::{NOTHING, cells, row};

/// The heading of the table, and what it is about. Ledgers from before have none.
pub(super) const TITLE: &str = "
## Flipped bits

Each line is a short run in which bits flipped in the files of one or two of three nodes. Nobody
mended anything, unless `kvorum status` named a command.

";

pub(super) const HEADS: [&str; 8] =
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

impl Rotten {
    pub(super) fn line(&self) -> String {
        row(&[
            self.date.clone(),
            self.commit.clone(),
            self.seed.to_string(),
            self.damaged.to_string(),
            self.flipped.clone(),
            self.followed.clone(),
            self.mended_after.map_or_else(|| NOTHING.to_owned(), |seconds| seconds.to_string()),
            if self.broken == 0 { "held".to_owned() } else { format!("{} broken", self.broken) },
        ])
    }

    pub(super) fn parse(line: &str) -> Result<Self, String> {
        let [date, commit, seed, damaged, flipped, followed, seconds, verdict] =
            cells::<{ HEADS.len() }>(line)?;
        let number = |head: &str, cell: &str| cell.parse::<u64>().map_err(|_| format!("{head} is {cell:?}"));
        Ok(Self {
            date: date.to_owned(),
            commit: commit.to_owned(),
            seed: number("seed", seed)?,
            damaged: number("damaged nodes", damaged)?,
            flipped: flipped.to_owned(),
            followed: followed.to_owned(),
            mended_after: match seconds {
                NOTHING => None,
                _ => Some(number("seconds until whole", seconds)?),
            },
            broken: super::verdict_count(verdict)?,
        })
    }
}
