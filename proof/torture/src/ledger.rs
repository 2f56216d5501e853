//! The list of all runs, as a table that people read: one line a run, totals on top.
//!
//! The whole file is generated. Before a line is added, the file is read and written again; if
//! that does not give the same text, somebody or something has changed it, and it is left
//! alone: a ledger that repairs itself proves nothing.

use std::fmt::Write as _;
use std::path::Path;

pub use self::restored::Restored;
pub use self::rotten::Rotten;
pub use self::simulated::Simulated;
use anyhow::{Context as _, Result, anyhow};

use self::table::{Cell, Row, optional};
use crate::timeline::Kind;

mod restored;
mod rotten;
mod simulated;
mod table;

/// The place of the ledger, from the top of the repository.
pub const PATH: &str = "docs/reliability-ledger.md";

const INTRO: &str = "# Reliability ledger

Each line of runs is one of `kvorum-torture`: real nodes under injected faults, and checkers of all
that clients were told. A run with a mutant has a mistake built into the nodes on purpose, which it
must find; it counts in no total but its own. Each line of simulated clusters is many seeds of the
simulation. This file is generated and refuses to be edited.
";

/// The kinds of faults, and the heads of their columns.
pub const KINDS: [(Kind, &str); 14] = [
    (Kind::Kill, "kill"),
    (Kind::PowerLoss, "power loss"),
    (Kind::Partition, "partition"),
    (Kind::PartialPartition, "partial partition"),
    (Kind::BadLink, "bad link"),
    (Kind::Pause, "pause"),
    (Kind::Disk, "disk"),
    (Kind::Clock, "clock"),
    (Kind::Membership, "membership"),
    (Kind::BitFlip, "bit flip"),
    (Kind::Restart, "restart"),
    (Kind::Transfer, "transfer"),
    (Kind::Maintenance, "maintenance"),
    (Kind::Load, "load"),
];

/// A run.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Entry {
    /// When it began, such as `2026-01-31 12:00`.
    pub date: String,
    /// The commit of the nodes' program.
    pub commit: String,
    /// How many nodes there were.
    pub nodes: u64,
    /// The seed of all choices.
    pub seed: u64,
    /// How long clients worked.
    pub seconds: u64,
    /// How often each kind of fault struck, in the order of [`KINDS`].
    pub faults: [u64; KINDS.len()],
    /// Calls that were checked.
    pub operations: u64,
    /// Calls whose outcome was unknown.
    pub unknown: u64,
    /// Promises that were broken.
    pub problems: u64,
    /// Milliseconds from the kill of a leader to the first acknowledged write that began
    /// after it: the median.
    pub recovery_median: Option<u64>,
    /// The largest of them.
    pub recovery_largest: Option<u64>,
    /// The mistake that was built in on purpose.
    pub mutant: Option<String>,
}

/// All runs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Ledger {
    /// In the order in which they were added.
    pub entries: Vec<Entry>,
    /// The restores of runs.
    pub restored: Vec<Restored>,
    /// Short runs with flipped bits.
    pub rotten: Vec<Rotten>,
    /// The same of simulated clusters.
    pub simulated: Vec<Simulated>,
}

/// Adds a run to the ledger at `path`, which need not exist.
///
/// # Errors
/// When the run does not fit, or the file is damaged or can't be written; it is then as it
/// was before.
pub fn append(path: &Path, mut entry: Entry) -> Result<Ledger> {
    table::check(&mut entry)?;
    update(path, |ledger| ledger.entries.push(entry))
}

/// Adds the restores of a run, as [`append`] does.
///
/// # Errors
/// As there.
pub fn append_restored(path: &Path, mut entry: Restored) -> Result<Ledger> {
    table::check(&mut entry)?;
    update(path, |ledger| ledger.restored.push(entry))
}

/// Adds a short run with flipped bits, as [`append`] does.
///
/// # Errors
/// As there.
pub fn append_rotten(path: &Path, mut entry: Rotten) -> Result<Ledger> {
    table::check(&mut entry)?;
    update(path, |ledger| ledger.rotten.push(entry))
}

/// Adds simulated clusters, as [`append`] does.
///
/// # Errors
/// As there.
pub fn append_simulated(path: &Path, mut entry: Simulated) -> Result<Ledger> {
    table::check(&mut entry)?;
    update(path, |ledger| ledger.simulated.push(entry))
}

/// Adds all that another ledger holds, as if it had been added here.
///
/// # Errors
/// As [`append`], and when the other one can't be read.
pub fn merge(path: &Path, other: &Path) -> Result<Ledger> {
    let more = Ledger::load(other)?;
    update(path, |ledger| {
        ledger.entries.extend(more.entries);
        ledger.restored.extend(more.restored);
        ledger.rotten.extend(more.rotten);
        ledger.simulated.extend(more.simulated);
        // Runs on several machines, or at once, are read best in the order of time.
        ledger.entries.sort_by(|one, other| one.date.cmp(&other.date));
        ledger.restored.sort_by(|one, other| one.date.cmp(&other.date));
        ledger.rotten.sort_by(|one, other| one.date.cmp(&other.date));
        ledger.simulated.sort_by(|one, other| one.date.cmp(&other.date));
    })
}

/// The date and time of day, of Greenwich, as an entry has it.
///
/// # Errors
/// When the system's `date` can't be asked.
pub fn date() -> std::io::Result<String> {
    let output = std::process::Command::new("date").args(["-u", "+%Y-%m-%d %H:%M"]).output()?;
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

impl Row for Entry {
    const TITLE: &str = "\n## Runs\n\n";

    fn columns(&mut self) -> Vec<(&'static str, Cell<'_>)> {
        let verdict = if self.mutant.is_some() { Cell::Caught } else { Cell::Broken };
        let mut columns = vec![
            ("date", Cell::Text(&mut self.date)),
            ("commit", Cell::Text(&mut self.commit)),
            ("nodes", Cell::Number(&mut self.nodes)),
            ("seed", Cell::Number(&mut self.seed)),
            ("seconds", Cell::Number(&mut self.seconds)),
        ];
        columns.extend(
            KINDS.iter().zip(&mut self.faults).map(|((_, head), count)| (*head, Cell::Number(count))),
        );
        columns.extend([
            ("operations", Cell::Number(&mut self.operations)),
            ("unknown", Cell::Number(&mut self.unknown)),
            ("verdict", verdict(&mut self.problems)),
            ("recovery median ms", Cell::OptionalNumber(&mut self.recovery_median)),
            ("recovery largest ms", Cell::OptionalNumber(&mut self.recovery_largest)),
            ("mutant", Cell::OptionalText(&mut self.mutant)),
        ]);
        columns
    }
}

/// The table of short runs with flipped bits, by itself.
pub fn rotten_table(entries: &[Rotten]) -> String {
    table::write(entries)
}

/// Reads the ledger at `path`, changes it and writes it again.
fn update(path: &Path, change: impl FnOnce(&mut Ledger)) -> Result<Ledger> {
    let mut ledger = Ledger::load(path)?;
    change(&mut ledger);
    ledger.save(path)?;
    Ok(ledger)
}

impl Ledger {
    /// Reads a ledger; one that does not exist is empty.
    ///
    /// # Errors
    /// When it can't be read, or is not as it was written.
    pub fn load(path: &Path) -> Result<Self> {
        let text = match std::fs::read_to_string(path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Self::default()),
            read => read.with_context(|| format!("cannot read {}", path.display()))?,
        };
        Self::parse(&text).map_err(|(line, reason)| {
            let advice = "the ledger was damaged or edited, so nothing was written: restore it";
            anyhow!("{}, line {line}: {reason}; {advice}", path.display())
        })
    }

    fn save(&self, path: &Path) -> Result<()> {
        // So that a run that is broken off leaves a whole file.
        let draft = path.with_extension("md.new");

        std::fs::write(&draft, self.render()).with_context(|| format!("cannot write {}", draft.display()))?;
        std::fs::rename(&draft, path).with_context(|| format!("cannot replace {}", path.display()))
    }

    /// The text of the file.
    pub fn render(&self) -> String {
        let mut text = String::from(INTRO);
        self.render_totals(&mut text);
        text.extend([Entry::TITLE, &table::write(&self.entries)]);
        text.extend([
            table::section(&self.restored),
            table::section(&self.rotten),
            table::section(&self.simulated),
        ]);
        text
    }

    fn render_totals(&self, text: &mut String) {
        let runs: Vec<_> = self.entries.iter().filter(|entry| entry.mutant.is_none()).collect();
        let mutants: Vec<_> = self.entries.iter().filter(|entry| entry.mutant.is_some()).collect();
        let sum = |of: fn(&Entry) -> u64| runs.iter().map(|entry| of(entry)).sum::<u64>();
        let seconds = sum(|entry| entry.seconds);
        let faults = |place: usize| runs.iter().filter_map(|entry| entry.faults.get(place)).sum::<u64>();
        let kinds = KINDS.map(|(_, head)| format!("of these: {head}"));
        let held = runs.iter().filter(|entry| entry.problems == 0).count();
        let caught = mutants.iter().filter(|entry| entry.problems > 0).count();
        let largest = runs.iter().filter_map(|entry| entry.recovery_largest).max();
        let mut medians: Vec<_> = runs.iter().filter_map(|entry| entry.recovery_median).collect();
        medians.sort_unstable();
        let millis = |time: Option<u64>| optional(time.map(|time| format!("{} ms", grouped(time))));
        let mut lines = vec![
            ("Runs", grouped(runs.len() as u64)),
            ("Runs in which every promise held", grouped(held as u64)),
            (
                "Time under faults",
                format!("{} h {} min {} s", seconds / 3_600, seconds % 3_600 / 60, seconds % 60),
            ),
            ("Operations checked", grouped(sum(|entry| entry.operations))),
            ("Operations of unknown outcome", grouped(sum(|entry| entry.unknown))),
            ("Promises broken", grouped(sum(|entry| entry.problems))),
            ("Faults", grouped(sum(|entry| entry.faults.iter().sum()))),
        ];
        lines.extend(kinds.iter().enumerate().map(|(place, name)| (name.as_str(), grouped(faults(place)))));
        lines.extend([
            (
                "Recovery after a leader's kill, median of the runs' medians",
                millis(medians.get(medians.len() / 2).copied()),
            ),
            ("Recovery after a leader's kill, largest", millis(largest)),
            ("Runs with a mutant that was caught", format!("{caught} of {}", mutants.len())),
            ("Simulated seeds", grouped(self.simulated.iter().map(|entry| entry.seeds).sum())),
            (
                "Simulated seeds in which a promise was broken",
                grouped(self.simulated.iter().map(|entry| entry.broken).sum()),
            ),
        ]);
        if !self.restored.is_empty() {
            let sum = |of: fn(&Restored) -> u64| grouped(self.restored.iter().map(of).sum());
            lines.extend([
                ("Moments restored and compared", sum(|entry| entry.moments)),
                ("Restores that failed or gave something else", sum(|entry| entry.broken)),
            ]);
        }
        if !self.rotten.is_empty() {
            let held = self.rotten.iter().filter(|entry| entry.broken == 0).count();
            lines.extend([
                ("Short runs with flipped bits", grouped(self.rotten.len() as u64)),
                ("Short runs with flipped bits in which every promise held", grouped(held as u64)),
            ]);
        }
        text.push_str("\n## Totals\n\n| what | total |\n| --- | --- |\n");
        for (name, value) in lines {
            writeln!(text, "| {name} | {value} |").expect("a string takes everything");
        }
    }

    /// Reads the text of a file.
    ///
    /// # Errors
    /// The first line that is not as it was written, counted from 1, and what is wrong.
    fn parse(text: &str) -> Result<Self, (usize, String)> {
        let ledger = Self {
            entries: table::read(text)?.ok_or_else(|| (1, "the table of runs is missing".to_owned()))?,
            restored: table::read(text)?.unwrap_or_default(),
            rotten: table::read(text)?.unwrap_or_default(),
            simulated: table::read(text)?.unwrap_or_default(),
        };
        let expected = ledger.render();
        if expected == text {
            return Ok(ledger);
        }
        let same =
            expected.lines().zip(text.lines()).take_while(|(expected, found)| expected == found).count();
        let wanted = expected.lines().nth(same).unwrap_or("the end");
        Err((same + 1, format!("it should be {wanted:?}")))
    }
}

/// A number with commas between thousands.
fn grouped(number: u64) -> String {
    let digits = number.to_string();
    let mut out = String::new();
    for (place, digit) in digits.chars().enumerate() {
        if place > 0 && (digits.len() - place).is_multiple_of(3) {
            out.push(',');
        }
        out.push(digit);
    }
    out
}

#[cfg(test)]
mod tests;
