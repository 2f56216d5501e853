//! Merges the readable parts of corrupt Raft logs. `kvorum recover` uses this when the logs of a majority of
//! voters are corrupt.
//!
//! An acknowledged entry is in at least two logs, and corruption rarely hits both at the same position. By
//! Raft's log matching property, a log id identifies the same entry in every log. All readable entries
//! therefore go into one pool, and the most advanced log is reconstructed from it, backwards from its last
//! entry.
//!
//! The pool may contain entries that a later leader overwrote. They are never chosen as the predecessor of an
//! entry whose own leader wrote its predecessor. The predecessor of a leader's first entry is the one before
//! it in the same log, provided that the log has no corruption between the two.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use kvorum_core::error::StorageError;

use crate::store::log::codec::Payload;
use crate::store::log::db::visit_readable_entries;
use crate::{Entry, LogId};

/// The pooled entries of several logs, from a given index on.
#[derive(Debug, Default)]
pub(super) struct EntryPool {
    /// The first index of interest.
    begin: u64,
    /// Id of the run being read. A run is an intact stretch of one log, between two corrupt regions.
    run: usize,
    /// The entries at each index, each with the runs in which it was the last entry written at that index.
    entries: BTreeMap<u64, Vec<(Entry, BTreeSet<usize>)>>,
}

impl EntryPool {
    /// Reads all readable entries of the logs in the directories `logs`, from index `begin` on.
    ///
    /// # Errors
    /// [`StorageError`] on I/O errors.
    pub(super) fn read(logs: &[&Path], begin: u64) -> Result<Self, StorageError> {
        let mut pool = Self { begin, ..Self::default() };
        for dir in logs {
            visit_readable_entries(dir, begin, &mut |entry| pool.add(entry))?;
            pool.add(None);
        }
        Ok(pool)
    }

    /// Adds the next entry of the current run, or ends the run on `None`.
    fn add(&mut self, entry: Option<Entry>) {
        let Some(entry) = entry else {
            self.run += 1;
            return;
        };
        let known = self.entries.entry(entry.log_id.index).or_default();
        for (_, runs) in known.iter_mut() {
            runs.remove(&self.run);
        }
        match known.iter_mut().find(|(other, _)| other.log_id == entry.log_id) {
            Some((_, runs)) => drop(runs.insert(self.run)),
            None => known.push((entry, BTreeSet::from([self.run]))),
        }
    }

    /// Returns the most advanced log without gaps, or nothing unless it extends beyond `end`.
    pub(super) fn into_log(self, end: Option<LogId>) -> Vec<Entry> {
        let mut ends: BTreeSet<_> = self.entries.values().flatten().map(|(entry, _)| entry.log_id).collect();
        while let Some(last) = ends.pop_last().filter(|last| Some(*last) > end) {
            let found = self.entries.get(&last.index).into_iter().flatten().find(|(it, _)| it.log_id == last);
            let mut log: Vec<_> =
                std::iter::successors(found, |it| self.predecessor(it)).map(|(it, _)| it).collect();
            log.reverse();
            if log.first().is_some_and(|first| first.log_id.index == self.begin) {
                return log.into_iter().cloned().collect();
            }
            // All of these come after the same gap.
            for entry in log {
                ends.remove(&entry.log_id);
            }
        }
        Vec::new()
    }

    /// Returns an entry's predecessor, if it is present and unambiguous.
    fn predecessor(&self, (entry, runs): &(Entry, BTreeSet<usize>)) -> Option<&(Entry, BTreeSet<usize>)> {
        let leader = |entry: &Entry| *entry.log_id.committed_leader_id();
        let earlier = self.entries.get(&entry.log_id.index.checked_sub(1)?)?;
        if let Some(own) = earlier.iter().find(|(other, _)| leader(other) == leader(entry)) {
            return Some(own);
        }
        // A leader's first entry is always blank, and it writes no other blank entry.
        if !matches!(entry.payload, Payload::Blank) {
            return None;
        }
        let possible = earlier
            .iter()
            .filter(|(other, theirs)| leader(other) < leader(entry) && !theirs.is_disjoint(runs));
        let possible: Vec<_> = possible.collect();
        if let [only] = possible[..] { Some(only) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use kvorum_core::command::Command;
    use openraft::vote::RaftLeaderId as _;

    use super::*;
    use crate::store::log::codec::LeaderId;

    /// Merges `logs` and returns the result if it extends beyond `end`. Each log starts at index 1 and has
    /// one character per entry: a lowercase letter is a write by the leader of that name, an uppercase letter
    /// its blank entry, `.` an unreadable entry, and `<` truncates the last entry.
    fn merge(logs: &[&str], end: &str) -> String {
        let entries = |log: &str| {
            let (mut entries, mut index) = (Vec::new(), 0);
            for symbol in log.bytes() {
                index = if symbol == b'<' { index - 1 } else { index + 1 };
                let log_id = LogId::new(LeaderId::new(symbol.to_ascii_lowercase().into(), 1), index);
                entries.push(match symbol {
                    b'<' => continue,
                    b'.' => None,
                    b'A'..=b'Z' => Some(Entry { log_id, payload: Payload::Blank }),
                    _ => Some(Entry { log_id, payload: Payload::Normal(Command::put("k", "v").encode()) }),
                });
            }
            entries
        };
        let mut pool = EntryPool { begin: 1, ..EntryPool::default() };
        for entry in logs.iter().flat_map(|log| entries(log).into_iter().chain([None])) {
            pool.add(entry);
        }
        let symbol = |entry: Entry| {
            let name = char::from(entry.log_id.committed_leader_id().term as u8);
            if matches!(entry.payload, Payload::Blank) { name.to_ascii_uppercase() } else { name }
        };
        pool.into_log(entries(end).pop().flatten().map(|it| it.log_id)).into_iter().map(symbol).collect()
    }

    #[test]
    fn gaps_are_filled_from_other_logs_but_not_by_overwritten_entries() {
        for (logs, end, merged) in [
            (&["Aa.aBb.", "A.aa.bb"][..], "A", "AaaaBbb"),
            // Both lack the same entry, so everything after it is lost.
            (&["Aaa.aa", "A.a.aa"], "A", "Aaa"),
            (&["Aaa.aa", "A.a.aa"], "Aaa", ""),
            // The second log is stale and has entries that were overwritten.
            (&["AaB.bb", "Aaaaaaa"], "A", "AaB"),
            (&["AaB.bb", "Aaaaaaa", "A..b"], "A", "AaBbbb"),
            // A higher term does not make an entry the predecessor: C followed A, and B was never committed.
            (&["AaaCc", "AaB"], "A", "AaaCc"),
            (&["Aa.Cc", "AaaC"], "A", "AaaCc"),
            (&["Aa.Cc", "AaB"], "A", "AaB"),
            // The corruption hides that an entry was overwritten.
            (&["Aaa<.Cc"], "A", "Aaa"),
            (&["Aaa<.Cc", "Aaa<BC."], "A", "AaBCc"),
        ] {
            assert_eq!(merge(logs, end), merged, "{logs:?}");
        }
    }
}
