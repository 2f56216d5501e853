//! The run's clock, and history files that can be checked again later.
//!
//! A history file consists of tagged JSON lines. A truncated or malformed file is rejected, because a check
//! of half a history must never pass for a check of all of it.

use std::fs::File;
use std::io::{BufRead as _, BufReader, BufWriter, Write as _};
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context as _, Result, anyhow};
use serde::{Deserialize, Serialize};

use crate::history::{History, LockHold, Nanos, NodeState, Operation, RestoredState, WatchLog};

/// Name of the history file in a run's directory.
pub const HISTORY_FILE: &str = "history.jsonl";

/// The single clock of a run.
#[derive(Debug, Clone, Copy)]
pub struct Clock(Instant);

impl Clock {
    /// Creates a clock that starts at 0 now.
    #[expect(clippy::new_without_default, reason = "creating a clock starts it")]
    pub fn new() -> Self {
        Self(tokio::time::Instant::now().into_std())
    }

    /// Creates a clock that started at `start`.
    pub fn since(start: Instant) -> Self {
        Self(start)
    }

    /// Returns the current time.
    pub fn now(&self) -> Nanos {
        // Use Tokio's clock, which the simulation controls.
        self.at(tokio::time::Instant::now().into_std())
    }

    /// Converts an instant to this clock's time; 0 if it precedes the start.
    pub fn at(&self, instant: Instant) -> Nanos {
        u64::try_from(instant.saturating_duration_since(self.0).as_nanos()).unwrap_or(u64::MAX)
    }
}

/// One line of the file.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Line {
    Operation(Operation),
    Watch(WatchLog),
    LockHold(LockHold),
    BankTotal(i64),
    FinalState(NodeState),
    Restored(RestoredState),
    /// The last line, with the number of lines before it.
    End(usize),
}

/// Borrowed form of [`Line`], so that a large history can be written without copying.
#[derive(Serialize)]
#[serde(rename_all = "snake_case")]
enum LineRef<'a> {
    Operation(&'a Operation),
    Watch(&'a WatchLog),
    LockHold(&'a LockHold),
    BankTotal(i64),
    FinalState(&'a NodeState),
    Restored(&'a RestoredState),
    End(usize),
}

impl History {
    /// Writes the history to the existing directory `dir`. Returns the file's path.
    ///
    /// # Errors
    /// An `anyhow::Error` if the file cannot be written.
    pub fn save(&self, dir: &Path) -> Result<PathBuf> {
        let path = dir.join(HISTORY_FILE);
        self.write_to(&path).with_context(|| format!("cannot write {}", path.display()))?;
        Ok(path)
    }

    fn write_to(&self, path: &Path) -> std::io::Result<()> {
        let mut out = BufWriter::new(File::create(path)?);
        let lines = (self.operations.iter().map(LineRef::Operation))
            .chain(self.watches.iter().map(LineRef::Watch))
            .chain(self.lock_holds.iter().map(LineRef::LockHold))
            .chain(self.bank_total.map(LineRef::BankTotal))
            .chain(self.final_states.iter().map(LineRef::FinalState))
            .chain(self.restored.iter().map(LineRef::Restored));
        let mut count = 0;
        for line in lines {
            serde_json::to_writer(&mut out, &line)?;
            out.write_all(b"\n")?;
            count += 1;
        }
        serde_json::to_writer(&mut out, &LineRef::End(count))?;
        out.write_all(b"\n")?;
        out.flush()
    }

    /// Reads the history saved in `dir`.
    ///
    /// # Errors
    /// An `anyhow::Error` if the file cannot be read, or is malformed or incomplete.
    pub fn load(dir: &Path) -> Result<Self> {
        let path = dir.join(HISTORY_FILE);
        let unreadable = || format!("cannot read {}", path.display());
        let malformed = |reason: String| anyhow!("{} is incomplete or malformed: {reason}", path.display());
        let lines = BufReader::new(File::open(&path).with_context(unreadable)?).lines();
        let mut history = Self::default();
        let mut end = None;
        for (index, line) in lines.enumerate() {
            let line = line.with_context(unreadable)?;
            if end.is_some() {
                return Err(malformed(format!("line {} follows the end marker", index + 1)));
            }
            match serde_json::from_str(&line)
                .with_context(|| format!("{}, line {}", path.display(), index + 1))?
            {
                Line::Operation(operation) => history.operations.push(operation),
                Line::Watch(watch) => history.watches.push(watch),
                Line::LockHold(hold) => history.lock_holds.push(hold),
                Line::BankTotal(total) => history.bank_total = Some(total),
                Line::FinalState(state) => history.final_states.push(state),
                Line::Restored(state) => history.restored.push(state),
                Line::End(count) if count == index => end = Some(count),
                Line::End(count) => {
                    return Err(malformed(format!("expected {count} lines, found {index}")));
                }
            }
        }
        end.map(|_| history).ok_or_else(|| malformed("the end marker is missing".to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::time::Duration;

    use proptest::prelude::*;

    use super::*;
    use crate::history::{
        ClientApi, ClientRequest, Compare, Event, Outcome, Record, RestoreTarget, Step, StepResult,
        WatchLogEntry,
    };

    fn record(value: String) -> Record {
        Record { value, create_revision: 2, mod_revision: 5, version: 3, lease: -7 }
    }

    /// Builds a history that contains every kind of entry.
    fn full_history(text: &str, number: i64) -> History {
        let key = || format!("reg/{text}");
        let steps = vec![
            Step::Get { key: key() },
            Step::Put { key: key(), value: text.to_owned(), lease: Some(number) },
            Step::Put { key: key(), value: String::new(), lease: None },
            Step::Delete { key: key() },
        ];
        let compares = vec![
            Compare::ModRevision { key: key(), revision: number },
            Compare::CreateRevision { key: key(), revision: 0 },
            Compare::Value { key: key(), value: text.to_owned() },
        ];
        let results = vec![
            StepResult::Got(None),
            StepResult::Got(Some(record(text.to_owned()))),
            StepResult::Put,
            StepResult::Deleted(1),
        ];
        let requests = [
            ClientRequest::Txn { compares, then: steps.clone(), otherwise: steps, local: true },
            ClientRequest::BaseWrite { key: key(), value: None },
            ClientRequest::BaseWrite { key: key(), value: Some(text.to_owned()) },
            ClientRequest::BaseRead { key: key() },
        ];
        let outcomes = [
            Outcome::Done { revision: number, succeeded: false, results },
            Outcome::BaseWritten,
            Outcome::BaseFound { value: text.to_owned() },
            Outcome::Failed { reason: text.to_owned() },
            Outcome::Unknown { reason: text.to_owned() },
        ];
        let operation = |(request, outcome): (&ClientRequest, &Outcome)| Operation {
            client: 7,
            node: 3,
            api: ClientApi::Base,
            start: 1,
            end: u64::MAX,
            request: request.clone(),
            outcome: outcome.clone(),
        };
        let events = vec![
            Event { key: key(), mod_revision: number, record: None, previous: None },
            Event { key: key(), mod_revision: number, record: Some(record(text.to_owned())), previous: None },
        ];
        let entries = vec![
            WatchLogEntry::Opened { at: 1, node: 2, from_revision: 0 },
            WatchLogEntry::Created { at: 1, revision: number },
            WatchLogEntry::Events { at: 2, revision: number, events },
            WatchLogEntry::Progress { at: 3, revision: number },
            WatchLogEntry::Compacted { at: 4, compact_revision: number },
            WatchLogEntry::Lost { at: 5, reason: text.to_owned() },
        ];
        let state = NodeState {
            node: 1,
            revision: number,
            applied_index: 9,
            state_hash: "00ff".to_owned(),
            records: BTreeMap::from([(key(), record(text.to_owned()))]),
        };
        let hold =
            LockHold { client: 1, lock: text.to_owned(), lease: number, fencing: 4, from: 5, until: 6 };
        let restored = |wanted| RestoredState { wanted, revision: number, records: state.records.clone() };
        let restored =
            [RestoreTarget::Revision(number), RestoreTarget::Time(u64::MAX)].map(restored).to_vec();
        History {
            operations: requests
                .iter()
                .cycle()
                .zip(outcomes.iter().cycle())
                .take(20)
                .map(operation)
                .collect(),
            watches: vec![WatchLog::new(1, ClientApi::Grpc, text.to_owned(), entries)],
            lock_holds: vec![hold],
            bank_total: (number != 0).then_some(number),
            final_states: vec![state],
            restored,
        }
    }

    proptest! {
        #[test]
        fn history_round_trips(text in "\\PC{0,12}", number: i64) {
            let dir = tempfile::tempdir().unwrap();
            let history = full_history(&format!("{text}\n\"\u{2028}"), number);
            history.save(dir.path()).unwrap();
            prop_assert_eq!(History::load(dir.path()).unwrap(), history);
        }
    }

    #[test]
    fn empty_history_round_trips() {
        let dir = tempfile::tempdir().unwrap();
        History::default().save(dir.path()).unwrap();
        assert_eq!(History::load(dir.path()).unwrap(), History::default());
    }

    #[test]
    fn truncated_or_edited_history_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let path = full_history("x", 1).save(dir.path()).unwrap();
        let whole = std::fs::read_to_string(&path).unwrap();
        let lines: Vec<_> = whole.lines().collect();
        let load_error = |text: String| {
            std::fs::write(&path, text).unwrap();
            format!("{:#}", History::load(dir.path()).unwrap_err())
        };
        assert!(load_error(lines[..lines.len() - 1].join("\n")).ends_with("the end marker is missing"));
        assert!(load_error(lines[1..].join("\n")).contains("expected 26 lines, found 25"));
        assert!(load_error(format!("{whole}{}", lines[0])).ends_with("line 28 follows the end marker"));
        assert!(load_error(whole.replacen("\"client\"", "\"cliant\"", 1)).contains("line 1: missing field"));
        assert!(load_error(whole[..whole.len() / 2].to_owned()).contains("history.jsonl, line "));
        assert!(load_error(String::new()).ends_with("the end marker is missing"));
        std::fs::remove_file(&path).unwrap();
        assert!(History::load(dir.path()).unwrap_err().to_string().starts_with("cannot read "));
    }

    #[test]
    fn clock_counts_nanoseconds_since_start() {
        let clock = Clock::new();
        assert_eq!(clock.at(clock.0 + Duration::from_micros(3)), 3_000);
        assert_eq!(clock.at(clock.0.checked_sub(Duration::from_secs(1)).unwrap_or(clock.0)), 0);
        let first = clock.now();
        assert!(clock.now() >= first);
    }
}
