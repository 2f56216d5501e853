//! The remains of damaged logs, put together: for `kvorum recover`, when most voters' logs are damaged.
//!
//! An acknowledged entry is in two logs at least, and damage seldom strikes both at the same place. A log id names
//! one entry, in whichever log it is found (Raft's log matching). So all entries that can still be read go into one
//! pool, and the longest log that the latest of them ends is drawn out of it, from its end backwards.
//!
//! The pool may hold entries that a later leader replaced. None of them is taken for the predecessor of an entry
//! whose own leader wrote that one. A leader's first entry follows what a log has before it, if nothing of
//! that log is damaged between the two.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use crate::error::StorageError;
use crate::store::log::codec::Payload;
use crate::store::log::db::visit_remains;
use crate::{Entry, LogId};

/// Entries of several logs, from one index on.
#[derive(Debug, Default)]
pub(in crate::store) struct Remains {
    /// The index of the first entry that is wanted.
    begin: u64,
    /// The number of the stretch that is being read: of one log, from one damage to the next.
    stretch: usize,
    /// For each index its entries, each with the numbers of the stretches that had it there last.
    entries: BTreeMap<u64, Vec<(Entry, BTreeSet<usize>)>>,
}

impl Remains {
    /// Reads all that can be read of the logs in the folders `logs`, from the index `begin` on.
    ///
    /// # Errors
    /// When the file system refuses.
    pub(in crate::store) fn read(logs: &[&Path], begin: u64) -> Result<Self, StorageError> {
        let mut remains = Self { begin, ..Self::default() };
        for dir in logs {
            visit_remains(dir, begin, &mut |entry| remains.add(entry))?;
            remains.add(None);
        }
        Ok(remains)
    }

    /// Adds the next entry of a stretch, or ends that.
    fn add(&mut self, entry: Option<Entry>) {
        let Some(entry) = entry else {
            self.stretch += 1;
            return;
        };
        let known = self.entries.entry(entry.log_id.index).or_default();
        for (_, stretches) in known.iter_mut() {
            stretches.remove(&self.stretch);
        }
        match known.iter_mut().find(|(other, _)| other.log_id == entry.log_id) {
            Some((_, stretches)) => drop(stretches.insert(self.stretch)),
            None => known.push((entry, BTreeSet::from([self.stretch]))),
        }
    }

    /// The entries of the most advanced log that can be made without a gap; none unless it goes further than `end`.
    pub(in crate::store) fn into_log(self, end: Option<LogId>) -> Vec<Entry> {
        let mut ends: BTreeSet<_> = self.entries.values().flatten().map(|(entry, _)| entry.log_id).collect();
        while let Some(last) = ends.pop_last().filter(|last| Some(*last) > end) {
            let found = self.entries.get(&last.index).into_iter().flatten().find(|(it, _)| it.log_id == last);
            let mut log: Vec<_> =
                std::iter::successors(found, |it| self.before(it)).map(|(it, _)| it).collect();
            log.reverse();
            if log.first().is_some_and(|first| first.log_id.index == self.begin) {
                return log.into_iter().cloned().collect();
            }
            // All of them lie behind the same gap.
            for entry in log {
                ends.remove(&entry.log_id);
            }
        }
        Vec::new()
    }

    /// The predecessor of an entry, if it is there and there is no doubt.
    fn before(&self, (entry, stretches): &(Entry, BTreeSet<usize>)) -> Option<&(Entry, BTreeSet<usize>)> {
        let leader = |entry: &Entry| *entry.log_id.committed_leader_id();
        let earlier = self.entries.get(&entry.log_id.index.checked_sub(1)?)?;
        if let Some(own) = earlier.iter().find(|(other, _)| leader(other) == leader(entry)) {
            return Some(own);
        }
        // Each leader begins with a blank entry, and writes no other.
        if !matches!(entry.payload, Payload::Blank) {
            return None;
        }
        let possible = earlier
            .iter()
            .filter(|(other, theirs)| leader(other) < leader(entry) && !theirs.is_disjoint(stretches));
        let possible: Vec<_> = possible.collect();
        if let [only] = possible[..] { Some(only) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use openraft::vote::RaftLeaderId as _;

    use super::*;
    use crate::command::Command;
    use crate::store::log::codec::LeaderId;

    /// Logs from index 1 on, a sign for each entry: a small letter is a write of the leader of that name, a capital
    /// its blank entry, a dot can't be read, and `<` takes the last one back. Answers the log that is made of them, if
    /// it leads beyond `end`.
    fn put_together(logs: &[&str], end: &str) -> String {
        let entries = |log: &str| {
            let (mut entries, mut index) = (Vec::new(), 0);
            for sign in log.bytes() {
                index = if sign == b'<' { index - 1 } else { index + 1 };
                let log_id = LogId::new(LeaderId::new(sign.to_ascii_lowercase().into(), 1), index);
                entries.push(match sign {
                    b'<' => continue,
                    b'.' => None,
                    b'A'..=b'Z' => Some(Entry { log_id, payload: Payload::Blank }),
                    _ => Some(Entry { log_id, payload: Payload::Normal(Command::put("k", "v").encode()) }),
                });
            }
            entries
        };
        let mut remains = Remains { begin: 1, ..Remains::default() };
        for entry in logs.iter().flat_map(|log| entries(log).into_iter().chain([None])) {
            remains.add(entry);
        }
        let sign = |entry: Entry| {
            let name = char::from(entry.log_id.committed_leader_id().term as u8);
            if matches!(entry.payload, Payload::Blank) { name.to_ascii_uppercase() } else { name }
        };
        remains.into_log(entries(end).pop().flatten().map(|it| it.log_id)).into_iter().map(sign).collect()
    }

    #[test]
    fn gaps_of_one_log_are_filled_from_another_and_replaced_entries_fill_none() {
        for (logs, end, made) in [
            (&["Aa.aBb.", "A.aa.bb"][..], "A", "AaaaBbb"),
            // Both lack the same entry, so that all behind it is lost.
            (&["Aaa.aa", "A.a.aa"], "A", "Aaa"),
            (&["Aaa.aa", "A.a.aa"], "Aaa", ""),
            // The second log was left behind with entries that were replaced.
            (&["AaB.bb", "Aaaaaaa"], "A", "AaB"),
            (&["AaB.bb", "Aaaaaaa", "A..b"], "A", "AaBbbb"),
            // A later term does not make an entry the right one: C followed A, and B was never committed.
            (&["AaaCc", "AaB"], "A", "AaaCc"),
            (&["Aa.Cc", "AaaC"], "A", "AaaCc"),
            (&["Aa.Cc", "AaB"], "A", "AaB"),
            // The damage hides that an entry was replaced.
            (&["Aaa<.Cc"], "A", "Aaa"),
            (&["Aaa<.Cc", "Aaa<BC."], "A", "AaBCc"),
        ] {
            assert_eq!(put_together(logs, end), made, "{logs:?}");
        }
    }
}
