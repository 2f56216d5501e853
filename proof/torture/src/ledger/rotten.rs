//! Rows of the ledger for short runs in which bits flip.

use super::table::{Cell, Row};

/// The heading of the table, and what it is about. Ledgers from before have none.
const TITLE: &str = "
## Flipped bits

Each line is a short run in which bits flipped in the files of one or two of three nodes. Nobody
mended anything, unless `kvorum status` named a command.

";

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

impl Row for Rotten {
    const TITLE: &str = TITLE;

    fn columns(&mut self) -> Vec<(&'static str, Cell<'_>)> {
        vec![
            ("date", Cell::Text(&mut self.date)),
            ("commit", Cell::Text(&mut self.commit)),
            ("seed", Cell::Number(&mut self.seed)),
            ("damaged nodes", Cell::Number(&mut self.damaged)),
            ("flipped", Cell::Text(&mut self.flipped)),
            ("what followed", Cell::Text(&mut self.followed)),
            ("seconds until whole", Cell::OptionalNumber(&mut self.mended_after)),
            ("verdict", Cell::Broken(&mut self.broken)),
        ]
    }
}
